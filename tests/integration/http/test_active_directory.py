"""Logins against a real domain controller, whose NetBIOS name is not part of its DNS name."""

import os
from collections.abc import Iterator

import pytest

from pool_master.core.api.accounts.subject import IS_GROUP
from pool_master.core.log.events import Event
from pool_master.core.state.subject import SubjectConfig
from pool_master.shell.sessions import accounts, directory
from tests.support.logins import LoginPool
from tests.support.samba import BASE, DOMAIN, PASSWORD, Controller, group, user
from tests.unit.pool_master.shell.sessions.subjects import OLD_HASH, subject

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(os.geteuid() != 0, reason="Samba's ports need root"),
]
EVA = "Müller\\, Eva (IT)"


@pytest.fixture(scope="module")
def domain(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Controller]:
    controller = Controller(tmp_path_factory.mktemp("samba"))
    with controller.running():
        controller.change(
            user("Anna Berg", "aberg", f"anna.berg@{DOMAIN}")
            + user("Carl Dahl", "carl", "carl@example.org")
            + user("Carl Ek", "cek", "carl@example.net")
            + user(EVA, "eva", f"eva@{DOMAIN}")
            + user("Plain", "strauss", "plain@example.org")
            + user("Sharp", "strauß", "sharp@example.org")
            + group("team", "Anna Berg", "Carl Dahl", "Carl Ek", EVA, "Sharp")
            + group("ops", "team")
            + "".join(group(f"project{n}", "Anna Berg") for n in range(250))
        )
        controller.change(
            f"dn: CN=Partitions,CN=Configuration,{BASE}\nchangetype: modify\n"
            "add: uPNSuffixes\nuPNSuffixes: example.org\n"
        )
        yield controller


@pytest.fixture(autouse=True)
def _no_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accounts, "FAILURE_DELAY_S", 0.0)
    monkeypatch.setattr(accounts, "DUMMY_HASH", OLD_HASH)
    monkeypatch.setattr(directory, "SERVER_TIMEOUT_S", 120)  # for a busy machine


async def pool_with(domain: Controller, *subjects: Event) -> LoginPool:
    pool = await LoginPool(*subjects).start_leader()
    arguments = (pool.pool.record.ref, domain.settings, DOMAIN, "AD")
    await pool.call("pool.enable_external_auth", pool.root, *arguments)
    return pool


def single(name: str) -> Event:
    config = SubjectConfig(subject_identifier=name, other_config={IS_GROUP: "false"})
    return subject(name, config=config)


async def account_of(pool: LoginPool, name: str) -> str:
    return pool.sessions.use(await pool.log_in(name, PASSWORD)).auth_user_name


async def test_every_name_of_a_person_gives_that_persons_account(domain: Controller) -> None:
    pool = await pool_with(domain, subject("ops"))
    for account, *names in (
        ("aberg", "ABerg", "EXAMPLE\\aberg", f"Anna.Berg@{DOMAIN}", f"aberg@{DOMAIN}"),
        ("aberg", "aberg@example.org", "CORP\\aberg", f"{DOMAIN}\\aberg"),
        ("carl", "carl@example.org"),
        ("cek", "carl@example.net"),
        ("eva", f"eva@{DOMAIN}"),
    ):
        assert {await account_of(pool, x) for x in (account, *names)} == {account}
    for name in ("OTHER\\aberg", "aberg@example.com", "anna.berg", "*"):
        assert "wrong user" in await pool.refused_login(name, PASSWORD)


@pytest.mark.parametrize("name", ["project0", "project249", "Domain Users", "EXAMPLE\\aberg"])
async def test_a_role_reaches_a_member_of_many_groups(domain: Controller, name: str) -> None:
    pool = await pool_with(domain, single(name) if "\\" in name else subject(name))
    assert await account_of(pool, f"anna.berg@{DOMAIN}") == "aberg"


async def test_names_that_only_the_pool_finds_equal_share_no_role(domain: Controller) -> None:
    pool = await pool_with(domain, single("strauss"))
    assert "no role" in await pool.refused_login("sharp@example.org", PASSWORD)
    assert await account_of(pool, "plain@example.org") == "strauss"


async def test_a_role_follows_the_person_and_not_the_name(domain: Controller) -> None:
    domain.change(user("Kim 1", "kim", "kim1@example.org"))
    pool = await pool_with(domain, single("kim"))
    await pool.log_in("kim", PASSWORD)
    domain.change(
        f"dn: CN=Kim 1,CN=Users,{BASE}\nchangetype: modify\n"
        "replace: sAMAccountName\nsAMAccountName: klund\n"
    )
    domain.change(user("Kim 2", "kim", "kim2@example.org"))
    assert await account_of(pool, "klund") == "kim"
    assert "another person" in await pool.refused_login("kim", PASSWORD)
