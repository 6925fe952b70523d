"""Keeps users below pool-operator from changing replicas and working snapshots (I51).

authorization.py applies this check to the effect of every call, so it also covers methods that are
added later. Users can read, clone and rename any managed copy.

- A site replica belongs to another pool. Users can neither change nor delete any part of it.
- The other managed copies are snapshots of this pool's VMs. Users cannot change their disks and
  drives. They can delete them, because they could otherwise not delete their own VMs.
- A VM that is being handed over to another pool becomes a replica. Users cannot unblock its start.

See docs/design/backups.md#copies-and-networks.
"""

from collections.abc import Iterator
from typing import Any, Final

from pool_master.core.log.events import Event
from pool_master.core.rules.access.managed_copies import (
    MANAGED_COPY_ROLE,
    is_managed_copy,
    is_site_replica,
    managed_copy_with_disk,
    refusal,
)
from pool_master.core.rules.replica_queries import release_events
from pool_master.core.state.network import Vif
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vbd, Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.state.vtpm import Vtpm
from shared.xenapi.enums import VdiOperation, VmOperation
from shared.xenapi.errors import PermissionDenied
from shared.xenapi.start_blocks import StartBlock, decode_start_block

# The settings on which no job and no failover depends.
_LABELS: Final = ("name_label", "name_description", "tags", "other_config")
# A site failover selects VMs by their tags.
_UNGUARDED_VM: Final = ("name_label", "name_description", "other_config", "blocked_operations")
# The fields outside `config` that a call can change.
_VM_STATE: Final = ("held_replica", "resume_points", "replication", "site_replication")
_VDI_STATE: Final = ("location", "on_boot")
_READING_VM: Final = (VmOperation.CLONE, VmOperation.COPY, VmOperation.SNAPSHOT)
_READING_VDI: Final = (
    *(VdiOperation.CLONE, VdiOperation.COPY),
    *(VdiOperation.SNAPSHOT, VdiOperation.UPDATE),
)


def guard_managed_copies(
    before: Pool, after: Pool, *, old: Any, new: Any, method: str
) -> list[Event]:
    """Check the change of a record from `old` to `new`, and return the events that must follow it.

    `old` is None for a created record, and `new` for a deleted one. The events turn a snapshot that
    loses a disk into an ordinary snapshot, so that no job or failover takes it for complete.

    Raises:
        PermissionDenied: the change affects a managed copy.
    """
    if isinstance(old, Vdi) and (copy := managed_copy_with_disk(before, old.ref)):
        return _guard_disk(before, after, copy, old=old, new=new, method=method)
    for copy in _changed_copies(before, after, old, new):
        raise refusal(before, copy, method)
    if isinstance(old, Vm) and new is not None and _handover_blocks(old) - _handover_blocks(new):
        raise PermissionDenied(
            method,
            f"{old.config.name_label} is being handed over to another pool, so unblocking its start"
            f" requires the role {MANAGED_COPY_ROLE}: wait for the switchover, or ask an"
            " administrator",
        )
    return []


def _handover_blocks(vm: Vm) -> set[VmOperation]:
    """Return the operations that a switchover has blocked."""
    blocks = vm.config.blocked_operations
    return {x for x in blocks if decode_start_block(blocks[x]) is StartBlock.HANDOVER}


def _guard_disk(
    before: Pool, after: Pool, copy: Vm, *, old: Vdi, new: Vdi | None, method: str
) -> list[Event]:
    """Check the change of a disk of `copy`, and return the events that must follow it."""
    if not _stays_managed(before, after, copy):
        return []
    is_foreign = is_site_replica(before, copy)
    if new is None or VdiOperation.DESTROY in _started(old, new):
        if not is_foreign and (copy.working_snapshot or copy.held_replica or copy.replicates):
            return release_events(copy)
    elif not _differs(old, new, _VDI_STATE):
        allowed = _READING_VDI if is_foreign else (*_READING_VDI, VdiOperation.MIRROR)
        if all(operation in allowed for operation in _started(old, new)):
            return []
    raise refusal(before, copy, method)


def _changed_copies(before: Pool, after: Pool, old: Any, new: Any) -> Iterator[Vm]:
    """Yield the managed copies that the change of a VM or device record affects."""
    record = old or new
    if isinstance(old, Vm):
        if is_site_replica(before, old) and (new is None or _is_replica_changed(old, new)):
            yield old
    elif isinstance(record, Vif | Vtpm):
        vm = before.vms.get(record.VM if isinstance(record, Vtpm) else record.config.VM)
        if vm is not None and is_site_replica(before, vm) and old != new:
            yield vm
    elif isinstance(record, Vbd) and (old is None or new is None or _differs(old, new)):
        is_disk_deleted = record.config.VDI in before.vdis and record.config.VDI not in after.vdis
        owner = None if is_disk_deleted else before.vms.get(record.config.VM)
        user = new and managed_copy_with_disk(before, new.config.VDI)
        yield from (x for x in (owner, user) if x and _stays_managed(before, after, x))


def _stays_managed(before: Pool, after: Pool, vm: Vm) -> bool:
    """Return whether a VM is a site replica, or is a managed copy both before and after a call.

    VM.destroy and VM.fail_over end the management of a snapshot, and may change its disks.
    """
    is_managed = is_managed_copy(before, vm.ref) and is_managed_copy(after, vm.ref)
    return is_managed or is_site_replica(before, vm)


def _is_replica_changed(old: Vm, new: Vm) -> bool:
    """Return whether a call changes a site replica's record, or starts an operation that does."""
    old_blocks, new_blocks = (
        {key: x for key, x in vm.config.blocked_operations.items() if key != VmOperation.DESTROY}
        for vm in (old, new)
    )
    return (
        old_blocks != new_blocks
        or _differs(old, new, _VM_STATE, ignored=_UNGUARDED_VM)
        or any(operation not in _READING_VM for operation in _started(old, new))
    )


def _differs(
    old: Any, new: Any, state: tuple[str, ...] = (), *, ignored: tuple[str, ...] = _LABELS
) -> bool:
    """Return whether two records differ in a field of `state`, or in a setting that is not ignored."""
    settings = (name for name in old.config.__struct_fields__ if name not in ignored)
    return any(getattr(old, name) != getattr(new, name) for name in state) or any(
        getattr(old.config, name) != getattr(new.config, name) for name in settings
    )


def _started(old: Vm | Vdi, new: Vm | Vdi) -> list[str]:
    """Return the operations that a call has started on a VM or disk."""
    return [x for task, x in new.current_operations.items() if task not in old.current_operations]
