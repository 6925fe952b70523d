"""Detects that an NFS server has revoked the image locks of a QEMU process.

A server revokes a client's locks after a long outage. Linux then fails every read and write through
the descriptors that held them with EIO, until they are closed. QEMU pauses the guest, and resuming
it can never succeed.

The kernel does not expose that state: /proc still lists the locks, and its log names only the
server. The probe therefore duplicates QEMU's descriptor with pidfd_getfd(2) and reads one block
through it. The locks are lost if that read fails with EIO both before and after the same block was
read through a new descriptor. A failing server or disk affects both descriptors alike, and a full
one affects neither.

The probe only reads. It takes no lock, and closing a duplicate does not release QEMU's locks.
"""

import contextlib
import ctypes
import errno
import mmap
import os
from pathlib import Path
from typing import Final

import anyio
import structlog

from host_agent.shell.qemu.processes import find_guests, is_iso
from shared.limits.names import is_device
from shared.process.descriptors import pidfd_open
from shared.process.threads import PartitionedThreads

PROBE_TIMEOUT_S: Final = 2.0
_BLOCK_BYTES: Final = 4_096
# The number is the same on all architectures that run KVM. Python has no wrapper for this system
# call.
_SYS_PIDFD_GETFD: Final = 438

log = structlog.get_logger(__name__)


class LostLockProbe:
    """Probes this host's guests for revoked NFS locks.

    A probe blocks while the server is unreachable, so only one runs per guest.
    """

    def __init__(self, uri: str) -> None:
        self._uri = uri
        self._threads = PartitionedThreads(1, "lock-probe")

    async def process_with_lost_locks(self, vm_uuid: str) -> int | None:
        """Return the PID of the guest's QEMU if it has certainly lost its locks, otherwise None.

        The result is also None if the probe fails or exceeds PROBE_TIMEOUT_S, or if an earlier
        probe of the guest is still running.
        """
        if not self._threads.is_busy(vm_uuid):
            with anyio.move_on_after(PROBE_TIMEOUT_S):
                return await self._threads.run(vm_uuid, self._probe, vm_uuid)
        return None

    def _probe(self, vm_uuid: str) -> int | None:
        try:
            pid = find_guests(self._uri).get(vm_uuid)
            return pid if pid is not None and has_lost_locks(pid) else None
        except OSError as error:
            log.warning("locks.probe_failed", vm=vm_uuid, why=str(error))
            return None


def has_lost_locks(pid: int) -> bool:
    """Return whether the locks on one of a process's open images were revoked.

    That is the case if reads through the process's own descriptor fail with EIO while a new
    descriptor works. ISO images are ignored. The call blocks while the server is unreachable.

    Raises:
        OSError: the process has exited, or the agent lacks CAP_SYS_PTRACE.
    """
    for descriptor in _locked_images(pid):
        with open(duplicate_descriptor(pid, descriptor), "rb", buffering=0) as duplicate:
            if _read_errno(duplicate.fileno()) != errno.EIO:
                continue
            if (
                _is_readable(f"/proc/{pid}/fd/{descriptor}")
                and _read_errno(duplicate.fileno()) == errno.EIO
            ):
                return True
    return False


def _locked_images(pid: int) -> list[int]:
    """Return the file descriptors through which a process holds locks.

    ISO images are excluded, because a guest survives their errors. Block devices are excluded,
    because their locks are local, and a path to a SAN that comes and goes would look like a loss.
    """
    numbers = []
    for info in Path(f"/proc/{pid}/fdinfo").iterdir():
        with contextlib.suppress(FileNotFoundError):  # The descriptor was closed meanwhile.
            path = os.readlink(f"/proc/{pid}/fd/{info.name}")
            if "OFDLCK" in info.read_text() and not is_iso(path) and not is_device(path):
                numbers.append(int(info.name))
    return numbers


def duplicate_descriptor(pid: int, number: int) -> int:
    """Duplicate another process's file descriptor, sharing its open file description."""
    process = pidfd_open(pid)
    try:
        duplicate = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_GETFD, process, number, 0)
        if duplicate < 0:
            raise OSError(ctypes.get_errno(), f"pidfd_getfd: {os.strerror(ctypes.get_errno())}")
        return int(duplicate)
    finally:
        os.close(process)


def _is_readable(path: str) -> bool:
    """Return whether the file's first block can be read through a new O_DIRECT descriptor."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_DIRECT), "rb", buffering=0) as new:
            return _read_errno(new.fileno()) == 0
    except OSError:
        return False


def _read_errno(descriptor: int) -> int:
    """Read the first block without moving the file offset, and return the errno or 0."""
    # O_DIRECT needs an aligned buffer.
    with mmap.mmap(-1, _BLOCK_BYTES) as buffer:
        try:
            os.preadv(descriptor, [buffer], 0)
        except OSError as error:
            return error.errno or 0
    return 0
