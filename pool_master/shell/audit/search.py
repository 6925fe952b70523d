"""Executes `event.search_log`, whose rows both the web UI and `vmpool audit` show.

The audit index finds the events that match, newest first. Their actions become the rows, each with
the same headline under every filter. One call reads a limited number of events and index pages, and
its last row says where to continue, and whether that limit has ended it.

A scoped user's search does not use the indexed words, which include the names of hidden objects. It
compares the text that this user sees.
"""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import batched
from typing import Final

import structlog

from pool_master.shell.audit import words
from pool_master.shell.audit.categories import Part
from pool_master.shell.audit.filters import LIST_VALUES_MAX, Keys, parse_filters, parse_keys
from pool_master.shell.audit.index import (
    MAIN_KEY,
    NOTABLE_KEY,
    ROUTINE_KEY,
    SEQUENCE_MAX,
    AuditIndexError,
)
from pool_master.shell.audit.queries import AuditLog, AuditScope, index_unavailable
from pool_master.shell.log.event_descriptions import truncate
from pool_master.shell.log.replica import AUDIT_ROWS_MAX, AuditQuery
from shared.xenapi.errors import InvalidValue, OperationNotAllowed
from shared.xenapi.log_rows import Row

log = structlog.get_logger(__name__)

type Entry = dict[str, str]

EVENTS_READ_MAX: Final = 1_000
INDEX_PAGES_MAX: Final = 30
ROUTINE_COUNTED_MAX: Final = 2_000
WORDS_MAX: Final = 8
USERS_MAX: Final = 1_000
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
        OperationNotAllowed: a filter needs the audit index, which is unavailable or incomplete.
    """
    for key in filters.keys() - {*_SHARED_KEYS, *_OWN_KEYS}:
        raise InvalidValue(key, f"unknown key; valid keys: {', '.join(_OWN_KEYS + _SHARED_KEYS)}")
    if (show := filters.get("show") or _SHOWN[0]) not in _SHOWN:
        raise InvalidValue("show", f"{truncate(show)} (must be one of {', '.join(_SHOWN)})")
    if len(wanted := words.words_of(filters.get("search", ""))) > WORDS_MAX:
        raise InvalidValue("search", f"{len(wanted)} words (at most {WORDS_MAX} are allowed)")
    shared = {key: filters[key] for key in _SHARED_KEYS if filters.get(key)}
    query, _ = parse_filters(shared | {"bookkeeping": str(show == "events").lower()})
    query = replace(query, before_sequence=query.before_sequence or SEQUENCE_MAX)
    search = _Search(audit, scope, replace(query, among=scope and scope.refs), wanted, show)
    try:
        await search.prepare(filters)
        return await search.rows()
    except AuditIndexError as error:
        raise index_unavailable(error) from error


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
        index_problem: why the audit index cannot be used, or "".
        before: the sequence number below which the log has not been examined, or 0 at its start.
    """

    audit: AuditLog
    scope: AuditScope | None
    query: AuditQuery
    wanted: list[str]
    show: str
    keys: list[Sequence[str]] = field(default_factory=list)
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
        """Return the start and the results of each action, oldest first."""
        main = dict[str, list[Entry]]()
        for batch in () if self.index_problem else batched(actions, LIST_VALUES_MAX, strict=False):
            query = AuditQuery(after_sequence=min(map(int, batch)) - 1, limit=AUDIT_ROWS_MAX)
            keys = [[f"action/{action}" for action in batch], [MAIN_KEY]]
            rows = await self.audit.feed.search(query, keys)
            for entry in await self.audit.visible_entries(rows, self.scope):
                main.setdefault(entry["action"], []).append(entry)
        return main

    def _rows_of(self, main: list[Entry], found: list[Entry]) -> list[Entry]:
        """Return an action's headline for each distinct result, and then its matching steps.

        The steps are left out unless they were requested, or only they match.
        """
        start, last = (main or found[::-1])[0], max(int(x["sequence"]) for x in (*main, *found))
        results = {x["message"]: x for x in main if x["part"] == Part.RESULT}.values()
        headline = start | {"row": Row.ACTION, "detail": "", "last": str(last)}
        fields = ("type", "message", "text", "outcome")
        rows = [headline | {key: x[key] for key in fields} for x in results or [start]]
        shown = {x["sequence"] for x in (start, *results)}
        if self.show == "steps" or shown.isdisjoint(x["sequence"] for x in found):
            steps = (x for x in reversed(found) if results or x["sequence"] != start["sequence"])
            rows += (x | {"row": Row.STEP, "detail": ""} for x in steps)
        sequences = sorted({int(x["sequence"]) for x in (*main, *found)})
        return [x | {"sequences": " ".join(map(str, sequences))} for x in rows[:1]] + rows[1:]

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
