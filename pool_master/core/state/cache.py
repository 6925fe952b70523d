"""The cache of all results that are derived from the pool's tables: indexes and cached functions.

Problem: a decision about one VM must not scan all VMs or disks, and a manual list of the events
that invalidate each result would become outdated with every new event or rule.

Mechanism (docs/design/event-log.md#the-cache): the tables log the keys that are written. A cached
function reads the pool through a `Reader`, which records its sources: rows, whole tables, keys of
indexes, and other cached results. A write marks the readers of its row as dirty. The next read
recomputes the dirty results that it depends on, and marks their readers only if the value has
changed.

A fork has its own cache on top of its base's. It stores only the results that depend on a source
that differs in the fork, and adds all others to the base.

Safety: a function can read the pool only through its `Reader`, so no source is missed. Noting a
write computes nothing, so it cannot fail (I19). A result never depends on the content of the cache (I44).

The declarations are in `derived.py`.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple, cast

from msgspec import Struct

from pool_master.core.state.table import Change, Fork, Records

# The cache is emptied at this size, in case a function is called with ever new arguments.
RESULTS_MAX: Final = 500_000
# After each commit, a view's cache is rebuilt from the rows that differ, in about 5 µs per row.
VIEW_ROWS_MAX: Final = 10_000
# `refresh_inputs` repeats its work this often for results that become dirty meanwhile.
REFRESH_PASSES_MAX: Final = 10
# Two sources that stand for a whole table: its keys with their order, and all its rows.
_KEYS: Final = object()
_ROWS: Final = object()

Function = Callable[..., Any]
# A table's name with a key, an index with a key, or a cached function with its arguments.
Source = tuple[Any, Any]
Sources = dict[Source, None]


class ViewOutdated(Exception):
    """More than VIEW_ROWS_MAX rows have changed since a view was opened.

    This is not a XenAPI error, because a rule could mistake that for the refusal of an operation.
    """


class IndexRule(NamedTuple):
    """The definition of an index; see `derived.Index`."""

    table: str
    key_of: Callable[..., Any]
    weight_of: Callable[[Any], int] | None = None
    link: str = ""


class _Result(NamedTuple):
    value: Any
    sources: Sources


class _Member(Struct, gc=False):
    key: Hashable
    position: int
    weight: int


class _IndexState:
    """The content of an index. In a fork, it holds only the differences from `base`."""

    def __init__(self, base: _IndexState | None) -> None:
        self.base = base
        self.members: dict[Any, _Member | None] = {}
        self.groups: dict[Hashable, dict[Any, int]] = {}  # The position of each row, by key.
        self.totals: dict[Hashable, int] = {}
        self.shared: dict[Hashable, None] = {}  # The keys in `groups` that have several rows.
        self.pending: dict[Any, None] = {}  # The rows that were written since the last read.

    def copy(self) -> _IndexState:
        twin = _IndexState(self.base)
        twin.members, twin.totals = dict(self.members), dict(self.totals)
        twin.groups = {key: dict(group) for key, group in self.groups.items()}
        twin.pending, twin.shared = dict(self.pending), dict(self.shared)
        return twin

    def note_write(self, row: Any, *, is_gone: bool) -> None:
        if is_gone and self.base is None and row not in self.members:
            self.pending.pop(row, None)  # This limits the size, even if the index is never read.
        else:
            self.pending[row] = None

    def member(self, row: Any) -> _Member | None:
        if self.base is None or row in self.members:
            return self.members.get(row)
        return self.base.member(row)

    def holder_of(self, key: Hashable) -> _IndexState:
        return self if self.base is None or key in self.groups else self.base

    def move(self, row: Any, old: _Member | None, new: _Member | None) -> None:
        for member, sign in ((old, -1), (new, 1)):
            if member is None:
                continue
            key, holder = member.key, self.holder_of(member.key)
            if key not in self.groups:
                self.groups[key] = dict(holder.groups.get(key, {}))
            self.totals[key] = holder.totals.get(key, 0) + sign * member.weight
            if sign > 0:
                self.groups[key][row] = member.position
            else:
                del self.groups[key][row]
                if self.base is None and not self.groups[key]:
                    del self.groups[key], self.totals[key]
            if len(self.groups.get(key, ())) > 1:
                self.shared[key] = None
            else:
                self.shared.pop(key, None)
        self.members[row] = new
        if new is None and self.base is None:
            del self.members[row]


class Cache:
    """The indexes and cached results of one pool, or of one fork.

    `make_pool` returns the object that a cached function receives in place of the pool.
    """

    def __init__(
        self, tables: Mapping[str, Records[Any, Any]], make_pool: Callable[[Reader], Any]
    ) -> None:
        self.tables, self.make_pool = tables, make_pool
        self._changes: list[Change] = []
        self._is_watching = False
        self._generation = 0  # Increases whenever the tables have changed.
        self._version = 0  # Increases whenever a result is stored.
        self._clear()

    def _clear(self) -> None:
        self._results: dict[Source, _Result | None] = {}  # None hides a result of the base.
        self._readers: dict[Source, Sources] = {}
        self._dirty: dict[Function, Sources] = {}
        # The functions and indexes that each function has ever read, and the functions for which
        # all of those are up to date.
        self._inputs: dict[Function, dict[Function | IndexRule, None]] = {}
        self._refreshed: dict[Function, None] = {}
        self._indexes: dict[str, dict[IndexRule, _IndexState]] = {}
        self._link_rules: dict[IndexRule, None] = {}  # The indexes that read a reverse link.
        self._positions: dict[str, dict[Any, int]] = {}  # Numbers that sort rows like their table.
        self._last_position = 0
        # For a fork: its base, the base's state when last seen, and the sources that differ.
        self._base: Cache | None = None
        self._base_generation = self._base_version = 0
        self._different: Sources = {}

    def fork(self, tables: Mapping[str, Records[Any, Any]]) -> Cache:
        """Return the cache for forks of this cache's tables."""
        self._begin_read()
        twin = Cache(tables, self.make_pool)
        twin._watch()
        twin._attach(self._base or self)
        if self._base is not None:
            twin._base_version, twin._different = self._base_version, dict(self._different)
            twin._results = dict(self._results)
            twin._readers = {source: dict(x) for source, x in self._readers.items()}
            twin._dirty = {function: dict(x) for function, x in self._dirty.items()}
            twin._indexes = {
                table: {rule: index.copy() for rule, index in rules.items()}
                for table, rules in self._indexes.items()
            }
            twin._link_rules, twin._last_position = dict(self._link_rules), self._last_position
            twin._positions = {table: dict(x) for table, x in self._positions.items()}
        return twin

    def _attach(self, base: Cache) -> None:
        self._base, self._base_generation = base, base._generation
        self._inputs, self._last_position = base._inputs, base._last_position

    def call(self, function: Function, arguments: tuple[Any, ...]) -> Any:
        """Return the function's result for these arguments, and compute it only if necessary."""
        self._begin_read()
        self._refresh(function)
        call = (function, arguments)
        result = self._clean_result(call)
        return self._compute(call) if result is None else result.value

    def refresh_inputs(self, function: Function) -> Iterator[None]:
        """Recompute the dirty results that the function reads, and yield after each.

        The next `call` would do all of this in one step. The tables may change between the steps.
        """
        for each in list(self._inputs.get(function, ())):
            if isinstance(each, IndexRule):
                continue
            yield from self.refresh_inputs(each)
            for _ in range(REFRESH_PASSES_MAX):
                self._begin_read()
                self._refresh(each)
                if not self._dirty.get(each):
                    break
                for call in list(self._dirty[each]):
                    self._recompute(call)
                    yield
                    self._begin_read()
                    self._refresh(each)

    def rows(self, rule: IndexRule, key: Hashable) -> list[Any]:
        """Return the table keys of the rows that have this key in the index, in the table's order."""
        self._begin_read()
        group = self._index(rule).holder_of(key).groups.get(key)
        return sorted(group, key=group.__getitem__) if group else []

    def keys(self, rule: IndexRule) -> list[Any]:
        """Return the keys of an index, sorted."""
        self._begin_read()
        index = self._index(rule)
        groups = index.groups if index.base is None else index.base.groups | index.groups
        return sorted(cast("Any", key) for key, group in groups.items() if group)

    def shared_keys(self, rule: IndexRule) -> list[Any]:
        """Return the keys that several rows of an index have, sorted."""
        self._begin_read()
        index = self._index(rule)
        inherited = (x for x in index.base.shared if x not in index.groups) if index.base else ()
        return sorted(cast("Any", key) for key in (*index.shared, *inherited))

    def total(self, rule: IndexRule, key: Hashable) -> int:
        """Return the total weight of the rows that have this key in the index."""
        self._begin_read()
        return self._index(rule).holder_of(key).totals.get(key, 0)

    def note_changes(self) -> None:
        """Mark everything that depends on the rows that were written. This computes no result."""
        if not self._changes:
            return
        self._generation += 1
        if self._base is None and len(self._results) > RESULTS_MAX:
            self._clear()
        for name, row, is_new in self._changes:
            is_gone = row not in self.tables[name]
            self._note_position(name, row, is_new=is_new, is_gone=is_gone)
            for index in self._indexes.get(name, {}).values():
                index.note_write(row, is_gone=is_gone)
            for rule in self._link_rules if name == "links" else ():
                if row[0] == rule.link:
                    is_owner_gone = row[1] not in self.tables[rule.table]
                    self._indexes[rule.table][rule].note_write(row[1], is_gone=is_owner_gone)
            if is_gone and self._base is None:
                for reader in list(self._readers.get((name, row), ())):
                    if row in reader[1]:  # The result is about the deleted object.
                        self._discard(reader)
            self._invalidate((name, row))
            self._invalidate((name, _ROWS))
            if is_new or is_gone:
                self._invalidate((name, _KEYS))
        self._changes.clear()
        self._refreshed.clear()

    def stale_entries(self) -> Iterator[str]:
        """Name each result and index that differs from a computation from scratch (I44)."""
        self._begin_read()
        fresh, base = Cache(self.tables, self.make_pool), self._base or self
        fresh._is_watching = True  # The tables must keep reporting to this cache.
        for rule in [rule for rules in base._indexes.values() for rule in rules]:
            if self._content(rule) != fresh._content(rule):
                yield f"the index of {rule.table} by {rule.key_of!r}"
        for call in [*self._results]:
            self._refresh(call[0])
            if (result := self._clean_result(call)) and result.value != fresh.call(*call):
                yield f"{call[0].__name__}{call[1]}"

    def _content(self, rule: IndexRule) -> dict[Hashable, object]:
        index = self._index(rule)
        keys = (*index.groups, *(index.base.groups if index.base else ()))
        return {x: (rows, self.total(rule, x)) for x in keys if (rows := self.rows(rule, x))}

    def _watch(self) -> None:
        self._is_watching = True
        for name, table in self.tables.items():
            table.name, table.log = name, self._changes

    def _begin_read(self) -> None:
        if not self._is_watching:
            self._watch()
        if (base := self._base) is not None and (
            base._changes or base._generation != self._base_generation
        ):
            # This is a view, whose tables have preserved the rows that have changed in the base.
            tables = cast("Iterable[Fork[Any, Any]]", self.tables.values())
            if sum(len(table.changed_keys()) for table in tables) > VIEW_ROWS_MAX:
                raise ViewOutdated("the pool has changed too much during this read")
            base.note_changes()
            self._clear()
            self._attach(base)
            for table in tables:
                table.log_differences()
        if self._changes:
            self.note_changes()

    def _invalidate(self, source: Source) -> None:
        """Mark the readers of a changed source as dirty."""
        if self._base is not None:
            self._different[source] = None
            self._mark_base_readers(self._base, source)
        for reader in self._readers.get(source, ()):
            self._mark(reader)

    def _mark_base_readers(self, base: Cache, source: Source) -> None:
        for reader in base._readers.get(source, ()):
            if reader not in self._results:
                self._mark(reader)

    def _mark(self, call: Source) -> None:
        self._dirty.setdefault(call[0], {})[call] = None
        self._refreshed.clear()

    def _refresh(self, function: Function) -> None:
        """Update the function's inputs, after which all its outdated results are marked as dirty."""
        if (base := self._base) is not None:
            base._refresh(function)
            if base._version != self._base_version:
                self._base_version = base._version
                self._refreshed.clear()  # The new results may have new inputs.
                for source in self._different:
                    self._mark_base_readers(base, source)
        while function not in self._refreshed:
            self._refreshed[function] = None
            try:
                for each in list(self._inputs.get(function, ())):
                    if isinstance(each, IndexRule):
                        self._index(each)
                    else:
                        self._refresh(each)
                        for call in list(self._dirty.get(each, ())):
                            self._recompute(call)
            except BaseException:
                self._refreshed.clear()  # The next read would otherwise return a stale result.
                raise

    def _recompute(self, call: Source) -> None:
        """Recompute a result that is still dirty if it has readers, and otherwise discard it."""
        if call not in self._dirty.get(call[0], ()):
            return
        if call in self._readers or (self._base is not None and call in self._base._readers):
            # The readers may no longer need this result. If they do, they get the error.
            with suppress(LookupError):
                self._compute(call)
        else:
            self._discard(call)

    def _clean_result(self, call: Source) -> _Result | None:
        if call in self._dirty.get(call[0], ()):
            return None
        if self._base is None or call in self._results:
            return self._results.get(call)
        return self._base._clean_result(call)

    def _compute(self, call: Source, *, caller: Reader | None = None) -> Any:
        reader, is_computed = Reader(self), False
        try:
            value = call[0](self.make_pool(reader), *call[1])
            is_computed = True
        finally:
            self._note_inputs(call[0], reader.sources)
            if not is_computed:
                self._discard(call)
                if caller is not None:  # It may handle the error, which has the same sources.
                    del caller.sources[call]
                    caller.sources.update(reader.sources)
        result, base = _Result(value, reader.sources), self._base
        is_own = call in self._results or call in self._dirty.get(call[0], ())
        if base is None or is_own or not self._different.keys().isdisjoint(reader.sources):
            self._store(call, result)
        else:
            self._base_version += self._base_version == base._version
            base._store(call, result)
        return value

    def _note_inputs(self, function: Function, sources: Iterable[Source]) -> None:
        inputs = self._inputs.setdefault(function, {})
        for owner, _ in sources:
            if type(owner) is not str:
                assert owner is not function, "a cached function must not call itself"
                inputs[owner] = None

    def _store(self, call: Source, result: _Result) -> None:
        is_inherited = self._base is not None and call not in self._results
        old = self._base._clean_result(call) if self._base and is_inherited else None
        old = self._remove(call) or old
        self._results[call] = result
        self._version += 1
        for source in result.sources:
            self._readers.setdefault(source, {})[call] = None
        if old is None or old.value != result.value:
            self._invalidate(call)

    def _discard(self, call: Source) -> None:
        self._remove(call)
        if self._base is not None:
            self._results[call] = None
        self._invalidate(call)

    def _remove(self, call: Source) -> _Result | None:
        self._dirty.get(call[0], {}).pop(call, None)
        old = self._results.pop(call, None)
        for source in old.sources if old else ():
            readers = self._readers[source]
            del readers[call]
            if not readers:
                del self._readers[source]
        return old

    def _index(self, rule: IndexRule) -> _IndexState:
        """Return the index, after building it or updating the rows that were written."""
        indexes = self._indexes.setdefault(rule.table, {})
        if (index := indexes.get(rule)) is None:
            base = self._base
            index = self._build(rule) if base is None else self._inherit(rule, base._index(rule))
            indexes[rule] = index
            if rule.link:
                self._link_rules[rule] = None
        if index.pending:
            for row in index.pending:
                self._update_member(rule, index, row)
            index.pending = {}
        return index

    def _build(self, rule: IndexRule) -> _IndexState:
        index, weight_of = _IndexState(None), rule.weight_of
        groups, totals, positions = index.groups, index.totals, self._positions_in(rule.table)
        for row, record in self.tables[rule.table].items():
            if key := self._key(rule, row, record) if rule.link else rule.key_of(record):
                position, weight = positions[row], weight_of(record) if weight_of else 1
                index.members[row] = _Member(key, position, weight)
                if key not in groups:
                    groups[key], totals[key] = {}, 0
                groups[key][row] = position
                totals[key] += weight
        index.shared = {key: None for key, group in groups.items() if len(group) > 1}
        return index

    def _inherit(self, rule: IndexRule, base: _IndexState) -> _IndexState:
        index = _IndexState(base)
        for name, row in self._different:
            if row is _ROWS or row is _KEYS:
                continue
            if name == rule.table:
                index.pending[row] = None
            elif name == "links" and row[0] == rule.link:
                index.pending[row[1]] = None
        return index

    def _key(self, rule: IndexRule, row: Any, record: Any) -> Any:
        if rule.link:
            return rule.key_of(record, self.tables["links"].get((rule.link, row), ()))
        return rule.key_of(record)

    def _update_member(self, rule: IndexRule, index: _IndexState, row: Any) -> None:
        record, old, new = self.tables[rule.table].get(row), index.member(row), None
        if record is not None and (key := self._key(rule, row, record)):
            weight = rule.weight_of(record) if rule.weight_of else 1
            new = _Member(key, self._position(rule.table, row), weight)
        if old != new:
            index.move(row, old, new)
            for member in filter(None, (old, new)):
                self._invalidate((rule, member.key))
                if len(index.groups.get(member.key, ())) <= (member is new):
                    self._invalidate((rule, _KEYS))

    def _position(self, name: str, row: Any) -> int:
        if self._base is not None:
            return self._positions.get(name, {}).get(row) or self._base._position(name, row)
        return self._positions_in(name)[row]

    def _positions_in(self, name: str) -> dict[Any, int]:
        if name not in self._positions:
            table = self.tables[name]
            self._positions[name] = dict(zip(table, range(-len(table), 0), strict=True))
        return self._positions[name]

    def _note_position(self, name: str, row: Any, *, is_new: bool, is_gone: bool) -> None:
        if is_gone:
            self._positions.get(name, {}).pop(row, None)
        elif is_new and (self._base is not None or name in self._positions):
            self._last_position += 1
            self._positions.setdefault(name, {})[row] = self._last_position


