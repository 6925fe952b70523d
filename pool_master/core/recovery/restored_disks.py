"""Gives each disk of a restored pool its current image, or asks a person to choose one.

Problem: since the pool backup, a disk may have continued in another image. Its guest would start
from old data, and its backups would store old data, without any error.

Mechanism: a restore marks all disks as unverified, which blocks every use of them. The hosts report
the images that their guests have open, and storage/comparison.py records the images in each SR.
The controller here then verifies the disks:

- The disks of a running guest get the images that it has open.
- Any other disk gets its only candidate, unless there is a doubt (rules/image_candidates.py).
- A disk with a doubt stays unverified, and gets an alert. Only VDI.choose_image ends that, unless
  the disk just waits for an SR. The doubt is recorded before any candidate can be used or deleted.

Safety: adopting an image swaps it with the disk's old one, so no image is lost (I47). An image that
a guest has open stays unverified until it belongs to that guest's VM, and so is neither merged nor
deleted, even if the pool does not know the guest. So do the base images and found disks of an SR
with an unreadable disk, which may depend on any of them.

See docs/design/event-log.md#disks-after-a-restore.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Final, NamedTuple

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.planner import ALIVE
from pool_master.core.log import events as ev
from pool_master.core.log import restore_events as rev
from pool_master.core.log import storage_events as sev
from pool_master.core.log import vtpm_events as vev
from pool_master.core.log.context import Context
from pool_master.core.protection.host_replication.vtpms import follow_replica_image
from pool_master.core.recovery.restore_report import describe_decision
from pool_master.core.rules.alerts import active_alert, active_alerts, resolve
from pool_master.core.rules.calls import call
from pool_master.core.rules.hardware.vtpms import choose_vtpm_target
from pool_master.core.rules.image_candidates import (
    DISKS_BY_LINEAGE,
    UNVERIFIED_DISKS,
    assess,
    awaited_srs,
    guest_disks,
    guests_with_images,
    is_auxiliary,
    is_compared,
    is_found,
    is_unattached,
    is_unreadable,
    may_be_unknown_base,
    open_images,
    owners_of,
    possible_overlays,
    replica_disks_of,
    successors_of,
)
from pool_master.core.rules.internal_errors import contain_errors
from pool_master.core.rules.managed_state import set_state
from pool_master.core.rules.names import has_text
from pool_master.core.rules.storage.disks import (
    disks_of,
    users_of,
    vbds_of_vdi,
    vbds_of_vm,
    vdi_in,
)
from pool_master.core.rules.storage.lineage import lineage_of
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import command
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import ActiveReplication, StoppedReplication
from pool_master.core.state.storage import Doubt, Sr, Vbd, VbdConfig, Vdi
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.vm.cloning import new_vbd
from shared.alerts import catalog
from shared.xenapi.enums import MessageClass, PowerState, Role, VbdMode, VbdType
from shared.xenapi.errors import (
    OperationNotAllowed,
    OtherOperationInProgress,
    VdiInUse,
    VdiMissing,
    VdiNotAvailable,
    XenApiError,
)

# These keep a decision short. It examines a sample of the guests and of the disks.
GUESTS_PER_DECISION_MAX: Final = 100
DISKS_PER_DECISION_MAX: Final = 200
# More alerts would displace all others. The next ones are raised as these are resolved.
ALERTS_MAX: Final = 100


def decide_restored_disks(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that verify disks, and the alerts about those that need a decision."""
    guests = guests_with_images(pool)
    if not (guests or UNVERIFIED_DISKS.total(pool)):
        return []
    draft = Draft(pool, context)
    for uuid in context.sample(list(guests), GUESTS_PER_DECISION_MAX):
        settle = partial(_settle_guest, draft.pool, uuid, guests[uuid], context)
        draft.add(*contain_errors(draft.pool, f"verification of the disks of {uuid}", settle))
    held, is_complete = open_images(draft.pool), not awaited_srs(pool)
    unchanged = []
    for ref in context.sample(UNVERIFIED_DISKS.refs(draft.pool), DISKS_PER_DECISION_MAX):
        disk = draft.pool.vdis.get(ref)
        if disk is None or not disk.is_unverified:
            continue  # Another disk has just adopted its image.
        if may_be_unknown_base(draft.pool, disk):
            continue
        needs_no_choice = is_auxiliary(draft.pool, disk) and is_compared(pool, disk)
        if relatives := _undecided_relatives(draft.pool, disk) if needs_no_choice else []:
            if not is_complete:
                continue
            draft.add(*_record_doubts(draft.pool, relatives))
        if needs_no_choice and not disk.missing and ref not in held:
            unchanged.append(ref)
        elif is_complete:
            verify = partial(_verify_disk, draft.pool, disk, context, is_held=ref in held)
            draft.add(*contain_errors(draft.pool, f"verification of {disk.uuid}", verify))
    return [*draft.events, *([rev.VdisVerified(vdis=tuple(unchanged))] if unchanged else [])]


