"""The locks of a backup store, which keep a prune away from the files that others use.

Problem: a prune changes images that a restore reads, and the prunes of a large store take hours. A
restore must not wait for the prune of another VM. Version 0.3.0 may use the same store, and knows
only locks on the whole store.

Mechanism: all versions coordinate through non-blocking flock(2) locks on these files:

    .reading        shared by all readers and writers; exclusive during a prune
    .adding         exclusive while backups are written
    .checking       exclusive while boot tests run
    .scrubbing-VM   exclusive during a scrub of that VM; a prune skips the VM
    .browsing       shared by the helper VMs for file restore
    .pruning        exclusive while a prune waits for the helper VMs to exit

Newer versions also use fcntl(2) locks on single bytes of the empty file `.vms`:

    byte 0          exclusive while a prune that holds `.reading` *admits* other processes
    byte 1          shared by the admitted processes, until they have `.reading` too
    a byte per VM   shared by the VM's readers and writers; exclusive while its files are changed
    a byte per run  exclusive while the run's coordinator is alive

The assistants of a run are admitted processes that prune single VMs.

Safety:
- A prune excludes every process of 0.3.0, and the prunes and writers outside its run, by `.reading`.
- No VM's files are changed or its drafts deleted while a newer process has its byte. That does not
  depend on `.reading`, so it also holds for an assistant that outlives its coordinator.
- No newer prune starts while a process is admitted. Nor does one of 0.3.0: at its end, the admitting
  prune keeps a shared lock on `.reading` until those processes have theirs.
- No reader runs during a prune unless both processes can use `.vms`.
- A scrub takes its lock as a reader of its VM, so a prune cannot overlook a scrub.
- Locks are released when their process dies. Forked processes share the locks of their parent.
"""

import errno
import fcntl
import os
import struct
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from threading import Event, Thread
from typing import Final, NamedTuple

from vmpool.backup.errors import BackupError, TargetBusy
from vmpool.client.errors import OperationError

SCRUB_LOCK_PREFIX: Final = ".scrubbing"
HELPER_VM_STOP_TIMEOUT_S: Final = 30.0
HANDOVER_TIMEOUT_S: Final = 5.0
LOCK_POLL_INTERVAL_S: Final = 0.1
_READING: Final = ".reading"
_VMS: Final = ".vms"
# struct flock: the kind, whence, start, length and process ID.
_FLOCK: Final = struct.Struct("hhqqi4x")


class _Range(NamedTuple):
    """Bytes of the file `.vms`. Some NFS servers have only 31 bits for an offset."""

    start: int
    length: int = 1


_ADMITTING: Final = _Range(0)
_ADMITTED: Final = _Range(1)
_ALL_VMS: Final = _Range(2, 1 << 30)


