"""The transfer engine that backups and site replication share.

A transfer must capture a consistent state of a running VM, send as little data as possible, and
tolerate an interruption at any point.

`copy_vm` takes a working snapshot, sends each disk's changes since the target's base, and deletes
the older working snapshots. Everything that differs between targets is in their `Writer`. The pool
retains at most one snapshot of a completed transfer for each target, as the base of the next
transfer. A resumable target also retains the snapshot of an interrupted transfer, and continues
with it.

Safety:
- A restore point becomes visible only in `Writer.complete`, so a failed transfer leaves the
  previous one intact.
- The previous base is deleted only after the new restore point is complete.
- If the pool cannot compare a disk with the target's base, the whole disk is sent. The same applies
  if the base is no longer in a working snapshot or a replica, because it may then have changed.
- Working snapshots are found by their target, so a later transfer also deletes the snapshots of a
  killed process.
- A process whose VM another worker has taken over deletes only its own snapshot. It lists the
  snapshots before it asks the pool, so those of a successor are never among them.

See docs/design/backups.md#the-engine.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from enum import Enum, auto
from functools import partial
from typing import Final, Protocol, TypeVar

from shared.backup.managed_state import WorkingSnapshot
from shared.backup.resume_point import NO_RESUME_POINT, ResumePoint
from shared.xenapi.enums import Quiescence, SnapshotPurpose, SnapshotState
from vmpool.backup.errors import BackupError
from vmpool.backup.transfer.parallel import MonitorFactory, transfer_disks
from vmpool.backup.transfer.rate_limit import RateLimit
from vmpool.backup.transfer.snapshots import (
    Snapshot,
    SnapshotDisk,
    describe_snapshot,
    excluded_disks,
    find_working_snapshots,
    managed_disks,
    srs_of,
    take_snapshot,
    wait_for_snapshot,
)
from vmpool.client.api import api
from vmpool.client.disks import destroy_with_disks, retry_after_export
from vmpool.client.errors import ApiError, ClientError, Interrupted
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import Notice, Progress
from vmpool.client.retry import retry_on_leader_change

T_co = TypeVar("T_co", covariant=True)

CONTENT_MISMATCH: Final = "VDI_CONTENT_ID_MISMATCH"
# The base no longer exists, or differs from the target's content.
BASE_UNUSABLE_ERRORS: Final = (
    *("HANDLE_INVALID", "UUID_INVALID", "VALUE_NOT_SUPPORTED"),
    *(CONTENT_MISMATCH, "VDI_MISSING"),
)
# The snapshot's SR is unreachable, for example on a dead host. A later transfer deletes the
# snapshot.
SR_UNREACHABLE: Final = "SR_HAS_NO_PBDS"


class Mode(Enum):
    """Whether a target only takes deltas, or can also resume a transfer.

    The mode determines which working snapshots the pool retains as bases.
    """

    INCREMENTAL = auto()  # the last complete transfer
    RESUMABLE = auto()  # the last complete transfer, or an interrupted one


class Writer(Protocol[T_co]):
    """Writes one restore point of one VM to a target."""

    mode: Mode
    rate_limit: RateLimit

    @property
    def working_snapshot(self) -> WorkingSnapshot:
        """The mark of this target's complete working snapshots, which no other target uses.

        Snapshots are found by this mark, because an interrupted snapshot call returns no reference.
        """
        ...

    def begin(self, snapshot: Snapshot, cleanup: ExitStack) -> None:
        """Prepare the target for a snapshot. `cleanup` is closed on success and on failure."""
        ...

    def resume_point(self, disk: SnapshotDisk) -> ResumePoint:
        """Return the content that the target already has of a disk."""
        ...

    def write(self, disk: SnapshotDisk, point: ResumePoint, new_monitor: MonitorFactory) -> None:
        """Send the data of a disk that the target lacks according to `point`.

        `new_monitor` returns the progress callback for each HTTP transfer. Other threads call this
        method concurrently for other disks.
        """
        ...

    def complete(self) -> T_co:
        """Publish the restore point atomically. Until then, the target shows the previous one."""
        ...


def copy_vm[T_co](
    client: PoolClient,
    progress: Progress,
    vm: str,
    writer: Writer[T_co],
    *,
    is_current: Callable[[], bool] = lambda: True,
) -> T_co:
    """Snapshot a VM, send it through `writer`, and return the result of `writer.complete`.

    A resumable writer continues an interrupted transfer, if there is one, instead of taking a new
    snapshot. Working snapshots that are no longer needed are deleted afterwards. The transferred
    snapshot remains as the base of the next transfer. If the writer is not resumable, a failed
    cleanup is only a warning. `is_current` returns whether no other worker has taken over the VM.

    Raises:
        ClientError: The transfer failed. With a resumable writer, the error can also come from the
            cleanup, after the new restore point is complete.
    """
    is_backup = writer.working_snapshot.purpose is SnapshotPurpose.BACKUP
    excluded = excluded_disks(client, vm) if is_backup else ()
    with ExitStack() as cleanup:
        ref = cleanup.enter_context(
            _working_snapshot(client, progress, vm, writer, excluded, is_current=is_current)
        )
        snapshot = describe_snapshot(client, vm, ref, excluded=excluded)
        if snapshot.quiescence is Quiescence.FAILED:
            progress.notify(
                f"the file systems of {snapshot.vm['name_label']} were not quiesced, so this "
                "restore point is only crash-consistent. Check the guest agent and its freeze hook",
                Notice.WARNING,
            )
        writer.begin(snapshot, cleanup)
        earlier = (x for x in snapshot.vm["snapshots"] if x != ref)
        send = partial(_send_disk, writer, managed_disks(client, earlier))
        if is_backup and client.repeats_reads:
            send = partial(_send_with_next_leader, client, progress, send)
        jobs = [(disk.size, partial(send, disk)) for disk in snapshot.disks]
        progress_label = f"Copying {snapshot.vm['name_label']}"
        transfer_disks(client, progress, progress_label, jobs, rate_limit=writer.rate_limit)
        if not is_current():
            raise BackupError(f"another master has taken over {snapshot.vm['name_label']}")
        result = writer.complete()
    if writer.mode is Mode.RESUMABLE:
        api(client).VM.complete_working_snapshot(ref)
    try:
        _delete_working_snapshots(
            client, vm, writer.working_snapshot, keep=[ref], is_current=is_current
        )
    except ClientError as error:
        if writer.mode is Mode.RESUMABLE:
            raise
        # The backup is complete. A leader change during the cleanup must not cause a second one.
        name = snapshot.vm["name_label"]
        progress.notify(
            f"the old working snapshots of {name} remain until its next backup: {error}",
            Notice.WARNING,
        )
    return result


def resumable_snapshots(client: PoolClient, vm: str, working: WorkingSnapshot) -> list[str]:
    """Return the references of a VM's snapshots whose transfer was interrupted, newest first.

    A snapshot is omitted if it uses an SR on which the VM no longer has a disk.
    """
    interrupted = find_working_snapshots(client, vm, _incomplete(working))
    return [ref for ref in interrupted if srs_of(client, ref) <= srs_of(client, vm)]


def _incomplete(working: WorkingSnapshot) -> WorkingSnapshot:
    return working.in_state(SnapshotState.INCOMPLETE)


@contextmanager
def _working_snapshot(
    client: PoolClient,
    progress: Progress,
    vm: str,
    writer: Writer[object],
    excluded: Sequence[SnapshotDisk],
    *,
    is_current: Callable[[], bool],
) -> Iterator[str]:
    """Yield the reference of the snapshot to transfer, which is new unless one is resumed.

    If the transfer fails, the snapshot is deleted, unless the target is resumable.
    """
    if writer.mode is Mode.RESUMABLE:
        interrupted = resumable_snapshots(client, vm, writer.working_snapshot)
        yield (
            interrupted[0]
            if interrupted
            else take_snapshot(client, progress, vm, _incomplete(writer.working_snapshot))
        )
        return
    before, own = api(client).VM.get_snapshots(vm), ""
    try:
        own = take_snapshot(client, progress, vm, writer.working_snapshot, without=excluded)
        yield own
    except BaseException as error:
        # An interrupted call may have left a partial response on the connection.
        client.disconnect()
        # A stopped process must not wait for a leader.
        client.repeats_reads &= not isinstance(error, KeyboardInterrupt | Interrupted)
        with suppress(ClientError):
            wait_for_snapshot(client, vm)
            _delete_working_snapshots(
                client, vm, writer.working_snapshot, keep=before, is_current=is_current, own=own
            )
        raise


def _send_disk(
    writer: Writer[object], bases: set[str], disk: SnapshotDisk, new_monitor: MonitorFactory
) -> None:
    """Send a disk as a delta, falling back to a full copy. An up-to-date disk is skipped.

    `bases` are the UUIDs of the disks against which a delta may be computed.
    """
    point = writer.resume_point(disk)
    if point.base == disk.uuid:
        return
    is_base_intact = not point.base or point.base in bases
    if point != NO_RESUME_POINT and is_base_intact and point.partial_disk in {"", disk.uuid}:
        try:
            writer.write(disk, point, new_monitor)
        except ApiError as api_error:
            if api_error.code not in BASE_UNUSABLE_ERRORS:
                raise
        else:
            return
    writer.write(disk, NO_RESUME_POINT, new_monitor)


def _send_with_next_leader(
    client: PoolClient,
    progress: Progress,
    send: Callable[[SnapshotDisk, MonitorFactory], None],
    disk: SnapshotDisk,
    new_monitor: MonitorFactory,
) -> None:
    """Send a disk, and retry after a leader change, so that the VM's other disks are kept.

    There is only one retry, because the caller also retries the whole backup. The old leader may
    have begun the export without responding, and that export then blocks the next one.
    """
    first = partial(send, disk, new_monitor)
    attempts = iter((first, partial(retry_after_export, client, first)))

    def attempt() -> None:
        next(attempts)()

    retry_on_leader_change(client, attempt, progress.notify, changes_max=1)


def _delete_working_snapshots(
    client: PoolClient,
    vm: str,
    working: WorkingSnapshot,
    *,
    keep: list[str],
    is_current: Callable[[], bool] = lambda: True,
    own: str = "",
) -> None:
    """Destroy a VM's working snapshots for the target of `working`, except for those in `keep`.

    `keep` contains references, because a snapshot that was requested earlier may appear late. An
    unreachable SR raises no error; a later transfer deletes the snapshots on it. Unless the
    process `is_current`, it destroys only its `own` snapshot.
    """
    old = find_working_snapshots(client, vm, working, _incomplete(working), skipped=keep)
    if {*old} - {own} and not is_current():
        old = [ref for ref in old if ref == own]
    try:
        # A frozen worker, whose VM was taken over, would keep its exports open.
        destroy_with_disks(client, old, cancels_exports=True)
    except ApiError as api_error:
        if api_error.code != SR_UNREACHABLE:
            raise
