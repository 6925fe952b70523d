"""VM.snapshot: preserves the contents of a VM's disks at one point in time.

A snapshot is a VM with its own disks. As in cloning.py, it is recorded only after all its disks are
complete. The disks of a running guest are captured at the same instant (live_disks.py). For
snapshots with memory, see checkpoints.py.
"""

from pool_master.core.devices.vtpm import create_snapshot_vtpm
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.vm_operations import (
    assert_vm_operation_allowed,
    disk_snapshot_error,
)
from pool_master.core.rules.calls import call
from pool_master.core.rules.copying.derivation import Derivation, derive_config
from pool_master.core.rules.copying.labels import with_description
from pool_master.core.rules.lookup import vdi_of
from pool_master.core.rules.managed_state import inherited_job, set_state
from pool_master.core.rules.networks.vifs import new_vif, vifs_of
from pool_master.core.rules.storage.disks import disks_of, vdi_in
from pool_master.core.schema.datamodel import command, operation
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import NewDisk, StorageOperationRecord, StorageTask, Vbd
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.live_disks import DeviceNames, accept_live, as_snapshot
from pool_master.core.storage.operations import accept_storage, host_for_srs
from pool_master.core.storage.vdi import cloned_disk, guard_unused_vdi
from pool_master.core.vm.cloning import copy_vbds
from pool_master.core.vm.creation import created_vm, new_vm
from shared.backup.managed_state import HeldReplica, WorkingSnapshot
from shared.xenapi.enums import (
    PowerState,
    Quiescence,
    Role,
    SnapshotPurpose,
    VdiOperation,
    VmOperation,
)
from shared.xenapi.errors import (
    NoHostsAvailable,
    VmSnapshotWithQuiesceNotSupported,
)
from shared.xenapi.refs import HostRef, VdiRef, VmRef


@call(
    operation,
    operation=VmOperation.SNAPSHOT,
    role=Role.VM_POWER_ADMIN,
    result=created_vm,
    errors=("SR_FULL",),
)
def snapshot(
    pool: Pool,
    context: Context,
    vm: Vm,
    new_name: str,
    ignore_vdis: tuple[VdiRef, ...] = (),
    *,
    ignore_vusbs: bool = False,
    name_description: str = "",
) -> list[ev.Event]:
    """Snapshot the specified VM, making a new VM.

    All disks of a running guest are captured at the same instant. The disks in `ignore_vdis` are
    omitted. A VM with USB devices needs `ignore_vusbs`, a vmpool extension. Its snapshot has no USB
    devices, and a revert keeps the VM's. The call works in any power state, and the new VM has
    `is_a_snapshot`. No guest can write to its disks, although their field `read_only` is false, as
    in XenServer.

    The disks are crash-consistent, or have quiesced file systems if the guest agent responds and
    `quiesce` is true. `snapshot_quiescence` records the result. Both fields are vmpool extensions
    (docs/how-to/back-up-vms.md#quiesced-backups). `name_description` is as in VM.clone.
    """
    if not ignore_vusbs:
        assert_vm_operation_allowed(vm, VmOperation.SNAPSHOT)
    events = decide_snapshot(pool, context, vm, new_name=new_name, ignore_vdis=ignore_vdis)
    return with_description(events, name_description)


def decide_snapshot(
    pool: Pool,
    context: Context,
    vm: Vm,
    *,
    new_name: str,
    quiescence: Quiescence | None = None,
    ignore_vdis: tuple[VdiRef, ...] = (),
    working_snapshot: WorkingSnapshot | None = None,
    held_replica: HeldReplica | None = None,
) -> list[ev.Event]:
    """Return the events that begin a snapshot.

    Args:
        quiescence: applies unless the host reports a freeze. By default, it follows from the VM.
        working_snapshot: makes the snapshot a working snapshot.
        held_replica: makes the snapshot a complete replica, which also gets the VM's resume points.
    """
    # A template has no changes to keep, but its backups are copied from a working snapshot.
    is_template_backup = working_snapshot and not (vm.is_a_snapshot or vm.is_default_template)
    config = with_changes(vm.config, is_a_template=False) if is_template_backup else vm.config
    if error := disk_snapshot_error(with_changes(vm, config=config)):
        raise error
    for ref in ignore_vdis:
        vdi_of(pool, ref)
    disks = [vbd for vbd in disks_of(pool, vm) if vbd.config.VDI not in ignore_vdis]
    new_ref = created_vm(context)
    if new_ref in pool.vms:
        return []
    arguments = args.Snapshot(
        vm_operation=VmOperation.SNAPSHOT,
        new_vm=new_ref,
        new_name=new_name,
        quiescence=quiescence or _initial_quiescence(vm),
        working_snapshot=working_snapshot,
        held_replica=held_replica,
        resume_points=vm.resume_points if held_replica else {},
        job=inherited_job(vm.job, context.actor),
    )
    if not disks:
        done = ev.TaskSucceeded(task=context.task, result=f"<value>{new_ref}</value>")
        return [*snapshot_records(pool, vm, context.command_id, arguments, {}), done]
    if vm.power_state is not PowerState.HALTED:

        def build_arguments(places: DeviceNames) -> args.Snapshot:
            return with_changes(arguments, device_names=places, incarnation=vm.incarnation)

        kind = VdiOperation.SNAPSHOT
        return [accept_live(pool, vm, disks, context, kind=kind, arguments=build_arguments)]
    return _snapshot_halted(pool, context, vm, disks=disks, arguments=arguments)


