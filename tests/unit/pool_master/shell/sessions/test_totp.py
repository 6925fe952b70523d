"""The second factor: every entry point asks for it, codes work once, and the pool can require it."""

import ast
import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

import msgspec
import pyotp
import pytest

import pool_master
from pool_master.core.api.accounts.totp import ENROLMENT_CALLS
from pool_master.core.api.classes import method_table
from pool_master.core.log import subject_events as sev
from pool_master.shell.audit.categories import Outcome, outcome_of
from pool_master.shell.http.credentials import HttpCredentials
from pool_master.shell.http.peers import LocalRoot, Remote
from pool_master.shell.log.writer import Proposal
from pool_master.shell.sessions import accounts, credentials
from pool_master.shell.sessions.accounts import CODE_REQUIRED, ENROLMENT_REQUIRED
from pool_master.shell.sessions.audit_counts import EARLY_WRITES_MAX
from pool_master.shell.sessions.rate_limits import ADDRESS_LIMIT
from pool_master.shell.sessions.totp import (
    FAILURE_BURST,
    FAILURE_INTERVAL_S,
    ORPHAN_GRACE_PERIOD_S,
    STEP_S,
    TotpStore,
)
from shared.protocol.machine_login import MachineLogin
from shared.xenapi.enums import Role
from shared.xenapi.errors import XenApiError
from tests.support.logins import MASTER_ROOT, PEER, LoginPool, empty_store
from tests.unit.pool_master.shell.sessions.subjects import OLD_HASH, TOKEN, UUID, subject

PASSWORD: Final = "correct horse"
ROOT_PASSWORD: Final = "secret"
ANNA: Final = "OpaqueRef:anna"


@pytest.fixture(autouse=True)
def _fast_hashes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accounts, "FAILURE_DELAY_S", 0.0)
    monkeypatch.setattr(accounts, "DUMMY_HASH", OLD_HASH)
    monkeypatch.setattr(credentials, "COST_LOG2", 4)
    monkeypatch.setattr(credentials, "_CURRENT_PREFIX", "$scrypt$ln=4,r=8,p=5$")


class Example(LoginPool):
    """A pool with the pool-admin anna and other accounts, none of which has enrolled."""

    def __init__(self) -> None:
        token = {"credential": credentials.hash_token(TOKEN), "is_token": True}
        super().__init__(
            subject("anna", credential=OLD_HASH, roles=(Role.POOL_ADMIN,)),
            subject("xo", credential=OLD_HASH),
            subject("site", credential=OLD_HASH, roles=(Role.REPLICATOR,)),
            subject("scoped", credential=OLD_HASH, scope=("tag:web",)),
            subject("ci", uuid=UUID, valid_until_us=2**52, **token),
        )
        self.secret, self.session = "", ""
        self.recovery_codes: list[str] = []

    def code(self, steps: int = 0) -> str:
        return pyotp.TOTP(self.secret).at(self.now + timedelta(seconds=steps * STEP_S))

    def next_code(self) -> str:
        self.now += timedelta(seconds=STEP_S)
        return self.code()

    async def enrol(self, name: str = "anna") -> None:
        password = ROOT_PASSWORD if name == "root" else PASSWORD
        self.session = await self.log_in(name, password)
        begun = await self.call("session.begin_totp_enrolment", self.session, password)
        self.secret = begun["secret"]
        confirm = "session.confirm_totp_enrolment"
        self.recovery_codes = list(await self.call(confirm, self.session, self.code()))

    async def require(self, is_required: bool = True) -> None:
        await self.call("pool.set_totp_required", self.root, self.pool.record.ref, is_required)


@pytest.fixture
async def pool() -> Example:
    await (example := Example()).start_leader()
    return example


@pytest.fixture
async def enrolled(pool: Example) -> Example:
    await pool.enrol()
    return pool


async def http_request(pool: Example, given: HttpCredentials) -> None:
    """Authenticate as consoles, transfers and all other HTTP paths do."""
    async with pool.sessions.request_session(given, "http", peer=PEER, writer=cast("Any", pool)):
        pass


