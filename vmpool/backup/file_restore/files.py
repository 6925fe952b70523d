"""File-level restore: lists and extracts files from a backup without restoring the VM.

QEMU's tools open the images in a sandbox that contains no other files. The file systems in the
images are mounted only in a helper VM (see file_reader.py).
"""

import asyncio
import os
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import IO

import msgspec
from msgspec import Struct

from shared.process.files import fsync_directory
from shared.schedules.time_zones import format_time
from shared.xenapi.errors import SrBackendFailure
from shared.xenapi.jobs import BackupTargetJob
from shared.xenapi.paths import BACKUP_FILES_PATH
from vmpool.backup.errors import BackupError
from vmpool.backup.file_restore.checked_nbd import serve_checked
from vmpool.backup.file_restore.file_reader import TRUNCATED
from vmpool.backup.file_restore.helper_vms import BackupId, read_path
from vmpool.backup.store.description import Backup, Disk
from vmpool.backup.store.directory import Store
from vmpool.backup.store.space import claim_directory
from vmpool.backup.targets.target import BackupTarget
from vmpool.client.pool_client import PoolClient
from vmpool.client.transfers import upload


class Entry(Struct, frozen=True, kw_only=True):
    """An entry of a listing: a file system, a directory or a file.

    Attributes:
        kind: "volume" (a file system), "directory", "file", "link", "other" or "truncated".
        size: The size in bytes.
        modified: The modification time in Unix seconds, or 0 if it is unknown.
        about: Additional information, such as the type and label of a file system.
    """

    name: str
    kind: str
    size: int
    modified: int
    about: str

    @property
    def is_truncation(self) -> bool:
        """Whether this entry marks the end of an incomplete listing. `about` has the counts."""
        return self.kind == TRUNCATED

    @property
    def modified_text(self) -> str:
        """The modification time formatted for display, or "" if it is unknown."""
        return format_time(datetime.fromtimestamp(self.modified, UTC)) if self.modified else ""


def list_files(target: BackupTarget, backup: Backup, *, path: str) -> list[Entry]:
    """List a path in a backup. An empty path lists the VM's file systems.

    Raises:
        OperationError: The path does not exist or cannot be read.
    """
    with tempfile.TemporaryFile() as listed:
        read_path(backup_id(target, backup), path, output=listed, wants_content=False)
        listed.seek(0)
        return msgspec.json.decode(listed.read(), type=list[Entry])


def extract(target: BackupTarget, backup: Backup, *, path: str, directory: Path) -> Path:
    """Extract a file from a backup into `directory`, and return the path of the new file.

    If `path` is a directory, it is extracted as a tar archive.

    Raises:
        OperationError: The path does not exist or cannot be read, or the destination file already
            exists.
    """

    def write(draft: IO[bytes]) -> str:
        return _output_name(
            path, read_path(backup_id(target, backup), path, output=draft, wants_content=True)
        )

    return write_new_file(directory, write)


def write_new_file(directory: Path, write: Callable[[IO[bytes]], str]) -> Path:
    """Create a file in `directory` atomically and durably, and return its path.

    `write` fills a temporary file, and returns the final file name.

    Raises:
        BackupError: A file with that name already exists.
    """
    with tempfile.NamedTemporaryFile(dir=directory, prefix=".", delete=False) as draft:
        try:
            target = directory / Path(write(draft)).name
            draft.flush()
            os.fsync(draft.fileno())
            # Unlike a rename, this fails if the destination exists. It follows no symbolic link.
            os.link(draft.name, target)
        except FileExistsError as error:
            raise BackupError(f"{error.filename2} already exists") from None
        finally:
            os.unlink(draft.name)
        fsync_directory(directory)
        return target


def _output_name(path: str, kind: str) -> str:
    """Return the last component of `path`, with ".tar" appended if `kind` is "directory"."""
    return path.rstrip("/").rpartition("/")[2] + (".tar" if kind == "directory" else "")


