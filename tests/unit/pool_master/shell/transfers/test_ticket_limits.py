"""Migration tickets end with their user, and do not make a host connect to a forbidden address."""

from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any, Final, cast

import pytest
from msgspec import convert

from pool_master.core.cross_pool.migrate_send import (
    TICKET,
    MigrationRequest,
    MigrationResponse,
    MigrationState,
    SentDisk,
    SentVm,
    SentVtpm,
    Stage,
)
from pool_master.core.state.network import VifConfig
from pool_master.core.state.storage import VbdConfig, VdiConfig
from pool_master.core.state.vm import PLAIN_CONFIG
from pool_master.core.state.with_changes import with_changes
from pool_master.shell.api.shell_calls import ShellCalls
from pool_master.shell.http import outbound as outside
from pool_master.shell.transfers import incoming
from pool_master.shell.transfers.incoming import REVOKED_MESSAGE, IncomingVms
from shared.network import outbound
from shared.protocol.certificate import HostCa
from shared.protocol.version import PROTOCOL_VERSION
from shared.protocol.vtpm import ReadVtpm, WriteVtpm
from shared.xenapi.enums import Role, VifLockingMode
from shared.xenapi.refs import NULL, SrRef, derive, role_ref
from tests.fuzz.pools import NEW_DRIVE
from tests.support.scopes import Teams, User, two_teams

ROLE: Final = Role.VM_POWER_ADMIN
REVOCATIONS: Final[dict[str, Callable[[str, str], tuple[Any, ...]]]] = {
    "removal": lambda subject, _: ("subject.destroy", subject),
    "role": lambda subject, _: ("subject.remove_from_roles", subject, role_ref(ROLE)),
    "scope": lambda subject, _: ("subject.set_scope", subject, ["tag:web"]),
    "logout": lambda _, name: ("session.logout_subject_identifier", name),
}


@pytest.fixture(scope="module")
def teams() -> Iterator[Teams]:
    with two_teams() as running:
        yield running


@pytest.fixture(autouse=True)
def without_dns(monkeypatch: pytest.MonkeyPatch) -> None:
    """Resolve names without a thread, for which virtual time would not wait."""

    async def resolve(name: str) -> list[str]:
        return [name if name[0].isdigit() or ":" in name else "203.0.113.1"]

    monkeypatch.setattr(outbound, "resolve", resolve)
    monkeypatch.setattr(outside, "resolve", resolve)


class Sender:
    """Another pool that has the ticket of a new user."""

    def __init__(self, teams: Teams, name: str, user: User | None = None) -> None:
        self.teams, self.name, self.user = teams, name, user or teams.user(name, ROLE)
        subjects = teams.pool.records("subject").items()
        (self.subject,) = (ref for ref, x in subjects if x["subject_identifier"] == name)
        host = next(iter(teams.pool.records("host")))
        self.ticket = self.user.call("host.migrate_receive", host, teams.network, {})[TICKET]
        calls = cast("ShellCalls", teams.api._shell_calls)
        self.incoming = IncomingVms(teams.api, calls.tickets, calls._hosts, HostCa)

    def ask(
        self, stage: Stage, move: str = "1", uuid: str = "", **members: Any
    ) -> MigrationResponse:
        """Send a request about a halted VM, and let the pool work for a moment."""
        described = {"config": PLAIN_CONFIG, "is_halted": True, **members}
        sent = SentVm(uuid=uuid or derive(self.name, move), incarnation=1, pool="rome", **described)
        request = MigrationRequest(
            ticket=self.ticket, move=move, stage=stage, sent=sent, protocol=PROTOCOL_VERSION
        )
        services = self.teams.api.leader.services
        assert services is not None
        answer: MigrationResponse = self.teams.pool.run(self.incoming._handle(request, services))
        self.teams.pool.wait(1.0)
        return answer

    def vm(self, move: str = "1") -> dict[str, Any] | None:
        """Return the record of the VM in the destination pool."""
        vms = self.teams.pool.records("VM").values()
        return next((x for x in vms if x["uuid"] == derive(self.name, move)), None)


@pytest.mark.parametrize("how", REVOCATIONS)
def test_a_revoked_ticket_only_finishes_a_migration_past_step_4(teams: Teams, how: str) -> None:
    sender = Sender(teams, how)
    for move in ("before step 4", "after step 4"):
        sender.ask(Stage.PREPARE, move)
        assert sender.ask(Stage.PREPARE, move).state is MigrationState.READY
    teams.pool.call(*REVOCATIONS[how](sender.subject, how))

    assert sender.ask(Stage.PREPARE, "new").state is MigrationState.ABSENT
    assert sender.vm("new") is None
    assert sender.ask(Stage.MOVE, "before step 4").error[1] == REVOKED_MESSAGE
    sender.ask(Stage.ABANDON, "before step 4")
    assert sender.vm("before step 4") is None
    # The guest has left its host while this request was under way.
    sender.ask(Stage.MOVE, "after step 4")
    assert sender.ask(Stage.COMMIT, "after step 4").state is MigrationState.ARRIVED
    assert sender.vm("after step 4") is not None


def test_a_later_leader_stops_the_migration_of_a_removed_user(teams: Teams) -> None:
    sender = Sender(teams, "forgotten")
    sender.ask(Stage.PREPARE)
    sender.incoming._tickets._tickets.clear()
    assert sender.ask(Stage.MOVE).state is MigrationState.READY
    teams.pool.call("subject.destroy", sender.subject)
    assert sender.ask(Stage.MOVE).error[1] == REVOKED_MESSAGE


