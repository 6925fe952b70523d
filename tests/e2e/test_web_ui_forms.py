"""Web UI forms save their values in the pool, and show them when they are reopened."""

from typing import Any

from shared.xenapi.refs import NULL
from tests.e2e.conftest import MakeVm
from tests.support.browser import needs_browser, open_form, region
from tests.support.pool import until

pytestmark = needs_browser


def test_a_vm_gets_a_group_and_a_host_that_it_prefers(
    page: Any, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm
) -> None:
    vm = make_vm("placed")
    page.get_by_role("link", name="VMs", exact=True).click()
    page.get_by_role("link", name="Groups", exact=True).click()
    page.get_by_role("button", name="Add group").click()
    form = page.get_by_role("form", name="Add group")
    form.get_by_label("Name").fill("pair")
    form.get_by_label("Placement rule").select_option("affinity")
    form.get_by_role("button", name="Add").click()
    page.get_by_role("link", name="Inventory", exact=True).click()
    page.get_by_role("link", name="placed").click()

    page.get_by_role("button", name="Edit").click()
    page.get_by_label("Preferred host").select_option(label="host2")
    page.get_by_label("Member of group pair").check()
    page.get_by_role("button", name="Save").click()

    page.get_by_text("pair: affinity (prefer the same host)").wait_for()
    assert xenapi.VM.get_affinity(vm) == hosts["host2"]
    page.get_by_role("button", name="Edit").click()
    assert page.get_by_label("Preferred host").input_value() == hosts["host2"]
    assert page.get_by_label("Member of group pair").is_checked()
    (group,) = xenapi.VM.get_groups(vm)
    xenapi.VM.set_groups(vm, [])
    xenapi.VM_group.destroy(group)


def test_a_vm_gets_a_schedule_after_a_wrong_time_was_refused(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("timed")
    page.get_by_role("link", name="VMs", exact=True).click()
    page.get_by_role("link", name="Snapshot schedules", exact=True).click()
    page.get_by_role("button", name="Add schedule").click()
    form = page.get_by_role("form", name="Snapshot schedule")
    form.get_by_label("Name").fill("nightly")
    form.get_by_label("Sun").uncheck()
    form.get_by_role("button", name="Save").click()
    region(page, "Snapshot schedules").get_by_text("Saturday at 02:00 UTC").wait_for()
    (schedule,) = xenapi.VMSS.get_by_name_label("nightly")
    page.get_by_role("link", name="Inventory", exact=True).click()
    page.get_by_role("link", name="timed").click()

    page.get_by_role("button", name="Schedule", exact=True).click()
    form = page.get_by_role("form", name="Schedule of timed")
    form.get_by_label("Snapshot schedule").select_option(schedule)
    form.get_by_label("Start at").fill("early")
    form.get_by_role("button", name="Save").click()
    form.get_by_role("alert").wait_for()
    form.get_by_label("Start at").fill("07:00")
    form.get_by_role("button", name="Save").click()

    form.wait_for(state="detached")
    assert xenapi.VM.get_snapshot_schedule(vm) == schedule
    assert xenapi.VM.get_other_config(vm)["start-at"] == "07:00"
    xenapi.VM.set_snapshot_schedule(vm, NULL)
    xenapi.VMSS.destroy(schedule)


def test_a_vm_gets_a_tag_a_disk_and_an_interface(page: Any, xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm("equipped")
    region(page, "Not running").get_by_role("link", name="equipped").click()
    page.get_by_label("New tag").fill("web")
    page.get_by_label("New tag").press("Enter")
    until(lambda: xenapi.VM.get_tags(vm) == ["web"], what="the VM has the tag")

    page.get_by_role("link", name="Devices").click()
    form = open_form(page, "Add disk")
    until(form.get_by_label("Storage").input_value, what="the web UI has loaded the SRs")
    form.get_by_role("button", name="Add").click()
    page.get_by_role("button", name="Remove equipped disk").wait_for()
    open_form(page, "Add interface").get_by_role("button", name="Add").click()
    page.get_by_role("button", name="Remove interface 0").wait_for()

    (vbd,) = xenapi.VM.get_VBDs(vm)
    sr = xenapi.VDI.get_SR(xenapi.VBD.get_VDI(vbd))
    page.goto(f"{page.url.partition('#')[0]}#sr={xenapi.SR.get_uuid(sr)}&tab=usage")
    # An empty disk uses no space.
    region(page, "Storage usage").get_by_text("No space is in use.").wait_for()
