"""Sends file restore requests to helper VMs, and starts these VMs on demand.

Booting a helper VM takes seconds (a minute without KVM), and every request comes from a new
process. Each helper VM therefore belongs to a background process (helper_vm.py), which listens on a
Unix socket in a private directory. The directory has a fixed number of slots, with three files
each:

    N.client   locked by the client that uses the slot; its mtime is the time of the last use
    N.helper   locked by the background process for as long as it runs; identifies the backup
    N.socket   the background process exits when this file is removed or replaced

A request carries the descriptor of the output file, so file data does not pass through the socket.
"""

import fcntl
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

import msgspec
from msgspec import Struct

from shared.process.own_python import PYTHON_COMMAND
from vmpool.backup.errors import BackupError
from vmpool.backup.file_restore.sandbox import private_directory

# The environment variable that overrides the directory with the sockets of the helper VMs.
HELPER_VMS_VARIABLE: Final = "_VMPOOL_HELPER_VMS"
HELPER_VMS_MAX: Final = 4
SLOT_TIMEOUT_S: Final = 300.0
STOP_TIMEOUT_S: Final = 60.0
# This timeout is long, because a requested directory can contain terabytes.
REQUEST_TIMEOUT_S: Final = 86_400.0
CHECK_INTERVAL_S: Final = 0.1

Check = Callable[[], None]
POLL_INTERVAL_S: Final = 0.2
MESSAGE_BYTES_MAX: Final = 64 * 1024
HELPER_COMMAND: Final = (*PYTHON_COMMAND, "-m", "vmpool.backup.file_restore.helper_vm")


class BackupId(Struct, frozen=True, kw_only=True):
    """Identifies a backup by its target's name, its VM's UUID, and its own name (`made`)."""

    target: str
    vm: str
    made: str


class Request(Struct, frozen=True, kw_only=True):
    """A request for the listing or the content of a path.

    Attributes:
        takes: Whether the content is requested, rather than the listing.
        bytes_max: The size limit of the output. The background process sets and enforces it.
    """

    path: str
    takes: bool
    bytes_max: int = 0


class Reply(Struct, frozen=True, kw_only=True):
    """The result of a request.

    Attributes:
        kind: "directory" if the output is the tar archive of a directory, otherwise "".
        error: The reason why the request failed, or "" on success.
        is_fatal: Whether the error leaves the helper VM unusable.
    """

    kind: str = ""
    error: str = ""
    is_fatal: bool = False


def _no_check() -> None:
    """Do nothing. This is the default `check`, which never aborts a request."""


def read_path(
    backup: BackupId, path: str, *, output: IO[bytes], wants_content: bool, check: Check = _no_check
) -> str:
    """Write the listing of a path in a backup to `output`, or its content if `wants_content`.

    A helper VM is started if none has the backup open. `check` is called periodically during the
    request, and an exception from it aborts the request.

    Returns:
        "directory" if the output is the tar archive of a directory, otherwise "".

    Raises:
        BackupError: The path does not exist or cannot be read, or no helper VM is available.
    """
    request = msgspec.json.encode(Request(path=path, takes=wants_content))
    with _claim_slot(backup) as slot:
        # An open helper VM may exit at any moment, for example to let a prune proceed.
        reply = slot.send(request, output, check=check) if slot.serves(backup) else None
        if reply is None:
            output.seek(0)
            output.truncate()
            slot.start(backup)
            reply = slot.send(request, output, check=check)
    if reply is None:
        raise BackupError(f"cannot read {path or 'the backup'}: the helper VM exited. Try again.")
    if reply.error:
        raise BackupError(reply.error)
    return reply.kind


def close_helper_vms(backup: BackupId) -> None:
    """Stop this user's idle helper VMs for a backup, and wait until they have exited."""
    for slot in _slots():
        with suppress(BlockingIOError), _lock_file(slot.client_file):
            if slot.serves(backup):
                with slot.vacate():
                    pass


def stop_helper_vms(directory: Path) -> None:
    """Signal all helper VMs of a slot directory to exit, by removing their sockets.

    The function does not wait for them.
    """
    for socket_file in directory.glob("*.socket"):
        socket_file.unlink(missing_ok=True)