def test_a_reelected_leader_revokes_the_tickets_of_changed_accounts(teams: Teams) -> None:
    sender, other, api = Sender(teams, "meanwhile"), Sender(teams, "unchanged"), teams.api
    assert api.leader.services is not None
    pool = api.leader.services.writer.pool
    api.sessions.record_subjects(pool)
    later = pool.fork()
    later.drop("subject", sender.subject)
    api.sessions.end_outdated(later)
    assert sender.user.refusal("VM.get_all")[0] == "SESSION_INVALID"
    assert sender.ask(Stage.CHECK).error
    assert not other.ask(Stage.CHECK).error


def test_a_ticket_outlives_its_session_but_not_its_api_token(teams: Teams) -> None:
    end = (teams.api.sessions._now() + timedelta(seconds=20)).strftime("%Y%m%dT%H:%M:%SZ")
    token = teams.pool.call("subject.create_token", "brief", role_ref(ROLE), end, [])
    sender = Sender(teams, "brief", User(teams, token))
    idle = User(teams, token)
    sender.user.call("session.logout")
    assert not sender.ask(Stage.CHECK).error
    teams.pool.wait(20.0)
    assert sender.ask(Stage.CHECK).error
    # An idle session keeps its consoles and NBD exports open until it ends.
    teams.pool.run(teams.api.sessions.end_expired())
    assert teams.api.sessions.get(idle.session) is None


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "[::ffff:127.0.0.1]", "169.254.169.254"])
def test_a_disk_at_a_forbidden_address_is_refused(teams: Teams, host: str) -> None:
    sender = Sender(teams, f"reader of {host}")
    disk = SentDisk(
        vbd=convert({**NEW_DRIVE, "VM": NULL, "VDI": NULL}, VbdConfig),
        device="vda",
        vdi=VdiConfig(SR=SrRef(teams.pool.sr), virtual_size=1 << 20),
        content=f"nbd://{host}:10809/secret",
    )
    assert "may not connect" in sender.ask(Stage.PREPARE, disks=(disk,)).error[1]
    assert sender.vm() is None
    permitted = with_changes(disk, content="nbd://198.51.100.7:10809/secret")
    assert not sender.ask(Stage.CHECK, disks=(permitted,)).error


def test_the_ticket_role_limits_the_settings_of_an_incoming_vm(teams: Teams) -> None:
    sender = Sender(teams, "arrival")
    config = with_changes(PLAIN_CONFIG, start_delay=9, other_config={"ready-address": "192.0.2.9"})
    nic = {"VM": NULL, "network": teams.network, "device": "0", "MAC": "02:00:00:00:00:07"}
    vif = with_changes(convert(nic, VifConfig), locking_mode=VifLockingMode.UNLOCKED)
    sender.ask(Stage.PREPARE, config=config, vifs=(vif,))
    vm = sender.vm()
    assert vm is not None
    assert (int(vm["start_delay"]), vm["other_config"]) == (0, {})
    assert teams.pool.record("VIF", vm["VIFs"][0])["locking_mode"] == "network_default"


def test_a_repeated_request_cannot_write_the_tpm_of_another_vm(
    teams: Teams, monkeypatch: pytest.MonkeyPatch
) -> None:
    written = set[str]()

    async def ask_about_vtpm(_hosts: object, _host: object, request: ReadVtpm | WriteVtpm) -> str:
        if isinstance(request, WriteVtpm):
            written.add(request.vm_uuid)
        return ""

    monkeypatch.setattr(incoming, "send_vtpm_request", ask_about_vtpm)
    sender, victim = Sender(teams, "tpm"), teams.pool.record("VM", teams.db)["uuid"]
    vtpm = SentVtpm(uuid=derive("tpm", "VTPM"), contents=b"keys")
    assert not sender.ask(Stage.PREPARE, vtpm=vtpm).error
    assert sender.ask(Stage.PREPARE, uuid=victim, vtpm=vtpm).state is MigrationState.READY
    assert sender.ask(Stage.PREPARE, "new", uuid=victim, vtpm=vtpm).error
    assert written == {derive("tpm", "1")}


@pytest.mark.parametrize("stage", [Stage.CHECK, Stage.PREPARE])
def test_a_vm_is_refused_if_this_pool_already_has_its_tpm_state(
    teams: Teams, monkeypatch: pytest.MonkeyPatch, stage: Stage
) -> None:
    sender = Sender(teams, f"shared-tpm-{stage}")
    stored = {derive(sender.name, "1"): b"the source's keys"}

    async def access_vtpm(_hosts: object, _host: object, request: ReadVtpm | WriteVtpm) -> bytes:
        if isinstance(request, WriteVtpm):
            stored[request.vm_uuid] = request.contents
        return stored.get(request.vm_uuid, b"")

    monkeypatch.setattr(incoming, "send_vtpm_request", access_vtpm)
    vtpm = SentVtpm(uuid=derive(sender.name, "VTPM"), contents=b"keys")
    assert "already has TPM state" in " ".join(sender.ask(stage, vtpm=vtpm).error)
    assert (sender.vm(), [*stored.values()]) == (None, [b"the source's keys"])
    assert not sender.ask(stage, "another VM", vtpm=vtpm).error
