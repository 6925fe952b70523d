"""Site replication: writes the replicas of a VM to a pool at a recovery site.

The recovery site needs a recent, consistent state of the VM, but the link to it is slow and may
fail at any time. The age of the latest complete replica is the data that a failover loses, so the
replication interval and the transfer time determine the achievable RPO.

`SiteReplicator` is a resumable writer for the transfer engine (vmpool/backup/transfer/run.py). The
remote pool has a VM with the same UUID, which cannot be started. The changes are written to that
VM's disks, and a resume point is stored with it after each disk or part. Any later job
can therefore continue an interrupted transfer. Finally, the remote pool takes a snapshot of its
VM, and this snapshot is the replica.

Failback uses the same mechanism in the opposite direction. It starts from the last state that both
pools have, so only the differences are sent.

Safety:
- A failover uses only snapshots, so an interrupted transfer never affects a complete replica.
- A wrong resume point causes a full transfer, but no corruption (shared/backup/resume_point.py).
- The account in the remote pool has only the permissions that replication needs
  (pool_master/core/rules/access/replicator.py). It cannot change or delete complete replicas (I31).
- A remote VM that is not a replica is never overwritten. The remote pool is asked to convert it,
  and only if it is halted (I28).

See docs/design/backups.md#a-recovery-site.
"""

import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from msgspec.structs import replace

from shared.backup.managed_state import HeldReplica, WorkingSnapshot, decode_state
from shared.backup.resume_point import NO_RESUME_POINT, PART_BYTES_MIN, ResumePoint
from shared.protocol.version import outdated_pool_error
from shared.settings.definitions import SITE_REPLICATION_RATE
from shared.storage.disk_images import QCOW2_DELTA
from shared.xenapi.enums import SnapshotPurpose
from vmpool.backup.errors import SiteError, SiteObjectNotFound
from vmpool.backup.site.clocks import ClockSkew, format_iso
from vmpool.backup.transfer.parallel import MonitorFactory
from vmpool.backup.transfer.rate_limit import RateLimit
from vmpool.backup.transfer.run import CONTENT_MISMATCH, Mode, copy_vm, resumable_snapshots
from vmpool.backup.transfer.snapshots import (
    AttachedDisk,
    Snapshot,
    SnapshotDisk,
    disks_by_device,
    json_fields,
    working_snapshot_of,
)
from vmpool.client.api import Fields, StringMap, api
from vmpool.client.api_records import VmRecord
from vmpool.client.disks import SnapshotRecord, restore_tpm, snapshots_of
from vmpool.client.errors import ApiError
from vmpool.client.interfaces import matching_network
from vmpool.client.lookup import find_by_uuid
from vmpool.client.output.sizes import format_size
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.progress import Progress, TransferCallback
from vmpool.client.transfers import EXPORT_PATH, IMPORT_PATH, relay

# The approximate transfer time of one part of a disk. A link failure loses only the current part.
PART_DURATION_S: Final = 30.0
# The delay before the first progress report of a transfer.
FIRST_REPORT_DELAY_S: Final = 10.0
REPORT_INTERVAL_S: Final = 60.0


def held_replica(client: PoolClient, vm: str) -> HeldReplica:
    """Return a VM's state as a replica. Its `source` is empty unless the VM is a replica."""
    return decode_state(api(client).VM.get_held_replica(vm), HeldReplica) or HeldReplica()


def _replica_state(record: VmRecord) -> HeldReplica:
    return decode_state(record["held_replica"], HeldReplica) or HeldReplica()


def replica_timestamp(record: VmRecord) -> str:
    """Return the time that a complete replica represents, in ISO 8601 format."""
    return format_iso(_replica_state(record).snapshot_time)


def stored_resume_points(client: PoolClient, vm: str) -> dict[str, ResumePoint]:
    """Return the resume points of the disks of a replica or a complete replica, by `userdevice`."""
    return {
        device: decode_state(fields, ResumePoint) or NO_RESUME_POINT
        for device, fields in api(client).VM.get_resume_points(vm).items()
    }


