"""Runs the commands of LVM and the device mapper. This is the real implementation of `Lvm`.

Commands for a shared LUN see only that device, and have their own lock directory. They therefore
neither depend on the machine's device filters, nor block the machine's own LVM commands while the
SAN hangs. No configuration file is changed.

A command that changes metadata or mappings is never killed, because it could leave a volume
suspended, and its writes may be in flight anyway. It holds a file lock through its standard input, which the kernel
releases only after the process and its I/O have ended. `is_changing` tests that lock.
"""

import asyncio
import fcntl
import json
import math
import mmap
import os
import re
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from io import FileIO
from pathlib import Path
from typing import IO, Any, Final

import structlog

from host_agent.shell.ports.lvm import ActiveVolume, Group, GroupMetadata, Volume
from shared.images.control import CommandControl
from shared.process.background import memory_file, start_process, wait_for_exit
from shared.process.event_loop import loop_time
from shared.process.files import read_direct
from shared.process.launcher_client import spawn
from shared.process.threads import PartitionedThreads, in_sr_thread, on_sr_file
from shared.storage.disk_images import ImageError, Qcow2Header, read_qcow2_header
from shared.xenapi.errors import SrBackendFailure

# Longer than the failover of a storage controller, which may take 180 s.
COMMAND_TIMEOUT_S: Final = 240.0
STATE_DIRECTORY: Final = Path("/run/vmpool/lvm")
# The ring buffer for metadata. It holds at least three versions of a group with 10,000 volumes.
_METADATA_SIZE: Final = "32m"
# By default LVM retains 30 days of metadata versions, and replication creates several per minute.
# With the command log, Debian 13's default for JSON, errors would not be written to stderr.
_COMMON_SETTINGS: Final = (
    "backup/retain_days=0 backup/retain_min=100 devices/issue_discards=0 log/report_command_log=0"
)
# A local group may also be the machine's. That limit must not prune the machine's own versions.
_LOCAL_SETTINGS: Final = f'{_COMMON_SETTINGS} backup/archive_dir="/etc/lvm/archive/vmpool"'
# LVM refuses a change if it cannot archive the previous metadata in this directory.
_SYSTEM_DIRECTORY: Final = Path("/etc/lvm")
_ARCHIVE_FREE_BYTES_MIN: Final = 32 << 20
# LVM's exit code for a missing volume group, and for most other failures.
_COMMAND_FAILED: Final = "5"
_REPORTS: Final = {
    "vg": "vg_size,vg_free,vg_extent_size",
    "pv": "pv_size,dev_size,pe_start",
    "lv": "lv_name,lv_uuid,lv_size,lv_tags",
    "seg": "lv_uuid,seg_start,seg_pe_ranges",
    "pvseg": "pvseg_start",
}
# The length of one request. Cancellation is possible only between requests.
_ZERO_STEP_BYTES: Final = 256 << 20
_DISCARD_STEP_BYTES: Final = 64 << 30
# QEMU writes the header, its extensions and the backing file's name within the first sectors.
_HEADER_BYTES: Final = 16 << 10
_HEADER_THREADS_MAX: Final = 8
_DEVICE_LIST_LIFETIME_S: Final = 600.0
# The device mapper's name of a volume is GROUP-VOLUME, with every hyphen in both names doubled.
_MAPPED_NAME: Final = re.compile(r"((?:[^-]|--)+)-((?:[^-]|--)+)")

log = structlog.get_logger(__name__)


