"""The audit log: finds events through the log replica's index, and returns them as string maps.

The events themselves are read from the log records, never from an index. Filters by VM, category,
outcome and action, and the names in an entry, come from the audit index. A response contains a
limited number of events. To get more, a client continues after the sequence number of the last one.
"""

import asyncio
import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import groupby, zip_longest
from operator import attrgetter
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from pool_master.core.explain.reason_types import EventSelector, Reason, causal_chain
from pool_master.core.log.codec import event_from_bytes, events_of, without_secrets
from pool_master.core.log.events import RecordedEvent
from pool_master.core.log.hash_chain import unseal
from pool_master.core.log.merkle_tree import split_leaf
from pool_master.core.schema.streaming import batches
from pool_master.shell.audit.entries import Annotation, full_entry
from pool_master.shell.audit.failover_report import LastFailover
from pool_master.shell.audit.filters import Keys, parse_filters, parse_keys, parse_time_us
from pool_master.shell.audit.index import SEQUENCE_MAX, AuditIndex, AuditIndexError
from pool_master.shell.audit.index_feed import IndexFeed
from pool_master.shell.audit.past_state import PoolHistory
from pool_master.shell.audit.verification import Verification
from pool_master.shell.log.changes import ANY_EVENT, ChangeNotifier
from pool_master.shell.log.event_descriptions import BOOKKEEPING_EVENTS, truncate
from pool_master.shell.log.integrity.tree_builder import LogTree
from pool_master.shell.log.replica import AuditQuery, AuditRow, LogReplica, LogReplicaError
from pool_master.shell.log.writer import Writer
from shared.process.slices import Pacer
from shared.xenapi.errors import (
    EventsLost,
    HostStillBooting,
    InvalidValue,
    OperationNotAllowed,
    PermissionDenied,
    ValueNotSupported,
)
from shared.xenapi.positions import position_of, sequence_in
from shared.xenapi.wording import readable

# The limit on the event details in one response. Further events are returned without details; a
# client gets those by requesting fewer events.
DETAILS_BYTES_MAX: Final = 16 * 1024 * 1024
# How many of the latest clock steps a search by time considers.
CLOCK_STEPS_MAX: Final = 500
POLL_INTERVAL_S: Final = 0.05
REPLICA_TIMEOUT_S: Final = 5.0
# How many earlier events are searched for the causes of an event, and for the change of a setting.
CAUSES_READ_MAX: Final = 50
SETTINGS_READ_MAX: Final = 100
# How many events are read at most for one response that is restricted to a scope.
SCOPED_READ_MAX: Final = 10_000
# Each search holds up to DETAILS_BYTES_MAX. Further ones wait.
CONCURRENT_SEARCHES_MAX: Final = 4
ENTRIES_PER_SLICE: Final = 20
# Consecutive records are read together, because each read waits for two threads.
RECORDS_PER_READ: Final = 20
_SCOPE_HAS_GAPS: Final = (
    "a scoped role cannot follow events without gaps, because it sees no events of deleted VMs: "
    "use a token with the role read-only for the whole pool"
)

# The key for the objects of an event's task. The end of a task refers to none of them itself.
TASK_REFS: Final = "task_refs"

Entry = Mapping[str, str]


class AuditScope(NamedTuple):
    """Restricts the audit log to the events that a caller may see.

    Attributes:
        refs: only events that are indexed under one of these objects are read.
        filter_visible: takes those events, and returns the visible ones. Each has the further key
            TASK_REFS, which it removes.
        is_visible: tells whether the caller may learn the name of an object, given its reference.
        user: the caller, as an actor.
    """

    refs: tuple[str, ...]
    filter_visible: Callable[[list[dict[str, str]]], list[dict[str, str]]]
    is_visible: Callable[[str], bool]
    user: str


class _Search(NamedTuple):
    """The use of the audit index in a search: its keys, and the filter `complete`."""

    keys: Keys
    is_complete: bool


_PLAIN_SEARCH: Final = _Search((), is_complete=False)


