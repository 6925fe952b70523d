"""Authorization and task handling for XenServer's HTTP handlers, such as /export.

A request can name a task in its `task_id` parameter. Clients wait for that task instead of the
response. The task is therefore finished together with the request, unless an operation of the pool
continues under it or this master has stopped leading.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final

from starlette.requests import Request

from pool_master.core.api.accounts.roles import HTTP_PERMISSIONS, HTTP_ROLES
from pool_master.core.api.accounts.session import Session, actor_of
from pool_master.core.api.guards.access_audit import access_events
from pool_master.core.api.guards.scoped_access import assert_granted, authorize_http_request
from pool_master.core.log.events import Event
from pool_master.core.rules.access.roles import assert_role
from pool_master.core.schema.datamodel import Audit
from pool_master.core.state.pool import Pool
from pool_master.shell.api.caller import LeaderServices, restricted_view_of, rights_of
from pool_master.shell.api.dispatch import Api
from pool_master.shell.api.redaction import redact_error
from pool_master.shell.http.calls import Call
from pool_master.shell.http.credentials import credentials_of
from pool_master.shell.http.peers import peer_of
from pool_master.shell.log.writer import Proposal
from shared.xenapi.enums import TaskStatus
from shared.xenapi.errors import ReportedError, VdiIoError, XenApiError
from shared.xenapi.refs import NULL_TASK, TaskRef

# The query parameters that can name the object of a request, in order of precedence.
_TARGET_PARAMETERS: Final = ("ref", "vdi", "uuid", "backup", "vm", "host_uuid", "sr_id", "sr_uuid")


@dataclass(slots=True)
class Requester:
    """The session of an authorized HTTP request, and the leader's services.

    Attributes:
        method: the request's key in HTTP_PERMISSIONS.
        audit: what still has to be recorded for the request.
        targets: the references of the objects that the response discloses. The handler sets them,
            because only the handler knows which parameters it has used.
    """

    api: Api
    session: Session
    services: LeaderServices
    method: str
    audit: Audit
    targets: tuple[str, ...] = ("",)

    async def record_disclosure(self) -> None:
        """Write what the route discloses to the event log, unless that has been done.

        A handler that responds before it returns must call this first.

        Raises:
            XenApiError: the event cannot be written, so the response must not be sent.
        """
        audit, method, writer = self.audit, self.method, self.services.writer

        def decide(pool: Pool) -> list[Event]:
            return [
                event
                for target in self.targets
                for event in access_events(pool, audit, method=method, target=target)
            ]

        if audit is Audit.AUDIT_LOG:
            await self.api.audit.record_log_read(self.session, writer, method=method)
        elif audit is not Audit.NOTHING:
            command_id = self.api.sessions.sources.new_id()
            await writer.submit(Proposal(decide, actor_of(self.session), command_id, method))
        self.audit = Audit.NOTHING


def task_of_request(request: Request) -> TaskRef:
    """Return the task in the request's `task_id` parameter, or the null reference."""
    return TaskRef(request.query_params.get("task_id", "") or NULL_TASK)


@asynccontextmanager
async def authorize_request(api: Api, request: Request, method: str) -> AsyncIterator[Requester]:
    """Authorize an HTTP request for `method`, and yield its session within the call quota.

    When the block ends, the task that the request names succeeds, or fails with the block's error.
    It stays pending if the pool manages it or this master has stopped leading. Errors are redacted
    for users with scoped roles. A denial is recorded in the event log, and so is the disclosure
    that the route declares, at the latest when the block ends.

    Args:
        method: a key of HTTP_ROLES, which determines the required role.

    Raises:
        XenApiError: access is denied, the quota is exhausted, or this master is not the leader.
    """
    services = await api.leader.require_services()
    credentials, peer = credentials_of(request), peer_of(request.scope)
    async with api.sessions.request_session(
        credentials, method, peer=peer, writer=services.writer
    ) as session:
        failure: XenApiError | None = VdiIoError("the request was interrupted")
        try:
            assert_role(session.role, HTTP_ROLES[method], method)
            assert_granted(session.grants, HTTP_ROLES[method], method)
            if rights := rights_of(session, services.writer.pool):
                # `vm_uuid` is not checked: a hidden VM has no metrics, just like a deleted VM.
                names = (x for key, x in request.query_params.multi_items() if key != "vm_uuid")
                authorize_http_request(rights, method, names)
            audit = Audit.NOTHING if request.method == "PUT" else HTTP_PERMISSIONS[method].audit
            requester = Requester(api, session, services, method, audit)
            with api.call_slots.slot(session.quota_owner):
                yield requester
                await requester.record_disclosure()
            failure = None
        except XenApiError as error:
            # A denied API call of the handler has been recorded under its own name.
            if not isinstance(error, ReportedError):
                target = _target_of(request)
                api.audit.record_failure(
                    session, services.writer, error.description, method=method, target=target
                )
            user_input = [*request.query_params.values()]
            failure = redact_error(
                restricted_view_of(session, services.writer.pool), error, user_input
            )
            if failure is error:
                raise
            raise failure from None
        finally:
            if api.leader.services is services:
                await _finish_task(api, request, session, failure)


def _target_of(request: Request) -> str:
    """Return the reference or UUID that the request names, or ""."""
    return next(filter(None, map(request.query_params.get, _TARGET_PARAMETERS)), "")


async def _finish_task(
    api: Api, request: Request, session: Session, error: XenApiError | None
) -> None:
    """Finish the request's task: with success if `error` is None, otherwise with failure.

    A missing or finished task is ignored. This uses the same API calls as a client would, so it has
    no effect on a task that the pool manages. Errors of those calls are ignored.
    """
    assert api.leader.services is not None
    ref = task_of_request(request)
    task = api.leader.services.writer.pool.tasks.get(ref)
    if task is None or task.is_finished:
        return

    async def call_task_method(method: str, value: Any) -> None:
        parameters = [session.ref, ref, value]
        await api.call(Call(method=method, parameters=parameters), peer_of(request.scope))

    if error is not None:
        await call_task_method("task.set_error_info", [*error.description])
    await call_task_method(
        "task.set_status", TaskStatus.SUCCESS if error is None else TaskStatus.FAILURE
    )
