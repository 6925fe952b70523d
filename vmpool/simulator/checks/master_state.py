"""Compares the live state of every master with the replayed event log (I4).

A full comparison is expensive, so normally only the changed objects and the small tables are
compared. The full comparison, which includes a savepoint round trip, runs after a master's restart,
periodically, and at the end of a run.

It also compares each master's cached results with a computation from scratch (I44).
"""

from collections.abc import Callable
from dataclasses import dataclass, field, fields
from typing import Any, Final

from pool_master.core.api.classes import CLASS_BY_NAME, RECORD_BUILDERS
from pool_master.core.schema.marshal import record_builder
from pool_master.core.state.pool import TABLE_OF_CLASS, Pool
from pool_master.core.state.savepoint import decode_pool, encode_pool
from vmpool.simulator.world.cluster import MasterNode

# The interval can be long, because differences do not disappear.
FULL_CHECK_INTERVAL_S: Final = 900.0
# A stale result lasts only until one of its sources changes again, so this check is more frequent.
CACHE_CHECK_INTERVAL_RECORDS: Final = 16
SMALL_TABLES: Final = (
    "operations",
    "stale_domains",
    "restarts",
    "residents",
    "links",
)
IGNORED_FIELDS: Final = tuple(each.name for each in fields(Pool) if not each.compare)
_BUILDERS: Final = {name: record_builder(CLASS_BY_NAME[name].fields) for name in TABLE_OF_CLASS}
SCALARS: Final = ("sequence", "time_us", "term", "master", "master_address")


@dataclass(slots=True)
class _VerifiedState:
    """The last verified state of one master, and the objects that have changed since."""

    pool: Pool
    position: int
    fully_checked_at: float
    touched: dict[tuple[str, str], None] = field(default_factory=dict)


class StateChecks:
    """Checks I4 for all masters. `fail(invariant, text)` receives the violations."""

    def __init__(self, clock: Callable[[], float], fail: Callable[[str, str], None]) -> None:
        self._clock = clock
        self._fail = fail
        self._verified: dict[str, _VerifiedState] = {}

    def record_changes(self, touched: list[tuple[str, str]]) -> None:
        """Record the objects, as (class name, reference), that a log record has changed."""
        for seen in self._verified.values():
            seen.touched.update(dict.fromkeys(touched))

    def check(self, node: MasterNode, pool: Pool, position: int, *, full: bool = False) -> None:
        """Compare a master's state with the replayed `pool`, if both are at log `position`.

        Normally only the changed objects and the small tables are compared. Everything is compared
        with `full`, at the first check after the master's start, and at most every
        FULL_CHECK_INTERVAL_S while the log grows.
        """
        if node.position != position or node.pool.sequence != pool.sequence:
            return
        now, verified = self._clock(), self._verified.get(node.name)
        if verified is None or verified.pool is not node.pool:
            self._check_everything(node, pool)
            self._verified[node.name] = _VerifiedState(node.pool, position, now)
            return
        if full or (
            verified.position != position
            and now - verified.fully_checked_at >= FULL_CHECK_INTERVAL_S
        ):
            self._check_everything(node, pool)
            verified.fully_checked_at = now
        elif verified.position != position:
            self._check_changed_objects(node, pool, verified)
            interval = CACHE_CHECK_INTERVAL_RECORDS
            if node.leads and position // interval > verified.position // interval:
                self._check_cache(node)
        verified.position = position
        verified.touched.clear()

    def _check_changed_objects(self, node: MasterNode, pool: Pool, seen: _VerifiedState) -> None:
        wrong = [name for name in SCALARS if getattr(node.pool, name) != getattr(pool, name)]
        wrong += [name for name in SMALL_TABLES if getattr(node.pool, name) != getattr(pool, name)]
        for object_class, ref in seen.touched:
            live, replayed = node.pool.tables[object_class], pool.tables[object_class]
            is_alike = live.get(ref) == replayed.get(ref)
            if not is_alike or node.pool.stamps.get(ref) != pool.stamps.get(ref):
                wrong.append(f"{object_class} {ref}")
        if wrong:
            self._fail("4 Replay reproduces the state", f"{node.name} differs: {', '.join(wrong)}")

    def _check_cache(self, node: MasterNode) -> None:
        if wrong := [*node.pool.cache.stale_entries()]:
            self._fail(
                "44 Cached results are current",
                f"{node.name} has stale results: {', '.join(wrong)}",
            )

    def _check_everything(self, node: MasterNode, pool: Pool) -> None:
        self._check_cache(node)
        if wrong := _differences(node.pool, pool):
            self._fail("4 Replay reproduces the state", f"{node.name} differs: {', '.join(wrong)}")
        if wrong := _differences(decode_pool(encode_pool(node.pool)), node.pool):
            self._fail(
                "4 Replay reproduces the state (savepoints)",
                f"the savepoint of {node.name} differs from its state: {', '.join(wrong)}",
            )
        if wrong := _outdated_records(node.pool):
            self._fail(
                "10 Event streams are complete (cache)",
                f"{node.name} has stale cached records: {', '.join(wrong)}",
            )


def _outdated_records(pool: Pool) -> list[str]:
    """Return the objects whose cached API record is stale. This also fills the cache."""
    return [
        f"{name} {ref}"
        for name, build in _BUILDERS.items()
        for ref, record in pool.tables[name].items()
        if RECORD_BUILDERS[name](pool, record) != build(pool, record)
    ]


def _differences(one: Pool, other: Pool) -> list[str]:
    """Return the names of the tables that differ in content or order.

    The tables are compared one by one, to save memory.
    """
    return [
        name
        for name in Pool.__slots__
        if name not in IGNORED_FIELDS
        and _ordered_items(getattr(one, name)) != _ordered_items(getattr(other, name))
    ]


def _ordered_items(value: Any) -> Any:
    return list(value.items()) if hasattr(value, "items") else value
