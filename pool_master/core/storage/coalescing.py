"""The controller that coalesces disk chains by merging unnecessary images.

Every snapshot adds an image to a disk's chain. Unless images are merged after their snapshots are
deleted, the chain grows without limit and their space is never released.

In each round, the controller plans a merge for every unnecessary image (rules/storage/merges.py),
regardless of which operation left it behind. If one running guest depends on the image, its QEMU
performs a live merge. If no guest does, any host of the SR performs an offline merge. The
controller also garbage-collects temporary disks and images whose deletion has failed. It
depends only on the pool state, so a new leader continues the work. If there are many unnecessary
images, each round examines a sample of them.

Safety: a merge locks every disk that depends on its images, and starts only if none of them is
locked. An operation that needs such a disk cancels the merge, and waits until the merge's host has
reported the end or has been declared dead (I17). A live commit gives the guest's QEMU write access
to backing images, so it does not start if another VM depends on them.

A disk has at most one image for each snapshot or clone that shares its data, plus one. A suspended
VM must wait for space for a pull. A cancelled commit starts over, and an alert reports a merge that
replication keeps interrupting. Failures are retried after 10 s to an hour.

See docs/design/storage.md#merges.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.planner import ALIVE
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.storage_operations import sr_operation_error
from pool_master.core.rules.capacity.impairments import usage_of
from pool_master.core.rules.host_conditions import is_stalled, storage_usage
from pool_master.core.rules.internal_errors import contain_errors
from pool_master.core.rules.replica_queries import is_disk_of_replica
from pool_master.core.rules.storage.conversion_clones import unchanged_original
from pool_master.core.rules.storage.disks import (
    LAYERS_MAX,
    children_of,
    hosts_with_access,
    is_image_held,
    is_reset_for,
    layers_of,
    may_have_unknown_child,
    persistent_disk_error,
    vbds_of_vdi,
)
from pool_master.core.rules.storage.generations import rollback_error
from pool_master.core.rules.storage.merges import (
    MergePlan,
    cancel_merge,
    images_above,
    is_retry_due,
    is_yielding,
    merges_in_flight,
    needs_overlay,
    only_child,
    plan_merge,
    vms_with,
)
from pool_master.core.rules.storage.pull_crash import avoids_pulls, pull_reason, risky_pull_alert
from pool_master.core.state import arguments as args
from pool_master.core.state.derived import Index, cached
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord, StorageTask, Vbd, Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.live_disks import LIVE_SNAPSHOT_CAPABILITY
from pool_master.core.storage.operations import begin_storage
from pool_master.core.storage.suspend_images import delete_images
from pool_master.core.storage.vdi_copies import snapshot
from shared.protocol.codec import EPOCH, datetime_from_us
from shared.xenapi.enums import StorageOperation, VbdMode
from shared.xenapi.errors import VdiInUse, XenApiError
from shared.xenapi.refs import NULL_VDI, NULL_VM, HostRef, PbdRef, SrRef, VdiRef, VmRef

LABEL: Final = "VDI.merge"
OFFLINE_MERGES_PER_HOST_MAX: Final = 2
# These keep a decision short. It examines a sample of the images, and all merges in flight.
IMAGES_PER_DECISION_MAX: Final = 150
CONCURRENT_MERGES_MAX: Final = 400
# Clients often use a disk right after deleting its snapshot, which would only cancel the merge.
OFFLINE_DELAY_S: Final = 2.0
# A chain with this many unnecessary images is merged immediately, regardless of the limit per host.
URGENT_IMAGES: Final = 8
# The chain depth that raises an alert. At LAYERS_MAX, snapshots become full copies.
ALERT_DEPTH: Final = 20
# The alert depth for the replica of another pool's VM, which has one image per restore point.
REPLICA_ALERT_DEPTH: Final = LAYERS_MAX


def has_pending_merges(pool: Pool) -> bool:
    """Return whether a retry or another sample may start a merge or deletion in an unchanged pool."""
    is_sampled = _UNNECESSARY_IMAGES.total(pool) > IMAGES_PER_DECISION_MAX
    return is_sampled or any(image.merge_retry for image in _UNNECESSARY_IMAGES.find(pool))


def _may_be_unnecessary(image: Vdi, children: tuple[str, ...]) -> bool:
    if image.managed:
        return image.is_temporary
    return image.is_temporary or image.merge_retry is not None or len(children) == 1


def _depth_check_group(disk: Vdi) -> str:
    """Return the last two characters of the UUID of a disk whose depth is checked, or else ""."""
    has_chain = disk.is_deep or disk.parent != NULL_VDI
    return disk.uuid[-2:] if has_chain and disk.managed and not disk.is_a_snapshot else ""


_UNNECESSARY_IMAGES: Final = Index[Vdi]("vdis", _may_be_unnecessary, link="VDI.children")
# The 256 groups are checked separately, so a change of one chain repeats the check of few disks.
_DISKS_WITH_CHAINS: Final = Index[Vdi]("vdis", _depth_check_group)


@dataclass(frozen=True, slots=True, kw_only=True)
class _MergeCandidate:
    """A merge that could start now.

    Attributes:
        disks: the disks that the merge locks.
        vbd: the running guest's VBD for a live merge; None for an offline merge.
        depth: the length of the chain from the lower image down to its base.
        adds_overlay: give the disk a new overlay instead, because its pull lacked space.
    """

    plan: MergePlan
    disks: list[Vdi]
    vbd: Vbd | None
    depth: int
    adds_overlay: bool

    @property
    def rank(self) -> tuple[int, int]:
        """The sort key: fewest previous attempts first, then the lowest image in the chain.

        Merges of low images copy the least data.
        """
        retry = self.plan.removed_image.merge_retry
        return 0 if retry is None else retry.failures + retry.interruptions, self.depth


def decide_merges(pool: Pool, context: Context, *, follows: VdiRef = NULL_VDI) -> list[ev.Event]:
    """Return the events that cancel obstructing merges and start possible ones.

    If leftover images can be deleted, their deletion is started instead of new merges. Nothing is
    started shortly after a merge was interrupted for another operation.

    Args:
        follows: an image in a tree where a merge has just ended. Only merges in this tree are
            started, without a delay.
    """
    running = merges_in_flight(pool)
    events = [x for merge in running if _must_cancel(pool, merge) for x in cancel_merge(merge)]
    images = _UNNECESSARY_IMAGES.find(pool)
    if any(is_yielding(image, context.now) for image in images):
        return events
    if follows in pool.vdis:
        tree = images_above(pool, layers_of(pool, pool.vdis[follows])[-1])
        images = [x for x in tree if _may_be_unnecessary(x, children_of(pool, x.ref))]
    images = context.sample(images, IMAGES_PER_DECISION_MAX)
    garbage = [image.ref for image in images if _is_garbage(pool, image, context)]
    if deletions := delete_images(pool, garbage, context.command_id):
        return events + deletions  # The next round plans with these images locked.
    merges = [
        merge
        for image in images
        if only_child(pool, image) and (merge := _possible_merge(pool, image, context))
    ]
    if not merges:
        return events
    draft = Draft(pool, context)
    draft.add(*events)
    for merge in sorted(merges, key=lambda merge: merge.rank):
        if len(running) + len(draft.recorded) - len(events) >= CONCURRENT_MERGES_MAX:
            break
        begin = partial(_start_merge, draft.pool, merge, context, is_delayed=follows == NULL_VDI)
        draft.add(*contain_errors(draft.pool, f"merge of {merge.plan.removed_image.uuid}", begin))
    return draft.events


def _is_garbage(pool: Pool, image: Vdi, context: Context) -> bool:
    """Return whether an image is a leftover that can be deleted now.

    A leftover is a temporary disk without VBDs, a move or a conversion, or an unmanaged image whose
    merge or deletion has failed.

    It must certainly have no children, and its retry delay must have passed.
    """
    is_unneeded = not vbds_of_vdi(pool, image.ref) if image.is_temporary else image.merge_retry
    is_unused = bool(is_unneeded) and not children_of(pool, image.ref)
    return (
        is_unused
        and not (is_image_held(pool, image) or unchanged_original(pool, image))
        and not may_have_unknown_child(pool, image)
        and is_retry_due(pool, image, context.now)
    )


def _possible_merge(pool: Pool, lower: Vdi, context: Context) -> _MergeCandidate | None:
    """Return the merge of an image with its only child, or None if it cannot start now.

    The result is also None if the upper image is a managed disk of a replicated VM or of a replica,
    or if a guest would commit images that another VM depends on.

    During a retry delay, a candidate is returned only if its disk needs a new overlay
    (`adds_overlay`).
    """
    if plan_merge(pool, lower, is_live=False) is None:
        return None
    images = images_above(pool, lower)
    if any(not _is_idle(x) for x in images) or rollback_error(pool, lower):
        return None
    disks = [image for image in images if image.managed]
    vms = list(vms_with(pool, disks))
    if any(vm.current_operations or _is_start_or_move_pending(pool, vm) for vm in vms):
        return None
    vbds = [vbd for disk in disks for vbd in vbds_of_vdi(pool, disk.ref)]
    live = [vbd for vbd in vbds if pool.vms[vbd.config.VM].power_state in ALIVE]
    plan = plan_merge(pool, lower, is_live=bool(live))
    if plan is None or len(live) > 1 or (live and not _is_attached_for_writing(pool, live[0])):
        return None
    is_shared = any(_has_other_vm(pool, vms, guest=vbd.config.VM) for vbd in live)
    # Replication will soon snapshot such a disk again, and finds its changes by comparing images
    # with the last replica.
    is_replicated = any(_snapshot_source(pool, vm).replication for vm in vms)
    is_kept = plan.upper.managed and (is_replicated or is_disk_of_replica(pool, plan.upper))
    is_avoided = any(_is_risky(pool, plan, vbd) for vbd in live) and not pull_reason(pool, plan)
    if is_kept or is_avoided or (is_shared and not plan.is_pull):
        return None
    vbd, depth = live[0] if live else None, len(layers_of(pool, lower))
    is_due = is_retry_due(pool, plan.removed_image, context.now)
    adds_overlay = not is_due and needs_overlay(pool, plan, is_live=bool(live))
    merge = _MergeCandidate(plan=plan, disks=disks, vbd=vbd, depth=depth, adds_overlay=adds_overlay)
    return merge if is_due or adds_overlay else None


def _is_risky(pool: Pool, plan: MergePlan, vbd: Vbd) -> bool:
    """Return whether the guest with this VBD would pull an image into it on a host that avoids that."""
    return plan.upper.managed and avoids_pulls(pool, pool.vms[vbd.config.VM].resident_on)


def _is_idle(image: Vdi) -> bool:
    """Return whether the image is present and verified, and is neither temporary nor in use."""
    is_held = image.current_operations or image.image_of != NULL_VM or image.is_temporary
    return not (is_held or image.missing or image.is_unverified)


def _has_other_vm(pool: Pool, vms: list[Vm], *, guest: VmRef) -> bool:
    """Return whether `vms` has a VM or template besides `guest` and the snapshots of `guest`."""
    return any(guest not in {vm.ref, _snapshot_source(pool, vm).ref} for vm in vms)


def _is_attached_for_writing(pool: Pool, vbd: Vbd) -> bool:
    """Return whether the guest writes directly to the VBD's disk, and no hotplug is in flight."""
    disk = pool.vdis[vbd.config.VDI]
    is_attached = vbd.currently_attached and not pool.operations_on(vbd.ref)
    return is_attached and vbd.config.mode is VbdMode.RW and not is_reset_for(disk, vbd)