def _undecided_relatives(pool: Pool, image: Vdi) -> list[Vdi]:
    """Return the unverified disks of which the image could be a later state."""
    relatives = DISKS_BY_LINEAGE.find(pool, lineage_of(image)) if image.managed else []
    return [x for x in relatives if x.is_unverified and not (x.doubt or is_auxiliary(pool, x))]


def _record_doubts(pool: Pool, disks: list[Vdi]) -> list[ev.Event]:
    """Return the event that records the disks' doubts, before another candidate becomes usable.

    A disk in an SR that cannot be scanned counts as its own candidate.
    """
    doubted = tuple(
        disk.ref
        for disk in disks
        if assess(pool, disk).is_lasting or not (disk.missing or is_compared(pool, disk))
    )
    return [rev.VdisDoubted(vdis=doubted, doubt=Doubt.RIVALS)] if doubted else []


@call(command, of="SR", role=Role.POOL_OPERATOR)
def stop_waiting(sr: Sr) -> list[ev.Event]:
    """vmpool extension: let a restored pool verify its disks without an SR that it cannot scan.

    The caller confirms that no halted VM has moved or failed over to the SR since the pool backup.
    The SR's own disks stay blocked until it is scanned.
    """
    return [rev.SrWaitEnded(sr=sr.ref)] if sr.comparison and sr.comparison.is_awaited else []


@call(command, role=Role.POOL_OPERATOR)
def choose_image(pool: Pool, context: Context, self: Vdi, image: Vdi) -> list[ev.Event]:
    """vmpool extension: choose the current image of a disk that a pool restore could not verify.

    `image` is the disk itself, a disk without a VM, or the disk of a replica. The two VDIs swap
    their images, so no data is deleted. The choice of a replica's disk also applies to the VM's
    other unverified disks. An `image` of another kind is OPERATION_NOT_ALLOWED. Its SR must have
    been scanned (VDI_NOT_AVAILABLE), and no guest may use either VDI (VDI_IN_USE).
    """
    name = self.config.name_label or self.uuid
    if not self.is_unverified or is_auxiliary(pool, self):
        raise OperationNotAllowed(f"the disk {name} needs no choice of an image")
    if pool.unconfirmed_hosts or not is_compared(pool, image):
        raise VdiNotAvailable(image.ref)
    is_free = is_unattached(pool, image) and not type_of(pool.srs[image.config.SR]).has_isos
    if not (is_free or image in (self, *replica_disks_of(pool, self))):
        raise OperationNotAllowed(
            f"{image.uuid} is neither a disk without a VM, nor a replica of the disk {name}; "
            "`vmpool pool restore-report` lists the candidates. Detach a candidate that a VM has"
        )
    if image.chain_fault:
        raise OperationNotAllowed(
            f"the pool does not know the base images of {image.uuid}, and could delete them; "
            "repair its chain, and run `vmpool sr scan`. If it is still refused, run "
            "`vmpool pool-declare-rewound`"
        )
    for overlay in possible_overlays(pool, image):
        raise OperationNotAllowed(
            f"{image.uuid} may be the base of the unreadable image {overlay.location}; repair that "
            f"image, and run `vmpool sr scan`, or run `vmpool vdi destroy {overlay.uuid}`"
        )
    if image.missing and not image.is_incomplete:
        raise VdiMissing(image.config.SR, image.ref)
    if image.current_operations:
        raise OtherOperationInProgress("VDI", image.ref, image.current_operations)
    owners = owners_of(pool, self)
    has_guest = any(vm.power_state in ALIVE for vm in owners) and users_of(pool, self)
    if has_guest or image.ref in open_images(pool, except_vms=owners):
        raise VdiInUse(self.ref if has_guest else image.ref, "choose_image")
    guests = guests_with_images(pool)
    settled = [rev.GuestImagesSettled(vm_uuid=vm.uuid) for vm in owners if vm.uuid in guests]
    draft = Draft(pool, context)
    for disk, chosen in ((self, image), *_rest_of_replica(pool, self, image)):
        draft.add(*_adopt(draft.pool, disk, chosen, context))
    for vm in owners:
        draft.add(*_keep_replica(vm, draft.pool.vms[vm.ref]))
    return [*settled, *draft.events]


