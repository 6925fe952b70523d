"""Placement and deletion of suspend images, the VDIs that hold a suspended guest's memory.

The VDI is recorded as soon as the suspend is accepted, so an SR never contains an image that the
event log does not know. It is in use while its VM is suspending, suspended or resuming
(`is_image_held`). A separate storage operation then deletes it. If no host can do so at that time,
the deletion starts when a host returns or the SR is scanned.
"""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.host_conditions import prefer_healthy, storage_usage
from pool_master.core.rules.managed_state import inherited_job
from pool_master.core.rules.storage.disks import (
    can_access_sr,
    disks_of,
    hosts_with_access,
    is_image_held,
    memory_image_of,
    vbds_of_vdi,
    vdi_in,
)
from pool_master.core.rules.storage.generations import rollback_error
from pool_master.core.rules.storage.sr_types import can_store_memory_images, type_of
from pool_master.core.state.derived import Index
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageTask, Vdi, VdiConfig
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.operations import begin_storage
from shared.protocol.messages import CommandFailed, CommandSucceeded
from shared.xenapi.enums import PowerState, VdiType
from shared.xenapi.refs import (
    NULL_HOST,
    NULL_TASK,
    NULL_VM,
    HostRef,
    PbdRef,
    SrRef,
    TaskRef,
    VdiRef,
    derive,
    derive_ref,
)

MIB: Final = 1024 * 1024
FORMAT: Final = "raw"
_PURPOSE: Final = "suspend_VDI"


def suspend_image_size(vm: Vm) -> int:
    """Return the space in bytes that a VM's suspend image needs.

    This is memory_static_max x 1.2 x 1.05 + 100 MiB.
    """
    return vm.config.memory_static_max * 126 // 100 + 100 * MIB


def suspend_sr(pool: Pool, vm: Vm) -> SrRef | None:
    """Return the first SR in which the VM's host can store its memory, or None.

    The candidates are the VM's suspend SR, the pool's suspend SR, the default SR, the host's
    suspend SR, the SRs of the VM's disks, and the host's shared and local SRs, in this order.
    """
    host, record = pool.hosts[vm.resident_on], pool.record
    plugged = (pool.pbds[PbdRef(ref)].SR for ref in pool.linked_refs("host.PBDs", host.ref))
    others = (pool.srs[ref] for ref in plugged if not type_of(pool.srs[ref]).has_isos)
    candidates = (
        vm.config.suspend_SR,
        record.suspend_image_SR,
        record.default_SR,
        host.suspend_image_sr,
        *(vdi_in(pool, vbd).config.SR for vbd in disks_of(pool, vm)),
        *(sr.ref for sr in sorted(others, key=lambda sr: not sr.shared)),
    )
    usable = (
        sr
        for sr in candidates
        if can_store_memory_images(pool, sr) and can_access_sr(pool, host.ref, sr)
    )
    return next(usable, None)


def image_config(vm: Vm, sr: SrRef) -> VdiConfig:
    """Return the VDI settings for a VM's suspend image in `sr`."""
    return VdiConfig(
        SR=sr,
        virtual_size=suspend_image_size(vm),
        type=VdiType.SUSPEND,
        name_label=f"Suspend image of {vm.config.name_label}",
        name_description="the memory of a suspended VM",
        sm_config={"type": FORMAT},
    )


def new_image(pool: Pool, vm: Vm, context: Context) -> list[sev.VdiCreated]:
    """Return the event that creates the VDI for a VM's suspend image.

    The list is empty if there is no suitable SR. The host then uses its `suspend_directory`, or
    refuses the suspend.
    """
    sr = suspend_sr(pool, vm)
    if sr is None:
        return []
    uuid = derive(context.command_id, _PURPOSE)
    return [
        sev.VdiCreated(
            vdi=VdiRef(derive_ref(context.command_id, _PURPOSE)),
            uuid=uuid,
            config=image_config(vm, sr),
            location=f"{uuid}.{FORMAT}",
            format=FORMAT,
            image_of=vm.ref,
            job=inherited_job(vm.job),
        )
    ]


def record_image_size(vdi: Vdi, result: CommandSucceeded | CommandFailed) -> list[ev.Event]:
    """Return the event that records a written image's size, if the host's report has it."""
    observed = result.storage if isinstance(result, CommandSucceeded) else None
    return [
        sev.VdiMeasured(
            vdi=vdi.ref,
            virtual_size=disk.virtual_size,
            physical_utilisation=disk.physical_utilisation,
        )
        for disk in (observed.disks if observed else ())
        if disk.location == vdi.location
    ]


