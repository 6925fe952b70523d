"""VBD.uninstall and VIF.uninstall, which take a device from its VM in one request.

The whole removal is decided at the call. If a guest has the device, the call records only the
unplug, and the removal is decided again with the host's result. If it is refused then, the device is
plugged again.
"""

from contextlib import suppress
from dataclasses import replace
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.devices import vbd as vbds
from pool_master.core.devices import vbd_hotplug
from pool_master.core.devices import vif as vifs
from pool_master.core.log import events as ev
from pool_master.core.log import network_events as nev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.log.usb_events import VusbDestroyed
from pool_master.core.rules.calls import call
from pool_master.core.rules.storage.disks import vbds_of_vdi
from pool_master.core.schema.datamodel import operation
from pool_master.core.state.network import Vif
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vbd
from pool_master.core.state.task import DeviceOperation
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage import vdi as vdis
from shared.xenapi.enums import Role
from shared.xenapi.errors import OperationNotAllowed, XenApiError
from shared.xenapi.refs import NULL_VDI, VbdRef, VdiRef, VifRef, VusbRef, is_null

_ERRORS: Final = ("DEVICE_DETACH_TIMEOUT",)


@call(operation, of="VBD", name="uninstall", role=Role.VM_ADMIN, errors=_ERRORS)
def uninstall_vbd(
    pool: Pool, context: Context, self: Vbd, VDI: VdiRef = NULL_VDI, *, unplug: bool = True
) -> list[ev.Event]:
    """vmpool extension: unplug and destroy a VBD, and optionally its disk, or change nothing.

    `VDI` is the disk whose deletion the user has confirmed. It must be the VBD's disk, and no other
    VM may have it. A task of its own deletes it. Without `unplug`, an attached VBD is refused. An
    unsuitable `VDI` is OPERATION_NOT_ALLOWED.
    """
    disk = NULL_VDI if is_null(VDI) else VDI
    if not (self.currently_attached and unplug):
        return [*_remove_vbd(pool, context, self.ref, disk), ev.TaskSucceeded(task=context.task)]
    (unplugging,) = vbd_hotplug.unplug(pool, context, self)
    trial = Draft(pool, context)
    trial.add(sev.VbdUnplugged(vbd=self.ref))
    _remove_vbd(trial.pool, context, self.ref, disk)
    return [with_changes(unplugging, is_removal=True, deleted_disk=disk)]


@call(operation, of="VIF", name="uninstall", role=Role.VM_ADMIN, errors=_ERRORS)
def uninstall_vif(pool: Pool, context: Context, self: Vif) -> list[ev.Event]:
    """vmpool extension: unplug and destroy a VIF, or change nothing."""
    if not self.currently_attached:
        return [*vifs.destroy(pool, self), ev.TaskSucceeded(task=context.task)]
    (unplugging,) = vifs.unplug(pool, context, self)
    return [with_changes(unplugging, is_removal=True)]


def _remove_vbd(pool: Pool, context: Context, ref: VbdRef, disk: VdiRef) -> list[ev.Event]:
    """Return the events that destroy a detached VBD, and start to delete `disk` unless it is null."""
    vbd, draft = pool.vbds[ref], Draft(pool, context)
    draft.add(*vbds.destroy(pool, context, vbd))
    if disk == NULL_VDI:
        return draft.events
    if disk != vbd.config.VDI or disk not in pool.vdis:
        raise OperationNotAllowed(
            "nothing was removed, because the drive has another disk by now: repeat the removal"
        )
    if vbds_of_vdi(draft.pool, disk):
        raise OperationNotAllowed(
            f"the disk {pool.vdis[disk].config.name_label} was not deleted, because another VM has"
            " it too: remove it without deleting it"
        )
    own = replace(context, command_id=f"{context.command_id}/{disk}", label="VDI.destroy")
    return [*draft.events, *vdis.destroy(draft.pool, own, draft.pool.vdis[disk])]


def expected_removal(accepted: ev.DeviceOperationAccepted) -> ev.Event:
    """Return the event that will destroy the device of an accepted removal."""
    if accepted.object_class == "VIF":
        return nev.VifDestroyed(vif=VifRef(accepted.device))
    if accepted.object_class == "VUSB":
        return VusbDestroyed(vusb=VusbRef(accepted.device))
    return sev.VbdDestroyed(vbd=VbdRef(accepted.device))


def complete_removal(
    pool: Pool, unplug: DeviceOperation, context: Context, events: list[ev.Event]
) -> list[ev.Event]:
    """Return `events`, which end an unplug, with the rest of the removal if that has succeeded."""
    vif, vbd = VifRef(unplug.device), VbdRef(unplug.device)
    *changes, end = events
    if not isinstance(end, ev.TaskSucceeded) or not (vif in pool.vifs or vbd in pool.vbds):
        return events
    own, draft = replace(context, command_id=f"{unplug.task}/removal"), Draft(pool, context)
    draft.add(*events)
    try:
        if unplug.object_class == "VIF":
            return [*changes, *vifs.destroy(draft.pool, draft.pool.vifs[vif]), end]
        return [*changes, *_remove_vbd(draft.pool, own, vbd, unplug.deleted_disk), end]
    except XenApiError as error:
        refused = [*changes, ev.TaskFailed(task=unplug.task, error_info=tuple(error.description))]
    if vbd in pool.vbds:
        with suppress(XenApiError):  # The guest then gets the disk at its next start.
            own = replace(own, label="VBD.plug")
            refused += vbd_hotplug.plug(draft.pool, own, draft.pool.vbds[vbd])
    return refused
