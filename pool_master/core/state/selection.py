"""Cached queries for the few VMs that match a predicate.

Controllers run such queries every few seconds. Scanning 10,000 VMs blocks the master for
milliseconds, so the result is cached, and only the VMs that have changed since are checked.
"""

from collections.abc import Callable, Iterable

from pool_master.core.state.pool import Pool, Selection
from pool_master.core.state.vm import Vm
from shared.xenapi.refs import VmRef


def vms_where(pool: Pool, is_wanted: Callable[[Vm], object]) -> list[Vm]:
    """Return the VMs for which `is_wanted` is true, in the pool's order.

    The predicate must depend only on the VM's record. It must be a module-level function, because
    it is the cache key. All VMs are scanned again whenever a new VM matches, so it should not test
    values that change often, such as the power state.
    """
    cached = pool.selections.get(is_wanted)
    # A fork has no stamps, so its changes are unknown.
    if cached is None or not pool.stamps or pool.origin or _has_new_match(pool, cached, is_wanted):
        candidates: Iterable[Vm] = pool.vms.values()
    else:
        candidates = [pool.vms[ref] for ref in cached.refs if ref in pool.vms]
    found = [vm for vm in candidates if is_wanted(vm)]
    pool.selections[is_wanted] = Selection(pool.sequence, dict.fromkeys(vm.ref for vm in found))
    return found


def _has_new_match(pool: Pool, cached: Selection, is_wanted: Callable[[Vm], object]) -> bool:
    """Return whether a VM matches that is not in the cached result, or was created after it.

    A new VM may have the same reference as an earlier one.
    """
    for ref, stamp in reversed(pool.stamps.items()):
        if stamp.changed <= cached.sequence:
            break
        is_new = ref not in cached.refs or stamp.created > cached.sequence
        if stamp.object_class == "VM" and is_new and is_wanted(pool.vms[VmRef(ref)]):
            return True
    return False
