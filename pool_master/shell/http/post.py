"""HTTP POST to a URL that an operator has configured."""

import ssl
import urllib.request
from collections.abc import Mapping
from http.client import HTTPException
from typing import Final
from urllib.error import HTTPError

from shared.network.http_proxy import HttpProxy, url_opener

RESPONSE_TIMEOUT_S: Final = 20.0
RESPONSE_BYTES_MAX: Final = 1 << 20
SCHEMES: Final = ("https://", "http://")
JSON_HEADERS: Final = {"Content-Type": "application/json"}


class _NoRedirectHandler(urllib.request.HTTPRedirectHandler):
    """Disables redirects: urllib would follow with a GET, which does not deliver the body."""

    def redirect_request(self, *_arguments: object) -> None:
        """Decline the redirect, so that urllib raises an HTTPError."""


def post(
    url: str,
    body: bytes,
    headers: Mapping[str, str] = JSON_HEADERS,
    *,
    proxy: HttpProxy | None = None,
    pool_tls: ssl.SSLContext | None = None,
) -> bytes:
    """Send a blocking HTTP POST, and return up to RESPONSE_BYTES_MAX of the response body.

    Redirects are not followed.

    Args:
        proxy: the pool's HTTP proxy. Without one, the process's proxy variables apply.
        pool_tls: verifies a machine of the pool, which is never contacted through a proxy.

    Raises:
        OSError: the request has failed or was rejected. The message omits the URL, which may
            contain a secret.
    """
    assert url.startswith(SCHEMES), "urllib would also open files"
    request = urllib.request.Request(url, body, dict(headers))  # noqa: S310
    try:
        if pool_tls is None:
            opener = url_opener(proxy, None, _NoRedirectHandler())
        else:
            secure = urllib.request.HTTPSHandler(context=pool_tls)
            direct = urllib.request.ProxyHandler({})
            opener = urllib.request.build_opener(_NoRedirectHandler, secure, direct)
        with opener.open(request, None, RESPONSE_TIMEOUT_S) as response:
            content: bytes = response.read(RESPONSE_BYTES_MAX)
    except HTTPError as rejection:
        rejection.close()
        raise
    except HTTPException as error:
        raise OSError(repr(error)) from error
    return content
