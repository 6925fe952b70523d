"""Hosts report their USB devices, and a VM that has one is tied to that host."""

from typing import Any

import pytest
from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.rules.hardware.usb import VUSBS_MAX
from pool_master.core.state.task import DeviceOperation
from shared.protocol.messages import CommandSucceeded, DetachUsb, DomainObservation, StartDomain
from shared.protocol.usb import UsbDevice
from shared.xenapi.errors import VmHasVusbs
from tests.support.facts import (
    HOST,
    HOST_2,
    OTHER_VM,
    OTHER_VM_UUID,
    VM,
    VM_UUID,
    a_pool,
    inventory,
    vm_created,
)
from tests.support.facts import domain_observation as domain_seen
from tests.support.spec import Example, given
from tests.support.storage import record
from tests.unit.pool_master.core.devices.usb_devices import KEY

DISK = UsbDevice(path="2-1.3", vendor_id="0781", product_id="5581")


def with_devices(
    *devices: UsbDevice,
    example: Example | None = None,
    guests: tuple[DomainObservation, ...] = (),
) -> Example:
    """Two hosts, of which the second has these devices, and two halted VMs."""
    example = example or given(*a_pool(2), vm_created(), vm_created(OTHER_VM, OTHER_VM_UUID))
    said = inventory(2, *guests, usb_devices=devices)
    return example.when_host_reports(said, number=2).then_apply()


def ids(example: Example) -> tuple[str, str]:
    (pusb,) = example.pool.pusbs.values()
    return pusb.ref, pusb.USB_group


def a_vm_with_a_key() -> tuple[Example, str]:
    example = with_devices(KEY)
    pusb, group = ids(example)
    example.when_called("PUSB.set_passthrough_enabled", pusb, True).then_apply()
    example.when_called("VUSB.create", VM, group, {}).then_apply()
    (vusb,) = example.pool.vusbs
    return example, vusb


def running() -> tuple[Example, str]:
    example, vusb = a_vm_with_a_key()
    example.skip_commands(20).when_called("VM.start", VM, False, False).then_apply()
    example.when_done(21, domain_seen()).then_apply()
    return example, vusb


def test_usb_devices_follow_their_hosts_reports() -> None:
    example = with_devices(KEY, DISK)
    assert sorted(x.path for x in example.pool.pusbs.values()) == ["1-2", "2-1.3"]
    names = {group.name_label for group in example.pool.usb_groups.values()}
    assert names == {"Key", "0781:5581"}
    with_devices(KEY, example=example)
    pusb, group = ids(example)
    assert record(example, "host", HOST_2)["PUSBs"] == [pusb]
    assert record(example, "USB_group", group)["PUSBs"] == [pusb]
    assert list(example.pool.usb_groups) == [group]


def test_a_vm_starts_on_the_host_of_its_passthrough_device() -> None:
    example, _ = a_vm_with_a_key()
    pusb, group = ids(example)
    example.when_called("VUSB.create", OTHER_VM, group, {}).then_refused(
        "USB_GROUP_CONFLICT", group
    )
    example.when_called("VM.start", VM, False, False).then_apply()
    ((host, command),) = plan_all_commands(example.pool)
    assert host == HOST_2
    assert isinstance(command.action, StartDomain)
    (device,) = command.action.config.usb_devices
    assert (device.path, device.vendor_id, device.product_id) == ("1-2", "1050", "0407")

    example, _ = a_vm_with_a_key()
    example.when_called("PUSB.set_passthrough_enabled", pusb, False).then_apply()
    assert not example.pool.vusbs
    assert record(example, "VM", VM)["VUSBs"] == []


def test_a_device_with_passthrough_disabled_prevents_the_start() -> None:
    example = with_devices(KEY)
    _, group = ids(example)
    example.when_called("VUSB.create", VM, group, {}).then_apply()
    example.when_called("VM.start", VM, False, False).then_refused("VM_REQUIRES_VUSB", VM, group)


def test_a_guest_with_a_device_stays_on_its_host_until_that_is_unplugged() -> None:
    example, vusb = running()
    pusb, _ = ids(example)
    assert record(example, "VUSB", vusb)["currently_attached"]
    example.when_called("VM.pool_migrate", VM, HOST, {}).then_refused("VM_HAS_VUSBS", VM)
    example.when_called("VM.suspend", VM).then_refused("VM_HAS_VUSBS", VM)
    attached = example.when_called("VUSB.destroy", vusb).refusal
    assert attached is not None
    assert attached.code == "OPERATION_NOT_ALLOWED"
    refused = example.when_called("PUSB.set_passthrough_enabled", pusb, False)
    refused.then_refused("USB_ALREADY_ATTACHED", pusb, VM)
    with pytest.raises(VmHasVusbs):
        example.answer("VM.assert_agile", VM)

    assert record(example, "VUSB", vusb)["allowed_operations"] == ["unplug"]
    example.when_called("VUSB.unplug", vusb).then_apply()
    ((_, command),) = plan_all_commands(example.pool)
    assert isinstance(command.action, DetachUsb)
    assert command.action.device.path == "1-2"


