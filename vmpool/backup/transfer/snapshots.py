"""Takes, finds and describes the working snapshots from which VMs are transferred."""

import time
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from shared.backup.managed_state import WorkingSnapshot, decode_state
from shared.xenapi.enums import Quiescence, SnapshotState
from vmpool.backup.errors import BackupError
from vmpool.client.api import Fields, api, task_api
from vmpool.client.api_records import NetworkRecord, VbdRecord, VdiRecord, VifRecord, VmRecord
from vmpool.client.disks import existing_vms
from vmpool.client.errors import ApiError, ignore_deleted
from vmpool.client.output.dates import to_iso_date
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.progress import Progress

# A guest may take a minute to freeze its file systems, and another minute to thaw them.
SNAPSHOT_TIMEOUT_S: Final = 180.0
BUSY: Final = "OTHER_OPERATION_IN_PROGRESS"
# On shared storage, another host can repeat the operation of a host that has gone offline.
HOST_OFFLINE: Final = "HOST_OFFLINE"
POLL_INTERVAL_S: Final = 0.5


class AttachedDisk(VbdRecord):
    """The record of a VBD that has a disk, with the VBD's reference."""

    ref: str


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotDisk:
    """A disk of `size` bytes in a snapshot, with the records of its VDI and VBD."""

    uuid: str
    size: int
    vdi: VdiRecord
    vbd: VbdRecord

    @property
    def device(self) -> str:
        """The disk's position in the VM (the VBD's `userdevice`)."""
        return self.vbd["userdevice"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """The data for one transfer: the disks of a snapshot, and the VM's current settings.

    Attributes:
        uuid: The UUID of the snapshot.
        taken_at: The time of the snapshot, in ISO 8601 format.
        vm: The current record of the VM.
        drives: The records of the snapshot's CD drives (VBDs).
        vifs: The records of the VM's current VIFs.
        networks: The records of the VIFs' networks, by reference.
        vtpm: The base64-encoded state of the VM's TPM, or None if the VM has no TPM.
        quiescence: Whether the guest's file systems were quiesced, or why not.
        excluded: The VM's own disks that the snapshot omits, because they are excluded from backups.
    """

    uuid: str
    taken_at: str
    vm: VmRecord
    disks: tuple[SnapshotDisk, ...]
    drives: tuple[VbdRecord, ...]
    vifs: tuple[VifRecord, ...]
    networks: dict[str, NetworkRecord]
    vtpm: str | None
    quiescence: Quiescence
    excluded: tuple[SnapshotDisk, ...] = ()


def excluded_disks(client: PoolClient, vm: str) -> tuple[SnapshotDisk, ...]:
    """Return the disks of a VM that are excluded from backups."""
    vbds = (x for x in disks_by_device(client, vm).values() if x.get("exclude_from_backups"))
    return tuple(_describe_disk(client, vbd) for vbd in vbds)


def _describe_disk(client: PoolClient, vbd: VbdRecord) -> SnapshotDisk:
    vdi = api(client).VDI.get_record(vbd["VDI"])
    return SnapshotDisk(uuid=vdi["uuid"], size=int(vdi["virtual_size"]), vdi=vdi, vbd=vbd)


def take_snapshot(
    client: PoolClient,
    progress: Progress,
    vm: str,
    working: WorkingSnapshot,
    *,
    without: Sequence[SnapshotDisk] = (),
) -> str:
    """Take a working snapshot with this owner and state, and return its reference.

    The snapshot omits the disks in `without`.

    While the VM is busy, for example with a snapshot for another target, the call is retried for up
    to SNAPSHOT_TIMEOUT_S. If the host goes offline, the call is retried once.

    Raises:
        ApiError: The VM is still busy, or the pool rejected the snapshot for another reason.
    """
    progress_label = f"Snapshotting {api(client).VM.get_name_label(vm)}"
    arguments = working.target, working.state is SnapshotState.INCOMPLETE
    ignored = [disk.vbd["VDI"] for disk in without]
    deadline, was_offline = time.monotonic() + SNAPSHOT_TIMEOUT_S, False
    while True:
        try:
            create = task_api(client, progress, progress_label).VM.create_working_snapshot
            return create(vm, working.purpose.value, *arguments, ignored)
        except ApiError as api_error:
            if api_error.code == HOST_OFFLINE and not was_offline:
                was_offline = True
            elif api_error.code != BUSY or time.monotonic() > deadline:
                raise
            time.sleep(POLL_INTERVAL_S)


def wait_for_snapshot(client: PoolClient, vm: str) -> None:
    """Wait for up to SNAPSHOT_TIMEOUT_S until no snapshot of the VM is in progress.

    A timeout is not an error.
    """
    deadline = time.monotonic() + SNAPSHOT_TIMEOUT_S
    current_operations = partial(api(client).VM.get_current_operations, vm)
    while "snapshot" in current_operations().values() and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)


