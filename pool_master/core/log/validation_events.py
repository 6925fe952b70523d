"""Events about the validation of the pool. The rules in events.py apply."""

from datetime import datetime

from pool_master.core.schema.event import Event
from shared.protocol.codec import EPOCH
from shared.xenapi.refs import NULL_HOST, HostRef, PoolRef, TaskRef
from shared.xenapi.validation import Report, Selection


class ValidationAccepted(Event, frozen=True, kw_only=True):
    """A validation was accepted; the leader's machine will run it."""

    task: TaskRef
    task_uuid: str
    name_label: str
    selection: Selection
    time_limit_s: int
    host: HostRef = NULL_HOST


class ValidationAttempted(Event, frozen=True, kw_only=True):
    """A job worker began the validation, for the first time or after an interruption."""

    task: TaskRef


class ValidationCompleted(Event, frozen=True, kw_only=True):
    """A validation has run all its checks. Some of them may have failed."""

    pool: PoolRef
    report: Report


class ValidationCleanupScheduled(Event, frozen=True, kw_only=True):
    """The objects that validations have left will be removed at `due`; EPOCH if none are left.

    `failures` is the number of consecutive cleanups that have left an object.
    """

    pool: PoolRef
    due: datetime = EPOCH
    failures: int = 0
