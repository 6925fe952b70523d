"""Moves the pool's own state from keys of `other_config` and from names into typed fields (I36).

Logs of version 0.1.0 hold this state as keys that any vm-admin could write, and trusted clients
still send it in that form. A value counts only if its event came from the pool itself, from a role
that cannot have a scope, or from the API method that maintains the value. The log records the actor
and the method of every event, so each master computes the same state.

An untrusted key stays in the stored map, where it has no effect. If a trusted client later writes
the whole map back, that key is unchanged and still does not count.
"""

from collections.abc import Iterable, Mapping
from typing import Final, TypeVar

from pool_master.core.log import events as ev
from pool_master.core.rules.state_keys import (
    NO_REPLICA,
    Stateful,
    is_trusted,
    job_of_clone,
    state_keys,
    with_replica_keys,
)
from pool_master.core.state import arguments as args
from pool_master.core.state.network import Network
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.replication import FailoverRequest
from pool_master.core.state.storage import StorageOperationRecord, Vdi
from pool_master.core.state.subject import Actor
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.backup.working_snapshots import SnapshotPurpose, WorkingSnapshot
from shared.protocol.codec import datetime_from_us
from shared.xenapi.vm_keys import (
    BACKUP_CHECK,
    CHECK_SUFFIX,
    JOB_KEYS,
    REPLICA_OF,
    REPLICATES,
    SITE_FAILOVER_REQUEST,
    SITE_RETAINED_UNTIL,
    SITE_SEQUENCE_NUMBER,
    SITE_SOURCE_SNAPSHOT,
    SITE_TIMESTAMP,
    is_state_key,
    job_id,
)

Record = TypeVar("Record", bound=Stateful)
Created = TypeVar("Created", Vdi, Network)

# The keys whose values these API methods compute, whatever the caller's role is.
_MAINTAINED: Final = {
    "VM.prepare_replica": (REPLICA_OF,),
    "VM.complete_replica": (
        SITE_SOURCE_SNAPSHOT,
        SITE_TIMESTAMP,
        SITE_SEQUENCE_NUMBER,
        SITE_RETAINED_UNTIL,
    ),
}
# The API methods that replace the whole map, and so remove the keys that the new map lacks.
_REPLACING: Final = ("set_other_config", "promote_replica")
# Removing these keys needs a trusted actor, unless the replica is released too. Anyone may remove
# the other keys, because that only makes the pool do less.
_RETENTION_KEYS: Final = (SITE_TIMESTAMP, SITE_SEQUENCE_NUMBER, SITE_RETAINED_UNTIL)


def method_of(label: str) -> str:
    """Return the API method for an event's cause or a task's name, without the "Async." prefix."""
    return label.removeprefix("Async.")


def update_state_after_edit(
    old: Record,
    new: Record,
    event: ev.FieldSet | ev.MapKeySet | ev.MapKeyRemoved,
    recorded: ev.RecordedEvent,
) -> Record:
    """Return `new` with the edited state keys of `other_config` moved into its typed fields.

    State keys are the entries that represent state that the pool manages, such as `held_replica`.
    Only values from a trusted actor, or from the API method that maintains the key, take effect,
    and an edit never sets `job`. Any actor can remove a key, but an untrusted one removes the
    retention keys only together with REPLICA_OF. `old` and `new` are the object before and after
    the event changed the stored map.
    """
    shown, trusted = state_keys(old), is_trusted(recorded.actor)
    method, stored = method_of(recorded.cause), new.config.other_config
    if isinstance(event, ev.FieldSet):
        known = old.config.other_config
        given = {k: v for k, v in stored.items() if v not in {known.get(k), shown.get(k)}}
        removed = [k for k in shown if k not in stored] if method.endswith(_REPLACING) else []
    elif isinstance(event, ev.MapKeySet):
        given, removed = {event.key: event.value}, []
    else:
        given, removed = {}, [event.key] if event.key in shown else []
    # An object belongs to a job only from its creation.
    keys = {k: v for k, v in given.items() if trusted and is_state_key(k) and k not in JOB_KEYS}
    keys |= {key: stored[key] for key in _MAINTAINED.get(method, ()) if key in stored}
    is_released = trusted or REPLICA_OF in removed
    keys |= {key: "" for key in removed if is_released or key not in _RETENTION_KEYS}
    return _with_keys(new, keys, recorded) if keys or shown else new


