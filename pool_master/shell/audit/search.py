"""Executes `event.search_log`, whose rows both the web UI and `vmpool audit` show.

The audit index finds the events that match, newest first. Their actions become the rows, each with
the same headline under every filter. One call reads a limited number of events and index pages, and
its last row says where to continue, and whether that limit has ended it.

A scoped user's search does not use the indexed words, which include the names of hidden objects. It
compares the text that this user sees.

A changed sentence changes the indexed words, and so needs a new `INDEX_VERSION`. A headline joins
the changes of one request, so that no value is hidden. A scoped user sees the end of a task if the
task's objects are visible. Jobs and refused calls of other users stay hidden, because their
parameters can name anything.
"""

import json
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import batched
from typing import Final

import structlog

from pool_master.shell.audit import words
from pool_master.shell.audit.categories import Outcome, Part
from pool_master.shell.audit.copies import RESULT_ALERTS
from pool_master.shell.audit.filters import LIST_VALUES_MAX, Keys, parse_filters, parse_keys
from pool_master.shell.audit.index import (
    MAIN_KEY,
    NOTABLE_KEY,
    ROUTINE_KEY,
    SEQUENCE_MAX,
    AuditIndexError,
)
from pool_master.shell.audit.queries import AuditLog, AuditScope, index_unavailable
from pool_master.shell.log.event_descriptions import requester_of, truncate
from pool_master.shell.log.replica import AUDIT_ROWS_MAX, AuditQuery
from shared.xenapi.errors import InvalidValue, OperationNotAllowed
from shared.xenapi.log_rows import Row

log = structlog.get_logger(__name__)

type Entry = dict[str, str]

EVENTS_READ_MAX: Final = 1_000
ACTION_EVENTS_READ_MAX: Final = 100_000
INDEX_PAGES_MAX: Final = 30
ROUTINE_COUNTED_MAX: Final = 2_000
WORDS_MAX: Final = 8
USERS_MAX: Final = 1_000
CHANGES_LISTED_MAX: Final = 6
_BY_USER: Final = "by/user:"
# The filters that this method shares with `event.get_log`, and its own.
_SHARED_KEYS: Final = (
    *("vm", "actor", "address", "since", "until", "type", "category", "outcome", "action"),
    *("after", "before", "limit"),
)
_OWN_KEYS: Final = ("search", "object", "user", "routine", "show")
_SHOWN: Final = ("actions", "steps", "events")


async def search_log(
    audit: AuditLog, filters: Mapping[str, str], scope: AuditScope | None = None
) -> list[Entry]:
    """Return the rows that match `filters`, newest first, and a last row of the kind `end`.

    Raises:
        InvalidValue: a key is unknown, or a value is invalid.
        OperationNotAllowed: a filter needs the audit index, which is unavailable or incomplete. Or
            the matching actions have too many events.
    """
    for key in filters.keys() - {*_SHARED_KEYS, *_OWN_KEYS}:
        raise InvalidValue(key, f"unknown key; valid keys: {', '.join(_OWN_KEYS + _SHARED_KEYS)}")
    if (show := filters.get("show") or _SHOWN[0]) not in _SHOWN:
        raise InvalidValue("show", f"{truncate(show)} (must be one of {', '.join(_SHOWN)})")
    if len(wanted := words.words_of(filters.get("search", ""))) > WORDS_MAX:
        raise InvalidValue("search", f"{len(wanted)} words (at most {WORDS_MAX} are allowed)")
    if filters.get("search", "").strip() and not wanted:
        raise InvalidValue("search", f"{truncate(filters['search'])} (it has no letter or digit)")
    shared = {key: filters[key] for key in _SHARED_KEYS if filters.get(key)}
    query, _ = parse_filters(shared | {"bookkeeping": str(show == "events").lower()})
    query = replace(query, before_sequence=query.before_sequence or SEQUENCE_MAX)
    search = _Search(audit, scope, replace(query, among=scope and scope.refs), wanted, show)
    try:
        await search.prepare(filters)
        return await search.rows()
    except AuditIndexError as error:
        raise index_unavailable(error) from error


