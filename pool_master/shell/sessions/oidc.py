"""An OpenID Connect client, which obtains ID tokens and verifies their signatures.

An ID token can be used as the password in `session.login_with_password`, so a program that has one
needs no browser. The token names the user and the user's groups, and the pool assigns their roles.
Only tokens that this provider has signed for this client are accepted.
"""

import asyncio
import base64
import hashlib
import re
import secrets
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from http.client import HTTPException
from typing import Any, Final, TypeVar
from urllib.error import HTTPError

import msgspec
import structlog

from shared.network.http_proxy import HttpProxy, ProxySource, no_proxy, url_opener

log = structlog.get_logger(__name__)

RESPONSE_TIMEOUT_S: Final = 10.0
RESPONSE_BYTES_MAX: Final = 1 << 20
# Providers rotate their keys. A token that cannot be verified causes the keys to be fetched again,
# at most once in this interval.
KEY_REFRESH_INTERVAL_S: Final = 60.0
TOKEN_CHARACTERS_MAX: Final = 20_000
# Only asymmetric algorithms are allowed. With a symmetric one, anyone who knows the public key
# could sign tokens.
ALGORITHMS: Final = (
    "RS256",
    "RS384",
    "RS512",
    "PS256",
    "PS384",
    "PS512",
    "ES256",
    "ES384",
    "EdDSA",
)
CLOCK_SKEW_MAX_S: Final = 60
_TOKEN: Final = re.compile(r"[\w-]+\.[\w-]+\.[\w-]+", re.ASCII)

Result = TypeVar("Result")


class ProviderUnavailable(Exception):
    """The identity provider is unreachable, or has rejected the request."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenUser:
    """The user name and the groups from an ID token."""

    name: str
    groups: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class LoginAttempt:
    """The random secrets of one browser login: OAuth state, nonce and PKCE code verifier."""

    state: str
    nonce: str
    verifier: str

    @classmethod
    def generate(cls) -> "LoginAttempt":
        """Return a login attempt with new random secrets."""
        return cls(*(secrets.token_urlsafe(32) for _ in range(3)))


class OidcProvider:
    """A client for the OpenID Connect provider at `issuer`.

    vmpool is registered there as `client_id`. `secret` is "" for a public client.
    """

    def __init__(
        self,
        issuer: str,
        client_id: str,
        *,
        secret: str = "",
        user_claim: str = "preferred_username",
        groups_claim: str = "groups",
        proxy: ProxySource = no_proxy,
    ) -> None:
        self._issuer = issuer
        self._client_id = client_id
        self._secret = secret
        self._user_claim = user_claim
        self._groups_claim = groups_claim
        self._metadata: dict[str, Any] = {}
        self._keys: Any = None
        self._keys_fetched_at = 0.0
        self._current_proxy = proxy
        self._proxy: HttpProxy | None = None

    async def verify_token(self, token: str, *, nonce: str = "") -> TokenUser | None:
        """Verify an ID token, and return its user, or None if the token is invalid.

        If `nonce` is given, the token must contain it.

        Raises:
            ProviderUnavailable: the provider's keys cannot be fetched.
        """
        if not is_signed_token(token):
            return None
        return await self._in_thread(self._verify_token, token, nonce)

    async def authorization_url(self, attempt: LoginAttempt, redirect_uri: str) -> str:
        """Return the provider's URL at which a browser starts the login.

        Raises:
            ProviderUnavailable: the provider's metadata cannot be fetched.
        """
        metadata = await self._in_thread(self._discovery_document)
        digest = hashlib.sha256(attempt.verifier.encode()).digest()
        query = {
            "response_type": "code",
            "client_id": self._client_id,
            "redirect_uri": redirect_uri,
            "scope": "openid profile email",
            "state": attempt.state,
            "nonce": attempt.nonce,
            "code_challenge": base64.urlsafe_b64encode(digest).decode().rstrip("="),
            "code_challenge_method": "S256",
        }
        return f"{metadata['authorization_endpoint']}?{urllib.parse.urlencode(query)}"

    async def exchange_code(self, code: str, attempt: LoginAttempt, redirect_uri: str) -> str:
        """Exchange an authorization code for an ID token, which is not yet verified.

        The result is "" if the provider's response has no ID token.

        Raises:
            ProviderUnavailable: the provider does not respond, or rejects the code.
        """
        return await self._in_thread(self._exchange_code, code, attempt, redirect_uri)

    async def _in_thread(self, request: Callable[..., Result], *arguments: object) -> Result:
        """Run a method that may contact the provider, with the pool's current HTTP proxy."""
        self._proxy = await self._current_proxy()
        return await asyncio.to_thread(request, *arguments)

    def _exchange_code(self, code: str, attempt: LoginAttempt, redirect_uri: str) -> str:
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": redirect_uri,
            "client_id": self._client_id,
            "code_verifier": attempt.verifier,
        }
        headers = {}
        if self._secret:
            credentials = map(urllib.parse.quote_plus, (self._client_id, self._secret))
            headers["Authorization"] = (
                f"Basic {base64.b64encode(':'.join(credentials).encode()).decode()}"
            )
        response = _fetch_json(
            self._discovery_document()["token_endpoint"], self._proxy, form, headers
        )
        return str(response.get("id_token", ""))

    def _verify_token(self, token: str, nonce: str) -> TokenUser | None:
        from joserfc import errors, jwt  # noqa: PLC0415 - most pools have no provider

        try:
            claims = self._decode_token(token).claims
            jwt.JWTClaimsRegistry(
                leeway=CLOCK_SKEW_MAX_S,
                iss={"essential": True, "value": self._issuer},
                aud={"essential": True, "value": self._client_id},
                exp={"essential": True},
            ).validate(claims)
            # A token for several clients could have been given to one of the others.
            is_ours = claims.get("azp", self._client_id) == self._client_id
            name = claims.get(self._user_claim)
            if not is_ours or (nonce and claims.get("nonce") != nonce) or not _is_name(name):
                log.info(
                    "oidc.token_refused",
                    why="the token is for another client or login, or has no user name",
                )
                return None
        except (errors.JoseError, ValueError) as error:
            log.info("oidc.token_refused", why=str(error))
            return None
        groups = claims.get(self._groups_claim, ())
        found = groups if isinstance(groups, list) else ()
        return TokenUser(
            name=str(name), groups=tuple(group for group in found if isinstance(group, str))
        )

    def _decode_token(self, token: str) -> Any:
        """Verify a token's signature and decode it, without validating its claims.

        After a failure, the keys are fetched again and the token is retried once, unless the keys
        are newer than KEY_REFRESH_INTERVAL_S.

        Raises:
            JoseError, ValueError: the token is invalid.
        """
        from joserfc import errors, jwt  # noqa: PLC0415

        try:
            return jwt.decode(token, self._key_set(), algorithms=ALGORITHMS)
        except (errors.JoseError, ValueError):
            if time.monotonic() - self._keys_fetched_at < KEY_REFRESH_INTERVAL_S:
                raise
            self._keys = None
            return jwt.decode(token, self._key_set(), algorithms=ALGORITHMS)

    def _key_set(self) -> Any:
        """Return the provider's public keys, fetching them unless they are cached."""
        from joserfc.jwk import KeySet  # noqa: PLC0415

        if self._keys is None:
            self._keys = KeySet.import_key_set(
                _fetch_json(self._discovery_document()["jwks_uri"], self._proxy)
            )
            self._keys_fetched_at = time.monotonic()
        return self._keys

    def _discovery_document(self) -> dict[str, Any]:
        """Return the provider's metadata, fetching and validating it on first use.

        Raises:
            ProviderUnavailable: it cannot be fetched, names another issuer, or lacks an endpoint.
        """
        if not self._metadata:
            document = _fetch_json(
                f"{self._issuer.rstrip('/')}/.well-known/openid-configuration", self._proxy
            )
            required_keys = ("authorization_endpoint", "token_endpoint", "jwks_uri")
            if document.get("issuer") != self._issuer or not all(map(document.get, required_keys)):
                raise ProviderUnavailable(
                    f"the discovery document of {self._issuer} names another issuer or lacks "
                    "an endpoint"
                )
            self._metadata = document
        return self._metadata


