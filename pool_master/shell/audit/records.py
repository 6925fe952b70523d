"""The catalog's entries for actions and tasks, which actions.py and its rules store and read."""

from typing import Final

from msgspec import Struct

from pool_master.core.log import events as ev
from pool_master.shell.audit.catalog import Catalog
from pool_master.shell.audit.categories import Category
from pool_master.shell.audit.phrases import (
    Phrase,
)
from pool_master.shell.audit.routine import is_replication, is_routine
from shared.xenapi.refs import NULL

# The time within which a session's next calls can continue its action. For example, a client
# creates a VM, its disk and its NIC with separate calls.
CONTINUATION_US: Final = 60_000_000


class Action(Struct, frozen=True, array_like=True, gc=False):
    """An action: the sequence number of the event that started it, and that event's actor.

    Attributes:
        awaits_vm: an installation has begun with a disk. The creation of its VM is its result.
        is_edit: each change of the first command starts the action, so that no value is hidden.
        copy: the `SnapshotPurpose` of a backup or an export by a user's own program (copies.py).
        is_replication: the action is one step of a VM's replication to another host.
    """

    start: int
    initiator: str
    address: str
    is_routine: bool = False
    awaits_vm: bool = False
    is_edit: bool = False
    copy: str = ""
    is_replication: bool = False


class TaskEntry(Struct, frozen=True, array_like=True, gc=False):
    """The catalog's entry for a task.

    Attributes:
        refs: the objects of the request, the main one first.
        action: the action to which the task belongs; None until an operation is accepted.
        is_main: the end of the task is a result of the action, and not only a step.
        is_job_step: a job worker has requested the operation for another actor's job.
        sequence: the event that has created the task, or accepted its operation.
        created_in: the start of the action whose command has created the task.
        requester: the user who started that action, or else the name of its host or master.
        label: the name that a client has given to a task without an operation.
        is_private: only the user who asked for it may see the task within a scope.
    """

    uuid: str
    phrase: Phrase
    category: Category
    refs: tuple[str, ...]
    action: Action | None = None
    is_main: bool = False
    is_job_step: bool = False
    has_failed: bool = False
    error_info: tuple[str, ...] = ()
    sequence: int = 0
    created_in: int = 0
    requester: str = ""
    label: str = ""
    is_private: bool = False


class OpenAction(Struct, frozen=True, array_like=True, gc=False):
    """A session's last action that its next calls can continue.

    Attributes:
        event_type: the type of the event that started it.
        subject: the new VM, the removed key, or the task that sends data to the client.
    """

    action: Action
    time_us: int
    event_type: str
    subject: str


def task_entry(catalog: Catalog, ref: str, sequence: int) -> TaskEntry | None:
    """Return the entry of a task as it was after the event `sequence`, or None."""
    return None if ref == NULL else catalog.get(f"task/{ref}", sequence, TaskEntry)


def request_of(catalog: Catalog, start: int, sequence: int) -> str | None:
    """Return the task of the request that is the action `start`, if it has one."""
    return catalog.get(f"request/{start}", sequence, str)


def new_action(recorded: ev.RecordedEvent) -> Action:
    """Return the action that an event starts."""
    return Action(
        recorded.sequence,
        recorded.actor.label,
        recorded.actor.address,
        is_routine(recorded),
        is_replication=is_replication(recorded),
    )
