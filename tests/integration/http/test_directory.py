"""Authentication against a real OpenLDAP server, with roles assigned by the pool."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from pool_master.core.api.accounts.external_auth import EnableExternalAuth, directory_config
from pool_master.core.log import subject_events as sev
from pool_master.core.state.directory import DirectoryConfig
from pool_master.core.state.subject import SubjectConfig
from pool_master.core.state.with_changes import with_changes
from pool_master.shell.process.sources import REAL_SOURCES
from pool_master.shell.sessions import accounts as accounts_module
from pool_master.shell.sessions import directory as directory_module
from pool_master.shell.sessions.accounts import Accounts
from pool_master.shell.sessions.directory import DirectoryUnavailable, LdapDirectory
from shared.xenapi.enums import Role
from shared.xenapi.errors import SessionAuthenticationFailed, XenApiError
from shared.xenapi.refs import PoolRef, SubjectRef
from tests.support.logins import LoginPool, empty_store
from tests.support.slapd import SUFFIX, running_slapd
from tests.support.spec import given
from tests.unit.pool_master.shell.sessions.subjects import OLD_HASH, subject
from vmpool.machine.config.certificate_authority import Authority


@pytest.fixture(scope="module")
def settings(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, str]]:
    """The `config` of pool.enable_external_auth for a running slapd, by ldaps:// and StartTLS."""
    with running_slapd(tmp_path_factory.mktemp("ldap")) as config:
        yield config


@pytest.fixture(autouse=True)
def _no_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accounts_module, "FAILURE_DELAY_S", 0.0)
    monkeypatch.setattr(accounts_module, "DUMMY_HASH", OLD_HASH)
    monkeypatch.setattr(directory_module, "SERVER_TIMEOUT_S", 120)  # for a busy machine


