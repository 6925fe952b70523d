"""The API port of a machine without a master, which redirects clients to the leader.

Dashboards query each host at its own address. As on the members of a XenServer pool, logins fail
with HOST_IS_SLAVE, and other HTTP requests are redirected. Requests for metrics are proxied to the
leader. So are the connections of clients that can use only this address, such as browsers.
"""

import asyncio
import http.client
import json
import random
import ssl
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final

import structlog
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from pool_master.shell.http.addresses import netloc_of, without_port
from pool_master.shell.http.calls import Call, Failure, Health, Success
from pool_master.shell.http.credentials import HttpCredentials
from pool_master.shell.http.forward import proxy_request
from pool_master.shell.http.forwarding import Forwarder
from pool_master.shell.http.peers import Peer
from pool_master.shell.http.responses import error_response, redirect_to_leader
from pool_master.shell.server.app import make_app
from pool_master.shell.server.protocol import HttpLimits
from shared.tls.certificates import CertificateFiles
from shared.tls.client_proofs import ClientProofs
from shared.tls.revocation_check import reject_revoked
from shared.tls.trust import api_client_context
from shared.xenapi.errors import HostIsSlave, HostStillBooting, SessionInvalid, XenApiError
from shared.xenapi.paths import AUTHORITY_PATH, PER_HOST_PATHS, handler_path
from vmpool.machine.config.machine_files import CA_FILE, KEY_FILES, ROOT
from vmpool.machine.config.service_keys import Service
from vmpool.machine.joining.messages import API_PORT, REVOCATIONS_PATH
from vmpool.machine.joining.plan_store import PlanStore

RESPONSE_TIMEOUT_S: Final = 5.0
# A stale entry is harmless, because the previous leader redirects clients to the new one.
LEADER_CACHE_TTL_S: Final = 0.5
HOST_PARAMETER: Final = "host_uuid"
_ANY_PATH: Final = "/{path:path}"

log = structlog.get_logger(__name__)


def make_forwarder(store: PlanStore) -> Forwarder:
    """Return the forwarder for the clients that cannot follow a redirect."""
    pool = _RedirectingApi(store)

    async def leader() -> str:
        try:
            return await pool.leader()
        except HostStillBooting:
            return ""

    def tls_context() -> ssl.SSLContext:
        assert pool.tls_context is not None, "the leader is looked up first"
        return pool.tls_context

    ((certificate, key),) = KEY_FILES[Service.MACHINE]
    files = CertificateFiles(certificate=ROOT / certificate, key=ROOT / key)
    return Forwarder(leader=leader, tls_context=tls_context, proofs=ClientProofs(files=files))


def make_redirect_app(store: PlanStore, host_uuid: str) -> Starlette:
    """Return the HTTP application that redirects clients from this host to the leader.

    /health, the CA certificate and the CRL are served locally, PER_HOST_PATHS are proxied if
    possible, and API calls are rejected as on a standby master. `host_uuid` is added to forwarded
    URLs that name no host.
    """
    pool = _RedirectingApi(store)
    calls = make_app(pool, HttpLimits())

    async def redirect(request: Request) -> Response:
        try:
            leader = await pool.leader()
        except XenApiError as error:
            return error_response(error)
        url = request.url
        if HOST_PARAMETER not in request.query_params:
            # A request without this parameter refers to the host that received it.
            url = url.include_query_params(**{HOST_PARAMETER: host_uuid})
        url = url.replace(netloc=netloc_of(leader, url.port))
        if handler_path(url.path) in PER_HOST_PATHS:
            return await proxy_request(url, request, pool.tls_context) or redirect_to_leader(url)
        return redirect_to_leader(url)

    async def authority(_: Request) -> Response:
        return PlainTextResponse((await asyncio.to_thread(store.read)).authority.certificate)

    async def revocations(_: Request) -> Response:
        return PlainTextResponse((await asyncio.to_thread(store.read)).revocations)

    return Starlette(
        routes=[
            # Not redirected, because a load balancer must not mistake this machine for the leader.
            Route("/health", calls, methods=["GET"]),
            Route(AUTHORITY_PATH, authority),
            Route(REVOCATIONS_PATH, revocations),
            Route(_ANY_PATH, redirect, methods=["GET", "PUT"]),
            Route(_ANY_PATH, calls, methods=["POST", "OPTIONS"]),
        ]
    )


