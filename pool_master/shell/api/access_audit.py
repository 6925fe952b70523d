"""Records the disclosures and denials of API calls and HTTP requests in the event log.

Each API method and route declares what is recorded for it (`Audit`). Guest data, secrets and host
logs are handed out only after their event is in the log. Denials and reads of the audit log are
counted (audit_counts.py), and do not depend on a working log.

The response to a denied request does not wait for its event, and a read of the audit log waits for
its event for at most a second. However, the scope and the blocked operations of a change are
checked in order with the other changes, so that response waits while the event log is stalled. If
the stall lasts, the leader steps down.

See docs/design/monitoring.md#disclosures-and-denials.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from pool_master.core.api.accounts.session import Session, actor_of
from pool_master.core.api.guards.access_audit import access_events, denial_of, target_of_call
from pool_master.core.log.access_events import AccessDenied, AuditLogRead
from pool_master.core.log.events import Event, RecordedEvent, TaskCreated, TaskFailed
from pool_master.core.rules.access.rights import pool_wide_role
from pool_master.core.schema.datamodel import Audit
from pool_master.core.state.pool import Pool
from pool_master.core.state.with_changes import with_changes
from pool_master.shell.api.caller import Caller
from pool_master.shell.log.writer import Writer
from pool_master.shell.sessions.audit_counts import AuditCounts
from shared.xenapi.errors import ReportedError

# How often per hour the same denial creates a failed task, which takes two events.
DENIED_TASKS_MAX: Final = 5


class AccessAudit:
    """Writes the events for the requests of sessions."""

    def __init__(self, counts: AuditCounts) -> None:
        self._counts = counts

    async def execute(
        self, caller: Caller, writer: Writer, handler: Callable[[], Awaitable[Any]]
    ) -> Any:
        """Run the handler of a call of kind SHELL, record what the method declares, and return.

        An action is recorded before it runs, and a disclosure before its result is returned.

        Raises:
            XenApiError: the handler fails, or the event cannot be written.
        """
        audit = caller.api_method.audit
        if audit in {Audit.NOTHING, Audit.OWN_EVENT}:
            return await handler()
        if audit is Audit.AUDIT_LOG:
            await self.record_log_read(caller.session, writer, method=caller.method)
            return await handler()
        if audit is Audit.ACTION:
            await _record_call(caller, writer)
            return await handler()
        result = await handler()
        # Only the name of existing credentials is certain not to be a mistyped secret.
        is_named = result and [x.name for x in caller.api_method.parameters] == ["name"]
        await _record_call(caller, writer, name=caller.object_ref if is_named else "")
        return result

    async def record_log_read(self, session: Session, writer: Writer, *, method: str) -> None:
        """Count a read of the audit log. Waits briefly for the event, so that the read shows it."""
        if self._counts.record(
            writer, AuditLogRead(method=method), actor_of(session), cause=method
        ):
            await self._counts.wait_until_written()

    def record_failure(
        self, session: Session, writer: Writer, error: Sequence[str], *, method: str, target: str
    ) -> None:
        """Count a failed request if it was denied. This never waits and never fails.

        Args:
            error: the XenAPI error code, followed by its parameters.
            target: the reference or UUID that the request names, or "".
        """
        if denial := _denial_for(session, writer.pool, error, method=method, target=target):
            event, target = denial
            self._counts.record(writer, event, actor_of(session), cause=method, target=target)

    def limit_denied_task(self, caller: Caller, pool: Pool, events: list[Event]) -> list[Event]:
        """Return the first events of an `Async.` call, which may have been denied.

        The task of a denied call stores only the object, instead of the call's arguments.

        Raises:
            ReportedError: the denial has been repeated too often to get another task.
        """
        match events:
            case [TaskCreated() as created, TaskFailed(error_info=error) as failed]:
                target = target_of_call(caller.api_method, caller.values)
                denial = _denial_for(
                    caller.session, pool, error, method=caller.method, target=target
                )
                if denial is None:
                    return events
                event, target = denial
                if self._counts.total_of(event, caller.actor, target=target) >= DENIED_TASKS_MAX:
                    raise ReportedError(*error)
                return [with_changes(created, parameters=(event.ref,)), failed]
            case _:
                return events

    def record_failed_task(
        self, caller: Caller, writer: Writer, recorded: Sequence[RecordedEvent]
    ) -> None:
        """Count the denial of an `Async.` call, if its events end with the failure of its task."""
        if recorded and isinstance(failure := recorded[-1].event, TaskFailed):
            target = target_of_call(caller.api_method, caller.values)
            self.record_failure(
                caller.session, writer, failure.error_info, method=caller.method, target=target
            )


def _denial_for(
    session: Session, pool: Pool, error: Sequence[str], *, method: str, target: str
) -> tuple[AccessDenied, str] | None:
    hides_objects = bool(session.grants) and pool_wide_role(session.grants) is None
    return denial_of(pool, error, method=method, target=target, hides_objects=hides_objects)


async def _record_call(caller: Caller, writer: Writer, *, name: str = "") -> None:
    audit, target = caller.api_method.audit, target_of_call(caller.api_method, caller.values)
    await writer.submit(
        caller.proposal(
            lambda pool: access_events(pool, audit, method=caller.method, target=target, name=name)
        )
    )
