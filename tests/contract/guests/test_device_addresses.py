"""A guest finds its devices at the same addresses, whatever happens to the other devices.

See docs/design/guests.md#device-addresses.
"""

import re
from itertools import product
from pathlib import Path
from typing import Final
from xml.etree.ElementTree import SubElement

import pytest
from defusedxml.ElementTree import fromstring
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from host_agent.core.domains.addresses import has_free_slot, read_addresses
from host_agent.core.domains.adopted_hardware import hardware_of
from host_agent.core.domains.xml import domain_xml
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.networks.bridges import can_create_bridges
from pool_master.core.log.events import HostBecameLive
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.rules.device_addresses import first_version_addresses, recorded_addresses
from pool_master.core.state.network import Vif
from pool_master.core.vm.hardware_identity import record_existing_vm
from shared.hardware.device_addresses import bridges_of
from shared.protocol.messages import AttachDisk, AttachNic, NicConfig
from shared.protocol.storage import DiskConfig
from shared.xenapi.enums import VbdType
from shared.xenapi.refs import VmRef, derive_ref
from tests.contract.guests.devices import a_disk
from tests.contract.guests.devices import nic as internal_nic
from tests.contract.hypervisors import EMBEDDED, config, running_hypervisor
from tests.support.defined_guests import EMULATION, DefinedGuest, expand
from tests.support.facts import HOST, host_described

