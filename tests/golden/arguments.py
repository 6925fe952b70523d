"""Samples of every kind of operation arguments, with non-default field values.

Like events, each kind is stored in the event log and must remain readable forever.
"""

from datetime import UTC, datetime
from typing import Any, Final

from pool_master.core.state import arguments as args
from pool_master.core.state.size import VmSize
from shared.backup.managed_state import HeldReplica, OwningJob, WorkingSnapshot
from shared.backup.resume_point import ResumePoint
from shared.protocol.address_policy import AddressPolicy
from shared.protocol.certificate import HostCa
from shared.protocol.migration import MigrateDomain
from shared.xenapi.enums import (
    JobPurpose,
    OnCrashBehaviour,
    Quiescence,
    SnapshotPurpose,
    SnapshotState,
    VmOperation,
    VmTrigger,
)
from shared.xenapi.refs import (
    HostRef,
    NetworkRef,
    PbdRef,
    SrRef,
    SubjectRef,
    VdiRef,
    VifRef,
)
from tests.support.facts import HOST, OTHER_VM, task

_VDI: Final = VdiRef("OpaqueRef:vdi")
_TIME: Final = datetime(2024, 1, 2, tzinfo=UTC)
JOB: Final = OwningJob(JobPurpose.RESTORE, "task")
VM_STATE: Final[dict[str, Any]] = {
    "job": JOB,
    "working_snapshot": WorkingSnapshot(SnapshotPurpose.BACKUP, "store", SnapshotState.INCOMPLETE),
    "held_replica": HeldReplica(
        source="home", copied="a", snapshot_time=_TIME, number=2, kept_until=_TIME
    ),
}
_POINTS: Final = {"0": ResumePoint(base="a", base_name="b", partial_disk="c", offset=7)}
_NEW: Final = VdiRef("OpaqueRef:new")

