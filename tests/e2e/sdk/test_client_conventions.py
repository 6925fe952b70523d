"""Common usage by XCP-ng Center, Xen Orchestra and XenServer scripts, with the SDK."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.devices import a_disk, an_sr, device_of, plugged
from tests.e2e.sdk.users import PASSWORD, logged_in
from tests.support.pool import RunningPool, refusal

DENIED = "RBAC_PERMISSION_DENIED"


@pytest.fixture
def backed_up(xenapi: Any, make_vm: MakeVm, tmp_path: Any) -> Iterator[tuple[str, str, str]]:
    """A VM's disk, of which changes are tracked, its snapshot, and the VM's."""
    vm, vdi = make_vm("backed up"), a_disk(xenapi, an_sr(xenapi, str(tmp_path), "nfs"))
    plugged(xenapi, vm, vdi)
    xenapi.VDI.enable_cbt(vdi)
    snapshot = xenapi.VM.snapshot(vm, "backup", [])
    (kept,) = xenapi.VDI.get_snapshots(vdi)
    yield vdi, kept, snapshot
    if snapshot in xenapi.VM.get_all():
        xenapi.VM.destroy(snapshot)
    for each in (kept, vdi):
        xenapi.VDI.destroy(each)


def test_exports_are_offered_where_they_are_possible(xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm()
    assert {"export", "metadata_export"} <= set(xenapi.VM.get_allowed_operations(vm))
    xenapi.VM.start(vm, False, False)
    offered = xenapi.VM.get_allowed_operations(vm)
    assert ("export" in offered, "metadata_export" in offered) == (False, True)


def test_a_running_guest_keeps_the_platform_flags_that_it_was_started_with(
    xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm(platform={"nomigrate": "true"})
    xenapi.VM.start(vm, False, False)
    xenapi.VM.set_platform(vm, {})
    there = next(x for x in xenapi.host.get_all() if x != xenapi.VM.get_resident_on(vm))
    assert refusal(xenapi.VM.pool_migrate, vm, there, {}) == ["VM_IS_IMMOBILE", vm]


def test_unsafe_operations_on_the_cbt_snapshot_of_a_backup_are_refused(
    xenapi: Any, make_vm: MakeVm, backed_up: tuple[str, str, str]
) -> None:
    _, kept, snapshot = backed_up
    assert refusal(xenapi.VDI.disable_cbt, kept)[0] == "OPERATION_NOT_ALLOWED"
    assert refusal(xenapi.VDI.data_destroy, kept)[:2] == ["VDI_IN_USE", kept]
    xenapi.VM.destroy(snapshot)
    xenapi.VDI.data_destroy(kept)
    refused = refusal(xenapi.VBD.create, device_of(make_vm(), kept))
    assert refused == ["VDI_INCOMPATIBLE_TYPE", kept, "cbt_metadata"]


def test_a_vm_user_can_organize_vms_but_not_choose_hosts(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm, anna: str
) -> None:
    vm, host = make_vm(), xenapi.host.get_all()[0]
    with logged_in(pool, "anna", PASSWORD) as hers:
        hers.VM.set_tags(vm, ["mine"])
        hers.VM.add_to_other_config(vm, "folder", "/mine")
        hers.VM.add_to_other_config(vm, "XenCenter.CustomFields.Owner", "anna")
        for key in ("preferred-hosts", "anything"):
            value = xenapi.host.get_uuid(host)
            assert refusal(hers.VM.add_to_other_config, vm, key, value)[0] == DENIED
        assert refusal(hers.VM.set_affinity, vm, host)[0] == DENIED


def test_assert_agile_names_the_sr_that_ties_a_vm_to_its_host(
    xenapi: Any, make_vm: MakeVm, tmp_path: Any
) -> None:
    vm, sr = make_vm(), an_sr(xenapi, str(tmp_path / "local"), "file")
    vdi = a_disk(xenapi, sr)
    plugged(xenapi, vm, vdi)
    refused = refusal(xenapi.VM.assert_agile, vm)
    assert refused == ["HA_CONSTRAINT_VIOLATION_SR_NOT_SHARED", sr]
    xenapi.VDI.destroy(vdi)


def test_values_are_accepted_and_returned_as_by_xenserver(xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm()
    uuid = xenapi.VM.get_uuid(vm)
    message = xenapi.message.create("own", 9999, "VM", uuid, "text")
    assert xenapi.message.get_record(message)["priority"] == "9999"
    xenapi.message.destroy(message)
    xenapi.VM.set_bios_strings(vm, {"bios-vendor": "Dell Inc."})
    strings = xenapi.VM.get_bios_strings(vm)
    assert (len(strings), strings["bios-vendor"]) == (16, "Dell Inc.")


def test_a_vm_gets_a_usb_device_of_a_host(xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm()
    pusb, found = next(iter(xenapi.PUSB.get_all_records().items()))
    xenapi.PUSB.set_passthrough_enabled(pusb, True)
    vusb = xenapi.VUSB.create(vm, found["USB_group"], {})
    xenapi.VM.start(vm, False, False)
    assert xenapi.VM.get_resident_on(vm) == found["host"]
    assert xenapi.VUSB.get_currently_attached(vusb)
    assert refusal(xenapi.VM.suspend, vm) == ["VM_HAS_VUSBS", vm]
    xenapi.VUSB.unplug(vusb)
    assert not xenapi.VUSB.get_currently_attached(vusb)
    xenapi.VUSB.destroy(vusb)
    xenapi.PUSB.set_passthrough_enabled(pusb, False)
