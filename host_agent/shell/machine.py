"""Facts about the local machine: its identity, boot, and CPU, network and disk counters.

A machine in a pool stores its hardware identity on disk. This detects a clone, which is a copy of
that disk in another machine. When run as a program, the module fails on a clone.
"""

import os
import platform
import socket
import sys
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from host_agent.core.metrics.proc import cpu_counts, disk_counts, interface_counts
from host_agent.shell.networks.bridges import host_interfaces
from host_agent.shell.networks.interfaces import hardware_addresses
from shared.process.files import write_atomically
from shared.protocol.machine import Hardware, MachineIdentity

# Maps the keys of XenAPI's `host.bios_strings` to the kernel's DMI files. Only root can read serial
# numbers.
_BIOS_STRINGS: Final = {
    "bios-vendor": "bios_vendor",
    "bios-version": "bios_version",
    "system-manufacturer": "sys_vendor",
    "system-product-name": "product_name",
    "system-version": "product_version",
    "system-serial-number": "product_serial",
    "baseboard-manufacturer": "board_vendor",
    "baseboard-product-name": "board_name",
}
_DMI: Final = Path("/sys/class/dmi/id")
_PROC: Final = Path("/proc")
_BOOT_ID: Final = _PROC / "sys/kernel/random/boot_id"
_DISKS: Final = Path("/sys/block")
# The mainboard's identifiers, which only root can read.
_SERIAL_FILES: Final = ("product_uuid", "board_serial")
# Exists only on machines that are in a pool. `apt-get purge vmpool` removes it.
IDENTITY_FILE: Final = Path("/etc/vmpool/machine.json")
CLONE_ERROR: Final = (
    "this machine runs from a clone of another machine's disk, and is not a member of the pool"
)
CLONE_ADVICE: Final = (
    "run `apt-get purge vmpool` and join under a new name; if this machine replaces the other "
    "one (for example after a mainboard change), run `vmpool pool rejoin` instead"
)


def bios_strings() -> dict[str, str]:
    """Return the firmware's DMI strings under XenAPI's keys, omitting unreadable ones."""
    found = {}
    for name, file in _BIOS_STRINGS.items():
        try:
            found[name] = (_DMI / file).read_text(errors="replace").strip()
        except OSError:
            continue
    return found


def system_versions() -> dict[str, str]:
    """Return the kernel's release and the system's name, for `host.software_version`."""
    try:
        name = platform.freedesktop_os_release()["PRETTY_NAME"]
    except OSError:
        name = ""
    return {"linux": platform.release(), "os": name}


def boot_id() -> str:
    """Return the kernel's boot ID, or "" if it is unavailable."""
    return _BOOT_ID.read_text().strip() if _BOOT_ID.exists() else ""


def this_machine() -> MachineIdentity:
    """Return the identity that this machine reports to the pool.

    It consists of the current hardware and boot ID, and the stored confirmation time. If no
    identity is stored yet, the current hardware is stored first.
    """
    return replace(_stored_identity(), boot_id=boot_id(), hardware=_hardware())


def is_clone() -> bool:
    """Return whether the machine's hardware differs from the identity stored on its disk.

    If no identity is stored yet, the current hardware is stored, and the result is False.
    """
    return not _stored_identity().hardware.is_same(_hardware())


def store_identity(*, confirmed_s: int = 0) -> MachineIdentity:
    """Store the current hardware as this disk's machine identity, and return the identity.

    `confirmed_s` is the Unix time at which an administrator confirmed that this machine replaces
    another, or 0.
    """
    identity = MachineIdentity(hardware=_hardware(), confirmed_s=confirmed_s)
    write_atomically(IDENTITY_FILE, msgspec.json.encode(identity))
    return identity


def _stored_identity() -> MachineIdentity:
    """Return the identity stored on disk. If it is missing or damaged, store the current one.

    The leader still compares the hardware with the one that it has recorded for the host.
    """
    try:
        return msgspec.json.decode(IDENTITY_FILE.read_bytes(), type=MachineIdentity)
    except FileNotFoundError, msgspec.DecodeError:
        return store_identity()


def _hardware() -> Hardware:
    """Return the hardware identity: the mainboard's serials and the NICs' permanent MACs."""
    found = [_DMI / name for name in _SERIAL_FILES]
    serials = [file.read_text(errors="replace").strip() for file in found if file.exists()]
    return Hardware(" ".join(serials), hardware_addresses())


def source_address_for(other: str) -> str:
    """Return the local IPv4 address that this machine uses to reach the host `other`.

    Raises:
        OSError: there is no route to `other`, or its name cannot be resolved.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((other, 9))
        return str(probe.getsockname()[0])


def boot_time_s() -> int:
    """Return the Unix time of the last boot, or 0 if it is unavailable."""
    try:
        lines = (_PROC / "stat").read_text().splitlines()
    except OSError:
        return 0
    return next((int(line.split()[1]) for line in lines if line.startswith("btime ")), 0)


def machine_counters() -> dict[str, float]:
    """Return the machine's cumulative CPU, network and disk counters, by metric name.

    CPU time is in seconds, and traffic in bytes. Virtual block devices are left out.
    """
    disks = [path.name for path in _DISKS.iterdir() if (path / "device").exists()]
    return {
        **cpu_counts((_PROC / "stat").read_text(), os.sysconf("SC_CLK_TCK")),
        **interface_counts((_PROC / "net/dev").read_text(), host_interfaces()),
        **disk_counts((_PROC / "diskstats").read_text(), disks),
    }


def machine_gauges() -> dict[str, float]:
    """Return the machine's gauges, which consist of the one-minute load average."""
    return {"loadavg": os.getloadavg()[0]}


if __name__ == "__main__":
    sys.exit(f"{CLONE_ERROR}: {CLONE_ADVICE}" if is_clone() else 0)
