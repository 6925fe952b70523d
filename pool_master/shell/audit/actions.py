"""Groups events into actions, and gives each event its category and the VMs that it concerns.

An action is one thing that an actor did, such as a restore. It starts with one event, and is
identified by that event's sequence number. The events of the hosts and job workers that carry it
out are its steps, and the end of its task is its result.

An event is classified from its command's events and the catalog as of that command. Classifying a
command again, at any later time, therefore gives the same answer.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from pool_master.core.apply.operation_task import AcceptanceEvent
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.access_events import DataRead
from pool_master.core.log.network_events import VifCreated
from pool_master.core.state.arguments import Outgoing
from pool_master.core.state.protection.backup import BackupAction
from pool_master.core.state.storage import StorageTask
from pool_master.core.vm.installation.request import INSTALL
from pool_master.shell.audit.catalog import Catalog, SettingEvent, shortened
from pool_master.shell.audit.categories import COPYING_METHODS, Category, Part, category_of
from pool_master.shell.audit.copies import copy_action, is_backup_result, working_snapshot_of
from pool_master.shell.audit.headlines import MAIN_EVENTS
from pool_master.shell.audit.installations import (
    creates_vm,
    installation_action,
    name_installation,
    record_import,
)
from pool_master.shell.audit.phrases import (
    Phrase,
    is_inspection,
    phrase_of,
    plain_phrase,
    request_phrase,
)
from pool_master.shell.audit.records import (
    CONTINUATION_US,
    Action,
    OpenAction,
    TaskEntry,
    new_action,
    request_of,
    task_entry,
)
from pool_master.shell.audit.updates import Stage, update_action, update_of
from pool_master.shell.log.event_descriptions import BOOKKEEPING_EVENTS, actor_name, truncate
from shared.xenapi.methods import APPLY_CHANGES
from shared.xenapi.refs import NULL

ERROR_PARAMETERS_MAX: Final = 8
_VM_EXPORT: Final = "http/get_export"
_COMBINING_METHODS: Final = (APPLY_CHANGES, "subject.create_user")
_READING_JOBS: Final = frozenset(BackupAction) - {
    BackupAction.PIN,
    BackupAction.UNPIN,
    BackupAction.DELETE,
    BackupAction.SCRUB,
    BackupAction.CHECK,
    BackupAction.SCAN,
    BackupAction.TAKE_OVER,
    BackupAction.POOL,
}


class Classification(NamedTuple):
    """The place of an event in the audit log.

    Attributes:
        refs: the objects that the event concerns, the main one first.
        vms: the VMs that those objects are, or belong to.
        task: the entry of the event's task, if it has one.
        previous: the sequence number after which a changed setting had its old value.
    """

    action: Action
    part: Part
    category: Category
    refs: tuple[str, ...]
    vms: tuple[str, ...]
    task: TaskEntry | None
    previous: int


def classify(command: Sequence[ev.RecordedEvent], catalog: Catalog) -> list[Classification]:
    """Classify the consecutive events of one command, and record them in the catalog."""
    for recorded in command:
        catalog.learn(recorded.event, recorded.sequence)
    main = min(command, key=_rank)
    continued = copy_action(main, catalog) or _continued_action(main, catalog)
    shared = continued or _shared_action(command, main, catalog)
    return [_classify_event(x, catalog, shared, bool(continued) and x is main) for x in command]


def _rank(recorded: ev.RecordedEvent) -> int:
    """Return how well an event describes its whole command. The lowest rank is the best."""
    if type(recorded.event).__name__ == MAIN_EVENTS.get(recorded.cause.removeprefix("Async.")):
        return -2
    if isinstance(recorded.event, ev.VmRestoredInPlace):
        return -2
    if isinstance(recorded.event, AcceptanceEvent):
        # The requested operation outranks one that prepares it, such as the power-off of a revert.
        label = getattr(recorded.event, "name_label", "").removeprefix("Async.")
        return -1 if label == recorded.cause.removeprefix("Async.") else 0
    if isinstance(recorded.event, ev.VmCreated | ev.VmDestroyed | ev.HostForgotten):
        return 1
    name = type(recorded.event).__name__
    return 4 if name in BOOKKEEPING_EVENTS else 3 if category_of(name) is Category.SYSTEM else 2


def _shared_action(
    command: Sequence[ev.RecordedEvent], main: ev.RecordedEvent, catalog: Catalog
) -> Action | None:
    """Return the action of all events of a command; None if each is an action of its own."""
    actor, before = main.actor, command[0].sequence - 1
    if run := update_action(command, catalog):
        return run
    if actor.job and (job := catalog.get(f"job/{actor.job}", before, Action)):
        return job
    if actor.is_client and (installation := installation_action(command, main, catalog)):
        return installation
    if actor.is_client:
        is_edit = isinstance(main.event, SettingEvent) or main.cause.endswith(_COMBINING_METHODS)
        return replace(new_action(main), is_edit=is_edit)
    # A host reports on a command for a task, or the leader completes a restore after its shutdown.
    if main.cause.startswith("Command") or isinstance(main.event, ev.VmRestoredInPlace):
        tasks = (task_entry(catalog, getattr(x.event, "task", NULL), before) for x in command)
        return next((task.action for task in tasks if task and task.action), None)
    return None


def _continued_action(main: ev.RecordedEvent, catalog: Catalog) -> Action | None:
    """Return the session's earlier action if this command continues it, or else None."""
    if not main.actor.session or main.actor.job:
        return None
    event, key = main.event, f"session/{main.actor.session}"
    last = catalog.get(key, main.sequence - 1, OpenAction)
    if last is not None and _continues(last, main, catalog):
        # Other actions are continued only once, apart from the disks of an export.
        if last.event_type != "VmCreated" and not isinstance(event, AcceptanceEvent):
            catalog.put(key, main.sequence, None)
        return last.action
    subject: str
    match event:
        case ev.VmCreated():
            subject = event.vm
        case ev.MapKeyRemoved():
            subject = _key_of(event)
        case (
            sev.StorageOperationAccepted(kind=StorageTask.EXPORT)
            | ev.BackupJobAccepted(action=BackupAction.LIST | BackupAction.DOWNLOAD)
        ):
            subject = event.task
        case _:
            return None
    opened = OpenAction(new_action(main), main.time_us, type(event).__name__, subject)
    catalog.put(key, main.sequence, opened)
    return None