def _snapshot_source(pool: Pool, vm: Vm) -> Vm:
    """Return the VM of which `vm` is a snapshot, or else `vm` itself."""
    return pool.vms.get(vm.snapshot_of, vm)


def _is_start_or_move_pending(pool: Pool, vm: Vm) -> bool:
    """Return whether the pool is about to restart, evacuate or fail over a VM.

    For a snapshot, its source VM is checked. A restart does not count while another VM uses one
    of the disks, because that can last indefinitely.
    """
    owner = _snapshot_source(pool, vm)
    if owner.power_state in ALIVE:
        return pool.is_host_offline(owner) or _is_being_evacuated(pool, owner.resident_on)
    restart = pool.restarts.get(owner.ref)
    if restart is None or restart.is_abandoned:
        return False
    return not isinstance(persistent_disk_error(pool, owner), VdiInUse)


def _is_being_evacuated(pool: Pool, host: HostRef) -> bool:
    return pool.evacuation_of(host) is not None


def _must_cancel(pool: Pool, merge: StorageOperationRecord) -> bool:
    """Return whether a running merge blocks another guest, a restart or an evacuation.

    A live commit is also cancelled if another VM has come to depend on its images.
    """
    image = pool.vdis.get(merge.vdi)
    vms = [] if image is None else list(vms_with(pool, images_above(pool, image)))
    # A running VM that was given one of the disks needs it at its next reboot.
    has_other_guest = any(vm.power_state in ALIVE and vm.ref != merge.vm for vm in vms)
    is_needed = any(_is_start_or_move_pending(pool, vm) for vm in vms)
    is_commit = isinstance(merge.arguments, args.Merge) and not merge.arguments.is_pull
    is_shared = is_commit and merge.vm != NULL_VM and _has_other_vm(pool, vms, guest=merge.vm)
    return has_other_guest or is_shared or is_needed or _is_being_evacuated(pool, merge.host)


