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
from contextlib import suppress
from dataclasses import dataclass
from http.client import HTTPException
from typing import Any, Final, TypeGuard, TypeVar
from urllib.error import HTTPError

import msgspec
import structlog

from pool_master.shell.sessions.external_users import OIDC_ID, ExternalUser
from shared.network.http_proxy import HttpProxy, ProxySource, no_proxy, url_opener
from shared.process.cache import evict_oldest
from shared.xenapi.errors import LoginRefused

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
LOGINS_IN_PROGRESS_MAX: Final = 100
REASON_CHARACTERS_MAX: Final = 300
USER_CLAIM: Final = "preferred_username"
# Google's tokens name their issuer with or without the scheme.
_GOOGLE: Final = "accounts.google.com"
_TOKEN: Final = re.compile(r"[\w-]+\.[\w-]+\.[\w-]+", re.ASCII)

Result = TypeVar("Result")


class ProviderUnavailable(Exception):
    """The identity provider is unreachable, or has rejected the request."""


@dataclass(frozen=True, slots=True)
class LoginAttempt:
    """The random secrets of one browser login: OAuth state, nonce and PKCE code verifier."""

    state: str
    nonce: str
    verifier: str

    @classmethod
    def generate(cls) -> LoginAttempt:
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
        user_claim: str = USER_CLAIM,
        groups_claim: str = "groups",
        proxy: ProxySource = no_proxy,
    ) -> None:
        self._issuer = issuer
        self._client_id = client_id
        self._secret = secret
        self._user_claim = user_claim
        self._groups_claim = groups_claim
        self._metadata: dict[str, Any] = {}
        # The claims of the userinfo endpoint, by the ID token of the same browser login.
        self._userinfo: dict[str, dict[str, Any]] = {}
        self._keys: Any = None
        self._keys_fetched_at = 0.0
        self._current_proxy = proxy
        self._proxy: HttpProxy | None = None

    async def verify_token(self, token: str, *, nonce: str = "") -> ExternalUser | None:
        """Verify an ID token, and return its user, or None if the token is invalid.

        If `nonce` is given, the token must contain it.

        Raises:
            ProviderUnavailable: the provider's keys cannot be fetched.
            LoginRefused: the token is valid, but has no usable name.
        """
        if not is_signed_token(token):
            return None
        return await self._in_thread(self._verify_token, token, nonce)

    async def authorization_url(
        self, attempt: LoginAttempt, redirect_uri: str, *, asks_for_groups: bool = True
    ) -> str:
        """Return the provider's URL at which a browser starts the login.

        Okta sends groups only for the scope `groups`, which other providers reject. It is therefore
        requested only if the provider lists it.

        Raises:
            ProviderUnavailable: the provider's metadata cannot be fetched.
        """
        metadata = await self._in_thread(self._discovery_document)
        digest = hashlib.sha256(attempt.verifier.encode()).digest()
        has_groups = asks_for_groups and "groups" in (metadata.get("scopes_supported") or ())
        query = {
            "response_type": "code",
            "client_id": self._client_id,
            "redirect_uri": redirect_uri,
            "scope": "openid profile email" + (" groups" if has_groups else ""),
            "state": attempt.state,
            "nonce": attempt.nonce,
            "code_challenge": base64.urlsafe_b64encode(digest).decode().rstrip("="),
            "code_challenge_method": "S256",
        }
        endpoint = metadata["authorization_endpoint"]
        return f"{endpoint}{'&' if '?' in endpoint else '?'}{urllib.parse.urlencode(query)}"

    async def exchange_code(self, code: str, attempt: LoginAttempt, redirect_uri: str) -> str:
        """Exchange an authorization code for an ID token, which is not yet verified.

        The result is "" if the provider's response has no ID token.

        Raises:
            ProviderUnavailable: the provider does not respond, or rejects the code.
        """
        response = await self._in_thread(self._exchange_code, code, attempt, redirect_uri)
        token = str(response.get("id_token", ""))
        if is_signed_token(token):
            self._userinfo[token] = await self._in_thread(self._missing_claims, token, response)
            evict_oldest(self._userinfo, LOGINS_IN_PROGRESS_MAX)
        return token

    async def _in_thread(self, request: Callable[..., Result], *arguments: object) -> Result:
        """Run a method that may contact the provider, with the pool's current HTTP proxy."""
        self._proxy = await self._current_proxy()
        return await asyncio.to_thread(request, *arguments)

    def _exchange_code(self, code: str, attempt: LoginAttempt, redirect_uri: str) -> dict[str, Any]:
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": redirect_uri,
            "code_verifier": attempt.verifier,
        }
        metadata, headers = self._discovery_document(), {}
        methods = metadata.get("token_endpoint_auth_methods_supported") or ["client_secret_basic"]
        # Okta rejects a request that names the client both in the header and in the body.
        if self._secret and "client_secret_basic" in methods:
            login = ":".join(map(urllib.parse.quote_plus, (self._client_id, self._secret)))
            headers["Authorization"] = f"Basic {base64.b64encode(login.encode()).decode()}"
        else:
            form["client_id"] = self._client_id
            form |= {"client_secret": self._secret} if self._secret else {}
        return _fetch_json(
            metadata["token_endpoint"], self._proxy, form, headers, secret=self._secret
        )

    def _missing_claims(self, token: str, response: Mapping[str, Any]) -> dict[str, Any]:
        """Return the userinfo endpoint's claims if the ID token lacks some, as GitLab's does."""
        claims, url = self._valid_claims(token), self._discovery_document().get("userinfo_endpoint")
        if not (claims and url) or {self._user_claim, self._groups_claim} <= claims.keys():
            return {}
        headers = {"Authorization": f"Bearer {response.get('access_token')}"}
        with suppress(ProviderUnavailable):  # The ID token may be enough for a role.
            found = _fetch_json(url, self._proxy, None, headers)
            # OpenID Connect Core 1.0, 5.3.2
            return found if found.get("sub") == claims["sub"] else {}
        return {}

    def _verify_token(self, token: str, nonce: str) -> ExternalUser | None:
        claims = self._valid_claims(token)
        if not claims or (nonce and claims.get("nonce") != nonce):
            return None
        claims = self._userinfo.get(token, {}) | claims
        groups = claims.get(self._groups_claim)
        return ExternalUser(
            name=self._name_in(claims),
            # Some providers write a single value without a list.
            groups=tuple(filter(_is_name, groups if isinstance(groups, list) else [groups])),
            key=OIDC_ID,
            id=str(claims["sub"]),
            source=self._issuer,
            why_no_groups=(
                "the user has too many groups for a token: let the provider send only the groups"
                " that are assigned to the application"
                if self._groups_claim in (claims.get("_claim_names") or ()) or "hasgroups" in claims
                else f"the identity provider has sent no groups in the claim {self._groups_claim}"
            ),
        )

    def _name_in(self, claims: Mapping[str, Any]) -> str:
        """Return the user's name, or raise LoginRefused. Google has only the mail address."""
        claim, is_verified = self._user_claim, claims.get("email_verified")
        if claim == USER_CLAIM and claim not in claims and is_verified in (True, "true"):
            claim = "email"
        if claim == "email" and is_verified in (False, "false"):
            raise LoginRefused("", "the identity provider has not verified your mail address")
        if not _is_name(name := claims.get(claim)):
            raise LoginRefused(
                "",
                f"the identity provider has sent no name in the claim {claim}: set oidc_user_claim"
                f" to one of {', '.join(sorted(claims))}",
            )
        return name

    def _valid_claims(self, token: str) -> dict[str, Any]:
        """Return the claims of a token that the provider has signed for this client; else {}."""
        from joserfc import errors, jwt  # noqa: PLC0415 - most pools have no provider

        issuers = [self._issuer, *([_GOOGLE] if self._issuer == f"https://{_GOOGLE}" else [])]
        try:
            claims: dict[str, Any] = self._decode_token(token).claims
            jwt.JWTClaimsRegistry(
                leeway=CLOCK_SKEW_MAX_S,
                iss={"essential": True, "values": [*issuers]},
                aud={"essential": True, "value": self._client_id},
                # A token for several clients could have been given to one of the others.
                azp={"value": self._client_id},
                exp={"essential": True},
                sub={"essential": True},
            ).validate(claims)
        except (errors.JoseError, ValueError) as error:
            log.info("oidc.token_refused", why=str(error))
            return {}
        return claims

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
        except errors.JoseError, ValueError:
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
            if (issuer := document.get("issuer")) != self._issuer:
                raise ProviderUnavailable(
                    f"oidc_issuer is {self._issuer}, but the provider calls itself {issuer}"
                )
            if not all(map(document.get, required_keys)):
                raise ProviderUnavailable(f"the discovery document of {issuer} lacks an endpoint")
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


