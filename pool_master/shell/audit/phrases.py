"""Describes requested operations as verb phrases, such as "restore web1 from the backup of ...".

A task's phrase is stored when its operation is accepted. The audit log uses it for the request
("asked to restore ..."), the success ("restored ...") and the failure ("failed to restore ...").
A phrase contains references, which are replaced with names when it is shown.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import asdict

from pool_master.core.log import events as ev
from pool_master.core.log.schedule_events import SnapshotRunAccepted
from pool_master.core.log.storage_events import StorageOperationAccepted
from pool_master.core.state import arguments as args
from pool_master.core.state.protection.backup import BackupAction
from pool_master.core.state.storage import StorageTask
from pool_master.shell.audit.headlines import METHOD_PHRASES
from pool_master.shell.audit.method_phrases import VERBS, indefinite, template_of
from pool_master.shell.audit.routine import SEED_READING
from pool_master.shell.log.event_descriptions import describe_load_move, truncate
from shared.xenapi.refs import NULL
from shared.xenapi.wording import describe_method, readable

# A phrase lists at most this many VMs by name.
VMS_LISTED_MAX: Final = 3
PATH_CHARACTERS_MAX: Final = 300
_PLACEHOLDER: Final = re.compile(r"\{(\w+)\}")

_BACKUP_PHRASES: Final = {
    BackupAction.RUN: ("back up", "backed up", "{vms}"),
    BackupAction.RESTORE: ("restore", "restored", "{vms} from {backup}{name}"),
    BackupAction.STAGE: ("stage", "staged", "a restore in place of {vms} from {backup}"),
    BackupAction.VERIFY: ("boot-test", "boot-tested", "{vms} from {backup}"),
    BackupAction.LIST: ("list", "listed", "{path} of {vms} in {backup}"),
    BackupAction.DOWNLOAD: ("download", "downloaded", "{path} of {vms} from {backup}"),
    BackupAction.PIN: ("pin", "pinned", "{backup} of {vms}"),
    BackupAction.UNPIN: ("unpin", "unpinned", "{backup} of {vms}"),
    BackupAction.DELETE: ("delete", "deleted", "{backup} of {vms}"),
    BackupAction.SCRUB: ("scrub", "scrubbed", "the backups of {vms}"),
    BackupAction.CHECK: ("check", "checked", "the backup target {path}"),
    BackupAction.SCAN: ("scan", "scanned", "a schedule's backup store"),
    BackupAction.POOL: ("back up", "backed up", "the pool's state"),
    BackupAction.TAKE_OVER: ("take over", "took over", "the backups in a schedule's store"),
}


class Phrase(Struct, frozen=True, array_like=True, gc=False):
    """An operation in words: a verb in the infinitive and in the past tense, and its object."""

    verb: str
    past: str
    rest: str


def request_phrase(recorded: ev.RecordedEvent, objects: Mapping[str, str]) -> Phrase | None:
    """Return the phrase of the requested method, if it has one. `objects` are references by class."""
    event = recorded.event
    method = getattr(event, "name_label", "").removeprefix("Async.")
    template = METHOD_PHRASES.get(method, "")
    if isinstance(event, ev.TaskCreated):
        if not event.method:  # A client has chosen this name.
            return None
        template = template or template_of(method, has_object=method.partition(".")[0] in objects)
    elif not objects.keys() >= {*_PLACEHOLDER.findall(template)}:  # A step has other objects.
        return None
    # A refused request may name no existing object.
    text = _PLACEHOLDER.sub(lambda x: objects.get(x[1]) or indefinite(x[1]), template)
    return Phrase(*text.split("|")) if text else None


def phrase_of(recorded: ev.RecordedEvent, refs: Sequence[str], vms: Sequence[str]) -> Phrase:  # noqa: PLR0911 - one return per case
    """Return the phrase for an event that creates a task or accepts an operation.

    `refs` are the objects that the event concerns, and `vms` the VMs to which they belong.
    """
    event = recorded.event
    match event:
        case ev.OperationAccepted():
            return _phrase(event.operation, f"{event.vm}{_place(event)}")
        case ev.DeviceOperationAccepted():
            owner = "" if event.vm in {NULL, event.device} else f" of {event.vm}"
            return _phrase(event.operation, f"{event.device}{owner}")
        case StorageOperationAccepted() if is_inspection(recorded):
            return Phrase("inspect", "inspected", f"the disk {event.vdi}")
        case StorageOperationAccepted():
            return _storage_phrase(event, recorded.cause.removeprefix("Async."), vms)
        case ev.MoveAccepted():
            subject = next(iter(event.copies)) if event.vm == NULL else event.vm
            return _phrase(event.kind, f"{subject} to {event.host}")
        case ev.BackupJobAccepted():
            return _backup_phrase(event, refs)
        case ev.EvacuationAccepted():
            return Phrase("evacuate", "evacuated", event.host)
        case ev.EjectionAccepted():
            return Phrase("remove", "removed", f"the machine {event.name} from the pool")
        case ev.ValidationAccepted():
            return Phrase("validate", "validated", "the pool")
        case SnapshotRunAccepted():
            return Phrase("run", "ran", f"the snapshot schedule {event.vmss}")
        case _:
            return plain_phrase(recorded, refs)


def is_inspection(recorded: ev.RecordedEvent) -> bool:
    """Return whether the leader reads an uploaded disk or a seed disk, for its own use."""
    event = recorded.event
    is_export = isinstance(event, StorageOperationAccepted) and event.kind is StorageTask.EXPORT
    return is_export and recorded.cause.startswith(("http/put_", SEED_READING))


def plain_phrase(recorded: ev.RecordedEvent, refs: Sequence[str]) -> Phrase:
    """Return a phrase with only the name of the event's task, and its main object."""
    method = getattr(recorded.event, "name_label", "").removeprefix("Async.")
    label = truncate(readable(describe_method(method)))
    return Phrase("run", "ran", f"{label} on {refs[0]}" if refs else label)


