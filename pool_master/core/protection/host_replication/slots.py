"""Limits the replicas that each host sends and receives concurrently.

A replica loads the storage and the network at both of its ends, and nowhere else. It therefore needs
one sending slot at each source, and one receiving slot at its destination. The local SRs of a host
share the host's slots. A shared SR has its own, because any of its hosts may do the work.

Replicas take their slots in the order of their age. A replica that needs slots at two busy ends could
wait forever while younger ones take each slot that becomes free. The oldest waiting replica therefore
reserves its slots. Only that one does, so that one slow destination does not stop all its sources.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

from pool_master.core.rules.storage.disks import disks_of, vdi_in
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import CopyingReplication
from pool_master.core.state.vm import Vm
from shared.xenapi.refs import PbdRef, SrRef, VmRef

# For each host or shared SR, and for each direction.
CONCURRENT_REPLICAS_MAX: Final = 2


class _End(NamedTuple):
    """One end of a replica. `owner` is the reference of a host or of a shared SR."""

    owner: str
    is_receiving: bool


class Slots:
    """The slots that are in use during one decision. `vms` are all replicated VMs."""

    def __init__(self, pool: Pool, vms: Iterable[Vm]) -> None:
        self._pool = pool
        self._held = {vm.ref: _ends_of(pool, vm) for vm in vms if _holds_slots(pool, vm)}
        self._used = Counter(end for ends in self._held.values() for end in ends)
        self._is_reserved = False

    def request(self, vm: Vm) -> bool:
        """Return whether the VM may start or continue a replica. Ask for the oldest replica first."""
        if vm.ref in self._held:
            return True
        ends = _ends_of(self._pool, vm)
        if all(self._used[end] < CONCURRENT_REPLICAS_MAX for end in ends):
            return True
        if not self._is_reserved:
            self._is_reserved = True
            self._used.update(ends)
        return False

    def update(self, ref: VmRef) -> None:
        """Count the slots that a VM has taken by its last step, which the pool already includes.

        Slots that it has released are free in the next decision, for the oldest waiting replica.
        """
        vm = self._pool.vms.get(ref)  # None if it was a replica that has just been deleted.
        if vm is not None and ref not in self._held and _holds_slots(self._pool, vm):
            self._held[ref] = _ends_of(self._pool, vm)
            self._used.update(self._held[ref])


def _holds_slots(pool: Pool, vm: Vm) -> bool:
    """Return whether the VM has a replica in progress that is not waiting after a failure."""
    replication = vm.replication
    if not isinstance(replication, CopyingReplication):
        return False
    return replication.failure is None or replication.task in pool.operations


def _ends_of(pool: Pool, vm: Vm) -> tuple[_End, ...]:
    assert vm.replication is not None, "only replicated VMs have slots"
    srs = (vdi_in(pool, vbd).config.SR for vbd in disks_of(pool, vm))
    sources = dict.fromkeys(_End(_owner_of(pool, sr), is_receiving=False) for sr in srs)
    return (*sources, _End(_owner_of(pool, vm.replication.sr), is_receiving=True))


def _owner_of(pool: Pool, ref: SrRef) -> str:
    sr, pbds = pool.srs.get(ref), pool.linked_refs("SR.PBDs", ref)
    if sr is None or sr.shared:
        return ref
    return next((pool.pbds[PbdRef(pbd)].host for pbd in pbds), ref)
