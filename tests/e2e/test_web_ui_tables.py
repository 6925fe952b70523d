"""The contents of the web UI's tables: row errors, sort order, tasks and the audit log."""

from typing import Any

import pytest

from tests.e2e.conftest import MakeVm
from tests.support.browser import needs_browser, open_view, region

pytestmark = [needs_browser, pytest.mark.nightly]


def test_a_failed_start_is_shown_below_its_vm_and_its_task_names_the_vm(
    page: Any, make_vm: MakeVm
) -> None:
    fields = ("memory_static_max", "memory_dynamic_max", "memory_dynamic_min", "memory_static_min")
    make_vm("oversized", **dict.fromkeys(fields, str(900 << 30)))
    open_view(page, "VMs")

    page.get_by_role("button", name="Start oversized").click()

    page.locator("tr:has(a[title=oversized]) + tr").get_by_text(
        "Start oversized failed:"
    ).wait_for()
    open_view(page, "Tasks")
    page.get_by_role("row", name="oversized").get_by_text("failed", exact=True).wait_for()


def test_a_finished_task_names_its_vm_and_its_user(page: Any, xenapi: Any, make_vm: MakeVm) -> None:
    xenapi.VM.start(make_vm("launched"), False, False)

    open_view(page, "Tasks")

    page.get_by_role("row", name="Start launched on host").get_by_text("root").wait_for()


def test_tables_are_sorted_on_a_phone(page: Any, xenapi: Any, make_vm: MakeVm) -> None:
    make_vm("sorted a", VCPUs_max="1", VCPUs_at_startup="1")
    make_vm("sorted b", VCPUs_max="2", VCPUs_at_startup="2")
    networks = [xenapi.network.create({"name_label": f"sorted {name}"}) for name in "ab"]
    page.set_viewport_size({"width": 390, "height": 844})

    for view, order in (("vms", "vCPUs, descending"), ("networks", "Name, descending")):
        page.evaluate("hash => { location.hash = hash }", f"view={view}&search=sorted")
        page.locator(f"option[value^={view} i]").first.wait_for(state="attached")
        page.get_by_role("combobox", name="Sort order").select_option(label=order)
        page.locator("tbody th").first.get_by_text("sorted b").wait_for()

    for network in networks:
        xenapi.network.destroy(network)


def test_the_audit_log_looks_past_hidden_events_and_uses_labels_for_fields(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("audited")
    xenapi.VM.set_ha_restart_priority(vm, "restart")
    uuid = xenapi.VM.get_uuid(vm)
    for number in range(60):  # The web UI hides these events, and they fill its first page.
        backups = {f"2020-01-01T00-00-{number:02}Z": "untested"}
        xenapi.VM_backup.introduce(uuid, "audited", backups, "")
    xenapi.VM_backup.introduce(uuid, "audited", {}, "")
    xenapi.event.get_log({"limit": "1"})

    open_view(page, "Audit log")

    log = region(page, "Audit log")
    log.get_by_text("The HA restart priority of audited was set to restart", exact=True).wait_for()
    assert not log.get_by_text("read the audit log").count()
    # Repeated reads are recorded once an hour, so only a filter is certain to reach the entry.
    log.get_by_label("Filter by category").select_option("data-access")
    log.get_by_text("read the audit log").first.wait_for(state="attached")


def test_an_earlier_entry_of_the_audit_log_loads_its_steps_when_it_is_expanded(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("early")
    xenapi.VM.start(vm, False, False)
    for number in range(60):  # These fill the first page.
        xenapi.VM.set_name_description(vm, str(number))
    open_view(page, "Audit log").get_by_role("button", name="Show more").click()

    page.get_by_text("Started early on").click()

    page.get_by_text("early is Running on").wait_for()
