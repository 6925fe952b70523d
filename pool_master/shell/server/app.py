"""The HTTP application, which converts requests to API calls and results to responses.

A long poll (`event.from`) ends when its client disconnects. A call that may change the pool is
completed even then, and a client that repeats it gets the original result. A server that is
shutting down completes the requests that it has started.

Malformed input is reported as follows:

- XML with a forbidden control character: a failure with a XenAPI code.
- Other invalid XML: HTTP 400 with plain text.
- Valid XML that is not a call: an XML-RPC fault.
- An invalid JSON-RPC request: a JSON-RPC error object.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final, Protocol, TypeVar

import msgspec
import structlog
from prometheus_client import CONTENT_TYPE_LATEST, REGISTRY, CollectorRegistry, generate_latest
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import BaseRoute, Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Receive, Scope, Send

from pool_master.core.schema.streaming import Streamed
from pool_master.core.state.cache import ViewOutdated
from pool_master.shell.http import jsonrpc, xmlrpc
from pool_master.shell.http.bodies import (
    SMALL_BODY_BYTES,
    BodyLimits,
    BufferAccount,
    RequestRejected,
    UnauthenticatedLargeBody,
    body_too_large_error,
    read_body,
)
from pool_master.shell.http.calls import (
    IDEMPOTENCY_KEY_HEADER,
    LONG_POLL_METHODS,
    Call,
    Failure,
    Health,
    Success,
)
from pool_master.shell.http.credentials import HttpCredentials, credentials_of
from pool_master.shell.http.parse_cost import find_session_ref, is_expensive_to_parse
from pool_master.shell.http.peers import (
    FORWARDED_CONNECTION,
    PEER,
    LocalRoot,
    Peer,
    Remote,
    peer_of,
    wait_for_disconnect,
)
from pool_master.shell.http.responses import (
    CORS_HEADERS,
    error_response,
    make_response,
    text_response,
)
from pool_master.shell.http.streaming import (
    PLACEHOLDER,
    Pacers,
    divide,
    retry_error,
    sliced_response,
)
from pool_master.shell.server.deduplication import ConnectionCalls
from pool_master.shell.server.protocol import CONSOLE_PATH, HttpLimits
from pool_master.shell.server.web_ui import UI_PATH, web_ui_routes
from shared.network.local_requests import may_come_from_web_page
from shared.process.slices import Pacer
from shared.xenapi.errors import (
    HostStillBooting,
    InternalError,
    InvalidValue,
    SessionInvalid,
    XenApiError,
)

T = TypeVar("T")

log = structlog.get_logger()


class ApiPort(Protocol):
    """The interface of the API that the HTTP server uses."""

    async def call(self, call: Call, peer: Peer) -> Success | Failure:
        """Execute one call. Errors for the client are returned as a `Failure`, not raised."""
        ...

    def is_session(self, ref: str) -> bool:
        """Return whether the reference is the session of a fully logged-in user."""
        ...

    def quota_owner(self, ref: str) -> str | None:
        """Return the key under which a session's quotas are counted; None if it is unknown."""
        ...

    def may_change_state(self, method: str) -> bool:
        """Return whether a retry of this method must be deduplicated.

        That is the case for commands, operations, `Async.` calls and some methods of kind SHELL.
        """
        ...

    async def authorize_metrics(self, credentials: HttpCredentials, peer: Peer) -> None:
        """Raise a XenApiError unless this request may read the metrics."""
        ...

    def health(self) -> Health:
        """Return whether this master is the leader, with the details for GET /health."""
        ...


# This many requests begin in one iteration of the event loop. Each takes about a millisecond.
REQUESTS_PER_ITERATION: Final = 16
_HEALTH_PATH: Final = "/health"
_RESOURCES: Final = "vmpool.resources"
_LEADERLESS: Final = Failure(HostStillBooting().description)
_OVERVIEW: Final = """vmpool: a pool of virtual machines, managed through XenAPI.

Web UI: /ui/
XML-RPC: POST /    JSON-RPC: POST /jsonrpc    GET /health    GET /metrics
Consoles: CONNECT /console?ref=..., or the same as a WebSocket
Disks: PUT /import_raw_vdi?vdi=..., GET /export_raw_vdi?vdi=...
Metrics: GET /rrd_updates?start=..., /host_rrd, /vm_rrd?uuid=...
"""


# Returns additional metrics in Prometheus text format. It is called for each request to /metrics.
MetricsSource = Callable[[], Awaitable[bytes]]


async def _no_extra_metrics() -> bytes:
    return b""