pytestmark = pytest.mark.libvirt
Step = tuple[str, int]
PC: Final = {"device-model": "pc"}
Q35: Final = {"device-model": "q35"}
EMULATED: Final = {"nic_type": "e1000", "disk_type": "sata"}
CURRENT: Final = {"hardware-version": "2"}
PLATFORMS: Final = [
    {**chipset, **more} for chipset in (PC, Q35) for more in ({}, EMULATED, CURRENT)
]
ACTIONS: Final = (
    *("nic", "disk", "cd", "remove", "replug", "restart", "stop"),
    *("clone", "import", "snapshot", "revert", "upgrade"),
)
STEPS: Final = st.lists(st.tuples(st.sampled_from(ACTIONS), st.integers(0, 3)), max_size=10)
PLUG_THEN_REMOVE_FIRST: Final = [("nic", 2), ("restart", 0), ("stop", 0), ("remove", 0)]
# Each example defines about twenty domains.
EXAMPLES: Final = settings(max_examples=max(10, settings().max_examples // 25), deadline=None)


class History:
    """A VM, and everything that its guest has seen of the devices that it still has."""

    def __init__(self, platform: dict[str, str], *, disks: int = 1) -> None:
        self.guest = DefinedGuest(platform)
        self.known: dict[str, str] = {}
        self._snapshot: tuple[str, dict[str, str]] | None = None
        for kind, number in (("nic", 0), ("nic", 1), ("cd", 3), *product(["disk"], range(disks))):
            self.guest.add(kind, number)
        self.restart()

    def take(self, action: str, number: int) -> None:
        guest = self.guest
        match action:
            case "nic" | "disk" | "cd":
                self._add(action, number)
            case "remove" | "replug" if guest.devices:
                self._unplug([*guest.devices][number % len(guest.devices)], action)
            case "restart":
                self.restart()
            case _:
                self.stop()
                self._derive(action)

    def stop(self) -> None:
        if self.guest.is_running:
            self.guest.call("VM.hard_shutdown", self.guest.vm)

    def restart(self) -> None:
        self.stop()
        self.guest.call("VM.start", self.guest.vm, False, False)
        self._check()

    def _check(self) -> None:
        view = self.guest.guest_view()
        assert {name: view[name] for name in self.known if name in view} == {
            name: location for name, location in self.known.items() if name in view
        }
        # A controller disappears with its last drive. An unplugged VIF or VBD still exists.
        self.known = {
            name: x for name, x in self.known.items() if name in self.guest.devices
        } | view

    def _is_pluggable(self, name: str) -> bool:
        device, platform = (
            self.guest.devices[name],
            self.guest.example.vm(self.guest.vm).config.platform,
        )
        if isinstance(device, Vif):
            return self.guest.is_running
        is_virtio = device.config.type is VbdType.DISK and "disk_type" not in platform
        return self.guest.is_running and is_virtio

    def _add(self, kind: str, number: int) -> None:
        name = f"{'vif' if kind == 'nic' else 'vbd'} {number}"
        if name not in self.guest.devices:
            self.guest.add(kind, number)
            if self._is_pluggable(name):
                self.guest.call(f"{name[:3].upper()}.plug", self.guest.devices[name].ref)
                self._check()

    def _unplug(self, name: str, action: str) -> None:
        device, cls = self.guest.devices[name], name[:3].upper()
        if not self._is_pluggable(name):
            self.stop()
        elif device.currently_attached:
            self.guest.call(f"{cls}.unplug", device.ref)
        if action == "remove":
            self.guest.call(f"{cls}.destroy", device.ref)
            self.known.pop(name, None)
        elif self.guest.is_running:
            self.guest.call(f"{cls}.plug", device.ref)
            self._check()

    def _derive(self, action: str) -> None:
        guest = self.guest
        if action == "clone":
            guest.vm, self._snapshot = (
                VmRef(derive_ref(guest.call("VM.clone", guest.vm, "twin"), "VM")),
                None,
            )
        elif action == "import":
            guest.reimport()
            self._snapshot = None
        elif action == "snapshot":
            snapshot = derive_ref(guest.call("VM.snapshot", guest.vm, "then", []), "VM")
            self._snapshot = snapshot, dict(self.known)
        elif action == "revert" and self._snapshot:
            guest.call("VM.revert", self._snapshot[0])
            self.known = dict(self._snapshot[1])
        elif (
            action == "upgrade" and not guest.example.vm(guest.vm).config.platform.keys() & CURRENT
        ):
            guest.call("VM.add_to_platform", guest.vm, "hardware-version", "2")
            # Disks gain a serial number, and the USB controller may be replaced.
            self.known = {
                name: f"{seen}vmpool-disk-{name[4:]}" if self._is_disk(name) else seen
                for name, seen in self.known.items()
                if not name.startswith("controller usb")
            }

    def _is_disk(self, name: str) -> bool:
        device = self.guest.devices.get(name)
        return not (device is None or isinstance(device, Vif) or device.config.type is VbdType.CD)


@EXAMPLES
@given(platform=st.sampled_from(PLATFORMS), steps=STEPS)
@example(platform=PC, steps=PLUG_THEN_REMOVE_FIRST)
@example(platform=Q35, steps=PLUG_THEN_REMOVE_FIRST)
@example(platform=Q35, steps=[("remove", 0), ("upgrade", 0)])
@example(platform=PC, steps=[("cd", 1), ("restart", 0), ("remove", 3)])
@example(platform=Q35 | EMULATED, steps=[("disk", 1), ("restart", 0), *[("remove", 0)] * 3])
@example(platform=PC | CURRENT, steps=[("snapshot", 0), ("remove", 0), ("revert", 0), ("clone", 0)])
def test_devices_keep_their_addresses_and_serial_numbers(
    platform: dict[str, str], steps: list[Step]
) -> None:
    history = History(platform)
    for action, number in steps:
        history.take(action, number)
    history.restart()


@pytest.mark.parametrize("platform", [PC, Q35], ids=str)
def test_a_failover_does_not_need_the_report_of_a_hot_plug(platform: dict[str, str]) -> None:
    history = History(platform)
    guest = history.guest
    history.take("remove", 0)  # libvirt would give this gap to the next device.
    guest.add("nic", 3)
    guest.example.when_called("VIF.plug", guest.devices["vif 3"].ref).then_apply()
    ((_, command),) = plan_all_commands(guest.example.pool)
    guest.execute(command)
    before = {key: x for key, x in read_addresses(guest.xml).items() if key != "ports"}

    guest.example.when_lost().then_apply()
    guest.call("VM.power_state_reset", guest.vm)
    guest.example.and_given(HostBecameLive(host=HOST))
    guest.add("nic", 2)
    guest.call("VM.start", guest.vm, False, False)
    assert before.items() <= read_addresses(guest.xml).items()


def test_a_new_disk_follows_the_root_disk_even_if_an_earlier_slot_is_free() -> None:
    history = History(PC)
    for step in (("stop", 0), ("remove", 0), ("disk", 1), ("restart", 0)):
        history.take(*step)
    assert history.known["vbd 0"] < history.known["vbd 1"]


@pytest.mark.parametrize("platform", [PC, Q35, PC | EMULATED, Q35 | EMULATED], ids=str)
@pytest.mark.parametrize(("nics", "disks", "cds"), [(0, 1, 0), (2, 2, 1), (3, 7, 3)])
def test_the_addresses_of_an_existing_vm_are_computed_as_libvirt_assigned_them(
    platform: dict[str, str], nics: int, disks: int, cds: int
) -> None:
    guest = DefinedGuest(platform)
    for number, kind in enumerate(["nic"] * nics + ["cd"] * cds + ["disk"] * disks):
        guest.add(kind, number)
    computed = first_version_addresses(guest.example.pool, guest.example.vm())
    guest.call("VM.start", guest.vm, False, False)
    assert computed == recorded_addresses(guest.example.vm())


@pytest.mark.parametrize("platform", [PC, Q35], ids=str)
def test_an_imported_vm_without_a_record_can_lose_its_first_nic(platform: dict[str, str]) -> None:
    history = History(platform)
    history.stop()
    for key in ("machine-type", "device-addresses"):
        history.guest.call("VM.remove_from_platform", history.guest.vm, key)
    example = history.guest.example
    vm = example.vm(history.guest.vm)
    example.and_given(*record_existing_vm(example.pool, vm, vm.last_boot_CPU_flags))
    history.take("remove", 0)
    history.restart()


@pytest.mark.parametrize(
    ("method", "arguments"),
    [("add_to_platform", ("hardware-version", "2")), ("set_platform", (Q35 | CURRENT,))],
)
def test_an_upgrade_keeps_the_nic_addresses_of_a_vm_without_a_record(
    method: str, arguments: tuple[object, ...]
) -> None:
    history = History(Q35)
    history.stop()
    history.known = {name: x for name, x in history.known.items() if name.startswith("vif")}
    history.guest.call("VM.remove_from_platform", history.guest.vm, "device-addresses")
    host = host_described(1, capabilities=("hvm",))
    history.guest.example.and_given(replace(host, hypervisor="qemu"))
    history.guest.call(f"VM.{method}", history.guest.vm, *arguments)
    history.restart()


KEYS: Final = (
    *("nic.52:54:00:00:00:01", "disk.vda", "disk.hdc", "memballoon.0", "usb.0", "sata.1"),
    *("ports", "pci-bridge.1", "pci-bridge.x", "pcie-to-pci-bridge.2", "pcie-to-pci-bridge.20"),
)
VALUES: Final = (
    *("00:00", "00:01", "00:03", "00:1f", "01:00", "01:01", "02:00", "14:01", "e0:00", "ff:00"),
    *("ide0", "ide3", "sata0", "sata6", "sata999", "0", "3", "999", "x"),
)


@settings(EXAMPLES, max_examples=3 * EXAMPLES.max_examples)
@given(
    platform=st.sampled_from(PLATFORMS),
    chipset=st.sampled_from(["q35", "i440fx"]),
    addresses=st.dictionaries(st.sampled_from(KEYS), st.sampled_from(VALUES)),
)
@example(platform=PC, chipset="i440fx", addresses=dict.fromkeys(KEYS, "00:03"))
@example(platform=Q35, chipset="q35", addresses=dict.fromkeys(KEYS, "01:00"))
@example(platform=Q35, chipset="q35", addresses={KEYS[-2]: "0", KEYS[-1]: "01:00"})
def test_no_record_prevents_a_definition(
    platform: dict[str, str], chipset: str, addresses: dict[str, str]
) -> None:
    nic = NicConfig(device="0", mac="52:54:00:00:00:01", bridge="lan")
    domain = config(
        platform=platform,
        nics=(replace(nic, model=platform.get("nic_type", "virtio")),),
        disks=(
            DiskConfig(device="vda", source="/a"),
            DiskConfig(device="hdc", source="", is_cdrom=True),
        ),
        addresses={"chipset": chipset, **addresses},
    )
    defined = read_addresses(expand(domain_xml(domain, EMULATION)))
    assert defined.keys() >= {*KEYS[:4]}
    assert len({*defined.values()}) == len(defined)
    # libvirt accepts a bridge that it has put on a later bus, but QEMU does not start with it.
    assert all(
        int(defined[f"{x}.{index}"][:2], 16) < index for index, x in bridges_of(defined).items()
    )


@pytest.mark.skipif(not can_create_bridges(), reason="creating a bridge needs root and ip")
@pytest.mark.parametrize(
    ("platform", "recorded", "free"),
    [
        (PC, {"chipset": "i440fx", KEYS[0]: "00:0c", "disk.hdc": "ide3"}, ("00:14", "00:15")),
        (
            Q35,
            {"chipset": "q35", "ports": "20", KEYS[0]: "09:00", "pcie-to-pci-bridge.21": "01:00"},
            ("13:00", "14:00"),
        ),
    ],
    ids=["pc", "q35"],
)
async def test_qemu_starts_and_hot_plugs_devices_at_their_addresses(
    platform: dict[str, str],
    recorded: dict[str, str],
    free: tuple[str, str],
    bridge: str,
    tmp_path: Path,
) -> None:
    first, second = replace(internal_nic(bridge), mac=KEYS[0][4:]), internal_nic(bridge, 2)
    drive = DiskConfig(device="hdc", source="", is_cdrom=True)
    guest = config(platform=platform, nics=(first,), disks=(drive,), addresses=recorded)
    disks = [replace(a_disk(tmp_path, name), serial="vmpool-disk-1") for name in ("vda", "vdb")]
    async with running_hypervisor(EMBEDDED) as hypervisor:
        await hypervisor.start(guest, paused=False)
        await hypervisor.change(guest.vm_uuid, 1, AttachNic(nic=second, address=free[0]))
        for disk in disks:  # The second disk finds its address and its serial number in use.
            await hypervisor.change(guest.vm_uuid, 1, AttachDisk(disk=disk, address=free[1]))
        assert isinstance(hypervisor, LibvirtHypervisor)
        xml = await hypervisor.query_domain(guest.vm_uuid, 1, lambda domain: domain.XMLDesc(0))
    expected = {**recorded, f"nic.{second.mac}": free[0], "disk.vda": free[1]}
    assert expected.items() <= read_addresses(xml).items()
    assert re.findall("<serial>(.*)</serial>", xml) == ["vmpool-disk-1", "vmpool-disk-1-vdb"]


@pytest.mark.parametrize("platform", [PC, Q35], ids=str)
def test_the_disks_of_an_adopted_vm_keep_their_serial_numbers(platform: dict[str, str]) -> None:
    definition = fromstring(History(platform, disks=3).guest.xml)
    for number, disk in enumerate(definition.iterfind("devices/disk[@device='disk']")):
        SubElement(disk, "serial").text = f"data-{number}"
    adopted = History({"hardware-xml": hardware_of(definition)}, disks=3)
    for step in (("stop", 0), ("remove", 3), ("restart", 0), ("disk", 4), ("restart", 0)):
        adopted.take(*step)
    assert "vbd 1" not in adopted.known
    assert adopted.known["vbd 2"].endswith(" data-2")
    assert "data-" not in adopted.known["vbd 4"]


@pytest.mark.parametrize("platform", [PC, Q35], ids=str)
def test_an_adopted_vm_keeps_the_addresses_of_old_and_new_devices(platform: dict[str, str]) -> None:
    original = History(platform)
    adopted = History({"hardware-xml": hardware_of(fromstring(original.guest.xml))})
    assert adopted.known["vif 1"] == original.known["vif 1"]
    drives = (("disk", 1), ("cd", 2), ("restart", 0), ("remove", 2))
    for step in (*drives, *PLUG_THEN_REMOVE_FIRST, ("clone", 0), ("restart", 0)):
        adopted.take(*step)


@pytest.mark.parametrize("platform", [PC | CURRENT, Q35 | CURRENT], ids=["pc", "q35"])
def test_a_full_machine_gets_the_next_device_and_free_slots_at_its_next_start(
    platform: dict[str, str],
) -> None:
    history, numbers = History(platform), iter(range(4, 64))
    while has_free_slot(history.guest.xml):
        history.take("disk", next(numbers))
    history.guest.add("disk", refused := next(numbers))

    history.restart()

    assert history.guest.devices[f"vbd {refused}"].currently_attached
    assert has_free_slot(history.guest.xml)
    history.take("disk", next(numbers))
    history.restart()
