"""Decides which disks of a VM a restore in place replaces, and what a user must confirm.

A revert or a move gives a disk a new UUID, and another disk can take its device number. A disk of
the backup is therefore recognized by its lineage (rules/storage/lineage.py).
"""

from collections.abc import Iterable, Iterator
from typing import Annotated, Final

from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.calls import call
from pool_master.core.rules.confirmed_losses import loss_id
from pool_master.core.rules.lookup import sr_of
from pool_master.core.rules.storage.disks import (
    assert_verified,
    disks_of,
    hosts_with_access,
    vbds_of_vm,
    vdi_in,
    vms_of_vdi,
)
from pool_master.core.rules.storage.lineage import lineage_of
from pool_master.core.rules.storage.sr_types import assert_holds_vm_disks
from pool_master.core.schema.datamodel import STRING, StringMap, map_of, query, set_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vbd, Vdi
from pool_master.core.state.vm import Vm
from shared.backup.managed_state import RestoreEntry
from shared.xenapi.enums import PowerState, VbdMode, VmOperation
from shared.xenapi.errors import (
    InvalidValue,
    OperationBlocked,
    OperationNotAllowed,
    VmBadPowerState,
    VmIsTemplate,
)
from shared.xenapi.refs import NULL_SR, NULL_VDI, SrRef, is_null
from shared.xenapi.start_blocks import decode_start_block
from shared.xenapi.vm_keys import RESTORED_DISK

_DISK_KEYS: Final = ("uuid", "name", "userdevice", "mode")


@call(query)
def plan_restore(
    pool: Pool,
    self: Vm,
    disks: Annotated[tuple[StringMap, ...], set_of(map_of(STRING, STRING))],
    *,
    devices: tuple[str, ...] = (),
    sr: SrRef = NULL_SR,
) -> tuple[StringMap, ...]:
    """vmpool extension: return what a restore in place does with the disks of a backup.

    Each of `disks` has the `uuid` and `name` of a disk in the backup, and the `userdevice` and
    `mode` of its VBD. `devices` selects some of them, and `sr` is as in VM_backup.restore_in_place.

    The result has the entries of VM.preview_complete_restore. Those about a disk have its `uuid`.
    Unless it is skipped, they also have the `userdevice` and `SR` of the restored disk, and the VDI
    that it `replaces`. The call fails if the restore would fail, or would restore no disk.
    """
    assert_restorable(self)
    if missing := next((key for x in disks for key in _DISK_KEYS if key not in x), ""):
        raise InvalidValue("disks", missing)
    assert_in_backup(self, devices, [x["userdevice"] for x in disks])
    fallback = NULL_SR if is_null(sr) else sr_of(pool, sr).ref
    assert_holds_vm_disks(pool, fallback)
    chosen = (x for x in disks if not devices or x["userdevice"] in devices)
    entries = [
        {"uuid": x["uuid"], **_plan_disk(pool, self, x, fallback, is_named=bool(devices))}
        for x in chosen
    ]
    restored = [x for x in entries if x["kind"] != RestoreEntry.SKIPPED]
    if not restored or (devices and len(restored) < len(entries)):
        reasons = "; ".join(x["text"] for x in entries if x not in restored) or "it has no disks"
        raise refusal(self, f"{reasons}. Restore the backup as a new VM instead")
    if fallback != NULL_SR and all(x["SR"] != fallback for x in restored):
        raise refusal(self, "each disk stays in its SR. Omit the SR, and move the disks later")
    assert_one_host(pool, self, {x["replaces"]: SrRef(x["SR"]) for x in restored})
    return (*entries, writes_entry(self))


