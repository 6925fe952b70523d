"""A master takes back the machines that its plan has lost, and no others."""

import time

import msgspec
import pytest
from msgspec.structs import replace

from shared.process.files import write_atomically
from vmpool.machine.config.machine_files import Identity
from vmpool.machine.config.plan import (
    DeployError,
    Machine,
    Revoked,
    admit,
    membership_proof,
    new_plan,
    revoke,
    view_of,
)
from vmpool.machine.joining.messages import MemberRequest, UnknownMachine
from vmpool.machine.joining.plan_store import PLAN, PlanStore
from vmpool.machine.joining.restored_pool import without_masters
from vmpool.machine.joining.server import handle_member_request

KEYS = {f"n{number}": Identity.new() for number in range(1, 7)}


def joined(plan, *names):
    for name in names:
        keys = {"host_key": KEYS[name].host.public, "master_key": KEYS[name].master.public}
        plan = admit(plan, Machine(name=name, address=f"10.0.0.{name[1]}", serials=[7], **keys))
    return plan


def first_of(masters):
    return replace(joined(new_plan("lab", masters), "n1"), arbiter="n1" if masters > 1 else "")


@pytest.fixture
def ask(tmp_path):
    """Return the plan of a master with the plan `old`, after the request of a member of `new`."""

    def send(old, new, name, *, signer="", edit=lambda proof: proof):
        (tmp_path / PLAN).parent.mkdir(parents=True, exist_ok=True)
        write_atomically(tmp_path / PLAN, msgspec.json.encode(old))
        machine, store = new.member(name), PlanStore(tmp_path)
        proof = edit(membership_proof(view_of(new, machine), machine))
        body = msgspec.json.encode(MemberRequest(uuid=machine.uuid, membership=proof))
        try:
            handle_member_request(store, body, KEYS[signer or name].host.sign(body).decode())
        except DeployError:
            assert store.read() == old
            raise
        return store.read()

    return send


def names(machines):
    return [machine.name for machine in machines]


def test_a_late_host_returns_with_its_keys_and_certificates(ask):
    new = joined(old := first_of(1), "n2")
    assert ask(old, new, "n2").machines == new.machines
    with pytest.raises(UnknownMachine):
        ask(old, new, "n2", edit=lambda _: "")


def test_the_second_of_two_masters_returns_as_a_master(ask):
    new = joined(old := first_of(3), "n2")
    assert names(ask(old, new, "n2").master_machines) == ["n1", "n2"]


def test_after_a_restore_a_late_host_returns_as_a_host_and_a_late_master_does_not(ask):
    new = joined(backup := first_of(3), "n2", "n3", "n4")
    restored = replace(joined(without_masters(backup), "n5"), arbiter="n5")
    plan = ask(restored, new, "n4")
    assert (names(plan.members), names(plan.master_machines)) == (["n5", "n4"], ["n5"])
    with pytest.raises(DeployError, match="change of its masters"):
        ask(restored, new, "n2")


@pytest.mark.parametrize("name", ["n2", "n4"])
def test_no_machine_is_taken_from_a_pool_whose_other_masters_may_still_run(ask, name):
    new = joined(old := first_of(3), "n2", "n3", "n4")
    with pytest.raises(DeployError, match="change of its masters"):
        ask(old, new, name)


def test_a_revoked_machine_stays_revoked(ask):
    new = joined(first_of(1), "n2")
    with pytest.raises(Revoked):
        ask(revoke(new, new.member("n2")), new, "n2")


def test_a_proof_works_only_unchanged_for_its_own_machine_and_pool(ask):
    new = joined(old := first_of(1), "n2")
    with pytest.raises(DeployError, match="not signed"):
        ask(old, new, "n2", signer="n3")
    with pytest.raises(DeployError, match="not in the pool"):
        ask(old, new, "n2", edit=lambda proof: proof.replace("10.0.0.2", "10.0.0.9"))
    with pytest.raises(DeployError, match="not in the pool"):
        ask(first_of(1), new, "n2")


def test_a_proof_expires(ask, monkeypatch):
    new, later = joined(old := first_of(1), "n2"), time.time() + 4 * 86_400

    def wait(proof):
        monkeypatch.setattr(time, "time", lambda: later)
        return proof

    with pytest.raises(DeployError, match="away too long"):
        ask(old, new, "n2", edit=wait)
