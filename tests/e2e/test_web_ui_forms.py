"""Web UI forms save their values in the pool, and show them when they are reopened."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from host_agent.core.domains.hardware_xml import FREE_PORTS
from shared.xenapi.refs import NULL
from shared.xenapi.xva import END, tar_file
from tests.e2e.conftest import MakeVm
from tests.support.browser import needs_browser, open_form, open_view, region
from tests.support.cli import vmpool
from tests.support.input_devices import HAS_FOCUS
from tests.support.ovf import VM as OVF_HARDWARE
from tests.support.ovf import item, ovf
from tests.support.pool import RunningPool, running_pool, until
from tests.support.slapd import running_slapd

pytestmark = needs_browser


@pytest.fixture(scope="module")
def simulated_pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    """A pool for this file alone, because a test expects storage that has never been used."""
    with running_pool(tmp_path_factory.mktemp("forms"), hosts=3) as pool:
        yield pool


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
    form.locator("label").filter(has_text="Start at").get_by_role("alert").wait_for()
    assert form.get_by_label("Start at").evaluate(HAS_FOCUS)
    form.get_by_label("Start at").fill("07:00")
    form.get_by_role("button", name="Save").click()

    form.wait_for(state="detached")
    assert xenapi.VM.get_snapshot_schedule(vm) == schedule
    assert xenapi.VM.get_other_config(vm)["start-at"] == "07:00"
    xenapi.VM.set_snapshot_schedule(vm, NULL)
    xenapi.VMSS.destroy(schedule)


def test_an_interface_without_a_slot_is_kept_for_the_next_start(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vm, network = make_vm("crowded"), xenapi.network.get_all()[0]
    xenapi.VM.add_to_platform(vm, "device-model", "q35")
    xenapi.VM.start(vm, False, False)
    for device in range(FREE_PORTS):
        xenapi.VIF.plug(xenapi.VIF.create({"VM": vm, "network": network, "device": str(device)}))
    page.get_by_role("link", name="crowded").click()
    page.get_by_role("link", name="Devices").click()

    open_form(page, "Add interface").get_by_role("button", name="Add").click()

    page.get_by_text("The guest has no free hot-plug slot.").first.wait_for()
    page.get_by_text("attached at next start", exact=True).wait_for()
    assert len(xenapi.VM.get_VIFs(vm)) == FREE_PORTS + 1


def test_a_vm_gets_a_tag_a_disk_and_an_interface(page: Any, xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm("equipped")
    region(page, "Not running").get_by_role("link", name="equipped").click()
    page.get_by_label("New tag").fill("  ")
    page.get_by_label("New tag").press("Enter")
    page.get_by_label("New tag").fill(" web ")
    page.get_by_label("New tag").press("Enter")
    until(lambda: xenapi.VM.get_tags(vm) == ["web"], what="the VM has the tag")

    page.get_by_role("link", name="Devices").click()
    form = open_form(page, "Add disk")
    until(form.get_by_label("Storage").input_value, what="the web UI has loaded the SRs")
    form.get_by_role("button", name="Add").click()
    page.get_by_role("button", name="Remove equipped disk 0").wait_for()
    open_form(page, "Add interface").get_by_role("button", name="Add").click()
    page.get_by_role("button", name="Remove interface 0").wait_for()

    (vbd,) = xenapi.VM.get_VBDs(vm)
    sr = xenapi.VDI.get_SR(xenapi.VBD.get_VDI(vbd))
    page.goto(f"{page.url.partition('#')[0]}#sr={xenapi.SR.get_uuid(sr)}&tab=usage")
    # An empty disk uses no space.
    region(page, "Storage usage").get_by_text("No space is in use.").wait_for()


def test_the_web_ui_and_the_cli_use_the_guests_name_for_a_disk(
    page: Any, pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("lettered")
    vmpool(pool, "vm", "add-disk", "lettered", "4MiB")
    vdi = xenapi.VBD.get_VDI(*xenapi.VM.get_VBDs(vm))
    xenapi.VM.start(vm, False, False)
    page.get_by_role("link", name="lettered").click()
    page.get_by_role("link", name="Devices").click()
    assert page.get_by_text("vda · ").inner_text().startswith("vda")
    vmpool(pool, "vm", "detach-disk", "lettered", "vda", "--yes")
    xenapi.VDI.destroy(vdi)


def test_the_boot_options_of_a_running_vm_are_pending_until_its_next_start(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("tuned")
    xenapi.VM.start(vm, False, False)
    page.get_by_role("link", name="tuned").click()
    page.get_by_role("button", name="Edit").click()
    form = page.get_by_role("form", name="Settings of tuned")
    form.get_by_label("Boot order").select_option("nc")
    for section in ("Hardware", "Lifecycle"):
        form.get_by_text(section, exact=True).click()
    form.get_by_label("NIC model").select_option("e1000")
    form.get_by_label("After a crash").select_option("preserve")
    form.get_by_label("Start order").fill("3")
    form.get_by_label("Quiesce file systems").select_option("false")
    xenapi.VM.add_to_platform(vm, "vga", "std")
    before = xenapi.VM.get_platform(vm)
    form.get_by_role("button", name="Save").click()

    pending = page.get_by_text("Intel E1000 at the next start")
    pending.wait_for()
    form.wait_for(state="detached")
    record = xenapi.VM.get_record(vm)
    assert record["platform"] == {**before, "nic_type": "e1000"}, "other changes are kept"
    assert record["HVM_boot_params"]["order"] == "nc"
    assert (record["actions_after_crash"], record["order"]) == ("preserve", "3")
    assert record["quiesce"] is False
    xenapi.VM.hard_shutdown(vm)
    pending.wait_for(state="detached")
    page.get_by_text("Intel E1000").wait_for()


def test_a_refused_name_stays_in_its_dialog(page: Any, xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm("blocked")
    page.get_by_role("link", name="blocked").click()
    page.get_by_role("link", name="Snapshots", exact=True).click()
    page.get_by_role("button", name="Take snapshot").click()
    field = page.get_by_label("Name of the new snapshot")
    field.fill("a carefully chosen name")
    xenapi.VM.add_to_blocked_operations(vm, "snapshot", "audit in progress")

    field.press("Enter")

    page.get_by_role("dialog").get_by_text("audit in progress").wait_for()
    assert field.input_value() == "a carefully chosen name"


@pytest.mark.nightly
def test_an_ldap_directory_is_saved_after_a_wrong_url_was_refused(
    page: Any, xenapi: Any, hosts: dict[str, str], tmp_path: Path
) -> None:
    with running_slapd(tmp_path) as config:
        open_view(page, "Users")
        page.get_by_role("button", name="Configure directory").click()
        form = page.get_by_role("form", name="Directory settings")
        for name, value in (config | {"url": "https://example.org"}).items():
            form.locator(f"[name={name}]").fill(value)
        form.get_by_role("button", name="Test and save").click()
        form.locator("label").filter(has_text="Server URLs").get_by_role("alert").wait_for()

        form.get_by_label("Server URLs").fill(config["url"])
        form.get_by_role("button", name="Test and save").click()

        card = region(page, "LDAP directory")
        card.get_by_text(config["base"], exact=True).wait_for()
        assert xenapi.host.get_external_auth_type(hosts["host1"]) == "LDAP"
        card.get_by_role("button", name="Disable").click()
        page.get_by_role("dialog").get_by_role("button", name="Disable").click()
        card.get_by_text("not configured").wait_for()


def test_an_appliance_is_imported_with_its_properties(page: Any, xenapi: Any) -> None:
    declared = '<Property ovf:key="port" ovf:type="uint16" ovf:userConfigurable="true"/>'
    nic = item(10, 9, Connection="wlan", Address="00:50:56:00:00:07")
    description = ovf(
        OVF_HARDWARE + nic,
        after=f"<Name>appliance</Name><ProductSection>{declared}</ProductSection>",
    )
    content = tar_file("vm.ovf", description) + tar_file("a.img", b"x" * 512) + END
    page.get_by_role("link", name="Storage").first.click()
    form = open_form(page, "Import files")
    file = {"name": "a.ova", "mimeType": "application/x-tar", "buffer": content}
    form.locator("input[type=file]").set_input_files(file)
    form.get_by_label("OVF properties").fill("port=22\n")
    form.get_by_label("Keep the MAC addresses").check()
    form.get_by_role("button", name="Import").click()
    until(lambda: xenapi.VM.get_by_name_label("appliance"), what="the VM exists")
    assert xenapi.VDI.get_by_name_label("appliance OVF environment")
    (vif,) = xenapi.VM.get_VIFs(*xenapi.VM.get_by_name_label("appliance"))
    assert xenapi.VIF.get_MAC(vif) == "00:50:56:00:00:07"