def is_signed_token(text: str) -> bool:
    """Return whether the text has the form of a signed JWT. The signature is not checked."""
    if len(text) > TOKEN_CHARACTERS_MAX or _TOKEN.fullmatch(text) is None:
        return False
    # A passphrase can also have three parts, as in "correct.horse.battery".
    try:
        return b'"alg"' in base64.urlsafe_b64decode(text.partition(".")[0] + "==")
    except ValueError:
        return False


def _is_name(name: object) -> bool:
    return isinstance(name, str) and name.isprintable() and bool(name.strip())


def _fetch_json(
    url: str,
    proxy: HttpProxy | None,
    form: Mapping[str, str] | None = None,
    headers: Mapping[str, str] | None = None,
) -> dict[str, Any]:
    """GET a URL, or POST `form` to it, and return the JSON object; {} for other JSON values.

    Raises:
        ProviderUnavailable: the URL is neither HTTPS nor local, or the request has failed.
    """
    if not url.startswith(("https://", "http://127.0.0.1:", "http://localhost:")):
        raise ProviderUnavailable(f"{url} does not use HTTPS")
    body = urllib.parse.urlencode(form).encode() if form else None
    try:
        request = urllib.request.Request(url, body, dict(headers or {}))  # noqa: S310 - checked above
        with url_opener(proxy).open(request, timeout=RESPONSE_TIMEOUT_S) as response:
            found = msgspec.json.decode(response.read(RESPONSE_BYTES_MAX))
    except (OSError, ValueError, HTTPException) as error:
        if isinstance(error, HTTPError):
            error.close()
        log.warning("oidc.unavailable", url=url, why=str(error))
        raise ProviderUnavailable(f"{url}: {error}") from error
    return found if isinstance(found, dict) else {}
