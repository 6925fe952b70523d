"""Chooses nbdkit's plugin for each disk, and makes sure that the plugin reads the right data.

A flat file is a whole disk only if no delta is above it, and nothing writes to it. Reading any other
flat file yields stale data without an error.
"""

import os
import re
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from enum import StrEnum
from functools import partial
from pathlib import Path, PurePosixPath
from threading import Lock, Thread
from typing import Any, Final
from urllib.parse import quote, urlencode, urlsplit

from pyVmomi import vim

from shared.images.formats.blocks import Blocks
from vmpool.client.errors import OperationError, wrap_os_error
from vmpool.client.input_file import data_extents
from vmpool.importing.vmware.hardware import Disk, disks_in
from vmpool.importing.vmware.https import fetch_certificate, fingerprint_of
from vmpool.importing.vmware.nbdkit import Nbdkit
from vmpool.importing.vmware.original import Original, Status
from vmpool.importing.vmware.plan import VmwarePlan
from vmpool.importing.vmware.session import Session

MOUNT_TIMEOUT_S: Final = 600.0
_DESCRIPTOR_BYTES_MAX: Final = 65_536
_FOLDER_DEPTH_MAX: Final = 64
_EXTENT: Final = re.compile(r'^RW (\d{1,20}) (\w+) "([^"/\0\n]+)"', re.MULTILINE)
_ENTRY: Final = re.compile(r'^([\w.]+) ?= ?"?([^"\r\n]*)', re.MULTILINE)


class Plugin(StrEnum):
    """A plugin of nbdkit."""

    CURL = "curl"
    FILE = "file"
    VDDK = "vddk"


def plugin_for(plan: VmwarePlan, disk: Disk) -> Plugin:
    """Return the plugin that reads a disk."""
    if disk.datastore_name in plan.mounts:
        return Plugin.FILE
    return Plugin.VDDK if plan.vddk else Plugin.CURL


class FrozenDisks:
    """The `disks` of a snapshot, or of a VM that is off if `snapshot` is None."""

    def __init__(self, session: Session, original: Original, snapshot: Any) -> None:
        self._session, self._original, self._snapshot = session, original, snapshot
        self._plan = session.plan
        self._vddk_lock = Lock()  # VDDK opens several connections for each disk.
        self.disks = self._read_disks()

    def _read_disks(self) -> list[Disk]:
        self._status = status = self._original.status()
        if self._snapshot and self._snapshot not in status.own_snapshots:
            raise OperationError(
                "vmpool's snapshot was removed during the pass: repeat the command"
            )
        disks = (
            disks_in(*self._session.read(self._snapshot, "config"))
            if self._snapshot
            else status.disks
        )
        for disk in disks:
            if disk.obstacle:
                raise OperationError(f"{disk.label} {disk.obstacle}")
            is_partial = disk.has_parent or status.runtime.consolidationNeeded
            if is_partial and plugin_for(self._plan, disk) is not Plugin.VDDK:
                raise OperationError(
                    f"the flat file of {disk.label} is not the whole disk: delete the VM's "
                    "snapshots, and consolidate its disks"
                )
        return disks

    def assert_unchanged(self) -> None:
        """Raise an `OperationError` unless the disks have stayed frozen, and in the same files."""
        self._original.await_tasks()  # A snapshot is still listed while it is being merged.
        if self._read_disks() != self.disks:
            raise OperationError(
                "its disks were moved or changed during the pass: repeat the command"
            )

    def changed_blocks(self, disk: Disk, since: str) -> Blocks | None:
        """Return the changes since a change ID, or None if they are unknown."""
        is_known = since and since.partition("/")[0] == disk.tracking_id
        return (
            self._original.changed_blocks(self._snapshot, disk, since)
            if self._snapshot and is_known
            else None
        )

    def data_blocks(self, disk: Disk) -> Blocks:
        """Return all blocks that may contain data.

        The change ID "*" would be shorter for HTTPS, but faulty tracking omits data from it.
        """
        match plugin_for(self._plan, disk):
            case Plugin.FILE:
                path = self._local_file(disk)
                return _on_mount(disk, partial(_allocated_blocks, path, disk.size))
            case Plugin.VDDK:
                with self.open(disk) as reader:
                    return reader.allocated_blocks()
            case Plugin.CURL:
                (blocks := Blocks(disk.size)).add(0, disk.size)
                return blocks

    @contextmanager
    def open(self, disk: Disk) -> Iterator[Nbdkit]:
        """Yield a reader for one of the disks."""
        with ExitStack() as stack:
            with wrap_os_error(f"nbdkit cannot be started for {disk.label}"):
                reader = Nbdkit(stack, disk)
                match plugin_for(self._plan, disk):
                    case Plugin.FILE:
                        reader.start("file", f"file={self._local_file(disk)}", "cache=none")
                    case Plugin.CURL:
                        reader.start_curl(
                            partial(self._session.fetch, _flat_url(self._session, disk))
                        )
                    case Plugin.VDDK:
                        stack.enter_context(self._vddk_lock)
                        reader.start(
                            "vddk", *self._vddk_parameters(disk), password=self._session.password
                        )
            yield reader

    def _local_file(self, disk: Disk) -> Path:
        current = next((x for x in self._status.disks if x.key == disk.key), disk)
        return mounted_file(self._plan, disk, current)

    def _vddk_parameters(self, disk: Disk) -> list[str]:
        plan, server = self._plan, urlsplit(f"//{self._plan.server}")
        certificate = fetch_certificate(plan.server, plan.fingerprints.get(plan.server, ""))
        return [
            *(f"libdir={plan.vddk}", f"server={server.hostname}", f"port={server.port or 443}"),
            *(f"user={plan.user}", f"thumbprint={fingerprint_of(certificate, 'sha1')}"),
            *(f"vm=moref={self._original.entity._moId}", f"file={disk.file}", "transports=nbdssl"),
            *([f"snapshot={self._snapshot._moId}"] if self._snapshot else []),
        ]


