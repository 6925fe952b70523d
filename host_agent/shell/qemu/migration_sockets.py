"""Ends the connections of an outgoing migration whose silence keeps the guest from running.

Problem: QEMU has no timeouts. If the network fails while the guest is paused for its last pages, TCP
gives up only after 15 minutes. If the destination hangs before it greets a disk's connection, the
source's QEMU waits forever, and its monitor with it.

Mechanism: the agent reads the kernel's counters of these sockets through duplicates of QEMU's
descriptors, which needs neither QEMU nor libvirt. After SILENCE_S_MAX it shuts the sockets down.

Safety: that is a broken connection, after which libvirt resumes the guest on the source
(docs/design/migration.md#the-hand-over). Other sockets, such as those to Ceph, have other ports. A
slow destination ends no migration while the guest runs.
"""

import asyncio
import os
import re
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

from host_agent.core.incoming_migration.ports import PORTS
from host_agent.shell.qemu.lost_locks import duplicate_descriptor
from host_agent.shell.qemu.pid_files import pid_link, run_directory
from shared.process.threads import PartitionedThreads, suppress_thread_shortage

SILENCE_S_MAX: Final = 30.0
POLL_INTERVAL_S: Final = 2.0
# A client sends less than this before the server's first response.
_HELLO_BYTES_MAX: Final = 4_096
# tcpi_bytes_acked and tcpi_bytes_received of struct tcp_info.
_COUNTERS: Final = struct.Struct("=120xQQ")
_FIRST_PORT, _LAST_PORT = map(int, PORTS.split("-"))
_MIGRATING: Final = re.compile(rb"<job [^>]*\basync='migration out'")
_PAUSED: Final = re.compile(rb"<domstatus state='paused'")

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class Silence:
    """Measures for how long the migration of one guest has been stuck."""

    _counters: object = None
    _since_s: float = 0.0

    def check(self, pid: int, *, is_paused: bool, now_s: float) -> bool:
        """Shut the process's migration sockets down if that is due, and return whether it was.

        Raises:
            OSError: The process has exited, or the agent lacks CAP_SYS_PTRACE.
        """
        with _migration_sockets(pid) as sockets:
            counters = [_bytes_moved(each) for each in sockets]
            ungreeted = [x for x in counters if x[0] < _HELLO_BYTES_MAX and not x[1]]
            if (watched := counters if is_paused else ungreeted) != self._counters or not watched:
                self._counters, self._since_s = watched, now_s
            if now_s - self._since_s < SILENCE_S_MAX:
                return False
            for each in sockets:
                with suppress(OSError):  # The connection has just failed.
                    each.shutdown(socket.SHUT_RDWR)
            self._counters = None
            return True


class MigrationSockets:
    """Watches the outgoing migrations of the libvirt driver `uri`."""

    def __init__(self, uri: str) -> None:
        self._uri, self._guests = uri, dict[str, Silence]()
        self._thread = PartitionedThreads(1, "migration-sockets")

    def watch(self, vm_uuid: str) -> None:
        """Watch a guest until libvirt's status file shows no outgoing migration."""
        self._guests.setdefault(vm_uuid, Silence())

    async def run(self) -> None:
        """Check the watched guests until cancelled."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            for vm_uuid, silence in list(self._guests.items()):
                with suppress_thread_shortage():
                    if not await self._thread.run("", self._check, vm_uuid, silence):
                        del self._guests[vm_uuid]

    def _check(self, vm_uuid: str, silence: Silence) -> bool:
        """Check a guest once, and return whether it is migrating."""
        with suppress(OSError, ValueError):  # The guest has left.
            pid_file = pid_link(run_directory(self._uri), vm_uuid).resolve()
            pid, status = int(pid_file.read_text()), pid_file.with_suffix(".xml").read_bytes()
            if _MIGRATING.search(status):
                is_paused = bool(_PAUSED.search(status))
                try:
                    if silence.check(pid, is_paused=is_paused, now_s=time.monotonic()):
                        log.warning("migration.connections_ended", vm=vm_uuid, is_paused=is_paused)
                except PermissionError as error:
                    log.warning("migration.connections_not_watched", vm=vm_uuid, why=str(error))
                return True
        return False


@contextmanager
def _migration_sockets(pid: int) -> Iterator[list[socket.socket]]:
    """Yield duplicates of the TCP connections that a process has opened to migration ports."""
    with ExitStack() as duplicates:
        listening, peers = set[int](), dict[socket.socket, tuple[int, int]]()
        for link in sorted(Path(f"/proc/{pid}/fd").iterdir()):
            with _unless_closed():
                if os.readlink(link).startswith("socket:"):
                    duplicates.callback(
                        os.close, number := duplicate_descriptor(pid, int(link.name))
                    )
                    duplicates.callback((each := socket.socket(fileno=number)).detach)
                    if each.proto != socket.IPPROTO_TCP:
                        continue
                    if each.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                        listening.add(each.getsockname()[1])
                    else:
                        peers[each] = each.getsockname()[1], each.getpeername()[1]
        # A console's client may have such a port by chance.
        outgoing = {each: port for each, (own, port) in peers.items() if own not in listening}
        yield [each for each, port in outgoing.items() if _FIRST_PORT <= port <= _LAST_PORT]


@contextmanager
def _unless_closed() -> Iterator[None]:
    """Suppress the errors of a socket that is closed or not connected, but not a denied access."""
    try:
        yield
    except PermissionError:
        raise
    except OSError:
        return


def _bytes_moved(connection: socket.socket) -> tuple[int, int]:
    """Return the bytes that the peer has acknowledged, and those that it has sent."""
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _COUNTERS.size)
    acknowledged, received = _COUNTERS.unpack(info)
    return acknowledged, received