class LvmCommands:
    """The LVM of this machine. `directory` holds state that must end with the next boot."""

    def __init__(self, directory: Path = STATE_DIRECTORY) -> None:
        self._directory = directory
        self._abandoned: list[subprocess.Popen[bytes]] = []
        self._header_threads = PartitionedThreads(_HEADER_THREADS_MAX, "lvm-headers")
        # For each volume group, the time at which its devices were listed, and their paths.
        self._devices: dict[str, tuple[float, list[str]]] = {}

    async def read_group(self, group: Group) -> GroupMetadata | None:
        """Return the volume group's metadata from one report, or None if LVM does not find it."""
        fields = [
            x for name, columns in _REPORTS.items() for x in ("--configreport", name, "-o", columns)
        ]
        form = ("--reportformat", "json", "--units", "b", "--nosuffix")
        try:
            output = await self._run(self._lvm(group, "fullreport", *form, *fields, group.name))
        except SrBackendFailure as error:
            if error.parameters[0] == _COMMAND_FAILED and not await self._exists(group):
                return None
            raise
        return _parse_report(json.loads(output)["report"][0], group)

    async def _exists(self, group: Group) -> bool:
        """Return whether LVM lists the volume group, even as one that this host may not use."""
        options = ("--reportformat", "json", "--foreign", "--shared", "-o", "vg_name")
        output = await self._run(self._lvm(group, "vgs", *options))
        return any(row["vg_name"] == group.name for row in json.loads(output)["report"][0]["vg"])

    async def check_devices(self, group: Group) -> None:
        """Read from the group's devices. LVM runs only if their names may be outdated."""
        listed_at, devices = self._devices.pop(group.name, (-math.inf, []))
        if loop_time() - listed_at > _DEVICE_LIST_LIFETIME_S:
            options = ("--noheadings", "-o", "pv_name", group.name)
            devices = (await self._run(self._lvm(group, "vgs", *options))).split()
            listed_at = loop_time()
        for device in devices:
            try:
                await in_sr_thread(group.name, _check_device, Path(device))
            except OSError as error:
                raise SrBackendFailure("", "", f"a device of {group.name}: {error}") from error
        self._devices[group.name] = listed_at, devices

    async def read_headers(self, group: Group, volumes: Sequence[Volume]) -> dict[str, Qcow2Header]:
        """Read the headers with direct I/O, because another host may have rewritten them."""
        try:
            async with asyncio.timeout(COMMAND_TIMEOUT_S):
                return await self._header_threads.run(group.name, _read_headers, group, volumes)
        except TimeoutError:
            raise SrBackendFailure("", "", f"reading from {group.name} timed out") from None

    async def activate(self, group: Group, names: Sequence[str]) -> None:
        """Activate the volumes, which `vgchange --activate` skips on a shared LUN."""
        flags = ("--activate", "y", "--ignoreactivationskip")
        await self._change(group, "lvchange", *flags, *_qualified(group, names))

    async def refresh(self, group: Group, names: Sequence[str]) -> None:
        """Reload the mappings of active volumes."""
        await self._change(group, "lvchange", "--refresh", *_qualified(group, names))

    async def create_group(self, group: Group, devices: Sequence[str]) -> None:
        """Create the volume group. LVM's question whether to wipe a signature gets no answer."""
        # Without a system ID, every host may use the group.
        shared = ("--setautoactivation", "n", "--systemid", "") if group.lun else ()
        size = ("--metadatasize", _METADATA_SIZE)
        await self._change(group, "vgcreate", *shared, *size, group.name, *devices)

    async def remove_group(self, group: Group) -> None:
        """Remove the volume group with its remaining volumes, and then the physical volume."""
        await self._change(group, "vgremove", "--force", group.name)
        await self._change(group, "pvremove", group.lun)

    async def grow_group(self, group: Group) -> None:
        """Extend the physical volume to the end of its LUN."""
        await self._change(group, "pvresize", group.lun)

    async def create(self, group: Group, volume: Volume) -> None:
        """Create an inactive linear volume, without writing to its extents."""
        flags = ("--type", "linear", "--activate", "n", "--zero", "n", "--wipesignatures", "n")
        skip = ("--setactivationskip", "y") if group.lun else ()
        tags = [word for tag in volume.tags for word in ("--addtag", tag)]
        identity = ("--size", f"{volume.size}b", "--name", volume.name, group.name)
        await self._change(group, "lvcreate", *flags, *skip, *tags, *identity)

    async def resize(self, group: Group, name: str, size: int) -> None:
        """Extend or shrink a volume. LVM updates the mapping on this host."""
        await self._change(
            group, "lvresize", "--force", "--size", f"{size}b", f"{group.name}/{name}"
        )

    async def set_tag(self, group: Group, names: Sequence[str], tag: str, *, is_set: bool) -> None:
        """Add a tag to the volumes, or remove it from them."""
        flag = "--addtag" if is_set else "--deltag"
        await self._change(group, "lvchange", flag, tag, *_qualified(group, names))

    async def remove(self, group: Group, name: str) -> None:
        """Remove a volume."""
        await self._change(group, "lvremove", "--force", f"{group.name}/{name}")

    async def is_changing(self, group_name: str) -> bool:
        """Return whether any process holds the lock that `_change` passes on."""
        with self._open_lock(group_name) as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
            # Closing is not enough if another thread has just forked. That child can wait for a
            # stalled SR, and `_change` would then block the event loop.
            fcntl.flock(lock, fcntl.LOCK_UN)
        return False

    async def list_active(self) -> list[ActiveVolume]:
        """Return the logical volumes that the device mapper has, without reading any device."""
        columns = ("--columns", "--noheadings", "--separator", " ", "-o", "name,open,uuid")
        rows = [
            line.split() for line in (await self._run(("dmsetup", "info", *columns))).split("\n")
        ]
        return [
            ActiveVolume(
                group=match[1].replace("--", "-"),
                name=match[2].replace("--", "-"),
                is_open=row[1] != "0",
                is_writable=not self._read_only_marker(row[0]).exists(),
            )
            for row in rows
            if row and row[-1].startswith("LVM-") and (match := _MAPPED_NAME.fullmatch(row[0]))
        ]

    async def record_access(self, group_name: str, volumes: Mapping[str, bool]) -> None:
        """Create a marker file for each read-only volume, and remove it for each writable one."""
        self._directory.mkdir(parents=True, exist_ok=True)
        for name, is_writable in volumes.items():
            marker = self._read_only_marker(_mapped_name(group_name, name))
            if is_writable:
                marker.unlink(missing_ok=True)
            else:
                marker.touch()

    async def deactivate(self, group_name: str, name: str) -> bool:
        """Remove the mapping with dmsetup, which also works without any path to the LUN."""
        mapped = _mapped_name(group_name, name)
        try:
            # udev opens a device briefly after each change, hence the retries.
            await self._run(("dmsetup", "remove", "--retry", mapped))
        except SrBackendFailure:
            if any((x.group, x.name) == (group_name, name) for x in await self.list_active()):
                return False
        self._read_only_marker(mapped).unlink(missing_ok=True)
        return True

    async def zero(self, path: Path, start: int, end: int, control: CommandControl) -> None:
        """Zero a range with the kernel's request for that, which many arrays offload."""
        device = await on_sr_file(_lock_for_zeroing, path)
        try:
            for offset in range(start, end, _ZERO_STEP_BYTES):
                control.check()
                length = min(_ZERO_STEP_BYTES, end - offset)
                argv = ("blkdiscard", "-zf", "-o", str(offset), "-l", str(length), str(path))
                await self._run(argv, lock=device)
                control.on_progress((offset + length - start) / (end - start))
            await self._run(("sync", str(path)), lock=device)
        finally:
            await in_sr_thread(path.parent, device.close)  # The last close flushes the device.

    async def discard(self, path: Path, size: int) -> None:
        """Discard the volume in steps. A failure is only logged, as many disks lack the command."""
        try:
            for offset in range(0, size, _DISCARD_STEP_BYTES):
                length = min(_DISCARD_STEP_BYTES, size - offset)
                await self._run(
                    ("blkdiscard", "-f", "-o", str(offset), "-l", str(length), str(path))
                )
        except SrBackendFailure as error:
            log.info("volume.not_discarded", volume=path.name, why=error.parameters[-1])

    def _lvm(self, group: Group, command: str, *arguments: str) -> tuple[str, ...]:
        """Return the command line of an LVM command."""
        archive = " backup/archive=0 backup/backup=0" if _is_archive_full() else ""
        if not group.lun:
            return ("lvm", command, "--config", _LOCAL_SETTINGS + archive, *arguments)
        settings = (
            f'{_COMMON_SETTINGS} devices/filter=["a|.*|"] devices/global_filter=["a|.*|"] '
            f'activation/volume_list=["{group.name}"] activation/read_only_volume_list=[] '
            f'global/locking_dir="{self._directory / group.name}"{archive}'
        )
        return ("lvm", command, "--devices", group.lun, "--config", settings, *arguments)

    async def _change(self, group: Group, command: str, *arguments: str) -> None:
        """Run an LVM command that changes metadata or mappings."""
        with self._open_lock(group.name) as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
            await self._run(self._lvm(group, command, *arguments), lock=lock)

    def _open_lock(self, group_name: str) -> IO[bytes]:
        self._directory.mkdir(parents=True, exist_ok=True)
        return (self._directory / f"{group_name}.lock").open("ab+")

    def _read_only_marker(self, mapped_name: str) -> Path:
        return self._directory / f"{mapped_name}.read-only"

    async def _run(self, argv: Sequence[str], *, lock: IO[bytes] | None = None) -> str:
        """Run a program, and return its standard output.

        After a timeout or a cancellation, the process is not waited for. It is killed unless it
        holds `lock`.

        Raises:
            SrBackendFailure: The program is missing, has failed or has timed out.
        """
        name = argv[1] if argv[0] == "lvm" else argv[0]
        self._abandoned = [process for process in self._abandoned if process.poll() is None]
        # LVM succeeds although a full disk has refused its output.
        with memory_file() as stdout, memory_file() as stderr:
            start = partial(
                _start, argv, stdin=lock or subprocess.DEVNULL, stdout=stdout, stderr=stderr
            )
            process = await start_process(start, on_abandoned=self._abandoned.append)
            try:
                async with asyncio.timeout(COMMAND_TIMEOUT_S):
                    code = await wait_for_exit(process)
            except TimeoutError:
                why = f"{name} has not ended after {COMMAND_TIMEOUT_S:g} s; check the storage"
                raise SrBackendFailure("", "", why) from None
            finally:
                if process.returncode is None:
                    self._abandoned.append(process)
                    if lock is None:
                        process.kill()
            if code:
                reason = " ".join(_read_text(stderr).split())[-1000:] or f"exit code {code}"
                raise SrBackendFailure(str(code), "", f"{name}: {reason}")
            return _read_text(stdout)


