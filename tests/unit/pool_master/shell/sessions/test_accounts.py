"""Authentication, and slowing down password guessing without locking out the owner."""

import asyncio
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Any, Final, cast

import pytest

from pool_master.core.log import subject_events as sev
from pool_master.core.log.events import Event
from pool_master.core.state.subject import SubjectConfig
from pool_master.shell.http.peers import Remote, peer_of
from pool_master.shell.process.sources import REAL_SOURCES
from pool_master.shell.sessions import accounts as accounts_module
from pool_master.shell.sessions.accounts import Accounts, User
from pool_master.shell.sessions.credentials import (
    hash_password,
    hash_token,
    is_outdated,
    new_token,
    verify_password,
)
from pool_master.shell.sessions.external_users import ExternalUser
from pool_master.shell.sessions.rate_limits import (
    ADDRESS_LIMIT,
    ENTRIES_MAX,
    USER_LIMIT,
    LoginRateLimiter,
)
from shared.protocol.codec import EPOCH, datetime_to_us
from shared.xenapi.enums import Role
from shared.xenapi.errors import SessionAuthenticationFailed
from shared.xenapi.refs import SubjectRef, derive
from tests.support.spec import Example, given
from tests.unit.pool_master.shell.sessions.subjects import (
    HERE,
    OLD_HASH,
    THERE,
    TOKEN,
    UUID,
    subject,
)

NOW: Final = EPOCH + timedelta(days=20_000)


def of_kind(name: str, *, is_group: bool) -> Event:
    said = {"subject-is-group": str(is_group).lower()}
    return subject(name, config=SubjectConfig(subject_identifier=name, other_config=said))


def pool(valid_until: datetime = NOW + timedelta(days=1)) -> Example:
    token = {"credential": hash_token(TOKEN), "is_token": True}
    return given(
        subject("anna", credential=OLD_HASH),
        subject("nothing", credential=OLD_HASH, roles=()),
        subject("group"),
        subject("ci", uuid=UUID, valid_until_us=datetime_to_us(valid_until), **token),
    )


@pytest.fixture(autouse=True)
def _no_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accounts_module, "FAILURE_DELAY_S", 0.0)
    monkeypatch.setattr(accounts_module, "DUMMY_HASH", OLD_HASH)


@pytest.fixture
def accounts() -> Accounts:
    sources = replace(REAL_SOURCES, now=lambda: NOW)
    return Accounts({"root": User.with_password("root", "secret")}, sources)


async def refused(accounts: Accounts, name: str, password: str, address: str = HERE) -> str:
    with pytest.raises(SessionAuthenticationFailed) as refusal:
        await accounts.authenticate(name, password, address, pool().pool)
    return refusal.value.parameters[1]


async def test_users_subjects_and_tokens_log_in_with_their_roles(accounts: Accounts) -> None:
    there = pool().pool
    root = await accounts.authenticate("root", "secret", HERE, there)
    assert (root.name, root.role) == ("root", Role.POOL_ADMIN)
    for _ in range(2):  # by the slow hash, and by what is remembered of it
        anna = await accounts.authenticate("anna", "correct horse", HERE, there)
        assert (anna.name, anna.role, anna.has_outdated_hash) == ("anna", Role.VM_ADMIN, True)
    for name in ("ci", "", "anybody"):
        ci = await accounts.authenticate(name, TOKEN, HERE, there)
        assert (ci.name, ci.valid_until) == ("ci", NOW + timedelta(days=1))


async def test_all_other_logins_are_rejected(accounts: Accounts) -> None:
    wrong = "wrong user or password"
    for name, password in (
        ("root", "wrong"),
        ("anna", "wrong"),
        ("nobody", "correct horse"),
        ("group", ""),
        ("ci", hash_token(TOKEN)),
        ("ci", new_token(UUID)),
        ("ci", new_token(derive("other", "subject"))),
    ):
        assert await refused(accounts, name, password) == wrong
    assert "no role" in await refused(accounts, "nothing", "correct horse")
    with pytest.raises(SessionAuthenticationFailed):
        await accounts.authenticate("ci", TOKEN, HERE, pool(valid_until=NOW).pool)


