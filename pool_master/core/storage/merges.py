"""The saga of a merge, which removes one image from a disk chain.

A merge changes both the storage and the event log, and a host or the leader can fail in between.

The controller in coalescing.py starts a merge. A host first copies the data, then the leader
records the new chain, and finally the host deletes the merged image.

Safety: the merged image stays unchanged until the event log has the new chain, so the recorded
chain always contains every write. After a failure at any step, the controller finds the same image
again, and repeats the merge or the deletion.

See docs/design/storage.md#files.
"""

from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.storage.disks import (
    backing_locations,
    children_of,
    layers_of,
    may_have_unknown_child,
)
from pool_master.core.rules.storage.merges import images_above, only_child
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord, StorageTask, Vdi
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.coalescing import decide_merges
from pool_master.core.storage.deletion import DESTROY
from pool_master.core.storage.disk_configs import storage_config
from pool_master.core.storage.operations import StorageSaga, fail_host_offline, record_sr_size
from shared.protocol.storage import MergeImages, StorageObservation
from shared.xenapi.errors import SrBackendFailure
from shared.xenapi.refs import NULL_VDI, VdiRef, derive


def _arguments(operation: StorageOperationRecord) -> args.Merge:
    assert isinstance(operation.arguments, args.Merge)
    return operation.arguments


def _merge_action(pool: Pool, operation: StorageOperationRecord) -> MergeImages | None:
    """Return the host's command for the first step, or None if the host has no PBD.

    If the merge has become unsafe, the command names no images. If the VM was destroyed, it names
    an unknown guest. The host refuses such a command, which ends the operation.
    """
    storage, arguments = storage_config(pool, operation.sr, operation.host), _arguments(operation)
    if storage is None:
        return None
    vm = pool.vms.get(operation.vm)
    vm_uuid = derive(operation.identity, "VM") if vm is None else vm.uuid
    empty_action = MergeImages(
        vm_uuid=vm_uuid if operation.kind is StorageTask.MERGE else "",
        incarnation=arguments.incarnation,
        storage=storage,
        device=arguments.device_name,
        above="",
        top="",
        base="",
    )
    top = pool.vdis.get(operation.vdi)
    if top is None or not _is_safe(pool, top, arguments):
        return empty_action
    guest_chain = layers_of(pool, pool.vdis[arguments.disk]) if arguments.disk in pool.vdis else []
    children = (pool.vdis[VdiRef(ref)] for ref in children_of(pool, top.ref))
    above, *siblings = sorted(children, key=lambda child: child not in guest_chain)
    base, *layers = backing_locations(pool, top) or ("",)
    return with_changes(
        empty_action,
        above=above.location,
        top=top.location,
        base=base,
        siblings=tuple(sibling.location for sibling in siblings),
        layers=tuple(layers),
        is_pull=arguments.is_pull,
        delay_s=arguments.delay_s,
    )


def _is_safe(pool: Pool, top: Vdi, arguments: args.Merge) -> bool:
    """Return whether the image `top` can still be merged, and only locked disks depend on it."""
    is_locked = all(x.ref in arguments.locked for x in images_above(pool, top) if x.managed)
    lower = top if arguments.is_pull else pool.vdis.get(top.parent)
    has_children = bool(children_of(pool, top.ref)) and not may_have_unknown_child(pool, top)
    return is_locked and has_children and bool(lower and only_child(pool, lower))


def _record_new_chain(
    pool: Pool, operation: StorageOperationRecord, observed: StorageObservation
) -> list[ev.Event]:
    """Return the events that record the new chain and advance to deleting the merged image.

    A live merge fails if the guest was restarted in the meantime, because its host has then
    restored the old chain.
    """
    top, vm = pool.vdis.get(operation.vdi), pool.vms.get(operation.vm)
    merged_by = _arguments(operation).incarnation
    is_restarted = operation.kind is StorageTask.MERGE and (
        vm is None
        or vm.incarnation != merged_by
        or any(other.incarnation > merged_by for other in pool.operations_of(vm))
    )
    if top is None or is_restarted:
        error = SrBackendFailure("", "", "the guest was restarted during the merge")
        return [ev.TaskFailed(task=operation.task, error_info=tuple(error.description))]
    children = [pool.vdis[VdiRef(ref)] for ref in children_of(pool, top.ref)]
    target = children[0] if _arguments(operation).is_pull else pool.vdis[top.parent]
    return [
        *(
            sev.VdiRebased(vdi=child.ref, parent=top.parent, is_found=not child.is_pristine)
            for child in children
        ),
        *(
            sev.VdiMeasured(
                vdi=target.ref,
                virtual_size=max(target.config.virtual_size, top.config.virtual_size),
                physical_utilisation=disk.physical_utilisation,
            )
            for disk in observed.disks
            if disk.location == target.location
        ),
        sev.StorageOperationAdvanced(task=operation.task, step=1, vdi=top.ref),
    ]


def _on_step_succeeded(
    pool: Pool, operation: StorageOperationRecord, observed: StorageObservation, context: Context
) -> list[ev.Event]:
    """Return the events after a successful step. A deletion also starts follow-up merges.

    Step 0 records the new chain, and later steps record the deletion of an image. No merge follows
    while the operation is being cancelled or the pool has unconfirmed hosts.
    """
    if operation.step == 0:
        return [
            *record_sr_size(pool, operation, observed),
            *_record_new_chain(pool, operation, observed),
        ]
    draft = Draft(pool, context)
    draft.add(*DESTROY.on_success(pool, operation, observed, context))
    parent = pool.vdis[operation.vdi].parent if operation.vdi in pool.vdis else NULL_VDI
    relatives = (parent, *_arguments(operation).locked)
    tree = next((ref for ref in relatives if ref in draft.pool.vdis), None)
    if tree is not None and not (operation.is_cancelling or pool.unconfirmed_hosts):
        # Shorten a long chain without pausing between its merges.
        draft.add(*decide_merges(draft.pool, context, follows=tree))
    return draft.events


def _on_host_lost(pool: Pool, operation: StorageOperationRecord) -> list[ev.Event]:
    return (DESTROY.on_host_lost if operation.step > 0 else fail_host_offline)(pool, operation)


MERGE: Final = StorageSaga(
    steps=(_merge_action, *DESTROY.steps), on_success=_on_step_succeeded, on_host_lost=_on_host_lost
)
