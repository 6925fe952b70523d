"""Decides which images of a disk chain to merge (coalesce), how, and when to retry.

Deleting a snapshot leaves its base image in the chain, where it costs space and slows down access.
An unmanaged image with exactly one child is unnecessary, because no disk reads it except through
that child. Either the child is committed into the image, or the image is pulled into the child.

Safety: neither kind of merge changes the data that any disk reads, or which images lie between two
snapshots. An image is not merged while it may have a child that the log does not know.

See docs/design/storage.md#merges.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from pool_master.core.log.events import CancelRequested, Event
from pool_master.core.rules.names import sr_name
from pool_master.core.rules.storage.disks import (
    LAYERS_MAX,
    children_of,
    layers_of,
    may_have_unknown_child,
    vbds_of_vdi,
)
from pool_master.core.schema.units import format_size
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import (
    MERGES,
    MergeRetry,
    StorageOperationRecord,
    StorageTask,
    Vdi,
)
from pool_master.core.state.vm import Vm
from shared.process.backoff import backoff_delay_s
from shared.protocol.codec import EPOCH
from shared.settings.definitions import LIVE_PULL
from shared.storage.sr_types import QCOW2
from shared.xenapi.errors import (
    OtherOperationInProgress,
    SrFull,
    TaskCancelled,
    VmBadPowerState,
    XenApiError,
)
from shared.xenapi.refs import VdiRef

# After a merge was interrupted, no merge starts for this long, so that the waiting call goes first.
YIELD_DELAY: Final = timedelta(seconds=0.5)
RETRY_DELAY: Final = timedelta(seconds=10)
RETRY_DELAY_MAX: Final = timedelta(hours=1)
# An alert is raised when the failures, or the interruptions, of one merge exceed these counts.
FAILURES_TOLERATED: Final = 2
INTERRUPTIONS_TOLERATED: Final = 20
# An image larger than SMALL_IMAGE_BYTES is pulled into a disk only if the disk's own data is at
# least PULL_GAIN_SHARE_MIN of the image's size. That data bounds the space that the pull can free.
# Without this limit, every nightly backup would copy the whole disk to gain almost nothing.
SMALL_IMAGE_BYTES: Final = 1 << 30
PULL_GAIN_SHARE_MIN: Final = 0.1
OVERLAY_BYTES_MIN: Final = 16 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class MergePlan:
    """A merge of `lower` and its only child `upper`: a commit, or a pull into `upper`."""

    lower: Vdi
    upper: Vdi
    is_pull: bool

    @property
    def removed_image(self) -> Vdi:
        """The image that is deleted after the merge."""
        return self.lower if self.is_pull else self.upper


def only_child(pool: Pool, image: Vdi) -> Vdi | None:
    """Return the child of an unmanaged image that certainly has exactly one, or else None."""
    if image.managed or len(children := children_of(pool, image.ref)) != 1:
        return None
    return None if may_have_unknown_child(pool, image) else pool.vdis[VdiRef(children[0])]


def plan_merge(pool: Pool, lower: Vdi, *, is_live: bool) -> MergePlan | None:
    """Return the merge of an image with its only child; None if none is possible or worthwhile.

    Both images must be qcow2. `is_live` is whether a running guest uses the chain. The active image
    is never committed, and libvirt can pull only into the active image. Between two backing images,
    the plan is a commit, unless the chain is at rest and a pull copies less than half as much and
    has not failed repeatedly. A live merge of backing images is a pull only to complete an earlier
    one (`_may_be_pulled`). The setting LIVE_PULL can forbid a live pull into a disk
    (docs/design/storage.md#merges).
    """
    upper = only_child(pool, lower)
    if upper is None or (lower.format, upper.format) != (QCOW2, QCOW2):
        return None
    lower_bytes, upper_bytes = lower.physical_utilisation, upper.physical_utilisation
    if upper.managed:
        if is_live and LIVE_PULL.value_in(pool.record.other_config) == "off":
            return None
        is_cheap = lower_bytes <= max(SMALL_IMAGE_BYTES, upper_bytes / PULL_GAIN_SHARE_MIN)
        is_worthwhile = is_cheap and not upper.is_pristine
        return MergePlan(lower=lower, upper=upper, is_pull=True) if is_worthwhile else None
    if not children_of(pool, upper.ref) or may_have_unknown_child(pool, upper):
        return None
    if is_live:
        return MergePlan(lower=lower, upper=upper, is_pull=_may_be_pulled(lower, upper))
    # A commit that was not logged has already changed a header, and the host then refuses the pull.
    is_refused = _failures(lower) >= _failures(upper) + FAILURES_TOLERATED
    is_pull = not is_refused and 2 * lower_bytes < upper_bytes
    return MergePlan(lower=lower, upper=upper, is_pull=is_pull)


def _may_be_pulled(lower: Vdi, upper: Vdi) -> bool:
    """Return whether a guest may already have pulled `lower` into `upper`, without a logged result.

    A snapshot can have turned `upper` into a backing image since then. The guest's QEMU has closed
    `lower`, so every commit fails. A repeated pull copies nothing: the host verifies that `upper`
    has all data, or refuses the pull if QEMU still uses `lower`. Pulls and commits then alternate.
    """
    pull, commit = lower.merge_retry, upper.merge_retry
    if pull is None or commit is None or _failures(upper) < FAILURES_TOLERATED:
        return False
    return pull.is_interrupted or pull.ended_at < commit.ended_at


def _failures(image: Vdi) -> int:
    """Return how often the image's merge has failed; 0 while the merge only waits for space."""
    retry = image.merge_retry
    return 0 if retry is None or retry.awaited_free_bytes else retry.failures


def needs_overlay(pool: Pool, plan: MergePlan, *, is_live: bool) -> bool:
    """Return whether a disk should get a new overlay, because its pull lacked space.

    The disk's current image can then be committed, which needs no space for overwritten data. A
    running guest must have written enough first, or overlays would be added continuously.
    """
    retry, below = plan.lower.merge_retry, pool.vdis.get(plan.lower.parent)
    if not (plan.upper.managed and retry and retry.awaited_free_bytes):
        return False
    least = max(OVERLAY_BYTES_MIN, PULL_GAIN_SHARE_MIN * plan.lower.physical_utilisation)
    is_worthwhile = not is_live or plan.upper.physical_utilisation >= least
    # If the next image down can be merged too, it was the commit of `plan.lower` that lacked space.
    is_last = below is None or only_child(pool, below) is None
    return is_worthwhile and is_last and len(layers_of(pool, plan.upper)) < LAYERS_MAX


def images_above(pool: Pool, image: Vdi) -> list[Vdi]:
    """Return the image, and all images and disks that depend on it."""
    found = {image.ref: image}
    waiting = [image]
    while waiting:
        refs = (VdiRef(ref) for ref in children_of(pool, waiting.pop().ref))
        children = [pool.vdis[ref] for ref in refs if ref not in found]
        found |= {child.ref: child for child in children}
        waiting += children
    return list(found.values())


def vms_with(pool: Pool, disks: list[Vdi]) -> Iterator[Vm]:
    """Yield the VMs and snapshots that have one of these disks, attached or not."""
    refs = (vbd.config.VM for disk in disks for vbd in vbds_of_vdi(pool, disk.ref))
    return (pool.vms[ref] for ref in refs if ref in pool.vms)


def merges_in_flight(pool: Pool) -> list[StorageOperationRecord]:
    """Return all merges that have not ended."""
    return [x for x in pool.in_flight(StorageOperationRecord).values() if x.kind in MERGES]


def cancel_merge(merge: StorageOperationRecord) -> list[Event]:
    """Return the event that cancels a merge.

    There is none if the merge is already being cancelled, or only has to delete the merged image.
    """
    return [] if merge.is_cancelling or merge.step else [CancelRequested(task=merge.task)]


def cancel_blocking_merges(pool: Pool, error: XenApiError) -> list[Event]:
    """Return the events that cancel the merges named in an OTHER_OPERATION_IN_PROGRESS error.

    There are none for other errors, or for merges that `cancel_merge` leaves alone.
    """
    tasks = error.tasks if isinstance(error, OtherOperationInProgress) else ()
    return [
        event
        for merge in (merges_in_flight(pool) if tasks else ())
        if merge.task in tasks
        for event in cancel_merge(merge)
    ]


# --- retries


def retried_image(pool: Pool, operation: object) -> Vdi | None:
    """Return the image whose merge or deletion is retried if this operation fails.

    The result is None unless the operation merges or deletes an unmanaged or temporary image.
    """
    if not isinstance(operation, StorageOperationRecord) or operation.sr not in pool.srs:
        return None
    image = pool.vdis.get(operation.vdi)
    is_merge_or_destroy = operation.kind in {*MERGES, StorageTask.DESTROY}
    is_unneeded = image is not None and (image.is_temporary or not image.managed)
    return image if is_merge_or_destroy and is_unneeded else None


def updated_retry_state(
    pool: Pool, image: Vdi, error_info: tuple[str, ...], now: datetime
) -> MergeRetry:
    """Return the image's retry state, updated for a merge or deletion that has just failed.

    The state determines the backoff (`is_retry_due`). A cancellation or a change of the VM's power
    state counts as an interruption, and any other error as a failure. After SR_FULL, the state also
    records the free space at which the SR allows an early retry.

    Args:
        error_info: the XenAPI error code and its parameters.
        now: the time at which the attempt ended.
    """
    before = image.merge_retry or MergeRetry()
    is_interrupted = error_info[:1] in {(TaskCancelled.code,), (VmBadPowerState.code,)}
    shortage = _shortage(error_info)
    return MergeRetry(
        ended_at=now,
        is_interrupted=is_interrupted,
        failures=before.failures + (not is_interrupted),
        interruptions=before.interruptions + is_interrupted,
        awaited_free_bytes=0 if shortage is None else _awaited_free(pool, image, *shortage),
    )


def _shortage(error_info: tuple[str, ...]) -> tuple[int, int] | None:
    """Return the bytes needed and available, if the error is SR_FULL."""
    match error_info:
        case (SrFull.code, needed, available) if all(x.isdecimal() for x in (needed, available)):
            return int(needed[:18]), int(available[:18])
        case _:
            return None


def _free_bytes(pool: Pool, image: Vdi) -> int:
    sr = pool.srs.get(image.config.SR)
    return 0 if sr is None else max(0, sr.physical_size - sr.physical_utilisation)


def _awaited_free(pool: Pool, image: Vdi, needed: int, available: int) -> int:
    """Return the free bytes at which the SR allows an early retry of the image's merge.

    `needed` and `available` are the bytes in the SR_FULL error of the failed merge. The result
    always exceeds the SR's current free space.
    """
    # The logged free space may be outdated and too high, so the merge's own need is a bound too.
    free = _free_bytes(pool, image)
    return max(free + 1, min(needed, free + needed - available))


def is_retry_due(pool: Pool, image: Vdi, now: datetime) -> bool:
    """Return whether the backoff after the image's last merge or deletion has ended.

    The result is also true if there was no failed attempt, or if the attempt lacked space and the
    SR now has enough.
    """
    retry = image.merge_retry
    if retry is None or 0 < retry.awaited_free_bytes <= _free_bytes(pool, image):
        return True
    if retry.is_interrupted:
        delay = RETRY_DELAY if retry.interruptions > INTERRUPTIONS_TOLERATED else YIELD_DELAY
    elif retry.failures == 1 and not retry.awaited_free_bytes:
        delay = YIELD_DELAY  # Most first failures are a migration or suspend of the guest.
    else:
        initial_s, max_s = RETRY_DELAY.total_seconds(), RETRY_DELAY_MAX.total_seconds()
        delay_s = backoff_delay_s(retry.failures - 2, initial_s=initial_s, max_s=max_s)
        delay = timedelta(seconds=delay_s)
    return not _is_within(retry.ended_at, delay, now)


def is_yielding(image: Vdi, now: datetime) -> bool:
    """Return whether the image's merge has just been interrupted for another operation."""
    retry = image.merge_retry
    return (
        retry is not None and retry.is_interrupted and _is_within(retry.ended_at, YIELD_DELAY, now)
    )


def _is_within(since: datetime, delay: timedelta, now: datetime) -> bool:
    # A clock that was set back ends the wait instead of extending it.
    return since <= now < since + delay


def failure_text(pool: Pool, image: Vdi, error_info: tuple[str, ...]) -> str:
    """Return the alert text for a failed merge, or "" if the merge is retried without an alert.

    SR_FULL always has a text. Other errors have one only above FAILURES_TOLERATED or
    INTERRUPTIONS_TOLERATED. The image's `merge_retry` must not count this attempt yet.
    """
    retry = updated_retry_state(pool, image, error_info, EPOCH)
    disks = [each for each in images_above(pool, image) if each.managed]
    disk = min(disks, key=lambda each: each.is_a_snapshot, default=image)
    sr = sr_name(pool, pool.srs[image.config.SR])
    subject = f"The merge of unnecessary images of {disk_name(pool, disk)} on {sr}"
    if shortage := _shortage(error_info):
        needed, available = map(format_size, shortage)
        return (
            f"{subject} needs {needed}, but only {available} are available. It is retried"
            f" automatically. Free some space; `vmpool sr usage '{sr}'` shows what uses it."
        )
    if retry.is_interrupted and retry.interruptions > INTERRUPTIONS_TOLERATED:
        return (
            f"{subject} was interrupted {retry.interruptions} times by other operations. To let it"
            " finish, pause the snapshots, backups and replication of the disk."
        )
    if not retry.is_interrupted and retry.failures > FAILURES_TOLERATED:
        return (
            f"{subject} has failed {retry.failures} times: {' '.join(filter(None, error_info))}."
            " It is retried automatically. See docs/how-to/runbook/disk-chains.md."
        )
    return ""


def disk_name(pool: Pool, disk: Vdi) -> str:
    """Return a disk's name for an alert, with the name of its VM."""
    name, vm = disk.config.name_label or disk.uuid, next(vms_with(pool, [disk]), None)
    return f"disk '{name}'" if vm is None else f"disk '{name}' of VM '{vm.config.name_label}'"
