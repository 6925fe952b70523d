"""Builds one replica of a VM from a snapshot, disk by disk.

Sending whole disks for every replica would be too slow, so a disk is sent incrementally if
possible. The disk of the previous replica is cloned, and only the blocks that changed since the
previous snapshot are sent to the clone. Otherwise the disk is sent in full to an empty disk.
controller.py takes the snapshot and calls this module for each step.

Safety:

- Changes are applied only to an unmodified clone of the previous replica's disk, whose content is
  known to equal the previous snapshot.
- A partially imported disk is discarded, and so is a disk that a user has attached to a VM.
- The new replica replaces the previous one only after its disks and TPM state are complete (I25).
"""

from collections.abc import Iterator
from dataclasses import replace

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.storage_events import StorageOperationAccepted
from pool_master.core.protection.host_replication.failover import create_replica
from pool_master.core.protection.host_replication.vtpms import (
    create_replica_vtpm,
    replica_identity,
    request_vtpm_copy,
)
from pool_master.core.rules.hardware.vtpms import has_local_vtpm
from pool_master.core.rules.networks.migration_network import migration_route
from pool_master.core.rules.replica_queries import replica_space_error
from pool_master.core.rules.storage.disks import (
    disks_of,
    hosts_with_access,
    is_related,
    vbds_of_vdi,
    vdi_in,
)
from pool_master.core.rules.storage.lineage import as_replica
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import (
    CopyingReplication,
    Replication,
)
from pool_master.core.state.storage import StorageTask, Vdi, VdiConfig
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.operations import accept_storage, host_for_srs
from pool_master.core.storage.transfers import content_ids, decide_disk_send
from pool_master.core.storage.vdi import cloned_disk, created_vdi, guard_vdi, new_disk
from pool_master.core.vm.creation import created_vm
from shared.xenapi.enums import VdiOperation
from shared.xenapi.errors import SrHasNoPbds
from shared.xenapi.refs import VdiRef


def next_replica_step(
    pool: Pool, vm: Vm, replication: CopyingReplication, snapshot: Vm, context: Context
) -> Iterator[ev.Event]:
    """Yield the events of the next step for the first incomplete disk of the new replica.

    If all disks are complete, the events request the copy of local TPM state, and after that create
    the replica. `snapshot` is the snapshot of `vm` that is being replicated.
    """
    for vbd in disks_of(pool, snapshot):
        disk = vdi_in(pool, vbd)
        copy = pool.vdis.get(replication.copies.get(disk.ref, VdiRef("")))
        if copy is None:
            yield from _create_replica_disk(pool, vm, replication, disk, context)
            return
        # The import was interrupted, or a user has attached the disk to a VM, which may change it.
        if copy.missing or vbds_of_vdi(pool, copy.ref):
            yield replication_advanced(vm, replication.disk_discarded(copy.ref))
            return
        if copy.content != disk.uuid:
            yield from _send_disk(pool, vm, replication, (disk, copy), context)
            return
    has_vtpm = has_local_vtpm(pool, snapshot)
    if has_vtpm and (events := request_vtpm_copy(pool, replication, snapshot)) is not None:
        yield from events
    else:
        context = replace(context, command_id=replica_identity(pool, replication, snapshot))
        yield from _complete_replica(pool, vm, replication, snapshot, context)


def _create_replica_disk(
    pool: Pool, vm: Vm, replication: CopyingReplication, disk: Vdi, context: Context
) -> Iterator[ev.Event]:
    """Yield the events that provide the destination disk to which `disk` will be sent.

    It is a clone of the previous replica's disk if an incremental transfer is possible, and
    otherwise an empty disk.

    A clone that was prepared in advance is used if it is still unmodified.

    Raises:
        XenApiError: no host has access to the replica's SR, the SR lacks free space, or the
            previous disk cannot be cloned now.
    """
    if (host := host_for_srs(pool, [replication.sr], context)) is None:
        raise SrHasNoPbds(replication.sr)  # It became inaccessible after the replica was started.
    _, previous_disk = _incremental_base(pool, replication, disk) or (None, None)
    _check_free_space(pool, replication, 0 if previous_disk else disk.physical_utilisation)
    precloned = (
        pool.vdis.get(replication.ahead[previous_disk.ref])
        if previous_disk and previous_disk.ref in replication.ahead
        else None
    )
    if precloned is not None and precloned.is_pristine and not vbds_of_vdi(pool, precloned.ref):
        yield replication_advanced(vm, replication.disk_added(disk.ref, precloned.ref))
        return
    name = f"{disk.config.name_label or disk.uuid}, copied"
    if previous_disk is None:
        size = disk.config.virtual_size
        planned = new_disk(
            context, VdiConfig(SR=replication.sr, virtual_size=size, name_label=name)
        )
    else:
        planned = cloned_disk(pool, context, guard_vdi(pool, previous_disk, VdiOperation.CLONE))
        planned = with_changes(planned, config=with_changes(planned.config, name_label=name))
    yield accept_storage(
        context,
        StorageTask.CREATE if previous_disk is None else StorageTask.CLONE,
        host=host,
        sr=replication.sr,
        vdi=planned.source,
        new_disks=(as_replica(planned, pool.vdis.get(disk.snapshot_of)),),
    )
    added = replication.disk_added(disk.ref, created_vdi(context))
    yield replication_advanced(vm, added.step_started(context.task))


