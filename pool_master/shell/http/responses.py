"""Builds HTTP responses, including error responses with a XenAPI code in the body."""

from email.utils import formatdate
from typing import Final

from starlette.datastructures import URL
from starlette.responses import Response

from shared.limits.quotas import ServerBusy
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

# As in xapi, pages from any site may call the API, because the session is a parameter and never a
# cookie.
CORS_HEADERS: Final = {
    "Access-Control-Allow-Origin": "*",
    "Access-Control-Allow-Headers": "X-Requested-With",
}


class LengthMissing(OperationNotAllowed):
    """The request does not specify the length of its body (HTTP 411)."""


# The status for all other errors, which are caused by the state of the requested object.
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


def error_response(error: XenApiError) -> Response:
    """Return a plain-text response with the error's description and a matching HTTP status."""
    status = next((_STATUS[kind] for kind in type(error).__mro__ if kind in _STATUS), _CONFLICT)
    response = text_response(" ".join(error.description) + "\n", status=status)
    # A challenge would make a browser block the web UI with its own password dialog.
    has_session_ended = isinstance(error, SessionInvalid) and any(error.parameters)
    if status == 401 and not has_session_ended:
        response.headers["WWW-Authenticate"] = 'Basic realm="vmpool"'
    return response


def make_response(content: bytes, content_type: str, *, status: int = 200) -> Response:
    """Return a response with exactly this content type, and with the Date and CORS headers."""
    # Set as a header: Starlette would add a charset to a media type, and some clients reject that.
    return Response(
        content,
        status_code=status,
        headers={"Content-Type": content_type, "Date": formatdate(usegmt=True), **CORS_HEADERS},
    )


def text_response(text: str, *, status: int = 200, close_connection: bool = False) -> Response:
    """Return a plain-text response, optionally with the header `Connection: close`."""
    response = make_response(text.encode(), "text/plain", status=status)
    if close_connection:
        response.headers["Connection"] = "close"
    return response


def redirect_to_leader(url: URL) -> Response:
    """Return an HTTP 302 redirect to `url`, which is on the leader."""
    response = text_response("The leader handles this request.\n", status=302)
    response.headers["Location"] = str(url)
    return response