def describe_snapshot(
    client: PoolClient, vm: str, snapshot: str, *, excluded: Sequence[SnapshotDisk] = ()
) -> Snapshot:
    """Read the records that a transfer needs, given the references of a VM and its snapshot.

    `excluded` are the disks that the snapshot was to omit. One that has been replaced in the
    meantime, for example by a move, is in the snapshot after all.

    Raises:
        BackupError: The pool is deleting the snapshot, or a user has taken it over, so some of its
            disks may be missing.
    """
    record, snapshot_record = (
        api(client).VM.get_record(vm),
        api(client).VM.get_record(snapshot),
    )
    vbds = [api(client).VBD.get_record(ref) for ref in snapshot_record["VBDs"]]
    disks = [_describe_disk(client, vbd) for vbd in vbds if _is_disk(vbd)]
    # These checks must follow the reading of the disks. A working snapshot changes its state before
    # it loses its first disk.
    working = working_snapshot_of(api(client).VM.get_record(snapshot))
    if working is None:
        raise BackupError(
            f"{record['name_label']} was not transferred, because a user has renamed or deleted "
            "its working snapshot: repeat the transfer"
        )
    if working.state is SnapshotState.DELETING:
        raise BackupError(
            f"{record['name_label']} was not transferred, because its backups or replication were "
            "turned off"
        )
    vifs = tuple(api(client).VIF.get_record(ref) for ref in record["VIFs"])
    return Snapshot(
        uuid=snapshot_record["uuid"],
        taken_at=to_iso_date(snapshot_record["snapshot_time"]),
        vm=record,
        quiescence=Quiescence(snapshot_record["snapshot_quiescence"]),
        disks=tuple(disks),
        excluded=tuple(x for x in excluded if all(x.device != y["userdevice"] for y in vbds)),
        drives=tuple(vbd for vbd in vbds if vbd["type"] == "CD"),
        vifs=vifs,
        networks={x["network"]: api(client).network.get_record(x["network"]) for x in vifs},
        vtpm=_vtpm_state(client, record),
    )


def _vtpm_state(client: PoolClient, vm: VmRecord) -> str | None:
    """Return the state of the VM's TPM, or None if it has none, or has lost it with a disk."""
    try:
        return next((api(client).VTPM.get_contents(ref) for ref in vm["VTPMs"]), None)
    except ApiError:
        # Retention keeps the last backup of the lost disk, which also has the TPM state.
        if not vm.get("lost_disks"):
            raise
        return None


def working_snapshot_of(record: VmRecord) -> WorkingSnapshot | None:
    """Return the owner and state of a working snapshot, or None for any other VM record."""
    return decode_state(record["working_snapshot"], WorkingSnapshot)


def managed_disks(client: PoolClient, snapshots: Iterable[str]) -> set[str]:
    """Return the UUIDs of the disks of those snapshots that are working ones or complete replicas.

    The pool refuses writes to these disks (I51). Any other disk may have changed since its transfer.
    """
    uuids = set[str]()
    for snapshot in existing_vms(client, snapshots).values():
        if snapshot["working_snapshot"] or snapshot["held_replica"]:
            with ignore_deleted():
                vbds = [*filter(_is_disk, map(api(client).VBD.get_record, snapshot["VBDs"]))]
                uuids.update(api(client).VDI.get_uuid(vbd["VDI"]) for vbd in vbds)
    return uuids


def find_working_snapshots(
    client: PoolClient, vm: str, *wanted: WorkingSnapshot, skipped: Container[str] = ()
) -> list[str]:
    """Return the references of a VM's working snapshots that are in `wanted`, newest first."""
    refs = (ref for ref in reversed(api(client).VM.get_snapshots(vm)) if ref not in skipped)
    return [
        ref for ref, x in existing_vms(client, refs).items() if working_snapshot_of(x) in wanted
    ]


def disks_by_device(client: PoolClient, vm: str) -> dict[str, AttachedDisk]:
    """Return the VBD records of a VM's disks by `userdevice`, with the reference as `ref`."""
    vbds: list[AttachedDisk] = [
        {**api(client).VBD.get_record(x), "ref": x} for x in api(client).VM.get_VBDs(vm)
    ]
    return {vbd["userdevice"]: vbd for vbd in filter(_is_disk, vbds)}


def _is_disk(vbd: VbdRecord) -> bool:
    return vbd["type"] == "Disk" and vbd["VDI"] != NULL


def srs_of(client: PoolClient, vm: str) -> set[str]:
    """Return the references of the SRs that contain a VM's disks."""
    return {api(client).VDI.get_SR(vbd["VDI"]) for vbd in disks_by_device(client, vm).values()}


def json_fields(record: Mapping[str, object]) -> Fields:
    """Return a record without its timestamps and other values that are not JSON types.

    No object is created with a timestamp, so a restore or a replica does not need these values.
    """
    return {
        key: value
        for key, value in record.items()
        if isinstance(value, str | bool | int | float | list | dict)
    }