def basic(password: str) -> HttpCredentials:
    return HttpCredentials(user="anna", password=password)


ENTRY_POINTS: Final[dict[str, Callable[[Example, str], Awaitable[object]]]] = {
    "session.login_with_password": lambda pool, text: pool.log_in("anna", text),
    "session.change_password": lambda pool, text: pool.call(
        "session.change_password", pool.session, text, "battery staple"
    ),
    "session.begin_totp_enrolment": lambda pool, text: pool.call(
        "session.begin_totp_enrolment", pool.session, text
    ),
    "session.disable_totp": lambda pool, text: pool.call(
        "session.disable_totp", pool.session, text
    ),
    "HTTP Basic": lambda pool, text: http_request(pool, basic(text)),
    "/metrics": lambda pool, text: pool.api.authorize_metrics(basic(text), PEER),
}


@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
async def test_every_entry_point_needs_password_and_code(
    enrolled: Example, entry_point: str
) -> None:
    enter, code = ENTRY_POINTS[entry_point], enrolled.next_code()
    for text, reason in (
        (PASSWORD, CODE_REQUIRED),
        (code, "wrong user or password"),
        (f"wrong{code}", "wrong user or password"),
        (PASSWORD + enrolled.code(5), "code is wrong"),
        (PASSWORD + enrolled.code(-1), "already used"),
    ):
        with pytest.raises(XenApiError, match=reason):
            await enter(enrolled, text)
    await enter(enrolled, PASSWORD + code)


def logins(pool: Example, since: int) -> list[tuple[str, str, Any]]:
    """Return the user, address and event of each login attempt after a position in the log."""
    attempts = (x for x in pool.log[since:] if isinstance(x.event, sev.SignInEvent))
    return [(x.actor.name, x.actor.address, x.event) for x in attempts]


@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
async def test_a_correct_password_without_its_code_is_recorded_a_bounded_number_of_times(
    enrolled: Example, entry_point: str
) -> None:
    start = len(enrolled.log)
    for _ in range(100):
        with pytest.raises(XenApiError, match=CODE_REQUIRED):
            await ENTRY_POINTS[entry_point](enrolled, PASSWORD)
    expected = [sev.LoginCodeRequested(count=count) for count in (1, 9, 90)]
    assert logins(enrolled, start) == [("anna", PEER.address, event) for event in expected]


async def test_a_login_in_two_steps_is_no_failure_and_shows_its_completion(
    enrolled: Example,
) -> None:
    start = len(enrolled.log)
    for _ in range(3 * EARLY_WRITES_MAX):
        await enrolled.refused_login("anna", PASSWORD)
        await enrolled.log_in("anna", PASSWORD + enrolled.next_code())
    types = [type(event) for _, _, event in logins(enrolled, start)]
    assert types == [sev.LoginCodeRequested, sev.LoginSucceeded] * EARLY_WRITES_MAX
    assert outcome_of("LoginCodeRequested") is Outcome.REQUESTED


def test_the_list_of_entry_points_is_complete() -> None:
    """A new message that takes a password, or a new caller of a password check, belongs in ENTRY_POINTS."""
    taking_passwords = {
        name
        for name, (_, message) in method_table().items()
        if any("pwd" in x.name or "password" in x.name for x in message.parameters)
    }
    assert taking_passwords - ENTRY_POINTS.keys() == {"subject.set_password", "subject.create_user"}
    checks = {"verify_password", "authenticate", "_authenticate"}
    callers = {
        f"{path.stem}.{function.name}"
        for path in Path(pool_master.__file__).parent.glob("shell/**/*.py")
        if any(check in path.read_text() for check in checks)
        for function in ast.walk(ast.parse(path.read_text()))
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        for node in ast.walk(function)
        if getattr(node, "attr", getattr(node, "id", "")) in checks
    }
    assert callers == {
        *("accounts._verify_password_hash", "accounts._authenticate_ldap"),
        *("directory.authenticate", "sessions._authenticate"),
        *("sessions.login", "sessions.reauthenticate", "sessions.authorize_metrics"),
    }