class Reader:
    """The cache as a cached function sees it. It records the sources of one computation."""

    def __init__(self, cache: Cache) -> None:
        self.cache = cache
        self.sources: Sources = {}

    def call(self, function: Function, arguments: tuple[Any, ...]) -> Any:
        """Return the result of another cached function."""
        call = (function, arguments)
        self.sources[call] = None
        self.cache._refresh(function)
        result = self.cache._clean_result(call)
        return self.cache._compute(call, caller=self) if result is None else result.value

    def rows(self, rule: IndexRule, key: Hashable) -> list[Any]:
        """Return `Cache.rows`."""
        self.sources[rule, key] = None
        return self.cache.rows(rule, key)

    def keys(self, rule: IndexRule) -> list[Any]:
        """Return `Cache.keys`."""
        self.sources[rule, _KEYS] = None
        return self.cache.keys(rule)

    def total(self, rule: IndexRule, key: Hashable) -> int:
        """Return `Cache.total`."""
        self.sources[rule, key] = None
        return self.cache.total(rule, key)


class ObservedTable(Mapping[Any, Any]):
    """A table that records each read in a `Reader`."""

    __slots__ = ("_name", "_sources", "_table")

    def __init__(self, reader: Reader, name: str) -> None:
        self._name, self._sources, self._table = name, reader.sources, reader.cache.tables[name]

    def __getitem__(self, key: Any) -> Any:
        self._sources[self._name, key] = None
        return self._table[key]

    def get(self, key: Any, default: Any = None) -> Any:
        """Return the value of the key, or the default."""
        self._sources[self._name, key] = None
        return self._table.get(key, default)

    def __contains__(self, key: object) -> bool:
        self._sources[self._name, key] = None
        return key in self._table

    def __iter__(self) -> Iterator[Any]:
        self._sources[self._name, _KEYS] = None
        return iter(self._table)

    def __len__(self) -> int:
        self._sources[self._name, _KEYS] = None
        return len(self._table)

    def values(self) -> Any:
        """Return the values. The result then depends on every write to the table."""
        self._sources[self._name, _ROWS] = None
        return self._table.values()

    def items(self) -> Any:
        """Return the entries. The result then depends on every write to the table."""
        self._sources[self._name, _ROWS] = None
        return self._table.items()
