"""host.evacuate, and the API methods that check whether a host can be evacuated."""

from collections.abc import Iterator
from typing import Annotated, Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.overcommit import guard_failover_plan
from pool_master.core.ha.settled_pool import after_operations, expected_migrations
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.maintenance.evacuation_plan import (
    EvacuationPlan,
    expected_destinations,
    guests_to_evacuate,
    plan_evacuation,
    plan_stored_objects,
)
from pool_master.core.maintenance.evacuation_steps import (
    advance_evacuation,
    stop_guest,
    summarize_error,
)
from pool_master.core.maintenance.local_disks import (
    DiskCopy,
    describe_object,
    drives_with_local_isos,
    has_local_disks,
    mover_of,
    resolve_moved_disks,
    stored_objects,
)
from pool_master.core.rules.allowed.host_operations import host_operation_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.confirmed_losses import unconfirmed
from pool_master.core.rules.lookup import network_of
from pool_master.core.rules.sr_contents import (
    contents_of,
    describe_vm,
    local_srs_of,
    losses_of_host,
)
from pool_master.core.rules.storage.disks import vdi_in
from pool_master.core.schema.datamodel import (
    STRING,
    StringMap,
    command,
    map_of,
    operation,
    query,
    ref_to,
    set_of,
)
from pool_master.core.state.evacuation import Evacuation, EvacuationMethod, MovedDisks
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.with_changes import with_changes
from shared.limits.ranges import EVACUATION_BATCH_RANGE
from shared.xenapi.enums import HostOperation, Role
from shared.xenapi.errors import (
    CannotEvacuateHost,
    HostOffline,
    OperationNotAllowed,
    VmHasVusbs,
    XenApiError,
)
from shared.xenapi.refs import NULL, HostRef, NetworkRef, VmRef, is_null

# The default number of concurrent migrations, as in XenServer.
BATCH_SIZE_DEFAULT: Final = 10


@call(operation, role=Role.POOL_OPERATOR, errors=("HOST_CANNOT_ATTACH_NETWORK",))
def evacuate(
    pool: Pool,
    context: Context,
    host: Host,
    network: NetworkRef = NetworkRef(NULL),
    *,
    evacuate_batch_size: Annotated[int, EVACUATION_BATCH_RANGE] = 0,
    allow_overcommit: bool = False,
    move_disks: MovedDisks = MovedDisks.DEFAULT,
) -> list[ev.Event]:
    """Disable the host, and migrate all its VMs to other hosts.

    No VM starts on the host until it is enabled again. The call fails with the first obstacle
    unless every VM can migrate and the other hosts have enough memory for all of them. If an
    obstacle appears later, the task waits until it is gone. The VMs must also fit, within the
    failover plan, after the evacuations of other hosts that are in progress.

    The migrations use `network`, or the pool's migration network if it is null.

    `move_disks` is a vmpool extension. With `running`, VMs move with their local disks, and do not
    return afterwards. With `all`, so do halted and suspended VMs, templates and unattached disks,
    and the ISOs of the host's own libraries are ejected from all VMs.
    `default` follows the pool's setting evacuation-moves-disks. See host.preview_evacuation.

    evacuate_batch_size is the number of concurrent migrations; 0 means the default, 10. If the task
    is cancelled, running migrations complete and no new ones start. The task succeeds when the host
    is empty, and lists the VMs for which it waits in its `name_description`. Completed migrations
    are never undone, and the host stays disabled. `allow_overcommit` is a vmpool extension:
    evacuate even if the pool then tolerates fewer host failures than configured.

    With the `move_disks` value `none`, a guest with a local disk is VM_REQUIRES_SR. `all` applies
    to the SRs that only this host has. `default` is `none`, or `running` if the pool's
    `other_config:evacuation-moves-disks` is `on`. During a removal, it is the value of pool.eject.
    """
    batch_size = evacuate_batch_size or BATCH_SIZE_DEFAULT
    accepted = accept_evacuation(pool, host, context, batch_size=batch_size, move_disks=move_disks)
    if not is_null(network):
        accepted = with_changes(accepted, network=network_of(pool, network).ref)
    return begin_evacuation(pool, host, accepted, context, allow_overcommit=allow_overcommit)


