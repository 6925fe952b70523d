"""Allowed VM devices and template provisioning, through the XenAPI SDK."""

import base64
from contextlib import suppress
from pathlib import Path
from typing import Any

import XenAPI

from pool_master.core.rules.storage.disks import DISKS_MAX
from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.devices import a_disk, an_sr, device_of, disks, plugged, vif
from tests.support.pool import refusal, until

MIB = 1 << 20
NOPE = "OpaqueRef:00000000-0000-0000-0000-000000000000"


def test_a_template_is_provisioned_with_the_disks_that_it_lists(
    xenapi: Any, make_vm: MakeVm, tmp_path: Path
) -> None:
    sr = an_sr(xenapi, str(tmp_path / "sr"), "nfs")
    uuid = xenapi.SR.get_uuid(sr)
    wanted = disks(
        f'<disk device="0" size="{8 * MIB}" sr="{uuid}" bootable="true" type="system"/>',
        f'<disk device="3" size="{4 * MIB}" sr="{uuid}" bootable="false" type="user"/>',
    )
    template = make_vm("template", is_a_template=True, other_config=wanted)
    vm = xenapi.VM.clone(template, "made")
    assert xenapi.VM.get_is_a_template(vm) is True

    assert xenapi.VM.provision(vm) == ""

    assert xenapi.VM.get_is_a_template(vm) is False
    assert "disks" not in xenapi.VM.get_other_config(vm)
    found = [xenapi.VBD.get_record(vbd) for vbd in xenapi.VM.get_VBDs(vm)]
    assert [(vbd["userdevice"], vbd["bootable"]) for vbd in found] == [("0", True), ("3", False)]
    sizes = [xenapi.VDI.get_virtual_size(vbd["VDI"]) for vbd in found]
    assert sizes == [str(8 * MIB), str(4 * MIB)]
    assert [xenapi.VDI.get_type(vbd["VDI"]) for vbd in found] == ["system", "user"]
    assert refusal(xenapi.VM.provision, vm) == ["PROVISION_ONLY_ALLOWED_ON_TEMPLATE"]
    # The template is unchanged, so it can be used for the next VM.
    assert xenapi.VM.get_other_config(template)["disks"] == wanted["disks"]
    assert xenapi.VM.get_VBDs(template) == []
    xenapi.VM.start(vm, False, False)
    xenapi.VM.hard_shutdown(vm)
    xenapi.VM.destroy(vm)
    for vdi in xenapi.SR.get_VDIs(sr):
        xenapi.VDI.destroy(vdi)


def test_a_template_stays_a_template_if_its_disks_cannot_be_provisioned(
    xenapi: Any, make_vm: MakeVm
) -> None:
    unknown = disks('<disk device="0" size="1" sr="nope" bootable="true" type="system"/>')
    for wanted, code in ((unknown, "UUID_INVALID"), ({"disks": "<provis"}, "INVALID_VALUE")):
        vm = make_vm("unprovisioned", is_a_template=True, other_config=wanted)
        assert refusal(xenapi.VM.provision, vm)[0] == code
        assert xenapi.VM.get_is_a_template(vm) is True
        assert xenapi.VM.get_VBDs(vm) == []
    plain = make_vm("without disks", is_a_template=True)
    xenapi.VM.provision(plain)
    assert xenapi.VM.get_is_a_template(plain) is False


def test_a_device_that_is_taken_is_not_allowed_until_it_is_free_again(
    xenapi: Any, make_vm: MakeVm, tmp_path: Path
) -> None:
    vm = make_vm("with devices")
    every_disk = [str(number) for number in range(DISKS_MAX)]
    assert xenapi.VM.get_allowed_VBD_devices(vm) == every_disk
    sr = an_sr(xenapi, str(tmp_path / "sr"), "nfs")
    first, second = a_disk(xenapi, sr), a_disk(xenapi, sr)
    vbds = [
        plugged(xenapi, vm, first),
        xenapi.VBD.create({**device_of(vm, second), "userdevice": "7"}),
    ]
    assert xenapi.VM.get_allowed_VBD_devices(vm) == [d for d in every_disk if d not in {"0", "7"}]
    taken = {**device_of(vm, second), "userdevice": "7"}
    assert refusal(xenapi.VBD.create, taken) == ["DEVICE_ALREADY_EXISTS", "7"]
    for vbd in vbds:
        xenapi.VBD.destroy(vbd)
    assert xenapi.VM.get_allowed_VBD_devices(vm) == every_disk
    for vdi in (first, second):
        xenapi.VDI.destroy(vdi)

    (network,) = xenapi.network.get_all_records_where('field "bridge" = "xenbr0"')
    every_nic = xenapi.VM.get_allowed_VIF_devices(vm)
    assert every_nic[:16] == [str(number) for number in range(16)]
    nic = xenapi.VIF.create(vif("2", network, vm))
    assert xenapi.VM.get_allowed_VIF_devices(vm) == [each for each in every_nic if each != "2"]
    assert refusal(xenapi.VIF.create, vif("2", network, vm)) == ["DEVICE_ALREADY_EXISTS", "2"]
    xenapi.VIF.destroy(nic)
    assert xenapi.VM.get_allowed_VIF_devices(vm) == every_nic
    for ask in (xenapi.VM.get_allowed_VBD_devices, xenapi.VM.get_allowed_VIF_devices):
        assert refusal(ask, NOPE) == ["HANDLE_INVALID", "VM", NOPE]