def _incremental_base(
    pool: Pool, replication: CopyingReplication, disk: Vdi
) -> tuple[Vdi, Vdi] | None:
    """Return the previous snapshot's disk and its replica, as the base for sending `disk`.

    The result is None if an incremental transfer is not possible.
    """
    for ref, equal in replication.equal.items():
        old, copy = pool.vdis.get(ref), pool.vdis.get(equal)
        if old is None or copy is None:
            continue
        # If the VM has moved to the replica's SR, it is the replica that is a snapshot of the VM's
        # disk.
        if disk.snapshot_of not in {old.snapshot_of, copy.snapshot_of}:
            continue
        is_compatible = (copy.config.SR, copy.config.virtual_size) == (
            replication.sr,
            disk.config.virtual_size,
        )
        srs = [old.config.SR, disk.config.SR]
        if is_compatible and is_related(pool, disk, old) and hosts_with_access(pool, srs):
            return old, copy
    return None


def _check_free_space(pool: Pool, replication: CopyingReplication, needed: int) -> None:
    """Raise an error unless the SR can store `needed` bytes and keep a reserve for its VMs."""
    if error := replica_space_error(pool.srs[replication.sr], needed):
        raise error


def _send_disk(
    pool: Pool, vm: Vm, replication: CopyingReplication, disks: tuple[Vdi, Vdi], context: Context
) -> Iterator[ev.Event]:
    """Yield the events that send a disk, or its changes, to the replica's host.

    `disks` is the pair of the source disk and the destination disk.

    Raises:
        XenApiError: the transfer is refused, or one of its hosts lacks the migration network.
    """
    disk, copy = disks
    old, previous_disk = _incremental_base(pool, replication, disk) or (None, None)
    # An incremental transfer requires an unmodified clone of the previous replica's disk.
    is_unmodified_clone = (
        previous_disk is not None and copy.is_pristine and copy.parent == previous_disk.parent
    )
    # A linked disk has no parent, and inherits the content ID instead.
    has_content = old is not None and old.uuid in content_ids(pool, copy)
    base = old if is_unmodified_clone or has_content else None
    # A disk without a content ID is new, so nothing is lost if its transfer breaks.
    is_new = base is None and not content_ids(pool, copy)
    holds = base.uuid if base else ""
    events = decide_disk_send(pool, disk, copy, base, context, holds=holds, is_disposable=is_new)
    source, destination = (x.host for x in events if isinstance(x, StorageOperationAccepted))
    migration_route(pool, source, destination)
    yield from events
    yield replication_advanced(vm, replication.step_started(context.task))


def _complete_replica(
    pool: Pool, vm: Vm, replication: CopyingReplication, snapshot: Vm, context: Context
) -> Iterator[ev.Event]:
    """Yield the events that create the replica, and mark the previous one as unused.

    The previous snapshot and any leftover clones also become unused, and the replication's problem
    and overdue state are cleared.
    """
    host = next((pool.hosts[x].name_label for x in hosts_with_access(pool, [replication.sr])), "")
    name = f"{vm.config.name_label} on {host or pool.srs[replication.sr].name_label}"
    yield from create_replica(
        pool,
        context,
        snapshot,
        replication.copies,
        new_name=name,
        snapshot_time=replication.started_at,
    )
    yield from create_replica_vtpm(pool, snapshot, context)
    size = sum(pool.vdis[copy].physical_utilisation for copy in replication.copies.values())
    yield replication_advanced(vm, replication.copy_completed(created_vm(context), size))


def replication_advanced(vm: Vm, replication: Replication | None) -> ev.VmReplicationAdvanced:
    """Return the event that stores a VM's replication state. None ends the replication."""
    return ev.VmReplicationAdvanced(vm=vm.ref, replication=replication)
