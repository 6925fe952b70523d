"""Recognizes the calls with which the leader installs or imports a VM for a user, as one action."""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.state.arguments import Clone
from pool_master.core.state.storage import StorageTask
from pool_master.shell.audit.catalog import Catalog
from pool_master.shell.audit.phrases import (
    Phrase,
    is_inspection,
)
from pool_master.shell.audit.records import (
    Action,
    new_action,
    request_of,
    task_entry,
)
from shared.xenapi.refs import NULL

_VM_IMPORT: Final = "http/put_import"


def installation_action(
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
            elif action or creates_vm(main) or _is_installing(event.task, main, catalog):
                if action is None:
                    action = replace(new_action(main), awaits_vm=not creates_vm(main))
                    catalog.put(key, main.sequence, action)
                    catalog.put(f"request/{action.start}", main.sequence, event.task)
                for ref in event.parameters or ():
                    catalog.put(f"installation of/{ref}", main.sequence, event.task)
                return action
    return _action_of_transfer(main, catalog)


def _is_installing(task: str, main: ev.RecordedEvent, catalog: Catalog) -> bool:
    is_import = catalog.get(f"importer/{task}", main.sequence, str) is not None
    return bool(catalog.get(f"installs/{task}", main.sequence - 1, bool)) and not is_import


def _action_of_transfer(main: ev.RecordedEvent, catalog: Catalog) -> Action | None:
    """Return the action of the unfinished installation or import whose object this command makes.

    An import's task lists its new objects in advance. Its action begins with the first of them.
    """
    event, before = main.event, main.sequence - 1
    if isinstance(event, ev.VmCreated):
        ref: str = event.vm
    elif isinstance(event, sev.StorageOperationAccepted) and (
        event.kind in {StorageTask.CREATE, StorageTask.IMPORT} or is_inspection(main)
    ):
        ref = event.new_disks[0].vdi if event.new_disks else event.vdi
    else:
        return None
    task = catalog.get(f"installation of/{ref}", before, str)
    action = catalog.get(f"installation/{task}", before, Action) if task else None
    if action is None and catalog.get(f"importer/{task}", before, str) == main.actor.label:
        action = replace(new_action(main), awaits_vm=not creates_vm(main))
        catalog.put(f"importer/{task}", main.sequence, None)
        catalog.put(f"installation/{task}", main.sequence, action)
        catalog.put(f"request/{action.start}", main.sequence, task)
    return action if action and action.initiator == main.actor.label else None


def record_import(recorded: ev.RecordedEvent, catalog: Catalog) -> None:
    """Remember the new objects of an import of VMs, if the event begins one."""
    event, sequence = recorded.event, recorded.sequence
    if recorded.cause != _VM_IMPORT or not isinstance(event, ev.TaskCreated | ev.TaskUpdated):
        return
    if event.method and (task := task_entry(catalog, event.task, sequence)):
        phrase = Phrase("import", "imported", "VMs")
        catalog.put(f"task/{event.task}", sequence, replace(task, phrase=phrase))
        catalog.put(f"importer/{event.task}", sequence, recorded.actor.label)
        catalog.put(f"installs/{event.task}", sequence, True)
        for ref in event.parameters or ():
            catalog.put(f"installation of/{ref}", sequence, event.task)


def creates_vm(recorded: ev.RecordedEvent) -> bool:
    """Return whether an event creates a VM, or accepts an operation that will."""
    is_clone = isinstance(getattr(recorded.event, "arguments", None), Clone)
    return is_clone or isinstance(recorded.event, ev.VmCreated | ev.MoveAccepted)


def name_installation(vm: str, action: Action, catalog: Catalog, sequence: int) -> None:
    """Add a new VM to the task of its installation, whose request does not name it."""
    ref = request_of(catalog, action.start, sequence) or NULL
    if catalog.get(f"installs/{ref}", sequence, bool) and (
        task := task_entry(catalog, ref, sequence)
    ):
        named = replace(
            task,
            phrase=replace(task.phrase, rest=catalog.owner_of(vm, sequence)),
            refs=(vm,),
            label="",
        )
        catalog.put(f"task/{ref}", sequence, named)