class LockFiles:
    """The locks of the store in `directory`."""

    directory: Path

    def assert_is_store(self) -> None:
        """Raise BackupNotFound unless the directory is a store, which may get lock files."""
        raise NotImplementedError

    @contextmanager
    def read_lock(self, vm: str = "") -> Iterator[None]:
        """Hold the shared lock that protects the backups of the VM with this UUID from prunes.

        "*" protects all VMs. Without a VM, the caller must lock each VM that it reads, as
        `with_local_backup` does.

        Raises:
            TargetBusy: Another process is deleting backups of the VM, or admits no readers.
        """
        with ExitStack() as stack:
            if not self._try_to_read(stack):
                self._enter_during_prune(stack)
            if vm:
                self._share_vm(vm, stack)
            yield

    def _share_vm(self, vm: str, stack: ExitStack) -> None:
        try:
            vms = stack.enter_context(self._open(_VMS, os.O_RDONLY))
            _lock_range(vms, fcntl.F_RDLCK, _range_of(vm))
        except BlockingIOError:
            raise self._busy_error() from None
        except OSError as error:
            if self._is_locked(_ADMITTING):  # Otherwise `.reading` protects the VM.
                raise self._busy_error() from error

    def _is_locked(self, part: _Range) -> bool:
        """Return whether any process has locked these bytes. Without byte locks, none has."""
        with suppress(OSError), self._open(_VMS, os.O_RDONLY) as vms:
            return _is_range_locked(vms, part)
        return False

    def _try_to_read(self, stack: ExitStack) -> bool:
        with suppress(TargetBusy):
            stack.enter_context(self._lock(_READING, fcntl.LOCK_SH))
            return True
        return False

    def _enter_during_prune(self, stack: ExitStack) -> None:
        """Lock the byte of the admitted on `stack`, until a thread has replaced it by `.reading`."""
        try:
            vms = stack.enter_context(self._open(_VMS, os.O_RDONLY))
            _lock_range(vms, fcntl.F_RDLCK, _ADMITTED)
            is_admitted = _is_range_locked(vms, _ADMITTING)
        except OSError:
            is_admitted = False
        if not is_admitted:
            if self._try_to_read(stack):  # The prune has just ended.
                return
            raise self._busy_error()
        has_ended, reading = Event(), stack.enter_context(ExitStack())

        def take_read_lock() -> None:
            with suppress(OSError, OperationError):  # The byte stays locked.
                while not has_ended.wait(LOCK_POLL_INTERVAL_S):
                    if self._try_to_read(reading):
                        _lock_range(vms, fcntl.F_UNLCK, _ADMITTED)
                        return

        thread = Thread(target=take_read_lock, daemon=True)
        thread.start()
        stack.callback(thread.join)
        stack.callback(has_ended.set)

    @contextmanager
    def prune_lock(self) -> Iterator[PruneLock]:
        """Hold the exclusive right to delete backups. The store's helper VMs are stopped first.

        Raises:
            TargetBusy: Another process is reading, writing or pruning the store.
        """
        self.stop_helper_vms()
        with ExitStack() as stack:
            reading, admits_readers = (
                stack.enter_context(self._lock(_READING, fcntl.LOCK_EX)),
                False,
            )
            if self._is_locked(_ADMITTED):  # Their prune was killed.
                raise self._busy_error()
            self._clean_up_before_prune()
            with suppress(OSError):
                vms = stack.enter_context(self._open(_VMS, os.O_RDWR))
                _lock_range(vms, fcntl.F_WRLCK, _ADMITTING)
                stack.callback(_hand_over, reading, vms)
                admits_readers = True
            yield PruneLock(self, admits_readers)

    @contextmanager
    def announce_run(self, job: str) -> Iterator[None]:
        """Hold the lock that lets other machines assist in the job with this ID, if possible."""
        with ExitStack() as stack:
            with suppress(OSError):
                vms = stack.enter_context(self._open(_VMS, os.O_RDWR))
                _lock_range(vms, fcntl.F_WRLCK, _range_of_run(job))
            yield

    def is_run_announced(self, job: str) -> bool:
        """Return whether this machine sees the lock of `announce_run`."""
        return self._is_locked(_range_of_run(job))

    @contextmanager
    def join_prune(self, job: str) -> Iterator[PruneLock | None]:
        """Yield the right to prune single VMs if the job's coordinator has it, and otherwise None.

        No other prune starts during the block, even if the coordinator dies.
        """
        with self.read_lock():
            is_pruning = self.is_run_announced(job) and self._is_locked(_ADMITTING)
            yield PruneLock(self, admits_readers=True) if is_pruning else None

    @contextmanager
    def unused_vm(self, vm: str) -> Iterator[bool]:
        """Yield whether no process uses the VM with this UUID. If so, none begins to in the block.

        Without byte locks the result is True, because the caller's lock then excludes all writers.
        """
        with ExitStack() as stack:
            is_unused = True
            with suppress(OSError):
                is_unused = _try_to_exclude(stack.enter_context(self._open(_VMS, os.O_RDWR)), vm)
            yield is_unused

    def _clean_up_before_prune(self) -> None:
        """Delete the files that only dead processes can have left. No other process has a lock."""
        raise NotImplementedError

    @contextmanager
    def boot_test_lock(self) -> Iterator[None]:
        """Hold the exclusive right to run boot tests, together with the read lock.

        Raises:
            TargetBusy: Another process is running boot tests, or a prune admits no readers.
        """
        with self._lock(".checking", fcntl.LOCK_EX), self.read_lock():
            yield

    @contextmanager
    def scrub_lock(self, vm: str) -> Iterator[None]:
        """Hold the lock that prevents the deletion of one VM's backups during a scrub.

        A scrub can take hours, so this lock blocks neither new backups nor the pruning of other
        VMs. If the lock file cannot be created, the read lock is held instead.

        Raises:
            TargetBusy: Another scrub or a prune of the VM is running.
        """
        with ExitStack() as stack:
            # A prune checks the lock while it excludes the VM's readers.
            with self.read_lock(vm):
                try:
                    stack.enter_context(self._lock(f"{SCRUB_LOCK_PREFIX}-{vm}", fcntl.LOCK_EX))
                except TargetBusy:
                    raise
                except OperationError:
                    # The storage has no space even for an empty file, so all prunes must wait.
                    stack.enter_context(self.read_lock(vm))
            yield

    def is_being_scrubbed(self, vm: str) -> bool:
        """Return whether a process holds `scrub_lock(vm)`."""
        with suppress(TargetBusy), self._lock(f"{SCRUB_LOCK_PREFIX}-{vm}", fcntl.LOCK_SH):
            return False
        return True

    @contextmanager
    def browse_lock(self) -> Iterator[Callable[[], bool]]:
        """Hold the read lock for a helper VM, and yield a function that detects a waiting prune.

        The caller must poll that function while it is idle, and release the lock if it returns
        True.

        Raises:
            TargetBusy: A prune admits no readers, or is stopping the helper VMs.
        """

        def is_prune_waiting() -> bool:
            with suppress(TargetBusy), self._lock(".pruning", fcntl.LOCK_SH):
                return False
            return True

        with self._lock(".browsing", fcntl.LOCK_SH), self.read_lock():
            yield is_prune_waiting

    def stop_helper_vms(self) -> None:
        """Signal the store's helper VMs on all machines to exit, and wait for up to 30 s.

        A timeout raises no error. The signal is a lock rather than a file, so it ends with this
        process and is not delayed by the attribute cache of NFS.
        """
        if not (self.directory / ".browsing").exists():
            return
        deadline, lock_names = (
            time.monotonic() + HELPER_VM_STOP_TIMEOUT_S,
            [".pruning", ".browsing"],
        )
        with ExitStack() as locks:
            while lock_names and time.monotonic() < deadline:
                try:
                    locks.enter_context(self._lock(lock_names[0], fcntl.LOCK_EX))
                    del lock_names[0]
                except TargetBusy:
                    time.sleep(LOCK_POLL_INTERVAL_S)

    @contextmanager
    def _write_lock(self, *, prunes: bool) -> Iterator[PruneLock | None]:
        """Hold the exclusive right to add backups, and exclude the prunes of other processes."""
        with self._lock(".adding", fcntl.LOCK_EX):
            if prunes:
                with self.prune_lock() as lock:
                    yield lock
            else:
                with self._lock(_READING, fcntl.LOCK_SH):
                    yield None

    @contextmanager
    def _lock(self, name: str, kind: int) -> Iterator[int]:
        """Lock the file `name` in the store without waiting, and yield its descriptor.

        `kind` is LOCK_SH or LOCK_EX. If a shared lock fails for another reason than a conflict, the
        caller proceeds without it.

        Raises:
            TargetBusy: Another process holds a conflicting lock.
            BackupError: An exclusive lock failed for another reason.
            BackupNotFound: The directory is not a backup store.
        """
        self.assert_is_store()
        with ExitStack() as stack:
            descriptor = -1
            try:
                # NFS grants exclusive locks only on files that are open for writing.
                mode = os.O_RDWR if kind == fcntl.LOCK_EX else os.O_RDONLY
                descriptor = stack.enter_context(self._open(name, mode))
                with _conflict_as_blocking_error():
                    fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
            except BlockingIOError:
                raise self._busy_error() from None
            except OSError as error:
                # A restore from read-only media needs no lock, because no prune can run there.
                if kind == fcntl.LOCK_EX:
                    path = self.directory / name
                    raise BackupError(f"{path} cannot be locked: {error.strerror}") from error
            yield descriptor

    @contextmanager
    def _open(self, name: str, mode: int) -> Iterator[int]:
        """Open or create a lock file. A link or empty directory at its path is removed first."""
        remove_unless_regular(path := self.directory / name)
        descriptor = os.open(path, mode | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, 0o666)
        try:
            yield descriptor
        finally:
            os.close(descriptor)

    def _busy_error(self) -> TargetBusy:
        return TargetBusy(f"{self.directory} is in use by another vmpool process. Try again later")


