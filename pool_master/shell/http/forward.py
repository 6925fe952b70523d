"""Proxies a GET request to another server of the pool."""

import asyncio
import http.client
import ssl
from typing import Final
from urllib.parse import urlsplit

import structlog
from starlette.datastructures import URL
from starlette.requests import Request
from starlette.responses import Response

from pool_master.shell.http.credentials import credentials_of
from pool_master.shell.http.peers import CLIENT_PROOFS, FORWARDED_FOR, FORWARDED_PROOF
from pool_master.shell.http.responses import make_response
from shared.protocol.requests.diagnostics import COLLECT_TIMEOUT_S
from shared.xenapi.paths import SYSTEM_STATUS_PATH, handler_path
from shared.xenapi.wording import format_size

RESPONSE_TIMEOUT_S: Final = 10.0
AUTHORIZATION: Final = "authorization"
RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024

log = structlog.get_logger(__name__)


async def proxy_request(
    url: URL, request: Request, tls_context: ssl.SSLContext | None
) -> Response | None:
    """Fetch `url` with the request's credentials, and return the response for the client.

    This is preferred to a redirect because of Xen Orchestra. It waits one second before following a
    redirect, every time it polls a host's metrics, and it drops the password when a download of a
    host's logs is redirected.

    A session is always forwarded. An Authorization header is forwarded only over HTTPS, to a server
    that is verified with `tls_context`. Credentials that `credentials_of` ignores in a cross-origin
    request are not forwarded, because the other server does not receive the Origin header.
    The client's address accompanies a password, for the audit log. A session has its own address.

    Returns:
        None if there are no credentials to forward, the server does not respond, the response
        exceeds RESPONSE_BYTES_MAX, or the status is 3xx or 5xx.
    """
    headers, credentials = {}, credentials_of(request)
    if credentials.session:
        url = url.include_query_params(session_id=credentials.session)
    elif credentials.password and tls_context is not None and url.scheme == "https":
        headers = {AUTHORIZATION: request.headers[AUTHORIZATION]}
        if request.client is not None:
            headers[FORWARDED_FOR] = request.client.host
            if proofs := request.scope.get("state", {}).get(CLIENT_PROOFS):
                headers[FORWARDED_PROOF] = proofs.sign(request.client.host)
    else:
        return None
    try:
        status, content_type, content = await asyncio.to_thread(
            _fetch, str(url), headers, tls_context
        )
    except (OSError, http.client.HTTPException) as error:
        log.info("forward.no_response", at=url.netloc, why=str(error))
        return None
    return (
        make_response(content, content_type, status=status)
        if status < 300 or 400 <= status < 500
        else None
    )


def _fetch(
    url: str, headers: dict[str, str], tls_context: ssl.SSLContext | None
) -> tuple[int, str, bytes]:
    """Send a blocking GET request, and return the status, content type and body.

    Raises:
        OSError, HTTPException: the request has failed, or the response is too large.
    """
    url_parts = urlsplit(url)
    timeout_s = (
        COLLECT_TIMEOUT_S
        if handler_path(url_parts.path) == SYSTEM_STATUS_PATH
        else RESPONSE_TIMEOUT_S
    )
    if url_parts.scheme == "https":
        connection: http.client.HTTPConnection = http.client.HTTPSConnection(
            url_parts.netloc, timeout=timeout_s, context=tls_context
        )
    else:
        connection = http.client.HTTPConnection(url_parts.netloc, timeout=timeout_s)
    try:
        connection.request("GET", f"{url_parts.path}?{url_parts.query}", headers=headers)
        with connection.getresponse() as response:
            content = response.read(RESPONSE_BYTES_MAX + 1)
        if len(content) > RESPONSE_BYTES_MAX:
            raise http.client.HTTPException(f"more than {format_size(RESPONSE_BYTES_MAX)}")
        return response.status, response.headers.get("Content-Type", "text/plain"), content
    finally:
        connection.close()
