"""Finds the SRs that are stored on a disk, a RAID array or a ZFS pool. All calls block.

lsblk and findmnt read only the kernel's and udev's tables.
"""

import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from shared.process.programs import program_output
from shared.protocol.storage import StorageConfig

TIMEOUT_S: Final = 20.0
_LSBLK: Final = ("lsblk", "--json", "--output=NAME,PATH,FSTYPE,LABEL,UUID")
_FINDMNT: Final = ("findmnt", "--json", "--list", "--nofsroot", "--output=TARGET,SOURCE")


class _Device(Struct):
    name: str
    path: str
    fstype: str | None = None
    label: str | None = None
    uuid: str | None = None
    children: tuple[_Device, ...] = ()


class _Mount(Struct):
    target: str
    source: str | None = None


class _Tables(Struct):
    blockdevices: tuple[_Device, ...] = ()
    filesystems: tuple[_Mount, ...] = ()


def srs_on(name: str, srs: Iterable[StorageConfig], *, is_zfs_pool: bool = False) -> list[str]:
    """Return the UUIDs of the local SRs with data on the block device or ZFS pool with this name.

    A volume group is found only while one of its volumes is active.
    """
    devices = [*_flatten(_read(_LSBLK).blockdevices)]
    above = [*_flatten(x for x in devices if x.name == name and not is_zfs_pool)]
    # A mount names only one of the devices of a Btrfs file system.
    file_systems = {x.uuid for x in above if x.fstype == "btrfs"}
    paths = {x.path for x in above} | {x.path for x in devices if x.uuid in file_systems}
    pools = {name} if is_zfs_pool else {x.label for x in above if x.fstype == "zfs_member"}
    sources = {Path(x.target): x.source or "" for x in _read(_FINDMNT).filesystems}

    def is_affected(sr: StorageConfig) -> bool:
        if sr.kind.has_block_devices:  # Its location is the directory of a volume group.
            prefix = f"{Path(sr.location).name.replace('-', '--')}-"
            return any(x.name.startswith(prefix) and x.name[len(prefix)] != "-" for x in above)
        directory = Path(os.path.realpath(sr.location))
        source = next((sources[x] for x in (directory, *directory.parents) if x in sources), "")
        return source in paths or source.partition("/")[0] in pools

    return [x.sr_uuid for x in srs if not (x.shared or x.parsed.share) and is_affected(x)]


def _read(argv: tuple[str, ...]) -> _Tables:
    return msgspec.json.decode(program_output(argv, timeout_s=TIMEOUT_S) or "{}", type=_Tables)


def _flatten(devices: Iterable[_Device]) -> Iterator[_Device]:
    for device in devices:
        yield device
        yield from _flatten(device.children)
