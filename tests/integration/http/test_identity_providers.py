"""A browser logs in at each of the providers that the guide names, or learns why it cannot."""

import re
from dataclasses import replace
from typing import Final

import httpx
import pytest
from starlette.applications import Starlette

from pool_master.core.api.accounts.subject import IS_GROUP
from pool_master.core.state.subject import SubjectConfig
from pool_master.shell.server.oidc_login import oidc_login_routes
from pool_master.shell.sessions.oidc import OidcProvider
from tests.support.identity_provider import IdentityProvider
from tests.support.logins import LoginPool
from tests.unit.pool_master.shell.sessions.subjects import subject

ANNA: Final = {"preferred_username": "anna"}
OPS: Final = {"groups": ["ops"]}
MAIL: Final = "gina@example.org"
WORKING: Final = {
    "Okta": IdentityProvider(claims=ANNA, scoped=OPS, listed=("groups",), allowed=("groups",)),
    "Entra ID": IdentityProvider(claims=ANNA | OPS),
    "Keycloak": IdentityProvider(claims=ANNA | {"groups": ["/ops"]}, listed=("groups",)),
    "GitLab": IdentityProvider(claims={"groups_direct": ["ops/web"]}, userinfo=ANNA | OPS),
    "Google": IdentityProvider(claims={"email": MAIL, "email_verified": True}),
    "one group": IdentityProvider(claims=ANNA | {"groups": "ops"}),
}
FAILING: Final = {
    "no groups in the claim groups": IdentityProvider(claims=ANNA),
    "its groups: /web/ops, Ops": IdentityProvider(claims=ANNA | {"groups": ["Ops", "/web/ops"]}),
    "too many groups": IdentityProvider(claims=ANNA | {"_claim_names": {"groups": "src1"}}),
    "set oidc_user_claim": IdentityProvider(claims={"email": MAIL, "email_verified": False}),
    "has no role": IdentityProvider(claims=ANNA, userinfo=OPS | {"sub": "8"}),
    "secret … has expired": IdentityProvider(claims=ANNA, token_error="secret s~3 has expired"),
}


async def a_pool() -> LoginPool:
    config = SubjectConfig(subject_identifier=MAIL, other_config={IS_GROUP: "false"})
    return await LoginPool(subject("ops"), subject(MAIL, config=config)).start_leader()


async def log_in(pool: LoginPool, provider: IdentityProvider) -> str:
    """Return the name of the new session's user, or the page that the browser shows instead."""
    pool.sessions.accounts.provider = client = OidcProvider(provider.issuer, "vmpool", secret="s~3")
    transport = httpx.ASGITransport(Starlette(routes=oidc_login_routes(pool.api, client)))
    async with httpx.AsyncClient(transport=transport, base_url="http://master") as browser:
        page = await browser.get("/sign-in")
        for _ in range(3):
            if (url := page.headers.get("location", "")).startswith(provider.issuer):
                page = await browser.get("/sign-in/done", params=provider.authorize(url))
            elif url:
                page = await browser.get(url)
    assert "www-authenticate" not in page.headers
    found = re.search(r"OpaqueRef:[\w-]+", page.text)
    return pool.sessions.use(found[0]).auth_user_name if found else page.text


@pytest.mark.parametrize("name", WORKING)
async def test_a_user_logs_in_with_the_default_settings(name: str) -> None:
    with (provider := replace(WORKING[name])).running():
        assert await log_in(await a_pool(), provider) == (MAIL if name == "Google" else "anna")


@pytest.mark.parametrize("reason", FAILING)
async def test_a_refused_login_says_why(reason: str) -> None:
    with (provider := replace(FAILING[reason])).running():
        assert reason in await log_in(await a_pool(), provider)


async def test_a_role_follows_the_person_until_the_pool_changes_its_provider() -> None:
    pool, gina = await a_pool(), {"preferred_username": MAIL}
    with (provider := IdentityProvider(claims=gina)).running():
        assert await log_in(pool, provider) == MAIL
        await pool.start_leader()
        provider.claims = gina | OPS | {"sub": "8"}
        assert "another person" in await log_in(pool, provider)
        provider.claims = {"preferred_username": "renamed"}
        assert await log_in(pool, provider) == MAIL
        with (other := IdentityProvider(claims=gina | {"sub": "8"})).running():
            assert await log_in(pool, other) == MAIL
