"""Guessing stays limited for directory users, and no client can lock out the administrator."""

import asyncio
from dataclasses import dataclass
from typing import Any, cast

import pytest

from pool_master.core.log import subject_events as sev
from pool_master.core.state.directory import DirectoryConfig, DirectoryType
from pool_master.shell.http.calls import Call, Success
from pool_master.shell.http.peers import Remote
from pool_master.shell.process.sources import REAL_SOURCES
from pool_master.shell.sessions import accounts as accounts_module
from pool_master.shell.sessions import rate_limits
from pool_master.shell.sessions.accounts import Accounts
from pool_master.shell.sessions.directory import LdapDirectory
from pool_master.shell.sessions.external_users import ExternalUser
from pool_master.shell.sessions.rate_limits import ADDRESS_LIMIT, RateLimit
from shared.xenapi.errors import SessionAuthenticationFailed
from tests.support.logins import LoginPool
from tests.support.spec import given
from tests.unit.pool_master.shell.sessions.subjects import HERE, OLD_HASH, THERE, subject

WIDE_ANNA = "\N{FULLWIDTH LATIN SMALL LETTER A}nna"


@pytest.fixture(autouse=True)
def _fast_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accounts_module, "FAILURE_DELAY_S", 0.0)
    monkeypatch.setattr(accounts_module, "DUMMY_HASH", OLD_HASH)
    monkeypatch.setattr(rate_limits, "USER_LIMIT", RateLimit(burst=5, interval_s=1_000))


@dataclass
class Directory:
    """Every user has the password "right", and is in the group staff."""

    queries: int = 0

    async def authenticate(self, name: str, password: str) -> ExternalUser | None:
        self.queries += 1
        await asyncio.sleep(0)
        return ExternalUser(name=name, groups=("staff",)) if password == "right" else None


async def test_concurrent_guesses_do_not_reach_the_directory_above_the_limit() -> None:
    directory, pool = Directory(), given().pool
    accounts = Accounts({}, REAL_SOURCES, cast("Any", directory))
    guesses = (accounts.authenticate(f"user{n}", "guess", HERE, pool) for n in range(45))
    await asyncio.gather(*guesses, return_exceptions=True)
    assert directory.queries <= ADDRESS_LIMIT.burst + 1


async def test_all_spellings_of_a_directory_user_share_one_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(LdapDirectory, "authenticate", Directory().authenticate)
    config = DirectoryConfig(
        auth_type=DirectoryType.AD, service_name="corp.example", urls=(), group_base=""
    )
    pool = LoginPool(subject("staff"), sev.DirectoryConfigured(config=config)).pool
    accounts = Accounts({}, REAL_SOURCES)
    await accounts.authenticate("CORP\\anna", "right", THERE, pool)
    for name in ("Anna", " anna", WIDE_ANNA, "CORP\\anna", "anna@corp.example"):
        with pytest.raises(SessionAuthenticationFailed, match="wrong"):
            await accounts.authenticate(name, "guess", HERE, pool)
    with pytest.raises(SessionAuthenticationFailed, match="too many"):
        await accounts.authenticate("ANNA", "right", HERE, pool)
    await accounts.authenticate("CORP\\anna", "right", THERE, pool)


async def test_a_unicode_variant_of_a_name_is_the_same_directory_user() -> None:
    accounts = Accounts({}, REAL_SOURCES, cast("Any", Directory()))
    pool = given(subject("staff")).pool
    assert (await accounts.authenticate(WIDE_ANNA, "right", HERE, pool)).name == "anna"
    pool = given(subject("staff"), subject("anna", credential=OLD_HASH)).pool
    with pytest.raises(SessionAuthenticationFailed, match="name of a local account"):
        await accounts.authenticate(WIDE_ANNA, "right", HERE, pool)


@pytest.mark.parametrize(
    ("peer", "may_log_in"),
    [
        (Remote(address="127.0.0.1", is_same_machine=True), True),
        (Remote(address="::1"), True),
        (Remote(address="192.0.2.1", is_same_machine=True), True),
        (Remote(address="192.0.2.2"), True),
        (Remote(address="192.0.2.3"), False),
        (Remote(address="127.0.0.1", is_same_machine=True, is_cross_site=True), False),
        (Remote(address="127.9.9.9", is_same_machine=True), False),
    ],
)
async def test_guesses_from_elsewhere_do_not_lock_out_root_on_a_master(
    peer: Remote, may_log_in: bool
) -> None:
    pool = await LoginPool().start_leader()
    pool.api.master_addresses = lambda: ["192.0.2.2:8443"]
    guess = Call(method="session.login_with_password", parameters=["root", "guess"])
    for _ in range(5):
        await pool.api.call(guess, Remote(address=THERE))
    login = Call(method="session.login_with_password", parameters=["root", "secret"])
    assert isinstance(await pool.api.call(login, peer), Success) == may_log_in
