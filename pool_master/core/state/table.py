"""A dict of records with copy-on-write forks, which avoids long pauses when it grows.

Forks let the writer decide a whole batch of commands against the state that they would produce, and
then merge or discard that state, depending on whether the log accepts the batch. Other code uses
forks to try changes without copying the pool. Records are immutable, so forks share them. Only
`merge` writes a fork's changes to its base.

A fork also serves as a view of the past: if it saves each entry with `preserve` before the base
changes it, the fork's content stays the same (`Pool.view`).

Iteration is in insertion order, in forks too, so that the same log gives the same order on every
master.

When a dict is full, Python copies all of it. With 200,000 entries, that blocks the master for 30
ms. A table with more than UNSPLIT_ENTRIES_MAX entries is therefore split: its dict retains the
existing entries, and new entries go to many small dicts and lists.
"""

from collections.abc import (
    Collection,
    ItemsView,
    Iterable,
    Iterator,
    Mapping,
    MutableMapping,
    ValuesView,
)
from itertools import chain, filterfalse
from typing import Any, Final, TypeVar, cast

from msgspec import Struct

K = TypeVar("K")
V = TypeVar("V")
T = TypeVar("T")

_DELETED: Final = object()
_RAISE: Final[Any] = object()
# A write to a table: the table's name, the key, and whether the key was inserted.
Change = tuple[str, Any, bool]

UNSPLIT_ENTRIES_MAX: Final = 40_000  # A single dict is faster, and copied in 2 ms at this size.
PART_ENTRIES_MAX: Final = 1_024  # entries in one of the lists that keep a split table's order
_SHARDS: Final = 256
_SHARD_MASK: Final = _SHARDS - 1  # the bits of a key's hash that select its shard
_SWEEP_PARTS_MAX: Final = 3  # parts that are compacted each time a new part is added


class _Entry(Struct, gc=False):
    key: Any
    value: Any  # _DELETED after the entry was deleted


class Table(dict[K, V]):
    """An insertion-ordered dict of records that can be forked, and split when it grows large."""

    __slots__ = ("_length", "_parts", "_shards", "_swept", "log", "name")

    # These hold the entries added after a split. `_shards` finds an entry by key. `_parts` lists
    # the entries in insertion order, including deleted ones until they are swept. `_swept` is the
    # index of the next part to sweep.
    _shards: tuple[dict[K, _Entry], ...]
    _parts: list[list[_Entry]]
    _swept: int
    _length: int

    # The methods of dict would not log their writes.
    setdefault = MutableMapping.setdefault
    update = MutableMapping.update
    popitem = MutableMapping.popitem
    clear = MutableMapping.clear

    def __init__(self, entries: Iterable[tuple[K, V]] | Mapping[K, V] = ()) -> None:
        super().__init__(entries)
        # The pool's cache sets these, and every write is then appended to the log.
        self.name = ""
        self.log: list[Change] | None = None

    def __setitem__(self, key: K, value: V) -> None:
        if self.log is not None:
            self.log.append((self.name, key, key not in self))
        _first_set(self, key, value)

    def __delitem__(self, key: K) -> None:
        self.pop(key)

    def pop(self, key: K, default: T = _RAISE) -> V | T:
        """Remove the key and return its value, or the default.

        Raises KeyError if the key is missing and no default is given.
        """
        if key in self:
            if self.log is not None:
                self.log.append((self.name, key, False))
            return self._take(key)
        if default is _RAISE:
            raise KeyError(key)
        return default

    def _take(self, key: K) -> V:
        return _first_pop(self, key)

    def fork(self) -> Fork[K, V]:
        """Return a copy-on-write fork in constant time. The table must not change meanwhile."""
        return Fork(self)

    @property
    def is_too_large(self) -> bool:
        """Whether the table is still a single dict and needs to be split."""
        return type(self) is Table and len(self) > UNSPLIT_ENTRIES_MAX

    def split(self) -> None:
        """Turn this table into a `SplitTable` in place, because forks refer to this object."""
        self.__class__ = SplitTable  # The same slots with different methods.
        self._shards = tuple({} for _ in range(_SHARDS))
        self._parts, self._swept, self._length = [[]], 0, 0