async def test_an_enrolment_needs_the_password_and_a_confirmation(pool: Example) -> None:
    own, other = await pool.log_in("anna", PASSWORD), await pool.log_in("anna", PASSWORD)
    assert "wrong" in await pool.refusal("session.begin_totp_enrolment", own, "guess")
    pool.secret = (await pool.call("session.begin_totp_enrolment", own, PASSWORD))["secret"]
    confirm = "session.confirm_totp_enrolment"
    assert "code is wrong" in await pool.refusal(confirm, own, pool.code(5))
    assert "no enrolment" in await pool.refusal(confirm, other, pool.code())
    await pool.log_in("anna", PASSWORD)
    assert "wrong user" in await pool.refused_login("anna", PASSWORD + pool.code())

    await pool.call(confirm, own, pool.code())

    assert await pool.call("subject.get_has_totp", own, ANNA)
    assert "SESSION_INVALID" in await pool.refusal("VM.get_all", other)


async def test_codes_work_once_also_after_a_leader_change(enrolled: Example) -> None:
    for code in (enrolled.next_code(), enrolled.recovery_codes[0].upper()):
        await enrolled.log_in("anna", PASSWORD + code)
        await enrolled.start_leader()
        assert "already used" in await enrolled.refused_login("anna", PASSWORD + code)
    await enrolled.log_in("anna", PASSWORD + enrolled.recovery_codes[1])


async def test_only_one_of_several_masters_accepts_the_same_code(enrolled: Example) -> None:
    enrolment = next(filter(None, (x.totp_enrolment for x in enrolled.pool.subjects.values())))
    for code in (enrolled.next_code(), enrolled.recovery_codes[0]):
        masters = [TotpStore(enrolled.store.totp, lambda: enrolled.now) for _ in range(3)]
        attempts = (master.consume(enrolment, code) for master in masters)
        results = await asyncio.gather(*attempts, return_exceptions=True)
        assert sum(isinstance(result, int) for result in results) == 1


async def test_the_clocks_may_differ_by_one_step(enrolled: Example) -> None:
    enrolled.now += timedelta(minutes=10)
    for steps in (-2, 2):
        refusal = await enrolled.refused_login("anna", PASSWORD + enrolled.code(steps))
        assert "the master's is 2030-01-01 00:10:00 UTC" in refusal
    for steps in (-1, 0, 1):
        await enrolled.log_in("anna", PASSWORD + enrolled.code(steps))


async def test_guessing_stays_limited_across_leaders_and_clock_steps(enrolled: Example) -> None:
    for _ in range(FAILURE_BURST):
        assert "is wrong" in await enrolled.refused_login("anna", PASSWORD + enrolled.code(9))
        await enrolled.start_leader()
    assert "too many" in await enrolled.refused_login("anna", PASSWORD + enrolled.next_code())
    await enrolled.log_in("anna", PASSWORD + enrolled.recovery_codes[0])
    enrolled.now += timedelta(seconds=FAILURE_INTERVAL_S)
    await enrolled.log_in("anna", PASSWORD + enrolled.code())
    enrolled.now -= timedelta(days=365)
    refusal = await enrolled.refused_login("anna", PASSWORD + enrolled.code())
    assert f"in {FAILURE_INTERVAL_S} s" in refusal


async def test_a_password_may_end_in_six_digits(pool: Example) -> None:
    password = "battery staple 204816"
    await pool.call("subject.set_password", pool.root, ANNA, password)
    session = await pool.log_in("anna", password)
    pool.secret = (await pool.call("session.begin_totp_enrolment", session, password))["secret"]
    await pool.call("session.confirm_totp_enrolment", session, pool.code())
    await pool.start_leader()
    assert CODE_REQUIRED in await pool.refused_login("anna", password)
    await pool.log_in("anna", password + pool.next_code())


