"""Keeps a master's audit index up to date with its log replica, and runs queries against both."""

import asyncio
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Final, TypeVar

from pool_master.shell.audit.index import SEQUENCE_MAX, AuditIndex, AuditIndexError
from pool_master.shell.log.replica import AuditQuery, AuditRow, LogReplica, await_completion
from shared.process.event_loop import loop_time
from shared.process.internal_errors import InternalErrorHandler
from shared.process.periodic_jobs import periodic
from shared.protocol.codec import DecodeError

BATCH_RECORDS: Final = 100
INDEXING_INTERVAL_S: Final = 30.0
# A query indexes at most this many records itself. A longer backlog is left to the periodic job.
QUERY_BACKLOG_RECORDS_MAX: Final = 20_000

T = TypeVar("T")


class IndexFeed:
    """Serializes the use of one audit index. Methods raise OSError if a file cannot be used.

    `internal_errors` receives the errors of descriptions. A leader sets one that raises alerts.
    """

    def __init__(self, replica: LogReplica, index: AuditIndex) -> None:
        self.index = index
        self.internal_errors = InternalErrorHandler()
        self._replica = replica
        self._lock = asyncio.Lock()
        # The end of the replica at the last complete `catch_up`.
        self._caught_up_to = 0
        self._stays_open = False

    @contextmanager
    def holding_open(self) -> Iterator[None]:
        """Keep a temporary index open during the block, so that it is not copied at every use."""
        self._stays_open = True
        try:
            yield
        finally:
            self._stays_open = False
            self.index.suspend()

    async def run(self, function: Callable[[], T]) -> T:
        """Call a method of the index, in a thread if the index has a file of its own."""
        async with self._lock:
            try:
                if self.index.path is None:  # A simulation has no threads, and closes no files.
                    return function()
                return await await_completion(asyncio.ensure_future(asyncio.to_thread(function)))
            finally:
                if self.index.path is None and not self._stays_open:
                    self.index.suspend()
                self.index.defects.pass_to(self.internal_errors)

    async def read(self, function: Callable[[], T], position: int | None = None) -> T:
        """Call a method of the index that needs the records up to `position`.

        The default is the position of the last complete `catch_up`.

        Raises:
            AuditIndexError: the index has been emptied meanwhile, so its answer would be incomplete.
        """

        def read_if_complete() -> T:
            if self.index.position() < (self._caught_up_to if position is None else position):
                raise AuditIndexError("the audit index is being rebuilt")
            return function()

        return await self.run(read_if_complete)

    @periodic("audit index", every_s=INDEXING_INTERVAL_S, first_s=1.0, expected=(OSError,))
    async def maintain(self) -> None:
        """Index the replica's new records. Pauses leave half of the time to the master's work."""
        while True:
            started_at = loop_time()
            if await self._index_batch() is None:
                return
            await asyncio.sleep(loop_time() - started_at)

    async def catch_up(self) -> int:
        """Index the replica's new records unless they are too many; return how many remain."""
        try:
            return await self._catch_up()
        except AuditIndexError:  # A corrupt or outdated index has been discarded.
            return await self._catch_up()

    async def _catch_up(self) -> int:
        tail = await self._replica.tail()
        end = tail.position if tail else 0
        while (position := await self._index_batch()) is not None and position < end:
            if self.index.path and end - position > QUERY_BACKLOG_RECORDS_MAX:
                return end - position
        self._caught_up_to = end
        return 0

    async def _index_batch(self) -> int | None:
        """Index the next records, and return the new position; None if there were none."""
        position = await self.run(self.index.position)
        # The last indexed record is read again, so that a replaced log is noticed.
        records = await self._replica.records(after=position - 1, limit=BATCH_RECORDS)
        if position and not records:
            await self.run(self.index.discard)
            return 0
        try:
            await self.run(partial(self.index.add, [(x.position, x.data) for x in records]))
        except DecodeError as error:
            raise AuditIndexError(
                f"the audit index cannot read a log record after record {position}: {error}"
            ) from error
        return records[-1].position if records and records[-1].position > position else None

    async def search(self, query: AuditQuery, keys: Sequence[Sequence[str]]) -> list[AuditRow]:
        """Return the events that match both `query` and `keys`, as `LogReplica.find_events` does.

        The two indexes take turns: each skips to the next event that it could match. The search is
        therefore fast if either of them is selective. See `AuditIndex.search` for `keys`.
        """
        return (await self.search_within(query, keys, sys.maxsize))[0]

    async def search_within(
        self, query: AuditQuery, keys: Sequence[Sequence[str]], pages_max: int
    ) -> tuple[list[AuditRow], int]:
        """Search at most `pages_max` pages of the index. Without `keys`, only the replica is used.

        Returns:
            The matches, and the sequence number at which that limit has ended the search, or 0.
        """
        if not keys:
            return await self._replica.find_events(query), 0
        found: list[AuditRow] = []
        is_backwards, stopped_at = bool(query.before_sequence), 0
        while first := await self._replica.find_events(replace(query, limit=1)):
            start = first[0].sequence
            after, before = (
                (query.after_sequence, start + 1) if is_backwards else (start - 1, SEQUENCE_MAX)
            )
            sequences, last = await self.read(
                partial(
                    self.index.search, keys, after=after, before=before, is_backwards=is_backwards
                )
            )
            if sequences:
                page = replace(query, sequences=tuple(sequences), limit=query.limit - len(found))
                found += await self._replica.find_events(page)
            if not last or len(found) >= query.limit:
                break
            if not (pages_max := pages_max - 1):
                stopped_at = last
                break
            query = (
                replace(query, before_sequence=last)
                if is_backwards
                else replace(query, after_sequence=last)
            )
        return sorted(found, key=lambda row: row.sequence), stopped_at