def _is_name(name: object) -> TypeGuard[str]:
    return isinstance(name, str) and name.isprintable() and bool(name.strip())


def _fetch_json(
    url: str,
    proxy: HttpProxy | None,
    form: Mapping[str, str] | None = None,
    headers: Mapping[str, str] | None = None,
    *,
    secret: str = "",
) -> dict[str, Any]:
    """GET a URL, or POST `form` to it, and return the JSON object; {} for other JSON values.

    Raises:
        ProviderUnavailable: the URL is neither HTTPS nor local, or the request has failed. The
            text has the provider's reason, without `secret`.
    """
    if not url.startswith(("https://", "http://127.0.0.1:", "http://localhost:")):
        raise ProviderUnavailable(f"{url} does not use HTTPS")
    body = urllib.parse.urlencode(form).encode() if form else None
    try:
        request = urllib.request.Request(url, body, dict(headers or {}))  # noqa: S310 - checked above
        with url_opener(proxy).open(request, timeout=RESPONSE_TIMEOUT_S) as response:
            found = msgspec.json.decode(response.read(RESPONSE_BYTES_MAX))
    except (OSError, ValueError, HTTPException) as error:
        why = _reason_of(error) if isinstance(error, HTTPError) else str(error)
        why = (why.replace(secret, "…") if secret else why)[:REASON_CHARACTERS_MAX]
        log.warning("oidc.unavailable", url=url, why=why)
        raise ProviderUnavailable(f"{url}: {why}") from error
    return found if isinstance(found, dict) else {}


def _reason_of(error: HTTPError) -> str:
    """Return the status, and the explanation of RFC 6749, 5.2, if the response has one."""
    with error, suppress(OSError, ValueError, HTTPException):
        found = msgspec.json.decode(error.read(RESPONSE_BYTES_MAX), type=dict[str, Any])
        return " ".join(f"{error}: {found.get('error_description') or found.get('error')}".split())
    return str(error)
