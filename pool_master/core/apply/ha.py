"""Applies events about high availability, stale domains, and the restore of a whole pool.

The HA events cover its settings, the failover plan and forecast, fence devices and pending restarts.
"""

from typing import Final

from pool_master.core.apply.applies import applies
from pool_master.core.apply.backup import disown_backups
from pool_master.core.apply.host import mark_host_confirmed, touched_by_liveness
from pool_master.core.apply.sr_access import reset_access_since
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import (
    FailoverForecastCompleted,
    FailoverForecastFailed,
    FailoverForecastRequested,
    FenceDeviceFailed,
    FenceDeviceRemoved,
    FenceDeviceVerified,
    HaPaused,
    HaTimeoutSet,
    HostBootAccepted,
    RestartStormProtectionChanged,
    VmDowntimeChanged,
    VmRestartWaitLimited,
    VmStopForStorageLossFailed,
    VmStoppedForStorageLoss,
)
from pool_master.core.rules.networks.link_conditions import conditions_after_outage
from pool_master.core.rules.storage.sr_access import storage_losses
from pool_master.core.schema.datamodel import EMPTY_MAP, StringMap
from pool_master.core.state.ha.forecast import NO_FORECAST, ForecastState
from pool_master.core.state.ha.restart import Restart
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool, StaleDomain, Touched, stale_key
from pool_master.core.state.pool_record import PoolRecord
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.process.backoff import backoff_delay_s
from shared.protocol.codec import EPOCH, datetime_from_us
from shared.protocol.fencing_exemptions import ALL_VMS
from shared.settings.ha_timeout import TIMEOUT_KEY, timeout_of
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import PoolRef, derive

# Up to this many failures, a host retries the removal of a stale domain with every inventory, which
# is once a minute.
REMOVAL_ATTEMPTS_BEFORE_BACKOFF: Final = 5
# Added to every VM's last incarnation after a pool restore. Hosts ignore incarnations older than
# the newest that they have seen, and the backup does not know that number.
INCARNATIONS_SKIPPED: Final = 1_000_000
# The number of miswired fence device configurations that are remembered for each host.
MISWIRED_DEVICES_MAX: Final = 8


# The HA timeout determines which replicas the failover plan can use, so these events are not
# placement-neutral.
@applies
def _(pool: Pool, event: ev.HaEnabled, _recorded: ev.RecordedEvent, record: PoolRecord) -> Touched:
    return pool.put(
        with_changes(_configure(record, event.configuration or EMPTY_MAP), ha_enabled=True)
    )


@applies
def _(pool: Pool, event: HaTimeoutSet, _recorded: ev.RecordedEvent, record: PoolRecord) -> Touched:
    configuration = record.ha_configuration | {TIMEOUT_KEY: str(event.timeout_s)}
    return pool.put(_configure(record, configuration))


def _configure(record: PoolRecord, configuration: StringMap) -> PoolRecord:
    longest_s = max(record.ha_longest_timeout_s, timeout_of(configuration))
    return with_changes(record, ha_configuration=configuration, ha_longest_timeout_s=longest_s)


@applies
def _(pool: Pool, event: ev.HaDisabled, _recorded: ev.RecordedEvent) -> Touched:
    if event.pool not in pool.pools:
        return []
    for restart in [x for x in pool.restarts.values() if not x.is_unconditional]:
        del pool.restarts[restart.vm]
    return _update_pool_record(
        pool,
        event.pool,
        ha_enabled=False,
        ha_configuration=EMPTY_MAP,
        ha_plan_exists_for=0,
        ha_overcommitted=False,
        ha_restarts_held_until=EPOCH,
        ha_paused_until=EPOCH,
        ha_awaited_hosts=(),
        forecast=NO_FORECAST,
    )


@applies
def _(pool: Pool, event: ev.HaRestartsSuspended, recorded: ev.RecordedEvent) -> Touched:
    until = datetime_from_us(event.until_us)
    return _update_pool_record(pool, event.pool, ha_restarts_held_until=until)


