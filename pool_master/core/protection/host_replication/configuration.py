"""VM.replicate: configures the replication of a VM's disks to another host.

This module also presents the state of both kinds of replication to clients. controller.py
creates the replicas, and failover.py fails a VM over to a replica. Both explain why this is safe.
For replication to another pool, see site_replication/primary_site.py.
"""

from datetime import datetime, timedelta
from typing import Annotated, Final

from pool_master.core.ha.overcommit import guard_failover_plan
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import sr_of
from pool_master.core.rules.managed_state import assert_replicable
from pool_master.core.rules.replica_queries import (
    choose_replica_sr,
    failover_hosts,
    is_replica,
    protecting_replicas,
    replica_error,
)
from pool_master.core.rules.storage.disks import can_access_sr, disks_of, vdi_in
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import command
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import (
    ActiveReplication,
    ConfiguredReplication,
    CopyingReplication,
    IdleReplication,
    PendingDeletion,
    Replication,
    StoppedReplication,
)
from pool_master.core.state.protection.replication import AnyReplication, SiteReplication
from pool_master.core.state.storage import Sr
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.vdi import can_link
from shared.limits.ranges import MAX_LOSS_RANGE, REPLICATION_INTERVAL_RANGE, UNCHANGED
from shared.process.backoff import backoff_delay_s
from shared.protocol.codec import EPOCH
from shared.storage.sr_types import QCOW2
from shared.xenapi.enums import Role
from shared.xenapi.errors import InvalidValue, OperationNotAllowed
from shared.xenapi.refs import NULL_SR, HostRef, PbdRef, SrRef, is_null
from shared.xenapi.wording import readable

INTERVAL_S_MIN: Final = int(REPLICATION_INTERVAL_RANGE.minimum)
INTERVAL_S_MAX: Final = REPLICATION_INTERVAL_RANGE.maximum
# The backoff after a failed step. It doubles with each failure.
RETRY_DELAY_S_MIN: Final = 5
RETRY_DELAY_S_MAX: Final = 300


@call(command, role=Role.VM_ADMIN)
def replicate(
    pool: Pool,
    context: Context,
    self: Vm,
    *,
    host: HostRef,
    sr: SrRef = NULL_SR,
    every: Annotated[int, REPLICATION_INTERVAL_RANGE] = UNCHANGED,
    max_loss: Annotated[int, MAX_LOSS_RANGE] = UNCHANGED,
) -> list[ev.Event]:
    """vmpool extension: replicate all disks of the VM to an SR of another host.

    If `host` or `sr` is null, the pool chooses it. A new replica is started every `every` seconds,
    which determines the recovery point objective (RPO). With 0, only one replica is created.

    If the VM's host is declared dead, the pool fails over automatically only to a replica that is
    at most `max_loss` seconds old. 0 means no limit. An omitted `every` or `max_loss` keeps its
    value. Both are initially 0.

    The host must not have the VM's disks. If both `host` and `sr` are null, the pool also chooses a
    new destination when the current one becomes unsuitable. Unless it is 0, `every` is from 10 s to
    one week. Repeating the same call starts the next replica immediately. See
    docs/how-to/replicate-vms.md.

    The checks are, in order: INVALID_VALUE; a missing or unsuitable SR (OPERATION_NOT_ALLOWED,
    SR_HAS_NO_PBDS); and any reason why the VM could not run on that host.

    The field `replication` then has these keys, except those without a value:

    - `state`: `first` (no replica exists yet), `ok`, `overdue`, `ending` or `off`.
    - `host`, `sr`: the destination. `is_anywhere`: whether the pool chose it.
    - `every`, `max_loss`: the arguments of this call.
    - `snapshot_time`, `next`: the times of the last and the next replica, in UTC.
    - `size`: the space that the replica takes, in bytes.
    - `is_copying`: whether a replica is being created.
    - `location`: a phrase for the place of the replica, such as "on host2" or "in Shared storage".
    - `is_config_applied`: whether the last replica was started after the last call of this method.
    - `task`, `error`: the replication's task, and its error.
    - `ends`: on the last replica of a destroyed VM, the time at which it will be deleted.
    """
    assert_replicable(self)
    current = self.replication
    if not isinstance(current, ConfiguredReplication):
        current = StoppedReplication(sr=NULL_SR)
    every = current.every_s if every == UNCHANGED else every
    max_loss = current.loss_s_max if max_loss == UNCHANGED else max_loss
    validate_interval(every)
    is_anywhere = is_null(host) and is_null(sr)
    current_sr = pool.srs.get(current.sr) if is_anywhere else None
    if current_sr is not None and replica_error(pool, self, current_sr) is None:
        target = current_sr  # Keep the SR, so that only changes are sent.
    else:
        target = _requested_sr(pool, self, host) if is_null(sr) else sr_of(pool, sr)
    if error := replica_error(pool, self, target):
        raise error
    guard_failover_plan(pool, _expected_replica(pool, self, target), context)
    new = IdleReplication(
        sr=target.ref,
        every_s=every,
        loss_s_max=max_loss,
        is_anywhere=is_anywhere,
        ordered_at=context.now,
    )
    return [ev.VmReplicationConfigured(vm=self.ref, replication=current.reconfigured(new))]