def test_an_unplugged_device_is_forgotten_once_no_vm_is_assigned_to_it() -> None:
    example, vusb = a_vm_with_a_key()
    with_devices(example=example)
    pusb, group = ids(example)
    example.when_called("VM.start", VM, False, False).then_refused("VM_REQUIRES_VUSB", VM, group)
    another = replace(KEY, serial="2")
    with_devices(another, example=example)
    assert len(example.pool.pusbs) == 2
    example.when_called("VM.start", VM, False, False).then_refused("VM_REQUIRES_VUSB", VM, group)
    with_devices(example=example)
    assert list(example.pool.pusbs) == [pusb]
    example.when_called("VUSB.destroy", vusb).then_apply()
    assert not example.pool.pusbs
    assert not example.pool.usb_groups


def test_nothing_is_left_of_devices_when_their_host_or_vm_is_removed() -> None:
    example, _ = a_vm_with_a_key()
    example.and_given(ev.HostForgotten(host=HOST_2))
    assert [*example.pool.pusbs, *example.pool.usb_groups, *example.pool.vusbs] == []
    assert example.vm().VUSBs == ()
    example, _ = a_vm_with_a_key()
    example.when_called("VM.destroy", VM).then_apply()
    assert not example.pool.vusbs


def test_a_protected_vm_cannot_have_a_usb_device() -> None:
    example = with_devices(KEY)
    _, group = ids(example)
    example.when_called("VM.set_ha_restart_priority", VM, "restart").then_apply()
    refusal = example.when_called("VUSB.create", VM, group, {}).refusal
    assert refusal is not None
    assert refusal.code == "OPERATION_NOT_ALLOWED"

    example.when_called("VM.set_ha_restart_priority", VM, "best-effort").then_apply()
    example.when_called("VUSB.create", VM, group, {}).then_apply()
    protect = example.when_called("VM.set_ha_restart_priority", VM, "restart")
    protect.then_refused("VM_HAS_VUSBS", VM)


def test_devices_do_not_change_while_their_vm_starts_with_them() -> None:
    example, vusb = a_vm_with_a_key()
    with_devices(KEY, DISK, example=example)
    pusb, other = sorted(example.pool.pusbs.values(), key=lambda each: each.path)
    example.when_called("VM.start", VM, False, False).then_apply()
    changes: tuple[tuple[Any, ...], ...] = (
        ("VUSB.create", VM, other.USB_group, {}),
        ("VUSB.destroy", vusb),
        ("PUSB.set_passthrough_enabled", pusb.ref, False),
    )
    for message, *arguments in changes:
        refusal = example.when_called(message, *arguments).refusal
        assert refusal is not None
        assert refusal.code == "OTHER_OPERATION_IN_PROGRESS"


def test_a_guest_reboots_only_where_its_devices_are() -> None:
    example, _ = running()
    _, group = ids(example)
    with_devices(example=example, guests=(domain_seen(),))
    example.when_called("VM.clean_reboot", VM).then_refused("VM_REQUIRES_VUSB", VM, group)


def test_a_device_is_unplugged_once_and_from_a_guest_only() -> None:
    example, vusb = a_vm_with_a_key()
    example.when_called("VUSB.unplug", vusb).then_refused(
        "VM_BAD_POWER_STATE", VM, "running", "halted"
    )
    example, vusb = running()
    example.when_called("VUSB.unplug", vusb).then_apply()
    again = example.when_called("VUSB.unplug", vusb).refusal
    assert again is not None
    assert again.code == "OTHER_OPERATION_IN_PROGRESS"
    (operation,) = example.pool.in_flight(DeviceOperation).values()
    done = CommandSucceeded(
        command_id=f"{operation.task}/device",
        task=operation.task,
        vm_uuid=VM_UUID,
        incarnation=operation.incarnation,
        observation=domain_seen(),
    )
    example.when_host_reports(done, number=2).then_apply()
    assert not record(example, "VUSB", vusb)["currently_attached"]
    example.when_called("VUSB.unplug", vusb).then_refused("DEVICE_ALREADY_DETACHED", vusb)


def test_a_template_has_no_device() -> None:
    example, _ = a_vm_with_a_key()
    example.when_called("VM.set_is_a_template", VM, True).then_apply()
    assert not example.pool.vusbs


def test_a_vm_has_six_devices_at_most() -> None:
    devices = [replace(KEY, path=f"1-{port}") for port in range(1, VUSBS_MAX + 2)]
    example = with_devices(*devices)
    *groups, last = example.pool.usb_groups
    for group in groups:
        example.when_called("VUSB.create", VM, group, {}).then_apply()
    example.when_called("VUSB.create", VM, last, {}).then_refused("TOO_MANY_VUSBS", "6")


def test_only_the_extension_parameter_allows_a_snapshot_with_a_device() -> None:
    example, vusb = running()
    example.when_called("VM.snapshot", VM, "before", []).then_refused("VM_HAS_VUSBS", VM)
    example.when_called("VM.snapshot", VM, "before", [], True).then_apply()
    (snapshot,) = record(example, "VM", VM)["snapshots"]
    assert (example.vm().VUSBs, example.vm(snapshot).VUSBs) == ((vusb,), ())
