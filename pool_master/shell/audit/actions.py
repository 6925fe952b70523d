"""Groups events into actions, and gives each event its category and the VMs that it concerns.

An action is one thing that an actor did, such as a restore. It starts with one event, and is
identified by that event's sequence number. The events of the hosts and job workers that carry it
out are its steps, and the end of its task is its result.

An event is classified from its command's events and the catalog as of that command. Classifying a
command again, at any later time, therefore gives the same answer.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from pool_master.core.apply.operation_task import AcceptanceEvent
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.access_events import DataRead
from pool_master.core.log.network_events import VifCreated
from pool_master.core.state.arguments import Clone, Outgoing
from pool_master.core.state.protection.backup import BackupAction
from pool_master.core.state.storage import StorageTask
from pool_master.core.vm.installation.request import INSTALL
from pool_master.shell.audit.catalog import Catalog, SettingEvent, shortened
from pool_master.shell.audit.categories import COPYING_METHODS, Category, Part, category_of
from pool_master.shell.audit.headlines import MAIN_EVENTS
from pool_master.shell.audit.phrases import (
    Phrase,
    is_inspection,
    phrase_of,
    plain_phrase,
    request_phrase,
)
from pool_master.shell.audit.routine import is_routine
from pool_master.shell.log.event_descriptions import BOOKKEEPING_EVENTS
from shared.xenapi.methods import APPLY_CHANGES
from shared.xenapi.refs import NULL

# The time within which a session's next calls can continue its action. For example, a client
# creates a VM, its disk and its NIC with separate calls.
CONTINUATION_US: Final = 60_000_000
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


class Action(Struct, frozen=True, array_like=True, gc=False):
    """An action: the sequence number of the event that started it, and that event's actor.

    Attributes:
        awaits_vm: an installation has begun with a disk. The creation of its VM is its result.
    """

    start: int
    initiator: str
    address: str
    is_routine: bool = False
    awaits_vm: bool = False


class TaskEntry(Struct, frozen=True, array_like=True, gc=False):
    """The catalog's entry for a task.

    Attributes:
        refs: the objects of the request, the main one first.
        action: the action to which the task belongs; None until an operation is accepted.
        is_main: the end of the task is a result of the action, and not only a step.
        is_job_step: a job worker has requested the operation for another actor's job.
    """

    uuid: str
    phrase: Phrase
    category: Category
    refs: tuple[str, ...]
    action: Action | None = None
    is_main: bool = False
    is_job_step: bool = False
    has_failed: bool = False


class _OpenAction(Struct, frozen=True, array_like=True, gc=False):
    """A session's last action that its next calls can continue.

    Attributes:
        event_type: the type of the event that started it.
        subject: the new VM, the removed key, or the task that sends data to the client.
    """

    action: Action
    time_us: int
    event_type: str
    subject: str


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
    continued = _continued_action(main, catalog)
    shared = continued or _shared_action(command, main, catalog)
    return [_classify_event(x, catalog, shared, bool(continued) and x is main) for x in command]


def task_entry(catalog: Catalog, ref: str, sequence: int) -> TaskEntry | None:
    """Return the entry of a task as it was after the event `sequence`, or None."""
    return None if ref == NULL else catalog.get(f"task/{ref}", sequence, TaskEntry)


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


def _new_action(recorded: ev.RecordedEvent) -> Action:
    return Action(
        recorded.sequence, recorded.actor.label, recorded.actor.address, is_routine(recorded)
    )


def _shared_action(
    command: Sequence[ev.RecordedEvent], main: ev.RecordedEvent, catalog: Catalog
) -> Action | None:
    """Return the action of all events of a command; None if each is an action of its own."""
    actor, before = main.actor, command[0].sequence - 1
    if actor.job and (job := catalog.get(f"job/{actor.job}", before, Action)):
        return job
    if actor.is_client and (installation := _installation_action(command, main, catalog)):
        return installation
    if actor.is_client:
        # Each changed setting gets its own line, so that no value is hidden.
        is_edit = isinstance(main.event, SettingEvent) or main.cause.endswith(_COMBINING_METHODS)
        return None if is_edit else _new_action(main)
    # A host reports on a command for a task, or the leader completes a restore after its shutdown.
    if main.cause.startswith("Command") or isinstance(main.event, ev.VmRestoredInPlace):
        tasks = (task_entry(catalog, getattr(x.event, "task", NULL), before) for x in command)
        return next((task.action for task in tasks if task and task.action), None)
    return None


def _installation_action(
    command: Sequence[ev.RecordedEvent], main: ev.RecordedEvent, catalog: Catalog
) -> Action | None:
    """Return the action of the installation to which a command belongs, if there is one.

    Each command of an installation updates its task, or fills or inspects one of its new disks.
    """
    before = command[0].sequence - 1
    for event in (recorded.event for recorded in command):
        if isinstance(event, ev.TaskUpdated | ev.TaskSucceeded | ev.TaskFailed):
            action = catalog.get(key := f"installation/{event.task}", before, Action)
            if not isinstance(event, ev.TaskUpdated):
                if action:
                    catalog.put(key, main.sequence, None)
                    return action
            elif action or _creates_vm(main) or catalog.get(f"installs/{event.task}", before, bool):
                if action is None:
                    action = replace(_new_action(main), awaits_vm=not _creates_vm(main))
                    catalog.put(key, main.sequence, action)
                for ref in event.parameters or ():
                    catalog.put(f"installation of/{ref}", main.sequence, event.task)
                return action
    return _action_of_transfer(main, catalog)


def _action_of_transfer(main: ev.RecordedEvent, catalog: Catalog) -> Action | None:
    """Return the action of the unfinished installation whose disk this command writes or inspects."""
    event, before = main.event, main.sequence - 1
    if not isinstance(event, sev.StorageOperationAccepted):
        return None
    if event.kind not in {StorageTask.CREATE, StorageTask.IMPORT} and not is_inspection(main):
        return None
    vdi = event.new_disks[0].vdi if event.new_disks else event.vdi
    task = catalog.get(f"installation of/{vdi}", before, str)
    action = catalog.get(f"installation/{task}", before, Action) if task else None
    return action if action and action.initiator == main.actor.label else None


def _creates_vm(recorded: ev.RecordedEvent) -> bool:
    is_clone = isinstance(getattr(recorded.event, "arguments", None), Clone)
    return is_clone or isinstance(recorded.event, ev.VmCreated | ev.MoveAccepted)


def _continued_action(main: ev.RecordedEvent, catalog: Catalog) -> Action | None:
    """Return the session's earlier action if this command continues it, or else None."""
    if not main.actor.session or main.actor.job:
        return None
    event, key = main.event, f"session/{main.actor.session}"
    last = catalog.get(key, main.sequence - 1, _OpenAction)
    if last is not None and _continues(last, main, catalog):
        if last.event_type != "VmCreated":  # Other actions are continued only once.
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
    opened = _OpenAction(_new_action(main), main.time_us, type(event).__name__, subject)
    catalog.put(key, main.sequence, opened)
    return None