def _requested_sr(pool: Pool, vm: Vm, host: HostRef) -> Sr:
    """Return the SR for a replica that a user has requested on `host`, or anywhere if that is null.

    Raises:
        XenApiError: No SR is suitable. The error is that of another local SR, if there is one.
    """
    if target := choose_replica_sr(pool, vm, host) or choose_replica_sr(
        pool, vm, host, ignores_shared_disks=True
    ):
        return target
    own = {vdi_in(pool, vbd).config.SR for vbd in disks_of(pool, vm)}
    for sr in pool.srs.values():
        is_other = not (sr.shared or sr.ref in own or type_of(sr).has_isos)
        is_wanted = is_other and (is_null(host) or can_access_sr(pool, host, sr.ref))
        if is_wanted and (error := replica_error(pool, vm, sr)):
            raise error
    raise OperationNotAllowed("no suitable host has a local SR and can run the VM")


def _expected_replica(pool: Pool, vm: Vm, sr: Sr) -> list[ev.Event]:
    """Return events with the effect that the VM's next replica, in this SR, has on the failover plan.

    There are none if the VM cannot fail over now, because the replica then only gives it a host.
    """
    replicas = protecting_replicas(pool, vm) if failover_hosts(pool, vm) else []
    disks = (vdi_in(pool, vbd) for each in replicas for vbd in disks_of(pool, each))
    return [ev.FieldSet(object_class="VDI", ref=x.ref, field="SR", value=sr.ref) for x in disks]


def validate_interval(every: int) -> None:
    """Raise InvalidValue unless `every` is 0 or a valid replication interval in seconds."""
    if every and not INTERVAL_S_MIN <= every <= INTERVAL_S_MAX:
        raise InvalidValue("every", every)


@call(command, role=Role.VM_ADMIN)
def stop_replication(pool: Pool, self: Vm, *, delete_replica: bool = False) -> list[ev.Event]:
    """vmpool extension: stop replicating the VM, and delete the working snapshots.

    The last replica is kept unless `delete_replica` is true. The pool does not fail over to it
    automatically, but VM.fail_over can.
    """
    replication = self.replication
    if not isinstance(replication, ConfiguredReplication):
        return []
    last = pool.vms.get(replication.replica)
    # After a failover, `replica` is the former base, which is only a working snapshot.
    keeps_replica = not delete_replica and last is not None and is_replica(pool, last)
    stopped = replication.stopped(keeps_replica=keeps_replica)
    is_finished = not (stopped.unused or keeps_replica)
    return [ev.VmReplicationConfigured(vm=self.ref, replication=None if is_finished else stopped)]


def replication_status(pool: Pool, vm: Vm) -> dict[str, str]:
    """Return the status of the VM's replication to another host, as a map for clients.

    The map is empty if the VM is not replicated. Times are in UTC, durations in seconds, and sizes
    in bytes. Some keys need explanation:

    - `state`: "first" until a replica exists, "ok", "overdue", "ending" while the working snapshots
      are deleted, or "off".
    - `is_config_applied`: whether the last replica was started after the last call of VM.replicate.
    - `full_copy_side`: "own" if raw disks force a full copy in the VM's SRs for each replica.
    - `retained_replica`: the time of the replica that remains after the replication was stopped.
    """
    replication = vm.replication
    if replication is None:
        return {}
    sr = pool.srs.get(replication.sr)
    status = {
        "host": replica_host_names(pool, replication),
        "location": replica_location(pool, replication),
        "sr": "" if sr is None else sr.uuid,
        "is_copying": str(isinstance(replication, CopyingReplication)).lower(),
        "task": replication.task,
        "full_copy_side": "own" if _needs_full_copy(pool, vm) else "",
    }
    if isinstance(replication, PendingDeletion):
        status["ends"] = format_timestamp(replication.retained_until)
        # Clients see a stopped replication without a replica.
        replication = StoppedReplication(
            sr=replication.sr, unused=replication.unused, failure=replication.failure
        )
    status |= {
        **_common_status(replication),
        "is_anywhere": str(replication.is_anywhere).lower(),
        "max_loss": str(replication.loss_s_max),
    }
    if isinstance(replication, StoppedReplication) and replication.replica in pool.vms:
        status["retained_replica"] = format_timestamp(replication.snapshot_time)
    return {key: value for key, value in status.items() if not is_null(value)}