def update_state_after_rename(vm: Vm, recorded: ev.RecordedEvent) -> Vm:
    """Return a renamed VM with `job` updated. A user's rename detaches a snapshot from its job.

    Only two renames by a trusted actor keep the job: those that mark the same target's snapshot as
    complete, or as being deleted. The second mark is final, whatever name the snapshot gets later.
    """
    old, name = vm.working_snapshot, vm.config.name_label
    if not (vm.job and vm.is_a_snapshot) or name == vm.job or (old and old.is_deleting):
        return vm
    successors = (old.as_complete(), old.as_deleting()) if old else ()
    stays_with_job = is_trusted(recorded.actor) and WorkingSnapshot.decode(name) in successors
    return with_changes(vm, job=name if stays_with_job else "")


def update_state_after_revert(vm: Vm, snapshot: Vm | None) -> Vm:
    """Return a reverted VM with `held_replica` copied from the snapshot, except for its source.

    That field records which replicated data the disks hold. The source is not copied, because a
    revert never turns a VM into a replica. The VM keeps its own source only if its stored
    `other_config` has the key REPLICA_OF. A `snapshot` of None counts as one without replicated
    data.
    """
    disks = snapshot.held_replica if snapshot else None
    if disks is None and vm.held_replica is None:
        return vm
    source = (vm.held_replica or NO_REPLICA).source if REPLICA_OF in vm.config.other_config else ""
    replica = with_changes(disks or NO_REPLICA, source=source)
    return _without_redundant_keys(
        with_changes(vm, held_replica=None if replica == NO_REPLICA else replica)
    )


def new_vm_state(pool: Pool, vm: Vm, recorded: ev.RecordedEvent) -> Vm:
    """Return a new VM with `held_replica` or `job` set according to the call that created it.

    VM.prepare_replica makes the VM a replica. A trusted caller's VM.import_record or VM.clone can
    link it to a backup check, restore or test failover. Any other VM is returned unchanged.
    """
    stored, name = vm.config.other_config, vm.config.name_label
    operation = _operation_creating(pool, vm.ref)
    method, actor = _caller(pool, operation, recorded)
    if method == "VM.prepare_replica" and REPLICA_OF in stored:
        return _with_keys(vm, {REPLICA_OF: stored[REPLICA_OF]}, recorded)
    if method == "VM.import_record" and is_trusted(actor):
        # Only 0.1.0 logged such keys. A backup's own record can hold a forged one.
        keys = [key for key in JOB_KEYS if key != BACKUP_CHECK or name.endswith(CHECK_SUFFIX)]
        return _with_job(vm, keys)
    if method == "VM.clone" and operation and (source := pool.vms.get(operation.vm)):
        return with_changes(vm, job=job_of_clone(pool, source, name, actor))
    return vm


def new_snapshot_state(pool: Pool, snapshot: Vm, recorded: ev.RecordedEvent) -> Vm:
    """Return a new snapshot, marked with its purpose in a backup or replication, if any.

    A snapshot from VM.complete_replica gets its VM's `held_replica`. A working snapshot gets its
    name as `job`. A replica that VM.add_replica or a trusted caller creates gets `replicates` from
    its `other_config`.
    """
    origin, name = pool.vms[snapshot.snapshot_of], snapshot.config.name_label
    operation = _operation_creating(pool, snapshot.ref)
    method, actor = _caller(pool, operation, recorded)
    if method == "VM.complete_replica":
        return _without_redundant_keys(with_changes(snapshot, held_replica=origin.held_replica))
    if method == "VM.snapshot" and _is_working_snapshot(pool, name, actor):
        return with_changes(snapshot, job=name)
    copied = snapshot.config.other_config.get(REPLICATES, "")
    is_inherited = operation or copied == origin.config.other_config.get(REPLICATES)
    if copied and not is_inherited and (is_trusted(actor) or method == "VM.add_replica"):
        return _without_redundant_keys(with_changes(snapshot, replicates=copied))
    return snapshot