def delete_images(
    pool: Pool,
    images: list[VdiRef],
    identity: str,
    *,
    lost_host: HostRef = NULL_HOST,
    returned_host: HostRef = NULL_HOST,
) -> list[ev.Event]:
    """Return the events that start the deletion of these VDIs, one operation for each.

    A VDI is skipped if another task uses it, it is unverified, or no host can access its SR.

    Args:
        identity: the task that ends with these events, or another unique ID of the caller. The IDs
            of the deletions are derived from it, and they are subtasks of such a task.
        lost_host: a host to exclude, although the state still shows it as live.
        returned_host: a host to include, although the state does not show it as live yet.
    """
    events: list[ev.Event] = []
    parent = TaskRef(identity) if identity in pool.tasks else NULL_TASK
    for ref in images:
        vdi = pool.vdis.get(ref)
        if vdi is None or any(task != identity for task in vdi.current_operations):
            continue
        if vdi.is_unverified or rollback_error(pool, vdi):
            continue
        sr = vdi.config.SR
        hosts = [host for host in hosts_with_access(pool, [sr]) if host != lost_host]
        if returned_host != NULL_HOST and can_access_sr(pool, returned_host, sr):
            hosts.append(returned_host)
        if hosts:
            deletion_id, kind = f"{identity}/discard/{ref}", StorageTask.DESTROY
            host = prefer_healthy(pool, hosts, storage_usage(pool, [sr]))[0]
            deletion = begin_storage(deletion_id, "VDI.destroy", kind, host=host, sr=sr, vdi=ref)
            events.append(with_changes(deletion, subtask_of=parent))
    return events


_MEMORY_IMAGES: Final = Index[Vdi]("vdis", lambda vdi: vdi.image_of != NULL_VM)


def delete_unused_memory_images(
    pool: Pool, identity: str, *, returned_host: HostRef = NULL_HOST
) -> list[ev.Event]:
    """Return the events that start deleting the memory images that no VM needs any more.

    These remain if no host could delete them earlier. The IDs of the deletions are derived from
    `identity`. `returned_host` may be used although the state does not show it as live yet. Images
    that are in use by a task or inaccessible are skipped. So are images that have a VBD.
    """
    images = (vdi for vdi in _MEMORY_IMAGES.find(pool) if not is_image_held(pool, vdi))
    unused = [vdi.ref for vdi in images if not vbds_of_vdi(pool, vdi.ref)]
    return delete_images(pool, unused, identity, returned_host=returned_host)


def discard_saved_memory(pool: Pool, vm: Vm, identity: str) -> list[ev.Event]:
    """Return the events that delete a suspended VM's memory; none for other power states.

    `identity` is a unique ID of the caller, from which the deletion's task is derived. An image in
    an SR is deleted only if a host can access it now. An image in a suspend directory is recorded
    as a stale domain on each host that may run guests.
    """
    if vm.power_state is not PowerState.SUSPENDED:
        return []
    if not vm.suspend_image:
        return delete_images(pool, [vm.suspend_VDI], identity)
    # The hosts' suspend directory may or may not be shared, and the event log does not record which
    # host wrote the image. Every host therefore checks its own directory.
    incarnation = int(vm.suspend_image.rpartition(".")[2])
    return [
        ev.StaleDomainFound(host=host, vm_uuid=vm.uuid, incarnation=incarnation)
        for host in pool.hosts
        if pool.may_run_guests(host)
    ]


def is_unwritten(pool: Pool, vdi: Vdi) -> bool:
    """Return whether the VDI is a memory image or migration target that may be unwritten.

    That is the case while a VM needs it as such and it is not the VM's `suspend_VDI`. An example is
    the image of a suspend that is still in progress.
    """
    vm = pool.vms.get(vdi.image_of)
    return vm is not None and vm.suspend_VDI != vdi.ref and is_image_held(pool, vdi)


def delete_abandoned_image(pool: Pool, operation: Operation, vm: Vm) -> list[ev.Event]:
    """Return the event that deletes an operation's incomplete memory image after a host failure.

    Another host of the SR performs the deletion. The result is empty if none can, or if the image
    is the VM's `suspend_VDI`.
    """
    vdi = pool.vdis.get(memory_image_of(operation))
    if vdi is None or vdi.image_of == NULL_VM or vm.suspend_VDI == vdi.ref:
        return []
    return delete_images(pool, [vdi.ref], operation.task, lost_host=operation.host)
