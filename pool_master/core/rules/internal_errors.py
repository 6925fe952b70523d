"""Confines an internal error to the VM, host or operation that triggered it.

An unexpected exception in a decision follows from the event log, so it would crash every subsequent
leader too. Code that decides about many objects therefore wraps each of them in `contain_errors`.
The failing object is skipped or failed, a single alert reports it, and the decisions about all
other objects continue.

Safety: only decisions are wrapped. Applying events is not, because a leader must never continue
with a state that may be wrong (I4).
"""

from collections.abc import Callable, Iterable
from traceback import walk_tb
from typing import Final, NamedTuple, Protocol

from pool_master.core.log.events import Event, TaskFailed
from pool_master.core.rules.alerts import ALERTS_BY_NAME
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.pool import HostOperationRecord, Pool
from pool_master.core.state.vm import Vm
from shared.alerts import catalog
from shared.xenapi.enums import MessageClass
from shared.xenapi.errors import InternalError
from shared.xenapi.refs import TaskRef

# Limits the number of these alerts when everything fails.
ALERTS_MAX: Final = 50
# The lengths are limited because hosts supply some of the names.
NAME_CHARACTERS_MAX: Final = 200
TEXT_CHARACTERS_MAX: Final = 500
FRAMES_SHOWN: Final = 3


class VmStep(NamedTuple):
    """A step that concerns one VM, with its name for users, such as "restart of web"."""

    name: str
    vm_uuid: str

    def __str__(self) -> str:
        return self.name


Subject = str | VmStep


class Draft(Protocol):
    """The part of `Draft` in apply/transaction.py that this package needs but cannot import."""

    pool: Pool

    def add(self, *events: Event) -> None:
        """Add events to the decision, and apply them."""


def contain_errors(
    pool: Pool,
    subject: Subject,
    decide: Callable[[], Iterable[Event] | None],
    fallback: Callable[[], Iterable[Event]] = tuple,
) -> list[Event]:
    """Return the events of `decide`, or the fallback events and an alert if it raises an exception.

    Args:
        subject: names the step in the alert. Each subject, and each VM, has at most one alert.
        decide: returns the events; None means no events.
        fallback: returns the events to use after an exception; by default, none.
    """
    try:
        return list(decide() or ())
    except Exception as error:  # noqa: BLE001 - one object must not keep the others from being decided
        return [*fallback(), *internal_error_alert(pool, subject, describe_exception(error))]


def isolate[Result](
    draft: Draft, subject: Subject, step: Callable[[], Result], fallback: Result
) -> Result:
    """Return the result of `step`, or add an alert to the draft and return `fallback` if it raises.

    `subject` is the same as for `contain_errors`. Events that `step` added to the draft before it
    failed remain.
    """
    try:
        return step()
    except Exception as error:  # noqa: BLE001 - as in contain_errors
        draft.add(*internal_error_alert(draft.pool, subject, describe_exception(error)))
        return fallback


def fail_with_internal_error(task: TaskRef, subject: Subject) -> list[Event]:
    """Return the event that fails a task with INTERNAL_ERROR; `subject` is the error's parameter."""
    return [TaskFailed(task=task, error_info=(InternalError.code, str(subject)))]


def operation_label(pool: Pool, operation: HostOperationRecord) -> Subject:
    """Return a label for an operation from its task's name and its VM, such as "VM.start of web".

    If the task or the VM is missing, the label is the name of the other; "" if both are missing.
    """
    task, vm = pool.tasks.get(operation.task), pool.vms.get(operation.vm)
    if task and vm:
        return step_of_vm(task.name_label, vm)
    return task.name_label if task else vm.config.name_label if vm else ""


def step_of_vm(step: str, vm: Vm) -> VmStep:
    """Return the `subject` argument for a step that concerns one VM, such as "restart of web"."""
    return VmStep(f"{step} of {vm.config.name_label}", vm.uuid)


def has_internal_error(pool: Pool, vm: Vm) -> bool:
    """Return whether an INTERNAL_ERROR alert exists for a step that concerns this VM."""
    return any(x.about == vm.uuid for x in ALERTS_BY_NAME.find(pool, catalog.INTERNAL_ERROR.name))


def internal_error_alert(pool: Pool, subject: Subject, text: str) -> list[Event]:
    """Return the event that raises an alert about an internal error in `subject`.

    The alert's `about` is the UUID of the VM for a `VmStep`, and otherwise the subject. The result
    is empty if such an alert with the same `about` exists, or if ALERTS_MAX of them exist.
    """
    step, text = str(subject)[:NAME_CHARACTERS_MAX], text[:TEXT_CHARACTERS_MAX]
    about = subject.vm_uuid if isinstance(subject, VmStep) else step
    known = [alert.about for alert in ALERTS_BY_NAME.find(pool, catalog.INTERNAL_ERROR.name)]
    if len(known) >= ALERTS_MAX or about in known:
        return []
    identity = f"{catalog.INTERNAL_ERROR}/{pool.sequence}/{about}"
    body = (
        f"{step}: failed because of an internal error in vmpool: {text}. The rest of the pool "
        "keeps working. Please report this bug, and attach the file that `vmpool support-bundle` "
        "writes."
    )
    return [
        new_alert_event(
            identity,
            catalog.INTERNAL_ERROR,
            body,
            cls=MessageClass.POOL,
            obj_uuid=pool.record.uuid,
            about=about,
        )
    ]


def describe_exception(error: BaseException) -> str:
    """Return a one-line description of an exception with its last stack frames, innermost first."""
    frames = [
        f"{frame.f_code.co_filename.rpartition('/')[2]}:{line}"
        for frame, line in walk_tb(error.__traceback__)
    ]
    where = f" (at {', '.join(reversed(frames[-FRAMES_SHOWN:]))})" if frames else ""
    detail = " ".join(error.parameters) if isinstance(error, InternalError) else str(error)
    text = " ".join(f"{type(error).__name__}: {detail}".split())
    return f"{text[: TEXT_CHARACTERS_MAX // 2]}{where}"