async def test_the_log_has_the_actors_but_no_secret(enrolled: Example) -> None:
    await enrolled.log_in("anna", PASSWORD + enrolled.recovery_codes[0])
    await enrolled.require()
    await enrolled.call("subject.reset_totp", enrolled.root, ANNA)
    actors = {type(recorded.event): recorded.actor.name for recorded in enrolled.log}
    assert actors[sev.SubjectTotpEnrolled] == actors[sev.SubjectRecoveryCodeUsed] == "anna"
    assert actors[sev.TotpPolicySet] == actors[sev.SubjectTotpReset] == "root"
    assert enrolled.store.totp is not None
    stored = await enrolled.store.totp.get(timeout_s=1)
    for text in (str(msgspec.json.encode([x.event for x in enrolled.log])), str(stored)):
        assert not [x for x in (enrolled.secret, *enrolled.recovery_codes) if x in text]


@pytest.mark.parametrize("store", ["lost", "damaged", "unavailable"])
async def test_without_its_secret_an_account_is_locked_until_root_resets_it(
    enrolled: Example, store: str
) -> None:
    enrolled.store = empty_store()
    if store == "damaged" and enrolled.store.totp:
        await enrolled.store.totp.put(b"\xff{", revision=0, timeout_s=1)
    if store == "unavailable":
        enrolled.store = replace(enrolled.store, totp=None)
    await enrolled.start_leader()
    advice = "try again" if store == "unavailable" else "vmpool totp reset"
    assert CODE_REQUIRED in await enrolled.refused_login("anna", PASSWORD)
    assert advice in await enrolled.refused_login("anna", PASSWORD + enrolled.next_code())
    await enrolled.call("subject.reset_totp", enrolled.root, ANNA)
    await enrolled.log_in("anna", PASSWORD)


async def test_a_user_who_must_enrol_can_do_nothing_else(pool: Example) -> None:
    earlier = await pool.log_in("anna", PASSWORD)
    await pool.require()
    assert "SESSION_INVALID" in await pool.refusal("VM.get_all", earlier)
    session = await pool.log_in("anna", PASSWORD)
    for name in method_table().keys() - ENROLMENT_CALLS - {"session.login_with_password"}:
        assert ENROLMENT_REQUIRED in await pool.refusal(name, session), name
    for given in (basic(PASSWORD), HttpCredentials(session=session)):
        for request in (http_request(pool, given), pool.api.authorize_metrics(given, PEER)):
            with pytest.raises(XenApiError, match="requires a second factor"):
                await request


@pytest.mark.parametrize("name", ["anna", "scoped"])
async def test_an_enrolment_lifts_the_restriction_and_cannot_be_undone(
    pool: Example, name: str
) -> None:
    await pool.require()
    await pool.enrol(name)
    await pool.call("VM.get_all", pool.session)
    refusal = await pool.refusal("session.disable_totp", pool.session, PASSWORD + pool.next_code())
    assert "requires a second factor" in refusal
    await pool.call("subject.reset_totp", pool.root, f"OpaqueRef:{name}")
    assert "SESSION_INVALID" in await pool.refusal("VM.get_all", pool.session)


async def test_tokens_and_programs_are_exempt(pool: Example) -> None:
    await pool.call("subject.set_is_service_account", pool.root, "OpaqueRef:xo", True)
    await pool.require()
    exempt = {"ci": TOKEN, "xo": PASSWORD, "site": PASSWORD}
    sessions = {name: await pool.log_in(name, password) for name, password in exempt.items()}
    assert not any(pool.sessions.use(ref).must_enrol_totp for ref in sessions.values())
    await pool.call("subject.set_is_service_account", pool.root, "OpaqueRef:xo", False)
    assert "SESSION_INVALID" in await pool.refusal("VM.get_all", sessions["xo"])


