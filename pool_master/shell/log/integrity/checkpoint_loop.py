"""Periodically signs the end of the event log, and distributes the signed checkpoint.

Every master signs its own verified log replica, and sends the checkpoint to the other masters and
to any destinations outside the pool. Failed deliveries are not retried, because the next checkpoint
covers the same history. checkpoints.py has the safety argument.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import structlog
from msgspec.structs import replace

from pool_master.shell.http.post import post
from pool_master.shell.log.integrity.checkpoints import (
    CHECKPOINTS,
    Checkpoint,
    CheckpointFile,
    ParsedCheckpoints,
    parse_checkpoints,
    sample_evenly,
    sign_checkpoint,
)
from pool_master.shell.log.integrity.time_stamps import request_time_stamp
from pool_master.shell.log.integrity.tree_builder import TREE_FILE_NAME, LogTree
from pool_master.shell.log.replica import LogReplica, LogReplicaError
from shared.messaging.bus import Bus, BusUnavailable, serve_until_cancelled
from shared.messaging.nats_bus import NatsBus
from shared.messaging.nkeys import Nkey
from shared.messaging.topics import Topics
from shared.network.http_proxy import ProxySource, no_proxy
from shared.process.background import in_background
from shared.process.files import write_atomically
from shared.process.periodic_jobs import PeriodicJobs, periodic

log = structlog.get_logger(__name__)

REQUEST_TIMEOUT_S: Final = 5.0
# The first checkpoint is signed early, for pools that run only briefly.
FIRST_DELAY_S: Final = 10.0
# A response must fit into one NATS message (8 MB in a pool).
RESPONSE_LINES_MAX: Final = 2_000
KEY_FILE_NAME: Final = "checkpoint.seed"


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointDestinations:
    """Where a master stores and sends its signed checkpoints. "" disables a destination.

    Attributes:
        directory: the master's data directory, which holds its checkpoint file.
        file: a file outside the pool to which each checkpoint is appended.
        url: a URL to which each checkpoint is posted.
        authority: the URL of a time-stamping authority that stamps each checkpoint first.
    """

    directory: Path
    file: str = ""
    url: str = ""
    authority: str = ""
    proxy: ProxySource = no_proxy


class CheckpointLoop:
    """Signs and distributes this master's checkpoints, and stores those of the other masters.

    Attributes:
        tree: the Merkle tree whose signed note each checkpoint contains.
    """

    def __init__(
        self,
        name: str,
        key: Nkey,
        replica: LogReplica,
        *,
        bus: Bus,
        topics: Topics,
        destinations: CheckpointDestinations,
        wall_clock: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self.tree = LogTree(replica, key, destinations.directory / TREE_FILE_NAME)
        self._name = name
        self._key = key
        self._replica = replica
        self._bus = bus
        self._topics = topics
        self._destinations = destinations
        self._file = CheckpointFile(destinations.directory / CHECKPOINTS)
        self._wall_clock = wall_clock
        self._last_record = 0

    def stored_checkpoints(self) -> ParsedCheckpoints:
        """Return the pool's valid checkpoints in this master's file, from any signer."""
        return parse_checkpoints(self._file.lines(), self._topics.pool)

    def run_in_background(
        self, jobs: PeriodicJobs, period_s: float
    ) -> AbstractAsyncContextManager[None]:
        """Return a context manager that signs a checkpoint every `period_s` while it is active.

        Meanwhile it also stores the other masters' checkpoints, answers requests for the stored
        ones, and updates the Merkle tree.
        """
        first_delay_s, expected_errors = min(FIRST_DELAY_S, period_s), (LogReplicaError, OSError)
        as_job = periodic(
            "checkpoints", every_s=period_s, first_s=first_delay_s, expected=expected_errors
        )
        signing = jobs.runner(as_job(partial(self.create_checkpoint)))
        return in_background(self._serve, signing, jobs.runner(self.tree.update))

    async def create_checkpoint(self) -> None:
        """Sign, store and distribute a checkpoint of the replica's last record, if that is new.

        Does nothing if the replica is empty, or ends with a foreign message. The checkpoint gets a
        time stamp if an authority is configured and responds, and a note if the Merkle tree is
        complete.

        Raises:
            LogReplicaError, OSError: the replica cannot be read, or this master's checkpoint file
                cannot be written.
        """
        last = await self._replica.tail()
        # A foreign message has no hash, so wait for the next record.
        if last is None or not last.hash or last.position == self._last_record:
            return
        unsigned = Checkpoint(
            pool=self._topics.pool,
            master=self._name,
            time=self._wall_clock(),
            record=last.position,
            event=last.last_sequence,
            hash=last.hash.hex(),
            key="",
        )
        checkpoint = sign_checkpoint(await self._add_note(unsigned), self._key)
        line = msgspec.json.encode(await self._add_time_stamp(checkpoint))
        await asyncio.to_thread(self._file.add, line)
        self._last_record = checkpoint.record
        await self._distribute(line)

    async def _add_note(self, unsigned: Checkpoint) -> Checkpoint:
        """Return the checkpoint with the tree's note, or unchanged if the tree is unavailable.

        The replica may have grown meanwhile, so the checkpoint moves to the tree's last record.
        """
        try:
            signed = await self.tree.sign()
        except LogReplicaError as error:
            log.info("checkpoints.note_omitted", why=str(error))
            return unsigned
        return replace(
            unsigned,
            time=self._wall_clock(),
            record=signed.tail.record_position,
            event=signed.head.size,
            hash=signed.tail.hash.hex(),
            note=signed.note,
        )

    async def _add_time_stamp(self, checkpoint: Checkpoint) -> Checkpoint:
        """Return the checkpoint with a time stamp, or unchanged if none is configured or available."""
        if not self._destinations.authority:
            return checkpoint
        proxy = await self._destinations.proxy()
        try:
            time_stamp = await asyncio.to_thread(
                request_time_stamp, self._destinations.authority, checkpoint, proxy=proxy
            )
        except OSError as error:
            log.warning("checkpoints.time_stamp_failed", why=str(error))
            return checkpoint
        return replace(checkpoint, time_stamp=time_stamp)

    async def _distribute(self, line: bytes) -> None:
        """Send a checkpoint to the other masters and to the external destinations. Best effort."""
        with contextlib.suppress(BusUnavailable):  # this may be the only master
            await self._bus.request(self._topics.checkpoints, line, timeout_s=REQUEST_TIMEOUT_S)
        proxy = await self._destinations.proxy()
        for destination, deliver in (
            (self._destinations.file, append_line),
            (self._destinations.url, partial(post, proxy=proxy)),
        ):
            if not destination:
                continue
            try:
                await asyncio.to_thread(deliver, destination, line)
            except OSError as error:
                log.warning("checkpoints.delivery_failed", to=destination, why=str(error))

    async def _serve(self) -> None:
        await serve_until_cancelled(
            self._bus,
            self._topics.checkpoints,
            self._handle_request,
            failure_event="checkpoints.not_served",
        )

    async def _handle_request(self, _subject: str, data: bytes) -> bytes | None:
        """Store and acknowledge another master's checkpoint.

        An invalid checkpoint is acknowledged but not stored, and this master's own gets no response
        (None). An empty request instead returns up to RESPONSE_LINES_MAX evenly spaced stored
        checkpoints.
        """
        if not data:
            lines = await asyncio.to_thread(self._file.lines)
            return b"\n".join(sample_evenly(lines, RESPONSE_LINES_MAX))
        for checkpoint in parse_checkpoints([data], self._topics.pool).checkpoints:
            if checkpoint.master == self._name:
                return None  # our own checkpoint; another master must acknowledge it
            await asyncio.to_thread(self._file.add, data)
        return b"kept"


def append_line(file: str, line: bytes) -> None:
    """Append a line to a file, and sync it to disk.

    Raises:
        OSError: the file cannot be written.
    """
    with open(file, "ab") as opened:
        opened.write(line + b"\n")
        opened.flush()
        os.fsync(opened.fileno())


def signing_key(nkey_seed_file: str, directory: Path) -> Nkey:
    """Return the master's key for signing checkpoints.

    This is its NATS nkey if `nkey_seed_file` is set. Otherwise it is a separate key in `directory`,
    which is generated on first use.
    """
    file = signing_key_file(nkey_seed_file, directory)
    if not nkey_seed_file and not file.exists():
        write_atomically(file, Nkey.generate().seed.encode(), mode=0o600)
    return Nkey.from_seed(file.read_text().strip())


def signing_key_file(nkey_seed_file: str, directory: Path) -> Path:
    """Return the file with the seed of `signing_key`."""
    return Path(nkey_seed_file) if nkey_seed_file else directory / KEY_FILE_NAME


async def collect_checkpoints(bus: NatsBus, topics: Topics, *, wait_s: float) -> ParsedCheckpoints:
    """Request the stored checkpoints of all masters, and return the valid ones.

    The call always waits for `wait_s`. Each master sends at most RESPONSE_LINES_MAX checkpoints.
    """
    found = ParsedCheckpoints()

    async def on_response(response: object) -> None:
        nonlocal found
        data: bytes = getattr(response, "data", b"")
        found += parse_checkpoints(data.splitlines(), topics.pool)

    inbox = bus.new_inbox()
    listening = await bus.listen(inbox, on_response)
    try:
        await bus.send(topics.checkpoints, b"", reply=inbox)
        await asyncio.sleep(wait_s)
    finally:
        await listening.unsubscribe()
    return found