def begin_evacuation(
    pool: Pool,
    host: Host,
    accepted: ev.EvacuationAccepted,
    context: Context,
    *,
    allow_overcommit: bool,
) -> list[ev.Event]:
    """Return the events that disable the host and start the evacuation `accepted`.

    They include the first migrations, suspends or shutdowns. `allow_overcommit` skips the check of
    the failover plan. A host that is still enabled is disabled only until its next boot.

    Raises:
        XenApiError: a guest cannot leave the host, or the failover plan would break.
    """
    if error := host_operation_error(pool, host, HostOperation.EVACUATE):
        raise error
    if accepted.by is EvacuationMethod.MIGRATE:
        assert_all_can_migrate(
            pool,
            host,
            context,
            allow_overcommit=allow_overcommit,
            network=accepted.network,
            moved_disks=accepted.moved_disks,
        )
    draft = Draft(pool, context)
    draft.add(*disable_until_boot(host), accepted)
    if accepted.by is not EvacuationMethod.MIGRATE:
        evacuation = draft.pool.in_flight(Evacuation)[accepted.task]
        for vm in guests_to_evacuate(pool, host.ref):
            if not vm.current_operations:
                stop_guest(draft.pool, evacuation, vm, context)
    advance_evacuation(draft, context.task)
    if accepted.by is EvacuationMethod.MIGRATE or allow_overcommit:
        return draft.events
    return guard_failover_plan(pool, draft.events, context)


def assert_all_can_migrate(
    pool: Pool,
    host: Host,
    context: Context,
    *,
    allow_overcommit: bool = False,
    network: str = "",
    moved_disks: MovedDisks,
) -> None:
    """Check that all guests can migrate off the host without breaking the failover plan.

    `allow_overcommit` skips the check of the failover plan. `network` replaces the pool's
    migration network. If `moved_disks` is ALL, the other objects in local SRs are checked too.

    Raises:
        XenApiError: the first obstacle.
    """
    for state in _now_and_after_evacuations(pool, context):
        disabled = Draft(state, context)
        disabled.add(*disable_until_boot(host))
        plan = plan_evacuation(disabled.pool, host.ref, network=network, moved_disks=moved_disks)
        for error in plan.errors.values():
            raise error
        if state is pool:
            _plan_copies(disabled.pool, host.ref, plan, moved_disks)
        if not allow_overcommit:
            _check_failover_plan(state, host, plan, context)


def _plan_copies(
    pool: Pool, host: HostRef, plan: EvacuationPlan, moved_disks: MovedDisks
) -> list[DiskCopy]:
    """Return all copies of an evacuation, or raise the first obstacle of a stored object."""
    copies = list(plan.copies.values())
    stored = stored_objects(pool, host) if moved_disks is MovedDisks.ALL else []
    for ref, outcome in plan_stored_objects(pool, host, plan, stored):
        if isinstance(outcome, VmHasVusbs):
            raise outcome  # It names the VM, and clients have advice for it.
        if isinstance(outcome, XenApiError):
            reason = summarize_error(outcome.description)
            if isinstance(outcome, OperationNotAllowed):
                reason = outcome.parameters[0]  # It has its own advice.
            else:
                reason += ". Remove that obstacle, or move or delete the object"
            raise OperationNotAllowed(
                f"{describe_object(pool, ref)} cannot move to another host: {reason}"
            ) from outcome
        copies.append(outcome)
    return copies


def _now_and_after_evacuations(pool: Pool, context: Context) -> Iterator[Pool]:
    """Yield the pool and, if hosts are being evacuated, a fork in which their guests have migrated.

    An evacuation reserves memory only for its running migrations. Without the second state, two
    evacuations could both count on the same free memory.
    """
    yield pool
    migrating = [
        each
        for each in pool.in_flight(Evacuation).values()
        if each.by is EvacuationMethod.MIGRATE and not each.is_cancelling
        if each.host in pool.hosts
    ]
    if migrating:
        draft = Draft(after_operations(pool, context) or pool, context)
        for each in migrating:
            destinations = expected_destinations(draft.pool, each)
            draft.add(*expected_migrations(draft.pool, destinations))
        yield draft.pool


