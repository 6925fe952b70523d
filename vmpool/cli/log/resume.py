"""The --resume file of `vmpool log export`.

Problem: the exported lines and the position are in two files, and an export can be interrupted
between the two writes, or at any byte of them.

Mechanism: before a batch is appended to a file, it is saved together with the new position. After
the append, the position is saved without it. A run that finds a saved batch first appends the part
that the file lacks. Other destinations cannot be read back. Their position is saved after the
delivery, so a batch may be repeated, but is never skipped.

Safety: the position file is replaced atomically, and is durable before the append begins. The bytes
in the file are compared with the saved batch, so another file at the same path is never changed. A
lock excludes a second export.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec import Struct, json
from msgspec.structs import replace

from shared.process.files import fsync_path, write_atomically
from shared.process.text_files import read_text_file
from vmpool.client.errors import OperationError, UsageError, wrap_os_error


class PendingBatch(Struct, frozen=True):
    """The bytes that belong into the file `path`, from `offset` on."""

    path: str
    inode: int
    offset: int
    data: bytes


class ExportPosition(Struct, frozen=True, omit_defaults=True):
    """The number and hash of the last exported record, and the batch that may be incomplete."""

    record: int = 0
    hash: str = ""
    pending: PendingBatch | None = None


@contextmanager
def lock_position(file: Path) -> Iterator[None]:
    """Exclude other exports with this position file; raise an `OperationError` if one is running."""
    with wrap_os_error(f"cannot lock {file}"):
        descriptor = os.open(f"{file}.lock", os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise OperationError(f"another export is using {file}: wait until it ends") from None
        yield
    finally:
        os.close(descriptor)


def save_position(file: Path, position: ExportPosition) -> None:
    """Durably replace the position file. Only its owner can read it, as a batch may have secrets."""
    write_atomically(file, json.encode(position), mode=0o600)


@contextmanager
def pending_batch(
    file: Path, batch: PendingBatch, *, before: ExportPosition, after: ExportPosition
) -> Iterator[None]:
    """Save a batch for the duration of its append.

    If the append fails without a trace, the batch is withdrawn. The next run is then free to choose
    a target on another disk.
    """
    save_position(file, replace(after, pending=batch))
    try:
        yield
    except OSError:
        with suppress(OSError):
            found = os.stat(batch.path)
            if (found.st_ino, found.st_size) == (batch.inode, batch.offset):
                fsync_path(Path(batch.path))
                save_position(file, before)
        raise


def recover_position(file: Path, target: Path | None) -> ExportPosition:
    """Complete the batch of an interrupted export, and return the position after it.

    `target` is the file to which this export appends, if any.

    Raises:
        UsageError: The position file is invalid.
        OperationError: Continuing would repeat or skip records.
        OSError: A file cannot be written.
    """
    if not file.exists():
        if target is not None and target.stat().st_size:
            raise OperationError(
                f"{target} is not empty, but {file} does not exist, so records could be repeated: "
                "restore that file, or export to a new one"
            )
        return ExportPosition()
    try:
        position = json.decode(read_text_file(file), type=ExportPosition)
    except OSError as error:
        raise OperationError(f"{file} cannot be read: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{file} is not a valid --resume file: {error}") from error
    if (batch := position.pending) is None:
        return position
    # Another user's position file must not choose a file to which root appends.
    is_own = file.stat().st_uid in {0, os.geteuid()}
    if not is_own and Path(batch.path) != target:
        raise OperationError(
            f"{file} belongs to another user, whose export to {batch.path} was interrupted: run "
            "the export as that user"
        )
    # After a full disk, the file may have been moved to the present target.
    if not any(_complete(path, batch) for path in (Path(batch.path), target) if path):
        raise OperationError(
            f"the last export to {batch.path} was interrupted, and that file has been moved or "
            "changed since: move it back, or specify its new path as the target. If it is lost, "
            f"delete {file} and export the log again"
        )
    position = replace(position, pending=None)
    save_position(file, position)
    return position


def _complete(path: Path, batch: PendingBatch) -> bool:
    """Append the missing part of a batch to a file; return False if it is not the batch's file."""
    if not path.exists() or path.stat().st_size < batch.offset:
        return False
    with open(path, "a+b") as file:
        file.seek(batch.offset)
        found = file.read(len(batch.data))
        # After a power failure, the file can have zeros in place of any unsynced block.
        present, zero, _ = found.partition(b"\0")
        if not batch.data.startswith(present) or (zero and file.read(1)):
            return False
        if not (present or batch.offset or os.fstat(file.fileno()).st_ino == batch.inode):
            return False  # An empty file has no content that would identify it.
        if zero:
            file.truncate(batch.offset + len(present))
        file.write(batch.data[len(present) :])
        file.flush()
        os.fsync(file.fileno())
    return True
