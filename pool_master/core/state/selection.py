"""The few VMs that something concerns, found without looking at all of them.

Controllers ask every few seconds, and a look at 10,000 VMs takes milliseconds in which the master answers nobody. So what
was found is kept, and only the VMs that have changed since are looked at.
"""

from collections.abc import Callable, Iterable

from pool_master.core.state.pool import Pool, Selection
from pool_master.core.state.vm import Vm
from shared.xenapi.refs import VmRef


def vms_where(pool: Pool, is_wanted: Callable[[Vm], object]) -> list[Vm]:
    """Return the VMs of which `is_wanted` is true, in the pool's order.

    It must depend on the VM's record alone, and be a function of a module: what is found is kept under it. All VMs are
    looked at again when it becomes true of another one, so it should not ask for what changes often, such as power states.
    """
    known = pool.selections.get(is_wanted)
    # A fork has no stamps, which tell what has changed.
    if known is None or not pool.stamps or _has_new(pool, known, is_wanted):
        candidates: Iterable[Vm] = pool.vms.values()
    else:
        candidates = [pool.vms[ref] for ref in known.refs if ref in pool.vms]
    found = [vm for vm in candidates if is_wanted(vm)]
    pool.selections[is_wanted] = Selection(pool.sequence, dict.fromkeys(vm.ref for vm in found))
    return found


def _has_new(pool: Pool, known: Selection, is_wanted: Callable[[Vm], object]) -> bool:
    """Whether a VM is wanted that was not, or one that was created since: it may have the reference of an earlier one."""
    for ref, stamp in reversed(pool.stamps.items()):
        if stamp.changed <= known.sequence:
            break
        is_new = ref not in known.refs or stamp.created > known.sequence
        if stamp.object_class == "VM" and is_new and is_wanted(pool.vms[VmRef(ref)]):
            return True
    return False
