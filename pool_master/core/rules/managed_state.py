"""Rules for the state that the pool keeps for backups and replicas (I36).

Jobs act on this state with a pool-admin's privileges. It is therefore in fields that no setter and
no `create` can write, and that are not among the settings which copies inherit: `job` on VMs, disks
and networks, and `working_snapshot`, `held_replica`, `resume_points`, `failover_request` and
`replicates` on VMs.

A pool-operator sets `job` in the call that creates the object, so a crash leaves nothing untracked.
A vm-power-admin can create working snapshots only for a store that no schedule uses. Renaming a
working snapshot detaches it from its job, but does not stop a deletion that has begun.

See docs/design/backups.md#the-engine.
"""

from typing import Final

from msgspec import to_builtins

from pool_master.core.log.events import FieldSet
from pool_master.core.rules.access.roles import assert_role
from pool_master.core.schema.datamodel import Field, StringMap, derived
from pool_master.core.state.subject import Actor, ActorKind
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.backup.managed_state import HeldReplica, OwningJob, encode_state
from shared.limits.names import is_uuid, validate
from shared.xenapi.enums import JobPurpose, Role
from shared.xenapi.errors import OperationNotAllowed

NO_REPLICA: Final = HeldReplica()


def state_field(name: str, doc: str) -> Field:
    """Declare the API field that shows a record's attribute `name` as a map of strings."""
    return derived(
        name,
        StringMap,
        f"vmpool extension: {doc}; otherwise empty",
        lambda _pool, record: encode_state(getattr(record, name)),
    )


JOB_FIELD: Final = state_field(
    "job", "the `purpose` and `id` of the job that created this object and will delete it"
)


def assert_pool_operator(actor: Actor, permission: str) -> None:
    """Raise PermissionDenied for a user below pool-operator, the lowest role without a scope."""
    assert_role(Role(actor.role or Role.POOL_ADMIN), Role.POOL_OPERATOR, permission)


def owning_job(purpose: JobPurpose, job_id: str) -> OwningJob:
    """Return the job that a caller has named. Raise InvalidValue unless `job_id` is a UUID."""
    return OwningJob(purpose, validate(job_id, is_uuid, "job_id"))


def is_validation(job: OwningJob | None) -> bool:
    """Return whether an object with this `job` belongs to a validation."""
    return job is not None and job.purpose is JobPurpose.VALIDATION


def is_test_vm(vm: Vm) -> bool:
    """Return whether a VM is the temporary VM of a validation, a boot test or a test failover.

    Schedules, replication, automatic migrations and automatic restarts ignore such a VM.
    """
    return vm.job is not None and vm.job.purpose is not JobPurpose.RESTORE


def assert_replicable(vm: Vm) -> None:
    """Raise OperationNotAllowed for a test VM, whose replica would outlive it."""
    if is_test_vm(vm):
        raise OperationNotAllowed(f"{vm.config.name_label} is a temporary VM of a test")


def inherited_job(source: OwningJob | None, actor: Actor | None = None) -> OwningJob | None:
    """Return the job that owns a clone, snapshot or image of an object whose job is `source`.

    Only a validation passes on its ownership. A copy that a user requests belongs to that user, so
    that no cleanup deletes it. `actor` is None for an image that only its VM can use.
    """
    is_for_user = actor is not None and actor.kind is ActorKind.USER
    return source if is_validation(source) and not is_for_user else None


def set_state(vm: str, field: str, value: object) -> FieldSet:
    """Return the event that sets a state field, such as `held_replica`, of a VM.

    `vm` is the VM's reference. `value` is converted to built-in types for the event log.
    """
    return FieldSet(object_class="VM", ref=vm, field=field, value=to_builtins(value))


def change_replica(vm: Vm, **changes: object) -> FieldSet:
    """Return the event that changes members of a VM's `held_replica`."""
    return set_state(vm.ref, "held_replica", with_changes(vm.held_replica or NO_REPLICA, **changes))