@dataclass(slots=True)
class _RedirectingApi:
    """An implementation of the API that refers every client to the leader."""

    store: PlanStore
    tls_context: ssl.SSLContext | None = None
    _leader: str = ""
    _cached_until: float = 0.0
    _lookup_lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def leader(self) -> str:
        """Return the leader's address, which is cached briefly.

        Each lookup also renews `tls_context`.

        Raises:
            HostStillBooting: no master knows a leader.
        """
        async with self._lookup_lock:
            if time.monotonic() > self._cached_until:
                plan = await asyncio.to_thread(self.store.read)
                masters = [machine.address for machine in plan.master_machines]
                self.tls_context = _tls_context(plan.authority.certificate)
                self._leader = await asyncio.to_thread(
                    find_leader, masters, self.tls_context, self._leader
                )
                self._cached_until = time.monotonic() + LEADER_CACHE_TTL_S
        if not self._leader:
            raise HostStillBooting
        return self._leader

    async def call(self, call: Call, peer: Peer) -> Success | Failure:
        """Reject a call as a standby master does.

        A login fails with HOST_IS_SLAVE and the leader's address. Other calls fail with
        SESSION_INVALID, so that the client logs in again. Without a leader, all fail with
        HOST_STILL_BOOTING.
        """
        try:
            leader = await self.leader()
        except HostStillBooting as error:
            return Failure(error.description)
        if call.method.startswith("session.login"):
            address = peer.only_address or without_port(leader, peer.requested_port)
            return Failure(HostIsSlave(address).description)
        session = str(call.parameters[0])[:100] if call.parameters else ""
        return Failure(SessionInvalid(session).description)

    def is_session(self, _ref: str) -> bool:
        """Return False, because only the leader has sessions."""
        return False

    def quota_owner(self, _ref: str) -> str | None:
        """Return None, because only the leader has sessions."""
        return None

    def may_change_state(self, _method: str) -> bool:
        """Return False, because no call is executed here."""
        return False

    async def authorize_metrics(self, _credentials: HttpCredentials, _peer: Peer) -> None:
        """Raise HostIsSlave, or HostStillBooting without a leader. Only the leader has metrics."""
        raise HostIsSlave(await self.leader())

    def health(self) -> Health:
        """Return a status that shows that this machine is not the leader."""
        return Health(is_leader=False, details={"leader": self._leader})


@lru_cache(maxsize=1)
def _tls_context(authority: str) -> ssl.SSLContext:
    return reject_revoked(api_client_context(text=authority), ROOT / CA_FILE)


def find_leader(masters: Sequence[str], context: ssl.SSLContext, previous: str = "") -> str:
    """Query the masters at these addresses, and return the leader's address, or "".

    A master's own claim takes precedence over another master's report. A reported leader that does
    not respond is ignored, because the others still report it for a few seconds after it has
    failed. The `previous` leader is queried first, so that a failed standby causes no delay.
    """
    reported, unresponsive = "", []
    for master in sorted(random.sample(masters, len(masters)), key=lambda x: x != previous):
        if (health := _fetch_health(master, context)) is None:
            unresponsive.append(master)
        elif health["is_leader"]:
            return master
        else:
            reported = str(health["leader"]) or reported
    return "" if reported in unresponsive else reported


def _fetch_health(master: str, context: ssl.SSLContext) -> dict[str, Any] | None:
    """Return a master's /health response, or None if it does not respond."""
    connection = http.client.HTTPSConnection(
        master, API_PORT, timeout=RESPONSE_TIMEOUT_S, context=context
    )
    try:
        connection.request("GET", "/health")
        return dict(json.loads(connection.getresponse().read()))
    except (OSError, http.client.HTTPException, ValueError) as error:
        log.info("machine.master_unresponsive", master=master, why=str(error))
        return None
    finally:
        connection.close()