def assert_restorable(vm: Vm) -> None:
    """Raise a XenAPI error if this kind of VM, or a VM in this state, cannot be restored in place."""
    blocks = vm.config.blocked_operations
    if VmOperation.REVERTING in blocks:
        raise OperationBlocked(vm.ref, blocks[VmOperation.REVERTING])
    for reason in filter(decode_start_block, blocks.values()):
        raise OperationBlocked(vm.ref, reason)
    if vm.is_a_snapshot or vm.job or source_of(vm):
        raise refusal(vm, "it is a snapshot, a replica or a temporary VM. Restore it as a new VM")
    if vm.config.is_a_template:
        raise VmIsTemplate(vm.ref, "restore_in_place")
    if vm.power_state is PowerState.SUSPENDED:  # Its saved memory needs the current disks.
        expected = PowerState.HALTED, PowerState.RUNNING
        raise VmBadPowerState(vm.ref, expected=expected, actual=vm.power_state)


def assert_in_backup(vm: Vm, devices: Iterable[str], known: list[str]) -> None:
    """Raise OperationNotAllowed unless each of `devices` is among those `known` in the backup."""
    for device in (x for x in devices if x not in known):
        others = ", ".join(known) or "none"
        raise refusal(vm, f"the backup has no disk {device[:20]}. Its disks are: {others}")


def refusal(vm: Vm, reason: str) -> OperationNotAllowed:
    """Return the error for a restore in place that has changed nothing."""
    return OperationNotAllowed(f"{vm.config.name_label} cannot be restored in place: {reason}")


def reason_to_skip(pool: Pool, vbd: Vbd, *, is_named: bool) -> str:
    """Return why a restore leaves a disk alone, or "". `is_named` means that a user has chosen it."""
    disk = vdi_in(pool, vbd)
    if vms_of_vdi(pool, disk.ref) != {vbd.config.VM} or disk.config.sharable:
        return "is shared"
    if vbd.config.exclude_from_backups and not is_named:
        return "is excluded from backups"
    # A cloud-init seed, for example, has the VM's current addresses.
    is_lost = any(x.vbd == vbd.ref for x in pool.vms[vbd.config.VM].lost_disks)
    return "is read-only" if vbd.config.mode is VbdMode.RO and not (is_lost or is_named) else ""


def _plan_disk(
    pool: Pool, vm: Vm, saved: StringMap, fallback: SrRef, *, is_named: bool
) -> dict[str, str]:
    device, label = saved["userdevice"], describe_disk(saved["userdevice"], saved["name"])
    if vbd := _current_vbd(pool, vm, saved):
        # A user who has chosen this number may mean the disk that has it now.
        if is_named and any(x.config.userdevice == device and x != vbd for x in disks_of(pool, vm)):
            raise refusal(
                vm,
                f"{label} of the backup is now disk {vbd.config.userdevice}, and another disk has "
                "its number. Give the disks their former numbers, or restore all disks",
            )
        if reason := reason_to_skip(pool, vbd, is_named=is_named):
            return entry(RestoreEntry.SKIPPED, f"{label} {reason}")
        disk = vdi_in(pool, vbd)
        assert_verified(pool, disk)
        sr = disk.config.SR if hosts_with_access(pool, [disk.config.SR]) else fallback
        if sr == NULL_SR:
            raise refusal(vm, f"no host can access the SR of {label}. Choose another SR for it")
        place = {"userdevice": vbd.config.userdevice, "SR": sr, "replaces": disk.ref}
        return disk_entry(pool, vbd) | place
    is_lost = any(x.userdevice == device for x in vm.lost_disks)
    if saved["mode"] == VbdMode.RO and not (is_lost or is_named):
        return entry(RestoreEntry.SKIPPED, f"{label} was read-only, and has been removed")
    if any(x.config.userdevice == device for x in vbds_of_vm(pool, vm.ref)):
        raise refusal(
            vm,
            f"a later disk or drive has the device number of {label}. Detach it first, or restore "
            "only the other disks",
        )
    srs = (fallback, *(vdi_in(pool, x).config.SR for x in disks_of(pool, vm)))
    usable = (x for x in (*srs, pool.record.default_SR) if x in pool.srs)
    if (sr := next((x for x in usable if hosts_with_access(pool, [x])), NULL_SR)) == NULL_SR:
        raise refusal(vm, f"the pool has no default SR for {label}. Choose an SR for it")
    place = {"userdevice": device, "SR": sr, "replaces": NULL_VDI}
    return entry(RestoreEntry.ADDED, label) | place