def interval_and_retention(policy: StringMap) -> tuple[int, list[int]]:
    """Return `every` and `keep` for `VM.replicate_to_pool`, given a VM's `site_replication`."""
    return int(policy.get("every", "0")), [int(x) for x in policy.get("keep", "1").split(",")]


def _reported_content(api_error: ApiError) -> str:
    """Return the disk's content IDs from a content mismatch error, or "" for other errors."""
    return api_error.description[-1] if api_error.code == CONTENT_MISMATCH else ""


def replicas_of(client: PoolClient, vm: str) -> list[SnapshotRecord]:
    """Return the snapshot records of a VM's complete replicas, the newest first."""
    found = [x for x in snapshots_of(client, vm) if _replica_state(x).copied]
    return sorted(found, key=lambda record: _replica_state(record).number, reverse=True)


def last_replica(client: PoolClient, vm: str, time_prefix: str = "") -> SnapshotRecord:
    """Return the record of the newest complete replica whose timestamp has `time_prefix`.

    Raises:
        SiteObjectNotFound: There is no such replica.
    """
    for replica in replicas_of(client, vm):
        if replica_timestamp(replica).startswith(time_prefix):
            return replica
    name = api(client).VM.get_name_label(vm)
    raise SiteObjectNotFound(f"there is no complete replica of {name} {time_prefix}".rstrip())


def ensure_replica_vm(
    client: PoolClient, record: VmRecord, source: str, *, takes_over: bool = False
) -> str:
    """Create or update the unstartable replica VM for a VM record, and return its reference.

    Args:
        client: A client of the pool that holds the replica.
        record: The VM's record, which provides the UUID and the settings.
        source: The name of the pool that runs the VM.
        takes_over: Whether an existing ordinary VM with this UUID becomes the replica.
    """
    settings = {
        **json_fields(record),
        "affinity": NULL,
        "suspend_SR": NULL,
        "power_state": "Halted",
    }
    api(client).VM.prepare_replica(record["uuid"], settings, source, takes_over)
    return find_by_uuid(client, "VM", record["uuid"])


def _has_same_settings(vif: Mapping[str, object], other: Mapping[str, object]) -> bool:
    """Compare the settings that both VIF records have. A pool of another version may lack some."""
    from pool_master.core.state.network import VifConfig

    return all(vif[x] == other[x] for x in VifConfig.__struct_fields__ if x in vif and x in other)


def _if_supported[T](query: Callable[[T], list[str]], value: T, otherwise: list[str]) -> list[str]:
    """Ask the remote pool about security groups, which a pool with 0.3.0 does not have."""
    try:
        return query(value)
    except ApiError as error:
        if error.code != "MESSAGE_METHOD_UNKNOWN":
            raise
        return otherwise


class _PartTimer:
    """Measures the transfer of one part, apart from the time until its first data has been sent.

    A host maps the disk again for each part, which can take minutes. Smaller parts would only
    repeat that work more often.
    """

    def __init__(self, new_monitor: MonitorFactory) -> None:
        self._new_monitor = new_monitor
        self._requested_at = time.monotonic()
        self._began_at: float | None = None

    def new_monitor(self) -> TransferCallback:
        """Return the progress callback for the part."""
        on_transfer = self._new_monitor()

        def on_progress(transferred: int, size: int) -> None:
            if self._began_at is None:
                self._began_at = time.monotonic()
            on_transfer(transferred, size)

        return on_progress

    def was_quick(self) -> bool:
        """Return whether the next part should be larger."""
        began_at = self._requested_at if self._began_at is None else self._began_at
        return time.monotonic() - began_at < max(PART_DURATION_S / 2, began_at - self._requested_at)