def disable_until_boot(host: Host) -> list[ev.Event]:
    """Return the event that disables the host until its next boot, if it is enabled."""
    return [ev.HostDisabled(host=host.ref, until_boot=True)] if host.enabled else []


def _check_failover_plan(pool: Pool, host: Host, plan: EvacuationPlan, context: Context) -> None:
    """Raise if the completed evacuation would break the failover plan.

    Intermediate states are not checked.
    """
    moved = expected_migrations(pool, plan.destinations)
    guard_failover_plan(pool, [*disable_until_boot(host), *moved], context)


def accept_evacuation(
    pool: Pool,
    host: Host,
    context: Context,
    *,
    batch_size: int = BATCH_SIZE_DEFAULT,
    move_disks: MovedDisks = MovedDisks.DEFAULT,
) -> ev.EvacuationAccepted:
    """Return the event that accepts the evacuation of the host's current guests by migration.

    `batch_size` is the maximum number of concurrent migrations. The function checks nothing; see
    `begin_evacuation`.
    """
    return ev.EvacuationAccepted(
        task=context.task,
        task_uuid=context.task_uuid,
        name_label=context.label,
        host=host.ref,
        batch_size=batch_size,
        boot_id=host.boot_id,
        guests=tuple(vm.ref for vm in guests_to_evacuate(pool, host.ref)),
        moved_disks=resolve_moved_disks(pool, host.ref, move_disks),
    )


def plan_for_query(pool: Pool, host: Host, move_disks: MovedDisks) -> EvacuationPlan:
    """Return the plan of an evacuation with this value of the parameter `move_disks`."""
    moved_disks = resolve_moved_disks(pool, host.ref, move_disks)
    return plan_evacuation(pool, host.ref, moved_disks=moved_disks)


@call(query)
def preview_evacuation(pool: Pool, self: Host, move_disks: MovedDisks) -> tuple[StringMap, ...]:
    """vmpool extension: return the local disks that host.evacuate would copy, and the CDs to eject.

    Each entry has an `action` ("copy" or "eject"), the `ref` of a VM or an unattached disk, and a
    `text` that names the object. A copy also has the destination `host`, and the estimated `size` in
    bytes, which includes snapshots. With `running`, only the CDs of VMs with a copy are listed. The
    call fails if one of these objects cannot move.
    """
    moved_disks = resolve_moved_disks(pool, self.ref, move_disks)
    if moved_disks is MovedDisks.NONE or not pool.is_reachable(self.ref):
        return ()
    plan, local_srs = plan_for_query(pool, self, moved_disks), local_srs_of(pool, self.ref)
    for vm, error in plan.errors.items():
        if has_local_disks(pool, pool.vms[vm], local_srs):
            raise error
    copies = _plan_copies(pool, self.ref, plan, moved_disks)
    entries = [
        {"action": "copy", "ref": x.ref, "text": describe_object(pool, x.ref)}
        | {"host": x.host, "size": str(x.sizes.total())}
        for x in copies
    ]
    for drive in drives_with_local_isos(pool, self.ref):
        if moved_disks is MovedDisks.ALL or drive.config.VM in plan.copies:
            iso, owner = vdi_in(pool, drive).config.name_label, pool.vms[drive.config.VM]
            text = f"{iso} from {describe_vm(pool, owner)}"
            entries.append({"action": "eject", "ref": owner.ref, "text": text})
    return tuple(entries)