@applies
def _(pool: Pool, event: HaPaused, _recorded: ev.RecordedEvent) -> Touched:
    until = datetime_from_us(event.until_us)
    return _update_pool_record(
        pool, event.pool, ha_paused_until=until, is_pause_ending=event.is_ending
    )


@applies
def _(pool: Pool, event: RestartStormProtectionChanged, _recorded: ev.RecordedEvent) -> Touched:
    return _update_pool_record(pool, event.pool, ha_awaited_hosts=event.hosts)


@applies
def _(pool: Pool, event: ev.FailoverPlanned, _recorded: ev.RecordedEvent) -> Touched:
    plan_exists_for, is_overcommitted = event.plan_exists_for, event.is_overcommitted
    return _update_pool_record(
        pool, event.pool, ha_plan_exists_for=plan_exists_for, ha_overcommitted=is_overcommitted
    )


@applies
def _(
    pool: Pool, _event: FailoverForecastRequested, recorded: ev.RecordedEvent, record: PoolRecord
) -> Touched:
    state = with_changes(record.forecast, requested_at=datetime_from_us(recorded.time_us))
    pool.put(with_changes(record, forecast=state))
    return []


@applies
def _(
    pool: Pool,
    event: FailoverForecastCompleted | FailoverForecastFailed,
    recorded: ev.RecordedEvent,
    record: PoolRecord,
) -> Touched:
    now, before = datetime_from_us(recorded.time_us), record.forecast
    state = ForecastState(
        summary=before.summary if event.summary is None else event.summary,
        completed_at=before.completed_at if event.summary is None else now,
        attempted_at=now,
        failures=before.failures + 1 if isinstance(event, FailoverForecastFailed) else 0,
    )
    pool.put(with_changes(record, forecast=state))
    return []


def _update_pool_record(pool: Pool, ref: PoolRef, **values: object) -> Touched:
    """Set fields of the pool's record, if that record exists."""
    record = pool.pools.get(ref)
    return [] if record is None else pool.put(with_changes(record, **values))


@applies
def _(pool: Pool, event: HostBootAccepted, _recorded: ev.RecordedEvent, host: Host) -> Touched:
    residents = (pool.vms[ref] for ref in pool.residents_of(host.ref))
    lost = {vm.ref: vm.incarnation for vm in residents if vm.resident_on == host.ref}
    host = with_changes(host, lost_guests=lost, is_fencing_requested=False)
    lasting = conditions_after_outage(pool, host)
    return pool.put(with_changes(host, machine=event.machine, reported_conditions=lasting))


@applies
def _(pool: Pool, event: FenceDeviceVerified, _recorded: ev.RecordedEvent, host: Host) -> Touched:
    pool.put(with_changes(host, trusted_fence_device=event.fingerprint, failed_fence_device=""))
    return []


@applies
def _(pool: Pool, _event: FenceDeviceRemoved, _recorded: ev.RecordedEvent, host: Host) -> Touched:
    pool.put(with_changes(host, trusted_fence_device="", failed_fence_device=""))
    return []


@applies
def _(pool: Pool, event: FenceDeviceFailed, _recorded: ev.RecordedEvent, host: Host) -> Touched:
    miswired = host.miswired_fence_devices
    if event.is_miswired and event.fingerprint not in miswired:
        miswired = (*miswired, event.fingerprint)[-MISWIRED_DEVICES_MAX:]
    failed = with_changes(host, trusted_fence_device="", failed_fence_device=event.fingerprint)
    pool.put(with_changes(failed, miswired_fence_devices=miswired))
    return []


@applies
def _(pool: Pool, event: VmDowntimeChanged, _recorded: ev.RecordedEvent, vm: Vm) -> Touched:
    pool.put(with_changes(vm, downtime=event.downtime))
    return []


@applies
def _(_pool: Pool, _event: VmStoppedForStorageLoss, _recorded: ev.RecordedEvent) -> Touched:
    return []


@applies
def _(pool: Pool, event: VmStopForStorageLossFailed, recorded: ev.RecordedEvent) -> Touched:
    lost = [condition.subject for condition in storage_losses(pool, event.host)]
    reset_access_since(pool, event.host, recorded, sr_uuids=lost)
    return []