def _snapshot_halted(
    pool: Pool, context: Context, vm: Vm, *, disks: list[Vbd], arguments: args.Snapshot
) -> list[ev.Event]:
    new_disks = tuple(
        as_snapshot(
            cloned_disk(
                pool,
                context,
                guard_unused_vdi(pool, vdi_in(pool, vbd), VdiOperation.SNAPSHOT),
                number,
            )
        )
        for number, vbd in enumerate(disks)
    )
    host = host_for_disks(pool, vm, new_disks, context)
    return [
        accept_storage(
            context,
            StorageTask.SNAPSHOT,
            host=host,
            sr=new_disks[0].config.SR,
            vm=vm.ref,
            new_disks=new_disks,
            arguments=arguments,
        )
    ]


def _initial_quiescence(vm: Vm) -> Quiescence:
    """Return the quiescence that a new snapshot has unless its host reports a freeze."""
    if vm.power_state is PowerState.HALTED:
        return Quiescence.HALTED
    return Quiescence.UNAVAILABLE if vm.config.quiesce else Quiescence.DISABLED


def host_for_disks(pool: Pool, vm: Vm, new_disks: tuple[NewDisk, ...], context: Context) -> HostRef:
    """Return a host that can create the new disks, preferring the VM's own host.

    Raises:
        NoHostsAvailable: no host has access to all their SRs.
    """
    srs = (new_disk.config.SR for new_disk in new_disks)
    host = host_for_srs(pool, srs, context, first=vm.resident_on)
    if host is None:
        raise NoHostsAvailable
    return host


def complete_snapshot(
    pool: Pool, operation: StorageOperationRecord, vm: Vm, arguments: args.Snapshot
) -> list[ev.Event]:
    """Return the events that create the snapshot after all its disks are complete.

    They also record its copy of the VTPM, if any, and the memory image of a checkpoint.
    """
    disks = {new_disk.source: new_disk.vdi for new_disk in operation.new_disks}
    events = snapshot_records(pool, vm, operation.identity, arguments, disks)
    events += create_snapshot_vtpm(pool, operation, arguments.new_vm)
    if not isinstance(arguments, args.Checkpoint):
        return events
    memory = ev.VmMemoryImageSet(
        vm=arguments.new_vm,
        vdi=arguments.memory,
        cpu_flags=arguments.cpu_flags,
        devices=arguments.devices,
    )
    return [*events, memory]


def snapshot_records(
    pool: Pool, vm: Vm, identity: str, arguments: args.Snapshot, disks: dict[VdiRef, VdiRef]
) -> list[ev.Event]:
    """Return the events that create the snapshot's VM record, VIFs and VBDs.

    `disks` maps the VM's disks to the snapshot's disks.
    """
    ref, working = arguments.new_vm, arguments.working_snapshot
    config = with_changes(
        derive_config(
            Derivation.SNAPSHOT, vm.config, pool=pool, identity=identity, name=arguments.new_name
        ),
        is_a_template=working is None or working.purpose is not SnapshotPurpose.EXPORT,
        name_description=arguments.description or vm.config.name_description,
    )
    created = with_changes(
        new_vm(identity, config, vm=ref, snapshot_of=vm.ref),
        quiescence=arguments.quiescence,
        working_snapshot=arguments.working_snapshot,
        held_replica=arguments.held_replica,
        job=arguments.job,
    )
    points = arguments.resume_points
    content = [set_state(ref, "resume_points", points)] if points else []
    vifs = copy_vifs_with_macs(pool, vm.ref, ref, identity)
    return [created, *content, *vifs, *copy_vbds(pool, vm.ref, ref, disks, identity)]


def copy_vifs_with_macs(
    pool: Pool, source: VmRef, target: VmRef, identity: str
) -> list[nev.VifCreated]:
    """Return the events that copy the VIFs of `source` to `target`, keeping their MACs.

    A snapshot keeps the MAC addresses because it is the same VM at an earlier time.
    """
    return [
        new_vif(
            identity, with_changes(vif.config, VM=target), is_mac_generated=vif.MAC_autogenerated
        )
        for vif in vifs_of(pool, source)
    ]


@call(command, role=Role.VM_POWER_ADMIN, result=created_vm)
def snapshot_with_quiesce(vm: Vm, new_name: str) -> list[ev.Event]:
    """Always fail, as current xapi does.

    Errors about the VM's state take precedence. VM.snapshot itself quiesces the guest.
    """
    assert_vm_operation_allowed(vm, VmOperation.SNAPSHOT_WITH_QUIESCE)
    raise VmSnapshotWithQuiesceNotSupported(vm.ref)