def _current_vbd(pool: Pool, vm: Vm, saved: StringMap) -> Vbd | None:
    """Return the VM's VBD for a disk of its backup, or None if it no longer has that disk."""

    def continues(disk: Vdi) -> bool:
        lineages = {lineage_of(disk), disk.uuid.rpartition("-")[2]}
        return saved["uuid"].rpartition("-")[2] in lineages

    def succeeds(disk: Vdi) -> bool:
        original = disk.config.other_config.get(RESTORED_DISK, "")
        return bool(original) and original.rpartition("-")[2] == saved["uuid"].rpartition("-")[2]

    vbds = disks_of(pool, vm)
    there = [x for x in vbds if x.config.userdevice == saved["userdevice"]]
    related = (x for x in (*there, *vbds) if continues(vdi_in(pool, x)))
    # The disks of a VM that was restored after its deletion have new lineages, but their old names.
    named = (
        x for x in there if vm.restored_from and vdi_in(pool, x).config.name_label == saved["name"]
    )
    # A disk that was attached again has a new lineage too, because its original may still exist.
    added = (x for x in there if succeeds(vdi_in(pool, x)))
    return next(related, None) or next(added, None) or next(named, None)


def assert_one_host(pool: Pool, vm: Vm, new_srs: dict[str, SrRef]) -> None:
    """Raise an error if no host would have the restored disks and the VM's other available disks.

    `new_srs` has the SR of each restored disk, by the reference of any disk that it replaces.
    """
    others = (vdi_in(pool, x).config.SR for x in disks_of(pool, vm) if x.config.VDI not in new_srs)
    srs = [*new_srs.values(), *(x for x in others if hosts_with_access(pool, [x]))]
    if not hosts_with_access(pool, srs):
        raise refusal(vm, "no host could access all its disks afterwards. Choose another SR")


def preview_disks(pool: Pool, vm: Vm, devices: list[str], *, is_named: bool) -> Iterator[StringMap]:
    """Yield the entries for a restore of which only the device numbers are known yet."""
    vbds = {x.config.userdevice: x for x in disks_of(pool, vm)}
    for device in devices:
        if (vbd := vbds.get(device)) is None:
            yield entry(RestoreEntry.ADDED, f"disk {device}") | {"userdevice": device}
        elif reason := reason_to_skip(pool, vbd, is_named=is_named):
            text = f"{disk_entry(pool, vbd)['text']} {reason}"
            if is_named:
                raise refusal(vm, f"{text}. Restore the backup as a new VM instead")
            yield entry(RestoreEntry.SKIPPED, text)
        else:
            yield disk_entry(pool, vbd) | {"userdevice": device}
    yield writes_entry(vm)


def describe_disk(device: str, name: str) -> str:
    """Return the display text for a disk."""
    return f"disk {device} ({name})" if name else f"disk {device}"


def entry(kind: RestoreEntry, text: str, subject: str = "") -> dict[str, str]:
    """Return an entry of a preview. It needs a confirmation if it has a `subject`."""
    return {"kind": kind.value, "text": text, "id": subject and loss_id(kind, subject)}


def disk_entry(pool: Pool, vbd: Vbd) -> dict[str, str]:
    """Return the entry for a disk that is replaced."""
    disk = vdi_in(pool, vbd)
    text = describe_disk(vbd.config.userdevice, disk.config.name_label)
    return entry(RestoreEntry.REPLACED, text, disk.ref)


def writes_entry(vm: Vm, staging: str = "") -> dict[str, str]:
    """Return the entry whose ID changes when the guest may have written.

    A running guest writes during the transfer, so its ID also depends on the `staging` VM.
    """
    run = "" if vm.power_state is PowerState.HALTED else f"running/{staging}"
    text = f"the latest writes of {vm.config.name_label}"
    return entry(RestoreEntry.WRITES, text, f"{vm.ref}/{vm.last_incarnation}/{run}")
