"""API methods that permanently remove a machine from the pool.

The machine service on the leader's machine performs the removal
(`vmpool/machine/jobs/ejection.py`), because it knows the keys of all machines and which of them are
masters. It reports which machines can be removed, and the progress of each removal. It takes
removals from the job queue (`jobs/job_queue.py`) and completes them there.

Only one machine is removed at a time, and none during an update, because each of these jobs needs
all replicas of the event log.
"""

from typing import Annotated, Final

from pool_master.core.hosts.membership import host_not_dead_error
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.maintenance.evacuation import (
    assert_all_can_migrate,
    guests_with_local_disks,
    preview_removal,
)
from pool_master.core.maintenance.local_disks import (
    describe_object,
    resolve_moved_disks,
    stored_objects,
)
from pool_master.core.rules.access.host_keys import has_revoked_keys
from pool_master.core.rules.allowed.host_operations import evacuation_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.confirmed_losses import Confirmed, assert_confirmed
from pool_master.core.rules.formatting import join_truncated
from pool_master.core.rules.sr_contents import losses_of_host
from pool_master.core.schema.datamodel import command, operation
from pool_master.core.state.ejection import KEY_REVOCATION_PROGRESS, Ejection
from pool_master.core.state.evacuation import MovedDisks
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import PoolRecord
from pool_master.core.state.task import Task
from pool_master.core.state.validation import Validation
from pool_master.core.state.with_changes import with_changes
from shared.limits.ranges import PROGRESS_RANGE
from shared.xenapi.enums import Role
from shared.xenapi.errors import InvalidValue, OperationNotAllowed, OtherOperationInProgress
from shared.xenapi.refs import NULL_HOST, HostRef, TaskRef

# A removal fails if it has not started within this time. The leader's machine polls the job queue
# every few seconds.
START_TIMEOUT_US: Final = 300_000_000
OBJECTS_NAMED_MAX: Final = 5


@call(operation, role=Role.POOL_OPERATOR, of="pool")
def eject(
    pool: Pool,
    context: Context,
    host: Host,
    move_disks: MovedDisks = MovedDisks.DEFAULT,
    confirmed: Confirmed = None,
) -> list[ev.Event]:
    """Permanently remove a host from the pool, even if its machine is a master.

    The host's VMs are migrated away, and its keys are revoked. If another machine can replace it as
    a master, the task ends when that machine has a complete log store. If the host is
    unreachable and may still be running, first confirm with host.declare_dead that it is off. The
    task can be cancelled until the keys are revoked.

    `move_disks` is a vmpool extension, as in host.evacuate. Whatever stays in the host's local SRs
    becomes inaccessible; host.preview_removal names it. `running` and `all` are refused for a dead
    host with local disks, because the caller expects them to move.

    `confirmed` is a vmpool extension: the IDs from host.preview_removal. The call is refused if any
    other object would be lost, and the task fails if that is so before the keys are revoked.

    The host's records are deleted. If it is the leader's host, another master takes over first. The
    task fails before the keys are revoked if an object that `move_disks` selects is still on the
    host. The checks are, in order:

    1. A responsive host must be able to be evacuated now. The errors are those of host.evacuate.
    2. For any other host, an operator must have confirmed that it is off (HOST_IS_LIVE, with
       advice).
    3. The pool must be able to operate without the machine (OPERATION_NOT_ALLOWED).
    """
    moved_disks = MovedDisks.NONE
    if pool.is_reachable(host.ref):
        moved_disks = resolve_moved_disks(pool, host.ref, move_disks)
        assert_all_can_migrate(pool, host, context, moved_disks=moved_disks)
    elif error := host_not_dead_error(pool, host.ref):
        raise error
    elif move_disks in {MovedDisks.RUNNING, MovedDisks.ALL} and stored_objects(pool, host.ref):
        raise OperationNotAllowed(
            f"{host.name_label} is down, so its local disks cannot move; start it, or remove it "
            "again to see and confirm the losses"
        )
    events = _accept_ejection(pool, context, host.uuid, host.ref)
    is_emptying = events and moved_disks is MovedDisks.ALL and stored_objects(pool, host.ref)
    if is_emptying and (conflict := evacuation_error(pool, host)):
        raise conflict  # The removal would join that evacuation, which may move less.
    if events:
        losses = preview_removal(pool, host, moved_disks)
        assert_confirmed(losses, confirmed, f"{host.name_label} was not removed")
    guests = guests_with_local_disks(pool, host.ref) if moved_disks is MovedDisks.RUNNING else ()
    return [
        with_changes(event, moved_disks=moved_disks, guests=guests, confirmed=confirmed)
        for event in events
    ]


@call(operation, role=Role.POOL_OPERATOR, of="pool")
def eject_machine(pool: Pool, context: Context, uuid: str) -> list[ev.Event]:
    """vmpool extension: permanently remove a machine that is not a host from the pool.

    This is pool.eject for a machine that runs no guests. `uuid` is a key of the pool's field
    `machines`.
    """
    if host := pool.host_of_uuid(uuid):
        raise OperationNotAllowed(f"{host.name_label} is a host; use pool.eject to remove it")
    return _accept_ejection(pool, context, uuid, NULL_HOST)


