"""Distinguishes a resource's own disks from foreign ones, and deletes only its own.

A migration or a revert changes a disk's UUID, but keeps its last digits, which are the disk's lineage
(docs/design/event-log.md#disks-after-a-restore). A copy has another lineage. The disk of an adopted
guest has none until it has moved, so the state also has the UUIDs of the VBDs.
"""

from dataclasses import dataclass
from typing import Final

from vmpool.client.errors import ApiError, OperationError
from vmpool.client.lookup import find_by_uuid
from vmpool.client.pool_client import NULL
from vmpool.client.uninstallation import (
    ATTEMPTS_MAX,
    assert_destroyable,
    uninstall,
    uninstalled_objects,
)
from vmpool.provider.power import shut_down
from vmpool.provider.schema import STRING_MAP, Attribute, Change, State
from vmpool.provider.session import Session

GIB: Final = 1 << 30
_TEMPORARY_ERRORS: Final = ("VM_BAD_POWER_STATE", "OTHER_OPERATION_IN_PROGRESS")
# After these errors of VM.add_disk, the VM may have the new disk.
_FAILED_PLUGS: Final = ("VM_PCI_BUS_FULL", "INSTALLATION_INTERRUPTED")
OWNERSHIP: Final = {x: Attribute(STRING_MAP, Change.COMPUTED) for x in ("disk_ids", "vbd_ids")}


@dataclass(frozen=True, slots=True)
class Disk:
    """The reference and the record of a VBD, and the record of its VDI."""

    ref: str
    vbd: State
    vdi: State

    @property
    def size_gib(self) -> int:
        """The virtual size, rounded up."""
        return -(-int(self.vdi["virtual_size"]) // GIB)

    @property
    def is_writable(self) -> bool:
        """Whether the guest can write to the disk, unlike a cloud-init seed disk."""
        return bool(self.vbd["mode"] == "RW")


# Disks by device number, in ascending order.
Disks = dict[str, Disk]


def attached_disks(session: Session, vm: str) -> Disks:
    """Return all disks of a VM, without its CDs."""
    for _ in range(ATTEMPTS_MAX - 1):
        try:
            return _fetch_disks(session, vm)
        except ApiError as error:  # A migration may have replaced a disk between two calls.
            if error.code != "HANDLE_INVALID":
                raise
    return _fetch_disks(session, vm)


def _fetch_disks(session: Session, vm: str) -> Disks:
    vbds = [(ref, session.call("VBD.get_record", ref)) for ref in session.call("VM.get_VBDs", vm)]
    return {
        vbd["userdevice"]: Disk(ref, vbd, session.call("VDI.get_record", vbd["VDI"]))
        for ref, vbd in sorted(vbds, key=lambda item: item[1]["userdevice"].zfill(3))
        if vbd["type"] == "Disk" and not vbd["empty"] and vbd["VDI"] != NULL
    }


def own_disks(session: Session, vm: str, state: State) -> Disks:
    """Return the disks that the resource has created or imported.

    An import, whose state is {}, takes the disks that the pool would delete with the VM.
    A disk keeps its recorded number, because a plan would delete it under any other number.
    """
    disks = attached_disks(session, vm)
    if not state:
        deletable = uninstalled_objects(session, vm)[vm]
        return {device: x for device, x in disks.items() if x.vbd["VDI"] in deletable}
    numbers = {uuid: device for name in OWNERSHIP for device, uuid in (state[name] or {}).items()}
    own: Disks = {}
    for device, disk in disks.items():
        if recorded := numbers.get(disk.vbd["uuid"]) or numbers.get(disk.vdi["uuid"]):
            own[recorded] = disk
        # On another device, it is an older version that a user has attached to recover data.
        elif _lineage(disk.vdi["uuid"]) == _lineage((state["disk_ids"] or {}).get(device, "")):
            own.setdefault(device, disk)
    return {device: own[device] for device in sorted(own, key=int)}


def warn_of_detached_disks(session: Session, state: State, own: Disks) -> None:
    """Add a warning for each recorded disk that still exists, but is missing from `own`."""
    for device, uuid in (state.get("disk_ids") or {}).items():
        is_missing = device in (state["disks"] or {}) and device not in own
        if is_missing and find_by_uuid(session, "VDI", uuid):
            session.warnings.append(
                f"The disk {device} of {state['name']} has been detached, for example by a revert. "
                "If `disks` lists it, an apply adds an empty disk. To use its data instead, first "
                f"run `vmpool vm add-disk {state['id']} --vdi {uuid}`."
            )


def _lineage(uuid: str) -> str:
    return uuid.rpartition("-")[2]


def ownership(disks: Disks) -> State:
    """Return the attributes that record these disks as the resource's own."""
    return {
        "disk_ids": {device: x.vdi["uuid"] for device, x in disks.items()},
        "vbd_ids": {device: x.vbd["uuid"] for device, x in disks.items()},
    }


def add_disk(session: Session, vm: str, *, device: str, size_gib: int, sr: str, force: bool) -> str:
    """Create a disk for a VM, plug it into a running guest that has a free slot, and return its VBD."""
    earlier, size = session.call("VM.get_VBDs", vm), size_gib * GIB
    try:
        vdi = session.run("VM.add_disk", vm, sr, size, "", device, True, force)
    except ApiError as error:
        if error.code not in _FAILED_PLUGS:
            raise
        disk = attached_disks(session, vm).get(device)
        if not disk or disk.ref in earlier or (disk.vdi["SR"], disk.size_gib) != (sr, size_gib):
            raise
        return disk.ref
    return str(session.call("VDI.get_VBDs", vdi)[0])


def uninstall_with_own_disks(session: Session, vm: str, state: State) -> None:
    """Stop a VM, detach its foreign disks, and delete it with its snapshots and its own disks."""
    if "destroy" in session.call("VM.get_blocked_operations", vm):
        raise OperationError(
            f"{state['name']} is protected against deletion: run "
            f"`vmpool vm set {state['id']} --no-deletion-protection`"
        )
    assert_destroyable(session, uninstalled_objects(session, vm), tolerated=_TEMPORARY_ERRORS)
    if session.call("VM.get_power_state", vm) != "Halted":
        if _foreign_disks(session, vm, state):  # Their file systems should be unmounted.
            shut_down(session, vm)
        else:
            session.run("VM.hard_shutdown", vm)
    for attempt in range(1, ATTEMPTS_MAX + 1):
        # The pool refuses to delete a disk that is attached after this list was made.
        confirmed = dict(uninstalled_objects(session, vm))
        own = {disk.vbd["VDI"] for disk in own_disks(session, vm, state).values()}
        confirmed[vm] = [vdi for vdi in confirmed[vm] if vdi in own]
        for disk in _foreign_disks(session, vm, state):
            session.run("VBD.destroy", disk.ref)
            session.warnings.append(
                f"The disk {disk.vdi['name_label']} ({disk.vdi['uuid']}) was detached from "
                f"{state['name']} and kept, because this resource neither created nor imported it."
            )
        try:
            return uninstall(session, session.progress, vm, confirmed)
        except ApiError as error:  # A job may have added a snapshot.
            if error.code != "OPERATION_NOT_ALLOWED" or attempt == ATTEMPTS_MAX:
                raise
    return None


def _foreign_disks(session: Session, vm: str, state: State) -> list[Disk]:
    own = {disk.ref for disk in own_disks(session, vm, state).values()}
    return [disk for disk in attached_disks(session, vm).values() if disk.ref not in own]
