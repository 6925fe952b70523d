"""The pool as it will be after the operations in flight that change where VMs can restart.

The effect of such an operation follows a host's report, so its acceptance does not show it. Two
calls that each keep the failover plan could also break it together. A migrating VM even suspends
the plan while it occupies two hosts, and checks that protect only an existing plan would then allow
anything. The checks therefore also examine the expected events of this module.

Other operations need no expected events (docs/design/placement.md#every-api-method-is-checked lists
them).
"""

from collections.abc import Iterable, Mapping
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log import storage_events as sev
from pool_master.core.log import vtpm_events as vev
from pool_master.core.log.context import Context
from pool_master.core.rules.hardware.vtpms import target_sr_uuid
from pool_master.core.rules.networks.pifs import DESTROY, UNPLUG
from pool_master.core.rules.networks.vifs import nic_settings_events
from pool_master.core.rules.scheduling.affinity import effective_host, is_migrating
from pool_master.core.rules.storage.disks import can_access_sr, inaccessible_media, srs_of_vm
from pool_master.core.state import arguments as args
from pool_master.core.state.derived import Index
from pool_master.core.state.move import Move, VtpmStep
from pool_master.core.state.pool import AnyOperation, Pool
from pool_master.core.state.storage import NewDisk, StorageOperationRecord, StorageTask
from pool_master.core.state.task import DeviceOperation, Operation
from pool_master.core.state.vm import Vm
from shared.storage.sr_types import QCOW2
from shared.xenapi.enums import PowerState, VifOperation, VmOperation
from shared.xenapi.refs import HostRef, PifRef, TaskRef, VifRef, VmRef


def _changes_devices(operation: AnyOperation) -> bool:
    """Return whether the operation moves unused disks, changes a PIF, or plugs a VIF."""
    if isinstance(operation, DeviceOperation):
        is_vif_plug = (operation.object_class, operation.operation) == ("VIF", VifOperation.PLUG)
        return is_vif_plug or operation.object_class == "PIF" or bool(operation.replacement)
    if isinstance(operation, Move):
        return (
            operation.kind is VmOperation.MIGRATE_SEND
            and operation.power_state is not PowerState.RUNNING
        )
    return isinstance(operation, StorageOperationRecord) and operation.kind is StorageTask.MOVE


DEVICE_CHANGES: Final = Index[AnyOperation]("operations", _changes_devices)


def after_operations(pool: Pool, context: Context) -> Pool | None:
    """Return a fork in which migrations and DEVICE_CHANGES have succeeded; None if none is running.

    Live migrations that copy disks stay in progress, because the disks decide where a VM can restart.
    """
    vms = (pool.vms.get(operation.vm) for operation in pool.in_flight(Operation).values())
    destinations = {vm.ref: effective_host(vm) for vm in vms if vm and _moves_only_memory(pool, vm)}
    changes = expected_device_changes(pool, DEVICE_CHANGES.refs(pool))
    if not (destinations or changes):
        return None
    draft = Draft(pool, context)
    draft.add(*expected_migrations(pool, destinations), *changes)
    return draft.pool


def expected_device_changes(pool: Pool, tasks: Iterable[TaskRef]) -> list[ev.Event]:
    """Return the events that will complete those of the tasks that are DEVICE_CHANGES."""
    events: list[ev.Event] = []
    for operation in filter(_changes_devices, filter(None, map(pool.operations.get, tasks))):
        if isinstance(operation, DeviceOperation) and operation.replacement:
            events += nic_settings_events(pool, VifRef(operation.device), operation.replacement)
        elif isinstance(operation, DeviceOperation):
            events.append(_expected_connection(operation))
        elif isinstance(operation, StorageOperationRecord):
            events += _expected_move(pool, operation)
        elif isinstance(operation, Move):
            events += _expected_swaps(pool, operation)
    return events


def _expected_connection(operation: DeviceOperation) -> ev.Event:
    ref, is_attached = operation.device, operation.operation != UNPLUG
    if operation.object_class == "VIF":
        return nev.VifPlugged(vif=VifRef(ref))
    if operation.operation == DESTROY:
        return nev.PifForgotten(pif=PifRef(ref))
    return ev.FieldSet(object_class="PIF", ref=ref, field="currently_attached", value=is_attached)


def _expected_move(pool: Pool, move: StorageOperationRecord) -> list[ev.Event]:
    events = expected_disks(move.new_disks)
    events += (sev.VdiMoved(vdi=disk.source, to=disk.vdi) for disk in move.new_disks)
    arguments, vm = move.arguments, pool.vms.get(move.vm)
    if vm and isinstance(arguments, args.Relocation) and arguments.vtpm_target:
        events += (vev.VtpmMoved(vtpm=x, sr_uuid=arguments.vtpm_target) for x in vm.VTPMs)
    return events


def _expected_swaps(pool: Pool, move: Move) -> list[ev.Event]:
    events = expected_disks(disk for disk in move.new_disks if disk.vdi not in pool.vdis)
    events += (sev.VdisSwapped(vdi=vdi, other=copy) for vdi, copy in move.copies.items())
    for step in move.steps:
        if isinstance(step, VtpmStep) and step.sr_uuid and (vm := pool.vms.get(step.vm)):
            events += (
                vev.VtpmMoved(vtpm=x, sr_uuid=target_sr_uuid(step.sr_uuid)) for x in vm.VTPMs
            )
    return events


def expected_disks(disks: Iterable[NewDisk]) -> list[ev.Event]:
    """Return the events that will record these disks, without the details of their images."""
    return [
        sev.VdiCreated(vdi=x.vdi, uuid=x.uuid, config=x.config, location="", format=QCOW2)
        for x in disks
    ]


def expected_migrations(pool: Pool, destinations: Mapping[VmRef, HostRef]) -> list[ev.Event]:
    """Return the events that will move each VM to its host, and eject the CDs that stay behind."""
    events: list[ev.Event] = []
    for vm, host in destinations.items():
        events.append(ev.VmMigrated(vm=vm, host=host, domid=0))
        events += (sev.VbdEjected(vbd=vbd.ref) for vbd in inaccessible_media(pool, vm, [host]))
    return events


def _moves_only_memory(pool: Pool, vm: Vm) -> bool:
    return is_migrating(vm) and all(
        can_access_sr(pool, effective_host(vm), sr)
        for sr in srs_of_vm(pool, vm.ref, with_media=False)
    )