def make_app(
    api: ApiPort,
    limits: HttpLimits,
    *,
    registry: CollectorRegistry = REGISTRY,
    extra_metrics: MetricsSource = _no_extra_metrics,
    console: ASGIApp | None = None,
    extra_routes: Sequence[Route] = (),
    static_directory: Path | None = None,
) -> Starlette:
    """Build the ASGI application for XML-RPC, JSON-RPC, the web UI, /health and /metrics.

    Args:
        extra_metrics: returns metrics that /metrics appends to those of `registry`.
        console: the application for /console, if any.
        extra_routes: additional routes.
        static_directory: a directory whose files are served at /. Without it, / redirects browsers
            to the web UI, and gives other clients a list of the endpoints.
    """
    endpoints = _Endpoints(api, limits, registry, extra_metrics)
    xml_rpc, json_rpc = _CallEndpoint(endpoints.xml_rpc), _CallEndpoint(endpoints.json_rpc)
    any_path = "/{path:path}"
    root: list[BaseRoute] = [
        Route("/", endpoints.overview, methods=["GET"]),
        # POST is accepted on every path, so GET on an unknown path would otherwise return 405.
        Route(any_path, endpoints.not_found, methods=["GET"]),
    ]
    if static_directory is not None:
        root = [Mount("/", StaticFiles(directory=static_directory, html=True))]
    return Starlette(
        routes=[
            # The routes for calls come first, because each route that is tried takes time.
            Route("/", xml_rpc, methods=["POST"]),
            Route("/RPC2", xml_rpc, methods=["POST"]),
            Route("/jsonrpc", json_rpc, methods=["POST"]),
            Route("/json", json_rpc, methods=["POST"]),
            Route(_HEALTH_PATH, endpoints.health, methods=["GET"]),
            # Unlike /health, this path is forwarded to the leader.
            Route(f"{UI_PATH}health", endpoints.health, methods=["GET"]),
            Route("/metrics", endpoints.metrics, methods=["GET"]),
            *web_ui_routes(lambda: api.health().masters),
            *([Route(CONSOLE_PATH, console, methods=["GET", "CONNECT"])] if console else []),
            *extra_routes,
            Route(any_path, endpoints.options, methods=["OPTIONS"]),
            # Some clients append to the path that they were given.
            Route(any_path, xml_rpc, methods=["POST"]),
            *root,
        ],
        middleware=[Middleware(_PacedApp)],
        exception_handlers={RequestRejected: _handle_rejection},
    )


@dataclass(frozen=True, slots=True)
class LocalRootApp:
    """The application on the Unix socket, where every caller is this machine's root."""

    app: ASGIApp

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Mark the request as local root's, and handle it."""
        scope[PEER] = LocalRoot()
        await self.app(scope, receive, send)


class _PacedApp:
    """Lets requests take turns, so that a burst cannot stall the loop. Health checks never wait."""

    def __init__(self, app: ASGIApp) -> None:
        self._app, self._pacer = app, Pacer(REQUESTS_PER_ITERATION)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("path") != _HEALTH_PATH:
            await self._pacer.wait()
        await self._app(scope, receive, send)


@dataclass(frozen=True, slots=True)
class _CallEndpoint:
    """Runs a call's handler, and keeps the result's resources until the response has been sent."""

    handle: Callable[[Request], Awaitable[Response]]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        with ExitStack() as scope[_RESOURCES]:
            response = await self.handle(Request(scope, receive))
            await response(scope, receive, send)


async def _handle_rejection(_request: Request, error: Exception) -> Response:
    assert isinstance(error, RequestRejected)
    return text_response(str(error), status=error.status, close_connection=True)


