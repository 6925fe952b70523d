"""The I/O of the storage heartbeat: its port interface, and its files or volume on a shared SR.

core/control/storage_heartbeat.py describes the protocol and its safety. Storage may hang
indefinitely, which blocks one thread. A heartbeat file is written in place, and is reopened for
every read so that NFS clients revalidate their cache. An incomplete or damaged file counts as
missing. So does a damaged slot of a volume.

A heartbeat's volume stays active, and each host takes the first free slot. A collision only delays
a heartbeat.
"""

import contextlib
import math
import os
import zlib
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import anyio
from msgspec import structs

from host_agent.core.control.lease import LeaseGuard, PeerRequest
from host_agent.core.control.storage_heartbeat import HeartbeatExchange, HeartbeatRecord, Promise
from shared.limits.names import is_uuid
from shared.process.files import read_direct, write_direct
from shared.process.threads import PartitionedThreads, suppress_thread_shortage
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.requests.diagnostics import HeartbeatRead, ReadHeartbeat
from shared.protocol.sr_access import HEARTBEAT_VOLUME, HEARTBEAT_VOLUME_SIZE
from shared.storage.luns import SHARED_GROUP_PREFIX

RECORD_BYTES_MAX: Final = 4_096
# Limits on the acknowledgements and dead hosts in a heartbeat, so that it fits into
# RECORD_BYTES_MAX.
HOSTS_MAX: Final = 16
DEAD_HOSTS_MAX: Final = 50
EXCHANGE_TIMEOUT_S: Final = 2.0
# A volume is read in parts of this many slots, up to the first part that ends with a free slot.
_SLOTS_PER_READ: Final = 32


class HeartbeatStore(Protocol):
    """Shared storage that holds one heartbeat record for each host."""

    async def exchange(self, mine: bytes, others: Iterable[str]) -> Mapping[str, bytes]:
        """Write this host's record `mine`, and return the readable records of `others`, by host."""
        ...


class ExchangeResult(NamedTuple):
    """The result of one exchange of storage heartbeats.

    Attributes:
        promise: of all peers' promises, the one that ends first, or `NO_PROMISE` if a peer has given none.
        updated: the peers' new records. Their `leased_s` counts only from the start of this host's
            outage.
        is_working: whether a record was read from any peer.
    """

    promise: Promise
    updated: list[HeartbeatRecord]
    is_working: bool


class StorageHeartbeat:
    """Writes this host's heartbeat and reads its peers'. `run_id` is unique to each agent run."""

    def __init__(self, store: HeartbeatStore, host: str, run_id: str) -> None:
        self._store, self._host = store, host
        self._exchange = HeartbeatExchange(run_id)
        # The lowest `leased_s` that each peer has reported during this host's outage.
        self._least_leased_s: dict[str, float] = {}

    def reset(self) -> None:
        """Stop relying on the heartbeats read so far, because this host has a lease again."""
        self._exchange.reset()
        self._least_leased_s.clear()

    async def report_lease(self, guard: LeaseGuard, now: float) -> None:
        """Write the heartbeat of a host that holds a lease, without reading the peers' ones.

        The heartbeat states for how long the host has held its lease, and lists up to
        DEAD_HOSTS_MAX dead hosts. It requests and acknowledges no promises.
        """
        dead_hosts = dict(islice(guard.dead_hosts.items(), DEAD_HOSTS_MAX))
        record = structs.replace(
            self._exchange.next_record(0.0, now),
            answers={},
            leased_s=guard.leased_s(now),
            dead_hosts=dead_hosts,
        )
        await self._exchange_records(record, ())

    async def query_peers(
        self,
        others: Collection[str],
        question: PeerRequest,
        promise: Callable[[str, float], Awaitable[None]],
        *,
        now: float,
    ) -> ExchangeResult:
        """Exchange heartbeats once, as a host whose lease renewals are overdue.

        The heartbeat requests the promise in `question`, unless the pool has more than HOSTS_MAX
        hosts. For each new request of a peer, `promise(host, promise_s)` must store the promise
        durably. The next heartbeat then acknowledges the request.
        """
        promise_s = question.promise_s if len(others) < HOSTS_MAX else 0.0
        record = self._exchange.next_record(promise_s, now)
        found = await self._exchange_records(record, others)
        updated = self._exchange.take_new_records(found)
        for asker, each in updated.items():
            if each.promise_s > 0:
                await promise(asker, each.promise_s)
                self._exchange.answers[asker] = each.question
        for peer, each in found.items():
            self._least_leased_s[peer] = min(
                each.leased_s, self._least_leased_s.get(peer, math.inf)
            )
        return ExchangeResult(
            self._exchange.shortest_promise(found, others, self._host),
            [self._since_outage_began(peer, each) for peer, each in updated.items()],
            is_working=bool(found),
        )

    def _since_outage_began(self, peer: str, record: HeartbeatRecord) -> HeartbeatRecord:
        """Return the record with `leased_s` reduced to the part since this host's outage began.

        Storage may deliver a record minutes late, so only the difference between two records proves
        anything.
        """
        return structs.replace(record, leased_s=record.leased_s - self._least_leased_s[peer])

    async def _exchange_records(
        self, mine: HeartbeatRecord, others: Collection[str]
    ) -> dict[str, HeartbeatRecord]:
        """Write `mine`, and return the records of `others` that can be read and decoded, by host."""
        found = {}
        for host, data in (await self._store.exchange(encode(mine), others)).items():
            with contextlib.suppress(DecodeError):
                found[host] = decode(data, HeartbeatRecord)
        return found


