"""Records the disclosures and denials of API calls and HTTP requests in the event log (ADR 85).

Each API method and route declares what is recorded for it (`Audit`). Guest data, secrets and host
logs are handed out only after their event is in the log. Denials and reads of the audit log are
counted (audit_counts.py), and do not depend on a working log.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from pool_master.core.api.access_audit import access_events, denial_of, target_of_call
from pool_master.core.api.session import Session
from pool_master.core.log.access_events import AuditLogRead
from pool_master.core.log.events import RecordedEvent, TaskFailed
from pool_master.core.rules.rights import pool_wide_role
from pool_master.core.schema.datamodel import Audit
from pool_master.shell.api.caller import Caller, actor_of
from pool_master.shell.log.writer import Writer
from pool_master.shell.sessions.audit_counts import AuditCounts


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
        hides_objects = bool(session.grants) and pool_wide_role(session.grants) is None
        if denial := denial_of(
            writer.pool, error, method=method, target=target, hides_objects=hides_objects
        ):
            event, target = denial
            self._counts.record(writer, event, actor_of(session), cause=method, target=target)

    def record_failed_task(
        self, caller: Caller, writer: Writer, recorded: Sequence[RecordedEvent]
    ) -> None:
        """Count the denial of an `Async.` call, if its events end with the failure of its task."""
        if recorded and isinstance(failure := recorded[-1].event, TaskFailed):
            target = target_of_call(caller.api_method, caller.values)
            self.record_failure(
                caller.session, writer, failure.error_info, method=caller.method, target=target
            )


async def _record_call(caller: Caller, writer: Writer, *, name: str = "") -> None:
    audit, target = caller.api_method.audit, target_of_call(caller.api_method, caller.values)
    await writer.submit(
        caller.proposal(
            lambda pool: access_events(pool, audit, method=caller.method, target=target, name=name)
        )
    )
