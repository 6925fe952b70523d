"""Lets a stopping agent wait for the storage that its exit would wait for.

Closing a written file on NFS waits for the server, and an exit closes all files. systemd starts no
new agent meanwhile, so nothing would renew the lease. The agent therefore closes duplicates first,
which waits in the same way, while it still renews the lease.
"""

import fcntl
import os
import socket
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio
import structlog

from host_agent.shell.qemu.processes import is_on_local_file_system
from shared.process.threads import PartitionedThreads, suppress_thread_shortage

REMINDER_INTERVAL_S: Final = 10.0
_EXTEND_TIMEOUT: Final = b"EXTEND_TIMEOUT_USEC=660000000"
_THREAD: Final = PartitionedThreads(1, "exit-flush")

log = structlog.get_logger(__name__)


async def flush_shared_files() -> None:
    """Return when all files that this process writes on shared storage are flushed."""
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(_postpone_kill)
        with suppress_thread_shortage():
            await _THREAD.run("", _flush)
        tasks.cancel_scope.cancel()


def _flush() -> None:
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # The file was closed meanwhile, or its writes have failed.
            file, number = os.readlink(link), int(link.name)
            is_written = fcntl.fcntl(number, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY
            is_file = file.startswith("/") and not file.startswith(("/dev/", "/memfd:"))
            # A close would release SQLite's locks on a local file.
            if is_written and is_file and not is_on_local_file_system(file):
                os.close(os.dup(number))


async def _postpone_kill() -> None:
    while True:
        await anyio.sleep(REMINDER_INTERVAL_S)
        log.warning("agent.stop_waits_for_storage")
        if address := os.environ.get("NOTIFY_SOCKET"):
            with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
                systemd.sendto(_EXTEND_TIMEOUT, socket.MSG_DONTWAIT, address)