class BlockingHeartbeatStore(ABC):
    """A `HeartbeatStore` whose I/O runs in a thread. `host` is this host's UUID."""

    def __init__(self, directory: Path, host: str) -> None:
        self._directory, self._host = directory, host
        self._thread = PartitionedThreads(1, "storage-heartbeat")
        self._inspections = PartitionedThreads(1, "heartbeat-inspection")

    async def exchange(self, mine: bytes, others: Iterable[str]) -> Mapping[str, bytes]:
        """Write and read the records. Returns no records if the storage fails or hangs.

        While an earlier call still hangs, or no thread can be started, nothing is written. Missing
        and damaged records are left out.
        """
        if not self._thread.is_busy(self._directory):
            with anyio.move_on_after(EXCHANGE_TIMEOUT_S), suppress_thread_shortage():
                return await self._thread.run(
                    self._directory, self._exchange_or_fail, mine, tuple(others)
                )
        return {}

    def _exchange_or_fail(self, mine: bytes, others: tuple[str, ...]) -> dict[str, bytes]:
        try:
            return self._exchange(mine, others)
        except OSError:
            return {}

    async def inspect(self, request: ReadHeartbeat) -> HeartbeatRead:
        """Read one host's record for a diagnosis, without writing or delaying an exchange."""
        if not self._inspections.is_busy(self._directory):
            with anyio.move_on_after(EXCHANGE_TIMEOUT_S), contextlib.suppress(OSError, DecodeError):
                hosts = (request.host_uuid,) if is_uuid(request.host_uuid) else ()
                found = await self._inspections.run(self._directory, self._read, hosts)
                if found is None:
                    return HeartbeatRead(has_storage=False)
                record = decode(found.get(request.host_uuid, b""), HeartbeatRecord)
                return HeartbeatRead(heartbeat_id=record.question)
        return HeartbeatRead()

    @abstractmethod
    def _exchange(self, mine: bytes, others: tuple[str, ...]) -> dict[str, bytes]: ...

    @abstractmethod
    def _read(self, others: tuple[str, ...]) -> dict[str, bytes] | None:
        """Return the intact records of `others`, or None if the host has no such storage."""