async def headlines_of(
    audit: AuditLog, actions: list[str], scope: AuditScope | None
) -> dict[str, Entry]:
    """Return the headline of each action whose start is visible. A failure takes precedence."""
    main = await _read_actions(audit, actions, [MAIN_KEY], scope)
    return {key: _headlines(x)[0][-1] for key, x in main.items() if _has_start(x)}


async def log_users(audit: AuditLog) -> str:
    """Return the names of the users in the audit log, one per line; none without the index."""
    try:
        await audit.vm_keys("")
        keys = await audit.feed.read(partial(audit.feed.index.keys_from, _BY_USER, USERS_MAX))
    except (OperationNotAllowed, OSError) as error:  # `search_log` tells the user the same reason.
        log.info("audit.users_unavailable", why=str(error))
        return ""
    return "\n".join(key.removeprefix(_BY_USER) for key in keys)


@dataclass(slots=True)
class _Search:
    """One call.

    Attributes:
        keys: the groups of index keys that the filters require.
        scope_keys: the group that finds the events in a scoped user's scope.
        index_problem: why the audit index cannot be used, or "".
        before: the sequence number below which the log has not been examined, or 0 at its start.
    """

    audit: AuditLog
    scope: AuditScope | None
    query: AuditQuery
    wanted: list[str]
    show: str
    keys: list[Sequence[str]] = field(default_factory=list)
    scope_keys: Sequence[str] = ()
    index_problem: str = ""
    collapses: bool = False
    is_cut_short: bool = False
    before: int = 0

    async def prepare(self, filters: Mapping[str, str]) -> None:
        """Look up the index keys for the filters. Without the index, only some filters work."""
        feed, index = self.audit.feed, self.audit.feed.index
        self.keys += parse_keys(filters)
        try:
            self.keys += await self.audit.vm_keys(filters.get("vm", ""))
        except OperationNotAllowed as error:
            if self.keys or any(map(filters.get, ("vm", "search", "object", "user"))):
                raise
            self.index_problem = error.description[1]
            return
        if self.scope:  # Unlike the log replica, the index relates the end of a task to its VM.
            own = await feed.read(partial(index.scope_keys, frozenset(self.scope.refs)))
            self.scope_keys = [*sorted(own), f"by/{self.scope.user}"]
            self.keys.append(self.scope_keys)
            self.query = replace(self.query, among=None)
        if user := filters.get("user"):
            self.keys.append([_BY_USER + user])
        if name := filters.get("object", "").strip():
            is_visible = self.scope.is_visible if self.scope else lambda _ref: True
            found = await feed.read(partial(index.object_keys, name, is_visible))
            if len(found) > LIST_VALUES_MAX:
                raise InvalidValue(
                    "object", f"{truncate(name)} ({len(found)} objects; give a UUID)"
                )
            self.keys.append(found)
        for word in () if self.scope else self.wanted:
            found = await feed.read(partial(index.keys_from, f"word/{word}", LIST_VALUES_MAX + 1))
            self.keys += [found] if len(found) <= LIST_VALUES_MAX else []
        routine = filters.get("routine")
        self.keys += [[ROUTINE_KEY]] if routine == "only" else []
        is_selective = self.wanted or any(map(filters.get, ("category", "outcome", "action")))
        self.collapses = not (is_selective or self.show == "events" or routine in {"true", "only"})
        if self.query.since_us or self.query.until_us:
            bounds = partial(index.bounds, self.query.since_us, self.query.until_us)
            after, before = await feed.read(bounds)
            self.query = replace(
                self.query,
                after_sequence=max(after, self.query.after_sequence),
                before_sequence=min(before, self.query.before_sequence),
            )

    async def rows(self) -> list[Entry]:
        """Return the result of the call."""
        groups = await self._matches()
        if self.show == "events":
            rows = [each | {"row": Row.EVENT} for found in groups.values() for each in found]
        else:
            main = await self._main_events([*groups])
            ordered = sorted(groups, key=int, reverse=True)
            rows = [x for key in ordered for x in self._rows_of(main.get(key, []), groups[key])]
        if self.collapses:
            rows = await self._with_routine(rows)
        end = {"row": Row.END, "before": str(self.before or ""), "note": self.index_problem}
        return [*rows, end | {"is_cut_short": str(self.is_cut_short).lower()}]

    async def _matches(self) -> dict[str, list[Entry]]:
        """Return the newest matching events, newest first, of at most `limit` actions or events."""
        query, groups, keys = self.query, dict[str, list[Entry]](), [*self.keys]
        is_filtered = keys or self.wanted or query.actor or query.address or query.event_type
        if self.show == "actions" and not (is_filtered or self.scope or self.index_problem):
            keys.append([MAIN_KEY])  # One action can have thousands of steps.
        keys += [[NOTABLE_KEY]] if self.collapses else []
        self.before, left = query.before_sequence, EVENTS_READ_MAX
        while self.before and not self.is_cut_short:
            count = min(left, 2 * query.limit + 1)
            page = replace(query, before_sequence=self.before, limit=count)
            entries, self.before, self.is_cut_short = await self._read(page, keys)
            for entry in (x for x in reversed(entries) if words.matches(x, self.wanted)):
                key = entry["sequence" if self.show == "events" else "action"]
                if key not in groups and len(groups) == query.limit:
                    self.before, self.is_cut_short = int(entry["sequence"]) + 1, False
                    return groups
                groups.setdefault(key, []).append(entry)
            left -= count
            self.is_cut_short |= bool(self.before and not left)
        return groups

    async def _read(self, query: AuditQuery, keys: Keys) -> tuple[list[Entry], int, bool]:
        """Return a page of visible entries, where to continue, and whether the index gave up."""
        rows, stopped_at = await self.audit.feed.search_within(query, keys, INDEX_PAGES_MAX)
        entries = await self.audit.visible_entries(rows, self.scope)
        if rows and len(rows) == query.limit:
            return entries, rows[0].sequence, False
        return entries, stopped_at, bool(stopped_at)

    async def _main_events(self, actions: list[str]) -> dict[str, list[Entry]]:
        """Return the start and the results of each action, oldest first.

        If the start is hidden from a scoped user, the results are the visible backups or tasks.
        """
        if self.index_problem:
            return {}
        main = await _read_actions(self.audit, actions, [MAIN_KEY], self.scope)
        hidden = [x for x in actions if self.scope and not _has_start(main.get(x, []))]
        for key, steps in (
            await _read_actions(self.audit, hidden, self.scope_keys, self.scope)
        ).items():
            results = main.get(key, [])
            if all(x["outcome"] == Outcome.FAILURE for x in results):
                ends = [x for x in steps if x["type"] in {"TaskSucceeded", "TaskFailed"}]
                results = [*filter(_is_backup_result, steps)] or ends
            main[key] = [steps[0], *(x | {"part": Part.RESULT} for x in results)]
        return main

    def _rows_of(self, main: list[Entry], found: list[Entry]) -> list[Entry]:
        """Return an action's headlines, and then its matching steps.

        The steps are left out unless they were requested, or only they match.
        """
        sequences = sorted({int(x["sequence"]) for x in (*main, *found)})
        rows, stated = _headlines(main or found[-1:])
        shown = {rows[0]["sequence"], *stated}
        if self.wanted:
            is_explained = any(words.matches(row, self.wanted) for row in rows)
        else:
            is_explained = not shown.isdisjoint(x["sequence"] for x in found)
        rows = [x | {"last": str(sequences[-1])} for x in rows]
        if self.show == "steps" or not is_explained:
            steps = (
                x for x in reversed(found) if stated != {x["sequence"]} or x["part"] == Part.RESULT
            )
            rows += (x | {"row": Row.STEP, "detail": ""} for x in steps)
        return [rows[0] | {"sequences": " ".join(map(str, sequences))}, *rows[1:]]

    async def _with_routine(self, rows: list[Entry]) -> list[Entry]:
        """Insert one row for the routine actions in each gap between the other actions."""
        after = max(self.query.after_sequence, self.before - 1)
        query = replace(self.query, after_sequence=after, limit=ROUTINE_COUNTED_MAX)
        found, stopped_at = await self.audit.feed.search_within(
            query, [[ROUTINE_KEY], *self.keys], INDEX_PAGES_MAX
        )
        starts = [row.sequence for row in found]
        uncounted_below = starts[0] if len(starts) == ROUTINE_COUNTED_MAX else stopped_at

        def gap(low: int, high: int) -> list[Entry]:
            count = bisect_left(starts, high) - bisect_left(starts, low + 1)
            is_complete = max(low, after) + 1 >= min(high, uncounted_below)
            limits = {"after": str(max(low, after)), "before": str(high)}
            counted = {"count": str(count), "is_complete": str(is_complete).lower()}
            return [{"row": Row.ROUTINE, **limits, **counted}] if count or not is_complete else []

        merged, high = list[Entry](), self.query.before_sequence
        for row in rows:
            if row["row"] == Row.ACTION and int(row["action"]) < high:
                merged += gap(int(row["action"]), high)
                high = int(row["action"])
            merged.append(row)
        return merged + gap(after, high)


