"""Login to the web UI through an OpenID Connect provider (authorization code flow).

GET /sign-in redirects the browser to the provider, which sends it back with a code. The secrets of
the login attempt are in an HttpOnly cookie, so the master keeps no state.
"""

import hmac
import secrets
from dataclasses import dataclass
from typing import Final

import msgspec
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

from pool_master.shell.api.dispatch import Api
from pool_master.shell.http.addresses import url_at_leader
from pool_master.shell.http.peers import peer_of
from pool_master.shell.http.responses import error_response, text_response
from pool_master.shell.server.web_ui import UI_PATH
from pool_master.shell.sessions.oidc import (
    REASON_CHARACTERS_MAX,
    LoginAttempt,
    OidcProvider,
    ProviderUnavailable,
)
from pool_master.shell.sessions.sessions import LOGIN_METHOD
from shared.xenapi.errors import HostIsSlave, SessionAuthenticationFailed, XenApiError

SIGN_IN_PATH: Final = "/sign-in"
CALLBACK_PATH: Final = "/sign-in/done"
# The query parameter and the end of the cookie for a login without the scope `groups`.
WITHOUT_GROUPS: Final = "without-groups"
COOKIE: Final = "vmpool_sign_in"
COOKIE_LIFETIME_S: Final = 600
# The web UI's keys in sessionStorage for its session, and for the view that was open before the
# login.
_SESSION_KEY: Final = "vmpool.session"
_LOCATION_KEY: Final = "vmpool.place"


def oidc_login_routes(api: Api, provider: OidcProvider) -> list[Route]:
    """Return the routes that start an OpenID Connect login and receive its callback."""
    handlers = _LoginHandlers(api, provider)
    return [
        Route(SIGN_IN_PATH, handlers.begin, methods=["GET"]),
        Route(CALLBACK_PATH, handlers.callback, methods=["GET"]),
    ]


@dataclass(frozen=True, slots=True)
class _LoginHandlers:
    api: Api
    provider: OidcProvider

    async def begin(self, request: Request) -> Response:
        """Redirect the browser to the provider, and store the attempt's secrets in a cookie.

        A standby master redirects to the leader instead.
        """
        attempt, is_retry = LoginAttempt.generate(), WITHOUT_GROUPS in request.query_params
        try:
            await self.api.leader.require_services()  # Only the leader creates sessions.
            url = await self.provider.authorization_url(
                attempt, _callback_url(request), asks_for_groups=not is_retry
            )
        except HostIsSlave as error:
            return RedirectResponse(url_at_leader(request, error.parameters[0]))
        except XenApiError as error:
            return error_response(error)
        except ProviderUnavailable as error:
            return text_response(f"The identity provider is unavailable: {error}\n", status=502)
        response = RedirectResponse(url)
        response.set_cookie(
            COOKIE,
            ".".join(
                (attempt.state, attempt.nonce, attempt.verifier, WITHOUT_GROUPS if is_retry else "")
            ),
            max_age=COOKIE_LIFETIME_S,
            path=SIGN_IN_PATH,
            secure=request.url.scheme == "https",
            httponly=True,
            samesite="lax",
        )
        return response

    async def callback(self, request: Request) -> Response:
        """Verify the provider's redirect, exchange its code for a token, and create a session.

        Returns the page that opens the web UI with that session, or a plain-text error response.
        """
        parts = request.cookies.get(COOKIE, "").split(".")
        state, code = (request.query_params.get(name, "") for name in ("state", "code"))
        if len(parts) != 4 or not hmac.compare_digest(parts[0].encode(), state.encode()):
            return text_response(
                "This login has expired or was not started here. Log in again.\n", status=400
            )
        if not code:
            return self._without_code(request, is_retry=bool(parts[3]))
        return await self._log_in(request, code, LoginAttempt(*parts[:3]))

    async def _log_in(self, request: Request, code: str, attempt: LoginAttempt) -> Response:
        try:
            token = await self.provider.exchange_code(code, attempt, _callback_url(request))
            if await self.provider.verify_token(token, nonce=attempt.nonce) is None:
                self._record_rejection(request)
                return text_response(
                    "The identity provider did not return a valid token.\n", status=403
                )
            services = await self.api.leader.require_services()
            session = await self.api.sessions.login(
                "", token, "vmpool web page", peer=peer_of(request.scope), writer=services.writer
            )
        except SessionAuthenticationFailed as error:  # A 401 would open a password dialog.
            user, why = error.parameters[:2]
            return text_response(f"{user or 'You'} cannot log in: {why}.\n", status=403)
        except XenApiError as error:
            return error_response(error)
        except ProviderUnavailable as error:
            return text_response(
                f"The login at the identity provider failed: {error}\n", status=502
            )
        return session_handoff_page(session)

    def _without_code(self, request: Request, *, is_retry: bool) -> Response:
        """Respond to the provider's refusal."""
        error, why = (request.query_params.get(x, "") for x in ("error", "error_description"))
        # Keycloak lists the scopes of all its clients, and rejects those that this one lacks.
        if error == "invalid_scope" and not is_retry:
            return RedirectResponse(f"{SIGN_IN_PATH}?{WITHOUT_GROUPS}=1")
        self._record_rejection(request)
        reason = f"{error or 'no code'} {why}"[:REASON_CHARACTERS_MAX].strip()
        return text_response(f"The identity provider rejected the login: {reason}\n", status=403)

    def _record_rejection(self, request: Request) -> None:
        """Record a failed login, if this master is the leader."""
        if services := self.api.leader.services:
            peer = peer_of(request.scope)
            self.api.sessions.record_failed_login("", peer, services.writer, cause=LOGIN_METHOD)


def _callback_url(request: Request) -> str:
    return f"{request.url.scheme}://{request.url.netloc}{CALLBACK_PATH}"


def session_handoff_page(session: str) -> Response:
    """Return an HTML page that stores the session in the browser and opens the web UI.

    The response also deletes the cookie of the login attempt.
    """
    nonce = secrets.token_urlsafe(16)
    session_key, ref, ui_path, location_key = (
        msgspec.json.encode(text).decode()
        for text in (_SESSION_KEY, session, UI_PATH, _LOCATION_KEY)
    )
    script = (
        f"sessionStorage.setItem({session_key}, {ref});"
        f" location.replace({ui_path} + (sessionStorage.getItem({location_key}) ?? ''));"
    )
    response = Response(
        f'<!doctype html><title>vmpool</title><script nonce="{nonce}">{script}</script>',
        media_type="text/html",
        headers={
            "Content-Security-Policy": f"default-src 'none'; script-src 'nonce-{nonce}'",
            "Cache-Control": "no-store",
            "Referrer-Policy": "no-referrer",
        },
    )
    response.delete_cookie(COOKIE, path=SIGN_IN_PATH)
    return response