@applies
def _(pool: Pool, event: ev.VmRestartScheduled, recorded: ev.RecordedEvent) -> Touched:
    if event.keeps_attempts and (due := pool.restarts.get(event.vm)) is not None:
        pool.restarts[event.vm] = with_changes(due, obstacle=event.obstacle)
    elif event.vm in pool.vms:
        pool.restarts[event.vm] = Restart(
            vm=event.vm,
            cause=event.cause,
            failed_host_name=event.failed_host_name,
            obstacle=event.obstacle,
            due_at=datetime_from_us(recorded.time_us),
            not_before=datetime_from_us(event.not_before_us),
            host=event.host,
            is_unconditional=event.is_unconditional,
        )
    return []


@applies
def _(pool: Pool, event: ev.VmRestartMemoryReserved, _recorded: ev.RecordedEvent) -> Touched:
    if (due := pool.restarts.get(event.vm)) is not None:
        pool.restarts[event.vm] = with_changes(due, host=event.host)
    return []


@applies
def _(pool: Pool, event: ev.VmRestartAttempted, recorded: ev.RecordedEvent) -> Touched:
    if (due := pool.restarts.get(event.vm)) is not None:
        pool.restarts[event.vm] = with_changes(
            due,
            attempts=due.attempts + 1,
            tried=tuple(dict.fromkeys((*due.tried, event.host))),
            tried_at=datetime_from_us(recorded.time_us),
            task=event.task,
        )
    return []


@applies
def _(pool: Pool, event: VmRestartWaitLimited, _recorded: ev.RecordedEvent) -> Touched:
    if (due := pool.restarts.get(event.vm)) is not None:
        pool.restarts[event.vm] = with_changes(due, waits_until=datetime_from_us(event.until_us))
    return []


@applies
def _(pool: Pool, event: ev.VmRestartPostponed, recorded: ev.RecordedEvent) -> Touched:
    if (due := pool.restarts.get(event.vm)) is not None:
        is_first = due.locked_since == EPOCH
        pool.restarts[event.vm] = with_changes(
            due,
            attempts=max(0, due.attempts - 1),
            tried=tuple(host for host in due.tried if host != event.host),
            tried_at=EPOCH,
            not_before=datetime_from_us(event.not_before_us),
            is_locked=True,
            locked_image=event.image,
            locked_since=datetime_from_us(recorded.time_us) if is_first else due.locked_since,
        )
    return []


@applies
def _(pool: Pool, event: ev.VmRestartEnded, _recorded: ev.RecordedEvent) -> Touched:
    pool.restarts.pop(event.vm, None)
    return []


@applies
def _(pool: Pool, event: ev.VmRestartAbandoned, _recorded: ev.RecordedEvent) -> Touched:
    if (due := pool.restarts.get(event.vm)) is not None:
        pool.restarts[event.vm] = with_changes(due, is_abandoned=True)
    return []


@applies
def _(
    pool: Pool, event: ev.HostConfirmedAfterRestore, _recorded: ev.RecordedEvent, host: Host
) -> Touched:
    pool.put(with_changes(host, lost_count=event.lost_count))
    return mark_host_confirmed(pool, host.ref)


@applies
def _(
    pool: Pool, event: ev.PoolRestored, recorded: ev.RecordedEvent, record: PoolRecord
) -> Touched:
    """Discard the host state from the backup, and wait for the hosts to report again.

    Every VM also skips INCARNATIONS_SKIPPED incarnation numbers.
    """
    hosts = [pool.hosts[ref] for ref in event.hosts if ref in pool.hosts]
    _skip_incarnations(pool, event, is_repeated=bool(record.unconfirmed_hosts))
    record = with_changes(record, restore_id=max(event.incarnation_min, record.restore_id + 1))
    record = with_changes(record, restore_term=max(event.term_min, recorded.term))
    touched: Touched = []
    if not event.backup_owner:
        # The next scan of each store finds the backups that have become foreign.
        owner = derive(f"{recorded.term}/{recorded.time_us}", "backup owner")
        record = with_changes(record, backup_owner=owner)
    elif event.backup_owner != (former := record.backup_owner or record.uuid):
        touched += disown_backups(pool, former)
        record = with_changes(record, backup_owner=event.backup_owner)
    touched += pool.put(with_changes(record, unconfirmed_hosts=tuple(host.ref for host in hosts)))
    pool.stale_domains.clear()
    pool.sr_access.clear()
    for host in hosts:
        touched += _discard_host_state(pool, host)
    return touched