@pytest.fixture
def directory(
    settings: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> LdapDirectory:
    """The directory as a master.toml configures it, with the CA in OpenLDAP's ldap.conf."""
    (tmp_path / "ca.pem").write_text(settings["ca-certificate"])
    (tmp_path / "ldap.conf").write_text(f"# A comment\nTLS_CACERT\t{tmp_path}/ca.pem\n")
    monkeypatch.setattr(directory_module, "OPENLDAP_CONFIG", tmp_path / "ldap.conf")
    urls = (settings["url"].split()[0],)
    return LdapDirectory(
        DirectoryConfig(urls=urls, user_dn=f"uid={{}},{SUFFIX}", group_base=SUFFIX)
    )


async def groups_of(directory: LdapDirectory, name: str, password: str) -> tuple[str, ...] | None:
    user = await directory.authenticate(name, password)
    return tuple(sorted(user.groups)) if user else None


async def test_a_directory_knows_its_users_and_their_groups(directory: LdapDirectory) -> None:
    assert await groups_of(directory, "anna", "correct horse") == ("Operations",)
    assert await groups_of(directory, "bert", "battery staple") == ()
    for name, password in (
        ("anna", "wrong"),
        ("anna", ""),
        ("", "correct horse"),
        ("nobody", "correct horse"),
        ("anna,dc=example,dc=org", "correct horse"),
        ("*", "correct horse"),
    ):
        assert await groups_of(directory, name, password) is None


async def test_members_of_a_group_have_its_role_whose_case_does_not_matter(
    directory: LdapDirectory,
) -> None:
    config = SubjectConfig(subject_identifier="operations")
    group = SubjectRef("OpaqueRef:operations")
    roles = (Role.VM_OPERATOR, Role.POOL_OPERATOR)
    made = sev.SubjectCreated(subject=group, uuid="u", config=config, roles=roles)
    pool = given(made).pool
    accounts = Accounts({}, REAL_SOURCES, directory)

    anna = await accounts.authenticate("anna", "correct horse", "192.0.2.7", pool)
    assert (anna.name, anna.role, anna.subject) == ("anna", Role.POOL_OPERATOR, group)
    assert anna.valid_until is not None
    with pytest.raises(SessionAuthenticationFailed, match="no role"):
        await accounts.authenticate("bert", "battery staple", "192.0.2.7", pool)
    with pytest.raises(SessionAuthenticationFailed, match="wrong"):
        await accounts.authenticate("anna", "wrong", "192.0.2.7", pool)

    away = Accounts(
        {},
        REAL_SOURCES,
        LdapDirectory(with_changes(directory.config, urls=("ldaps://127.0.0.1:1",))),
    )
    with pytest.raises(SessionAuthenticationFailed, match="does not respond"):
        await away.authenticate("anna", "correct horse", "192.0.2.7", pool)


def request(config: dict[str, str], domain: str = "") -> EnableExternalAuth:
    auth_type = "AD" if domain else "LDAP"
    return EnableExternalAuth(
        pool=PoolRef(""), config=config, service_name=domain, auth_type=auth_type
    )


async def enable(pool: LoginPool, config: dict[str, str]) -> None:
    await pool.call(
        "pool.enable_external_auth", pool.root, pool.pool.record.ref, config, "", "LDAP"
    )


@pytest.mark.parametrize("url", [0, 1], ids=["ldaps", "StartTLS"])
async def test_a_search_finds_only_the_named_user(settings: dict[str, str], url: int) -> None:
    # The first server is down.
    config = settings | {"url": f"ldaps://127.0.0.1:1 {settings['url'].split()[url]}"}
    directory = LdapDirectory(directory_config(request(config), "id"), settings["pass"])
    assert await groups_of(directory, "kim", "grüne Äpfel") == ("Operations",)
    assert await groups_of(directory, "bert", "battery staple") == ()
    # This slapd, like Active Directory, reports success for a bind with an empty password.
    for password in ("", "\0", "\N{SOFT HYPHEN}", "wrong"):
        assert await groups_of(directory, "anna", password) is None
    for name in ("ann*", "anna)(uid=anna", "\\61nna", "a>=a", "anna\0", "{}", "a" * 10_000):
        assert await groups_of(directory, name, "correct horse") is None


def directory_with(config: dict[str, str]) -> LdapDirectory:
    return LdapDirectory(directory_config(request(config), "id"), config["pass"])


async def test_posix_groups_count_by_member_and_by_number(settings: dict[str, str]) -> None:
    assert await groups_of(directory_with(settings), "PIA", "pia's password") == ("staff", "wheel")
    own = directory_with(settings | {"group-filter": "(memberUid={})"})
    assert await groups_of(own, "p.lund", "pia's password") == ("wheel",)


async def test_freeipa_gives_nested_groups_but_no_roles(settings: dict[str, str]) -> None:
    assert await groups_of(directory_with(settings), "ida", "ida's password") == ("admins", "team")


async def test_a_person_has_one_name_and_never_that_of_another(settings: dict[str, str]) -> None:
    directory = directory_with(settings | {"user-filter": "(|(uid={})(mail={}))"})
    for name in ("pia", "P.Lund", " pia@example.org "):
        user = await directory.authenticate(name, "pia's password")
        assert user is not None
        assert (user.name, user.aliases) == ("pia", ("p.lund", "pia@example.org"))
        assert user.id


async def test_the_directory_is_configured_once_for_all_masters(settings: dict[str, str]) -> None:
    pool = await LoginPool(subject("operations")).start_leader()
    await enable(pool, settings)
    await pool.start_leader()
    session = await pool.log_in("anna", "correct horse")
    (host,) = (await pool.call("host.get_all_records", session)).values()
    assert host["external_auth_type"] == "LDAP"
    assert settings["pass"] not in f"{host} {msgspec.json.encode([x.event for x in pool.log])!r}"

    await pool.call("pool.disable_external_auth", pool.root, pool.pool.record.ref, {})

    assert "SESSION_INVALID" in await pool.refusal("VM.get_all", session)
    assert "wrong user" in await pool.refused_login("anna", "correct horse")
    assert await pool.sessions.accounts.bind_passwords.read() == {}


async def test_a_restored_pool_asks_for_the_bind_password_again(settings: dict[str, str]) -> None:
    pool = await LoginPool(subject("operations")).start_leader()
    await enable(pool, settings)
    pool.store = empty_store()
    await pool.start_leader()
    assert "vmpool directory enable" in await pool.refused_login("anna", "correct horse")
    await enable(pool, settings)
    await pool.log_in("anna", "correct horse")


async def test_wrong_settings_leave_the_working_ones_in_place(settings: dict[str, str]) -> None:
    pool = await LoginPool(subject("operations")).start_leader()
    await enable(pool, settings)
    for change, reason in (
        ({"ca-certificate": Authority.create("other").certificate}, "CERTIFICATE_VERIFY_FAILED"),
        ({"ca-certificate": ""}, "CERTIFICATE_VERIFY_FAILED"),
        ({"ca-certificate": "no PEM"}, "POOL_AUTH_ENABLE_FAILED"),
        ({"url": settings["url"].replace("127.0.0.1", "localhost")}, "Hostname mismatch"),
        ({"pass": "wrong"}, "rejects the account"),
        ({"pass": ""}, "both user and pass"),
        ({"base": "dc=other"}, "noSuchObject"),
        ({"user-filter": "(uid={}"}, "POOL_AUTH_ENABLE_FAILED"),
        ({"user-filter": "(uid=anna)"}, "must contain"),
        ({"url": "ldaps://user:password@host"}, "VALUE_NOT_SUPPORTED"),
        ({"password": "x"}, "the keys are"),
    ):
        with pytest.raises(XenApiError, match=reason):
            await enable(pool, settings | change)
    await pool.log_in("anna", "correct horse")


@pytest.mark.parametrize("scheme", ["ldaps", "ldap"])
async def test_a_server_that_stalls_gets_no_password_and_is_disconnected(
    scheme: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(directory_module, "SERVER_TIMEOUT_S", 1)
    received, is_disconnected = bytearray(), asyncio.Event()

    async def stall(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            received.extend(await reader.read())
        is_disconnected.set()

    async with await asyncio.start_server(stall, "127.0.0.1") as server:
        urls = (f"{scheme}://127.0.0.1:{server.sockets[0].getsockname()[1]}",)
        directory = LdapDirectory(DirectoryConfig(urls=urls, user_dn="uid={}", group_base=SUFFIX))
        with pytest.raises(DirectoryUnavailable):
            await groups_of(directory, "anna", "correct horse")
        await asyncio.wait_for(is_disconnected.wait(), 60)
    assert b"correct horse" not in received


def test_active_directory_needs_only_its_domain_and_an_account() -> None:
    config = directory_config(request({"user": "vmpool", "pass": "x"}, "corp.example"), "id")
    assert (config.urls, config.bind_dn) == (("ldaps://corp.example",), "vmpool@corp.example")
    assert config.user_base == config.group_base == "dc=corp,dc=example"