def _rest_of_replica(pool: Pool, disk: Vdi, image: Vdi) -> list[tuple[Vdi, Vdi]]:
    """Pair the VM's other unverified disks with those of the replica that has `image`, if any.

    A failover switches all disks. The replica is no candidate any more once it has lost one image.
    """
    vbds = (vbd for vm in owners_of(pool, disk) for vbd in disks_of(pool, vm))
    others = {x.ref: x for vbd in vbds if (x := vdi_in(pool, vbd)).ref != disk.ref}
    replicas = owners_of(pool, image) if image.ref != disk.ref else []
    return [
        (other, copy)
        for other in others.values()
        for copy in replica_disks_of(pool, other)
        if other.is_unverified and copy.ref != other.ref and is_compared(pool, copy)
        if any(vm in replicas for vm in owners_of(pool, copy))
    ]


def _keep_replica(before: Vm, after: Vm) -> list[ev.Event]:
    """Return the event that keeps the next replica from replacing one that was not chosen.

    The VM may have failed over to that replica, which then has the only copy of its writes (I27).
    """
    replication = after.replication
    if not isinstance(replication, ActiveReplication) or replication != before.replication:
        return []
    kept = replication.without_replica()
    return [] if kept == replication else [ev.VmReplicationAdvanced(vm=after.ref, replication=kept)]


# --- disks that no guest has open


def _verify_disk(pool: Pool, disk: Vdi, context: Context, *, is_held: bool) -> list[ev.Event]:
    """Return the events that verify a disk, or else those that update its alert.

    `is_held` means that the disk is one of `open_images`.
    """
    if is_auxiliary(pool, disk):
        may_verify = is_compared(pool, disk) and not is_held
        return _verify_missing_auxiliary(pool, disk, context) if may_verify else []
    assessment = assess(pool, disk)
    if not is_held and not assessment.doubt:
        return _adopt(pool, disk, assessment.candidates[0], context)
    is_new = assessment.is_lasting and disk.doubt is None
    doubted = [rev.VdisDoubted(vdis=(disk.ref,), doubt=Doubt.RIVALS)] if is_new else []
    return [*doubted, *_update_alert(pool, disk, context, is_held=is_held)]


def _update_alert(pool: Pool, disk: Vdi, context: Context, *, is_held: bool) -> list[ev.Event]:
    kind, body = catalog.RESTORE_NEEDS_DECISION, describe_decision(pool, disk, is_held=is_held)
    last = active_alert(pool, kind, disk.uuid, disk.uuid)
    if not body or (
        has_text(pool, last, body) if last else len(active_alerts(pool, kind)) >= ALERTS_MAX
    ):
        return []
    identity, cls = f"{context.command_id}/{disk.uuid}", MessageClass.VDI
    raised = new_alert_event(identity, kind, body, cls=cls, obj_uuid=disk.uuid, about=disk.uuid)
    return [*resolve([last] if last else []), raised]


def _verify_missing_auxiliary(pool: Pool, disk: Vdi, context: Context) -> list[ev.Event]:
    """Return the events for a missing snapshot, memory image or found disk.

    A snapshot continues in a new image if it was cloned in a volume group, or was moved. A replica
    has the lineage of its VM's disk, and so cannot tell its successor from a later replica.
    """
    if is_found(disk) and not (disk.is_incomplete or is_unreadable(disk)):
        return [sev.VdiForgotten(vdi=disk.ref)]
    if disk.is_a_snapshot and not (assessment := assess(pool, disk)).doubt:
        return _adopt(pool, disk, assessment.candidates[0], context)
    vm = pool.vms.get(disk.image_of)
    halted = _discard_memory(vm) if vm and vm.suspend_VDI == disk.ref else []
    return [*halted, rev.VdisVerified(vdis=(disk.ref,))]