@dataclass
class Staff:
    """A directory: by name, the groups of each of its users, whose password is "right"."""

    groups: dict[str, tuple[str, ...]]

    async def authenticate(self, name: str, password: str) -> ExternalUser | None:
        is_right = password == "right" and name in self.groups
        return ExternalUser(name=name, groups=self.groups[name]) if is_right else None


async def role_in_directory(name: str, *subjects: Event, groups: tuple[str, ...] = ()) -> str:
    """With which role a user of the directory is let in, "" if it is not."""
    staff = cast("Any", Staff({name: groups}))
    try:
        found = await Accounts({}, REAL_SOURCES, staff).authenticate(
            name, "right", HERE, given(*subjects).pool
        )
    except SessionAuthenticationFailed:
        return ""
    return found.role


async def test_a_user_named_like_a_group_does_not_get_its_role() -> None:
    before, admins = subject("admins"), of_kind("admins", is_group=True)
    for group in (before, admins):  # one from before that was said of subjects
        assert await role_in_directory("admins", group) == ""
        assert await role_in_directory("anna", group, groups=("admins",)) == Role.VM_ADMIN
    anna = of_kind("anna", is_group=False)
    assert await role_in_directory("anna", anna) == Role.VM_ADMIN
    assert await role_in_directory("bert", anna, groups=("anna",)) == ""


async def test_ldap_names_are_case_insensitive() -> None:
    admins, anna = of_kind("Domain Admins", is_group=True), of_kind("Anna", is_group=False)
    assert await role_in_directory("bert", admins, groups=("domain  admins",)) == Role.VM_ADMIN
    assert await role_in_directory("anna", anna) == Role.VM_ADMIN