def new_object_state(pool: Pool, record: Created, recorded: ev.RecordedEvent) -> Created:
    """Return a new disk or network with `job` set, if a trusted caller of `create` named a job."""
    if not any(key in record.config.other_config for key in JOB_KEYS):
        return record
    method, actor = _caller(pool, _operation_creating(pool, record.ref), recorded)
    is_named = method in {"VDI.create", "network.create"} and is_trusted(actor)
    return _with_job(record, JOB_KEYS) if is_named else record


def _operation_creating(pool: Pool, ref: str) -> StorageOperationRecord | None:
    for operation in pool.operations.values():
        if not isinstance(operation, StorageOperationRecord):
            continue
        if isinstance(operation.arguments, args.Clone) and operation.arguments.new_vm == ref:
            return operation
        if any(disk.vdi == ref for disk in operation.new_disks):
            return operation
    return None


def _caller(
    pool: Pool, operation: StorageOperationRecord | None, recorded: ev.RecordedEvent
) -> tuple[str, Actor]:
    """Return the API method and the actor that requested an object.

    They come from the operation's task, because the event's actor may be the host that reported the
    object. Without an operation or a task, they come from the event.
    """
    task = pool.tasks.get(operation.task) if operation else None
    if task is None:
        return method_of(recorded.cause), recorded.actor
    return method_of(task.name_label), task.owner


def _is_working_snapshot(pool: Pool, name: str, actor: Actor) -> bool:
    """Return whether a snapshot with this name and creator belongs to a backup or replication job.

    Untrusted roles can run backups only to their own stores, not to the stores of schedules.
    """
    if (working := WorkingSnapshot.decode(name)) is None:
        return False
    if is_trusted(actor):
        return True
    schedules = (each for record in pool.pools.values() for each in record.schedules.values())
    is_scheduled = any(each.store == working.target for each in schedules)
    return working.purpose is SnapshotPurpose.BACKUP and not is_scheduled


def _with_job(record: Record, keys: Iterable[str]) -> Record:
    stored = record.config.other_config
    job = next((job_id(key, stored[key]) for key in keys if stored.get(key)), "")
    return _without_redundant_keys(with_changes(record, job=job)) if job else record


def _with_keys(record: Record, keys: Mapping[str, str], recorded: ev.RecordedEvent) -> Record:
    """Return the record with these state keys applied to its typed fields; "" removes a key.

    A job key clears `job`, whatever its value. Stored keys that the typed fields now duplicate are
    removed from `other_config`.
    """
    fields: dict[str, object] = {} if keys.keys().isdisjoint(JOB_KEYS) else {"job": ""}
    if isinstance(record, Vm):
        fields["held_replica"] = with_replica_keys(record.held_replica, keys)
        fields["replicates"] = keys.get(REPLICATES, record.replicates)
        if SITE_FAILOVER_REQUEST in keys:
            action, _, made = keys[SITE_FAILOVER_REQUEST].partition(" ")
            at, identity = datetime_from_us(recorded.time_us), f"{record.uuid}/{recorded.sequence}"
            request = FailoverRequest(
                id=identity, action=action, restore_point=made, requested_at=at
            )
            fields["failover_request"] = request if action else None
    return _without_redundant_keys(with_changes(record, **fields))


def _without_redundant_keys(record: Record) -> Record:
    """Return the record without the stored `other_config` keys that its typed fields duplicate."""
    stored, shown = record.config.other_config, state_keys(record)
    rest = {key: value for key, value in stored.items() if shown.get(key) != value}
    if len(rest) == len(stored):
        return record
    return with_changes(record, config=with_changes(record.config, other_config=rest))