def _discard_memory(vm: Vm) -> list[ev.Event]:
    """Return the event that halts a suspended VM whose memory is gone or older than its disks."""
    if vm.power_state is not PowerState.SUSPENDED or vm.is_a_snapshot:
        return []
    return [ev.VmHalted(vm=vm.ref, reason="its memory image is older than its disks, or is gone")]


def _adopt(pool: Pool, disk: Vdi, image: Vdi, context: Context) -> list[ev.Event]:
    """Return the events that verify `disk` with the image of `image`, which gets the old one."""
    draft, is_other = Draft(pool, context), image.ref != disk.ref
    draft.add(*_mark_complete(image))
    if is_other:
        for vm in owners_of(pool, disk):
            draft.add(*follow_replica_image(pool, vm, disk, image))
        draft.add(sev.VdisSwapped(vdi=disk.ref, other=image.ref))
        draft.add(*(set_state(x.ref, "replicates", "") for x in owners_of(pool, image)))
        for vm in owners_of(pool, disk):
            draft.add(*_discard_memory(vm), *_follow_replication(pool, vm, (disk, image), context))
            if image.config.SR != disk.config.SR:
                draft.add(*_follow_vtpm(draft.pool, vm))
        is_gone = disk.missing and not (disk.is_incomplete or is_unreadable(disk))
        if is_gone and not vbds_of_vdi(pool, image.ref):
            draft.add(sev.VdiForgotten(vdi=image.ref))
    return [*draft.events, rev.VdisVerified(vdis=(disk.ref,), are_adopted=is_other)]


def _mark_complete(image: Vdi) -> list[ev.Event]:
    size, used = image.config.virtual_size, image.physical_utilisation
    measured = sev.VdiMeasured(vdi=image.ref, virtual_size=size, physical_utilisation=used)
    return [measured] if image.is_incomplete else []


def _follow_replication(
    pool: Pool, vm: Vm, swapped: tuple[Vdi, Vdi], context: Context
) -> list[ev.Event]:
    """Return the event that adapts the VM's replication if the VM has switched to a replica."""
    (old, new), replication = swapped, vm.replication
    if isinstance(replication, ActiveReplication) and replication.sr == new.config.SR:
        reverse = replication.failed_over(old.config.SR, context.now)
        return [ev.VmReplicationAdvanced(vm=vm.ref, replication=reverse)]
    replicas = [x.ref for x in owners_of(pool, new)]
    if isinstance(replication, StoppedReplication) and replication.replica in replicas:
        return [ev.VmReplicationAdvanced(vm=vm.ref, replication=replication.without_replica())]
    return []


def _follow_vtpm(pool: Pool, vm: Vm) -> list[ev.Event]:
    """Return the event that records where the move of the VM's disks has taken its TPM state."""
    srs = [vdi_in(pool, vbd).config.SR for vbd in disks_of(pool, vm)]
    with suppress(XenApiError):  # Only a move since the restore can be in the way.
        if target := choose_vtpm_target(pool, vm, srs, []):
            return [vev.VtpmMoved(vtpm=vm.VTPMs[0], sr_uuid=target)]
    return []


# --- the disks of guests


class _GuestDisk(NamedTuple):
    """A device of a guest. `is_same` means that `image` is a state of the disk in `vbd`."""

    device: str
    vbd: Vbd | None
    image: Vdi
    is_same: bool


def _settle_guest(
    pool: Pool, uuid: str, images: dict[str, str], context: Context
) -> list[ev.Event]:
    """Return the events that give a VM the images that its guest has open, by device name.

    There are none until all these images are recorded, or while the pool does not know the guest.
    """
    settled = rev.GuestImagesSettled(vm_uuid=uuid)
    if (vm := pool.vm_of_uuid(uuid)) is None:
        hosts = (host for host in pool.hosts.values() if uuid in host.guest_images)
        return [] if any(pool.may_run_guests(host.ref) for host in hosts) else [settled]
    if (disks := guest_disks(pool, vm, images)) is None or vm.current_operations:
        return []
    draft = Draft(pool, context)
    for device, vbd, image in _pair_with_vbds(pool, vm, disks):
        # This uses `pool`, because a replica is no candidate any more once it has lost one image.
        is_same = vbd is not None and _is_same_disk(pool, vdi_in(pool, vbd), image)
        draft.add(*_attach(draft.pool, vm, _GuestDisk(device, vbd, image, is_same), context))
    return [*draft.events, settled]