def _key_of(event: ev.MapKeySet | ev.MapKeyRemoved) -> str:
    return f"{event.ref}/{event.field}/{shortened(event.key)}"


def _continues(last: OpenAction, main: ev.RecordedEvent, catalog: Catalog) -> bool:  # noqa: PLR0911 - one return per case
    """Return whether a command belongs to the action that its session began before."""
    event, sequence = main.event, main.sequence
    task = task_entry(catalog, last.subject, sequence)
    vms = catalog.vms_of(task.refs, sequence) if task else ()
    if isinstance(event, DataRead):
        # A download is recorded when its first byte is ready, which can take minutes.
        is_download = task is not None and not task.has_failed and event.method.startswith("http/")
        return is_download and (event.vm in vms or (event.vm == NULL and not vms))
    if not 0 <= main.time_us - last.time_us <= CONTINUATION_US:
        return False
    match last.event_type, event:
        case "MapKeyRemoved", ev.MapKeySet():  # XenAPI replaces a key with two calls.
            return last.subject == _key_of(event)
        case "VmCreated", sev.StorageOperationAccepted(kind=StorageTask.CREATE):
            new = (f"installation of/{disk.vdi}" for disk in event.new_disks)
            is_import = any(catalog.get(key, sequence, str) for key in new)
            return not (is_import or main.cause.endswith(INSTALL))
        case "StorageOperationAccepted", sev.StorageOperationAccepted(kind=StorageTask.EXPORT):
            is_same_vm = bool(vms) and vms[0] in catalog.vms_of([event.vdi], sequence)
            return main.cause == _VM_EXPORT and is_same_vm
        case "VmCreated", sev.VbdCreated() | VifCreated():
            is_access = _category(main, catalog) is Category.DATA_ACCESS
            return last.subject == event.config.VM and not is_access
        case _:
            return False


