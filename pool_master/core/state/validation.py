"""The records of the validation that is in progress, and of the last result."""

from datetime import datetime
from typing import ClassVar, Final

from msgspec import Struct

from shared.protocol.codec import EPOCH
from shared.xenapi.refs import NULL_HOST, HostRef, TaskRef
from shared.xenapi.validation import Report, Selection


class Validation(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, tag=True):
    """A validation, while it is in progress.

    Attributes:
        accepted_at: the time from which its time limits are measured.
        time_limit_s: the time after which it fails, including all attempts.
        attempts: the number of job workers that have begun it, under any leader.
    """

    # Null, so that the failure of a host does not end the operation.
    host: ClassVar[HostRef] = NULL_HOST
    task: TaskRef
    selection: Selection
    accepted_at: datetime
    time_limit_s: int
    attempts: int = 0
    is_cancelling: bool = False


class ValidationState(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The last report, and the cleanup that the last validation still needs.

    Attributes:
        job: the ID of the last validation's job, which is also the UUID of its task.
        cleanup_due: when the objects that validations have left are removed; EPOCH if none are left.
        cleanup_failures: the number of consecutive cleanups that have left an object.
    """

    report: Report | None = None
    job: str = ""
    cleanup_due: datetime = EPOCH
    cleanup_failures: int = 0


# The encoder omits a default only if it is this very object.
NO_VALIDATION: Final = ValidationState()