async def test_an_administrator_enrols_before_requiring_it(pool: Example) -> None:
    session = await pool.log_in("anna", PASSWORD)
    refusal = await pool.refusal("pool.set_totp_required", session, pool.pool.record.ref, True)
    assert "enrol first" in refusal
    await pool.enrol()
    await pool.call("pool.set_totp_required", pool.session, pool.pool.record.ref, True)
    await pool.call("VM.get_all", pool.session)


async def test_a_login_that_overlaps_an_enrolment_is_refused(pool: Example) -> None:
    login = asyncio.ensure_future(pool.refused_login("anna", PASSWORD))
    await asyncio.sleep(0)  # The password is being hashed.
    event = sev.SubjectTotpEnrolled(subject=cast("Any", ANNA), enrolment="other")
    actor = pool.log[0].actor
    pool.enqueue(Proposal(lambda _: [event], actor, "id", ""))
    assert "has just changed" in await login


@pytest.mark.parametrize("change", ["require", "enrol"])
@pytest.mark.parametrize(("name", "password"), [("xo", PASSWORD), ("root", ROOT_PASSWORD)])
async def test_a_master_that_leads_again_ends_sessions_without_the_factor(
    pool: Example, change: str, name: str, password: str
) -> None:
    session, former_leader = await pool.log_in(name, password), pool.sessions
    on_master = pool.root
    former_leader.record_subjects(pool.pool)
    await pool.start_leader()
    await (pool.require() if change == "require" else pool.enrol(name))
    former_leader.end_outdated(pool.pool)
    assert former_leader.get(session) is None
    assert former_leader.get(on_master) is not None


# --- root


async def test_an_enrolled_root_needs_a_code_at_every_entry_point(pool: Example) -> None:
    other = await pool.log_in("root", ROOT_PASSWORD)
    assert "wrong user" in await pool.refused_login("root", f"{ROOT_PASSWORD}123456")
    await pool.enrol("root")
    assert "SESSION_INVALID" in await pool.refusal("VM.get_all", other)
    users = await pool.call("pool.get_password_file_totp", pool.session, pool.pool.record.ref)
    assert users == {"root": True}

    entry_points: tuple[Callable[[str], Awaitable[object]], ...] = (
        lambda text: pool.log_in("root", text),
        lambda text: http_request(pool, HttpCredentials(user="root", password=text)),
        lambda text: pool.api.authorize_metrics(HttpCredentials(user="root", password=text), PEER),
        lambda text: pool.call("session.begin_totp_enrolment", pool.session, text),
        lambda text: pool.call("session.disable_totp", pool.session, text),
    )
    for enter in entry_points:
        for code, reason in (("", CODE_REQUIRED), (pool.code(5), "code is wrong")):
            with pytest.raises(XenApiError, match=reason):
                await enter(ROOT_PASSWORD + code)
        await enter(ROOT_PASSWORD + pool.next_code())
    assert "SESSION_INVALID" in await pool.refusal("VM.get_all", pool.session)
    await pool.log_in("root", ROOT_PASSWORD)


async def test_the_second_factor_of_root_is_not_deleted_as_unused(pool: Example) -> None:
    await pool.enrol("root")
    code = pool.recovery_codes[0]
    pool.now += timedelta(seconds=2 * ORPHAN_GRACE_PERIOD_S)
    await pool.enrol("anna")
    await pool.log_in("root", ROOT_PASSWORD + code)
    assert pool.log[-1].event == sev.PasswordFileRecoveryCodeUsed(user="root", remaining=9)


async def test_root_must_enrol_when_the_pool_requires_it(pool: Example) -> None:
    earlier, ref = await pool.log_in("root", ROOT_PASSWORD), pool.pool.record.ref
    assert "enrol first" in await pool.refusal("pool.set_totp_required", earlier, ref, True)
    await pool.require()
    assert "SESSION_INVALID" in await pool.refusal("VM.get_all", earlier)
    await pool.enrol("root")
    await pool.call("VM.get_all", pool.session)
    password = ROOT_PASSWORD + pool.next_code()
    assert "requires a second" in await pool.refusal("session.disable_totp", pool.session, password)
    await pool.call("pool.reset_password_file_totp", pool.root, ref, "root")
    assert "SESSION_INVALID" in await pool.refusal("VM.get_all", pool.session)