async def _read_actions(
    audit: AuditLog, actions: list[str], keys: Sequence[str], scope: AuditScope | None
) -> dict[str, list[Entry]]:
    """Return the visible events of each action that have one of `keys`, oldest first.

    Raises:
        OperationNotAllowed: there are too many. A part of them could hide an action's failure.
    """
    found, left = dict[str, list[Entry]](), ACTION_EVENTS_READ_MAX
    for batch in batched(actions, LIST_VALUES_MAX, strict=False):
        query = AuditQuery(after_sequence=min(map(int, batch)) - 1, limit=AUDIT_ROWS_MAX)
        while True:
            rows = await audit.feed.search(query, [[f"action/{x}" for x in batch], keys])
            if (left := left - len(rows)) < 0:
                raise OperationNotAllowed(
                    f"these {len(actions)} actions have more than {ACTION_EVENTS_READ_MAX} "
                    "events; use a lower limit, or list single events"
                )
            for entry in await audit.visible_entries(rows, scope):
                found.setdefault(entry["action"], []).append(entry)
            if len(rows) < query.limit:
                break
            query = replace(query, after_sequence=rows[-1].sequence)
    return found


def _is_backup_result(entry: Entry) -> bool:
    return (
        entry["type"] == "AlertRaised" and json.loads(entry["detail"]).get("name") in RESULT_ALERTS
    )