class AuditLog:
    """Queries the audit log, for `event.get_log` and for explanations of an object's state.

    `index_path` is the file of the audit index. Without one, a temporary index is built on demand.
    """

    def __init__(
        self, replica: LogReplica, tree: LogTree | None = None, index_path: Path | None = None
    ) -> None:
        self._replica = replica
        self.feed = IndexFeed(replica, AuditIndex(index_path))
        self._tree = tree  # A simulated master has none.
        self.past = PoolHistory(replica)
        self.last_failover = LastFailover(replica)
        self.verification = Verification()
        self._pacer = Pacer()
        self._searches = asyncio.Semaphore(CONCURRENT_SEARCHES_MAX)

    async def find(
        self,
        filters: Mapping[str, str],
        changes: ChangeNotifier,
        writer: Writer,
        scope: AuditScope | None = None,
    ) -> list[dict[str, str]]:
        """Return the events that match `filters`, oldest first.

        All events that are in the log at the time of the call are considered, so a client finds its
        own latest changes. At most `limit` events are returned (a filter, 100 by default). Details
        beyond a total of DETAILS_BYTES_MAX are replaced with "{}".

        Args:
            filters: values for FILTER_KEYS. With `wait`, the call waits up to that many seconds for
                a match. With `complete`, no entry lacks its names or details: the call fails if the
                audit index is unavailable, and the result ends where its details exceed the limit.
            changes: notifies of new commits during the wait.
            writer: the leader's writer.
            scope: restricts the result to the events that the caller may see.

        Raises:
            InvalidValue: a key is unknown, or a value is invalid.
            OperationNotAllowed: a filter needs the audit index, which is unavailable or incomplete,
                or too many of the matching events are outside the scope.
            HostStillBooting: this master stopped leading during the wait, or its replica is behind.
            EventsLost: the log does not contain the event at `after_position`.
            PermissionDenied: `after_position` and `complete` are combined with a scope.
        """
        query, wait_s = parse_filters(filters)
        keys, is_complete = parse_keys(filters), filters.get("complete") == "true"
        if "after_position" in filters:
            if is_complete and scope is not None:
                raise PermissionDenied("event.get_log", _SCOPE_HAS_GAPS)
            query = await self._resume(query, filters["after_position"], writer)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + wait_s
        while True:
            position = writer.tail.position
            await self.wait_for_replica(position)
            search = await self._prepare_search(
                filters.get("vm", ""), keys, is_complete=is_complete
            )
            try:
                found = await (
                    self._find(query, search)
                    if scope is None
                    else self._find_in_scope(scope, query, search)
                )
            except AuditIndexError as error:
                raise index_unavailable(error) from error
            left_s = deadline - loop.time()
            if found or left_s <= 0:
                return found
            if not writer.is_open:
                raise HostStillBooting()
            if writer.tail.position == position:
                await changes.wait(ANY_EVENT, left_s)

    async def _resume(self, query: AuditQuery, position: str, writer: Writer) -> AuditQuery:
        """Check a consumer's position, which may be empty, and return the query after it.

        See docs/design/monitoring.md#consumers.
        """
        if not position:
            return query
        sequence = sequence_in(position)
        if sequence is None:
            raise InvalidValue("after_position", f"{truncate(position)} (must be SEQUENCE/ID/TIME)")
        await self.wait_for_replica(writer.tail.position)
        found = await self._find(AuditQuery(after_sequence=sequence - 1, limit=1))
        if not found and sequence < writer.tail.next_sequence:
            raise HostStillBooting()
        if not found or position_of(found[0]) != position:
            raise EventsLost()
        return replace(query, after_sequence=max(sequence, query.after_sequence))

    async def find_in_replica(self, filters: Mapping[str, str]) -> list[dict[str, str]]:
        """Return the matching events like `find`, for a replica to which no master appends."""
        query, keys = parse_filters(filters)[0], parse_keys(filters)
        search = await self._prepare_search(filters.get("vm", ""), keys, is_complete=False)
        return await self._find(query, search)

    async def _prepare_search(self, vm: str, keys: Keys, *, is_complete: bool) -> _Search:
        """Update the audit index if the search needs it, and add the key of `vm` to `keys`.

        Raises:
            OperationNotAllowed: the index is incomplete or unavailable.
        """
        if not (vm or keys or is_complete):
            return _PLAIN_SEARCH
        return _Search([*await self.vm_keys(vm), *keys], is_complete)

    async def vm_keys(self, vm: str) -> Keys:
        """Update the audit index, and return the keys of a VM's UUID or reference; none for "".

        Raises:
            OperationNotAllowed: the index is incomplete or unavailable.
        """
        try:
            if remaining := await self.feed.catch_up():
                raise OperationNotAllowed(
                    f"the audit index is being built, and {remaining} log records remain: "
                    "try again later"
                )
            return [[await self.feed.read(partial(self.feed.index.vm_key, vm))]] if vm else []
        except OSError as error:
            raise index_unavailable(error) from error

    async def visible_entries(
        self, rows: Sequence[AuditRow], scope: AuditScope | None
    ) -> list[dict[str, str]]:
        """Return the entries of these events, as far as they are visible in `scope`."""
        async with self._searches:
            entries = await self._read_entries(rows, scope, is_complete=False)
        return await self._in_scope(entries, scope) if scope else entries

    async def _in_scope(
        self, entries: list[dict[str, str]], scope: AuditScope
    ) -> list[dict[str, str]]:
        visible: list[dict[str, str]] = []
        for batch in batches(entries, ENTRIES_PER_SLICE):
            await self._pacer.wait()
            visible += scope.filter_visible(batch)
        return visible

    async def _find_in_scope(
        self, scope: AuditScope, query: AuditQuery, search: _Search
    ) -> list[dict[str, str]]:
        """Return the matching events that are visible in `scope`.

        At most SCOPED_READ_MAX events are examined, so only an empty result ends the log.

        Raises:
            OperationNotAllowed: none of that many events is visible.
        """
        found: list[dict[str, str]] = []
        # Only the audit index finds the ends of tasks, and those keys are selective enough.
        is_narrow = any(key.startswith(("vm/", "action/")) for keys in search.keys for key in keys)
        page = replace(
            query,
            among=None if is_narrow else scope.refs,
            limit=max(query.limit, SETTINGS_READ_MAX),
        )
        if not query.limit:
            return found
        for _ in range(SCOPED_READ_MAX // page.limit):
            read = await self._find(page, search, scope)
            visible = await self._in_scope(read, scope)
            found = visible + found if query.before_sequence else found + visible
            is_last = not read if search.is_complete else len(read) < page.limit
            if len(found) >= query.limit or is_last:
                break
            if query.before_sequence:
                page = replace(page, before_sequence=_sequence(read[0]))
            else:
                page = replace(page, after_sequence=_sequence(read[-1]))
        else:
            if not found:
                raise OperationNotAllowed(
                    "too many of the matching events are outside your scope; use `vmpool audit`, "
                    "or event.search_log"
                )
        return found[-query.limit :] if query.before_sequence else found[: query.limit]

    async def entries_after(self, sequence: int, limit: int) -> list[dict[str, str]]:
        """Return complete entries of the next events that the log replica has, at most `limit`.

        This is the publisher's query, which does not queue behind the searches of clients.

        Raises:
            OSError: the audit index is incomplete or unavailable, or the replica cannot be read.
        """
        rows = await self._replica.find_events(AuditQuery(after_sequence=sequence, limit=limit))
        if remaining := await self.feed.catch_up():
            raise AuditIndexError(f"the audit index is being built, and {remaining} records remain")
        return await self._read_entries(rows, None, is_complete=True)

    async def prove(self, sequence: int, writer: Writer) -> str:
        """Return the inclusion proof of an event, as the text of a c2sp.org/tlog-proof file.

        Raises:
            InvalidValue: the log has no such event.
            ValueNotSupported: the event contains a secret, which its proof would disclose.
            OperationNotAllowed: the Merkle tree is still being built, or the replica is damaged.
        """
        if not 0 < sequence < writer.tail.next_sequence:
            raise InvalidValue("sequence", f"{sequence} (the event log has no such event)")
        if self._tree is None:
            raise OperationNotAllowed("this master has no Merkle tree")
        await self.wait_for_replica(writer.tail.position)
        try:
            proof = await self._tree.prove(sequence)
        except LogReplicaError as error:
            raise OperationNotAllowed(f"event {sequence} cannot be proved now: {error}") from error
        event = event_from_bytes(split_leaf(proof.leaf)[1], sequence=sequence, term=0).event
        if without_secrets(event) != event:
            reason = "the event contains a secret, which its proof would disclose"
            raise ValueNotSupported("sequence", str(sequence), reason)
        return proof.text

    async def explain(self, reasons: Sequence[Reason], sequence: int) -> list[dict[str, str]]:
        """Return the events up to `sequence` that led to each reason, newest first per reason.

        Each entry also has the reason's `state`, `advice` and its optional texts that are set. A
        reason without events yields one entry with only those keys.
        """
        found = []
        for reason in reasons:
            reason_fields = {"state": readable(reason.state), "advice": readable(reason.advice)}
            optional = {
                "topic": str(reason.topic),
                "stable_state": reason.stable_state,
                "short_state": reason.short_state,
                "short_state_time": reason.short_state_time and reason.short_state_time.isoformat(),
            }
            reason_fields |= {key: text for key, text in optional.items() if text}
            causes = await self._causes_of(reason, sequence + 1)
            found += [{**reason_fields, **event} for event in causes] or [reason_fields]
        return found

    async def _causes_of(self, reason: Reason, before: int) -> list[Entry]:
        """Return the events before sequence `before` that explain a reason, newest first."""
        candidates = [
            event for clue in reason.caused_by for event in await self._last_match(clue, before)
        ]
        last = max(candidates, key=_sequence, default=None)
        found = [last] if last else []
        if last and reason.has_history:
            found = await self._vm_history(reason.caused_by[0].ref, _sequence(last), before)
        if last and reason.preceded_by:
            found += await self._last_of_types(_sequence(last), reason.preceded_by)
        found += [
            event for clue in reason.related for event in await self._last_match(clue, before)
        ]
        return sorted({_sequence(x): x for x in found}.values(), key=_sequence, reverse=True)

    async def _last_match(self, selector: EventSelector, before: int) -> Sequence[Entry]:
        """Return the last event before sequence `before` that `selector` matches, in a list.

        The list is empty if there is none. `selector.contains` is searched for in the cause and the
        details, and only in the last SETTINGS_READ_MAX events of that object and type.
        """
        query = AuditQuery(
            object_ref=selector.ref,
            event_type=selector.kind,
            before_sequence=before,
            limit=SETTINGS_READ_MAX if selector.contains else 1,
        )
        found = await self._find(query)
        return [x for x in found if selector.contains in f"{x['cause']} {x['detail']}"][-1:]

    async def _vm_history(self, vm: str, last: int, before: int) -> list[Entry]:
        """Return the events that led to a VM's last change of state or host, which is event `last`.

        If the VM's latest operation began after that change and failed, its events are included.
        """
        query = AuditQuery(
            object_ref=vm,
            without_types=tuple(sorted(BOOKKEEPING_EVENTS)),
            before_sequence=last + 1,
            limit=CAUSES_READ_MAX,
        )
        # The creation of a snapshot refers to the VM, but does not change it.
        snapshot_marker = f'"snapshot_of":"{vm}"'
        found = causal_chain(
            [x for x in await self._find(query) if snapshot_marker not in x["detail"]]
        )
        # The migration may be part of a host's evacuation.
        parent_task = json.loads(found[-1]["detail"]).get("subtask_of")
        found += (
            await self._last_match(EventSelector("EvacuationAccepted", parent_task), before)
            if parent_task
            else []
        )
        for attempt in await self._last_match(EventSelector("OperationAccepted", vm), before):
            if _sequence(attempt) > last:
                task = json.loads(attempt["detail"])["task"]
                failed = await self._last_match(EventSelector("TaskFailed", task), before)
                found += [*failed, attempt] if failed else []
        return found

    async def _last_of_types(self, sequence: int, kinds: tuple[str, ...]) -> Sequence[Entry]:
        """Return the last event of these types before `sequence`, in a list of length 0 or 1.

        Only the last CAUSES_READ_MAX events are searched, not counting bookkeeping events.
        """
        query = AuditQuery(
            without_types=tuple(sorted(BOOKKEEPING_EVENTS)),
            before_sequence=sequence,
            limit=CAUSES_READ_MAX,
        )
        return [event for event in await self._find(query) if event["type"] in kinds][-1:]

    async def position_of(self, moment: str, writer: Writer) -> int:
        """Return the log position at `moment`: an ISO 8601 time, or an event's sequence number.

        Raises:
            InvalidValue: `moment` is neither, or precedes the pool's first event.
        """
        await self.wait_for_replica(writer.tail.position)
        if moment.isdecimal():
            query = AuditQuery(before_sequence=int(moment[:18]) + 1, limit=1)
        else:
            # Event times are shown in whole milliseconds, and an event's own time must find that
            # event.
            until_us = parse_time_us({"point_in_time": moment}, "point_in_time") + 1_000
            end = await self._end_of_period(until_us, writer.now_us())
            query = AuditQuery(before_sequence=end, until_us=until_us, limit=1)
        found = await self._replica.find_events(query)
        if not found:
            raise InvalidValue("point_in_time", f"{moment} (before the pool was created)")
        return found[0].position

    async def _end_of_period(self, moment_us: int, now_us: int) -> int:
        """Return the sequence number that ends the last period in which the clock showed this time.

        Periods are separated by clock steps. The result is SEQUENCE_MAX for the current period, and
        also if no period contains the time.
        """
        query = AuditQuery(
            event_type="ClockStepped", before_sequence=SEQUENCE_MAX, limit=CLOCK_STEPS_MAX
        )
        end, end_us = SEQUENCE_MAX, now_us + 1_000
        for step in reversed(await self._find(query)):
            start_us = parse_time_us(step, "time")
            if start_us < moment_us <= end_us:
                return end
            by_us = msgspec.json.decode(step["detail"])["by_us"]
            end, end_us = int(step["sequence"]), start_us - by_us + 2_000
        return end if moment_us <= end_us else SEQUENCE_MAX

    async def wait_for_replica(self, position: int) -> None:
        """Wait until the log replica has the record at `position`.

        After REPLICA_TIMEOUT_S, the call returns without an error.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + REPLICA_TIMEOUT_S
        while loop.time() < deadline:
            tail = await self._replica.tail()
            if tail is not None and tail.position >= position:
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _find(
        self,
        query: AuditQuery,
        search: _Search = _PLAIN_SEARCH,
        scope: AuditScope | None = None,
    ) -> list[dict[str, str]]:
        """Return the matching events as string maps.

        Details beyond a total of DETAILS_BYTES_MAX are replaced with "{}", except for the first
        event. A complete search leaves those events out instead.
        """
        keys = search.keys
        rows = await (self.feed.search(query, keys) if keys else self._replica.find_events(query))
        if rows:
            with suppress(OSError):  # The periodic job reports the error.
                await self.feed.catch_up()
        async with self._searches:
            return await self._read_entries(rows, scope, is_complete=search.is_complete)

    async def _read_entries(
        self, rows: Sequence[AuditRow], scope: AuditScope | None, *, is_complete: bool
    ) -> list[dict[str, str]]:
        is_visible = scope.is_visible if scope else lambda _ref: True
        bytes_left = DETAILS_BYTES_MAX
        entries: list[dict[str, str]] = []
        unread = {
            position: [row.sequence for row in group]
            for position, group in groupby(rows, key=attrgetter("position"))
        }
        while unread:
            for recorded, annotation in await self._read_next(unread, is_complete=is_complete):
                if len(entries) % ENTRIES_PER_SLICE == ENTRIES_PER_SLICE - 1:
                    await self._pacer.wait()
                entry = full_entry(recorded, annotation, is_visible)
                if scope:
                    entry[TASK_REFS] = " ".join(_task_refs(annotation, scope.user))
                bytes_left -= len(entry["detail"])
                if bytes_left <= 0 and entries:
                    if is_complete:
                        return entries
                    entry |= {"detail": "{}"}
                entries.append(entry)
        return entries

    async def _read_next(
        self, unread: dict[int, list[int]], *, is_complete: bool
    ) -> list[tuple[RecordedEvent, Annotation | None]]:
        """Remove the first consecutive records from `unread`, and return their wanted events.

        `unread` has the wanted sequence numbers by position. Unless the result must be complete,
        the annotations are None if the index lacks the records.
        """
        first = next(iter(unread))
        count = next((n for n in range(1, RECORDS_PER_READ) if first + n not in unread), None)
        records = await self._replica.records(after=first - 1, limit=count or RECORDS_PER_READ)
        if not records or records[0].position != first:
            raise LogReplicaError(f"the log replica lacks record {first}")
        batch: list[tuple[list[RecordedEvent], list[int]]] = []
        for position, record in enumerate(records, first):
            if record.position == position:
                await self._pacer.wait()
                batch.append((events_of(unseal(record.data)), unread.pop(position)))

        def annotate() -> list[Annotation]:
            return [x for each in batch for x in self.feed.index.annotations(*each)]

        try:
            annotations = await self.feed.read(annotate, first + len(batch) - 1)
        except OSError:
            if is_complete:
                raise
            annotations = []
        found = [events[x - events[0].sequence] for events, wanted in batch for x in wanted]
        return list(zip_longest(found, annotations))


def _task_refs(annotation: Annotation | None, user: str) -> tuple[str, ...]:
    """Return the objects of the task that an event starts or ends, unless it is not for `user`."""
    found = annotation.classification if annotation else None
    if found is None or found.task is None:
        return ()
    is_own = found.action.initiator == user and not found.task.is_job_step
    return found.task.refs if is_own or not found.task.is_private else ()


def index_unavailable(error: OSError) -> OperationNotAllowed:
    """Return the error for a query that needs the audit index."""
    return OperationNotAllowed(
        f"{error}: try again; if the error persists, check the leader's disk and run "
        "`vmpool log verify`"
    )


def _sequence(event: Entry) -> int:
    return int(event["sequence"])