@dataclass(frozen=True, slots=True)
class PruneLock:
    """The right to delete backups. Forked processes may use it for different VMs concurrently."""

    _files: LockFiles
    admits_readers: bool

    @contextmanager
    def exclude_readers(self, vm: str) -> Iterator[None]:
        """Hold the exclusive right to change the files of the VM with this UUID.

        Raises:
            TargetBusy: The VM's backups are being read or scrubbed.
            OSError: The VM cannot be locked.
        """
        files = self._files
        backups = f"backups in {files.directory / vm}"
        with ExitStack() as stack:
            if self.admits_readers:
                vms = stack.enter_context(files._open(_VMS, os.O_RDWR))
                if not _try_to_exclude(vms, vm):
                    files.stop_helper_vms()
                    if not _try_to_exclude(vms, vm):
                        raise TargetBusy(f"{backups} are being read: delete them later")
            if files.is_being_scrubbed(vm):
                raise TargetBusy(f"{backups} are being scrubbed: delete them later")
            yield


def _try_to_exclude(vms: int, vm: str) -> bool:
    with suppress(BlockingIOError):
        _lock_range(vms, fcntl.F_WRLCK, _range_of(vm))
        return True
    return False


def _hand_over(reading: int, vms: int) -> None:
    """Stop admitting readers, and share `.reading` until the admitted ones have locked it."""
    deadline = time.monotonic() + HANDOVER_TIMEOUT_S
    with suppress(OSError):
        fcntl.flock(reading, fcntl.LOCK_SH | fcntl.LOCK_NB)
        _lock_range(vms, fcntl.F_UNLCK, _ADMITTING)
        while _is_range_locked(vms, _ADMITTED) and time.monotonic() < deadline:
            time.sleep(LOCK_POLL_INTERVAL_S)