# Direct access to a split table's original dict, which holds the entries from before the split.
_first_get: Final = dict.get
_first_has: Final = dict.__contains__
_first_set: Final = dict.__setitem__
_first_pop: Final = dict.pop
_first_len: Final = dict.__len__


class SplitTable(Table[K, V]):
    """A table after `split`. No change moves more than a few thousand entries, whatever its size."""

    __slots__ = ()

    # The methods of dict would see only the entries from before the split.
    keys = MutableMapping.keys  # type: ignore[assignment]
    __eq__ = MutableMapping.__eq__
    __hash__ = None  # type: ignore[assignment]

    def __getitem__(self, key: K) -> Any:
        value = _first_get(self, key, _DELETED)
        return self._shards[hash(key) & _SHARD_MASK][key].value if value is _DELETED else value

    def get(self, key: K, default: Any = None) -> Any:
        """Return the value of the key, or the default."""
        value = _first_get(self, key, _DELETED)
        if value is not _DELETED:
            return value
        entry = self._shards[hash(key) & _SHARD_MASK].get(key)
        return default if entry is None else entry.value

    def __contains__(self, key: object) -> bool:
        return key in self._shards[hash(key) & _SHARD_MASK] or _first_has(self, key)

    def __setitem__(self, key: K, value: V) -> None:
        if self.log is not None:
            self.log.append((self.name, key, key not in self))
        if _first_has(self, key):
            _first_set(self, key, value)
            return
        shard = self._shards[hash(key) & _SHARD_MASK]
        entry = shard.get(key)
        if entry is not None:
            entry.value = value
            return
        shard[key] = entry = _Entry(key, value)
        last = self._parts[-1]
        last.append(entry)
        self._length += 1
        if len(last) >= PART_ENTRIES_MAX:
            self._sweep()
            self._parts.append([])

    def _take(self, key: K) -> Any:
        value = _first_pop(self, key, _DELETED)
        if value is not _DELETED:
            return value
        entry = self._shards[hash(key) & _SHARD_MASK].pop(key)
        self._length -= 1
        value, entry.value = entry.value, _DELETED
        return value

    def _sweep(self) -> None:
        """Remove deleted entries from the next few parts, and join small neighboring parts."""
        parts = self._parts
        for _ in range(_SWEEP_PARTS_MAX):
            at = self._swept = self._swept % len(parts)
            left = _live_entries(parts[at])
            if at and len(parts[at - 1]) + len(left) <= PART_ENTRIES_MAX:
                parts[at - 1] += left
                del parts[at]
            else:
                # Reuse the list, because the garbage collector would scan all entries of a new one
                # again.
                parts[at][:] = left
                self._swept += 1

    def __len__(self) -> int:
        return _first_len(self) + self._length

    def __iter__(self) -> Iterator[K]:
        later = ([e.key for e in _live_entries(part)] for part in self._parts)
        return chain(super().__iter__(), chain.from_iterable(later))

    def __reversed__(self) -> Iterator[K]:
        return (key for key, _ in reversed(self.items()))

    def values(self) -> Any:
        """Return a view of the values, in insertion order."""
        return _Values(self)

    def items(self) -> Any:
        """Return a view of the entries, in insertion order."""
        return _Items(self)

    def __repr__(self) -> str:
        return repr(dict(self))


def _live_entries(part: Iterable[_Entry]) -> list[_Entry]:
    return [entry for entry in part if entry.value is not _DELETED]


class _Values(ValuesView[V]):
    __slots__ = ()
    _mapping: SplitTable[Any, V]

    def __iter__(self) -> Iterator[V]:
        table = self._mapping
        later = ([e.value for e in part if e.value is not _DELETED] for part in table._parts)
        return chain(dict.values(table), chain.from_iterable(later))


