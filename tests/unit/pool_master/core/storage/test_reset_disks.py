"""Disks that are reset at each boot, as in classrooms: their guests write to images that only one
domain has.
"""

from typing import Any

import pytest

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.reconciler.commands import plan_all_commands
from shared.protocol.messages import (
    DomainChange,
    DomainChanged,
    DomainState,
    RestartDomain,
    StartDomain,
)
from shared.storage.disk_names import boot_image
from shared.xenapi.enums import OnNormalExit
from tests.support.facts import GIB, VM, domain_observation, vm_started
from tests.support.spec import Example
from tests.support.storage import (
    SR,
    VBD,
    VDI,
    a_disk,
    action_of,
    disk_observation,
    host_succeeded,
    record,
)


def a_reset_disk(*more: ev.Event) -> Example:
    return (
        a_disk(hosts=1).when_called("VDI.set_on_boot", VDI, "reset").then_apply().and_given(*more)
    )


def test_a_guest_writes_to_a_new_overlay_at_each_boot() -> None:
    example = a_reset_disk().when_called("VM.start", VM, False, False).then_apply()
    assert record(example, "VDI", VDI)["on_boot"] == "reset"
    action, location = action_of(example, 2), example.pool.vdis[VDI].location
    assert isinstance(action, StartDomain)
    (order,), (disk,) = action.config.boot_images, action.config.disks
    assert (order.name, order.base, order.size) == (boot_image(location), location, GIB)
    assert disk.source.rpartition("/")[2] == order.name
    assert disk.layers == (location,)


def test_without_the_setting_or_for_reading_a_guest_has_the_disk_itself() -> None:
    example = a_reset_disk().when_called("VDI.set_on_boot", VDI, "persist").then_apply()
    example = example.when_called("VM.start", VM, False, False).then_apply()
    assert action_of(example, 3).config.boot_images == ()
    example = a_reset_disk().when_called("VBD.set_mode", VBD, "RO").then_apply()
    example = example.when_called("VM.start", VM, False, False).then_apply()
    assert action_of(example, 3).config.boot_images == ()


def test_the_disks_are_reset_when_the_guest_reboots_too() -> None:
    example = a_reset_disk().when_called("VM.start", VM, False, False).then_apply()
    assert action_of(example, 2).config.actions_after_reboot is OnNormalExit.DESTROY
    example = a_reset_disk(vm_started())
    off = DomainChanged(
        change=DomainChange.REBOOTED, observation=domain_observation(DomainState.SHUTOFF)
    )
    example = example.when_host_reports(off).then_apply()
    commands = [command.action for _, command in plan_all_commands(example.pool)]
    (start,) = (action for action in commands if isinstance(action, StartDomain))
    assert (start.config.incarnation, len(start.config.boot_images)) == (2, 1)


def test_a_reboot_by_the_pool_resets_them() -> None:
    example = a_reset_disk(vm_started()).when_called("VM.hard_reboot", VM).then_apply()
    action = action_of(example, 2)
    assert isinstance(action, RestartDomain)
    assert len(action.config.boot_images) == 1


@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        ("VM.snapshot", (VM, "s", [])),
        ("VDI.snapshot", (VDI,)),
        ("VDI.copy", (VDI, SR)),
        ("VDI.resize", (VDI, str(2 * GIB))),
    ],
)
def test_a_reset_disk_cannot_be_captured_while_its_guest_runs(method: str, arguments: Any) -> None:
    example = a_reset_disk(vm_started())
    example.when_called(method, *arguments).then_refused(
        "VDI_ON_BOOT_MODE_INCOMPATIBLE_WITH_OPERATION"
    )
    assert "snapshot" not in record(example, "VDI", VDI)["allowed_operations"]
    example.and_given(ev.VmHalted(vm=VM, reason="test"))
    example.when_called(method, *arguments).then_apply()


def test_a_clone_is_reset_too_and_begins_as_the_disk_does() -> None:
    example = a_reset_disk().when_called("VDI.clone", VDI, {}).then_apply()
    (order,) = action_of(example, 2).specs
    example = host_succeeded(
        example, 2, disk_observation(order.name), disk_observation(order.base)
    ).then_apply()
    assert {x.on_boot for x in example.pool.vdis.values() if x.managed} == {"reset"}


def test_it_is_changed_only_while_no_guest_has_the_disk() -> None:
    example = a_disk(vm_started())
    refused = example.when_called("VDI.set_on_boot", VDI, "reset")
    refused.then_refused("VM_BAD_POWER_STATE", VM, "halted", "running")
    example = a_reset_disk(vm_started(), sev.VbdUnplugged(vbd=VBD))
    example.when_called("VBD.plug", VBD).then_refused(
        "VDI_ON_BOOT_MODE_INCOMPATIBLE_WITH_OPERATION"
    )


def test_neither_shared_disks_nor_those_without_files_are_reset() -> None:
    example = a_disk().when_called("VDI.set_sharable", VDI, True).then_apply()
    example.when_called("VDI.set_on_boot", VDI, "reset").then_refused("VDI_IS_SHARABLE", VDI)
    a_reset_disk().when_called("VDI.set_sharable", VDI, True).then_refused(
        "VDI_ON_BOOT_MODE_INCOMPATIBLE_WITH_OPERATION"
    )
