"""The addresses of a VM's devices: the record in `VM.platform`, and those of new devices.

The pool chooses the address of each new NIC and disk from the record alone. Any host therefore
gives the device the same address, even if the report of the first host is lost.

A new device's address is logged before a hot-plug. For a VM without a record, an import, a restore
or an upgrade computes what libvirt would assign at the next start. A contract test compares the
two. A device that takes over a number gets its address and serial number at the next start.

See docs/design/guests.md#device-addresses.
"""

from collections.abc import Iterator
from itertools import count
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.rules.hardware.virtual_hardware import chipset_of, has_sata_disks, nic_model
from pool_master.core.rules.networks.vifs import vifs_of
from pool_master.core.rules.storage.disks import device_names, vbds_of_vm
from pool_master.core.state.network import Vif
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vbd
from pool_master.core.state.vm import Vm
from shared.hardware.device_addresses import (
    BUS_MAX,
    CHIPSET,
    FIRST_I440FX_SLOT,
    I440FX,
    LAST_SLOT,
    PCIE_BRIDGE,
    PORTS,
    SATA_UNITS,
    SPARE_SLOTS,
    Addresses,
    bridges_of,
    disk_key,
    format_addresses,
    format_pci,
    last_port,
    nic_key,
    parse_addresses,
    parse_pci,
)
from shared.xenapi.enums import VbdMode
from shared.xenapi.virtual_hardware import DEVICE_ADDRESSES

_RECORD_PREFIXES: Final = ("vif.", "vbd.")
_REPORT_PREFIXES: Final = (nic_key(""), disk_key(""))
# The root ports that hardware version 1 has in addition to one for each drive and NIC.
_EXTRA_PORTS: Final = 11
_IDE_CD_DRIVES: Final = 2


def recorded_addresses(vm: Vm) -> dict[str, str]:
    """Return the entries of `platform:device-addresses`; {} if nothing is recorded."""
    return parse_addresses(vm.config.platform.get(DEVICE_ADDRESSES, ""))


def record_addresses(vm: Vm, addresses: Addresses) -> list[ev.Event]:
    """Return the event that stores these addresses in the VM's record; none if it has them."""
    return set_platform_key(vm, DEVICE_ADDRESSES, format_addresses(addresses))


def set_platform_key(vm: Vm, key: str, value: str) -> list[ev.Event]:
    """Return the event that sets a key of `VM.platform`; none if the key has this value."""
    if vm.config.platform.get(key, "") == value:
        return []
    return [ev.MapKeySet(object_class="VM", ref=vm.ref, field="platform", key=key, value=value)]


def record_key(device: Vif | Vbd) -> str:
    """Return the key of a VIF or VBD in `platform:device-addresses`."""
    if isinstance(device, Vif):
        return f"vif.{device.config.device}"
    return f"vbd.{device.config.userdevice}"


def boot_addresses(pool: Pool, vm: Vm) -> dict[str, str]:
    """Return `DomainConfig.addresses` for the VM's next domain; {} if nothing is recorded."""
    if not (addresses := recorded_addresses(vm)):
        return {}
    vifs, vbds, names = vifs_of(pool, vm.ref), vbds_of_vm(pool, vm.ref), device_names(pool, vm.ref)
    is_sata = has_sata_disks(vm.config)
    disks = [
        x for x in vbds if not x.appears_as_cd and (not is_sata or x.config.mode is VbdMode.RO)
    ]
    for device in list[Vif | Vbd]((*vifs, *disks)):
        addresses = _with_address_for(vm, device, addresses)
    keys = {record_key(vif): nic_key(vif.config.MAC) for vif in vifs}
    keys |= {record_key(vbd): disk_key(names[vbd.ref]) for vbd in vbds}
    return _rename(addresses, keys, dropped=_RECORD_PREFIXES)


def reserve_address(vm: Vm, device: Vif | Vbd) -> list[ev.Event]:
    """Return the event that records a PCI address for a device before it is hot-plugged.

    There is no event if the device has an address, if the VM has no record, or if no slot is free.
    """
    addresses = recorded_addresses(vm)
    return record_addresses(vm, _with_address_for(vm, device, addresses)) if addresses else []


def hotplug_address(pool: Pool, device: Vif | Vbd) -> str:
    """Return the recorded address of a VIF or VBD, or ""."""
    return recorded_addresses(pool.vms[device.config.VM]).get(record_key(device), "")


def merge_observed(pool: Pool, vm: Vm, observed: Addresses) -> dict[str, str]:
    """Return the VM's record, updated with the addresses that its running domain has.

    The entry of an unplugged or destroyed VIF or VBD remains until another device takes its
    address, so that a replacement with the same device number gets that address.
    """
    keys = {nic_key(vif.config.MAC): record_key(vif) for vif in vifs_of(pool, vm.ref)}
    attached = (vbd for vbd in vbds_of_vm(pool, vm.ref) if vbd.currently_attached)
    keys |= {disk_key(vbd.device): record_key(vbd) for vbd in attached}
    current, old = _rename(observed, keys, dropped=_REPORT_PREFIXES), recorded_addresses(vm)
    if old.get(CHIPSET) != current.get(CHIPSET):
        return current
    taken = frozenset(observed.values())
    return current | {
        key: address
        for key, address in old.items()
        if key.startswith(_RECORD_PREFIXES) and key not in current and address not in taken
    }