@dataclass(frozen=True, slots=True)
class _Endpoints:
    """The handlers for XML-RPC, JSON-RPC, /health, /metrics and the fallback routes."""

    api: ApiPort
    limits: HttpLimits
    registry: CollectorRegistry
    extra_metrics: MetricsSource
    parse_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    pacers: Pacers = field(default_factory=Pacers)

    async def xml_rpc(self, request: Request) -> Response:
        """Execute the XML-RPC call in the request, and return the encoded result.

        Malformed XML gets HTTP 400, and XML that is not a call gets an XML-RPC fault. A character
        that XML forbids results in the XenAPI failure INVALID_VALUE, and a large call without a
        valid session in SESSION_INVALID.
        """
        try:
            body = await self._read_body(request)
            call = await self._parse_call(xmlrpc.parse, body, request)
        except SessionInvalid as error:
            return make_response(xmlrpc.encode_response("", Failure(error.description)), "text/xml")
        except xmlrpc.XmlCharacterError as error:
            invalid = InvalidValue("a character that XML does not allow", str(error))
            return make_response(
                xmlrpc.encode_response("", Failure(invalid.description)), "text/xml"
            )
        except xmlrpc.XmlSyntaxError as error:
            return text_response(f"Not a valid XML-RPC request: {error}\n", status=400)
        except xmlrpc.XmlRpcError as error:
            return make_response(xmlrpc.encode_fault(str(error)), "text/xml")
        outcome = await self._execute_once(call, request, body)
        encode = partial(xmlrpc.encode_response, call.method)
        return await self._respond(request, call, outcome, encode=encode, is_json=False)

    async def json_rpc(self, request: Request) -> Response:
        """Execute a JSON-RPC call, and return the encoded result.

        A large response is compressed if a remote client accepts gzip. An invalid request gets a
        JSON-RPC error object, and a large call without a valid session gets SESSION_INVALID.
        """
        try:
            body = await self._read_body(request)
            rpc_request = await self._parse_call(jsonrpc.parse, body, request)
        except SessionInvalid as error:
            return make_response(
                jsonrpc.encode_rejection(Failure(error.description)), "application/json"
            )
        except jsonrpc.JsonRpcError as error:
            return make_response(error.response, "application/json")
        outcome = await self._execute_once(rpc_request.call, request, body)
        encode = partial(jsonrpc.encode_response, rpc_request)
        return await self._respond(request, rpc_request.call, outcome, encode=encode, is_json=True)

    async def _respond(
        self,
        request: Request,
        call: Call,
        outcome: Success | Failure,
        *,
        encode: Callable[[Success | Failure], bytes],
        is_json: bool,
    ) -> Response:
        """Return the response for a call's outcome, which `encode` encodes if it is small.

        Raises:
            RequestRejected: too much data is already buffered for clients.
        """
        syntax = jsonrpc.SYNTAX if is_json else xmlrpc.SYNTAX
        content_type = "application/json" if is_json else "text/xml"
        may_compress = (
            is_json
            and "gzip" in request.headers.get("accept-encoding", "")
            and not isinstance(peer_of(request.scope), LocalRoot)
        )
        try:
            value = divide(outcome.value) if isinstance(outcome, Success) else None
            if isinstance(value, Streamed):
                pieces = syntax.encode_within(encode(Success(PLACEHOLDER)), value)
            else:
                pieces = iter([encode(outcome)])
            return await sliced_response(
                request, pieces, content_type, pacers=self.pacers, may_compress=may_compress
            )
        except RequestRejected:
            raise
        except ViewOutdated as outdated:
            return make_response(encode(Failure(retry_error(outdated).description)), content_type)
        except Exception:  # A bug in vmpool. The details go to the service log only.
            log.exception("api.result_not_serializable", method=call.method)
            error = InternalError(f"the result of {call.method} cannot be encoded")
            return make_response(encode(Failure(error.description)), content_type)

    async def _read_body(self, request: Request) -> bytes:
        """Read the body of a call, within the limits for size and time.

        Raises:
            RequestRejected: the body is too large, incomplete or too slow, or a buffer limit is
                reached.
            SessionInvalid: the body is large, and its sender is not logged in.
        """
        limits = BodyLimits(self.limits.body_bytes_max, self.limits.discard_bytes_max)
        declared = int(request.headers.get("content-length", "0"))
        if declared > limits.discard_bytes_max or (
            declared > limits.bytes_max and "expect" in request.headers
        ):
            raise body_too_large_error(limits)  # Reject it before the client sends it.
        account: BufferAccount = request.scope["state"]["body"]
        try:
            async with asyncio.timeout(self.limits.request_read_timeout_s):
                return await read_body(
                    request.receive,
                    account,
                    limits,
                    lambda body: self._is_authenticated(body, request),
                )
        except TimeoutError as error:
            raise RequestRejected(408, "The request took too long to arrive.\n") from error
        except UnauthenticatedLargeBody as error:
            raise SessionInvalid("") from error

    def _is_authenticated(self, body: bytes, request: Request) -> bool:
        """Return whether the request is from local root, or its body has a valid session.

        Also charges the request's buffers to the session's user.
        """
        is_root = isinstance(peer_of(request.scope), LocalRoot)
        session = find_session_ref(body)
        request.scope["state"]["body"].charge_to(self.api.quota_owner(session))
        return is_root or self.api.is_session(session)

    async def _parse_call(self, parse: Callable[[bytes], T], body: bytes, request: Request) -> T:
        """Apply `parse` to the body. Expensive bodies are parsed in a thread, one at a time.

        Raises:
            SessionInvalid: the body is expensive to parse, and its sender is not logged in.
        """
        if not is_expensive_to_parse(body):
            return parse(body)
        if not self._is_authenticated(body, request):
            raise SessionInvalid(find_session_ref(body))
        async with self.parse_lock:
            return await asyncio.to_thread(parse, body)

    async def _execute_once(self, call: Call, request: Request, body: bytes) -> Success | Failure:
        """Execute a call, unless it repeats a state-changing call whose response was lost.

        Such a retry gets the original outcome. Also charges the request's buffers to the session's
        user.
        """
        session = str(call.parameters[0]) if call.parameters else ""
        request.scope["state"]["body"].charge_to(self.api.quota_owner(session))
        if not self.api.may_change_state(call.method) or _closes_connection(request):
            return await self._execute(call, request)
        calls: ConnectionCalls = request.scope["state"]["calls"]
        return await calls.execute_once(session, body, lambda: self._execute(call, request))

    async def _execute(self, call: Call, request: Request) -> Success | Failure:
        """Pass a call to the API, with the idempotency key from the request's header.

        An unexpected exception is logged and converted to INTERNAL_ERROR.

        Raises:
            RequestRejected: a long poll was cancelled or has found no leader.
        """
        peer = peer_of(request.scope)
        key = request.headers.get(IDEMPOTENCY_KEY_HEADER, "")
        call = replace(call, key=key, resources=request.scope[_RESOURCES])
        try:
            if call.method in LONG_POLL_METHODS:
                return await self._long_poll(call, peer, request)
            return await self.api.call(call, peer)
        except RequestRejected:
            raise
        except Exception:
            # A bug in vmpool. The details go to the service log, not into the response.
            log.exception("api.call_failed", method=call.method)
            return Failure(InternalError(f"{call.method} failed unexpectedly").description)

    async def _long_poll(self, call: Call, peer: Peer, request: Request) -> Success | Failure:
        """Execute a long poll, and cancel it if the client disconnects or the server shuts down.

        Raises:
            RequestRejected: the poll was cancelled or has failed with HOST_STILL_BOOTING. After an
                HTTP error, Xen Orchestra immediately tries the other masters. After a XenAPI
                failure, it would assume that this master is still in service, and retry here a
                minute later.
        """
        draining: asyncio.Event = request.scope["state"]["draining"]
        async with asyncio.TaskGroup() as group:
            waiting = group.create_task(self.api.call(call, peer))
            disconnected = group.create_task(wait_for_disconnect(request.receive))
            stopping = group.create_task(_wait_for_event(draining))
            tasks = (waiting, disconnected, stopping)
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                task.cancel()
        if waiting.cancelled() or waiting.result() == _LEADERLESS:
            raise RequestRejected(503, "This master is shutting down. Connect to another master.\n")
        return waiting.result()

    async def options(self, request: Request) -> Response:
        """Respond to a CORS preflight request."""
        requested = request.headers.get("access-control-request-headers")
        allowed = CORS_HEADERS["Access-Control-Allow-Headers"]
        return Response(
            headers={
                **CORS_HEADERS,
                "Access-Control-Allow-Headers": f"{requested}, {allowed}" if requested else allowed,
                "Access-Control-Allow-Methods": "POST, GET, PUT, OPTIONS",
            }
        )

    async def overview(self, request: Request) -> Response:
        """Handle GET /: redirect a browser to the web UI, and list the endpoints for other clients."""
        # Users usually enter only the machine's name in the browser.
        if "text/html" in request.headers.get("accept", ""):
            return RedirectResponse(UI_PATH)
        return text_response(_OVERVIEW)

    async def not_found(self, _request: Request) -> Response:
        return text_response("Not found. GET / lists the available endpoints.\n", status=404)

    async def health(self, request: Request) -> Response:
        """Handle /health, whose status is 200 on the leader and 503 on other masters."""
        health = self.api.health()
        body = msgspec.json.encode({"is_leader": health.is_leader, **health.details})
        response = make_response(body, "application/json", status=200 if health.is_leader else 503)
        if FORWARDED_CONNECTION in request.scope.get("state", ()):
            response.headers[FORWARDED_CONNECTION] = "accepted"
        return response

    async def metrics(self, request: Request) -> Response:
        """Authorize a request for /metrics, and return the metrics in Prometheus text format."""
        peer, is_encrypted = peer_of(request.scope), request.scope["scheme"] == "https"
        if isinstance(peer, Remote):
            is_cross_site = may_come_from_web_page(request.headers, is_encrypted=is_encrypted)
            peer = replace(peer, is_cross_site=is_cross_site)
        try:
            await self.api.authorize_metrics(credentials_of(request), peer)
        except XenApiError as error:
            return error_response(error)
        content = generate_latest(self.registry) + await self.extra_metrics()
        if len(content) > SMALL_BODY_BYTES:
            request.scope["state"]["body"].grow(len(content))
        response = make_response(content, CONTENT_TYPE_LATEST)
        # The request may have been accepted without credentials, so a browser must not expose the
        # response to other sites.
        for name in CORS_HEADERS:
            del response.headers[name]
        return response


def _closes_connection(request: Request) -> bool:
    """Return whether the client has asked to close the connection after the response.

    Such a connection is never reused, so its calls need no deduplication.
    """
    return (
        request.scope["http_version"] == "1.0"
        or request.headers.get("connection", "").lower() == "close"
    )


async def _wait_for_event(event: asyncio.Event) -> None:
    await event.wait()
