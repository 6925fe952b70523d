"""Applies events about VTPMs."""

from pool_master.core.apply.applies import applies
from pool_master.core.log import vtpm_events as vev
from pool_master.core.log.events import RecordedEvent
from pool_master.core.rules.hardware.vtpms import stranded_source
from pool_master.core.state.pool import Pool, StaleDomain, Touched
from pool_master.core.state.vm import Vm
from pool_master.core.state.vtpm import Vtpm
from pool_master.core.state.with_changes import with_changes
from shared.protocol.messages import VTPM_STATE
from shared.xenapi.refs import NULL_HOST, VtpmRef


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
    _schedule_deletion(pool, left)
    return [*pool.drop("VTPM", gone.ref), *_set_vtpms(pool, vm, ())]


@applies
def _(pool: Pool, _event: vev.VtpmInitialized, _recorded: RecordedEvent, vtpm: Vtpm) -> Touched:
    return pool.put(with_changes(vtpm, has_state=True))


@applies
def _(pool: Pool, event: vev.VtpmRollbackAccepted, _recorded: RecordedEvent) -> Touched:
    vtpms = [pool.vtpms[ref] for ref in event.vtpms if ref in pool.vtpms]
    return [x for vtpm in vtpms for x in pool.put(with_changes(vtpm, incarnation_min=0))]


@applies
def _(pool: Pool, event: vev.VtpmMoved, _recorded: RecordedEvent, vtpm: Vtpm) -> Touched:
    return pool.put(with_changes(vtpm, sr_uuid=event.sr_uuid))


@applies
def _(pool: Pool, event: vev.VtpmCopyAbandoned, recorded: RecordedEvent, vm: Vm) -> Touched:
    left = StaleDomain(
        event.host, vm.uuid, VTPM_STATE, recorded.sequence, event.sr_uuid, is_vtpm_copy=True
    )
    _schedule_deletion(pool, left)
    return []


@applies
def _(pool: Pool, event: vev.VtpmStateStranded, _recorded: RecordedEvent, vtpm: Vtpm) -> Touched:
    stranded = with_changes(vtpm, stranded_on=event.host, stranded_for=event.destination)
    return pool.put(with_changes(stranded, stranded_sr=event.sr_uuid))


@applies
def _(pool: Pool, _event: vev.VtpmStateRecovered, _recorded: RecordedEvent, vtpm: Vtpm) -> Touched:
    return pool.put(
        with_changes(vtpm, stranded_on=NULL_HOST, stranded_for=NULL_HOST, stranded_sr="")
    )


@applies
def _(pool: Pool, event: vev.VtpmsSwapped, _recorded: RecordedEvent, vm: Vm) -> Touched:
    other = pool.vms.get(event.other)
    if other is None or not (vm.VTPMs and other.VTPMs):
        return []
    first, second = pool.vtpms[vm.VTPMs[0]], pool.vtpms[other.VTPMs[0]]
    return [
        *pool.put(with_changes(first, sr_uuid=second.sr_uuid, has_state=second.has_state)),
        *pool.put(with_changes(second, sr_uuid=first.sr_uuid, has_state=first.has_state)),
    ]


@applies
def _(pool: Pool, event: vev.VtpmStateRetained, recorded: RecordedEvent) -> Touched:
    heir = pool.vms.get(event.heir)
    retained = StaleDomain(
        event.host,
        event.vm_uuid,
        VTPM_STATE,
        recorded.sequence,
        heir=event.heir,
        heir_incarnation=heir.last_incarnation if heir else 0,
        snapshot=event.snapshot,
        was_stranded=stranded_source(pool, event.vm_uuid, event.host) != NULL_HOST,
        is_unverified=event.is_unverified,
    )
    pool.stale_domains[retained.key] = retained
    return []


@applies
def _(pool: Pool, event: vev.VtpmStateReleased, recorded: RecordedEvent) -> Touched:
    left = StaleDomain(event.host, event.vm_uuid, VTPM_STATE, recorded.sequence, is_vtpm_copy=True)
    if pool.stale_domains.pop(left.key, None) and not event.is_in_use:
        _schedule_deletion(pool, left)
    return []


def _schedule_deletion(pool: Pool, left: StaleDomain) -> None:
    """Make a host delete TPM state, unless it is retained. Its release then deletes it."""
    if not pool.stale_domains.get(left.key, left).is_retained:
        pool.stale_domains[left.key] = left


def _set_vtpms(pool: Pool, vm: Vm, vtpms: tuple[VtpmRef, ...]) -> Touched:
    """Set the VM's VTPMs, and touch its snapshots, whose records can show the same VTPMs."""
    snapshots = [("VM", ref) for ref in pool.linked_refs("VM.snapshots", vm.ref)]
    return [*pool.put(with_changes(vm, VTPMs=vtpms)), *snapshots]
