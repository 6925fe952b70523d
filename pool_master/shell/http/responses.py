"""HTTP responses, among them refusals of requests that are no calls: the XenAPI code is in their text."""

from email.utils import formatdate
from typing import Final

from starlette.datastructures import URL
from starlette.responses import Response

from shared.protocol.quotas import ServerBusy
from shared.xenapi.errors import (
    CannotContactHost,
    HandleInvalid,
    HostIsSlave,
    HostOffline,
    HostStillBooting,
    InternalError,
    OperationNotAllowed,
    PermissionDenied,
    SessionAuthenticationFailed,
    SessionInvalid,
    UuidInvalid,
    XenApiError,
)

# As in xapi: pages from any site may call, because the session is a parameter and never a cookie.
CORS: Final = {
    "Access-Control-Allow-Origin": "*",
    "Access-Control-Allow-Headers": "X-Requested-With",
}


class LengthMissing(OperationNotAllowed):
    """The end of a request's body is not known."""


# For all other errors, which are due to the state of what is asked for.
_CONFLICT: Final = 409
_STATUS: Final[dict[type[XenApiError], int]] = {
    SessionInvalid: 401,
    SessionAuthenticationFailed: 401,
    PermissionDenied: 403,
    HandleInvalid: 404,
    UuidInvalid: 404,
    InternalError: 500,
    CannotContactHost: 503,
    HostIsSlave: 503,
    HostOffline: 503,
    HostStillBooting: 503,
    ServerBusy: 503,
    LengthMissing: 411,
}


def refusal(error: XenApiError) -> Response:
    """Return the answer to a request that failed with this error."""
    status = next((_STATUS[kind] for kind in type(error).__mro__ if kind in _STATUS), _CONFLICT)
    response = plain(" ".join(error.description) + "\n", status=status)
    if status == 401:
        response.headers["WWW-Authenticate"] = 'Basic realm="vmpool"'
    return response


def respond(content: bytes, content_type: str, *, status: int = 200) -> Response:
    """Return a response with exactly this content type."""
    # Set as a header: Starlette would add a charset to a media type, and some clients reject that.
    return Response(
        content,
        status_code=status,
        headers={"Content-Type": content_type, "Date": formatdate(usegmt=True), **CORS},
    )


def plain(text: str, *, status: int = 200, closes: bool = False) -> Response:
    """Return a response with plain text."""
    response = respond(text.encode(), "text/plain", status=status)
    if closes:
        response.headers["Connection"] = "close"
    return response


def moved(url: URL) -> Response:
    """Return a redirection."""
    response = plain("The leader answers this.\n", status=302)
    response.headers["Location"] = str(url)
    return response