def check_readers(session: Session, original: Original, status: Status, *, is_proven: bool) -> None:
    """Fail if VMware refuses the first request for a disk of a VM that still runs.

    VDDK needs a snapshot for that, so it is not tried if an earlier pass `is_proven` to work.
    """
    for disk in status.disks:
        if plugin_for(session.plan, disk) is Plugin.CURL:
            _flat_url(session, disk)
    if any(plugin_for(session.plan, x) is Plugin.VDDK for x in status.disks) and not is_proven:
        with original.snapshot() as snapshot:
            source = FrozenDisks(session, original, snapshot)
            for disk in source.disks:
                with source.open(disk):
                    pass


def _flat_url(session: Session, disk: Disk) -> str:
    """Return the URL of a disk's flat file, from its descriptor, which a running VM does not lock."""
    entity, names = disk.datastore, list[str]()
    for _ in range(_FOLDER_DEPTH_MAX):
        name, parent = session.read_cached(entity, "name", "parent")
        if parent is None:
            break
        if names or isinstance(entity, vim.Datacenter):
            names.insert(0, name)
        entity = parent
    query = urlencode({"dcPath": "/".join(names), "dsName": disk.datastore_name}, quote_via=quote)
    flat = _flat_path(disk, session.fetch(f"/folder/{quote(disk.path)}?{query}"))
    return f"/folder/{quote(flat)}?{query}"


def host_address(session: Session, host: Any) -> str:
    """Return the HTTPS address of an ESXi host, from which VDDK reads directly."""
    if session.content.about.apiType == "HostAgent":
        return session.plan.server
    name, port = session.read_cached(host, "name", "summary.config.port")
    name = f"[{name}]" if ":" in name else name
    return f"{name}:{port}" if port not in {None, 0, 443} else str(name)


def mounted_file(plan: VmwarePlan, disk: Disk, current: Disk) -> Path:
    """Return a disk's flat file on its mounted datastore, and drop its pages from the cache.

    `current` is the disk to which the VM writes now. A stale replica of the datastore has the same
    UUIDs, but lacks that file.
    """
    mount = Path(plan.mounts[disk.datastore_name]).absolute()

    def inside(path: str) -> Path:
        if not (found := (mount / path).resolve()).is_relative_to(mount.resolve()):
            raise OperationError(f"{disk.file} leads outside {mount}: check its files")
        return found

    def find() -> Path:
        # Opening a directory makes NFS revalidate its cached entries.
        os.close(os.open(inside(disk.path).parent, os.O_RDONLY | os.O_DIRECTORY))
        inside(current.path).stat()
        with inside(disk.path).open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            descriptor = file.read(_DESCRIPTOR_BYTES_MAX)
        _check_identity(disk, descriptor, mount)
        with (flat := inside(_flat_path(disk, descriptor))).open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return flat

    return _on_mount(disk, find)


def _check_identity(disk: Disk, descriptor: bytes, mount: Path) -> None:
    entries = dict(_ENTRY.findall(descriptor.decode(errors="replace")))
    found, wanted = (
        re.sub("[ -]", "", x).lower() for x in (entries.get("ddb.uuid", ""), disk.uuid)
    )
    content_ids = {entries.get("ddb.longContentID", "").lower(), disk.content_id.lower()} - {""}
    if not wanted or found != wanted or len(content_ids) > 1:
        raise OperationError(
            f"{mount / disk.path} is not the disk that VMware reports: mount the datastore "
            f"{disk.datastore_name} itself, and not a copy"
        )


def _flat_path(disk: Disk, descriptor: bytes) -> str:
    """Return the path of the flat file that a descriptor names."""
    match _EXTENT.findall(descriptor[:_DESCRIPTOR_BYTES_MAX].decode(errors="replace")):
        case [(sectors, "VMFS", name)] if int(sectors) * 512 == disk.size:
            return str(PurePosixPath(disk.path).parent / name)
    raise OperationError(
        f"{disk.file} is not one flat file of the disk's size: use vddk, or move the disk"
    )


def _allocated_blocks(path: Path, size: int) -> Blocks:
    blocks = Blocks(size)
    with path.open("rb") as file:
        for extent in data_extents(file.fileno(), size):
            blocks.add(*extent)
    return blocks


def _on_mount[T](disk: Disk, access: Callable[[], T]) -> T:
    """Run `access` in a daemon thread, because a hard NFS mount can block forever."""
    result = Future[T]()

    def run() -> None:
        try:
            result.set_result(access())
        except Exception as error:  # noqa: BLE001 - the caller raises it
            result.set_exception(error)

    Thread(target=run, daemon=True).start()
    try:
        return result.result(MOUNT_TIMEOUT_S)
    except OSError as error:
        reason = str(error) or "no response"
        raise OperationError(
            f"{disk.file} cannot be read ({reason}): check the datastore's mount"
        ) from None
