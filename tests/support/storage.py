"""Builders of storage events and host reports, following the conventions of facts.py."""

from typing import Any, Final

from msgspec.structs import replace

from pool_master.core.api.classes import RECORD_BUILDERS
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.state.storage import (
    NewDisk,
    StorageOperationRecord,
    StorageTask,
    VbdConfig,
    VdiConfig,
)
from pool_master.core.storage.operations import begin_storage
from shared.protocol import messages
from shared.protocol.storage import DiskObservation, StorageObservation
from shared.xenapi.enums import VbdMode, VbdType
from shared.xenapi.refs import NULL_VDI, PbdRef, SrRef, VbdRef, VdiRef, VmRef, derive, derive_ref
from tests.support.facts import (
    GIB,
    HOST,
    OTHER_VM,
    OTHER_VM_UUID,
    VM,
    a_pool,
    host_ref,
    live_host,
    task,
    vm_created,
)
from tests.support.spec import Example, Outcome, given

SR: Final = SrRef(derive_ref("sr", "SR"))
SR_UUID: Final = derive("sr", "SR")
VDI: Final = VdiRef(derive_ref("vdi", "VDI"))
OTHER_VDI: Final = VdiRef(derive_ref("other", "VDI"))
VBD: Final = VbdRef(derive_ref("vbd", "VBD"))
OTHER_VBD: Final = VbdRef(derive_ref("other", "VBD"))
SECOND: Final = VbdRef(derive_ref("second", "VBD"))


def pbd_ref(number: int, sr: SrRef = SR) -> PbdRef:
    """Return the reference of the PBD that connects host `number` to an SR."""
    return PbdRef(derive_ref(f"{sr}/{number}", "PBD"))


def an_sr(*hosts: int, sr: SrRef = SR, **changes: Any) -> list[ev.Event]:
    """Return the events for an SR of 100 GiB that is plugged on the hosts with these numbers."""
    uuid = SR_UUID if sr == SR else derive(sr, "SR")
    values = {"uuid": uuid, "name_label": "disks", "type": "nfs", "shared": len(hosts) > 1}
    device_config = changes.pop("device_config", {"location": "/srv/disks"})
    events: list[ev.Event] = [
        sev.SrCreated(sr=sr, **{**values, **changes}),
        sev.SrMeasured(sr=sr, physical_size=100 * GIB, physical_utilisation=0),
    ]
    for number in hosts:
        events += plugged_on(number, sr, device_config)
    return events


def plugged_on(
    number: int, sr: SrRef = SR, device_config: dict[str, str] | None = None
) -> list[ev.Event]:
    """Return the events that create and attach the SR's PBD on host `number`."""
    pbd, config = pbd_ref(number, sr), device_config or {}
    uuid, host = derive(pbd, "PBD"), host_ref(number)
    created = sev.PbdCreated(pbd=pbd, uuid=uuid, host=host, sr=sr, device_config=config)
    return [created, sev.PbdAttached(pbd=pbd)]


def host_lost_while_cloning(number: int, source: VdiRef) -> list[ev.Event]:
    """Return the events in which host `number` joins and dies while it clones `source`."""
    host, clone = host_ref(number), VdiRef(derive_ref(source, "clone"))
    config = VdiConfig(SR=SR, virtual_size=GIB)
    new_disk = NewDisk(vdi=clone, uuid=derive(source, "clone"), config=config, source=source)
    kind, name = StorageTask.CLONE, f"of {host}"
    work = begin_storage(name, "VDI.clone", kind, host=host, sr=SR, new_disks=(new_disk,))
    return [
        *live_host(number),
        *plugged_on(number),
        work,
        ev.HostDeclaredDead(host=host, evidence="no lease"),
        ev.TaskFailed(task=work.task, error_info=("HOST_OFFLINE", host)),
    ]