def _start_merge(
    pool: Pool, merge: _MergeCandidate, context: Context, *, is_delayed: bool
) -> list[ev.Event]:
    """Return the event that starts a merge, or none if it must wait for a host, SR or lock.

    If `is_delayed` is false, an offline merge skips OFFLINE_DELAY_S. If the candidate has
    `adds_overlay`, a temporary snapshot is started instead.
    """
    plan, vbd = merge.plan, merge.vbd
    sr = pool.srs[plan.lower.config.SR]
    locked = tuple(disk.ref for disk in merge.disks)
    others = (x.arguments for x in merges_in_flight(pool) if isinstance(x.arguments, args.Merge))
    is_locked = any(not set(locked).isdisjoint(other.locked) for other in others)
    if (
        is_locked
        or sr_operation_error(pool, sr, StorageOperation.VDI_DESTROY)
        or _awaits_scan(pool, sr.ref)
    ):
        return []
    if merge.adds_overlay:
        return _add_overlay(pool, plan.upper, context)
    if vbd is None:
        host, delay_s = _offline_host(pool, merge)
        arguments = args.Merge(device_name="", incarnation=0, delay_s=delay_s * is_delayed)
        kind, vm = StorageTask.MERGE_AT_REST, NULL_VM
    else:
        guest = pool.vms[vbd.config.VM]
        host = guest.resident_on if _can_merge_live(pool, guest) else None
        arguments = args.Merge(
            device_name=vbd.device, incarnation=guest.incarnation, disk=vbd.config.VDI
        )
        kind, vm = StorageTask.MERGE, guest.ref
    if host is None:
        return []
    accepted = begin_storage(
        f"{context.command_id}/merge/{plan.removed_image.uuid}",
        LABEL,
        kind,
        host=host,
        sr=sr.ref,
        vdi=plan.removed_image.ref,
        vm=vm,
        arguments=with_changes(arguments, is_pull=plan.is_pull, locked=locked),
    )
    is_risky = vbd is not None and _is_risky(pool, plan, vbd)
    return [accepted, *(risky_pull_alert(pool, plan, context) if is_risky else ())]


