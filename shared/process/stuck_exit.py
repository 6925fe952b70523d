"""Lets a supervisor replace an agent whose exit waits for stalled storage.

Problem: a process ends only when it has closed its files, and all its threads have left the kernel.
On a stalled share, both can take as long as the outage, even after SIGKILL. Meanwhile the
supervisor starts no new agent, and the old one holds its locks and ports. Nothing renews the lease.

Mechanism: the service has three processes.

- The main process is the one that the supervisor knows. It opens no file of an SR, so it can always
  end. It passes signals on to the agent, and the kernel kills the agent if the main process dies.
- The agent is its child.
- The closer shares the agent's table of descriptors (CLONE_FILES), so the agent's exit closes
  nothing. When the agent has died, the closer closes its sockets, pipes and locked local files. The
  last of them is a pipe whose end makes the main process exit. Only then does the closer exit,
  which closes the remaining files, however long that takes.

Safety: two agents never act together. The closer closes nothing until the kernel has begun to end
the agent, after which no thread returns to the program. A system call that still waits for storage
can complete later, like one that a live agent has abandoned (threads.py). The successor shares its
page cache and its inode locks.

Without the closer, the agent's own exit releases everything, and may wait for storage. That is the
case if SIGKILL is sent to all processes of the service.

See docs/design/host-health.md#stalled-storage.
"""

import ctypes
import os
import select
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from shared.process.descriptors import pidfd_open
from shared.process.launcher import SYS_CLONE
from shared.process.mounts import local_mount_ids
from shared.process.programs import die_with_parent

POLL_INTERVAL_S: Final = 0.5
# How long a dead agent's threads get to leave the kernel, or to write a core dump.
THREADS_TIMEOUT_S: Final = 2.0
# How long the main process waits for the exit code, after the descriptors have been closed.
EXIT_CODE_TIMEOUT_S: Final = 0.5

_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
_CLONE_FILES: Final = 0x400
_STATUS_BYTES_MAX: Final = 1 << 14
# Unlike CDLL, PyDLL keeps the global interpreter lock, as a fork must.
_libc: Final = ctypes.PyDLL(None, use_errno=True)


class ServicePids:
    """The PIDs of the main process's parent and of the closer, or 0 without `split_service`."""

    def __init__(self) -> None:
        self.supervisor = self.closer = 0


SERVICE_PIDS: Final = ServicePids()


def split_service() -> None:
    """Start the agent's process and the closer, and return only in the agent's process.

    Call this before any thread starts. Nothing is done on an architecture that the launcher does
    not support.

    Raises:
        OSError: A process cannot be created.
    """
    if SYS_CLONE is None:
        return
    main_pid, SERVICE_PIDS.supervisor = os.getpid(), os.getppid()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    released_read, released_write = os.pipe()
    if agent_pid := os.fork():
        os.close(released_write)
        _run_main_process(agent_pid, released_read, mask=mask)
    os.close(released_read)
    die_with_parent()
    if os.getppid() != main_pid:
        os._exit(1)
    pidfd, status = pidfd_open(os.getpid()), os.open("/proc/self/status", os.O_RDONLY)
    pid = _libc.syscall(SYS_CLONE, ctypes.c_long(_CLONE_FILES | signal.SIGCHLD), *[None] * 4)
    if pid == 0:
        _run_closer(pidfd, status, released=released_write)
    if pid < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    SERVICE_PIDS.closer = pid
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _run_main_process(agent_pid: int, released: int, *, mask: set[int]) -> NoReturn:
    """Pass signals on until the pipe `released` ends, and exit with the agent's code."""
    pidfd = pidfd_open(agent_pid)
    for signum in (*_STOP_SIGNALS, signal.SIGCONT):
        signal.signal(signum, lambda number, _frame: os.kill(agent_pid, number))
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    os.read(released, 1)
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    if not _has_exited(pidfd, timeout_s=EXIT_CODE_TIMEOUT_S):
        sys.stderr.write(f"the stopped process {agent_pid} remains until its storage responds\n")
        os._exit(1)
    code = os.waitstatus_to_exitcode(os.waitpid(agent_pid, 0)[1])
    if -code in _STOP_SIGNALS:  # The agent had not installed its handlers yet.
        os._exit(0)
    os._exit(code if code >= 0 else 128 - code)


def _run_closer(pidfd: int, status: int, *, released: int) -> NoReturn:
    """Wait for the agent's death, close what its successor needs, and then close `released`."""
    try:
        # A supervisor continues a stopped service only through its main process.
        die_with_parent(signal.SIGCONT)
        with suppress(OSError):  # `pkill vmpool-agent` must not match this process.
            Path("/proc/self/comm").write_text("vmpool-closer")
        while not _has_exited(pidfd, timeout_s=POLL_INTERVAL_S) and not _is_dying(status):
            pass
        _has_exited(pidfd, timeout_s=THREADS_TIMEOUT_S)
        os.close(status)  # The agent may have used up all other descriptors.
        local_mounts = local_mount_ids()
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            with suppress(OSError):
                if descriptor != released and _may_block_successor(descriptor, local_mounts):
                    os.close(descriptor)
        os.close(released)
    finally:
        os._exit(0)


def _has_exited(pidfd: int, *, timeout_s: float) -> bool:
    return bool(select.select([pidfd], [], [], timeout_s)[0])


def _is_dying(status: int) -> bool:
    """Return whether the main thread has ended, or waits with the others for a core dump."""
    with suppress(OSError):
        text = os.pread(status, _STATUS_BYTES_MAX, 0)
        return b"\nState:\tZ" in text or b"\nCoreDumping:\t1" in text
    return False


def _may_block_successor(descriptor: int, local_mounts: set[int]) -> bool:
    """Return whether this is a socket, a pipe or a locked local file, without accessing it."""
    if not os.readlink(f"/proc/self/fd/{descriptor}").startswith("/"):
        return True
    lines = Path(f"/proc/self/fdinfo/{descriptor}").read_text().splitlines()
    fields = dict(line.partition(":")[::2] for line in lines)
    return "lock" in fields and int(fields["mnt_id"]) in local_mounts