def _range_of(vm: str) -> _Range:
    """Return the bytes for `read_lock(vm)`. Two VMs with the same byte only delay each other."""
    # Frozen for other versions.
    return _ALL_VMS if vm == "*" else _Range(_ALL_VMS.start + (zlib.crc32(os.fsencode(vm)) >> 2))


def _range_of_run(job: str) -> _Range:
    return _Range(sum(_ALL_VMS) + (zlib.crc32(job.encode()) >> 3))


def _lock_range(descriptor: int, kind: int, part: _Range) -> None:
    """Set a lock of the open file without waiting, and raise BlockingIOError for a conflict."""
    with _conflict_as_blocking_error():
        fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, _FLOCK.pack(kind, os.SEEK_SET, *part, 0))


def _is_range_locked(descriptor: int, part: _Range) -> bool:
    """Return whether another open file has a lock on any of these bytes."""
    request = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, *part, 0)
    kind, *_ = _FLOCK.unpack(fcntl.fcntl(descriptor, fcntl.F_OFD_GETLK, request))
    return bool(kind != fcntl.F_UNLCK)


@contextmanager
def _conflict_as_blocking_error() -> Iterator[None]:
    try:
        yield
    except PermissionError as error:  # SMB reports a conflict as EACCES.
        raise BlockingIOError(errno.EAGAIN, error.strerror) from error


def remove_unless_regular(path: Path) -> None:
    """Remove a symbolic link or empty directory that occupies the path of a store file."""
    if path.is_symlink():
        path.unlink(missing_ok=True)
    elif path.is_dir():
        path.rmdir()