@applies
def _(
    pool: Pool, _event: ev.HostFoundAfterRestore, _recorded: ev.RecordedEvent, host: Host
) -> Touched:
    unconfirmed = tuple(dict.fromkeys((*pool.unconfirmed_hosts, host.ref)))
    touched = pool.put(with_changes(pool.record, unconfirmed_hosts=unconfirmed))
    return touched + _discard_host_state(pool, with_changes(host, has_been_live=True))


def _discard_host_state(pool: Pool, host: Host) -> Touched:
    # A host that is dead in the backup may have returned since, and may have been allowed to
    # keep any guest running without a lease.
    silent = with_changes(host, is_unreachable=True, survivors=(), unbound=(ALL_VMS,))
    silent = with_changes(silent, reported_conditions=(), is_fencing_requested=False)
    silent = with_changes(silent, is_silent_since_restore=False)
    # The fence device may have been rewired since the backup.
    touched = pool.put(with_changes(silent, is_unresponsive=False, trusted_fence_device=""))
    touched += pool.put(with_changes(pool.host_metrics[host.metrics], live=False))
    return touched + touched_by_liveness(pool, host.ref)


@applies
def _(pool: Pool, event: ev.StaleDomainFound, recorded: ev.RecordedEvent) -> Touched:
    stale = StaleDomain(event.host, event.vm_uuid, event.incarnation, found=recorded.sequence)
    pool.stale_domains[stale.key] = stale
    return []


@applies
def _(
    pool: Pool,
    event: ev.StaleDomainRemoved | ev.StaleDomainRemovalFailed,
    recorded: ev.RecordedEvent,
) -> Touched:
    stale = stale_key(event.host, event.vm_uuid, event.incarnation)
    pool.stale_domains.pop(stale, None)
    if (host := pool.hosts.get(event.host)) is not None:
        kept = {key: value for key, value in host.unremoved_domains.items() if key != stale}
        if isinstance(event, ev.StaleDomainRemovalFailed):
            tries = host.unremoved_domains.get(stale, (0, 0))[0] + 1
            kept[stale] = tries, recorded.time_us + removal_backoff_s(tries) * 1_000_000
        if kept != host.unremoved_domains:
            pool.put(with_changes(host, unremoved_domains=kept))
    return []


def removal_backoff_s(tries: int) -> int:
    """Return the delay before a host retries removing a stale domain after `tries` failures.

    There is no delay for the first few failures. It then grows exponentially, up to one day.
    """
    if tries <= REMOVAL_ATTEMPTS_BEFORE_BACKOFF:
        return 0
    return int(backoff_delay_s(tries - REMOVAL_ATTEMPTS_BEFORE_BACKOFF, initial_s=60, max_s=86_400))


def _skip_incarnations(pool: Pool, event: ev.PoolRestored, *, is_repeated: bool) -> None:
    """Raise the VMs' incarnations. `is_repeated` means that an earlier restore has just done so."""
    for vm in list(pool.vms.values()):
        restored = vm.restored_incarnation
        if vm.power_state is PowerState.SUSPENDED and not is_repeated:
            resumes = (x.incarnation - 1 for x in pool.operations_of(vm) if x.incarnation)
            restored = min(resumes, default=vm.last_incarnation)
        last = max(vm.last_incarnation + INCARNATIONS_SKIPPED, event.incarnation_min)
        pool.put(with_changes(vm, last_incarnation=last, restored_incarnation=restored))
