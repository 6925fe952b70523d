"""VM.uninstall, which deletes a VM together with its snapshots and disks (I53).

A client that deletes these objects one by one leaves some behind if it is interrupted, and every
client needs its own idea of which disks belong to the VM. Here, one commit destroys the VM and its
snapshots, and accepts the deletion of each disk. The hosts then delete the disks under any leader.
If the objects are too many for one commit, it queues the snapshots for a controller instead.

Safety:

- Each object passes the checks of `VM.destroy` or `VDI.destroy`. One refusal refuses the call.
- The call deletes only objects that its parameters name. `role_in_call` therefore checks the
  caller's role for each snapshot and disk (I32), and the user has seen each of them (I27).

`VM.get_uninstalled_objects` is the only definition of what belongs to a VM. It includes a
snapshot's copy of a read-only disk. Jobs use `VM.get_own_disks`. One record deletes at most 500
objects, because a larger decision would delay leases. For a larger VM, it checks all objects,
deletes the VM, and queues its snapshots for the controller that deletes old replicas. A disk on an
unreachable SR refuses the call, and one whose deletion fails on its host remains.

See docs/design/api.md#whole-vms-in-one-call.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.vm_operations import assert_vm_operation_allowed
from pool_master.core.rules.calls import call
from pool_master.core.rules.replica_queries import replica_cleanup
from pool_master.core.rules.storage.disks import disks_of, is_merge
from pool_master.core.rules.storage.own_disks import has_own_disk
from pool_master.core.schema.datamodel import command, query
from pool_master.core.schema.default_records import OWNER
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.storage.vdi import destroy as destroy_vdi
from pool_master.core.storage.vdi import guard_vdi
from pool_master.core.vm.creation import destroy as destroy_vm
from pool_master.core.vm.working_snapshots import delete_with_disks
from shared.xenapi.enums import Role, VbdMode, VdiOperation, VmOperation
from shared.xenapi.errors import OperationNotAllowed, OtherOperationInProgress
from shared.xenapi.refs import TaskRef, VdiRef, VmRef

# A VM and its snapshots, each with the disks that are deleted with it.
DisksByVm = Mapping[VmRef, list[VdiRef]]


# The maximum number of VMs, snapshots and disks that one commit deletes. Its events must fit into one
# log record, and the leader renews no lease while it computes them. One VM or snapshot with its disks
# never exceeds this limit.
UNINSTALLED_OBJECTS_MAX: Final = 500


def _deletion_tasks(
    context: Context, self: VmRef, confirmed: DisksByVm
) -> Mapping[VdiRef, TaskRef]:
    lists = [confirmed.get(self, [])] if _is_too_large(confirmed) else confirmed.values()
    return {x: _deletion_context(context, x).task for disks in lists for x in disks}


def _is_too_large(objects: DisksByVm) -> bool:
    return sum(1 + len(disks) for disks in objects.values()) > UNINSTALLED_OBJECTS_MAX


@call(command, role=Role.VM_ADMIN, waits=True, result=_deletion_tasks)
def uninstall(pool: Pool, context: Context, self: Vm, confirmed: DisksByVm) -> list[ev.Event]:
    """vmpool extension: destroy a VM, template or snapshot with its snapshots and disks.

    `confirmed` is the result of `VM.get_uninstalled_objects`. Nothing is deleted if the call would
    delete any other object, or if one object cannot be deleted. The result has the task that
    deletes each confirmed disk. That task does not exist if the disk no longer belongs to the VM.
    Above 500 objects, the pool deletes the snapshots afterwards, and the result omits their disks.

    The caller needs its role for each object in `confirmed`. Any other object is
    OPERATION_NOT_ALLOWED. Each object is checked as by VM.destroy or VDI.destroy, which may fail
    with OPERATION_BLOCKED or SR_HAS_NO_PBDS, for example. The call cancels merges of the disks, and
    waits for them and for other operations.

    One log record destroys the VM and its snapshots, and starts the deletion of each disk, which
    continues under the next leader. A disk whose deletion fails remains without a VM. A disk that
    no longer belongs to the VM is kept.
    """
    objects = get_uninstalled_objects(pool, self)
    _assert_confirmed(pool, self, objects=objects, confirmed=confirmed)
    queued = [x for x in objects if x != self.ref] if _is_too_large(confirmed) else []
    immediate = {self.ref: objects[self.ref]} if queued else objects
    draft = Draft(pool, context)
    for ref in immediate:
        draft.add(*destroy_vm(draft.pool, context, draft.pool.vms[ref]))
    _assert_no_merges(pool, [pool.vdis[ref] for refs in objects.values() for ref in refs])
    for disk in [draft.pool.vdis[ref] for refs in immediate.values() for ref in refs]:
        draft.add(*destroy_vdi(draft.pool, _deletion_context(context, disk.ref), disk))
    for ref in queued:
        assert_vm_operation_allowed(pool.vms[ref], VmOperation.DESTROY)
        for vdi in objects[ref]:
            guard_vdi(pool, pool.vdis[vdi], VdiOperation.DESTROY)
    return [*draft.events, *(delete_with_disks(pool, pool.vms[ref]) for ref in queued)]


@call(query)
def get_uninstalled_objects(pool: Pool, self: Vm) -> DisksByVm:
    """vmpool extension: return the VM and snapshots that `VM.uninstall` deletes, with their disks.

    Disks that another VM has, ISOs, disks that were attached to a snapshot later, and read-only
    disks without the key `owner` in their VBD's `other_config` are kept. So is the VM's last
    replica. The result does not depend on whether the VM can be deleted now. The result omits all
    snapshots of the VM's replication to another host: the last replica is kept for
    `replication-keep-days`, and the pool deletes the others.
    """
    # This is the only definition of what a user deletes with a VM.
    left_to_replication = {ref for refs in replica_cleanup(pool, self).values() for ref in refs}
    snapshots = (VmRef(x) for x in pool.linked_refs("VM.snapshots", self.ref))
    refs = (self.ref, *(x for x in snapshots if x not in left_to_replication))
    return {ref: list(_uninstalled_disks(pool, pool.vms[ref])) for ref in refs}


def _uninstalled_disks(pool: Pool, vm: Vm) -> Iterator[VdiRef]:
    for vbd in disks_of(pool, vm):
        # A snapshot has its own copy of a read-only disk, which is of no use without the snapshot.
        is_owned = (
            vm.is_a_snapshot or vbd.config.mode is VbdMode.RW or OWNER in vbd.config.other_config
        )
        if is_owned and has_own_disk(pool, vbd):
            yield vbd.config.VDI


def _deletion_context(context: Context, disk: VdiRef) -> Context:
    return replace(context, command_id=f"{context.command_id}/{disk}", label="VDI.destroy")


def _assert_confirmed(pool: Pool, vm: Vm, *, objects: DisksByVm, confirmed: DisksByVm) -> None:
    """Raise OperationNotAllowed if an object is not confirmed."""
    name = vm.config.name_label
    for ref, disks in objects.items():
        added = [pool.vdis[x].config.name_label for x in disks if x not in confirmed.get(ref, ())]
        if ref not in confirmed or added:
            other = f"the disk {added[0]}" if ref in confirmed else pool.vms[ref].config.name_label
            raise OperationNotAllowed(
                f"{name} was not deleted, because {other} is not in the confirmed list: repeat the"
                " deletion, and confirm the current list"
            )


def _assert_no_merges(pool: Pool, disks: list[Vdi]) -> None:
    """Raise an error that names every merge of these disks, so that all are cancelled together.

    If they were cancelled one by one, the first could start again before the last has ended.
    """
    locked = [x for x in disks if any(is_merge(pool, task) for task in x.current_operations)]
    if locked:
        marks = {task: mark for x in locked for task, mark in x.current_operations.items()}
        raise OtherOperationInProgress("VDI", locked[0].ref, marks)
