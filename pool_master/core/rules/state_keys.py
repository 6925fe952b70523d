"""Shows the pool's own state as keys of `other_config`, and reads such keys (I36, ADR 69).

Version 0.1.0 stored this state in `other_config`, which every vm-admin can write. It is now in
typed fields: `job`, `held_replica`, `failover_request` and `replicates`. Clients, and recovery sites
that run 0.1.0, still see the old keys, because `other_config` is computed from those fields.

A stored key with one of these names has no effect and is never shown.
"""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final

from msgspec import to_builtins

from pool_master.core.log.events import FieldSet
from pool_master.core.state.network import Network
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.replication import HeldReplica
from pool_master.core.state.storage import Vdi
from pool_master.core.state.subject import Actor, ActorKind
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import SCOPED_ROLES
from shared.xenapi.vm_keys import (
    BACKUP_CHECK,
    JOB_KEYS,
    REPLICA_OF,
    REPLICATES,
    SITE_DISK_CONTENT_PREFIX,
    SITE_FAILOVER_REQUEST,
    SITE_RETAINED_UNTIL,
    SITE_SEQUENCE_NUMBER,
    SITE_SOURCE_SNAPSHOT,
    SITE_TIMESTAMP,
    TEST_FAILOVER_SUFFIX,
    is_state_key,
    job_id,
)

# The record types that have such state.
Stateful = Vm | Vdi | Network
NO_REPLICA: Final = HeldReplica()
_NUMBER_DIGITS_MAX: Final = 15
_YEAR_MAX: Final = 9000


def is_trusted(actor: Actor) -> bool:
    """Return whether an actor may write the state that the pool keeps about an object.

    Every actor may, except users with a role from read-only to vm-power-admin (SCOPED_ROLES).
    """
    return actor.kind is not ActorKind.USER or actor.role not in SCOPED_ROLES


def shown_other_config(_pool: object, record: Stateful) -> Mapping[str, str]:
    """Return `other_config` as clients see it: the users' keys, and the pool's own state."""
    stored, state = record.config.other_config, state_keys(record)
    if not state and not any(map(is_state_key, stored)):
        return stored
    return {**without_state_keys(stored), **state}


def without_state_keys(other_config: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of `other_config` without the keys reserved for the pool's state."""
    return {key: value for key, value in other_config.items() if not is_state_key(key)}


def state_keys(record: Stateful) -> dict[str, str]:
    """Return the pool's state for an object, encoded as entries of `other_config`.

    The entries name the job that the object belongs to and, for a VM, describe its state as a
    replica and any failover request.
    """
    keys = {}
    if record.job:
        kind, _, identity = record.job.partition(" ")
        keys = {kind: identity} if kind in JOB_KEYS else {}
    if not isinstance(record, Vm):
        return keys
    if record.replicates:
        keys[REPLICATES] = record.replicates
    if request := record.failover_request:
        keys[SITE_FAILOVER_REQUEST] = f"{request.action} {request.restore_point}".rstrip()
    return keys | _replica_keys(record.held_replica) if record.held_replica else keys


def _replica_keys(replica: HeldReplica) -> dict[str, str]:
    keys = {
        REPLICA_OF: replica.source,
        SITE_SOURCE_SNAPSHOT: replica.copied,
        SITE_TIMESTAMP: _format_time(replica.snapshot_time),
        SITE_SEQUENCE_NUMBER: str(replica.number or ""),
        SITE_RETAINED_UNTIL: _format_time(replica.kept_until),
        **{SITE_DISK_CONTENT_PREFIX + device: content for device, content in replica.holds.items()},
    }
    return {key: value for key, value in keys.items() if value}


def with_replica_keys(old: HeldReplica | None, keys: Mapping[str, str]) -> HeldReplica | None:
    """Return a replica's state after these keys are set, or None if no state remains.

    An empty or unparsable value clears its field.
    """
    new = {**_replica_keys(old or NO_REPLICA), **keys}
    number = new.get(SITE_SEQUENCE_NUMBER, "")
    is_number = number.isascii() and number.isdecimal() and len(number) <= _NUMBER_DIGITS_MAX
    replica = HeldReplica(
        source=new.get(REPLICA_OF, ""),
        copied=new.get(SITE_SOURCE_SNAPSHOT, ""),
        snapshot_time=_parse_time(new.get(SITE_TIMESTAMP, "")),
        number=int(number) if is_number else 0,
        kept_until=_parse_time(new.get(SITE_RETAINED_UNTIL, "")),
        holds={
            k.removeprefix(SITE_DISK_CONTENT_PREFIX): v
            for k, v in new.items()
            if v and k.startswith(SITE_DISK_CONTENT_PREFIX)
        },
    )
    return None if replica == NO_REPLICA else replica


def job_of_clone(pool: Pool, source: Vm, name: str, actor: Actor) -> str:
    """Return the job ID for a clone of `source` in a test failover; "" for other clones.

    A clone is a test failover if `source` is a complete replica of another pool's VM (a snapshot
    with `held_replica` whose VM still exists), the clone's `name` ends with TEST_FAILOVER_SUFFIX,
    and `actor` may write the pool's state.
    """
    origin = pool.vms.get(source.snapshot_of) if source.held_replica else None
    if origin is None or not (is_trusted(actor) and name.endswith(TEST_FAILOVER_SUFFIX)):
        return ""
    return job_id(BACKUP_CHECK, origin.uuid)


def set_state(vm: str, field: str, value: object) -> FieldSet:
    """Return the event that sets a state field, such as `held_replica`, of a VM.

    `vm` is the VM's reference. `value` is converted to built-in types for the event log.
    """
    return FieldSet(object_class="VM", ref=vm, field=field, value=to_builtins(value))


def change_replica(vm: Vm, **changes: object) -> FieldSet:
    """Return the event that changes members of a VM's `held_replica`."""
    return set_state(vm.ref, "held_replica", with_changes(vm.held_replica or NO_REPLICA, **changes))


def _format_time(moment: datetime) -> str:
    return "" if moment == EPOCH else f"{moment:%Y-%m-%dT%H:%M:%SZ}"


def _parse_time(text: str) -> datetime:
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        return EPOCH
    if not EPOCH.year <= moment.year < _YEAR_MAX:
        return EPOCH
    return moment.astimezone(UTC) if moment.tzinfo else moment.replace(tzinfo=UTC)
