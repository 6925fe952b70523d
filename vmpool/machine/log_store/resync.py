"""Repairs the log store of one of three nats-servers by resyncing it from the other two.

nats-server cannot repair a damaged file, but a server with an empty store replicates everything
from its peers. Emptying is dangerous in Raft, however: the server forgets its votes and the records
that it has acknowledged, so a committed record could be lost.

The repair takes a pool-wide lock, stops the server, verifies the other two stores, moves the
damaged store aside, and starts the server again.

Safety:
- The store is emptied only while its server is stopped, both other stores are undamaged, and each
  of them has on disk everything that either of them had.
- Only one store is repaired at a time. A key in NATS names the server that holds the lock.
- If any check fails, the server is started again with its store unchanged.
- The damaged store is deleted only after the new one is complete.

No rolling update starts during a repair.
"""

import asyncio
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import structlog

from shared.messaging.bus import Bus, BusUnavailable, KeyValue, WrongLastSequence
from shared.messaging.stores import StoreState, fetch_store_state
from shared.messaging.stream_replicas import fetch_last_sequences, fetch_replica_status
from shared.messaging.topics import Topics
from shared.process.files import rename_durably
from vmpool.machine.system.services import NATS, ServiceControl

RESPONSE_TIMEOUT_S: Final = 5.0
# Electing new leaders for all streams takes 5 to 8 s, and sometimes twice as long.
PEER_SYNC_TIMEOUT_S: Final = 30.0
RESYNC_TIMEOUT_S: Final = 1_800.0
POLL_INTERVAL_S: Final = 0.5
QUARANTINE_DIRECTORY: Final = "damaged"

log = structlog.get_logger(__name__)


class RepairError(Exception):
    """A log store cannot be repaired safely now, or its repair did not complete."""