def _key_of(event: ev.MapKeySet | ev.MapKeyRemoved) -> str:
    return f"{event.ref}/{event.field}/{shortened(event.key)}"


def _continues(last: _OpenAction, main: ev.RecordedEvent, catalog: Catalog) -> bool:
    """Return whether a command belongs to the action that its session began before."""
    event, sequence = main.event, main.sequence
    if isinstance(event, DataRead):
        # A download is recorded when its first byte is ready, which can take minutes.
        task = task_entry(catalog, last.subject, sequence)
        is_download = task is not None and not task.has_failed and event.method.startswith("http/")
        vms = catalog.vms_of(task.refs, sequence) if task else ()
        return is_download and (event.vm in vms or (event.vm == NULL and not vms))
    if not 0 <= main.time_us - last.time_us <= CONTINUATION_US:
        return False
    match last.event_type, event:
        case "MapKeyRemoved", ev.MapKeySet():  # XenAPI replaces a key with two calls.
            return last.subject == _key_of(event)
        case "VmCreated", sev.StorageOperationAccepted(kind=StorageTask.CREATE):
            return True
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
    category, action = _category(recorded, catalog), shared or _new_action(recorded)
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
            catalog.put(f"task/{ref}", sequence, replace(task, has_failed=True))
    part, previous = Part.START if action.start == sequence else Part.STEP, sequence - 1
    if isinstance(event, ev.TaskSucceeded | ev.TaskFailed) and part is Part.STEP and task:
        # A client's own calls fail visibly, even if they are steps. A job reports its own failure.
        is_own_failure = isinstance(event, ev.TaskFailed) and not task.is_job_step
        part = Part.RESULT if task.is_main or is_own_failure else Part.STEP
    elif isinstance(event, ev.VmCreated) and action.awaits_vm and recorded.actor.is_client:
        part = Part.RESULT
    elif isinstance(event, ev.MapKeySet) and continues:  # It replaces the key that was removed.
        part, previous = Part.RESULT, action.start - 1
    vms = catalog.vms_of(refs, sequence)
    return Classification(action, part, category, refs, vms, task, previous)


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
    uuid = event.uuid if isinstance(event, ev.TaskCreated) else event.task_uuid
    known = ((catalog.find(ref, sequence), ref) for ref in reversed((*refs, *vms)))
    objects = {found.object_class: ref for found, ref in known if found}
    phrase = catalog.defects.attempt(
        event, lambda: request_phrase(recorded, objects) or phrase_of(recorded, refs, vms)
    )
    entry = TaskEntry(uuid, phrase or plain_phrase(recorded, refs), category, refs)
    if isinstance(event, ev.TaskCreated):
        is_access = event.method in COPYING_METHODS
        entry = replace(entry, category=Category.DATA_ACCESS if is_access else Category.CHANGE)
        if event.method and event.name_label.endswith(INSTALL):
            catalog.put(f"installs/{event.task}", sequence, True)
    else:
        parent = task_entry(catalog, getattr(event, "subtask_of", NULL), sequence)
        action = parent.action if parent and parent.action else action
        is_own = action.initiator == recorded.actor.label and parent is None
        is_job_step = bool(recorded.actor.job) and action.start != sequence and not is_own
        is_main = _creates_vm(recorded) if action.awaits_vm else action.start == sequence
        entry = replace(entry, action=action, is_main=is_main, is_job_step=is_job_step)
        if isinstance(event, ev.BackupJobAccepted | ev.EjectionAccepted | ev.ValidationAccepted):
            catalog.put(f"job/{event.task_uuid}", sequence, action)
    catalog.put(f"task/{event.task}", sequence, entry)
    return entry


def _category(recorded: ev.RecordedEvent, catalog: Catalog) -> Category:
    """Return an event's category. Operations that hand out a guest's data are data access."""
    event, is_access = recorded.event, False
    match event:
        case sev.StorageOperationAccepted():
            is_copy = recorded.cause.removeprefix("Async.") in COPYING_METHODS
            is_access = is_copy or (
                event.kind is StorageTask.EXPORT and not is_inspection(recorded)
            )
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
