"""Disaster recovery between pools: replication settings, switchover and failover requests.

To survive the loss of a site, a VM is replicated to another pool, the recovery site. The API
methods here only record settings, requests and progress. The leader's machine takes the resulting
jobs from the job queue (`jobs/job_queue.py`) and executes them. recovery_site.py manages the
replicas that this pool holds for other pools.

Safety:

- Only a user starts a failover between sites, and a failed one is not retried (I28).
- The primary site's account can extend the retention at the recovery site, but never shorten it
  (I31).
- A switchover request expires unless it is renewed, so the primary site does not shut down a VM for
  a recovery site that has stopped waiting.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta
from itertools import zip_longest
from typing import Annotated, Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.protection.host_replication.configuration import (
    next_replica_due,
    validate_interval,
    with_failure,
)
from pool_master.core.protection.status import active_replications
from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.calls import call
from pool_master.core.rules.managed_state import assert_replicable, set_state
from pool_master.core.rules.replica_queries import is_unchanged
from pool_master.core.schema.datamodel import command
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.derived import vms_where
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.replication import FailoverRequest, SiteReplication
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.alerts import catalog
from shared.limits.ranges import (
    BYTES_RANGE,
    REPLICATION_INTERVAL_RANGE,
    RETAINED_COUNT_RANGE,
    UNCHANGED,
)
from shared.protocol.codec import EPOCH
from shared.settings.definitions import SITE_HANDOVER
from shared.xenapi.enums import MessageClass, Role
from shared.xenapi.errors import InvalidValue, OperationNotAllowed
from shared.xenapi.jobs import PLANNED_FAILOVER, TEST_FAILOVER, UNPLANNED_FAILOVER

# The entries of `keep`: latest, daily, weekly and monthly.
RETENTION_TIERS: Final = 4
# How long a switchover request stays valid without being renewed.
SWITCHOVER_REQUEST_TIMEOUT: Final = timedelta(minutes=5)
TIMESTAMP_CHARACTERS_MAX: Final = 20
ALLOWED: Final = "allowed"


@call(command, role=Role.VM_ADMIN)
def replicate_to_pool(
    context: Context,
    self: Vm,
    site: str,
    *,
    every: Annotated[int, REPLICATION_INTERVAL_RANGE] = UNCHANGED,
    keep: Annotated[tuple[int, ...], RETAINED_COUNT_RANGE] = (),
) -> list[ev.Event]:
    """vmpool extension: replicate the VM to the pool `site`, or stop if `site` is "".

    A new replica is started every `every` seconds. With 0, only one replica is created. `keep`
    gives the numbers of latest, daily, weekly and monthly replicas to retain. An omitted `every` or
    `keep` keeps its value. They are initially 0 and 1. If the other pool has run the VM itself, its
    VM becomes a replica.

    On a replica, the call sets the replication that applies once this pool runs the VM, and the
    retention in this pool. The primary site can only increase that retention.

    Stopping the replication deletes its working snapshot, but no replica. The field
    `site_replication` reports the status with the keys in VM.replicate. It also has `pool` and
    `keep`, and `progress` for a replica that takes long. `size` is the amount of data that was sent
    for the last replica. See docs/how-to/replicate-vms.md#replicate-to-a-second-site.
    """
    old = self.site_replication
    if not site and old and (source := source_of(self)):
        # Without its settings, this pool would keep only the last replica.
        raise OperationNotAllowed(
            f"{self.config.name_label} is a replica: stop its replication in pool {source}"
        )
    if not site:
        return [ev.VmSiteReplicationConfigured(vm=self.ref)] if old else []
    assert_replicable(self)
    if every == UNCHANGED:
        every = old.every_s if old else 0
    keep = keep or (old.keep if old else (1,))
    validate_interval(every)
    if not 1 <= len(keep) <= RETENTION_TIERS or min(keep) < 0:
        raise InvalidValue("keep", keep)
    if old is not None and context.actor.role == Role.REPLICATOR:
        # Otherwise an attacker who controls the primary site could have all replicas deleted that
        # are past their minimum retention period.
        keep = tuple(max(pair) for pair in zip_longest(keep, old.keep, fillvalue=0))
    replication = SiteReplication(pool=site, every_s=every, keep=keep, takes_over=True)
    if old is not None and not source_of(self):  # Only a new replica ends the delay.
        replication = with_changes(replication, is_overdue=old.is_overdue)
    if old is not None and old.pool == site:
        replication = with_changes(replication, snapshot_time=old.snapshot_time, size=old.size)
    if source_of(self) and replication == old:
        return []
    if not source_of(self):
        replication = with_changes(replication, ordered_at=context.now)
    return [ev.VmSiteReplicationConfigured(vm=self.ref, replication=replication)]


@call(command, role=Role.POOL_OPERATOR)
def report_site_replica(
    context: Context,
    self: Vm,
    *,
    missing: str = "",
    progress: str = "",
    snapshot_time: datetime = EPOCH,
    size: Annotated[int, BYTES_RANGE] = 0,
    halted_incarnation: Annotated[int, BYTES_RANGE] = -1,
) -> list[ev.Event]:
    """vmpool extension: report a complete replica in the other pool, or the next one's progress.

    With `snapshot_time`, the call records the time and `size` (in bytes) of a complete replica, and
    `missing` describes anything that is missing from it. `halted_incarnation` is the VM's last
    incarnation if the VM was Halted during the transfer, and otherwise -1. Without `snapshot_time`,
    the call records the text `progress`. The leader's machine calls this for the replication jobs
    that it gets from task.get_jobs.
    """
    replication = self.site_replication
    if replication is None:
        raise OperationNotAllowed("the replication has been stopped")
    if snapshot_time != EPOCH:
        snapshot_time = min(
            snapshot_time, context.now
        )  # The clock may have been set back during the copy.
        completion = {
            "snapshot_time": snapshot_time,
            "size": size,
            "halted_incarnation": halted_incarnation,
            "error": missing,
        }
        updated = with_changes(
            replication, **completion, progress="", attempts=0, takes_over=False, is_overdue=False
        )
    else:  # Progress resets the backoff.
        updated = with_changes(replication, progress=progress, attempts=0)
    return (
        []
        if updated == replication
        else [ev.VmSiteReplicationAdvanced(vm=self.ref, replication=updated)]
    )


@call(command, role=Role.POOL_OPERATOR)
def switch_over(
    pool: Pool, context: Context, self: Vm, *, is_running_remotely: bool = False
) -> list[ev.Event]:
    """vmpool extension: switch the VM over to its recovery site, and keep it here as a replica.

    The VM is shut down, and the remaining changes are sent. If `is_running_remotely` is true, the
    VM already runs at the recovery site, and its data in this pool is kept as a snapshot. The
    caller must repeat the call every minute while it waits, or else the request expires.

    `site_replication:handover_until` is the time at which the request expires. The call fails with
    OPERATION_NOT_ALLOWED if the VM is not replicated to another pool, or if `site-handover` is
    `refused`.
    """
    replication, name = self.site_replication, self.config.name_label
    if source_of(self):
        return []
    if replication is None or self.is_a_snapshot:
        raise OperationNotAllowed(f"{name} is not replicated to another pool")
    if SITE_HANDOVER.value_in(pool.record.other_config) != ALLOWED:
        raise OperationNotAllowed(
            f"this pool does not allow switchovers, because {SITE_HANDOVER.key} is set to refused"
        )
    if (
        replication.handover_until - context.now > SWITCHOVER_REQUEST_TIMEOUT / 2
        and is_running_remotely == replication.is_running_remotely
    ):
        return []
    requested = with_changes(
        replication,
        handover_until=context.now + SWITCHOVER_REQUEST_TIMEOUT,
        is_running_remotely=is_running_remotely,
        error="",
    )
    events: list[ev.Event] = [ev.VmSiteReplicationAdvanced(vm=self.ref, replication=requested)]
    if replication.handover_until < context.now:
        consequence = (
            "keeps it as a replica"
            if is_running_remotely
            else "shuts it down and sends the remaining changes"
        )
        body = (
            f"Pool {replication.pool} has requested the switchover of {name}, and takes it over. "
            f"This pool {consequence}."
        )
        message_class, uuid = MessageClass.VM, self.uuid
        identity = f"{context.command_id}/asked"
        events.append(
            new_alert_event(
                identity,
                catalog.VM_SWITCHED_OVER,
                body,
                cls=message_class,
                obj_uuid=uuid,
                about=replication.pool,
            )
        )
    return events


@call(command, role=Role.POOL_OPERATOR, errors=(InvalidValue.code, OperationNotAllowed.code))
def request_failover(
    context: Context, self: Vm, action: str, *, restore_point: str = ""
) -> list[ev.Event]:
    """vmpool extension: request a failover or a test failover of another pool's VM.

    `action` is planned-failover, unplanned-failover or test-failover, or "" to withdraw a request.
    `restore_point` is a prefix of the timestamp of the replica to use. By default, the newest
    replica is used. The field `failover_request` shows a pending request. task.begin_job returns
    the failover's task to the job that executes it.
    """
    if not action:
        return [set_state(self.ref, "failover_request", None)] if self.failover_request else []
    if action not in {PLANNED_FAILOVER, UNPLANNED_FAILOVER, TEST_FAILOVER}:
        raise InvalidValue("action", action)
    if len(restore_point) > TIMESTAMP_CHARACTERS_MAX:
        raise InvalidValue("restore_point", restore_point[:TIMESTAMP_CHARACTERS_MAX])
    if (old := self.failover_request) and (old.action, old.restore_point) == (
        action,
        restore_point,
    ):
        return []
    if self.is_a_snapshot or not source_of(self):
        raise OperationNotAllowed(f"{self.config.name_label} is not a replica of another pool's VM")
    at = context.now
    request = FailoverRequest(
        id=context.command_id, action=action, restore_point=restore_point, requested_at=at
    )
    return [set_state(self.ref, "failover_request", request)]


def pending_site_replications(pool: Pool) -> Iterator[tuple[datetime, Vm, SiteReplication]]:
    """Yield (due time, VM, replication) for each cross-pool replication that needs attention.

    That is the case if it has a scheduled replica, a switchover request or an unresolved problem,
    and the VM has no failover request. The due time is that of the next replica, or EPOCH if none
    is due.
    """
    for vm in vms_where(pool, active_replications):
        replication = vm.site_replication
        if replication is None or vm.is_a_snapshot:
            continue
        if is_unchanged(pool, vm, replication):
            due = EPOCH
        elif replication.attempts:
            due = replication.not_before
        else:  # A new or reconfigured replication is due immediately.
            due = (
                next_replica_due(replication)
                if EPOCH < replication.snapshot_time >= replication.ordered_at
                else replication.ordered_at
            )
        is_open = due != EPOCH or replication.handover_until != EPOCH or replication.error
        if is_open and vm.failover_request is None:
            yield due, vm, replication


def record_site_replica_failure(context: Context, vm: Vm, problem: str) -> list[ev.Event]:
    """Return the event that records a failed replication to another pool.

    The next attempt is delayed by backoff. A pending switchover request is dropped, and its caller
    can read `error`.
    """
    assert vm.site_replication is not None
    replication = with_changes(
        with_failure(vm.site_replication, context, problem), handover_until=EPOCH
    )
    return [ev.VmSiteReplicationAdvanced(vm=vm.ref, replication=replication)]


def end_failover_request(context: Context, vm: Vm, action: str, problem: str) -> list[ev.Event]:
    """Return the events that clear a failover request, and raise an alert if it had a problem.

    A failed request is not retried. An operator must decide how to proceed.
    """
    cleared = set_state(vm.ref, "failover_request", None)
    if not problem:
        return [cleared]
    alert_type = (
        catalog.VM_TEST_FAILOVER_FAILED
        if action == TEST_FAILOVER
        else catalog.VM_SITE_FAILOVER_FAILED
    )
    body, message_class = f"{vm.config.name_label}: {problem}", MessageClass.VM
    alert = new_alert_event(
        context.command_id, alert_type, body, cls=message_class, obj_uuid=vm.uuid
    )
    return [cleared, alert]
