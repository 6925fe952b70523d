"""POST /migrate_receive: who may send a request."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import httpx
import pytest
from prometheus_client import CollectorRegistry

from pool_master.core.cross_pool.migrate_send import (
    TICKET,
    MigrateReceive,
    MigrationRequest,
    Stage,
)
from pool_master.core.log import events as ev
from pool_master.shell.api.dispatch import Api
from pool_master.shell.api.tickets import Tickets
from pool_master.shell.http.bodies import SMALL_BODY_BYTES
from pool_master.shell.log.writer import Proposal
from pool_master.shell.server.app import make_app
from pool_master.shell.server.server import TcpListener, serve_http
from pool_master.shell.sessions.sessions import Sessions
from pool_master.shell.transfers.incoming import PATH, IncomingVms
from shared.protocol.certificate import HostCa
from shared.protocol.codec import encode
from shared.xenapi.refs import NULL, NetworkRef, TaskRef, derive_ref
from tests.support.facts import HOST, a_pool
from tests.support.http import LIMITS, LOOPBACK, TIMEOUT_S, FakeApi
from tests.support.spec import given
from tests.unit.pool_master.shell.api.callers import SESSION

BEGUN = MigrationRequest(ticket="of an earlier leader", move="1", stage=Stage.CHECK)


@pytest.mark.parametrize(
    ("ticket", "move", "status"),
    [("", "", 400), (BEGUN.ticket, BEGUN.move, 400), (BEGUN.ticket, "2", 403), ("x", "1", 403)],
    ids=["a ticket", "a migration that has begun", "another one", "a guess"],
)
async def test_a_large_request_must_start_with_its_credentials(
    ticket: str, move: str, status: int
) -> None:
    """An authenticated sender is told that the request is invalid.

    Other senders are refused earlier.
    """
    rest = "x" * 2 * SMALL_BODY_BYTES
    response, recorded = await post(ticket, {"move": move, "protocol": 1, "rest": rest})
    assert response.status_code == status
    assert recorded == ([(LOOPBACK, [ev.LoginFailed()])] if status == 403 else [])


async def post(ticket: str, fields: dict[str, Any]) -> tuple[httpx.Response, list[Any]]:
    """Send a request with `ticket`, or with a valid ticket if that is "".

    Returns:
        The response, and the actor's address and the events of each proposal for the event log.
    """
    task = TaskRef(derive_ref(BEGUN.identity, "task"))
    pool = given(*a_pool(1), ev.TaskCreated(task=task, uuid="1", name_label="")).pool
    tickets, wanted = Tickets(), MigrateReceive(host=HOST, network=NetworkRef(NULL))
    issued = tickets.issue(pool, wanted, SESSION, ())[TICKET]

    written: list[Proposal] = []

    def enqueue(proposal: Any) -> asyncio.Future[None]:
        written.append(proposal)
        return asyncio.Future()

    writer = SimpleNamespace(pool=pool, enqueue=enqueue)
    api = Api(Sessions({}), cast("Any", None))
    api.leader.services = cast("Any", SimpleNamespace(writer=writer, is_current=lambda: True))
    incoming = IncomingVms(api, tickets, cast("Any", None), HostCa)
    others = incoming.routes()
    app = make_app(FakeApi(), LIMITS, registry=CollectorRegistry(), extra_routes=others)
    body = encode({"ticket": ticket or issued, **fields})
    listeners = [TcpListener(host=LOOPBACK)]
    async with (
        serve_http(app, listeners, LIMITS) as server,
        httpx.AsyncClient(timeout=TIMEOUT_S) as client,
    ):
        response = await client.post(f"http://{LOOPBACK}:{server.port}{PATH}", content=body)
    return response, [(each.actor.address, each.decide(pool)) for each in written]