def _rename(
    addresses: Addresses, keys: dict[str, str], *, dropped: tuple[str, ...]
) -> dict[str, str]:
    """Translate `keys`, and remove the other entries whose keys have a prefix in `dropped`."""
    return {
        keys.get(key, key): address
        for key, address in addresses.items()
        if key in keys or not key.startswith(dropped)
    }


def _with_address_for(vm: Vm, device: Vif | Vbd, addresses: dict[str, str]) -> dict[str, str]:
    """Return `addresses` with a PCI address for the device, if it lacks one and a slot is free.

    The address follows all those in use if possible. Guests name their disks in the order of the
    addresses, so a new disk in a gap could take the name of the root disk.
    """
    if parse_pci(addresses.get(record_key(device), "")):
        return addresses
    is_emulated = isinstance(device, Vif) and nic_model(vm.config) != "virtio"
    slots, taken = _slots(addresses, is_emulated=is_emulated), frozenset(addresses.values())
    last = max((number for number, slot in enumerate(slots) if slot in taken), default=0)
    free = next((slot for slot in (*slots[last:], *slots) if slot not in taken), None)
    return addresses if free is None else {**addresses, record_key(device): free}


def _slots(addresses: Addresses, *, is_emulated: bool) -> list[str]:
    """Return the PCI addresses for a device. On Q35, an emulated NIC belongs on a bridge."""
    if addresses.get(CHIPSET) == I440FX:
        return [format_pci(0, x) for x in range(FIRST_I440FX_SLOT, LAST_SLOT + 1 - SPARE_SLOTS)]
    bridges = bridges_of(addresses)
    if is_emulated:
        return [format_pci(bus, slot) for bus in bridges for slot in range(1, LAST_SLOT + 1)]
    return [format_pci(bus, 0) for bus in range(1, last_port(addresses) + 1) if bus not in bridges]


# --- Imported and restored VMs without recorded addresses


def first_version_addresses(pool: Pool, vm: Vm) -> dict[str, str]:
    """Return the addresses that libvirt assigns to a VM of hardware version 1 without a record.

    libvirt numbers the NICs first, then the controllers, the disks and the balloon. The result is
    {} if the devices do not fit on the first bus or bridge. For a VM with a domain or with saved
    memory, only the attached devices count.
    """
    config, is_halted = vm.booted_config or vm.config, vm.booted_config is None
    chipset, is_sata = chipset_of(config), has_sata_disks(config)
    nics = [record_key(x) for x in vifs_of(pool, vm.ref) if is_halted or x.currently_attached]
    vbds = [x for x in vbds_of_vm(pool, vm.ref) if is_halted or x.currently_attached]
    disks = [record_key(x) for x in vbds if not x.appears_as_cd]
    positions = dict(
        zip((record_key(x) for x in vbds if x.appears_as_cd), _cds(chipset), strict=False)
    )
    if is_sata:
        positions |= {key: f"sata{number}" for number, key in enumerate(disks, SATA_UNITS)}
    last_sata = max((int(x[4:]) for x in positions.values() if x.startswith("sata")), default=-1)
    sata = [f"sata.{index}" for index in range(last_sata // SATA_UNITS + 1)]
    others = ["virtio-serial.0", *([] if is_sata else disks), "memballoon.0"]
    addresses = {CHIPSET: chipset, **positions}
    if chipset == I440FX:
        keys = [*nics, *(["usb.0"] if vm.VUSBs else []), *sata, *others]
        slots = {key: format_pci(0, slot) for slot, key in enumerate(keys, FIRST_I440FX_SLOT)}
        return addresses | slots if FIRST_I440FX_SLOT + len(keys) <= LAST_SLOT else {}
    is_virtio, ports = nic_model(config) == "virtio", len(nics) + len(vbds) + _EXTRA_PORTS
    on_ports = [*(nics if is_virtio else []), "usb.0", *others]
    if on_bridge := [*([] if is_virtio else nics), *sata[1:]]:
        ports += 1
        on_ports.insert(0, f"{PCIE_BRIDGE}.{ports + 1}")
    addresses |= {key: format_pci(ports + 1, slot) for slot, key in enumerate(on_bridge, 1)}
    addresses |= {key: format_pci(bus, 0) for bus, key in enumerate(on_ports, 1)}
    fits = len(on_bridge) < LAST_SLOT and ports < BUS_MAX
    return {**addresses, PORTS: str(ports)} if fits else {}


def _cds(chipset: str) -> Iterator[str]:
    """Yield the default positions of CD drives. An i440FX has two on its second IDE channel."""
    for number in count():
        is_ide = chipset == I440FX and number < _IDE_CD_DRIVES
        yield f"ide{number + _IDE_CD_DRIVES}" if is_ide else f"sata{number}"