class PeerResync:
    """Repairs the store of the nats-server `name` by resyncing it from the other servers.

    `directory` contains the store, and `lock` is the pool-wide repair lock. `masters` are the names
    of all servers, and `scan` returns the current state of the local store.
    """

    def __init__(
        self,
        name: str,
        directory: Path,
        bus: Bus,
        topics: Topics,
        lock: KeyValue,
        *,
        services: ServiceControl,
        masters: Sequence[str],
        scan: Callable[[], StoreState],
    ) -> None:
        self._name = name
        self._store = directory / "jetstream"
        self._quarantine = directory / QUARANTINE_DIRECTORY
        self._bus = bus
        self._topics = topics
        self._lock = lock
        self._services = services
        self._masters = masters
        self._scan = scan
        self._was_complete = False

    async def expected_end(self) -> int:
        """Return the highest sequence number of the event log in the other servers' stores.

        The result is 0 unless NATS has reported this server's replica as complete in both this call
        and the previous one. It is also 0 if NATS or another machine does not respond.
        """
        was_complete, self._was_complete = self._was_complete, False
        try:
            replicas = await fetch_replica_status(self._bus, timeout_s=RESPONSE_TIMEOUT_S)
            found = [
                await fetch_store_state(self._bus, self._topics, name, timeout_s=RESPONSE_TIMEOUT_S)
                for name in self._other_names()
            ]
        except BusUnavailable as error:
            log.info("store.not_compared", why=str(error))
            return 0
        ends = [each.ends.get(self._topics.log_stream, 0) for each in found]
        # NATS may report a newly started server as complete a few seconds too early.
        self._was_complete = replicas.get(self._name, False)
        return max(ends) if was_complete and self._was_complete else 0

    async def repair(self) -> None:
        """Empty the store, and return when it has been resynced.

        The repair holds the pool-wide lock, and stops and restarts the local nats-server.

        Raises:
            RepairError: a safety check failed, and the server runs with its old store; or the
                resync timed out.
            BusUnavailable: NATS or another machine does not respond. `finish` completes a started
                repair.
        """
        await self._check_peers()
        await asyncio.to_thread(assert_free_space, self._store)
        await self._acquire_lock()
        shutil.rmtree(self._quarantine, ignore_errors=True)
        try:
            await self._services.stop(NATS)
            await self._await_peers_in_sync()
            rename_durably(self._store, self._quarantine)
        except RepairError, OSError:
            await self.finish()
            raise
        finally:
            await self._services.start_again(NATS)
        await self.finish()

    async def finish(self) -> None:
        """If this server holds the repair lock, complete its repair and release the lock.

        The repair may have been started by an earlier process. The server is started, and a store
        that was moved aside is deleted once the resync is complete.

        Raises:
            RepairError: the resync does not complete in time.
            BusUnavailable: NATS does not respond.
        """
        entry = await self._lock.get(timeout_s=RESPONSE_TIMEOUT_S)
        if entry is None or entry[1] != self._name.encode():
            return
        await self._services.start_again(NATS)
        if self._quarantine.exists():
            await self._await_resync()
            await asyncio.to_thread(shutil.rmtree, self._quarantine)
        await self._lock.put(b"", revision=entry[0], timeout_s=RESPONSE_TIMEOUT_S)

    async def _acquire_lock(self) -> None:
        entry = await self._lock.get(timeout_s=RESPONSE_TIMEOUT_S)
        if entry and entry[1] not in {b"", self._name.encode()}:
            raise RepairError(f"the store of {entry[1].decode()} is being repaired")
        try:
            await self._lock.put(
                self._name.encode(), revision=entry[0] if entry else 0, timeout_s=RESPONSE_TIMEOUT_S
            )
        except WrongLastSequence as error:
            raise RepairError("another store is being repaired") from error

    def _other_names(self) -> list[str]:
        return [name for name in self._masters if name != self._name]

    async def _check_peers(self) -> list[StoreState]:
        """Return the current states of the other stores, which must all be intact.

        Raises:
            RepairError: another store is damaged or cannot be checked.
            BusUnavailable: a machine does not respond.
        """
        found = await self._fetch_peer_states()
        for name, state in found.items():
            if state.is_unsupported:
                raise RepairError(f"the store of {name} cannot be checked: {state.damage}")
            if state.damage:
                raise RepairError(f"the store of {name} is damaged, too ({state.damage})")
        return [*found.values()]

    async def _fetch_peer_states(self) -> dict[str, StoreState]:
        return {
            name: await fetch_store_state(
                self._bus, self._topics, name, is_urgent=True, timeout_s=RESPONSE_TIMEOUT_S
            )
            for name in self._other_names()
        }

    async def _await_peers_in_sync(self) -> None:
        """Wait until the other servers have elected leaders and have each other's records.

        Each must have on disk all records that either had a moment earlier.

        Raises:
            RepairError: they are not in sync within PEER_SYNC_TIMEOUT_S, or one of their stores is
                damaged or cannot be checked.
        """
        why = "the other servers do not agree on the end of the event log"
        try:
            async with asyncio.timeout(PEER_SYNC_TIMEOUT_S):
                while True:
                    try:
                        before = await self._check_peers()
                        ends = await fetch_last_sequences(self._bus, timeout_s=RESPONSE_TIMEOUT_S)
                        after = await self._check_peers()
                    except BusUnavailable as error:
                        why = str(error)
                    else:
                        if all(
                            _has_records(now, then.ends) for now in after for then in before
                        ) and all(_has_records(now, ends) for now in after):
                            return
                    await asyncio.sleep(POLL_INTERVAL_S)
        except TimeoutError as error:
            raise RepairError(why) from error

    async def _await_resync(self) -> None:
        why = ""
        try:
            async with asyncio.timeout(RESYNC_TIMEOUT_S):
                while why := await self._why_incomplete():  # noqa: ASYNC110 - there is no event to wait for
                    await asyncio.sleep(POLL_INTERVAL_S)
        except TimeoutError as error:
            raise RepairError(
                f"it has been emptied, and its resync did not complete: {why}"
            ) from error

    async def _why_incomplete(self) -> str:
        """Return why the resync is not complete yet, or "" if it is.

        NATS reports an emptied server as complete for a few seconds, so the files on disk must
        confirm it. Damage to another store is ignored here, because its repair waits for this one.
        """
        try:
            ends = await fetch_last_sequences(self._bus, timeout_s=RESPONSE_TIMEOUT_S)
            others = (await self._fetch_peer_states()).values()
            replicas = await fetch_replica_status(self._bus, timeout_s=RESPONSE_TIMEOUT_S)
        except BusUnavailable as error:
            return str(error)
        local = await asyncio.to_thread(self._scan)
        if local.damage:
            return local.damage
        streams = [ends, *({name: each.ends.get(name, 0) for name in ends} for each in others)]
        is_complete = replicas.get(self._name) and all(
            _has_records(local, each) for each in streams
        )
        return "" if is_complete else "records are still missing"


def assert_free_space(store: Path) -> None:
    """Check that the file system has space for a second store of the same size.

    Raises:
        RepairError: there is not enough free space.
    """
    size = sum(file.stat().st_size for file in store.glob("**/*") if file.is_file())
    if shutil.disk_usage(store.parent).free < size:
        raise RepairError(
            f"{store.parent} does not have {size >> 20} MiB of free space for a second store"
        )


def _has_records(state: StoreState, ends: dict[str, int]) -> bool:
    """Return whether a store has reached the given sequence number of every named stream."""
    return all(state.ends.get(name, -1) >= end for name, end in ends.items())