def _add_overlay(pool: Pool, disk: Vdi, context: Context) -> list[ev.Event]:
    """Return the event that takes a temporary snapshot, which gives the disk a new overlay.

    The result is empty if the snapshot is refused or would be a full copy.
    """
    overlay_context = replace(
        context, command_id=f"{context.command_id}/overlay/{disk.uuid}", label=LABEL
    )
    try:
        (accepted,) = snapshot(pool, overlay_context, disk)
    except XenApiError:
        return []  # The pull is retried instead.
    assert isinstance(accepted, sev.StorageOperationAccepted)
    (new_disk,) = accepted.new_disks
    # Without a base it would be a full copy, as for a suspended VM.
    temporary = (with_changes(new_disk, is_temporary=True),)
    return [with_changes(accepted, new_disks=temporary)] if new_disk.base else []


def _awaits_scan(pool: Pool, sr: SrRef) -> bool:
    """Return whether a scan of the SR is due. It can start only while the SR is idle.

    Only scans that are due on hosts with access to the SR count.
    """
    pbds = (pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", sr))
    now, hosts = datetime_from_us(pool.time_us), hosts_with_access(pool, [sr])
    return any(EPOCH < pbd.scan_due <= now and pbd.host in hosts for pbd in pbds)


def _can_merge_live(pool: Pool, vm: Vm) -> bool:
    """Return whether the VM's host is capable and not stalled, and the VM has no other merge."""
    host = pool.hosts[vm.resident_on]
    is_supported = LIVE_SNAPSHOT_CAPABILITY in host.capabilities
    is_idle = all(merge.vm != vm.ref for merge in merges_in_flight(pool))
    return is_supported and is_idle and not is_stalled(pool, host.ref, usage_of(pool, vm))


def _offline_host(pool: Pool, merge: _MergeCandidate) -> tuple[HostRef | None, float]:
    """Return the host for an offline merge (None if none is free), and its start delay.

    The delay is in seconds. It is OFFLINE_DELAY_S if a VM could start with the disks and the merge
    is not urgent, and otherwise 0.
    """
    chain = images_above(pool, layers_of(pool, merge.plan.lower)[-1])
    is_urgent = sum(only_child(pool, image) is not None for image in chain) >= URGENT_IMAGES
    load = Counter(each.host for each in merges_in_flight(pool) if each.vm == NULL_VM)
    hosts = [
        host
        for host in (pool.hosts[x] for x in hosts_with_access(pool, [merge.plan.lower.config.SR]))
        if is_urgent or load[host.ref] < OFFLINE_MERGES_PER_HOST_MAX
        if not (host.pending_power_action or _is_being_evacuated(pool, host.ref))
        if not is_stalled(pool, host.ref, storage_usage(pool, [merge.plan.lower.config.SR]))
    ]
    best = min(hosts, key=lambda host: (not host.takes_work, load[host.ref]), default=None)
    non_replica_disks = [disk for disk in merge.disks if not is_disk_of_replica(pool, disk)]
    can_start = any(not vm.is_a_snapshot for vm in vms_with(pool, non_replica_disks))
    return best.ref if best else None, OFFLINE_DELAY_S if can_start and not is_urgent else 0.0


def decide_deep_chains(pool: Pool, _context: Context) -> list[ev.Event]:
    """Return an event for each disk whose chain has become too deep, or no longer is.

    The limit is ALERT_DEPTH images, or REPLICA_ALERT_DEPTH for replicas of another pool's VMs.
    Snapshots and unmanaged images are skipped.
    """
    return list(_depth_changes(pool))


def prepare_deep_chains(pool: Pool) -> Iterator[object]:
    """Return an iterator that computes one cached part of `decide_deep_chains` in each step."""
    return (_depth_changes_in_section(pool, section) for section in _depth_check_sections(pool))


@cached
def _depth_changes(pool: Pool) -> tuple[ev.Event, ...]:
    sections = _depth_check_sections(pool)
    return tuple(event for x in sections for event in _depth_changes_in_section(pool, x))


@cached
def _depth_check_sections(pool: Pool) -> list[str]:
    """Return the first characters of the groups. A section is short enough for one step."""
    return sorted({group[0] for group in _DISKS_WITH_CHAINS.keys(pool)})


@cached
def _depth_changes_in_section(pool: Pool, section: str) -> tuple[ev.Event, ...]:
    groups = (x for x in _DISKS_WITH_CHAINS.keys(pool) if x.startswith(section))
    return tuple(event for group in groups for event in _depth_changes_in(pool, group))


@cached
def _depth_changes_in(pool: Pool, group: str) -> tuple[ev.Event, ...]:
    events = []
    for disk in _DISKS_WITH_CHAINS.find(pool, group):
        depth = len(layers_of(pool, disk))
        is_deep = depth >= ALERT_DEPTH and (
            depth >= REPLICA_ALERT_DEPTH or not is_disk_of_replica(pool, disk)
        )
        if is_deep != disk.is_deep:
            events.append(sev.VdiChainMeasured(vdi=disk.ref, depth=depth, is_deep=is_deep))
    return tuple(events)