def _classify_event(
    recorded: ev.RecordedEvent, catalog: Catalog, shared: Action | None, continues: bool
) -> Classification:
    """Classify one event of a command whose action is `shared`, which it perhaps `continues`."""
    event, sequence = recorded.event, recorded.sequence
    ref = getattr(event, "task", NULL)
    task = task_entry(catalog, ref, sequence - 1)
    refs = tuple(catalog.refs_in(event, sequence))
    category, action = _category(recorded, catalog), shared or new_action(recorded)
    if isinstance(event, AcceptanceEvent | ev.TaskCreated):
        task = _record_task(recorded, catalog, action, category, refs)
        action = task.action or action
    elif task is not None:
        refs = refs or task.refs
        if task.action and not isinstance(event, ev.CancelRequested):
            action = task.action
        if isinstance(event, ev.TaskSucceeded | ev.TaskFailed):
            category = task.category
        if isinstance(event, ev.TaskFailed):
            error_info = tuple(shortened(event.error_info[:ERROR_PARAMETERS_MAX]))
            catalog.put(
                f"task/{ref}", sequence, replace(task, has_failed=True, error_info=error_info)
            )
    record_import(recorded, catalog)
    if isinstance(event, ev.VmCreated):
        name_installation(event.vm, action, catalog, sequence)
    is_change = action.is_edit and action is shared and _is_change(recorded, category, action)
    part, previous = (
        Part.START if action.start == sequence or is_change else Part.STEP,
        sequence - 1,
    )
    if isinstance(event, ev.TaskSucceeded | ev.TaskFailed) and part is Part.STEP and task:
        # A client's own calls fail visibly, even if they are steps. A job reports its own failure.
        is_own_failure = isinstance(event, ev.TaskFailed) and not task.is_job_step
        part = Part.RESULT if task.is_main or is_own_failure else Part.STEP
    elif _is_result_without_task(recorded, action):
        part = Part.RESULT
    elif isinstance(event, ev.MapKeySet) and continues:  # It replaces the key that was removed.
        part, previous = Part.RESULT, action.start - 1
    vms = catalog.vms_of(refs, sequence)
    return Classification(action, part, category, refs, vms, task, previous)


def _is_result_without_task(recorded: ev.RecordedEvent, action: Action) -> bool:
    """Return whether an event completes an installation, a user's backup or an update."""
    event = recorded.event
    if update := update_of(recorded):
        return update.stage is Stage.RESULT and action.start != recorded.sequence
    is_new_vm = isinstance(event, ev.VmCreated) and action.awaits_vm and recorded.actor.is_client
    return is_new_vm or bool(action.copy and is_backup_result(event))


def _is_change(recorded: ev.RecordedEvent, category: Category, action: Action) -> bool:
    """Return whether an event of an edit is one of the changes that its user has asked for."""
    is_task = isinstance(recorded.event, ev.TaskSucceeded | ev.TaskFailed | ev.TaskCreated)
    is_own = recorded.actor.label == action.initiator and not recorded.actor.job
    return is_own and not is_task and category is not Category.SYSTEM


