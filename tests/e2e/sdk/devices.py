"""Creates SRs, disks and VIFs through the XenAPI SDK."""

import subprocess
from pathlib import Path
from typing import Any

MIB = 1 << 20
NULL = "OpaqueRef:NULL"


def disks(*elements: str) -> dict[str, str]:
    """Return the `other_config` entry of a template that describes the disks of new VMs."""
    return {"disks": f"<provision>{''.join(elements)}</provision>"}


def an_sr(xenapi: Any, location: str, type_name: str) -> str:
    """An SR on the first host; of type nfs, on all."""
    host = xenapi.host.get_all()[0]
    config = {"location": location}
    made: str = xenapi.SR.create(host, config, "0", "disks", "", type_name, "user", False, {})
    return made


def a_disk(xenapi: Any, sr: str, **changes: Any) -> str:
    """A disk of 4 MiB."""
    record = {
        "SR": sr,
        "name_label": "disk",
        "virtual_size": str(4 * MIB),
        "type": "user",
        "sharable": False,
        "read_only": False,
        "other_config": {},
        **changes,
    }
    made: str = xenapi.VDI.create(record)
    return made


def device_of(vm: str, vdi: str) -> dict[str, Any]:
    """The disk as the VM's next device."""
    return {
        "VM": vm,
        "VDI": vdi,
        "userdevice": "autodetect",
        "bootable": False,
        "mode": "RW",
        "type": "Disk",
        "empty": False,
        "other_config": {},
        "qos_algorithm_type": "",
        "qos_algorithm_params": {},
    }


def plugged(xenapi: Any, vm: str, vdi: str) -> str:
    """The disk as the VM's next device, made."""
    made: str = xenapi.VBD.create(device_of(vm, vdi))
    return made


def does(path: Path, command: str) -> bool:
    """Return whether qemu-io runs the command on an image, and finds the expected data."""
    arguments = ["qemu-io", "-f", "qcow2", "-c", command, str(path)]
    done = subprocess.run(arguments, capture_output=True, text=True, check=False)
    return done.returncode == 0 and "failed" not in done.stdout


def vif(device: str, network: str, vm: str) -> dict[str, Any]:
    record = {"device": device, "network": network, "VM": vm, "MAC": "", "MTU": "1500"}
    return {**record, "other_config": {}, "qos_algorithm_type": "", "qos_algorithm_params": {}}