def _phrase(operation: str, rest: str) -> Phrase:
    return Phrase(*VERBS.get(operation, (f"run {operation} on", f"ran {operation} on")), rest)


def _place(event: ev.OperationAccepted) -> str:
    if isinstance(event.arguments, args.Outgoing):
        return f" to the pool at {truncate(event.arguments.masters)}"
    if isinstance(event.arguments, args.Migration) and event.arguments.overload:
        return describe_load_move(asdict(event.arguments.overload), event.destination, str)
    if event.destination == event.host != NULL:  # The first step prepares the destination.
        return f" to {event.destination}"
    if event.destination != NULL:
        return f" from {event.host} to {event.destination}"
    return "" if event.host == NULL else f" on {event.host}"


def _storage_phrase(event: StorageOperationAccepted, cause: str, vms: Sequence[str]) -> Phrase:
    """Return the phrase for a storage operation that the method or route `cause` has requested."""
    arguments = event.arguments
    if isinstance(arguments, args.Clone):
        return _phrase(arguments.vm_operation, f"{event.vm} as {truncate(arguments.new_name)}")
    if isinstance(arguments, args.Revert):
        return _phrase("revert", f"{event.vm} to {arguments.snapshot}")
    if isinstance(arguments, args.NewSr):
        place = "" if arguments.shared else f" on {event.host}"
        return _phrase("create", f"the SR {truncate(arguments.name_label)}{place}")
    kind = event.kind.removesuffix("_live")
    if isinstance(arguments, args.Provision | args.Restore):
        return _phrase("restore" if isinstance(arguments, args.Restore) else "provision", event.vm)
    disks = [event.vdi, *(ref for disk in event.new_disks for ref in (disk.source, disk.vdi))]
    if disk := next((ref for ref in disks if ref != NULL), ""):
        owner = f" of {vms[0]}" if vms else ""
        is_whole_vm = bool(vms) and cause == "http/get_export"
        return _phrase(
            kind, f"{vms[0]} (disk {disk})" if is_whole_vm else f"the disk {disk}{owner}"
        )
    return _phrase(kind, f"the SR {event.sr} on {event.host}")


def _backup_phrase(event: ev.BackupJobAccepted, vms: Sequence[str]) -> Phrase:
    if event.action is BackupAction.RUN and not event.vms:
        # The job selects the schedule's VMs later, and there may be none.
        return Phrase("run", "ran", f"the backup schedule {event.schedule}".rstrip())
    verb, past, template = _BACKUP_PHRASES[event.action]
    if event.is_repeated:
        verb, past, template = "confirm", "confirmed", f"that {template} was already {past}"
    is_listed = 0 < len(vms) == len(event.vms) <= VMS_LISTED_MAX
    rest = template.format(
        vms=", ".join(vms) if is_listed else f"{len(event.vms) or 'all'} VMs",
        backup=f"the backup of {truncate(event.restore_point)}"
        if event.restore_point
        else "the latest backup",
        name=f" as {truncate(event.new_name)}" if event.new_name else "",
        path=truncate(event.path, PATH_CHARACTERS_MAX) or "the file systems",
    )
    return Phrase(verb, past, rest)
