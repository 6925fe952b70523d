"""VBD.bootable selects the boot disk, and a VM needs a host that has its CPU level."""

from typing import Any

import pytest

from pool_master.core.reconciler.commands import plan_commands
from shared.protocol.messages import DomainConfig, StartDomain
from shared.xenapi.enums import VbdMode
from shared.xenapi.refs import VbdRef, VdiRef, derive_ref
from shared.xenapi.virtual_hardware import BOOT_FLAGS
from shared.xenapi.vm_keys import OVF_ENVIRONMENT
from tests.fuzz.pools import NEW_DRIVE
from tests.support.facts import HOST, VM, a_pool, vm_created
from tests.support.scopes import two_teams
from tests.support.spec import Example, given
from tests.support.storage import an_sr, vbd_created, vdi_created


def vdi_ref(number: int) -> VdiRef:
    return VdiRef(derive_ref(str(number), "VDI"))


def a_vm(*flags: bool, capabilities: tuple[str, ...] = (BOOT_FLAGS,), **changes: Any) -> Example:
    """Return a VM whose disks got their flags under a release that ignored them."""
    example = given(*a_pool(1, capabilities=capabilities), *an_sr(1), vm_created(**changes))
    for number, flag in enumerate(flags):
        vbd = vbd_created(
            VbdRef(f"OpaqueRef:{number}"),
            vdi=vdi_ref(number),
            userdevice=str(number),
            bootable=flag,
        )
        example.and_given(vdi_created(vdi_ref(number)), vbd)
    return example


def add_disk(example: Example, number: int, *, is_bootable: bool) -> Example:
    record = {"VM": VM, "VDI": vdi_ref(number), "userdevice": str(number), "bootable": is_bootable}
    example.and_given(vdi_created(vdi_ref(number)))
    return example.when_called("VBD.create", NEW_DRIVE | record).then_apply()


def booted(example: Example) -> DomainConfig:
    example.when_called("VM.start_on", VM, HOST, False, False).then_apply()
    ((_, command),) = plan_commands(example.pool, example.pool.operations)
    assert isinstance(command.action, StartDomain)
    return command.action.config


def test_flags_that_never_had_an_effect_do_not_change_the_boot_disk() -> None:
    assert booted(add_disk(a_vm(False, True), 2, is_bootable=False)).boot_disks == ()


def test_a_flag_that_a_call_sets_selects_the_disk() -> None:
    example = a_vm(False, True)
    example.when_called("VBD.set_bootable", [*example.pool.vbds][1], True).then_apply()
    assert booted(example).boot_disks == (1,)
    assert booted(add_disk(a_vm(False), 1, is_bootable=True)).boot_disks == (1,)
    assert booted(add_disk(a_vm(True), 1, is_bootable=True)).boot_disks == ()


def test_a_host_that_would_ignore_the_flag_or_lacks_the_cpu_level_is_refused() -> None:
    for platform, named in (({BOOT_FLAGS: "true"}, "bootable"), ({"cpu-level": "x86-64-v3"}, "v3")):
        example = a_vm(capabilities=("x86-64-v2",), platform=platform)
        error = example.when_called("VM.start_on", VM, HOST, False, False).refusal
        assert error is not None
        assert named in error.parameters[2]


def test_an_ovf_environment_does_not_shift_the_boot_disk() -> None:
    example = a_vm(False)
    marks: Any = {"mode": VbdMode.RO, "other_config": {OVF_ENVIRONMENT: ""}, "bootable": False}
    drive = vbd_created(VbdRef("OpaqueRef:1"), vdi=vdi_ref(1), userdevice="1", **marks)
    example.and_given(vdi_created(vdi_ref(1)), drive)
    config = booted(add_disk(example, 2, is_bootable=True))
    assert [x.is_cdrom for x in config.disks] == [False, True, False]
    assert config.boot_disks == (1,)


def test_the_flags_of_provisioned_disks_select_the_boot_disk() -> None:
    with two_teams() as teams:
        call = teams.pool.call
        disks = "".join(
            f'<disk device="{n}" size="{4 << 20}" sr="" bootable="{flag}"/>'
            for n, flag in enumerate(("false", "true"))
        )
        vm = call("VM.clone", *call("VM.get_by_name_label", "Small guest"), "new")
        call("VM.add_to_other_config", vm, "disks", f"<provision>{disks}</provision>")
        call("VM.provision", vm)
        assert call("VM.get_platform", vm).get(BOOT_FLAGS) == "true"


@pytest.mark.parametrize(
    ("flags", "call", "expected"),
    [
        ((True, False), ("VBD.set_userdevice", "5"), (1,)),
        ((True, False, True), ("VBD.destroy",), (1,)),
        ((False, False, True), ("VBD.set_userdevice", "5"), ()),
        ((False, False, True), ("VBD.destroy",), ()),
    ],
)
def test_a_bootable_disk_behind_others_boots_unless_its_flag_never_counted(
    flags: tuple[bool, ...], call: tuple[str, ...], expected: tuple[int, ...]
) -> None:
    example = a_vm(*flags)
    example.when_called(call[0], next(iter(example.pool.vbds)), *call[1:]).then_apply()
    assert booted(example).boot_disks == expected
