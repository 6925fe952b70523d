"""Applies events about VTPMs."""

from pool_master.core.apply.applies import applies
from pool_master.core.log import vtpm_events as vev
from pool_master.core.log.events import RecordedEvent
from pool_master.core.state.pool import Pool, StaleDomain, Touched
from pool_master.core.state.vm import Vm
from pool_master.core.state.vtpm import Vtpm
from pool_master.core.state.with_changes import with_changes
from shared.protocol.messages import VTPM_STATE
from shared.xenapi.refs import VtpmRef


@applies
def _(pool: Pool, event: vev.VtpmCreated, _recorded: RecordedEvent, vm: Vm) -> Touched:
    made = Vtpm(
        ref=event.vtpm,
        uuid=event.uuid,
        VM=event.vm,
        is_unique=event.is_unique,
        sr_uuid=event.sr_uuid,
        has_state=event.has_state,
    )
    return [*pool.put(made), *_set_vtpms(pool, vm, (made.ref,))]


@applies
def _(pool: Pool, event: vev.VtpmDestroyed, recorded: RecordedEvent, gone: Vtpm) -> Touched:
    vm = pool.vms.get(gone.VM)
    if vm is None:
        return pool.drop("VTPM", gone.ref)
    # The host removes the TPM state in the same way as a stale domain.
    left = StaleDomain(
        event.host, vm.uuid, VTPM_STATE, found=recorded.sequence, vtpm_sr=gone.sr_uuid
    )
    pool.stale_domains[left.key] = left
    return [*pool.drop("VTPM", gone.ref), *_set_vtpms(pool, vm, ())]


@applies
def _(pool: Pool, _event: vev.VtpmInitialized, _recorded: RecordedEvent, vtpm: Vtpm) -> Touched:
    return pool.put(with_changes(vtpm, has_state=True))


@applies
def _(pool: Pool, event: vev.VtpmMoved, _recorded: RecordedEvent, vtpm: Vtpm) -> Touched:
    return pool.put(with_changes(vtpm, sr_uuid=event.sr_uuid))


@applies
def _(pool: Pool, event: vev.VtpmCopyAbandoned, recorded: RecordedEvent, vm: Vm) -> Touched:
    left = StaleDomain(
        event.host, vm.uuid, VTPM_STATE, recorded.sequence, event.sr_uuid, is_vtpm_copy=True
    )
    pool.stale_domains[left.key] = left
    return []


def _set_vtpms(pool: Pool, vm: Vm, vtpms: tuple[VtpmRef, ...]) -> Touched:
    """Set the VM's VTPMs, and touch its snapshots, whose records can show the same VTPMs."""
    snapshots = [("VM", ref) for ref in pool.linked_refs("VM.snapshots", vm.ref)]
    return [*pool.put(with_changes(vm, VTPMs=vtpms)), *snapshots]