async def test_a_refusal_costs_the_same_whether_the_user_exists_or_not(
    accounts: Accounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    hashed: list[str] = []
    monkeypatch.setattr(
        accounts_module, "verify_password", lambda password, _hash: hashed.append(password)
    )
    names = ("root", "anna", "nothing", "group", "ci", "nobody")
    for name in names:
        assert "wrong" in await refused(accounts, name, f"guess of {name}")
    assert hashed == [f"guess of {name}" for name in names]


async def test_concurrent_guesses_do_not_lock_out_other_users(accounts: Accounts) -> None:
    there = pool().pool
    ended: list[str] = []

    async def guess(name: str) -> None:
        await refused(accounts, name, "guess", THERE)
        ended.append(name)

    async with asyncio.TaskGroup() as guesses:
        for number in range(100):
            guesses.create_task(guess(f"user{number}" if number % 2 else "anna"))
        await asyncio.sleep(0)
        assert (await accounts.authenticate("anna", "correct horse", HERE, there)).name == "anna"
        assert len(ended) < 100


async def test_a_changed_password_is_not_remembered(accounts: Accounts) -> None:
    example = pool()
    await accounts.authenticate("anna", "correct horse", HERE, example.pool)
    anna = SubjectRef("OpaqueRef:anna")
    example.and_given(sev.SubjectPasswordSet(subject=anna, credential="$scrypt$"))
    with pytest.raises(SessionAuthenticationFailed):
        await accounts.authenticate("anna", "correct horse", HERE, example.pool)


async def test_guessing_is_rate_limited_without_locking_out_the_user(accounts: Accounts) -> None:
    await accounts.authenticate("root", "secret", THERE, pool().pool)
    for _ in range(ADDRESS_LIMIT.burst):
        assert "wrong" in await refused(accounts, "root", "guess")
    assert "too many" in await refused(accounts, "root", "secret")
    assert (await accounts.authenticate("root", "secret", THERE, pool().pool)).name == "root"


@pytest.mark.parametrize(
    "headers",
    [{"host": "pool", "origin": "https://elsewhere"}, {"sec-fetch-site": "cross-site"}],
)
async def test_cross_site_requests_have_their_own_rate_limit(
    accounts: Accounts, headers: dict[str, str]
) -> None:
    sent = [(name.encode(), value.encode()) for name, value in headers.items()]
    page = peer_of({"type": "http", "client": (HERE, 1), "headers": sent})
    own = peer_of({"type": "http", "client": (HERE, 1), "headers": []})
    assert isinstance(page, Remote)
    assert isinstance(own, Remote)
    for _ in range(ADDRESS_LIMIT.burst):
        await refused(accounts, "root", "guess", page.rate_limit_key)
    assert "too many" in await refused(accounts, "root", "secret", page.rate_limit_key)
    found = await accounts.authenticate("root", "secret", own.rate_limit_key, pool().pool)
    assert found.role is Role.POOL_ADMIN


def test_a_password_is_verified_against_its_hash() -> None:
    hashed = hash_password("correct horse")
    assert verify_password("correct horse", hashed)
    assert not verify_password("correct hors", hashed)
    assert not is_outdated(hashed)
    assert not verify_password("", "")


# --- limits


def test_guesses_from_many_addresses_are_limited_for_their_user_alone() -> None:
    limits = LoginRateLimiter()
    limits.record_success("anna", HERE)
    for number in range(USER_LIMIT.burst):
        limits.record_failure("anna", f"198.51.100.{number}", 0.0)
    assert limits.retry_after_s("anna", THERE, 0.0) > 0
    assert limits.retry_after_s("anna", HERE, 0.0) == 0
    assert limits.retry_after_s("bert", "203.0.113.1", 0.0) == 0
    assert limits.retry_after_s("anna", "203.0.113.1", USER_LIMIT.interval_s) == 0


def test_ipv6_clients_are_rate_limited_by_network_and_not_by_address() -> None:
    limits = LoginRateLimiter()
    for number in range(ADDRESS_LIMIT.burst):
        limits.record_failure("", f"2001:db8::{number:x}", 0.0)
    assert limits.retry_after_s("", "2001:db8::ffff", 0.0) > 0
    assert limits.retry_after_s("", "2001:db8:1::1", 0.0) == 0


def test_the_rate_limiter_uses_bounded_memory() -> None:
    limits = LoginRateLimiter()
    for number in range(ENTRIES_MAX + 10):
        limits.record_failure("", f"address {number}", 0.0)
        limits.record_success("anna", f"address {number}")
    assert len(limits._drained_at) == len(limits._trusted) == ENTRIES_MAX


async def test_each_group_gives_its_role_for_its_own_vms() -> None:
    there = given(
        subject("web", roles=(Role.VM_OPERATOR,), scope=("tag:web",)),
        subject("test", scope=("folder:/test",)),
        subject("staff", roles=(Role.READ_ONLY,)),
        subject("admins", roles=(Role.POOL_OPERATOR,)),
    ).pool
    staff = Staff({"anna": ("web", "test", "staff"), "bert": ("web", "admins")})
    accounts = Accounts({}, REAL_SOURCES, cast("Any", staff))
    anna = await accounts.authenticate("anna", "right", HERE, there)
    assert [(grant.role, grant.scope) for grant in anna.grants] == [
        (Role.VM_ADMIN, ("folder:/test",)),
        (Role.VM_OPERATOR, ("tag:web",)),
        (Role.READ_ONLY, ()),
    ]
    assert len(anna.subjects) == 3
    bert = await accounts.authenticate("bert", "right", HERE, there)
    assert (bert.role, bert.grants) == (Role.POOL_OPERATOR, ())


async def test_guesses_with_two_dots_count_against_the_user(accounts: Accounts) -> None:
    """They have the shape of a provider's token, which counts only against its address."""
    for number in range(USER_LIMIT.burst + 20):
        why = await refused(accounts, "anna", "correct.horse.battery", f"203.0.113.{number}")
        if "too many failed attempts" in why:
            return
    pytest.fail("the guesses were not limited")


async def test_a_revoked_token_cannot_lock_out_a_valid_one(accounts: Accounts) -> None:
    """After a rotation, a forgotten program may keep trying the old token on the same machine."""
    for _ in range(ADDRESS_LIMIT.burst):
        await refused(accounts, "ci", new_token(UUID))
    assert "too many failed attempts" in await refused(accounts, "ci", new_token(UUID))
    assert (await accounts.authenticate("ci", TOKEN, HERE, pool().pool)).name == "ci"
    assert "too many failed attempts" in await refused(accounts, "root", "secret")
