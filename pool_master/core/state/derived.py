"""Declares indexes and cached functions, so that the work of a decision follows the change.

Neither needs code that invalidates it (`cache.py`, docs/design/event-log.md#the-cache). Both work
on forks, and return the same results as a computation from scratch. Declare them at the top level
of a module.

- `Index` and `vms_where` replace the scan of a table for a property of its records.
- `cached` is for a result that depends on several records, or is expensive.

A cached function cannot read the time or the log's position, and the cache is in no savepoint. A
source is a whole row, and takes about 350 bytes. A result that many others share, such as the hosts
of an SR, needs its own cached function, or each change of a host recomputes them all.

Reverse fields that grow with the pool, such as `SR.VDIs`, are indexes. Some work does grow with a
host's own VMs, with VM groups, and with VMs that have affinities or dependencies. Imports, SR
scans, `SR.get_usage`, a restore and the check for duplicate IP addresses scan tables.
"""

import functools
import inspect
from collections.abc import Callable, Hashable, Iterator
from typing import Any, Concatenate, cast

from pool_master.core.state.cache import IndexRule
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm


def cached[**P, R](
    function: Callable[Concatenate[Pool, P], R],
) -> Callable[Concatenate[Pool, P], R]:
    """Cache a function's results until a row that it has read is written.

    The function may read the pool's tables, indexes and other cached functions. It must not call
    itself. The pool that it receives has no `sequence`, `time_us` or stamps, and cannot be forked.

    - Arguments are positional and hashable. Pass references, not records.
    - The result must not be modified, and must compare with `==`. Its readers are recomputed only
      if it has changed, and the order of a dict does not count as a change.
    - Each row that is read takes about 350 bytes. If many results read the same rows, such as all
      hosts, put that part into a cached function of its own.
    """

    @functools.wraps(function)
    def read(pool: Pool, *arguments: Any) -> Any:
        return pool.cache.call(function, arguments)

    return cast("Callable[Concatenate[Pool, P], R]", read)


def refresh_inputs(pool: Pool, function: Callable[..., object]) -> Iterator[None]:
    """Recompute the outdated results that a cached function reads, and yield after each."""
    return pool.cache.refresh_inputs(inspect.unwrap(function))


class Index[R]:
    """An index of a table's records by a key, which is built when it is first read.

    Args:
        table: the name of the attribute of `Pool`, such as "vdis".
        key_of: returns a record's key, and must depend on nothing else. A record with a false key
            is left out, so a predicate selects the records with the default key, True.
        weight_of: returns the number that a record adds to the `total` of its key; 1 by default.
        link: a reverse field of the records, such as "VDI.children". `key_of` then receives its
            references as a second argument.
    """

    def __init__(
        self,
        table: str,
        key_of: Callable[[R], Hashable] | Callable[[R, tuple[str, ...]], Hashable],
        *,
        weight_of: Callable[[R], int] | None = None,
        link: str = "",
    ) -> None:
        self._rule = IndexRule(table, key_of, weight_of, link)

    def find(self, pool: Pool, key: Hashable = True) -> list[R]:  # noqa: FBT002 (a key, not a flag)
        """Return the records with this key, in the table's order."""
        table = getattr(pool, self._rule.table)
        return [table[row] for row in pool.cache.rows(self._rule, key)]

    def refs(self, pool: Pool, key: Hashable = True) -> list[Any]:  # noqa: FBT002
        """Return the table keys of the records that `find` returns, without reading the records."""
        return pool.cache.rows(self._rule, key)

    def keys(self, pool: Pool) -> list[Any]:
        """Return the keys that any record has, sorted."""
        return pool.cache.keys(self._rule)

    def shared_keys(self, pool: Pool) -> list[Any]:
        """Return the keys that several records have, without a scan. Not for cached functions."""
        return pool.cache.shared_keys(self._rule)

    def total(self, pool: Pool, key: Hashable = True) -> int:  # noqa: FBT002
        """Return the total weight of the records with this key, in constant time."""
        return pool.cache.total(self._rule, key)


def vms_where(pool: Pool, is_wanted: Callable[[Vm], object]) -> list[Vm]:
    """Return the VMs for which `is_wanted` is true, in the pool's order.

    The predicate must depend only on the VM's record. It must be a module-level function, because
    each predicate gets an index.
    """
    return _vm_index(is_wanted).find(pool)


@functools.cache
def _vm_index(is_wanted: Callable[[Vm], object]) -> Index[Vm]:
    return Index("vms", lambda vm: bool(is_wanted(vm)))