class _Items(ItemsView[K, V]):
    __slots__ = ()
    _mapping: SplitTable[K, V]

    def __iter__(self) -> Iterator[tuple[K, V]]:
        table = self._mapping
        later = ([(e.key, e.value) for e in _live_entries(part)] for part in table._parts)
        return chain(dict.items(table), chain.from_iterable(later))

    def __reversed__(self) -> Iterator[tuple[K, V]]:
        for part in reversed(self._mapping._parts):
            for entry in reversed(part):
                if entry.value is not _DELETED:
                    yield entry.key, entry.value
        yield from reversed(dict.items(self._mapping))


class Fork[K, V](MutableMapping[K, V]):
    """A copy-on-write fork of a table, which stores only its changes.

    The base must not change, except for the keys that were passed to `preserve`.
    """

    __slots__ = ("_base", "_changes", "_length", "_reinserted", "log", "name")

    def __init__(self, base: dict[K, V]) -> None:
        self._base = base
        self._changes: dict[K, object] = {}
        self._length = len(base)
        self._reinserted: dict[K, None] = {}  # Keys of the base that were deleted and set again.
        self.name = ""
        self.log: list[Change] | None = None  # As in `Table`.

    def fork(self) -> Fork[K, V]:
        """Return an independent fork of the same base, with a copy of this fork's changes."""
        twin: Fork[K, V] = Fork(self._base)
        twin._changes = dict(self._changes)
        twin._length = self._length
        twin._reinserted = dict(self._reinserted)
        return twin

    def changed_keys(self) -> Collection[K]:
        """Return the keys that `merge` would write, or that were passed to `preserve`."""
        return self._changes.keys()

    def log_differences(self) -> None:
        """Log each entry that differs from the base as a write, in the order of iteration."""
        assert self.log is not None
        base, moved = self._base, self._reinserted
        self.log += ((self.name, x, x in moved or x not in base) for x in self._changes)

    def preserve(self, keys: Iterable[K]) -> None:
        """Save the entries of these keys, or their absence, because the base is about to change."""
        base, changes = self._base, self._changes
        for key in keys:
            if key not in changes:
                changes[key] = base.get(key, _DELETED)

    def merge(self) -> None:
        """Write the changes to the base, keeping the fork's order. The fork must not be used afterwards."""
        base = self._base
        for key, value in self._changes.items():
            if value is _DELETED or key in self._reinserted:
                base.pop(key, None)
            if value is not _DELETED:
                base[key] = cast("V", value)

    def __getitem__(self, key: K) -> V:
        value = self._changes.get(key, None)
        if value is None:
            return self._base[key]
        if value is _DELETED:
            raise KeyError(key)
        return cast("V", value)

    def get(self, key: K, default: Any = None) -> Any:
        """Return the value of the key, or the default. This is faster than `MutableMapping.get`."""
        value = self._changes.get(key)
        if value is None:
            return self._base.get(key, default)
        return default if value is _DELETED else value

    def __setitem__(self, key: K, value: V) -> None:
        is_new = key not in self
        if self.log is not None:
            self.log.append((self.name, key, is_new))
        if is_new:
            self._length += 1
            if self._changes.pop(key, None) is _DELETED:
                # As in a dict, a key that was deleted and set again comes last.
                self._reinserted[key] = None
        self._changes[key] = value

    def __delitem__(self, key: K) -> None:
        if key not in self:
            raise KeyError(key)
        if self.log is not None:
            self.log.append((self.name, key, False))
        self._length -= 1
        self._changes.pop(key, None)
        if key in self._base:
            self._changes[key] = _DELETED

    def __contains__(self, key: object) -> bool:
        value = self._changes.get(cast("K", key), None)
        return key in self._base if value is None else value is not _DELETED

    def __iter__(self) -> Iterator[K]:
        return self._merged_keys() if self._changes else iter(self._base)

    def _merged_keys(self) -> Iterator[K]:
        base, changes, reinserted = self._base, self._changes, self._reinserted
        absent = {key for key, value in changes.items() if value is _DELETED or key in reinserted}
        added = [
            key
            for key, value in changes.items()
            if (key not in base or key in reinserted) and value is not _DELETED
        ]
        return chain(filterfalse(absent.__contains__, base), added)

    def __len__(self) -> int:
        return self._length


Records = Table[K, V] | Fork[K, V]  # the type of a Pool's tables
