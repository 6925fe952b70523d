"""Derives the parameters of VM.install from the description of a VM, for all importers.

See docs/design/storage.md#imports-from-other-hypervisors.
"""

from collections.abc import Iterator
from itertools import zip_longest
from typing import Any, Final

from pool_master.core.schema.default_records import IMPORTED_RECORD, PLAIN_VM, with_crash_restart
from pool_master.core.vm.installation.request import InstallVm
from pool_master.shell.transfers.import_choices import MEMORY_DEFAULT, ImportChoices
from pool_master.shell.transfers.ovf import OvfVm
from shared.xenapi.installation import COUNTERPART_PREFIX, IF_SUPPORTED
from shared.xenapi.refs import NULL_VM
from shared.xenapi.vm_keys import NIC_NAMES

# The initial size of a disk whose descriptor declares none. The disk grows to fit its image.
_DISK_BYTES_DEFAULT: Final = 512
# The higher bits of VMware's slot number are the function of the NIC's PCI bridge.
_SLOTS_PER_FUNCTION: Final = 1024


def installation_request(vm: OvfVm, choices: ImportChoices, *, source: str) -> InstallVm:
    """Return the parameters of VM.install. `source` applies to each disk that has a file."""
    # An export lists the boot disk first, whatever its number.
    has_later_boot_disk = list(vm.disk_devices) != sorted(vm.disk_devices, key=int)
    disks = (
        {
            "name_label": f"{vm.name} disk {number}",
            "virtual_size": str(disk.capacity or _DISK_BYTES_DEFAULT),
            "source": source if disk.file else "",
            "userdevice": device or "",
            **({"bootable": str(number == 1).lower()} if has_later_boot_disk else {}),
        }
        for number, (disk, device) in enumerate(zip_longest(vm.disks, vm.disk_devices), 1)
    )
    sr = {"SR": choices.sr} if choices.sr else {}
    return InstallVm(
        template=NULL_VM,
        record=_vm_record(vm),
        disks=tuple(disks),
        VIFs=tuple(_vif_entries(vm, choices)),
        options=sr | {"TPM": IF_SUPPORTED if vm.has_vtpm else "false"},
        OVF_properties=dict(vm.environment),
    )


def _vif_entries(vm: OvfVm, choices: ImportChoices) -> Iterator[dict[str, str]]:
    macs = dict(vm.macs) if choices.keeps_macs else {}
    for index, (device, name) in enumerate(zip(vm.vif_devices, vm.networks, strict=True)):
        chosen = choices.networks.get(name)
        yield {
            "device": device,
            "MAC": macs.get(index, ""),
            "disconnected": str(choices.is_disconnected or index in vm.disconnected_nics).lower(),
            **({"network": chosen} if chosen else {f"{COUNTERPART_PREFIX}name_label": name}),
        }


def _vm_record(vm: OvfVm) -> dict[str, Any]:
    """Return the record for VM.create. Its description lists omitted and adjusted items."""
    memory = vm.memory or MEMORY_DEFAULT
    omission_note = f"Imported without {'; '.join(vm.left_out)}." if vm.left_out else ""
    names = " ".join(f"{vm.vif_devices[x]}={_linux_name(slot)}" for x, slot in vm.nic_slots)
    record = {
        **PLAIN_VM,
        **IMPORTED_RECORD,
        "name_label": vm.name,
        "name_description": " ".join((omission_note, *vm.adjusted)).strip(),
        "memory_static_max": memory,
        "memory_dynamic_max": memory,
        "memory_dynamic_min": memory,
        "order": vm.order,
        "start_delay": vm.start_delay,
        "VCPUs_max": vm.vcpus,
        "VCPUs_at_startup": vm.vcpus,
        "HVM_boot_policy": "BIOS order",
        "HVM_boot_params": {"order": "c", **({"firmware": "uefi"} if vm.has_uefi else {})},
        "platform": {**vm.platform, **({"secureboot": "true"} if vm.has_secure_boot else {})},
        "other_config": {NIC_NAMES: names} if names else {},
    }
    return with_crash_restart(record)


def _linux_name(slot: int) -> str:
    """Return systemd's name for the NIC in a PCI slot of VMware: ens192 for 192, ens161 for 1184."""
    return f"ens{sum(divmod(slot, _SLOTS_PER_FUNCTION))}"