def vdi_created(vdi: VdiRef = VDI, *, sr: SrRef = SR, **changes: Any) -> sev.VdiCreated:
    """Return the event that creates a qcow2 VDI, of 1 GiB by default.

    `changes` override fields of its configuration, or set its `parent`.
    """
    uuid = derive(vdi, "VDI")
    parent = changes.pop("parent", NULL_VDI)
    return sev.VdiCreated(
        vdi=vdi,
        uuid=uuid,
        config=VdiConfig(**{"SR": sr, "virtual_size": GIB, **changes}),
        location=f"{uuid}.qcow2",
        format="qcow2",
        parent=parent,
    )


def vbd_created(
    vbd: VbdRef = VBD, *, vm: VmRef = VM, vdi: VdiRef = VDI, **changes: Any
) -> sev.VbdCreated:
    """Return the event that gives a VM a disk, by default as its first, bootable device."""
    values: dict[str, Any] = {
        "VM": vm,
        "VDI": vdi,
        "userdevice": "0",
        "bootable": True,
        "mode": VbdMode.RW,
        "type": VbdType.DISK,
        "empty": False,
    }
    config = VbdConfig(**{**values, **changes})
    return sev.VbdCreated(vbd=vbd, uuid=derive(vbd, "VBD"), config=config)


def vbd_record(vm: VmRef = VM, vdi: VdiRef = VDI, **changes: Any) -> dict[str, Any]:
    """Return a record for VBD.create."""
    return {
        "VM": vm,
        "VDI": vdi,
        "userdevice": "autodetect",
        "bootable": True,
        "mode": "RW",
        "type": "Disk",
        "empty": False,
        "other_config": {},
        "qos_algorithm_type": "",
        "qos_algorithm_params": {},
        **changes,
    }


def disk_observation(location: str, size: int = GIB) -> DiskObservation:
    """Return a host's observation of a disk."""
    return DiskObservation(location=location, virtual_size=size, physical_utilisation=4096)


def storage_observation(*disks: DiskObservation) -> StorageObservation:
    """Return a host's observation of an SR with these disks. Its size matches `an_sr`."""
    return StorageObservation(physical_size=100 * GIB, physical_utilisation=0, disks=disks)


def host_succeeded(
    example: Example,
    number: int,
    *disks: DiskObservation,
    host: int = 1,
    **observed: Any,
) -> Outcome:
    """Decide a host's report that the storage operation of command `number` has succeeded."""
    operation = example.pool.in_flight(StorageOperationRecord)[task(number)]
    assert operation.host == (HOST if host == 1 else host_ref(host))
    body = messages.CommandSucceeded(
        command_id=operation.command_id,
        task=operation.task,
        vm_uuid="",
        incarnation=0,
        storage=replace(storage_observation(*disks), **observed),
    )
    return example.when_host_reports(body, number=host)


def host_failed(example: Example, number: int, code: str, *parameters: str) -> Outcome:
    """Decide host 1's report that the storage operation of command `number` has failed."""
    operation = example.pool.in_flight(StorageOperationRecord)[task(number)]
    body = messages.CommandFailed(
        command_id=operation.command_id,
        task=operation.task,
        vm_uuid="",
        incarnation=0,
        code=code,
        parameters=parameters,
    )
    return example.when_host_reports(body)


def a_disk(*more: ev.Event, hosts: int = 2) -> Example:
    """Return an example with an SR on all hosts, a halted VM with a disk, and a second VM."""
    return given(
        *a_pool(hosts),
        *an_sr(*range(1, hosts + 1)),
        vdi_created(),
        vm_created(),
        vm_created(OTHER_VM, OTHER_VM_UUID),
        vbd_created(),
        *more,
    )


def record(example: Example, name: str, ref: str) -> dict[str, Any]:
    """Return the record of an object of the XenAPI class `name`, as clients read it."""
    return RECORD_BUILDERS[name](example.pool, example.pool.tables[name][ref])


def action_of(example: Example, number: int) -> Any:
    """Return the host action that is planned for the operation of command `number`."""
    ((_, command),) = plan_commands(example.pool, [task(number)])
    return command.action


def vdi_record(**changes: Any) -> dict[str, Any]:
    values = {"SR": SR, "virtual_size": str(GIB), "name_label": "disk", "type": "user"}
    return {**values, "sharable": False, "read_only": False, "other_config": {}, **changes}
