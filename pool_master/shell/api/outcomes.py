"""Conversions between call results, errors and the events that finish tasks."""

from collections.abc import Awaitable
from typing import Any

import structlog

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.schema.datamodel import ApiMethod, Decider
from pool_master.core.state.cache import ViewOutdated
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Task
from pool_master.shell.http.calls import Failure, Success
from pool_master.shell.http.streaming import retry_error
from pool_master.shell.http.xmlrpc import value_text
from shared.xenapi.enums import TaskStatus
from shared.xenapi.errors import InternalError, ReportedError, XenApiError
from shared.xenapi.refs import TaskRef

log = structlog.get_logger(__name__)


def task_failed_event(task: TaskRef, error: XenApiError) -> ev.TaskFailed:
    """Return the event that fails a task with this error."""
    return ev.TaskFailed(task=task, error_info=tuple(error.description))


def outcome_decision(outcome: Success | Failure) -> Decider:
    """Return a decision function that finishes the call's task with a fixed outcome.

    For a `Failure`, the function raises the error, which `task_decision` records in the task.
    """

    def decide(_pool: Pool, _request: Any, context: Context) -> list[ev.Event]:
        if isinstance(outcome, Failure):
            raise ReportedError(*outcome.description)
        return [ev.TaskSucceeded(task=context.task, result=value_text(outcome.value))]

    return decide


def has_succeeded(task: Task) -> bool:
    """Return whether the task has succeeded; False while it is pending.

    Raises:
        ReportedError: the task has failed or was cancelled.
    """
    if task.status in {TaskStatus.FAILURE, TaskStatus.CANCELLED}:
        raise ReportedError(*task.error_info)
    return task.status is TaskStatus.SUCCESS


def result_of(api_method: ApiMethod, request: Any, context: Context, pool: Pool) -> Any:
    """Compute a successful command's return value from `pool`; None if the method has none."""
    return None if api_method.result is None else api_method.result(pool, request, context)


async def outcome_of(method: str, call: Awaitable[Any]) -> Success | Failure:
    """Await a call, and return its result as a `Success` or its error as a `Failure`.

    An unexpected exception is logged and returned as INTERNAL_ERROR.
    """
    try:
        return Success(await call)
    except XenApiError as error:
        return Failure(error.description)
    except ViewOutdated as error:
        return Failure(retry_error(error).description)
    except Exception as error:  # A bug in vmpool. The details go to the service log only.
        log.exception("api.internal_error", method=method)
        return Failure(InternalError(f"{method}: {type(error).__name__}").description)