def test_allowed_values_are_current_before_and_after_they_are_recomputed(
    xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("recomputed")
    for change in (lambda: "", lambda: xenapi.VM.start(vm, False, False)):
        assert change() == ""
        before = xenapi.VM.get_allowed_operations(vm)
        assert xenapi.VM.update_allowed_operations(vm) == ""
        assert xenapi.VM.get_allowed_operations(vm) == before
        for operation in ("assert_operation_valid", "update_allowed_operations"):
            xenapi.VM.assert_operation_valid(vm, operation)
    assert refusal(xenapi.VM.update_allowed_operations, NOPE) == ["HANDLE_INVALID", "VM", NOPE]


def test_a_vm_has_one_vtpm_that_follows_it(
    xenapi: Any, make_vm: MakeVm, hosts: dict[str, str]
) -> None:
    vm = make_vm("trusted")
    vtpm = xenapi.VTPM.create(vm, False)
    assert xenapi.VM.get_VTPMs(vm) == [vtpm]
    assert (xenapi.VTPM.get_VM(vtpm), xenapi.VTPM.get_is_unique(vtpm)) == (vm, False)
    assert refusal(xenapi.VTPM.create, vm, False) == ["VTPM_MAX_AMOUNT_REACHED", "1"]

    xenapi.VM.start_on(vm, hosts["host1"], False, False)
    refused = ["VM_BAD_POWER_STATE", vm, "halted", "running"]
    assert refusal(xenapi.VTPM.destroy, vtpm) == refused
    xenapi.VM.pool_migrate(vm, hosts["host3"], {})
    xenapi.VM.suspend(vm)
    xenapi.VM.resume_on(vm, hosts["host2"], False, False)
    xenapi.VM.hard_shutdown(vm)
    xenapi.VM.start_on(vm, hosts["host3"], False, False)
    xenapi.VM.hard_shutdown(vm)

    xenapi.VTPM.destroy(vtpm)
    assert refusal(xenapi.VTPM.get_record, vtpm) == ["HANDLE_INVALID", "VTPM", vtpm]

    def made_again() -> str:
        with suppress(XenAPI.Failure):  # until a host has removed what the first one held
            return str(xenapi.VTPM.create(vm, True))
        return ""

    again = until(made_again, what="the VM has a new VTPM")
    xenapi.VM.destroy(vm)
    assert refusal(xenapi.VTPM.get_record, again) == ["HANDLE_INVALID", "VTPM", again]


def test_a_snapshot_keeps_the_tpm_state_from_when_it_was_taken(
    xenapi: Any, make_vm: MakeVm, tmp_path: Path
) -> None:
    vm = make_vm("remembers")
    disk = a_disk(xenapi, an_sr(xenapi, str(tmp_path / "sr"), "nfs"))
    xenapi.VBD.create(device_of(vm, disk))
    vtpm = xenapi.VTPM.create(vm, False)
    then, now = (base64.b64encode(text).decode() for text in (b"then", b"now"))
    xenapi.VTPM.set_contents(vtpm, then)
    snapshot = xenapi.VM.snapshot(vm, "then", [])
    xenapi.VTPM.set_contents(vtpm, now)
    (kept,) = xenapi.VM.get_VTPMs(snapshot)
    assert (xenapi.VTPM.get_contents(kept), xenapi.VTPM.get_contents(vtpm)) == (then, now)

    xenapi.VM.revert(snapshot)
    assert xenapi.VTPM.get_contents(vtpm) == then
    assert xenapi.VM.get_VTPMs(xenapi.VM.clone(snapshot, "a secret of two is none")) == []

    xenapi.VM.destroy(vm)
    assert xenapi.VTPM.get_contents(kept) == then
    xenapi.VM.destroy(snapshot)
    assert refusal(xenapi.VTPM.get_record, kept) == ["HANDLE_INVALID", "VTPM", kept]