MASTER_ADDRESS: Final = "192.0.2.1"
NO_PROOFS: Final = {
    "loopback": (Remote(address="127.0.0.1", is_same_machine=True), ""),
    "a master's address": (Remote(address=MASTER_ADDRESS, is_same_machine=True), ""),
    "a forwarding standby": (Remote(address=MASTER_ADDRESS, forwarded_for="127.0.0.1"), ""),
    "a host, whose secret is empty": (PEER, MachineLogin("").originator),
    "a guess": (PEER, MachineLogin("0" * 64, is_service=False).originator),
    "the master's own file": (PEER, MachineLogin(MASTER_ROOT.digest.decode()).originator),
}


@pytest.mark.parametrize("client", NO_PROOFS)
async def test_nothing_but_the_machine_secret_exempts_root(pool: Example, client: str) -> None:
    pool.sessions.master_addresses = lambda: (MASTER_ADDRESS,)
    peer, originator = NO_PROOFS[client]
    log_in = partial(
        pool.sessions.login, "root", ROOT_PASSWORD, originator, peer=peer, writer=cast("Any", pool)
    )
    await pool.require()
    assert ENROLMENT_REQUIRED in await pool.refusal("VM.get_all", await log_in())
    await pool.enrol("root")
    with pytest.raises(XenApiError, match=CODE_REQUIRED):
        await log_in()


@pytest.mark.parametrize("is_enrolled", [False, True])
async def test_root_and_the_services_on_a_master_need_no_code(
    pool: Example, is_enrolled: bool
) -> None:
    service = MachineLogin(MASTER_ROOT.secret, "job").originator
    earlier = await pool.log_in("root", ROOT_PASSWORD, service)
    await pool.require()
    if is_enrolled:
        await pool.enrol("root")
    on_socket = await pool.sessions.login("", "", "", peer=LocalRoot(), writer=cast("Any", pool))
    later = [await pool.log_in("root", ROOT_PASSWORD, x) for x in (service, MASTER_ROOT.originator)]
    sessions = [pool.sessions.use(ref) for ref in (pool.root, on_socket, earlier, *later)]
    names = [session.auth_user_name for session in sessions]
    assert names == ["root", "root", "vmpool-machine", "vmpool-machine", "root"]
    assert MASTER_ROOT.secret not in repr(sessions) + repr(pool.log)
    await pool.call("session.begin_totp_enrolment", pool.root, ROOT_PASSWORD)


async def test_the_machine_secret_replaces_neither_a_password_nor_the_code_of_a_subject(
    enrolled: Example,
) -> None:
    for name, password, reason in (
        ("root", "guess", "wrong user"),
        ("anna", PASSWORD, CODE_REQUIRED),
    ):
        with pytest.raises(XenApiError, match=reason):
            await enrolled.log_in(name, password, MASTER_ROOT.originator)


async def test_root_on_a_master_resets_its_own_factor_after_a_restore_and_during_an_attack(
    pool: Example,
) -> None:
    await pool.require()
    await pool.enrol("root")
    pool.store = empty_store()
    await pool.start_leader()
    assert "totp reset" in await pool.refused_login("root", ROOT_PASSWORD + pool.next_code())
    for _ in range(ADDRESS_LIMIT.burst):
        await pool.refused_login("root", "guess")
    assert "too many" in await pool.refused_login("root", ROOT_PASSWORD)
    session, ref = (
        await pool.log_in("root", ROOT_PASSWORD, MASTER_ROOT.originator),
        pool.pool.record.ref,
    )
    assert "INVALID_VALUE" in await pool.refusal(
        "pool.reset_password_file_totp", session, ref, "anna"
    )
    await pool.call("pool.reset_password_file_totp", session, ref, "root")
    assert await pool.call("pool.get_password_file_totp", session, ref) == {"root": False}
