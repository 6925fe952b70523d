"""Finds SCSI disks and multipath devices in sysfs and in udev's database, and checks them."""

import errno
import os
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import anyio

from host_agent.shell.luns.programs import (
    SAN_TIMEOUT_S,
    UDEV_TIMEOUT_S,
    poll,
    run,
    run_checked,
    write_attributes,
)
from shared.process.threads import in_sr_thread
from shared.xenapi.errors import SrBackendFailure

_BLOCK: Final = Path("/sys/block")
_UDEV_DATA: Final = Path("/run/udev/data")
_SECTOR_SIZE: Final = 512
_MULTIPATH_UUID: Final = "mpath-"
_LOCAL_BUSES: Final = ("ata", "usb")
# A SCSI id that is an EUI-64 or an NAA name: a digit for the type, and the name in hexadecimal.
_BINARY_ID: Final = re.compile(r"[23][0-9a-f]{16,32}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Disk:
    """A SCSI disk of the kernel, which is one path to a LUN.

    Attributes:
        name: The kernel's name, such as sda.
        address: HOST:CHANNEL:TARGET:LUN.
        session: The iSCSI session, such as session1, or "".
        properties: The disk's udev properties. They are empty until udev has examined the disk.
    """

    name: str
    address: str
    session: str
    properties: dict[str, str]

    @property
    def scsi_id(self) -> str:
        """The identifier by which multipath groups the paths, or ""."""
        return self.properties.get("ID_SERIAL", "")

    @property
    def device(self) -> str:
        """The path of the device node."""
        return f"/dev/{self.name}"

    @property
    def size(self) -> int:
        """The size in bytes, as of the last rescan."""
        return _size_of(self.name)

    @property
    def number(self) -> str:
        """The device number as MAJOR:MINOR."""
        return read_attribute(_BLOCK / self.name / "dev")

    @property
    def is_running(self) -> bool:
        """Whether the kernel sends commands to the disk, as opposed to blocking or failing them."""
        return read_attribute(self.attribute("state")) == "running"

    @property
    def is_local(self) -> bool:
        """Whether the disk is on a bus that hosts cannot share."""
        return self.properties.get("ID_BUS") in _LOCAL_BUSES

    def attribute(self, name: str) -> Path:
        """Return the path of a sysfs attribute of the SCSI device."""
        return _BLOCK / self.name / "device" / name


@dataclass(frozen=True, slots=True, kw_only=True)
class MultipathDevice:
    """A device-mapper device that combines the paths to a LUN. `node` is a name such as dm-0."""

    node: str
    name: str

    @property
    def device(self) -> str:
        """The path of the device node."""
        return f"/dev/mapper/{self.name}"

    @property
    def size(self) -> int:
        """The size in bytes."""
        return _size_of(self.node)

    @property
    def disk_names(self) -> set[str]:
        """The kernel's names of the paths."""
        return {path.name for path in _children(_BLOCK / self.node / "slaves")}


def list_disks() -> list[Disk]:
    """Return all SCSI disks of the machine."""
    disks = []
    for path in sorted(_BLOCK.glob("sd*")):
        device = (path / "device").resolve()
        session = re.search(r"/(session\d+)/", str(device))
        data = read_attribute(_UDEV_DATA / f"b{read_attribute(path / 'dev')}")
        disks.append(
            Disk(
                name=path.name,
                address=device.name,
                session=session[1] if session else "",
                properties=dict(re.findall(r"^E:(\w+)=(.*)$", data, re.MULTILINE)),
            )
        )
    return disks


def disks_of(scsi_id: str) -> list[Disk]:
    """Return the paths to a LUN, including those that are down."""
    return [disk for disk in list_disks() if disk.scsi_id == scsi_id]


def multipath_device(scsi_id: str) -> MultipathDevice | None:
    """Return the multipath device of a LUN, whatever its name, or None if there is none."""
    for path in _BLOCK.glob("dm-*"):
        if read_attribute(path / "dm/uuid") == _MULTIPATH_UUID + scsi_id:
            return MultipathDevice(node=path.name, name=read_attribute(path / "dm/name"))
    return None


async def scan_adapters(adapters: Collection[str]) -> None:
    """Search SCSI adapters such as host1 for new LUNs, and wait until udev has examined them."""
    # On a machine without SCSI disks, udev would load the disk driver only after the scan.
    await run("modprobe", "sd_mod")
    await write_attributes((Path("/sys/class/scsi_host", x, "scan") for x in adapters), "- - -")
    numbers = tuple(f"{adapter.removeprefix('host')}:" for adapter in adapters)

    def is_settled() -> bool:
        # The kernel creates the block device of a new SCSI disk asynchronously.
        examined = {disk.address for disk in list_disks() if disk.properties}
        return all(
            path.name in examined or read_attribute(path / "device/state") != "running"
            for path in _children(Path("/sys/class/scsi_disk"))
            if path.name.startswith(numbers)
        )

    await poll(is_settled, UDEV_TIMEOUT_S)


async def refresh_identities(disks: Iterable[Disk]) -> None:
    """Read the sizes and SCSI ids again, because the array may have reassigned a LUN number."""
    running = [disk for disk in disks if disk.is_running]
    await write_attributes((disk.attribute("rescan") for disk in running), "1")
    # The kernel writes naa.600... for udev's 3600... Identifiers of other types never match.
    if changed := [x for x in running if read_attribute(x.attribute("wwid"))[4:] != x.scsi_id[1:]]:
        devices = (disk.device for disk in changed)
        await run("udevadm", "trigger", "--action=change", "--settle", *devices)


async def verify_identity(disk: Disk) -> None:
    """Ask the array which LUN a path leads to, and remove the path if that is another one.

    Programs format the other types of SCSI ids differently, so those are not verified.

    Raises:
        SrBackendFailure: The path does not respond, or has been removed.
    """
    if not _BINARY_ID.fullmatch(disk.scsi_id):
        return
    output = await run_checked("sg_inq", "--export", "--page=0x83", disk.device)
    names = re.findall(r"^SCSI_IDENT_LUN_\w+=(.*)$", output, re.MULTILINE)
    if names and disk.scsi_id[1:] not in " ".join(names).lower():
        await write_attributes([disk.attribute("delete")], "1")
        why = f"the array has assigned the number of the LUN {disk.scsi_id} to another LUN"
        raise SrBackendFailure("", "", why)


def hba_adapters() -> set[str]:
    """Return the names of the Fibre Channel, SAS and iSCSI adapters."""
    classes = (Path("/sys/class", name) for name in ("fc_host", "sas_host", "iscsi_host"))
    return {path.name for directory in classes for path in _children(directory)}


async def is_in_use(disks: Iterable[Disk]) -> bool:
    """Return whether a file system, swap space, a volume or an array uses one of the disks.

    Opening a disk blocks while its adapter recovers from an error, so a thread does it. A disk that
    cannot be opened within SAN_TIMEOUT_S counts as in use.
    """
    nodes = [_BLOCK / disk.name for disk in disks]
    with anyio.move_on_after(SAN_TIMEOUT_S):
        return await in_sr_thread(frozenset(map(str, nodes)), any, map(_is_claimed, nodes))
    return True


def _is_claimed(node: Path) -> bool:
    """Return whether anything claims a device. Multipath and partition maps do not count."""
    holders = _children(node / "holders")
    for holder in holders:
        is_map = read_attribute(holder / "dm/uuid").startswith((_MULTIPATH_UUID, "part"))
        if not is_map or _is_claimed(holder):
            return True
    if holders:
        return False
    try:
        os.close(os.open(f"/dev/{node.name}", os.O_RDONLY | os.O_EXCL | os.O_NONBLOCK))
    except OSError as error:
        return error.errno == errno.EBUSY
    return False


def read_attribute(path: Path) -> str:
    """Return the text of a small file without outer spaces, or "" if it is unreadable."""
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""


def _size_of(node: str) -> int:
    return int(read_attribute(_BLOCK / node / "size") or 0) * _SECTOR_SIZE


def _children(directory: Path) -> list[Path]:
    try:
        return sorted(directory.iterdir())
    except OSError:
        return []
