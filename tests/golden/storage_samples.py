"""Sample storage events, which samples.py includes."""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import generation_events as gev
from pool_master.core.log import restore_events as rev
from pool_master.core.log import storage_events as sev
from pool_master.core.state import arguments as args
from pool_master.core.state.sr_generation import SrRollback
from pool_master.core.state.storage import (
    ChainFault,
    Doubt,
    NewDisk,
    RestoreResult,
    StorageTask,
    VbdConfig,
    VdiConfig,
)
from shared.protocol.codec import datetime_from_us
from shared.protocol.storage import SharedSpace
from shared.xenapi.enums import VbdMode, VbdType, VdiType
from shared.xenapi.refs import CrashdumpRef, PbdRef, SrRef, VbdRef, VdiRef
from tests.golden.arguments import JOB
from tests.support.facts import HOST, HOST_2, VM, task, task_uuid

SR: Final = SrRef("OpaqueRef:sr")
PBD: Final = PbdRef("OpaqueRef:pbd")
VDI: Final = VdiRef("OpaqueRef:vdi")
BASE: Final = VdiRef("OpaqueRef:base")
VBD: Final = VbdRef("OpaqueRef:vbd")
DISK: Final = VdiConfig(
    SR=SR,
    virtual_size=1_073_741_824,
    type=VdiType.SYSTEM,
    sharable=True,
    read_only=True,
    other_config={"a": "b"},
    name_label="disk",
    name_description="the system",
    xenstore_data={"c": "d"},
    sm_config={"type": "raw"},
    tags=("t",),
)

STORAGE_SAMPLES: Final[tuple[ev.Event, ...]] = (
    sev.SrCreated(
        sr=SR,
        uuid="6a1e5f0c-0000-4000-8000-000000000002",
        name_label="disks",
        type="nfs",
        name_description="all of them",
        content_type="user",
        shared=True,
        sm_config={"k": "v"},
    ),
    sev.SrForgotten(sr=SR),
    sev.SrOvercommitChanged(sr=SR, growth=2_199_023_255_552, is_overcommitted=True),
    sev.VdiChainMeasured(vdi=VDI, depth=20, is_deep=True),
    sev.SrMeasured(
        sr=SR,
        physical_size=1_099_511_627_776,
        physical_utilisation=4_096,
        shared_space=SharedSpace(name="tank", free=1_048_576),
    ),
    sev.PbdCreated(
        pbd=PBD,
        uuid="6a1e5f0c-0000-4000-8000-000000000003",
        host=HOST,
        sr=SR,
        device_config={"location": "/srv/disks"},
        other_config={"k": "v"},
    ),
    sev.PbdDestroyed(pbd=PBD),
    sev.PbdAttached(pbd=PBD, needs_scan=True),
    sev.PbdDetached(pbd=PBD),
    sev.PbdPlugScheduled(pbd=PBD, failures=2, obstacle="The host has no open-iscsi"),
    sev.PbdScanScheduled(pbd=PBD),
    sev.PbdPathsChanged(pbd=PBD, paths={"10.0.0.1:3260": True, "10.0.1.1:3260": False}),
    sev.VdiCreated(
        vdi=VDI,
        uuid="6a1e5f0c-0000-4000-8000-000000000004",
        config=DISK,
        location="6a1e5f0c-0000-4000-8000-000000000004.qcow2",
        format="qcow2",
        physical_utilisation=200_704,
        parent=BASE,
        managed=False,
        snapshot_of=BASE,
        image_of=VM,
        is_found=True,
        is_incomplete=True,
        is_temporary=True,
        job=JOB,
        is_unverified=True,
        restore_result=RestoreResult.FOUND,
    ),
    rev.DiskRecordsOutdated(abandoned=(BASE,)),
    rev.GuestImagesReported(host=HOST_2, guests={"guest": {"vda": "image.qcow2"}}),
    rev.GuestImagesSettled(vm_uuid="guest"),
    rev.VdiImageLost(vdi=VDI, parent=BASE, location="image.qcow2"),
    rev.SrCompared(sr=SR),
    rev.SrWaitEnded(sr=SR),
    rev.VdiChainChecked(vdi=VDI, fault=ChainFault.UNREADABLE),
    rev.VdisDoubted(vdis=(VDI,), doubt=Doubt.IMPORT),
    gev.SrGenerationsAdvanced(generations={"sr": (7, 1_700_000_000)}),
    gev.SrRollbackDetected(
        sr=SR, rollback=SrRollback(host=HOST_2, number=5, issued_at=datetime_from_us(10**15))
    ),
    gev.SrRollbackEnded(sr=SR),
    gev.SrRollbackAccepted(sr=SR),
    rev.VdisVerified(vdis=(VDI,), are_adopted=True),
    sev.VdiRebased(
        vdi=VDI,
        parent=BASE,
        is_found=True,
        location="6a1e5f0c-0000-4000-8000-000000000010.qcow2",
    ),
    sev.VdiMeasured(
        vdi=VDI,
        virtual_size=2,
        physical_utilisation=1,
        missing=True,
        content="6a1e5f0c-0000-4000-8000-000000000011",
    ),
    sev.VdiReplaced(vdi=VDI, by=BASE),
    sev.VdiMoved(vdi=VDI, to=BASE, left_by=VM),
    sev.VdisSwapped(vdi=VDI, other=BASE),
    sev.VdiDestroyed(vdi=VDI),
    sev.VdiForgotten(vdi=VDI),
    sev.CrashdumpFailed(vm=VM, error_info=("SR_FULL", "2", "1")),
    sev.CrashdumpCreated(
        crashdump=CrashdumpRef("OpaqueRef:dump"),
        uuid="6a1e5f0c-0000-4000-8000-000000000009",
        vm=VM,
        vdi=VDI,
    ),
    sev.VbdCreated(
        vbd=VBD,
        is_added=True,
        uuid="6a1e5f0c-0000-4000-8000-000000000005",
        config=VbdConfig(
            VM=VM,
            VDI=VDI,
            userdevice="3",
            bootable=True,
            mode=VbdMode.RO,
            type=VbdType.CD,
            empty=True,
            other_config={"k": "v"},
            qos_algorithm_type="ionice",
            qos_algorithm_params={"sched": "rt"},
            unpluggable=False,
            exclude_from_backups=True,
        ),
    ),
    sev.VbdDestroyed(vbd=VBD),
    sev.VbdPlugged(vbd=VBD, device="vdb"),
    sev.VbdUnplugged(vbd=VBD),
    sev.VbdInserted(vbd=VBD, vdi=VDI),
    sev.VbdEjected(vbd=VBD),
    sev.StorageOperationAccepted(
        is_transient=True,
        subtask_of=task(2),
        task=task(1),
        task_uuid=task_uuid(1),
        name_label="VDI.clone",
        kind=StorageTask.CLONE,
        host=HOST,
        sr=SR,
        vdi=VDI,
        vm=VM,
        identity="command-1",
        new_disks=(
            NewDisk(
                vdi=VDI,
                uuid="6a1e5f0c-0000-4000-8000-000000000006",
                config=DISK,
                source=BASE,
                base_ref=BASE,
                base="6a1e5f0c-0000-4000-8000-000000000007",
                is_a_snapshot=True,
                job=JOB,
            ),
        ),
        arguments=args.Resize(size=1),
    ),
    sev.StorageOperationAdvanced(
        task=task(1), step=1, vdi=BASE, host=HOST_2, kind=StorageTask.SCAN
    ),
)