def _record_task(
    recorded: ev.RecordedEvent,
    catalog: Catalog,
    action: Action,
    category: Category,
    refs: tuple[str, ...],
) -> TaskEntry:
    """Store and return the entry of the task that an event creates, or starts an operation under."""
    event, sequence = recorded.event, recorded.sequence
    assert isinstance(event, AcceptanceEvent | ev.TaskCreated)
    vms = catalog.vms_of(refs, sequence)
    if action.copy and vms and recorded.cause == _VM_EXPORT:
        vms = (catalog.owner_of(vms[0], sequence),)  # The working snapshot stands for its VM.
        refs = (*vms, *refs)
    entry = TaskEntry(
        event.uuid if isinstance(event, ev.TaskCreated) else event.task_uuid,
        _task_phrase(recorded, catalog, refs, vms),
        category,
        refs,
        sequence=sequence,
        created_in=action.start,
        is_private=isinstance(event, ev.TaskCreated | ev.BackupJobAccepted),
    )
    if isinstance(event, ev.TaskCreated):
        is_access = event.method in COPYING_METHODS
        entry = replace(entry, category=Category.DATA_ACCESS if is_access else Category.CHANGE)
        entry = replace(entry, label="" if event.method else truncate(event.name_label))
        if event.method and event.name_label.endswith(INSTALL):
            catalog.put(f"installs/{event.task}", sequence, True)
    else:
        parent = task_entry(catalog, getattr(event, "subtask_of", NULL), sequence)
        action = parent.action if parent and parent.action else action
        is_own = action.initiator == recorded.actor.label and parent is None
        is_job_step = bool(recorded.actor.job) and action.start != sequence and not is_own
        is_main = _is_main(recorded, action, is_own=is_own)
        entry = replace(entry, action=action, is_main=is_main, is_job_step=is_job_step)
        if isinstance(event, ev.BackupJobAccepted | ev.EjectionAccepted | ev.ValidationAccepted):
            catalog.put(f"job/{event.task_uuid}", sequence, action)
    # The task of an `Async.` call is created just before the event that starts its action.
    is_first = (
        action.start >= sequence if isinstance(event, ev.TaskCreated) else action.start == sequence
    )
    if is_first and not (
        action.copy or action.awaits_vm or request_of(catalog, action.start, sequence)
    ):
        catalog.put(f"request/{action.start}", sequence, event.task)
    entry = replace(entry, requester=_requester(action, recorded, catalog))
    catalog.put(f"task/{event.task}", sequence, entry)
    return entry


def _task_phrase(
    recorded: ev.RecordedEvent, catalog: Catalog, refs: Sequence[str], vms: Sequence[str]
) -> Phrase:
    known = ((catalog.find(ref, recorded.sequence), ref) for ref in reversed((*refs, *vms)))
    objects = {found.object_class: ref for found, ref in known if found}
    phrase = catalog.defects.attempt(
        recorded.event, lambda: request_phrase(recorded, objects) or phrase_of(recorded, refs, vms)
    )
    return phrase or plain_phrase(recorded, refs)


def _is_main(recorded: ev.RecordedEvent, action: Action, *, is_own: bool) -> bool:
    """Return whether the end of the operation that an event accepts is a result of its action."""
    if action.awaits_vm:
        return creates_vm(recorded)
    if is_own and recorded.cause == _VM_EXPORT:
        return True
    return not action.copy and (action.start == recorded.sequence or (action.is_edit and is_own))


def _requester(action: Action, recorded: ev.RecordedEvent, catalog: Catalog) -> str:
    def host_name(uuid: str) -> str:
        known = catalog.find(catalog.ref_of(uuid, recorded.sequence, "host"), recorded.sequence)
        return known.name if known else uuid

    return actor_name(action.initiator, host_name)


def _category(recorded: ev.RecordedEvent, catalog: Catalog) -> Category:
    """Return an event's category. Operations that hand out a guest's data are data access."""
    event, is_access = recorded.event, False
    match event:
        case sev.StorageOperationAccepted():
            is_copy = recorded.cause.removeprefix("Async.") in COPYING_METHODS
            is_export = event.kind is StorageTask.EXPORT and not is_inspection(recorded)
            is_access = is_copy or is_export or working_snapshot_of(recorded) is not None
        case ev.MoveAccepted():
            is_access = recorded.cause.removeprefix("Async.") in COPYING_METHODS
        case ev.BackupJobAccepted():
            is_access = event.action in _READING_JOBS
        case ev.OperationAccepted(arguments=Outgoing(is_check=False)):
            is_access = True
        case sev.VbdCreated() if recorded.cause.endswith(("VBD.create", APPLY_CHANGES)):
            # The VM gets a disk with the data of another VM.
            owners = catalog.vms_of([event.config.VDI], recorded.sequence - 1)
            is_access = bool(owners) and event.config.VM not in owners
    return Category.DATA_ACCESS if is_access else category_of(type(event).__name__)
