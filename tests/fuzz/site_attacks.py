"""The requests with which a stolen site replication account attacks a pool."""

import asyncio
from collections.abc import MutableMapping
from typing import Any, Final, cast
from urllib.parse import urlencode

from starlette.applications import Starlette

from pool_master.__main__ import build_application
from pool_master.config import MasterConfig
from pool_master.shell.api.shell_calls import ShellCalls
from pool_master.shell.audit.queries import AuditLog
from pool_master.shell.http.bodies import BufferAccount, BufferTotals
from pool_master.shell.http.peers import Remote
from pool_master.shell.http.tunnel import TUNNEL
from pool_master.shell.transfers.access import TransferAccess
from pool_master.shell.transfers.incoming import IncomingVms
from shared.protocol.certificate import HostCa
from tests.fuzz.pools import FuzzedPool

PEER: Final = Remote(address="192.0.2.7")
# Calls, and what says only where these go.
CALLS: Final = ("/", "/RPC2", "/json", "/jsonrpc", "/{path:path}")


def all_of_http(site: FuzzedPool) -> Starlette:
    """Return the master's HTTP application, connected to the API of this pool."""
    node = site.pool.cluster.masters[0]
    access = cast("Any", node.routes["/import_raw_vdi"]).access
    assert isinstance(access, TransferAccess)
    calls = cast("ShellCalls", access.api._shell_calls)
    incoming = IncomingVms(access.api, calls.tickets, calls._hosts, HostCa)
    audit: AuditLog = calls._audit
    return build_application(MasterConfig(), access, calls._hosts, audit=audit, incoming=incoming)


async def asked(app: Starlette, method: str, path: str, query: dict[str, str]) -> tuple[int, str]:
    """Make a request from elsewhere, and return the answer's status and text."""
    body, answer = b"x" if method in {"PUT", "POST"} else b"", bytearray()
    status = 0
    scope: MutableMapping[str, Any] = {
        "type": "http",
        "http_version": "1.1",
        "method": method,
        "path": path,
        "root_path": "",
        "scheme": "http",
        "query_string": urlencode(query).encode(),
        "headers": [(b"host", b"pool"), (b"content-length", b"%d" % len(body))],
        "client": (PEER.address, 1),
        "server": ("pool", 80),
        "state": {"body": BufferAccount(BufferTotals())},
        TUNNEL: object(),
    }
    waiting = [{"type": "http.request", "body": body, "more_body": False}]

    async def receive() -> Any:
        if waiting:
            return waiting.pop()
        await asyncio.sleep(60.0)
        return {"type": "http.disconnect"}

    async def send(message: MutableMapping[str, Any]) -> None:
        nonlocal status
        status = message.get("status", status)
        answer.extend(message.get("body", b""))

    # Simulated hosts measure nothing, and are asked for each archive in turn.
    async with asyncio.timeout(120.0):
        await app(scope, receive, send)
    return status, answer.decode(errors="replace")