@dataclass(frozen=True, slots=True)
class _Slot:
    """The lock files and the socket of one helper VM."""

    client_file: Path
    helper_file: Path
    socket_file: Path

    @property
    def is_occupied(self) -> bool:
        """Whether a background process is running in this slot."""
        return self.socket_file.exists()

    def serves(self, backup: BackupId) -> bool:
        """Return whether the slot's helper VM has opened this backup."""
        return self.is_occupied and self.helper_file.read_bytes() == msgspec.json.encode(backup)

    @contextmanager
    def vacate(self) -> Iterator[IO[bytes]]:
        """Stop the slot's background process, if any, and yield the locked `helper_file`.

        Raises:
            BackupError: The process has not exited within STOP_TIMEOUT_S.
        """
        self.socket_file.unlink(missing_ok=True)
        deadline = time.monotonic() + STOP_TIMEOUT_S
        with ExitStack() as stack:
            while True:
                with suppress(BlockingIOError):
                    file = stack.enter_context(_lock_file(self.helper_file))
                    break
                if time.monotonic() > deadline:
                    raise BackupError(
                        f"an earlier helper VM has not exited within {STOP_TIMEOUT_S:.0f} s."
                        " Check that the backup storage responds, and try again."
                    )
                time.sleep(POLL_INTERVAL_S)
            yield file

    def start(self, backup: BackupId) -> None:
        """Start a background process that serves `backup`, replacing the slot's current process.

        The new process inherits the slot's lock and listening socket.
        """
        with self.vacate() as lock, _new_socket() as listener:
            lock.truncate(0)
            lock.write(msgspec.json.encode(backup))
            lock.flush()
            listener.bind(str(self.socket_file))
            listener.listen()
            # The process that is started here forks the background process and exits.
            subprocess.run(
                (*HELPER_COMMAND, str(listener.fileno()), msgspec.json.encode(backup)),
                pass_fds=(listener.fileno(), lock.fileno()),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
                check=False,
            )

    def send(self, request: bytes, output: IO[bytes], *, check: Check = _no_check) -> Reply | None:
        """Send an encoded `Request` to the background process, and return its reply.

        That process writes the listing or content to `output`. `check` is called periodically
        during the wait. The result is None if the process has exited, and a reply with an error
        after a timeout.
        """
        with _new_socket() as connection:
            connection.settimeout(REQUEST_TIMEOUT_S)
            try:
                connection.connect(str(self.socket_file))
                socket.send_fds(connection, [request], [output.fileno()])
                reply = _receive_reply(connection, check)
            except ConnectionError, FileNotFoundError:
                return None
            except TimeoutError:
                return Reply(error="the helper VM did not finish within a day. Request less data.")
        return msgspec.json.decode(reply, type=Reply) if reply else None


def _receive_reply(connection: socket.socket, check: Check) -> bytes:
    """Wait for one message, calling `check` periodically. The result is b"" at end of file.

    Raises:
        TimeoutError: No message has arrived within REQUEST_TIMEOUT_S.
    """
    deadline = time.monotonic() + REQUEST_TIMEOUT_S
    connection.settimeout(CHECK_INTERVAL_S)
    while time.monotonic() < deadline:
        with suppress(TimeoutError):
            return connection.recv(MESSAGE_BYTES_MAX)
        check()
    raise TimeoutError


@contextmanager
def _claim_slot(backup: BackupId) -> Iterator[_Slot]:
    """Lock and yield a slot, waiting for up to SLOT_TIMEOUT_S if all are in use.

    A slot that serves the backup is preferred, then an empty one, then the least recently used one.

    Raises:
        BackupError: No slot has become free in that time.
    """

    def preference(slot: _Slot) -> tuple[bool, bool, int]:
        used_at = slot.client_file.stat().st_mtime_ns if slot.client_file.exists() else 0
        return not slot.serves(backup), slot.is_occupied, used_at

    deadline = time.monotonic() + SLOT_TIMEOUT_S
    while time.monotonic() < deadline:
        for slot in sorted(_slots(), key=preference):
            with ExitStack() as stack:
                try:
                    stack.enter_context(_lock_file(slot.client_file))
                except BlockingIOError:
                    continue
                slot.client_file.touch()
                yield slot
                return
        time.sleep(POLL_INTERVAL_S)
    raise BackupError(
        f"cannot read the backup: all {HELPER_VMS_MAX} helper VMs are busy. Try again when another"
        " file restore has finished."
    )


def _slots() -> list[_Slot]:
    """Return the slots in this user's directory, which is created if necessary.

    Raises:
        BackupError: Other users have access to the directory.
    """
    runtime = "/run" if os.geteuid() == 0 else os.environ.get("XDG_RUNTIME_DIR", "")
    parent = runtime if os.access(runtime, os.W_OK) else tempfile.gettempdir()
    default = Path(parent, f"vmpool-helper-vms-{os.geteuid()}")
    directory = private_directory(Path(os.environ.get(HELPER_VMS_VARIABLE) or default))
    return [
        _Slot(*(directory / f"{number}.{kind}" for kind in ("client", "helper", "socket")))
        for number in range(HELPER_VMS_MAX)
    ]


@contextmanager
def _lock_file(path: Path) -> Iterator[IO[bytes]]:
    """Open and yield a file with an exclusive lock, or raise BlockingIOError."""
    with path.open("ab") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield file


def _new_socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
