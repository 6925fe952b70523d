"""Recognizes the calls with which a user's own program backs up or exports VMs.

Such a program takes a working snapshot of each VM, reads its disks, and reports the backup with an
alert. All of this is one action. The VMs of one run share the user, the address and the store.
"""

from typing import Final

from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.core.log.storage_events import StorageOperationAccepted
from pool_master.core.state.alert import AlertRaised
from pool_master.core.state.arguments import Snapshot
from pool_master.shell.audit.catalog import Catalog
from pool_master.shell.audit.records import (
    CONTINUATION_US,
    Action,
    OpenAction,
    new_action,
)
from shared.alerts.catalog import VM_BACKED_UP, VM_BACKUP_FAILED
from shared.backup.managed_state import WorkingSnapshot
from shared.xenapi.enums import SnapshotPurpose
from shared.xenapi.refs import NULL

BACKED_UP_ALERT: Final = VM_BACKED_UP.name
RESULT_ALERTS: Final = (BACKED_UP_ALERT, VM_BACKUP_FAILED.name)
# The methods and routes that read or delete a working snapshot.
_STEP_CAUSES: Final = (
    *("http/get_export", "VDI.get_nbd_info", "VM.complete_working_snapshot"),
    *("VM.destroy", "VM.uninstall", "VDI.destroy", "VDI.data_destroy"),
)


def copy_action(main: ev.RecordedEvent, catalog: Catalog) -> Action | None:
    """Return the action of the backup or export that a user's command begins or continues."""
    actor, sequence = main.actor, main.sequence
    if actor.kind is not ev.ActorKind.USER:
        return None
    if found := working_snapshot_of(main):
        snapshot, use = found
        vm, run = getattr(main.event, "vm", NULL), f"{actor.label}/{actor.address}/{use.target}"
        last = catalog.get(f"run/{run}", sequence - 1, OpenAction)
        is_recent = last and 0 <= main.time_us - last.time_us <= CONTINUATION_US
        # A run copies each VM once.
        if (
            last
            and is_recent
            and catalog.get(f"in run/{vm}", sequence - 1, int) != last.action.start
        ):
            action = last.action
        else:
            action = replace(new_action(main), copy=use.purpose)
        catalog.put(f"in run/{vm}", sequence, action.start)
        catalog.put(f"working/{snapshot}", sequence, True)
        opened = OpenAction(action, main.time_us, "", run)
        catalog.put(f"copy/{actor.session}/{vm}", sequence, opened)
    elif (vm := _copied_vm(main, catalog)) and (
        last := catalog.get(f"copy/{actor.session}/{vm}", sequence - 1, OpenAction)
    ):
        opened = replace(last, time_us=main.time_us)
    else:
        return None
    catalog.put(f"run/{opened.subject}", sequence, opened)
    return opened.action


def working_snapshot_of(recorded: ev.RecordedEvent) -> tuple[str, WorkingSnapshot] | None:
    """Return the new snapshot and its use, if a user takes one for a backup or an export."""
    event = recorded.event
    arguments = event.arguments if isinstance(event, StorageOperationAccepted) else None
    if recorded.actor.kind is not ev.ActorKind.USER or not isinstance(arguments, Snapshot):
        return None
    use = arguments.working_snapshot
    is_copy = use is not None and use.purpose is not SnapshotPurpose.SITE_REPLICATION
    return (arguments.new_vm, use) if use and is_copy else None


def is_backup_result(event: ev.Event) -> bool:
    """Return whether an event reports the end of a VM's backup."""
    return isinstance(event, AlertRaised) and event.name in RESULT_ALERTS


def _copied_vm(main: ev.RecordedEvent, catalog: Catalog) -> str:
    """Return the VM of whose backup or export a command may be a step, or ""."""
    is_step = main.cause.removeprefix("Async.").startswith(_STEP_CAUSES)
    if not (is_step or is_backup_result(main.event)):
        return ""
    vms = catalog.vms_of(catalog.refs_in(main.event, main.sequence), main.sequence)
    found = (x for x in vms if not is_step or catalog.get(f"working/{x}", main.sequence, bool))
    return next((catalog.owner_of(x, main.sequence) for x in found), "")