class DirectoryHeartbeatStore(BlockingHeartbeatStore):
    """Stores each host's heartbeat as a file in a shared directory."""

    def _exchange(self, mine: bytes, others: tuple[str, ...]) -> dict[str, bytes]:
        # Parents are not created, because no peer could read the file if the storage is not mounted.
        self._directory.mkdir(exist_ok=True)
        block = _frame(mine)
        flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW
        descriptor = os.open(self._directory / self._host, flags, 0o600)
        try:
            os.pwrite(descriptor, block, 0)
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        return self._read(others)

    def _read(self, others: tuple[str, ...]) -> dict[str, bytes]:
        found = {}
        for host in others:
            with (
                contextlib.suppress(FileNotFoundError),
                (self._directory / host).open("rb") as file,
            ):
                if record := _unframe(file.read(RECORD_BYTES_MAX)):
                    found[host] = record
        return found


class VolumeHeartbeatStore(BlockingHeartbeatStore):
    """Stores each host's heartbeat in a slot of the heartbeat volume of a shared LUN.

    `directory` is /dev. The volume is that of the SR `sr_uuid`. Until the pool has chosen an SR,
    all hosts use the active volume whose SR has the lowest UUID.

    Each record names its host, so the slots need no allocation. A host writes to the first slot
    with its name, or else to the first free slot. If two hosts take the same slot, one of them
    finds the other's name there in its next exchange, and takes another slot.

    See docs/design/storage.md#luns.
    """

    def __init__(self, directory: Path, host: str, sr_uuid: str = "") -> None:
        super().__init__(directory, host)
        self._group = SHARED_GROUP_PREFIX + (sr_uuid or "*")

    def _exchange(self, mine: bytes, others: tuple[str, ...]) -> dict[str, bytes]:
        if (volume := self._volume()) is None:
            return {}
        slots = _read_slots(volume)
        hosts = [host for host, _ in slots]
        # Hosts that have left the pool keep their slots. A full volume therefore needs a fallback.
        fallback = zlib.crc32(self._host.encode()) % len(hosts)
        slot = next((hosts.index(name) for name in (self._host, "") if name in hosts), fallback)
        # A fenced host cannot write, but must still learn from its peers that it was declared dead.
        with contextlib.suppress(OSError):
            write_direct(volume, _frame(f"{self._host} ".encode() + mine), slot * RECORD_BYTES_MAX)
        return {host: record for host, record in reversed(slots) if host in others}

    def _read(self, others: tuple[str, ...]) -> dict[str, bytes] | None:
        if (volume := self._volume()) is None:
            return None
        return {host: record for host, record in reversed(_read_slots(volume)) if host in others}

    def _volume(self) -> Path | None:
        volumes = self._directory.glob(f"{self._group}/{HEARTBEAT_VOLUME}")
        return min(volumes, default=None)


def _read_slots(volume: Path) -> list[tuple[str, bytes]]:
    """Return the host and the record of each used slot. A free or damaged slot has the host ""."""
    slots: list[tuple[str, bytes]] = []
    length = _SLOTS_PER_READ * RECORD_BYTES_MAX
    for offset in range(0, HEARTBEAT_VOLUME_SIZE, length):
        data = read_direct(volume, length, offset)
        for start in range(0, length, RECORD_BYTES_MAX):
            host, _, record = _unframe(data[start : start + RECORD_BYTES_MAX]).partition(b" ")
            slots.append((host.decode(errors="replace"), record))
        if not slots[-1][0]:
            break
    return slots


def _frame(record: bytes) -> bytes:
    """Return a record with its length and CRC-32, padded to RECORD_BYTES_MAX.

    Raises:
        OSError: The record does not fit.
    """
    framed = len(record).to_bytes(4, "big") + zlib.crc32(record).to_bytes(4, "big") + record
    if len(framed) > RECORD_BYTES_MAX:
        raise OSError(f"the storage heartbeat is too large: {len(record)} bytes")
    return framed.ljust(RECORD_BYTES_MAX, b"\0")


def _unframe(framed: bytes) -> bytes:
    """Return the record in a result of `_frame`, or b"" if it fails its checksum."""
    length, checksum = (int.from_bytes(framed[at : at + 4], "big") for at in (0, 4))
    record = framed[8 : 8 + length]
    return record if zlib.crc32(record) == checksum else b""