def _has_start(main: list[Entry]) -> bool:
    return any(x["part"] == Part.START for x in main)


def _headlines(main: list[Entry]) -> tuple[list[Entry], set[str]]:
    """Return an action's headlines, and the sequence numbers of the events that they state.

    One headline lists what was done, and each distinct failure has another one.
    """
    start = main[0]
    results = [x for x in main if x["part"] == Part.RESULT]
    starts = [x for x in main if x["part"] == Part.START] or [start]
    # A result replaces a single start, and the requests among the changes of an edit.
    changes = [x for x in starts if len(starts) > 1 and x["outcome"] != Outcome.REQUESTED]
    distinct = {x["message"]: x for x in ([*changes, *results] if results else starts)}.values()
    stated = [x for x in distinct if x["outcome"] == Outcome.FAILURE]
    texts = [{key: x[key] for key in ("type", "message", "text", "outcome")} for x in stated]
    if done := [x for x in distinct if x["outcome"] != Outcome.FAILURE]:
        listed, rest = done[:CHANGES_LISTED_MAX], len(done) - CHANGES_LISTED_MAX
        message = "; ".join(x["message"] for x in listed) + f"; and {rest} more" * (rest > 0)
        texts.insert(
            0, {key: done[0][key] for key in ("type", "text", "outcome")} | {"message": message}
        )
        stated += listed
    headline = start | {"row": Row.ACTION, "detail": "", "requester": requester_of(start)}
    # An object that the action creates is unknown to its start.
    for result in results[:1]:
        if result["type"] == "VmCreated" or start["object_class"] in {"", "pool"}:
            headline |= {key: x for key, x in result.items() if key.startswith(("object_", "vm_"))}
    return [headline | text for text in texts], {x["sequence"] for x in stated}
