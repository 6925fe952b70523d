"""Actions of the web UI on many objects, of which only some can take part."""

from typing import Any

import pytest

from shared.xenapi.jobs import PLANNED_FAILOVER
from shared.xenapi.refs import VmRef
from tests.e2e.conftest import MakeVm
from tests.support.browser import needs_browser, open_view, region, table_row
from tests.support.pool import until
from tests.support.storage import vbd_record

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
    page.get_by_role("dialog").get_by_role("button", name="Migrate").click()

    page.get_by_text("Migrate: 1 of 2 done, 1 failed").wait_for()
    region(page, "Selected VMs").get_by_text("mixed pinned:").wait_for()
    assert [xenapi.VM.get_resident_on(vm) for vm in vms] == [source, destination]


def make_replica(xenapi: Any, vm: str, source: str) -> None:
    """Turn a halted VM into the replica of a VM in the pool `source`."""
    record = xenapi.VM.get_record(vm)
    xenapi.VM.prepare_replica(record["uuid"], record, source, True)


def test_a_refused_failover_does_not_prevent_the_others(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    gone, kept = make_vm("replica a"), make_vm("replica b")
    for vm in (gone, kept):
        make_replica(xenapi, vm, "home")
    open_view(page, "Replicas").get_by_role("button", name="Fail over all 2").click()
    xenapi.VM.destroy(gone)

    page.get_by_role("dialog").get_by_role("button", name="Fail over").click()

    page.get_by_role("dialog").get_by_text("replica a:").wait_for()
    assert xenapi.VM.get_failover_request(kept)["action"] == PLANNED_FAILOVER


def test_every_replica_from_another_pool_is_listed(page: Any, xenapi: Any, make_vm: MakeVm) -> None:
    for number in range(51):
        make_replica(xenapi, make_vm(f"held {number}"), "home")
    open_view(page, "Replicas")
    card = region(page, "Replicas from home")
    card.get_by_role("button", name="Fail over all 51").wait_for()

    card.get_by_role("button", name="Show more (1)").click()

    until(lambda: card.get_by_role("link", name="held").count() == 51, what="all are listed")


def test_a_bulk_snapshot_names_the_selected_vm_that_it_left_out(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vms = [make_vm("twin blocked"), make_vm("twin free")]
    xenapi.VM.add_to_blocked_operations(vms[0], "snapshot", "no")
    page.reload()
    open_view(page, "VMs")
    for name in ("twin blocked", "twin free"):
        page.get_by_label(f"Select {name}", exact=True).check()
    region(page, "Selected VMs").get_by_role("button", name="More").click()
    page.get_by_role("button", name="Snapshot", exact=True).click()
    page.get_by_role("dialog").get_by_label("Name").fill("before")

    page.get_by_role("dialog").get_by_role("button", name="Take snapshots").click()

    region(page, "Selected VMs").get_by_text("twin blocked:").wait_for()
    none, (snapshot,) = (xenapi.VM.get_snapshots(vm) for vm in vms)
    assert (none, xenapi.VM.get_name_label(snapshot)) == ([], "before")
    xenapi.VM.destroy(snapshot)


def test_a_refused_disk_does_not_prevent_the_deletion_of_the_others(
    page: Any, xenapi: Any, make_vm: MakeVm, homes: dict[str, str]
) -> None:
    names, vm = ("mixed attached", "mixed claimed", "mixed unused"), VmRef(make_vm("owner"))
    disk: dict[str, Any] = {"SR": homes["host1"], "virtual_size": str(1 << 20), "type": "user"}
    disk |= {"sharable": False, "read_only": False, "other_config": {}}
    attached, claimed, unused = (xenapi.VDI.create({**disk, "name_label": x}) for x in names)
    xenapi.VBD.create(vbd_record(vm, attached))
    page.reload()
    open_view(page, "Storage")
    page.get_by_role("link", name="Disks", exact=True).click()
    for name in names:
        table_row(page, name).get_by_role("checkbox").check()
    region(page, "Selection").get_by_role("button", name="Delete").click()
    page.get_by_role("dialog").get_by_text("mixed claimed, mixed unused.").wait_for()
    xenapi.VBD.create(vbd_record(vm, claimed))
    xenapi.VM.start(vm, False, False)

    page.get_by_role("dialog").get_by_role("button", name="Delete").click()

    table_row(page, "mixed unused").wait_for(state="detached")
    table_row(page, "mixed claimed").locator("+ tr.row-error").wait_for()
    assert {attached, claimed, unused} & {*xenapi.VDI.get_all()} == {attached, claimed}
    xenapi.VM.hard_shutdown(vm)
    xenapi.VM.destroy(vm)
    for vdi in (attached, claimed):
        xenapi.VDI.destroy(vdi)


def test_a_deleted_template_leaves_a_disk_that_was_attached_read_only(
    page: Any, xenapi: Any, make_vm: MakeVm, homes: dict[str, str]
) -> None:
    template = VmRef(make_vm("borrower"))
    disk: dict[str, Any] = {"SR": homes["host1"], "virtual_size": str(1 << 20), "type": "user"}
    disk |= {"sharable": False, "read_only": False, "other_config": {}}
    lent, own = (xenapi.VDI.create({**disk, "name_label": x}) for x in ("lent", "own"))
    xenapi.VBD.create(vbd_record(template, lent) | {"mode": "RO"})
    xenapi.VBD.create(vbd_record(template, own))
    xenapi.VM.set_is_a_template(template, True)
    page.reload()
    open_view(page, "VMs")
    page.get_by_role("link", name="Templates", exact=True).click()
    table_row(page, "borrower").get_by_role("button", name="Delete").click()

    page.get_by_role("dialog").get_by_role("button", name="Delete").click()

    until(lambda: own not in xenapi.VDI.get_all(), what="the template's own disk is deleted")
    assert xenapi.VDI.get_current_operations(lent) == {}
    xenapi.VDI.destroy(lent)


def test_a_pool_stays_connected_if_one_of_its_replications_cannot_be_stopped(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    (pool,), account = xenapi.pool.get_all(), {"server": "https://127.0.0.1:1", "user": "token"}
    xenapi.pool.set_site_account("annex", {**account, "password": "x", "known_as": "home"})
    refused, stopped = make_vm("annex refused"), make_vm("annex stopped")
    for vm in (refused, stopped):
        xenapi.VM.replicate_to_pool(vm, "annex", "3600", ["1"])
    page.reload()
    open_view(page, "Replicas")
    table_row(page, "annex").get_by_text("2 VMs").wait_for()
    page.get_by_role("button", name="Disconnect annex").click()
    page.get_by_role("dialog").get_by_text("2 VMs will no longer be replicated").wait_for()
    # Only the source pool may stop the replication of a replica.
    make_replica(xenapi, refused, "annex")

    page.get_by_role("dialog").get_by_role("button", name="Disconnect").click()

    page.get_by_role("dialog").get_by_text("annex refused:").wait_for()
    assert xenapi.VM.get_site_replication(stopped) == {}
    assert "annex" in xenapi.pool.get_other_config(pool)["site-accounts"].split()
    page.get_by_role("dialog").get_by_role("button", name="Close").click()
    # A second attempt is possible only because the pool is still connected.
    xenapi.VM.promote_replica(refused)
    table_row(page, "annex").get_by_text("1 VM").wait_for()
    page.get_by_role("button", name="Disconnect annex").click()
    page.get_by_role("dialog").get_by_role("button", name="Disconnect").click()
    table_row(page, "annex").wait_for(state="detached")
    assert xenapi.VM.get_site_replication(refused) == {}
