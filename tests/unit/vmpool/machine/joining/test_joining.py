"""Who may join a pool, and which data a master gives to each machine."""

import errno
import math
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from tests.unit.vmpool.machine.joining.programs import NotedPrograms
from vmpool.machine import service
from vmpool.machine.config import certificate_authority
from vmpool.machine.config import plan as plans
from vmpool.machine.config.certificate_authority import (
    RENEWAL_PERIOD_DAYS,
    Authority,
    needs_renewal,
    public_key_of,
)
from vmpool.machine.config.machine_files import (
    NATS,
    Identity,
    machine_files,
)
from vmpool.machine.config.nats_config import MASTER
from vmpool.machine.config.plan import (
    DeployError,
    Installation,
    Machine,
    Revoked,
    admit,
    merge,
    new_plan,
    revoke,
    with_changed_storage,
    with_host_added,
    with_installation,
    with_installation_failure,
)
from vmpool.machine.config.service_keys import (
    Service,
    issue_keys,
    keys_to_certify,
    names_in_certificate,
    new_keys,
)
from vmpool.machine.jobs import installation
from vmpool.machine.jobs.installation import NOT_INSTALLED, pending_installation
from vmpool.machine.joining import plan_store as store_module
from vmpool.machine.joining import server
from vmpool.machine.joining.client import api_target
from vmpool.machine.joining.messages import JoinRequest, JoinToken, MemberRequest, MemberResponse
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.joining.server import handle_join, handle_member_request
from vmpool.machine.service import AGENT_UNIT, Member
from vmpool.machine.system.install import archive_previous_state, replace_files
from vmpool.machine.system.services import SystemdServices, command_of

FIRST = Identity.new()


@pytest.fixture
def store(tmp_path: Path) -> PlanStore:
    """That of the one master of a pool."""
    first = Machine(
        name="n1", address="10.0.0.1", host_key=FIRST.host.public, master_key=FIRST.master.public
    )
    plan = admit(new_plan("lab", 1), first)
    for path, content in machine_files(plan, first, FIRST, {}).items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_bytes(content)
    return PlanStore(tmp_path)


def joined(
    store: PlanStore, secret: str, name: str, identity: Identity, *, signer: Identity | None = None
) -> MemberResponse:
    request = JoinRequest(
        secret=secret,
        name=name,
        address="10.0.0.2",
        host_key=identity.host.public,
        master_key=identity.master.public,
        service_keys={Service.AGENT: public_key_of(identity.tls)},
    )
    body = msgspec.json.encode(request)
    return handle_join(store, body, (signer or identity).master.sign(body).decode())


def test_a_token_lets_one_machine_in(store: PlanStore) -> None:
    secret = store.new_token()
    answer = joined(store, secret, "n2", Identity.new())
    assert answer.service_certificates
    assert answer.plan.authority.key == ""
    with pytest.raises(DeployError, match="token"):
        joined(store, secret, "n3", Identity.new())
    assert [each.name for each in store.read().members] == ["n1", "n2"]


def test_a_join_can_be_retried_after_a_lost_response(store: PlanStore) -> None:
    secret, own = store.new_token(), Identity.new()
    uuid = joined(store, secret, "n2", own).uuid
    for repeated in (secret, secret, store.new_token()):
        assert joined(store, repeated, "n2", own).uuid == uuid
        with pytest.raises(DeployError, match="token is unknown"):
            joined(store, repeated, "n2", own, signer=Identity.new())
    with pytest.raises(DeployError, match="has joined as n2"):
        joined(store, secret, "n3", own)
    assert [each.name for each in store.read().members] == ["n1", "n2"]


@pytest.mark.parametrize(("days_left", "is_kept"), [(1, True), (-1, False)])
def test_a_certificate_is_renewed_long_before_it_expires(
    monkeypatch: pytest.MonkeyPatch, days_left: int, is_kept: bool
) -> None:
    monkeypatch.setattr(
        certificate_authority, "CERTIFICATE_LIFETIME_DAYS", RENEWAL_PERIOD_DAYS + days_left
    )
    machine = Machine(name="n1", address="10.0.0.1")
    plan, keys = issue_keys(admit(new_plan("lab", 1), machine), machine, new_keys(FIRST.tls))
    same_keys = {service: pair.key for service, pair in keys.items()}
    assert keys_to_certify(keys, plan, machine, datetime.now(UTC)) == ({} if is_kept else same_keys)


def test_a_certificate_that_was_made_while_the_clock_was_ahead_is_exchanged() -> None:
    """No peer accepts that certificate once the clock is correct again."""
    names = names_in_certificate(Machine(name="n1", address="10.0.0.1"))
    signed = Authority.create("lab").sign(names, public_key_of(FIRST.tls))
    now = datetime.now(UTC)
    assert not needs_renewal(signed, names, now)
    assert needs_renewal(signed, names, now - timedelta(days=30))