@call(query)
def preview_removal(
    pool: Pool, self: Host, move_disks: MovedDisks, confirmed: tuple[str, ...] = ()
) -> tuple[StringMap, ...]:
    """vmpool extension: return everything that the pool would lose if the host were removed.

    These are the objects in its local SRs that pool.eject does not move with this value of
    `move_disks`. Nothing moves off a host that is unreachable. Memory images and TPM states are
    listed too if the pool does not know which host has them. The entries are those of
    SR.preview_forget, without those whose IDs are in `confirmed`.
    """
    moved_disks = resolve_moved_disks(pool, self.ref, move_disks)
    contents, moving = contents_of(pool, local_srs_of(pool, self.ref)), set[str]()
    if pool.is_reachable(self.ref) and moved_disks is MovedDisks.ALL:
        moving = {mover_of(pool, each) for each in contents} - {""}
    elif pool.is_reachable(self.ref) and moved_disks is MovedDisks.RUNNING:
        moving = set(guests_with_local_disks(pool, self.ref))
    moved = {x for x in contents if mover_of(pool, x) in moving}
    return unconfirmed(losses_of_host(pool, self.ref, moved), confirmed)


def guests_with_local_disks(pool: Pool, host: HostRef) -> tuple[VmRef, ...]:
    """Return the host's guests that can leave it only with their disks."""
    local_srs, guests = local_srs_of(pool, host), guests_to_evacuate(pool, host)
    return tuple(vm.ref for vm in guests if has_local_disks(pool, vm, local_srs))


@call(query, queries_hosts=True, returns=map_of(ref_to("VM"), set_of(STRING)))
def get_vms_which_prevent_evacuation(
    pool: Pool, self: Host, move_disks: MovedDisks = MovedDisks.DEFAULT
) -> dict[VmRef, tuple[str, ...]]:
    """Return the VMs that cannot migrate off the host now, each with its error.

    The destination hosts are queried as they are for a migration. `move_disks` is a vmpool
    extension, as in host.evacuate.
    """
    errors = plan_for_query(pool, self, move_disks).errors
    return {vm: tuple(error.description) for vm, error in errors.items()}


@call(query, returns=map_of(ref_to("VM"), set_of(STRING)))
def retrieve_wlb_evacuate_recommendations(
    pool: Pool, self: Host, move_disks: MovedDisks = MovedDisks.DEFAULT
) -> dict[VmRef, tuple[str, ...]]:
    """Return the destination that each VM would get if the host were evacuated now.

    Each value is either "WLB", the destination's UUID and the reason for the choice, or the error
    that prevents the migration. `move_disks` is a vmpool extension, as in host.evacuate. The reason
    is empty if only the free capacity has decided.
    """
    # XenServer queries its Workload Balancing (WLB) service here, hence the first element.
    plan = plan_for_query(pool, self, move_disks)
    moves = {
        vm: ("WLB", pool.hosts[host].uuid, plan.explain_destination(vm))
        for vm, host in plan.destinations.items()
    }
    return moves | {vm: tuple(error.description) for vm, error in plan.errors.items()}


@call(command, queries_hosts=True, role=Role.POOL_OPERATOR)
def assert_can_evacuate(
    pool: Pool,
    context: Context,
    host: Host,
    *,
    allow_overcommit: bool = False,
    move_disks: MovedDisks = MovedDisks.DEFAULT,
) -> list[ev.Event]:
    """Check that the host can be evacuated, without changing anything.

    The call also checks that the destination hosts accept the VMs, and that the failover plan
    allows the evacuation. The errors of host.get_vms_which_prevent_evacuation are combined into
    `CANNOT_EVACUATE_HOST ["CODE,parameter|CODE,parameter"]`. `allow_overcommit` and `move_disks`
    are vmpool extensions, as in host.evacuate.
    """
    if not pool.is_reachable(host.ref):
        raise HostOffline(host.ref)
    for state in _now_and_after_evacuations(pool, context):
        plan = plan_for_query(state, host, move_disks)
        if plan.errors:
            raise CannotEvacuateHost(plan.errors.values())
        if state is pool:
            _plan_copies(pool, host.ref, plan, move_disks)
        if not allow_overcommit:
            _check_failover_plan(state, host, plan, context)
    return []