def _is_archive_full() -> bool:
    """Return whether a copy of the metadata may not fit. A guest's volume must still grow."""
    try:
        space = os.statvfs(_SYSTEM_DIRECTORY)
    except OSError:
        return False
    lacks_inodes = space.f_files > 0 and space.f_favail == 0
    return lacks_inodes or space.f_bavail * space.f_frsize < _ARCHIVE_FREE_BYTES_MIN


def _lock_for_zeroing(path: Path) -> FileIO:
    device = FileIO(path)
    try:
        fcntl.flock(device, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        device.close()
        # Its zeros could arrive after the guest's first writes.
        why = f"an earlier attempt is still zeroing {path.name}; retry later"
        raise SrBackendFailure("", "", why) from None
    return device


def _start(argv: Sequence[str], **streams: Any) -> subprocess.Popen[bytes]:
    environment = {**os.environ, "LC_ALL": "C", "LVM_SUPPRESS_FD_WARNINGS": "1"}
    try:
        return spawn(argv, env=environment, start_new_session=True, **streams)
    except FileNotFoundError:
        why = f"{argv[0]} is not installed on this host; install the package lvm2"
        raise SrBackendFailure("", "", why) from None


def _read_text(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read().decode(errors="replace")


def _qualified(group: Group, names: Sequence[str]) -> list[str]:
    return [f"{group.name}/{name}" for name in names]


def _mapped_name(group_name: str, name: str) -> str:
    return f"{group_name.replace('-', '--')}-{name.replace('-', '--')}"


def _parse_report(report: dict[str, list[dict[str, str]]], group: Group) -> GroupMetadata:
    """Return the metadata in the output of `lvm fullreport`."""
    summary, device = report["vg"][0], report["pv"][0]
    extent_size, data_start = int(summary["vg_extent_size"]), int(device["pe_start"])
    offsets, unused = dict[str, int](), 0
    if group.lun:
        for segment in report["seg"]:
            if segment["seg_start"] == "0":
                first_extent = segment["seg_pe_ranges"].rpartition(":")[2].partition("-")[0]
                offsets[segment["lv_uuid"]] = data_start + int(first_extent) * extent_size
        unused = int(device["dev_size"]) - data_start - int(device["pv_size"])
    volumes = {
        row["lv_name"]: Volume(
            name=row["lv_name"],
            size=int(row["lv_size"]),
            tags=tuple(filter(None, row["lv_tags"].split(","))),
            offset=offsets.get(row["lv_uuid"], 0),
        )
        for row in report["lv"]
    }
    return GroupMetadata(
        size=int(summary["vg_size"]),
        free=int(summary["vg_free"]),
        extent_size=extent_size,
        volumes=volumes,
        unused_device_bytes=0 if 0 <= unused < extent_size else unused,
    )


def _check_device(device: Path) -> None:
    """Read a block device's first block, and raise OSError if that fails or it is read-only."""
    read_direct(device, mmap.PAGESIZE)
    # udev would scan the device again after each opening for writing.
    number = device.stat().st_rdev
    if int(Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}/ro").read_text()):
        raise OSError(f"{device} is read-only")


def _read_headers(group: Group, volumes: Sequence[Volume]) -> dict[str, Qcow2Header]:
    headers = {}
    with mmap.mmap(-1, _HEADER_BYTES) as buffer:  # Direct I/O needs aligned memory.
        for volume in volumes:
            with suppress(OSError, ImageError):
                device = os.open(group.lun or group.path(volume.name), os.O_RDONLY | os.O_DIRECT)
                try:
                    count = os.preadv(device, [buffer], volume.offset)
                finally:
                    os.close(device)
                headers[volume.name] = _parse_header(buffer[:count])
    return headers


def _parse_header(head: bytes) -> Qcow2Header:
    return read_qcow2_header(lambda offset, length: head[offset : offset + length])