@dataclass(slots=True)
class SiteReplicator:
    """Replicates one VM from the local pool to a remote pool. It implements `Writer`.

    Attributes:
        local: A client of the pool that runs the VM.
        remote: A client of the pool that holds the replicas.
        vm: The VM's reference in the local pool.
        local_name: The remote pool's name for the local pool.
        remote_name: The local pool's name for the remote pool.
        takes_over: Whether the remote pool may be asked to turn its own halted instance of the VM
            into the replica.
        in_parts: Whether deltas are sent in resumable parts, as whole disks always are. It is set
            after a failed attempt.
        report_progress: Called periodically with a progress text during a long transfer.
        saved_resume_points: The number of resume points that this replicator has stored.
        sent_bytes: The number of bytes that were sent.
        omission: A description of anything that the completed replica lacks, or "".
        skew: The clock skew between the pools, measured at the start of the transfer; else None.
    """

    local: PoolClient
    remote: PoolClient
    progress: Progress
    vm: str
    local_name: str
    remote_name: str
    takes_over: bool = False
    in_parts: bool = False
    rate_limit: RateLimit = field(default_factory=partial(RateLimit, SITE_REPLICATION_RATE))
    report_progress: Callable[[str], None] = lambda _text: None
    saved_resume_points: int = 0
    sent_bytes: int = 0
    omission: str = ""
    skew: ClockSkew | None = None
    _report_at: float = 0.0
    mode: Mode = field(default=Mode.RESUMABLE, init=False)
    # The state of the current transfer: the local snapshot, the remote VM's reference, and its VBDs,
    # stored resume points and transfer formats by `userdevice`.
    _snapshot: Snapshot = field(init=False)
    _replica: str = ""
    _disks: dict[str, AttachedDisk] = field(default_factory=dict)
    _resume_points: dict[str, ResumePoint] = field(default_factory=dict)

    def run(self) -> str:
        """Create one replica, or complete an interrupted one, and return its timestamp.

        The timestamp is the time of the snapshot according to the local pool's clock. If the remote
        VM is not a replica but is halted, and `takes_over` is set, the remote pool is asked to
        convert it before the error is raised.

        Raises:
            SiteError: The remote pool has an instance of the VM that is not a replica.
            ClientError: The replication failed, or the cleanup of the local snapshots failed after
                the replica was complete.
        """
        # After a failure, report progress immediately, so that users see that the transfer has
        # resumed.
        self._report_at = time.monotonic() + (0.0 if self.in_parts else FIRST_REPORT_DELAY_S)
        record = api(self.local).VM.get_record(self.vm)
        replica = find_by_uuid(self.remote, "VM", record["uuid"])
        if replica and not held_replica(self.remote, replica).source:
            self._request_role_reversal(replica, record)
        return copy_vm(self.local, self.progress, self.vm, self)

    def run_final(self) -> None:
        """Replicate the final state of a halted VM, after completing any interrupted transfer."""
        if resumable_snapshots(self.local, self.vm, self.working_snapshot):
            self.run()
        self.run()

    # --- the Writer interface

    @property
    def working_snapshot(self) -> WorkingSnapshot:
        """The mark of the local working snapshots for this remote pool."""
        return WorkingSnapshot(SnapshotPurpose.SITE_REPLICATION, self.remote_name)

    def begin(self, snapshot: Snapshot, _cleanup: ExitStack) -> None:
        """Prepare the remote VM: copy the settings, create the disks, and load resume points.

        The remote VM also gets the same replication policy, which applies in the opposite direction
        after a failover.
        """
        self._snapshot, self.skew = snapshot, ClockSkew.measure(self.local, self.remote)
        replica = self._replica = ensure_replica_vm(self.remote, snapshot.vm, self.local_name)
        policy = api(self.local).VM.get_site_replication(self.vm)
        api(self.remote).VM.replicate_to_pool(
            replica, self.local_name, *interval_and_retention(policy)
        )
        disk_settings = {
            disk.device: {
                "name": disk.vdi["name_label"],
                "size": str(disk.size),
                "type": disk.vdi["type"],
                "bootable": str(disk.vbd["bootable"]).lower(),
            }
            for disk in snapshot.disks
        }
        api(self.remote).VM.set_replica_disks(replica, disk_settings)
        self._resume_points = stored_resume_points(
            self.remote, replica
        ) or self._failback_resume_points(held_replica(self.remote, replica).copied)
        self._disks = disks_by_device(self.remote, replica)
        for disk in snapshot.disks:
            vbd = self._disks[disk.device]
            if "exclude_from_backups" not in vbd:  # It came with the format qcow2-delta.
                raise SiteError(outdated_pool_error(f"the pool {self.remote_name}"))
            if vbd["mode"] != disk.vbd["mode"]:
                api(self.remote).VBD.set_mode(vbd["ref"], disk.vbd["mode"])
            if vbd["other_config"] != disk.vbd["other_config"]:
                api(self.remote).VBD.set_other_config(vbd["ref"], disk.vbd["other_config"])
            if vbd["qos_algorithm_type"] != (algorithm := disk.vbd["qos_algorithm_type"]):
                api(self.remote).VBD.set_qos_algorithm_type(vbd["ref"], algorithm)
            if vbd["qos_algorithm_params"] != (parameters := disk.vbd["qos_algorithm_params"]):
                api(self.remote).VBD.set_qos_algorithm_params(vbd["ref"], parameters)
            if vbd["exclude_from_backups"] != (is_excluded := disk.vbd["exclude_from_backups"]):
                api(self.remote).VBD.set_exclude_from_backups(vbd["ref"], is_excluded)

    def resume_point(self, disk: SnapshotDisk) -> ResumePoint:
        """Return the resume point that the remote VM has for a disk, or NO_RESUME_POINT."""
        return self._resume_points.get(disk.device, NO_RESUME_POINT)

    def write(self, disk: SnapshotDisk, point: ResumePoint, new_monitor: MonitorFactory) -> None:
        """Send the data that the remote disk lacks, and store the new resume point.

        A full disk is always sent in resumable parts. A delta is sent in one piece, unless
        `in_parts` is set or an earlier transfer of it was interrupted.
        """
        if self.in_parts or point.partial_disk or not point.base:
            self._send_parts(disk, point, new_monitor)
        else:
            try:
                self._send(disk, point.export_parameters, new_monitor)
            except ApiError as api_error:
                # If the remote disk already has this content, only the previous response was lost.
                if disk.uuid not in _reported_content(api_error):
                    raise
        self._save_resume_point(disk, ResumePoint(base=disk.uuid))

    def complete(self) -> str:
        """Copy the VIFs and the TPM, and make the remote pool take the replica's snapshot.

        Returns the time of the local snapshot, according to the local pool's clock.
        """
        snapshot = self._snapshot
        self._copy_vifs()
        self._copy_vtpm()
        assert self.skew is not None
        as_of = self.skew.to_remote_time(snapshot.taken_at)
        api(self.remote).VM.complete_replica(
            self._replica, snapshot.uuid, as_of, snapshot.quiescence.value
        )
        return snapshot.taken_at

    # --- disks

    def _failback_resume_points(self, common_snapshot: str) -> dict[str, ResumePoint]:
        """Return the resume points of a remote VM that has run and was reverted for a failback.

        `common_snapshot` is the UUID of the snapshot to which it was reverted: either a local
        snapshot, or a remote snapshot of which the local pool has a replica. The result is keyed
        by `userdevice`, and is empty if the local pool has no such state.
        """
        for snapshot in snapshots_of(self.local, self.vm):
            is_local = snapshot["uuid"] == common_snapshot
            if common_snapshot and (is_local or _replica_state(snapshot).copied == common_snapshot):
                points = stored_resume_points(self.local, snapshot["ref"])
                return {
                    device: ResumePoint(
                        base=api(self.local).VDI.get_uuid(vbd["VDI"]),
                        base_name="" if is_local else points[device].base,
                    )
                    for device, vbd in disks_by_device(self.local, snapshot["ref"]).items()
                    if is_local or device in points
                }
        return {}

    def _save_resume_point(self, disk: SnapshotDisk, point: ResumePoint) -> None:
        """Store a disk's resume point with the remote VM, and increment `saved_resume_points`."""
        members = point.base, point.base_name, point.partial_disk, point.offset
        api(self.remote).VM.set_resume_point(self._replica, disk.device, *members)
        self._resume_points[disk.device] = point
        self.saved_resume_points += 1

    def _send_parts(
        self, disk: SnapshotDisk, point: ResumePoint, new_monitor: MonitorFactory
    ) -> None:
        """Send a disk or its delta in parts from `point.offset`, saving a resume point after each.

        The part size doubles or halves, so that a part takes about PART_DURATION_S or less. If the
        remote disk rejects the first part because `point` is outdated, the transfer continues from
        the content that the disk reports.
        """
        length = PART_BYTES_MIN
        # A stored resume point may be outdated, so it may be corrected once. After that it is
        # reliable.
        is_confirmed = point == NO_RESUME_POINT
        while point.offset < disk.size:
            end, timer = min(point.offset + length, disk.size), _PartTimer(new_monitor)
            query = {**point.export_parameters, "part": f"{point.offset}-{end}"}
            try:
                self._send(disk, query, timer.new_monitor)
            except ApiError as api_error:
                point = point.reconcile(disk.uuid, disk.size, _reported_content(api_error))
                if is_confirmed or point == NO_RESUME_POINT:
                    raise
            else:
                point = replace(point, partial_disk=disk.uuid, offset=end)
                self._save_resume_point(disk, point)
            is_confirmed = True
            length = 2 * length if timer.was_quick() else max(PART_BYTES_MIN, length // 2)

    def _send(self, disk: SnapshotDisk, query: dict[str, str], new_monitor: MonitorFactory) -> None:
        """Stream an export of a local disk into the remote disk, and add to `sent_bytes`.

        `query` has the export's URL parameters, which can select a base for a delta and a byte
        range.
        """
        target = self._disks[disk.device]["VDI"]
        sent = relay(
            (self.local, EXPORT_PATH, {"vdi": disk.uuid, "format": QCOW2_DELTA, **query}),
            (self.remote, IMPORT_PATH, {"vdi": target, "format": QCOW2_DELTA}),
            self._add_progress_reports(new_monitor(), disk, query.get("part", "")),
        )
        self.sent_bytes += sent

    def _add_progress_reports(
        self, on_transfer: TransferCallback, disk: SnapshotDisk, part: str
    ) -> TransferCallback:
        """Wrap a progress callback, so that it also calls `report_progress` periodically.

        `part` is the byte range that is being sent, as "START-END", or "" for a whole delta.
        """
        start, _, end = part.partition("-")

        def on_progress(transferred: int, size: int) -> None:
            on_transfer(transferred, size)
            if time.monotonic() >= self._report_at:
                self._report_at = time.monotonic() + REPORT_INTERVAL_S
                done, total = transferred, f"{format_size(size)} of changes"
                if part:
                    done = int(start) + (int(end) - int(start)) * transferred // size
                    total = format_size(disk.size)
                name, mbit = disk.vdi["name_label"] or disk.uuid, self.rate_limit.mbit
                limit = f", at most {mbit} Mbit/s for all replicas" if mbit else ""
                self.report_progress(f"{format_size(done)} of {total} of disk {name} sent{limit}")

        return on_progress

    # --- VIFs and TPM

    def _copy_vifs(self) -> None:
        """Give the remote VM the same VIFs, in the corresponding networks of the remote pool.

        Remote VIFs that differ, or that the snapshot lacks, are destroyed. Exemptions from the
        frame filter are not copied. A VIF whose security groups that pool lacks is disconnected.
        """
        replica, missing_vifs = self._replica, dict[str, Fields]()
        for vif in self._snapshot.vifs:
            old = self._snapshot.networks[vif["network"]]
            network = matching_network(self.remote, old, f"pool {self.remote_name}")
            missing_vifs[vif["device"]] = {**vif, "VM": replica, "network": network}
            # Each pool decides on its own exemptions from the frame filter.
            missing_vifs[vif["device"]].pop("frame_filter_exempt", None)
            if not (names := vif.get("security_groups")):
                defaults = _if_supported(
                    api(self.remote).network.get_default_security_groups, network, []
                )
                missing_vifs[vif["device"]]["security_groups"] = defaults
                if defaults and vif.get("trunks"):
                    missing_vifs[vif["device"]]["trunks"] = []
                    self._omit(
                        f"replicated without the trunks of its NIC {vif['device']}, because its "
                        f"network in pool {self.remote_name} has default security groups"
                    )
            elif lacking := _if_supported(
                api(self.remote).security_group.get_missing, names, names
            ):
                missing_vifs[vif["device"]]["disconnected"] = True
                self._omit(
                    f"replicated with its NIC {vif['device']} disconnected, because pool "
                    f"{self.remote_name} lacks the security group {', '.join(lacking)}"
                )
        for ref in api(self.remote).VM.get_VIFs(replica):
            vif = api(self.remote).VIF.get_record(ref)
            desired = missing_vifs.get(vif["device"])
            if desired and _has_same_settings(vif, desired):
                del missing_vifs[vif["device"]]
            else:
                api(self.remote).VIF.destroy(ref)
        for fields in missing_vifs.values():
            api(self.remote).VIF.create(fields)

    def _omit(self, text: str) -> None:
        self.omission = "; ".join(filter(None, (self.omission, text)))

    def _copy_vtpm(self) -> None:
        """Copy the VM's TPM state to the remote VM, or set `omission` if that is unsupported.

        The TPM unlocks encrypted disks. Its state may be newer than the disks, but is never older.
        If the VM has no TPM, any VTPM of the remote VM is destroyed.
        """
        if self._snapshot.vtpm is None:
            for old in api(self.remote).VM.get_VTPMs(self._replica):
                api(self.remote).VTPM.destroy(old)
        elif not restore_tpm(self.remote, self._replica, self._snapshot.vtpm):
            self._omit(
                f"replicated without its TPM, which no host of pool {self.remote_name} supports"
            )

    # --- failback

    def _request_role_reversal(self, vm: str, record: VmRecord) -> None:
        """Ask the remote pool to turn its own instance of the VM into a replica, if allowed.

        The request requires `takes_over` and a halted remote VM.

        Args:
            vm: The reference of the remote VM.
            record: The record of the local VM.

        Raises:
            SiteError: Always, because the remote pool needs time, or because a user must choose
                between the two instances.
        """
        name = record["name_label"]
        if not self.takes_over:
            raise SiteError(
                f"{name} has failed over to pool {self.remote_name}, which will replicate it to this "
                "pool once the VM here is shut down. To keep the VM here instead, shut it down "
                "in the other pool, and enable its replication here again"
            )
        if api(self.remote).VM.get_power_state(vm) != "Halted":
            if record["power_state"] == "Halted":
                raise SiteError(
                    f"{name} is running in pool {self.remote_name}, and is halted here. To keep the "
                    "running VM, enable its replication in that pool again"
                )
            raise SiteError(
                f"{name} is also running in pool {self.remote_name}. Shut down the instance that you do "
                "not want to keep; its disks will be saved as a snapshot"
            )
        api(self.remote).VM.switch_over(vm, True)
        raise SiteError(
            f"pool {self.remote_name} was asked to turn its instance of {name} into a replica of "
            "this VM"
        )

    def mark_base_as_replica(self) -> None:
        """Turn the local working snapshot of the last complete transfer into a replica.

        The snapshot gets a replica's name, timestamp and sequence number. This prepares a
        hand-over, after which the local pool holds the VM's replicas. Nothing happens if there is
        no such snapshot.
        """
        for snapshot in snapshots_of(self.local, self.vm):
            if working_snapshot_of(snapshot) == self.working_snapshot:
                api(self.local).VM.convert_to_replica(snapshot["ref"])