def site_replication_status(_pool: Pool, vm: Vm) -> dict[str, str]:
    """Return the status of the VM's replication to another pool, as a map for clients.

    Keys with empty values are omitted. The map is empty if the VM has no such replication.
    """
    replication = vm.site_replication
    if replication is None:
        return {}
    status = {
        **_common_status(replication),
        "pool": replication.pool,
        "keep": ",".join(map(str, replication.keep)),
        "progress": replication.progress,
        "handover_until": format_timestamp(replication.handover_until),
    }
    return {key: value for key, value in status.items() if value}


def retry_time(attempts: int, now: datetime) -> datetime:
    """Return when to retry a failed step, after `attempts` earlier failures."""
    delay_s = backoff_delay_s(attempts, initial_s=RETRY_DELAY_S_MIN, max_s=RETRY_DELAY_S_MAX)
    return now + timedelta(seconds=delay_s)


def with_failure(replication: SiteReplication, context: Context, problem: str) -> SiteReplication:
    """Return the replication with the error text `problem`, and its retry delayed by backoff.

    The failure count `attempts` is incremented.
    """
    return with_changes(
        replication,
        error=problem,
        attempts=replication.attempts + 1,
        not_before=retry_time(replication.attempts, context.now),
    )


def replica_host_names(pool: Pool, replication: Replication) -> str:
    """Return the comma-separated names of the hosts that have the replica's SR."""
    pbds = [pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", replication.sr)]
    return ", ".join(pool.hosts[pbd.host].name_label for pbd in pbds)


def replica_location(pool: Pool, replication: Replication) -> str:
    """Return a phrase for the place of the replicas: their host, or their SR if it is shared."""
    if (sr := pool.srs.get(replication.sr)) and sr.shared:
        return f"in {sr.name_label}"
    return f"on {replica_host_names(pool, replication) or 'another host'}"


def next_replica_due(replication: AnyReplication) -> datetime:
    """Return when the next replica is due, or EPOCH if there is no interval or no first replica.

    For replication within the pool, the interval counts from the start of the last replica.
    """
    started_at = (
        replication.started_at
        if isinstance(replication, ActiveReplication)
        else replication.snapshot_time
    )
    is_next = replication.every_s and started_at != EPOCH
    return started_at + timedelta(seconds=replication.every_s) if is_next else EPOCH


def _common_status(replication: AnyReplication | StoppedReplication) -> dict[str, str]:
    """Return the status keys that both kinds of replication have."""
    if isinstance(replication, StoppedReplication):
        state, due, ordered_at = "ending" if replication.unused else "off", EPOCH, EPOCH
    else:
        state = "ok" if replication.snapshot_time != EPOCH else "first"
        state = "overdue" if replication.is_overdue else state
        due, ordered_at = next_replica_due(replication), replication.ordered_at
    return {
        "state": state,
        "every": str(replication.every_s),
        "snapshot_time": format_timestamp(replication.snapshot_time),
        "next": format_timestamp(due),
        "size": str(replication.size),
        "is_config_applied": str(EPOCH < replication.snapshot_time >= ordered_at).lower(),
        "error": readable(replication.error),
    }


def format_timestamp(moment: datetime) -> str:
    """Return a UTC time in ISO 8601 format for clients, or "" for EPOCH."""
    return "" if moment == EPOCH else f"{moment:%Y-%m-%dT%H:%M:%SZ}"


def _needs_full_copy(pool: Pool, vm: Vm) -> bool:
    """Return whether raw disks force a full copy of the VM's disks for each replica."""
    disks = (vdi_in(pool, vbd) for vbd in disks_of(pool, vm))
    return any(disk.format != QCOW2 and not can_link(pool, disk) for disk in disks)
