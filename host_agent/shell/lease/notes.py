"""The notes that hosts write for each other on shared storage: the port, and files in a folder of an SR.

Rules: storage may hang for ever, which holds one thread. A note is written in place and read by opening its file again, so
that NFS clients ask their server. One that is incomplete or damaged counts as none.
"""

import contextlib
import os
import zlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import anyio
import anyio.to_thread
from msgspec import structs

from host_agent.core.control.lease import LeaseGuard, PeerQuestion
from host_agent.core.control.notes import HostNote, NoteExchange, Promise
from shared.protocol.codec import DecodeError, decode, encode

NOTE_BYTES_MAX: Final = 4_096
# The limits on the answers and on the dead hosts in a note, with which it fits into NOTE_BYTES_MAX.
HOSTS_MAX: Final = 16
DEAD_HOSTS_MAX: Final = 50
EXCHANGE_S_MAX: Final = 2.0


class Notes(Protocol):
    """One note of each host, on storage that all share."""

    async def exchange(self, mine: bytes, others: Iterable[str]) -> Mapping[str, bytes]:
        """Write this host's note; return those of the others that can be read, by host."""
        ...


class ExchangeResult(NamedTuple):
    """The result of one exchange of storage heartbeats.

    Attributes:
        promise: the peer's promise that ends first, or `NO_PROMISE` if a peer has given none.
        updated: the peers' new notes. Their `leased_s` counts only from the start of this host's outage.
        is_working: whether a peer would report its leases here.
    """

    promise: Promise
    updated: list[HostNote]
    is_working: bool


class StorageHeartbeat:
    """Writes this host's note and reads those of its peers. `life` is different for each start of the agent."""

    def __init__(self, notes: Notes, host: str, life: str) -> None:
        self._notes, self._host = notes, host
        self._exchange = NoteExchange(life)
        # The lowest `leased_s` that each peer has reported during this host's outage.
        self._least_leased_s: dict[str, float] = {}

    def forget(self) -> None:
        """Stop relying on the notes that were read so far, because this host has a lease again."""
        self._exchange.forget()
        self._least_leased_s.clear()

    async def report_lease(self, guard: LeaseGuard, now: float) -> None:
        """Write the note of a host that holds a lease, without reading any."""
        dead_hosts = dict(islice(guard.dead_hosts.items(), DEAD_HOSTS_MAX))
        note = structs.replace(
            self._exchange.ask(0.0, now),
            answers={},
            leased_s=guard.leased_s(now),
            dead_hosts=dead_hosts,
        )
        await self._exchanged(note, ())

    async def ask(
        self,
        others: Collection[str],
        question: PeerQuestion,
        promise: Callable[[str, float], Awaitable[None]],
        *,
        now: float,
    ) -> ExchangeResult:
        """Exchange notes as a host without a lease; `promise(host, promise_s)` stores a promise to a peer."""
        promise_s = question.promise_s if len(others) < HOSTS_MAX else 0.0
        note = structs.replace(self._exchange.ask(promise_s, now), leased_s=0.0)
        found = await self._exchanged(note, others)
        updated = self._exchange.updated(found)
        for asker, each in updated.items():
            if each.promise_s > 0:
                await promise(asker, each.promise_s)
                self._exchange.answers[asker] = each.question
        for peer, each in found.items():
            leased_s = each.leased_s or 0.0
            self._least_leased_s[peer] = min(leased_s, self._least_leased_s.get(peer, leased_s))
        return ExchangeResult(
            self._exchange.shortest_promise(found, others, self._host),
            [self._since_outage_began(peer, each) for peer, each in updated.items()],
            is_working=any(each.leased_s is not None for each in found.values()),
        )

    def _since_outage_began(self, peer: str, note: HostNote) -> HostNote:
        """Return the note without the time for which the peer had held leases before this host's outage.

        Storage may deliver a note minutes late, so only the difference between two notes proves anything.
        """
        return structs.replace(note, leased_s=(note.leased_s or 0.0) - self._least_leased_s[peer])

    async def _exchanged(self, mine: HostNote, others: Collection[str]) -> dict[str, HostNote]:
        found = {}
        for host, data in (await self._notes.exchange(encode(mine), others)).items():
            with contextlib.suppress(DecodeError):
                found[host] = decode(data, HostNote)
        return found


class FolderNotes:
    """Notes in a folder, of the host with this uuid."""

    def __init__(self, folder: Path, host: str) -> None:
        self._folder, self._host = folder, host
        self._is_under_way = False

    async def exchange(self, mine: bytes, others: Iterable[str]) -> Mapping[str, bytes]:
        """Do it in a thread; storage that does not respond has no notes."""
        if not self._is_under_way:
            with anyio.move_on_after(EXCHANGE_S_MAX):
                return await anyio.to_thread.run_sync(
                    self._exchange, mine, tuple(others), abandon_on_cancel=True
                )
        return {}

    def _exchange(self, mine: bytes, others: tuple[str, ...]) -> dict[str, bytes]:
        self._is_under_way, found = True, {}
        try:
            # Not its parents: where the storage is not mounted, there is nobody to write to.
            self._folder.mkdir(exist_ok=True)
            _write(self._folder / self._host, mine)
            for host in others:
                with contextlib.suppress(FileNotFoundError, ValueError):
                    found[host] = _read(self._folder / host)
        except OSError:
            return {}
        finally:
            self._is_under_way = False
        return found


def _write(path: Path, note: bytes) -> None:
    framed = len(note).to_bytes(4, "big") + zlib.crc32(note).to_bytes(4, "big") + note
    if len(framed) > NOTE_BYTES_MAX:
        raise OSError(f"a note of {len(note)} bytes")
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.pwrite(descriptor, framed.ljust(NOTE_BYTES_MAX, b"\0"), 0)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _read(path: Path) -> bytes:
    """Return the note in a file.

    Raises:
        ValueError: it is incomplete.
    """
    framed = path.read_bytes()
    length, checksum = (int.from_bytes(framed[at : at + 4], "big") for at in (0, 4))
    note = framed[8 : 8 + length]
    if zlib.crc32(note) != checksum or not note:
        raise ValueError(f"{path} is incomplete")
    return note
