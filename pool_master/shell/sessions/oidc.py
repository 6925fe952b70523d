"""Signs in users of an OpenID Connect provider: asks it for a token, and checks tokens by its keys.

A token is good for a password in `session.login_with_password`, so that programs that have one need no browser. It names the
user and its groups, whose roles the pool knows. Only signed tokens count that were made by this provider for this client.
"""

import asyncio
import base64
import hashlib
import re
import secrets
import time
import urllib.parse
import urllib.request
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final
from urllib.error import HTTPError

import msgspec
import structlog

log = structlog.get_logger(__name__)

ANSWER_S_MAX: Final = 10.0
ANSWER_BYTES_MAX: Final = 1 << 20
# Providers replace their keys. A token with an unknown one asks for them again, but not more often than this.
KEYS_S_MIN: Final = 60.0
TOKEN_CHARACTERS_MAX: Final = 20_000
# Those that a public key checks: with others, whoever knows the public key could sign.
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
CLOCK_S_MAX: Final = 60
_TOKEN: Final = re.compile(r"[\w-]+\.[\w-]+\.[\w-]+", re.ASCII)


class ProviderUnavailable(Exception):
    """The provider cannot be asked now, or refuses."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenUser:
    """Whom a token names, with its groups."""

    name: str
    groups: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class SignIn:
    """What one sign-in in a browser must prove when it comes back; all are random."""

    state: str
    nonce: str
    verifier: str

    @classmethod
    def begin(cls) -> "SignIn":
        """Return new secrets."""
        return cls(*(secrets.token_urlsafe(32) for _ in range(3)))


class OidcProvider:
    """The provider at `issuer`, where vmpool is known as `client_id`; `secret` is "" for a public client."""

    def __init__(
        self,
        issuer: str,
        client_id: str,
        *,
        secret: str = "",
        user_claim: str = "preferred_username",
        groups_claim: str = "groups",
    ) -> None:
        self._issuer = issuer
        self._client_id = client_id
        self._secret = secret
        self._user_claim = user_claim
        self._groups_claim = groups_claim
        self._metadata: dict[str, Any] = {}
        self._keys: Any = None
        self._keys_at = 0.0

    async def user_of(self, token: str, *, nonce: str = "") -> TokenUser | None:
        """Return whom a token names, None if it is not valid here; `nonce` must be in it, if there is one.

        Raises:
            ProviderUnavailable: its keys cannot be read.
        """
        if not is_signed_token(token):
            return None
        return await asyncio.to_thread(self._user_of, token, nonce)

    async def address_of(self, sign_in: SignIn, return_to: str) -> str:
        """Return the provider's page on which a browser begins to sign in.

        Raises:
            ProviderUnavailable: it does not answer.
        """
        metadata = await asyncio.to_thread(self._described)
        digest = hashlib.sha256(sign_in.verifier.encode()).digest()
        query = {
            "response_type": "code",
            "client_id": self._client_id,
            "redirect_uri": return_to,
            "scope": "openid profile email",
            "state": sign_in.state,
            "nonce": sign_in.nonce,
            "code_challenge": base64.urlsafe_b64encode(digest).decode().rstrip("="),
            "code_challenge_method": "S256",
        }
        return f"{metadata['authorization_endpoint']}?{urllib.parse.urlencode(query)}"

    async def token_for(self, code: str, sign_in: SignIn, return_to: str) -> str:
        """Return the token for the code with which the browser has come back.

        Raises:
            ProviderUnavailable: it does not answer, or does not accept the code.
        """
        return await asyncio.to_thread(self._token_for, code, sign_in, return_to)

    def _token_for(self, code: str, sign_in: SignIn, return_to: str) -> str:
        asked = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": return_to,
            "client_id": self._client_id,
            "code_verifier": sign_in.verifier,
        }
        login = {}
        if self._secret:
            words = map(urllib.parse.quote_plus, (self._client_id, self._secret))
            login["Authorization"] = f"Basic {base64.b64encode(':'.join(words).encode()).decode()}"
        answer = _ask(self._described()["token_endpoint"], asked, login)
        return str(answer.get("id_token", ""))

    def _user_of(self, token: str, nonce: str) -> TokenUser | None:
        from joserfc import errors, jwt  # noqa: PLC0415 - only for those who have a provider

        try:
            claims = self._decoded(token).claims
            jwt.JWTClaimsRegistry(
                leeway=CLOCK_S_MAX,
                iss={"essential": True, "value": self._issuer},
                aud={"essential": True, "value": self._client_id},
                exp={"essential": True},
            ).validate(claims)
            # A token for several clients could have been given to one of the others.
            is_ours = claims.get("azp", self._client_id) == self._client_id
            name = claims.get(self._user_claim)
            if not is_ours or (nonce and claims.get("nonce") != nonce) or not _is_name(name):
                log.info("oidc.token_refused", why="not for this sign-in, or without a user")
                return None
        except (errors.JoseError, ValueError) as error:
            log.info("oidc.token_refused", why=str(error))
            return None
        groups = claims.get(self._groups_claim, ())
        found = groups if isinstance(groups, list) else ()
        return TokenUser(
            name=str(name), groups=tuple(group for group in found if isinstance(group, str))
        )

    def _decoded(self, token: str) -> Any:
        """Return the token, whose signature is right; the provider may have new keys."""
        from joserfc import errors, jwt  # noqa: PLC0415

        try:
            return jwt.decode(token, self._key_set(), algorithms=ALGORITHMS)
        except (errors.JoseError, ValueError):
            if time.monotonic() - self._keys_at < KEYS_S_MIN:
                raise
            self._keys = None
            return jwt.decode(token, self._key_set(), algorithms=ALGORITHMS)

    def _key_set(self) -> Any:
        from joserfc.jwk import KeySet  # noqa: PLC0415

        if self._keys is None:
            self._keys = KeySet.import_key_set(_ask(self._described()["jwks_uri"]))
            self._keys_at = time.monotonic()
        return self._keys

    def _described(self) -> dict[str, Any]:
        if not self._metadata:
            found = _ask(f"{self._issuer.rstrip('/')}/.well-known/openid-configuration")
            needed = ("authorization_endpoint", "token_endpoint", "jwks_uri")
            if found.get("issuer") != self._issuer or not all(map(found.get, needed)):
                raise ProviderUnavailable(f"{self._issuer} does not describe itself as that")
            self._metadata = found
        return self._metadata


def is_signed_token(text: str) -> bool:
    """Return whether this looks like a signed token, and not like a password."""
    if len(text) > TOKEN_CHARACTERS_MAX or _TOKEN.fullmatch(text) is None:
        return False
    # A passphrase can also have three parts, as in "correct.horse.battery".
    try:
        return b'"alg"' in base64.urlsafe_b64decode(text.partition(".")[0] + "==")
    except ValueError:
        return False


def _is_name(name: object) -> bool:
    return isinstance(name, str) and name.isprintable() and bool(name.strip())


def _ask(
    url: str, form: Mapping[str, str] | None = None, headers: Mapping[str, str] | None = None
) -> dict[str, Any]:
    if not url.startswith(("https://", "http://127.0.0.1:", "http://localhost:")):
        raise ProviderUnavailable(f"{url} is not encrypted")
    body = urllib.parse.urlencode(form).encode() if form else None
    try:
        request = urllib.request.Request(url, body, dict(headers or {}))  # noqa: S310 - checked above
        with urllib.request.urlopen(request, timeout=ANSWER_S_MAX) as answer:  # noqa: S310
            found = msgspec.json.decode(answer.read(ANSWER_BYTES_MAX))
    except (OSError, ValueError) as error:
        if isinstance(error, HTTPError):
            error.close()
        log.warning("oidc.unavailable", url=url, why=str(error))
        raise ProviderUnavailable(f"{url}: {error}") from error
    return found if isinstance(found, dict) else {}
