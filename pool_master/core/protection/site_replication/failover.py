"""VM.fail_over_site, which lets the recovery site take over the VM of a complete replica.

A failover reverts the standby VM, unblocks it, and reverses its replication. If a client made these
calls one by one, a stalled client could revert a VM that another failover has started meanwhile, and
a killed client could leave a VM without replication.

They are therefore one operation. It is accepted only for a VM that is still a replica, and the
revert's last commit also makes all other changes (I28).
"""

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.protection.host_replication.configuration import format_timestamp
from pool_master.core.protection.site_replication.primary_site import replicate_to_pool
from pool_master.core.protection.site_replication.recovery_site import (
    check_complete_replica,
    promotion_events,
)
from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.calls import call
from pool_master.core.rules.lookup import vm_of
from pool_master.core.schema.datamodel import operation
from pool_master.core.state import arguments as args
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.reverting import accept_revert, assert_revertible
from shared.alerts import catalog
from shared.alerts.alert_type import ROUTINE
from shared.xenapi.enums import MessageClass, Role, VmOperation
from shared.xenapi.errors import OperationNotAllowed


@call(
    operation,
    operation=VmOperation.REVERT,
    role=Role.POOL_OPERATOR,
    errors=("OPERATION_BLOCKED", "SR_FULL"),
)
def fail_over_site(pool: Pool, context: Context, self: Vm, *, is_planned: bool) -> list[ev.Event]:
    """vmpool extension: take over another pool's VM, with the data of this complete replica.

    The VM is reverted to the replica, can then be started, and is replicated to the other pool.
    `is_planned` says that the other pool has handed the VM over. The call is refused if this pool
    already runs the VM.
    """
    check_complete_replica(self)
    vm = vm_of(pool, self.snapshot_of)
    if not source_of(vm):
        raise OperationNotAllowed(f"{vm.config.name_label} has already failed over to this pool")
    assert_revertible(pool, self)
    arguments = args.Revert(
        vm_operation=VmOperation.REVERTING, snapshot=self.ref, promotes=True, is_planned=is_planned
    )
    events = accept_revert(pool, context, arguments)
    if isinstance(events[-1], ev.TaskSucceeded):  # The replica has no disks.
        events[-1:-1] = complete_site_failover(pool, arguments, context)
    return events


def complete_site_failover(pool: Pool, arguments: args.Revert, context: Context) -> list[ev.Event]:
    """Return the events that follow those of the revert in its commit. `pool` is the prior state."""
    replica = pool.vms[arguments.snapshot]
    vm = pool.vms[replica.snapshot_of]
    if not (source := source_of(vm)) or replica.held_replica is None:
        return []  # A client has called VM.promote_replica meanwhile.
    body = (
        f"{vm.config.name_label} has failed over to this pool, using the replica from "
        f"{format_timestamp(replica.held_replica.snapshot_time)}"
        f"{'' if arguments.is_planned else f'; later changes remain in pool {source}'}."
    )
    alert = new_alert_event(
        f"{context.command_id}/failover",
        catalog.VM_FAILED_OVER,
        body,
        cls=MessageClass.VM,
        obj_uuid=vm.uuid,
        priority=ROUTINE if arguments.is_planned else None,
    )
    reversal = replicate_to_pool(context, with_changes(vm, held_replica=None), source)
    return [*promotion_events(pool, vm, context.now), *reversal, alert]