def test_a_rejected_join_does_not_consume_the_token(store: PlanStore) -> None:
    secret = store.new_token()
    with pytest.raises(DeployError, match="n1"):
        joined(store, secret, "n1", Identity.new())
    assert joined(store, secret, "n2", Identity.new()).service_certificates


def test_a_token_ends_after_an_hour(store: PlanStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_module, "TOKEN_LIFETIME_S", 0)
    secret = store.new_token()
    monkeypatch.undo()
    with pytest.raises(DeployError, match="token"):
        joined(store, secret, "n2", Identity.new())


def test_a_stolen_key_cannot_fill_the_plan_with_certificates(
    store: PlanStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = Identity.new()
    uuid = joined(store, store.new_token(), "n2", own).uuid
    monkeypatch.setattr(server, "CERTIFICATES_MAX", 2)
    body = msgspec.json.encode(
        MemberRequest(uuid=uuid, service_keys={Service.AGENT: public_key_of(own.tls)})
    )
    signature = own.host.sign(body).decode()
    assert handle_member_request(store, body, signature).service_certificates
    with pytest.raises(DeployError, match="too many certificates"):
        handle_member_request(store, body, signature)


def test_a_member_is_authenticated_only_by_its_own_key(store: PlanStore) -> None:
    own = Identity.new()
    uuid = joined(store, store.new_token(), "n2", own).uuid
    body = msgspec.json.encode(MemberRequest(uuid=uuid))
    assert handle_member_request(store, body, own.host.sign(body).decode()).plan.member_by_host_key(
        own.host.public
    )
    for key in (Identity.new().host, FIRST.host, FIRST.master):
        with pytest.raises(DeployError):
            handle_member_request(store, body, key.sign(body).decode())


def test_the_secrets_require_a_master_key(store: PlanStore) -> None:
    """By that of its agent a machine only learns that it is a master."""
    body = msgspec.json.encode(MemberRequest(uuid=store.read().machines[0].uuid))
    assert handle_member_request(store, body, FIRST.master.sign(body).decode()).plan.has_secrets
    seen = handle_member_request(store, body, FIRST.host.sign(body).decode()).plan
    assert (seen.has_secrets, seen.password, seen.nats_passwords) == (False, "", {})
    assert seen.is_master(seen.machines[0])


def test_a_master_key_is_rejected_until_the_host_is_promoted(store: PlanStore) -> None:
    own = Identity.new()
    uuid = joined(store, store.new_token(), "n2", own).uuid
    body = msgspec.json.encode(MemberRequest(uuid=uuid))
    with pytest.raises(DeployError):
        handle_member_request(store, body, own.master.sign(body).decode())
    assert own.master.public not in store.read().logins[MASTER]
    store.change(lambda plan: replace(plan, leading=[*plan.leading, "n2"]))
    assert handle_member_request(store, body, own.master.sign(body).decode()).plan.has_secrets


def test_a_new_address_is_accepted_only_from_the_machine_itself(store: PlanStore) -> None:
    """It gets a certificate for it."""
    own = Identity.new()
    uuid = joined(store, store.new_token(), "n2", own).uuid

    def says(address: str, asker: str) -> MemberResponse:
        asked = MemberRequest(
            uuid=uuid, address=address, service_keys={Service.AGENT: public_key_of(own.tls)}
        )
        body = msgspec.json.encode(asked)
        return handle_member_request(store, body, own.host.sign(body).decode(), peer_address=asker)

    def known(answer: MemberResponse) -> tuple[str, list[str]]:
        (machine,) = (each for each in answer.plan.machines if each.uuid == uuid)
        return machine.address, machine.earlier_addresses

    assert known(says("10.0.0.9", "10.0.0.8")) == ("10.0.0.2", [])
    assert known(says("10.0.0.1", "10.0.0.1")) == ("n2.invalid", ["10.0.0.2"])
    assert known(says("10.0.0.9", "10.0.0.9")) == ("10.0.0.9", ["10.0.0.2", "n2.invalid"])


def test_address_changes_of_a_host_are_rate_limited(
    store: PlanStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = Identity.new()
    uuid = joined(store, store.new_token(), "n2", own).uuid

    def says(address: str) -> Machine:
        body = msgspec.json.encode(MemberRequest(uuid=uuid, address=address))
        handle_member_request(store, body, own.host.sign(body).decode(), peer_address=address)
        return store.read().machines[1]

    assert [says(f"10.0.1.{each}").address for each in (1, 2)] == ["10.0.1.1"] * 2
    monkeypatch.setattr(plans, "ADDRESS_CHANGE_INTERVAL_S_MIN", 0.0)
    last = [says(f"10.0.2.{number}") for number in range(100)][-1]
    assert (last.address, last.moves) == ("10.0.2.99", 101)
    assert len(last.earlier_addresses) == plans.EARLIER_ADDRESSES_MAX


def test_a_machine_can_report_only_its_own_installation(store: PlanStore) -> None:
    own = Identity.new()
    uuid = joined(store, store.new_token(), "n2", own).uuid

    def problem(machine: str) -> str:
        plan = store.change(lambda plan: with_installation(plan, Installation(machines=(machine,))))
        failed = replace(
            plan.installation, machines=(uuid,), errors={uuid: "no room", machine: "no room"}
        )
        body = msgspec.json.encode(MemberRequest(uuid=uuid, failed=failed))
        handle_member_request(store, body, own.host.sign(body).decode())
        return "".join(store.read().installation.errors.values())

    assert problem(store.read().machines[0].uuid) == ""
    assert problem(uuid) == "no room"


def test_a_revoked_machine_is_distinguished_from_an_unknown_one(
    store: PlanStore,
) -> None:
    """The first stops its programs, which ends its guests: a master that lost its memory must not cause that."""
    own = Identity.new()
    uuid = joined(store, store.new_token(), "n2", own).uuid
    body, stranger = (msgspec.json.encode(MemberRequest(uuid=each)) for each in (uuid, "unknown"))
    store.change(lambda plan: revoke(plan, plan.machines[1]))
    with pytest.raises(Revoked):
        handle_member_request(store, body, own.host.sign(body).decode())
    with pytest.raises(DeployError) as refused:
        handle_member_request(store, stranger, own.host.sign(stranger).decode())
    assert not isinstance(refused.value, Revoked)


@pytest.mark.parametrize("text", ["", "10.0.0.1", "10.0.0.1//secret", "a/b/c/d"])
def test_an_invalid_token_is_rejected(text: str) -> None:
    with pytest.raises(DeployError, match="invalid token"):
        JoinToken.parse(text)


def test_a_token_round_trips_through_its_text_form() -> None:
    token = JoinToken("10.0.0.1", "ab12", "se-cr_et")
    assert JoinToken.parse(f" {token}\n") == token


def test_the_state_of_a_previous_pool_is_archived(tmp_path: Path) -> None:
    """By its journal, the agent would wait for a leader of a higher term, for ever."""
    folder = tmp_path / "var/lib/vmpool/agent"
    folder.mkdir(parents=True)
    for number in (1, 2):
        (folder / "journal.sqlite").touch()
        archive_previous_state(tmp_path)
        archive_previous_state(tmp_path)
        assert not (folder / "journal.sqlite").exists()
        assert len([*folder.glob("*/journal.sqlite")]) == number


def test_without_systemd_the_units_define_the_commands() -> None:
    for unit in Path("deploy/systemd").glob("*.service"):
        text = unit.read_text()
        if "Type=oneshot" not in text:  # Those are for timers.
            assert Path(command_of(text)[0]).is_file(), unit


def test_an_installation_failure_reaches_all_masters_until_the_next_request(
    store: PlanStore,
) -> None:
    own = Identity.new()
    uuid = joined(store, store.new_token(), "n2", own).uuid
    wanted = Installation(machines=(uuid,), version="9", until_s=1e12)
    plan = store.change(lambda plan: with_installation(plan, wanted))
    machine = plan.machines[1]
    assert pending_installation(plan, plan.machines[0]) is None
    begun = pending_installation(plan, machine)
    assert begun == plan.installation

    body = msgspec.json.encode(
        MemberRequest(uuid=uuid, failed=replace(begun, errors={uuid: "no room"}))
    )
    told = handle_member_request(store, body, own.host.sign(body).decode()).plan
    assert pending_installation(told, machine) is None
    both = [merge(plan, store.read()), merge(store.read(), plan)]
    assert [each.installation.errors for each in both] == [{uuid: "no room"}] * 2

    again = store.change(lambda plan: with_installation(plan, wanted))
    handle_member_request(store, body, own.host.sign(body).decode())
    assert pending_installation(store.read(), machine) == again.installation
    assert merge(plan, again).installation == again.installation


async def test_a_machine_responds_to_a_withdrawn_request_only_when_it_is_not_installing(
    store: PlanStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(installation, "UNIT_FILE", unit_file := tmp_path / "update.service")
    member, uuid = Member(store, FIRST, SystemdServices()), store.read().machines[0].uuid
    wanted = Installation(machines=(uuid,), version="9", until_s=1e12)
    outdated = store.change(lambda plan: with_installation(plan, wanted))
    withdrawn = store.change(lambda plan: with_installation(plan, Installation()))

    unit_file.touch()
    for plan in (outdated, withdrawn):
        await member.install_pending_update(plan)
    assert (member._failed, store.read()) == (None, withdrawn)

    unit_file.unlink()
    for plan in (withdrawn, outdated):
        await member.install_pending_update(plan)
    assert member._failed == store.read().installation
    assert store.read().installation.errors == {uuid: NOT_INSTALLED}


def test_failures_of_one_batch_at_different_masters_are_merged(store: PlanStore) -> None:
    third = store.read().machines[0]
    wanted = Installation(machines=("a", "b", third.uuid), version="9", until_s=1e12)
    plan = store.change(lambda plan: with_installation(plan, wanted))
    failed = replace(plan.installation, errors={"a": "no room", "b": "no key"})
    one, other = (with_installation_failure(plan, failed, uuid) for uuid in "ab")
    assert one.installation.errors == {"a": "no room"}
    assert merge(one, other).installation == merge(other, one).installation == failed
    assert pending_installation(merge(one, other), third) is not None


def test_a_sole_master_needs_a_sync_once_a_machine_has_joined(store: PlanStore) -> None:
    member = Member(store, FIRST, SystemdServices())
    plan = store.change(lambda plan: with_host_added(plan, plan.machines[0].uuid))
    assert member.needs_sync(plan)
    # given: it has kept up
    member._seen_at_ns, member._next_write_at = store.changed_at_ns(), math.inf
    member._needs_nats_reload = False
    assert not member.needs_sync(plan)
    joined(store, store.new_token(), "n2", Identity.new())
    assert member.needs_sync(plan)


def test_a_deleted_nats_configuration_is_recreated(
    store: PlanStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "ROOT", tmp_path)
    monkeypatch.setattr(service, "replace_files", partial(replace_files, root=tmp_path))
    plan, held = store.read(), (tmp_path / NATS).read_bytes()
    (tmp_path / NATS).unlink()
    Member(store, FIRST, SystemdServices())._apply_plan(plan, plan.machines[0])
    assert (tmp_path / NATS).read_bytes() == held


def test_pending_restarts_survive_a_crash_of_the_machine_service(
    store: PlanStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "ROOT", tmp_path)
    monkeypatch.setattr(service, "replace_files", partial(replace_files, root=tmp_path))
    plan, programs = with_changed_storage(store.read(), "/srv/pool"), NotedPrograms()
    with pytest.raises(KeyboardInterrupt):
        Member(store, FIRST, programs)._apply_plan(plan, plan.machines[0])

    programs.is_well, programs.done = True, []
    for _ in range(2):
        Member(store, FIRST, programs)._apply_plan(plan, plan.machines[0])
    assert programs.done == ["reload", AGENT_UNIT, "reload"]


def test_a_recreated_configuration_file_is_not_world_readable(tmp_path: Path) -> None:
    modes = {Path("etc/vmpool/nats.conf"): 0o640, Path("etc/pki/CA/cacrl.pem"): 0o644}
    replace_files(dict.fromkeys(modes, b"content"), root=tmp_path)
    assert {path: (tmp_path / path).stat().st_mode & 0o777 for path in modes} == modes


def test_a_changed_root_password_is_used_on_a_full_disk_and_stored_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, plan = PlanStore(tmp_path), plans.new_plan("lab", 1)
    (etc := tmp_path / "etc/vmpool").mkdir(parents=True)
    (etc / "plan.json").write_bytes(msgspec.json.encode(plan))
    (etc / "password").write_text("a new password\n")

    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as full_disk:
        full_disk.setattr("vmpool.machine.joining.plan_store.write_private", fail)
        store.adopt_root_password()
        assert api_target(store.read()).password == "a new password"
        with pytest.raises(OSError, match="No space"):
            store.change(lambda old: msgspec.structs.replace(old, pool="other"))

    store.read()
    assert PlanStore(tmp_path).read().password == "a new password"


def test_a_changed_root_password_reaches_the_machine_service_and_new_masters(
    tmp_path: Path,
) -> None:
    store, plan = PlanStore(tmp_path), plans.new_plan("lab", 1)
    (etc := tmp_path / "etc/vmpool").mkdir(parents=True)
    (etc / "plan.json").write_bytes(msgspec.json.encode(plan))
    store.adopt_root_password()
    assert store.read().password == plan.password, "without a password file"

    (etc / "password").write_text("a new password\nanna:read-only:hers\n")
    store.adopt_root_password()
    assert api_target(store.merge_from_master(plan)).password == "a new password"
