"""Extracts the credentials from an HTTP request: a session, HTTP Basic or a Bearer token.

To prevent cross-site request forgery (CSRF), cookies and the Authorization header are ignored in
cross-origin requests, to which browsers can add them automatically.
"""

import base64
import binascii
from dataclasses import dataclass, field

from starlette.requests import Request

from pool_master.shell.http.peers import is_cross_origin


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpCredentials:
    """A session reference, a user and a password, or a token in `password` with no user."""

    session: str = field(default="", repr=False)
    user: str = ""
    password: str = field(default="", repr=False)


def credentials_of(request: Request) -> HttpCredentials:
    """Return a request's credentials, which are empty if it has none.

    The sources are, in this order: the query parameter `session_id`, the cookie `session_id`, and
    the Authorization header. A cross-origin request can use only the first.
    """
    if session := request.query_params.get("session_id", ""):
        return HttpCredentials(session=session)
    if is_cross_origin(request.headers):
        return HttpCredentials()
    if session := request.cookies.get("session_id", ""):
        return HttpCredentials(session=session)
    scheme, _, text = request.headers.get("authorization", "").partition(" ")
    match scheme.lower():
        case "bearer":
            return HttpCredentials(password=text.strip())
        case "basic":
            return _parse_basic_auth(text)
        case _:
            return HttpCredentials()


def _parse_basic_auth(text: str) -> HttpCredentials:
    try:
        decoded = base64.b64decode(text, validate=True).decode()
    except binascii.Error, ValueError:
        return HttpCredentials()
    user, _, password = decoded.partition(":")
    return HttpCredentials(user=user, password=password)