VM_ARGUMENTS: Final[tuple[args.VmArguments, ...]] = (
    args.Start(start_paused=True),
    args.Adoption(start_paused=False, vdis=(_VDI,), devices={"0": "sda"}),
    args.Suspend(vdi=_VDI),
    args.Resume(start_paused=True, image="vm.1", vdi=_VDI),
    args.Shutdown(tries_clean_shutdown=False, unpauses=True),
    args.Crash(reason="the guest crashed", then=OnCrashBehaviour.RESTART, dump=_VDI),
    args.StorageLoss(destination=HOST, srs=(SrRef("OpaqueRef:sr"),), since_us=1),
    args.Migration(
        route=args.MigrationRoute(source="10.1.0.1", destination="10.1.0.2"),
        options={"live": "true"},
        activates_disks=True,
        overload=args.Overload(source=HOST, source_percent=93, minutes=15, destination_percent=31),
    ),
    args.DiskMigration(
        route=args.MigrationRoute(source="10.1.0.1", destination="10.1.0.2"),
        options={"live": "true"},
        vdis={_VDI: _NEW},
        returns=_NEW,
        above={_VDI: _NEW},
        activates_disks=True,
        vtpm_target="sr",
        awaits_vtpm=True,
    ),
    args.Outgoing(
        ticket="secret",
        masters="https://192.0.2.1",
        authority="-----BEGIN",
        options={"live": "true"},
        srs={_VDI: SrRef("OpaqueRef:sr")},
        networks={VifRef("OpaqueRef:vif"): NetworkRef("OpaqueRef:network")},
        is_check=True,
        is_halted=True,
        migrate_command=MigrateDomain(destination_host="h", destination_uri="u", migrate_uri="m"),
    ),
    args.Incoming(
        source="other pool",
        address="192.0.2.2",
        vdis=(_VDI,),
        devices={"0": "vda"},
        is_halted=True,
        contents={_VDI: "https://192.0.2.2/secret"},
        authority=HostCa(certificate="-----BEGIN", revoked="-----BEGIN"),
        allocated={_VDI: 1},
        terms=args.TicketTerms(
            subjects={SubjectRef("OpaqueRef:subject"): "digest"},
            address_policy=AddressPolicy(pool_addresses=("192.0.2.1",), is_unrestricted=True),
        ),
    ),
    args.Vcpus(VCPUs_at_startup=2),
    args.Scheduler(params={"weight": "9"}),
    args.Memory(memory_dynamic_min=1, memory_dynamic_max=2),
    args.Balloon(target=1),
    args.Growth(size=VmSize(memory=2, vcpus=3), remark="why"),
    args.Reboot(size=VmSize(memory=2, vcpus=3)),
    args.Sysrq(key="b"),
    args.Trigger(trigger=VmTrigger.NMI),
)
STORAGE_ARGUMENTS: Final[tuple[args.StorageArguments, ...]] = (
    args.NewSr(
        name_label="disks",
        name_description="fast",
        type="file",
        content_type="user",
        shared=True,
        device_config={"location": "/srv"},
        sm_config={"size": "x"},
        is_default=True,
        replaces_local_default=True,
    ),
    args.ExistingSr(replaces_local_default=True),
    args.Introduce(location="a.raw"),
    args.NewLocation(
        device_configs={SrRef("OpaqueRef:sr"): {"location": "nas:/vms"}},
        hosts=(HostRef("OpaqueRef:host"),),
        plugged=(PbdRef("OpaqueRef:pbd"),),
        allow_missing=True,
        allow_older=True,
    ),
    args.Resize(size=7),
    args.LiveResize(size=7, device_name="vdb", incarnation=3),
    args.Transfer(
        content="qcow2",
        was_missing=True,
        base=_VDI,
        holds="a,b",
        sender=task(2),
        base_name="c",
        start=1,
        end=2,
        is_compact=True,
        is_disposable=True,
    ),
    args.Clone(
        vm_operation=VmOperation.COPY,
        new_vm=OTHER_VM,
        new_name="copy",
        scope=("tag:web",),
        job=JOB,
        incarnation=3,
        device_names={_VDI: "vdb"},
        adds_vtpm=True,
        description="why",
    ),
    args.Snapshot(
        vm_operation=VmOperation.SNAPSHOT,
        quiescence=Quiescence.DISABLED,
        new_vm=OTHER_VM,
        new_name="copy",
        scope=("tag:web",),
        **VM_STATE,
        resume_points=_POINTS,
        adds_vtpm=True,
        description="why",
        incarnation=3,
        device_names={_VDI: "vdb"},
    ),
    args.Checkpoint(
        vm_operation=VmOperation.CHECKPOINT,
        quiescence=Quiescence.DISABLED,
        new_vm=OTHER_VM,
        new_name="copy",
        scope=("tag:web",),
        **VM_STATE,
        resume_points=_POINTS,
        adds_vtpm=True,
        description="why",
        incarnation=3,
        device_names={_VDI: "vdb"},
        memory=_NEW,
        cpu_flags={"vendor": "x"},
        devices={"0": "vda"},
    ),
    args.LiveDisk(incarnation=3, device_names={_VDI: "vdb"}),
    args.Merge(
        device_name="vdb", incarnation=3, disk=_VDI, is_pull=True, locked=(_VDI,), delay_s=2.0
    ),
    args.Revert(
        vm_operation=VmOperation.REVERTING,
        snapshot=OTHER_VM,
        shutdown=task(2),
        promotes=True,
        is_planned=True,
    ),
    args.Restore(staging=OTHER_VM, disks={_NEW: _VDI}),
    args.Provision(
        vm_operation=VmOperation.PROVISION,
        devices=("0", "2"),
        bootable=(True, False),
        postinstall="debian",
    ),
    args.Relocation(vm_operation=VmOperation.MIGRATE_SEND, returns=_NEW, vtpm_target="sr"),
    args.Uninstall(confirmed=("0123456789abcdef",), pbds=(PbdRef("OpaqueRef:pbd"),)),
)
