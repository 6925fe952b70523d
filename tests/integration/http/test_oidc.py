"""Users of an OpenID Connect provider log in with a browser or a token, with the roles of their
groups.
"""

import asyncio
import json
import re
import urllib.parse
import warnings
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, Final, cast

import httpx
import pytest
from joserfc import jwt
from joserfc.jwk import OctKey, RSAKey
from starlette.applications import Starlette

from pool_master.core.log.hash_chain import EMPTY_TAIL
from pool_master.shell.api.dispatch import Api
from pool_master.shell.log.writer import Writer
from pool_master.shell.process.sources import REAL_SOURCES
from pool_master.shell.server.oidc_login import oidc_login_routes
from pool_master.shell.sessions import accounts as accounts_module
from pool_master.shell.sessions.accounts import Accounts, User
from pool_master.shell.sessions.oidc import LoginAttempt, OidcProvider, ProviderUnavailable
from pool_master.shell.sessions.sessions import Sessions
from shared.xenapi.enums import Role
from shared.xenapi.errors import SessionAuthenticationFailed
from tests.integration.http.group_roles import a_pool
from tests.support.http import TIMEOUT_S
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords

# The provider is built on what its authors deprecate.
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

HERE: Final = "http://master.example.org"
ANNA: Final[dict[str, object]] = {"preferred_username": "anna", "groups": ["operations", "cooks"]}


@pytest.fixture(scope="module")
def issuer() -> Iterator[str]:
    """A running provider that knows anna and bert; give its address."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        from oidc_provider_mock import User as Known
        from oidc_provider_mock import run_server_in_thread

        bert: dict[str, object] = {"preferred_username": "bert", "groups": []}
        users = [Known(sub="1", claims=ANNA), Known(sub="2", claims=bert)]
        with run_server_in_thread(user_claims=users) as server:
            yield f"http://localhost:{server.server_port}"


@pytest.fixture
def provider(issuer: str) -> OidcProvider:
    return OidcProvider(issuer, "vmpool", secret="between us")


async def token_of(provider: OidcProvider, subject: str) -> str:
    """Sign in at the provider as a browser does, and return the token."""
    sign_in = LoginAttempt.generate()
    address = await provider.authorization_url(sign_in, f"{HERE}/sign-in/done")
    code = await allowed(address, subject)
    return await provider.exchange_code(code["code"], sign_in, f"{HERE}/sign-in/done")


async def allowed(address: str, subject: str) -> dict[str, str]:
    """Agree on the provider's page; return with what it sends the browser back."""
    async with httpx.AsyncClient(timeout=TIMEOUT_S) as browser:
        answer = await browser.post(address, data={"sub": subject})
    back = urllib.parse.urlsplit(answer.headers["location"])
    return dict(urllib.parse.parse_qsl(back.query))


async def test_a_token_is_a_password_with_the_roles_of_its_users_groups(
    provider: OidcProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accounts_module, "FAILURE_DELAY_S", 0.0)
    accounts = Accounts({}, REAL_SOURCES, provider=provider)
    who = await accounts.authenticate("", await token_of(provider, "1"), "192.0.2.1", a_pool().pool)
    assert (who.name, who.role, who.subject) == ("anna", Role.POOL_OPERATOR, "OpaqueRef:operations")
    for there in (a_pool(), a_pool("bert")):  # a group that is called like the user
        with pytest.raises(SessionAuthenticationFailed, match="no role"):
            await accounts.authenticate("", await token_of(provider, "2"), "192.0.2.1", there.pool)

    taken = Accounts({"anna": User.with_password("anna", "x")}, REAL_SOURCES, provider=provider)
    with pytest.raises(SessionAuthenticationFailed, match="name of a local account"):
        await taken.authenticate("", await token_of(provider, "1"), "192.0.2.1", a_pool().pool)


async def test_only_tokens_of_this_provider_for_this_client_are_accepted(
    provider: OidcProvider, issuer: str
) -> None:
    token = await token_of(provider, "1")
    good = {"iss": issuer, "aud": "vmpool", "exp": 2**33, "preferred_username": "root"}
    forged = RSAKey.generate_key(2048, {"kid": "x"})
    public = json.dumps(provider._key_set().as_dict()).encode()
    wrong = [
        jwt.encode({"alg": "RS256", "kid": "x"}, good, forged),
        # Signed with what everybody knows, as if it were a shared secret.
        jwt.encode({"alg": "HS256"}, good, OctKey.import_key(public), algorithms=["HS256"]),
        f"{token[:-8]}AAAAAAAA",
        ".".join((*token.split(".")[:2], "")),
        "a.b.c",
        "correct horse",
    ]
    assert await provider.verify_token(token) is not None
    assert [await provider.verify_token(each) for each in wrong] == [None] * len(wrong)
    assert await provider.verify_token(token, nonce="another") is None
    assert await OidcProvider(issuer, "another client").verify_token(token) is None
    with pytest.raises(ProviderUnavailable):
        await OidcProvider("http://example.org", "vmpool").verify_token(token)


@pytest.fixture
async def master(provider: OidcProvider) -> AsyncIterator[tuple[httpx.AsyncClient, Sessions]]:
    """A leader's sign-in pages, in a browser, and its sessions."""
    log = MemoryLog(MemoryRecords([]))
    writer = Writer(log, a_pool().pool, EMPTY_TAIL, term=1, wall_clock_us=lambda: 1)
    writing = asyncio.create_task(writer.run())
    sessions = Sessions({}, provider=provider, sources=replace(REAL_SOURCES))

    async def require_services() -> Any:
        return SimpleNamespace(writer=writer)

    api = cast(
        "Api",
        SimpleNamespace(
            leader=SimpleNamespace(require_services=require_services), sessions=sessions
        ),
    )
    app = Starlette(routes=oidc_login_routes(api, provider))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url=HERE) as browser:
        yield browser, sessions
    writing.cancel()
    await asyncio.gather(writing, return_exceptions=True)


async def test_a_browser_logs_in_and_the_web_ui_has_a_session(
    master: tuple[httpx.AsyncClient, Sessions],
) -> None:
    browser, sessions = master
    begun = await browser.get("/sign-in")
    code = await allowed(begun.headers["location"], "1")

    done = await browser.get("/sign-in/done", params=code)

    found = re.search(r'setItem\("vmpool.session", "(OpaqueRef:[\w-]+)"\)', done.text)
    assert found is not None, done.text
    assert sessions.use(found[1]).auth_user_name == "anna"
    # The code and the cookie are used up.
    assert (await browser.get("/sign-in/done", params=code)).status_code == 400


async def test_a_login_that_another_browser_started_is_refused(
    master: tuple[httpx.AsyncClient, Sessions],
) -> None:
    """Otherwise an attacker could log other users in to the attacker's account."""
    browser, sessions = master
    begun = await browser.get("/sign-in")
    code = await allowed(begun.headers["location"], "1")
    browser.cookies.clear()
    await browser.get("/sign-in")
    assert (await browser.get("/sign-in/done", params=code)).status_code == 400
    assert len(sessions) == 0
