"""Serves GET /authority: the API's certificate and the pool's CA certificate, in PEM.

No login is required. A client whose stored CA certificate has expired downloads the renewal here.
"""

import asyncio
import re
from collections.abc import Callable
from typing import Final

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from shared.xenapi.paths import AUTHORITY_PATH

_CERTIFICATE: Final = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


def authority_route(read_pem: Callable[[], str]) -> Route:
    """Return the route; `read_pem` returns the current content of the certificate files."""

    async def certificates(_: Request) -> Response:
        return PlainTextResponse(only_certificates(await asyncio.to_thread(read_pem)))

    return Route(AUTHORITY_PATH, certificates)


def only_certificates(pem: str) -> str:
    """Return the certificates in PEM text. An administrator's file may contain the key too."""
    return "".join(f"{each}\n" for each in _CERTIFICATE.findall(pem))