def _accept_ejection(pool: Pool, context: Context, machine: str, host: HostRef) -> list[ev.Event]:
    """Validate and accept the removal of the machine with this UUID.

    `host` is null if the machine is not a host. The result is empty if the call's task is already
    in flight.

    Raises:
        OperationNotAllowed: the machine did not join with a token or is still needed, or the pool
            is being updated or validated.
        OtherOperationInProgress: a removal is already in progress.
    """
    if context.task in pool.operations:
        return []
    record = pool.record.machines.get(machine)
    if record is None:
        raise OperationNotAllowed(
            "the machine did not join with a token; shut it down, then call host.destroy"
        )
    if in_progress := dict.fromkeys(pool.in_flight(Ejection), "eject"):
        raise OtherOperationInProgress("pool", pool.record.ref, in_progress)
    if obstacle := record.get("needed"):
        raise OperationNotAllowed(obstacle)
    if pool.record.is_updating:
        raise OperationNotAllowed("the pool is being updated; remove the machine after the update")
    if pool.in_flight(Validation):
        raise OperationNotAllowed(
            "the pool is being validated; cancel that task, or remove the machine afterwards"
        )
    accepted = ev.EjectionAccepted(
        task=context.task,
        task_uuid=context.task_uuid,
        name_label=context.label,
        machine=machine,
        name=record["name"],
        host=host,
    )
    return [accepted]


def decide_unstarted_ejections(pool: Pool) -> list[ev.Event]:
    """Return the events that fail removals which no machine service has started in time."""
    error = OperationNotAllowed(
        "the removal was never started; vmpool-machine must be running on the leader's machine, "
        "so run `vmpool doctor` there"
    )
    return [
        ev.TaskFailed(task=ref, error_info=tuple(error.description))
        for ref, ejection in pool.in_flight(Ejection).items()
        if pool.time_us - ejection.accepted_us > START_TIMEOUT_US
        and not pool.tasks[ref].name_description
    ]


def fail_ejection(pool: Pool, task: TaskRef, error_info: tuple[str, ...]) -> list[ev.Event]:
    """Return the events that fail a removal and, if possible, enable the host again.

    The host is enabled only if it was enabled before and still has its keys. Its evacuated VMs then
    migrate back. The host stays disabled while it is being evacuated, rebooted or shut down.
    """
    ejection = pool.in_flight(Ejection)[task]
    events: list[ev.Event] = [ev.TaskFailed(task=task, error_info=error_info)]
    host = pool.host_of_uuid(ejection.machine)
    if host is None or host.enabled or has_revoked_keys(pool, host) or evacuation_error(pool, host):
        return events
    return [*events, ev.HostEnabled(host=host.ref)] if ejection.was_enabled else events


@call(command, role=Role.POOL_ADMIN, of="pool")
def report_ejection(
    pool: Pool, task: Task, progress: Annotated[float, PROGRESS_RANGE], step: str
) -> list[ev.Event]:
    """vmpool extension: report the progress and the current step of a machine's removal."""
    if not isinstance(ejection := pool.operations.get(task.ref), Ejection):
        raise OperationNotAllowed("the task is not the removal of a machine")
    if task.progress < KEY_REVOCATION_PROGRESS <= progress:
        _assert_disks_have_moved(pool, ejection)
        if host := pool.host_of_uuid(ejection.machine):
            losses = losses_of_host(pool, host.ref)
            assert_confirmed(losses, ejection.confirmed, f"{host.name_label} was not removed")
    if (task.progress, task.name_description) == (progress, step):
        return []
    return [ev.OperationProgressed(task=task.ref, progress=progress, remark=step)]


def _assert_disks_have_moved(pool: Pool, ejection: Ejection) -> None:
    """Raise an error if a removal would lose objects that its caller expects to have moved.

    They may have been created after the evacuation, the host may have died before its end, or a
    guest may have stopped before it was copied.
    """
    host = pool.host_of_uuid(ejection.machine)
    if host is None or ejection.moved_disks is MovedDisks.NONE:
        return
    moves_all = ejection.moved_disks is MovedDisks.ALL
    if refs := [x for x in stored_objects(pool, host.ref) if moves_all or x in ejection.guests]:
        names = join_truncated([describe_object(pool, ref) for ref in refs], OBJECTS_NAMED_MAX)
        raise OperationNotAllowed(f"{host.name_label} still has {names}; remove the host again")


@call(command, role=Role.POOL_ADMIN, of="pool")
def set_machines(self: PoolRecord, value: dict[str, dict[str, str]]) -> list[ev.Event]:
    """vmpool extension: record the machines that can be removed from the pool, by UUID.

    Each entry has the machine's `name`. The key `needed` gives the reason why the machine cannot be
    removed now, if there is one. The key `nats_servers` is 1 for a master, 2 for a master that also
    runs the arbiter, and otherwise 0. The key `warning` describes the effect of removing a master.
    """
    for uuid in (uuid for uuid, machine in value.items() if "name" not in machine):
        raise InvalidValue("value", f"the machine {uuid} has no name")
    return [ev.FieldSet(object_class="pool", ref=self.ref, field="machines", value=value)]
