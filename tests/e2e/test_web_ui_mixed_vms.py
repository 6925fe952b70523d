"""Actions of the web UI on many objects, of which only some can take part."""

from typing import Any

import pytest

from shared.xenapi.jobs import PLANNED_FAILOVER
from shared.xenapi.vm_keys import REPLICA_OF, SITE_FAILOVER_REQUEST
from tests.e2e.conftest import MakeVm
from tests.support.browser import needs_browser, open_view, region

pytestmark = [needs_browser, pytest.mark.nightly]


def test_no_vm_is_shut_down_with_the_pool_if_one_cannot_be(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    running = make_vm("in service")
    xenapi.VM.start(running, False, False)
    xenapi.VM.start(make_vm("on hold"), True, False)
    page.reload()
    open_view(page, "Pool").get_by_role("button", name="Shut down pool").click()

    page.get_by_role("dialog").get_by_role("button", name="Shut down").click()

    page.get_by_role("dialog").get_by_text("cannot shut down now: on hold").wait_for()
    assert xenapi.VM.get_power_state(running) == "Running"


def test_a_bulk_action_names_the_selected_vm_that_it_left_out(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    source, destination, *_ = xenapi.host.get_all()
    vms = [make_vm("mixed pinned", platform={"nomigrate": "true"}), make_vm("mixed free")]
    for vm in vms:
        xenapi.VM.start_on(vm, source, False, False)
    page.reload()
    open_view(page, "VMs")
    page.get_by_label("Search").fill("mixed")
    page.get_by_role("link", name="mixed free").wait_for()
    page.get_by_label("Select all listed VMs").click()

    page.get_by_label("Migrate the selected VMs to host").select_option(destination)

    page.get_by_text("Migrate: 1 of 2 done, 1 failed").wait_for()
    region(page, "Selected VMs").get_by_text("mixed pinned:").wait_for()
    assert [xenapi.VM.get_resident_on(vm) for vm in vms] == [source, destination]


def test_a_refused_failover_does_not_prevent_the_others(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    gone, kept = make_vm("replica a"), make_vm("replica b")
    for vm in (gone, kept):
        xenapi.VM.add_to_other_config(vm, REPLICA_OF, "home")
    open_view(page, "Replicas").get_by_role("button", name="Fail over all 2").click()
    xenapi.VM.destroy(gone)

    page.get_by_role("dialog").get_by_role("button", name="Fail over").click()

    page.get_by_role("dialog").get_by_text("replica a:").wait_for()
    assert xenapi.VM.get_other_config(kept)[SITE_FAILOVER_REQUEST] == PLANNED_FAILOVER