def _pair_with_vbds(
    pool: Pool, vm: Vm, disks: dict[str, Vdi]
) -> Iterator[tuple[str, Vbd | None, Vdi]]:
    """Yield each device of a guest with its VDI, and with the VBD that stands for it, if any.

    The device name is the last resort, because names shift if a disk was removed before a boot.
    """
    vbds, left = disks_of(pool, vm), dict(disks)
    matches: tuple[Callable[[Vbd, str, Vdi], bool], ...] = (
        lambda vbd, _device, disk: disk.ref == vbd.config.VDI,
        lambda vbd, _device, disk: _may_succeed(pool, vdi_in(pool, vbd), disk),
        lambda vbd, device, _disk: vbd.device == device,
    )
    for is_match in matches:
        for device, disk in list(left.items()):
            if vbd := next((x for x in vbds if is_match(x, device, disk)), None):
                vbds.remove(vbd)
                yield device, vbd, left.pop(device)
    yield from ((device, None, disk) for device, disk in left.items())


def _may_succeed(pool: Pool, disk: Vdi, image: Vdi) -> bool:
    return image in (*successors_of(pool, disk), *replica_disks_of(pool, disk))


def _attach(pool: Pool, vm: Vm, guest_disk: _GuestDisk, context: Context) -> list[ev.Event]:
    """Return the events that make one of the VM's VBDs match a device of its guest.

    The VBD's disk adopts the image, unless the two are different disks. The VBD is then replaced.
    """
    device, vbd, image, is_same = guest_disk
    if vbd and is_same:
        events, ref = _adopt(pool, vdi_in(pool, vbd), image, context), vbd.ref
        is_plugged = vbd.currently_attached and vbd.device == device
    else:
        config = with_changes(vbd.config, VDI=image.ref) if vbd else _new_config(pool, vm, image)
        created = new_vbd(f"{context.command_id}/{vm.uuid}/{device}", 0, config)
        events = [*([sev.VbdDestroyed(vbd=vbd.ref)] if vbd else []), created]
        events += [*_mark_complete(image), rev.VdisVerified(vdis=(image.ref,), are_adopted=True)]
        ref, is_plugged = created.vbd, False
    if is_plugged or vm.power_state not in ALIVE:
        return events
    displaced = (x for x in disks_of(pool, vm) if x.device == device and x != vbd)
    unplugged = [sev.VbdUnplugged(vbd=x.ref) for x in displaced]
    return [*events, *unplugged, sev.VbdPlugged(vbd=ref, device=device)]


def _is_same_disk(pool: Pool, disk: Vdi, image: Vdi) -> bool:
    """Return whether an image that a guest has in the place of `disk` is a state of that disk."""
    if disk.ref == image.ref:
        return True
    is_unshared = len(owners_of(pool, disk)) == 1
    if _may_succeed(pool, disk, image):
        # After a revert or a failover, a disk that other VMs have too stays as it is.
        return is_unshared or disk.missing
    # The names of 0.2.0 have no lineage.
    is_gone = disk.missing and not (disk.is_a_snapshot or successors_of(pool, disk))
    return is_unshared and is_gone and is_found(image)


def _new_config(pool: Pool, vm: Vm, disk: Vdi) -> VbdConfig:
    """Return the settings of a VBD for a disk that was added after the pool backup."""
    taken = {vbd.config.userdevice for vbd in vbds_of_vm(pool, vm.ref)}
    return VbdConfig(
        VM=vm.ref,
        VDI=disk.ref,
        userdevice=next(str(x) for x in count() if str(x) not in taken),
        bootable=False,
        mode=VbdMode.RO if disk.config.read_only else VbdMode.RW,
        type=VbdType.DISK,
        empty=False,
    )