def upload_requested_files(
    client: PoolClient, job: BackupTargetJob, target: BackupTarget, backup: Backup
) -> None:
    """Read the path of a file restore job from a backup, and upload the result to the master.

    For the action "download", the result is the file's content, or a tar archive of a directory.
    Otherwise it is a JSON listing. The master forwards the upload to the client that is waiting for
    the job's task.

    Raises:
        ClientError: The path cannot be read, or no client is waiting any longer.
    """
    path, wants_content = job.path, job.action == "download"
    with tempfile.TemporaryFile(dir=target.directory) as output:
        backup_key, spool = backup_id(target, backup), Path(f"/proc/self/fd/{output.fileno()}")
        # A listing is small, and must stay possible when the directory is full.
        with claim_directory(target.directory, *([spool] if wants_content else [])) as claim:
            kind = read_path(
                backup_key, path, output=output, wants_content=wants_content, check=claim.check
            )
        name = _output_name(path, kind)
        size = output.seek(0, os.SEEK_END)
        output.seek(0)
        query = {"job": job.task, "name": name}
        upload(client, BACKUP_FILES_PATH, output, lambda _sent, _total: None, size=size, **query)


def export_disks(
    store: Store, backup: Backup, *, duration_s: float, on_ready: Callable[[Disk, str], None]
) -> None:
    """Export a backup's disks read-only over NBD to the current user, for `duration_s`.

    The call blocks for that time. `on_ready` is called with each disk and its NBD URI.

    Raises:
        OperationError: A disk cannot be read.
    """

    async def wait(sockets: list[str], _is_damaged: Callable[[], bool]) -> None:
        for disk, socket in zip(disks_in_guest_order(backup), sockets, strict=True):
            on_ready(disk, f"nbd+unix:///?socket={socket}")
        await asyncio.sleep(duration_s)

    with suppress(TimeoutError):  # Remaining clients are disconnected after a grace period.
        run_with_nbd_disks(store, backup, wait)


def backup_id(target: BackupTarget, backup: Backup) -> BackupId:
    """Return the key that identifies a backup's helper VM."""
    return BackupId(target=target.name, vm=backup.vm, made=backup.made)


def run_with_nbd_disks[T](
    store: Store, backup: Backup, use: Callable[[list[str], Callable[[], bool]], Awaitable[T]]
) -> T:
    """Serve a backup's disks over NBD, call `use` with their sockets, and return its result.

    Reads are verified if the backup has checksums. The second argument of `use` is a function that
    returns whether a read has found damage.

    Raises:
        DamagedBackup: The backup is damaged, so the result of `use` must not be trusted.
    """
    disks = [store.checked_disk(backup, disk) for disk in disks_in_guest_order(backup)]

    async def read() -> T:
        async with AsyncExitStack() as servers:
            paths = []
            for disk, options, table in opened:
                with disk.reading():
                    server = serve_checked(disk, options, table)
                    paths.append(await servers.enter_async_context(server))
            return await use(paths, lambda: any(disk.bad for disk in disks))

    try:
        with ExitStack() as stack:
            opened = [(disk, *stack.enter_context(disk.open())) for disk in disks]
            return asyncio.run(read())
    except SrBackendFailure as error:
        raise BackupError(
            f"a disk of {backup.name} cannot be read: {error.parameters[-1]}"
        ) from error
    finally:
        # A client may have ignored a read error, or may have failed because of one.
        for disk in disks:
            disk.raise_if_damaged()


def disks_in_guest_order(backup: Backup) -> list[Disk]:
    """Return a backup's disks sorted by device number, so that the first one is `sda`.

    A disk without a numeric device number is sorted as if its number were the count of the numbered
    disks.
    """
    order = {
        vbd["VDI"]: int(vbd["userdevice"]) for vbd in backup.vbds if vbd["userdevice"].isdigit()
    }
    return sorted(backup.disks, key=lambda disk: order.get(disk.vdi, len(order)))
