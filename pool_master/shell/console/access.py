"""Authorizes console requests and opens the consoles.

A guest's console requires at least the role vm-operator, and a host's own console requires
pool-admin. A request with a user name and password gets a temporary session for that console.

A console is connected only after the access has been recorded in the event log. It is closed when
its session ends, or when the user loses access to the VM. Each user has a quota of open consoles in
the pool, and another on each host.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from pool_master.core.api.accounts.roles import CONSOLE_METHOD, HOST_CONSOLE_METHOD, HTTP_ROLES
from pool_master.core.api.accounts.session import Session, actor_of
from pool_master.core.api.guards.scoped_access import authorize_http_request
from pool_master.core.devices.console import ConsoleTarget, decide_console_opened, find_console
from pool_master.core.rules.access.roles import assert_role
from pool_master.core.state.pool import Pool
from pool_master.shell.api.caller import LeaderServices, rights_of
from pool_master.shell.api.dispatch import Api
from pool_master.shell.console.host_stream import HostConsole
from pool_master.shell.console.http import ConsoleRequest, ConsoleSession
from pool_master.shell.http.peers import Peer
from pool_master.shell.log.changes import RECHECK_INTERVAL_S
from pool_master.shell.log.writer import Proposal
from pool_master.shell.process.sources import REAL_SOURCES, Sources
from shared.limits.quotas import CONSOLES, HOST_CONSOLES, SlotPool
from shared.messaging.bus import Bus
from shared.messaging.topics import Topics
from shared.xenapi.errors import HandleInvalid, UuidInvalid, XenApiError

CLOSE_TIMEOUT_S: Final = 2.0


class ConsoleAccess:
    """Authorizes and opens consoles on the leader, and enforces the console quotas."""

    def __init__(
        self, api: Api, bus: Bus, topics: Topics, *, sources: Sources = REAL_SOURCES
    ) -> None:
        self._api = api
        self._bus = bus
        self._topics = topics
        self._sources = sources
        self._slots = SlotPool(CONSOLES)
        self._host_slots = defaultdict[str, SlotPool](partial(SlotPool, HOST_CONSOLES))

    @asynccontextmanager
    async def open_console(
        self, request: ConsoleRequest, peer: Peer
    ) -> AsyncIterator[ConsoleSession]:
        """Authorize a request, open its console, and yield it. It is closed after the block.

        The access or its denial is recorded in the event log.

        Raises:
            XenApiError: access is denied, a quota is exhausted, this master is not the leader, or
                the console cannot be opened.
        """
        services = await self._api.leader.require_services()
        writer = services.writer
        async with self._api.sessions.request_session(
            request, CONSOLE_METHOD, peer=peer, writer=writer
        ) as session:
            try:
                target = _authorize(writer.pool, session, request)
            except XenApiError as error:
                named = request.ref or request.uuid
                self._api.audit.record_failure(
                    session, writer, error.description, method=CONSOLE_METHOD, target=named
                )
                raise
            owner = session.quota_owner
            ended = self._api.sessions.logout_event(session.ref)
            with self._slots.slot(owner), self._host_slots[target.host].slot(owner):
                async with (
                    self._connect(target, session, services) as console,
                    _watch_access(session, target.vm.ref, services, ended) as end,
                ):
                    yield ConsoleSession(console=console, session_ended=end)

    @asynccontextmanager
    async def _connect(
        self, target: ConsoleTarget, session: Session, services: LeaderServices
    ) -> AsyncIterator[HostConsole]:
        """Open the console on its host, record the access in the event log, and yield it."""
        name = self._sources.new_id()
        console = HostConsole(self._bus, self._topics.requests(target.host), name)
        try:
            await console.open(target)
            decide = partial(decide_console_opened, target=target)
            await services.writer.submit(Proposal(decide, actor_of(session), name, CONSOLE_METHOD))
            yield console
        finally:
            await _close_console(console)


def _authorize(pool: Pool, session: Session, request: ConsoleRequest) -> ConsoleTarget:
    """Return the requested console; raise a XenApiError if it is missing or access is denied."""
    assert_role(session.role, HTTP_ROLES[CONSOLE_METHOD], CONSOLE_METHOD)
    if rights := rights_of(session, pool):
        # The errors must be those of `find_console` for a missing object (I32).
        if request.ref and rights.hides(request.ref):
            raise HandleInvalid("console", request.ref)
        if not request.ref and rights.hides(request.uuid):
            raise UuidInvalid("console", request.uuid)
        authorize_http_request(rights, CONSOLE_METHOD, (request.ref or request.uuid,))
    target = find_console(pool, ref=request.ref, uuid=request.uuid)
    if target.vm.is_control_domain:
        assert_role(session.role, HTTP_ROLES[HOST_CONSOLE_METHOD], HOST_CONSOLE_METHOD)
    return target


@asynccontextmanager
async def _watch_access(
    session: Session, vm: str, services: LeaderServices, session_ended: asyncio.Event
) -> AsyncIterator[asyncio.Event]:
    """Yield an event that is set when the user must be disconnected from a VM's console.

    That happens when `session_ended` is set, or when the user loses access to the console. It also
    happens when this master stops leading, because it then no longer learns of revocations.
    """
    end = asyncio.Event()

    async def watch_rights() -> None:
        with contextlib.suppress(XenApiError):
            while not services.changes.has_ended:
                if rights := rights_of(session, services.writer.pool):
                    authorize_http_request(rights, CONSOLE_METHOD, (vm,))
                await services.changes.wait(vm, RECHECK_INTERVAL_S)

    watchers = [asyncio.ensure_future(each) for each in (watch_rights(), session_ended.wait())]
    for task in watchers:
        task.add_done_callback(lambda _task: end.set())
    try:
        yield end
    finally:
        for task in watchers:
            task.cancel()


async def _close_console(console: HostConsole) -> None:
    """Close the console on its host, and ignore a timeout: the host also detects the end."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(CLOSE_TIMEOUT_S):
            await console.close()
