"""The pool's membership and leader, on which masters agree without coordination."""

import json
from functools import reduce
from itertools import accumulate
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from shared.messaging.nkeys import Nkey
from shared.protocol.machine_login import MachineLogin
from tests.support.service_keys import with_certificate
from vmpool.machine.config.certificate_authority import revoked_serials
from vmpool.machine.config.machine_files import (
    AGENT,
    CLIENT,
    MACHINE_DIGEST,
    MACHINE_SECRET,
    MASTER,
    Identity,
    machine_files,
    master_files,
    nats_text,
    needs_restart,
    with_history,
    with_masters,
    with_plan,
)
from vmpool.machine.config.nats_config import needs_nats_restart
from vmpool.machine.config.plan import (
    NO_ADDRESS_SUFFIX,
    PLAN_FORMAT,
    DeployError,
    Machine,
    Plan,
    admit,
    merge,
    new_plan,
    parse_plan,
    revoke,
    view_of,
    why_indispensable,
    with_host_added,
    with_member_address,
)
from vmpool.machine.jobs.ejection import removable_machines
from vmpool.machine.log_store.replication import Voter, replaced_masters, surplus_voters
from vmpool.machine.system.install import replace_files


def machine(name: str) -> Machine:
    return Machine(
        name=name,
        address=f"{name}.example",
        host_key=Nkey.generate().public,
        master_key=Nkey.generate().public,
    )


@pytest.fixture(scope="module")
def four() -> Plan:
    return reduce(admit, map(machine, ("n1", "n2", "n3", "n4")), new_plan("lab", 3))


def test_machines_become_masters_until_there_are_three(four: Plan) -> None:
    two = reduce(admit, four.machines[:2], new_plan("lab", 3))
    assert (two.lacks_masters, two.replicas) == (True, 1)
    assert (four.lacks_masters, four.replicas) == (False, 3)
    assert four.leading == ["n1", "n2", "n3"]


def test_a_lost_master_is_replaced_by_a_host_or_by_the_next_machine_to_join(four: Plan) -> None:
    less = revoke(four, four.machines[0])
    assert [each.name for each in less.master_machines] == ["n2", "n3", "n4"]
    least = revoke(less, four.machines[1])
    assert [each.name for each in admit(least, machine("n5")).master_machines] == ["n3", "n4", "n5"]
    assert least.replicas == 3


def test_a_pool_keeps_the_only_copy_of_its_log_and_a_majority_of_its_masters(four: Plan) -> None:
    first, second, _, host = four.machines
    two = reduce(admit, (first, second), replace(new_plan("lab", 3), arbiter="n1"))
    assert [why_indispensable(two, each) != "" for each in (first, second)] == [True, False]
    assert why_indispensable(four, second) == ""
    alone = reduce(admit, (first, second), new_plan("lab", 1))
    assert [why_indispensable(alone, each) != "" for each in (first, second)] == [True, False]
    less = revoke(revoke(four, host), first)
    assert "join another machine first" in why_indispensable(less, second)


def test_the_pool_learns_how_many_nats_servers_each_machine_runs(four: Plan) -> None:
    two = reduce(admit, four.machines[:2], replace(new_plan("lab", 3), arbiter="n1"))
    for plan, expected in ((two, ["2", "1"]), (four, ["1", "1", "1", "0"])):
        assert [x["nats_servers"] for x in removable_machines(plan).values()] == expected


def test_a_machine_without_guests_joins_only_as_a_master(four: Plan) -> None:
    voter = Machine(name="n5", address="n5.example", is_host=False)
    with pytest.raises(DeployError, match="all its 3 masters"):
        admit(four, voter)


def test_a_server_stops_voting_only_when_all_masters_vote() -> None:
    masters = ["n1", "n2", "n3"]
    voters = [Voter(name, name, is_current=True) for name in ("n1", "n1-arbiter", "n2", "n3")]
    assert surplus_voters(voters, masters, ()) == [voters[1]]
    assert surplus_voters(voters[:3], masters, ()) is None
    assert surplus_voters([*voters[:3], Voter("n3", "n3", is_current=False)], masters, ()) is None
    assert surplus_voters(voters[:3], masters[:2], ()) == []


def test_a_removed_master_of_a_small_pool_votes_until_another_name_has_replaced_it(
    four: Plan,
) -> None:
    two = reduce(admit, four.machines[:2], replace(new_plan("lab", 3), arbiter="n1"))
    alone = revoke(two, two.machines[1])
    assert replaced_masters(two) == replaced_masters(alone) == set()
    assert replaced_masters(admit(alone, machine("n2"))) == set()
    assert replaced_masters(admit(alone, machine("n3"))) == {"n2"}
    without_arbiter = revoke(revoke(four, four.machines[3]), four.machines[1])
    assert replaced_masters(without_arbiter) == set()


def test_the_arbiter_keeps_voting_when_a_replaced_master_stops() -> None:
    voters = [Voter(name, name, is_current=True) for name in ("n1", "n1-arbiter", "n2", "n3")]
    assert surplus_voters(voters, ["n1", "n3"], {"n2"}) == [voters[2]]
    assert surplus_voters(voters[:3], ["n1", "n3"], {"n2"}) == [voters[2]], "before n3 votes"
    voters[1] = Voter("n1-arbiter", "n1-arbiter", is_current=False)
    assert surplus_voters(voters[:3], ["n1", "n3"], {"n2"}) is None


def test_new_masters_are_configured_and_manual_settings_are_preserved(four: Plan) -> None:
    text = 'pool = "lab"\nnats_urls = [\n  "tls://old:4222",\n]\n# ours\nlog_level = "debug"\n'
    urls = ", ".join(f'"tls://{each.address}:4222"' for each in four.master_machines)
    expected = f'pool = "lab"\nnats_urls = [{urls}]\n# ours\nlog_level = "debug"\n'
    assert with_masters(text, four) == with_masters(expected, four) == expected


def test_a_name_is_given_once_and_again_after_it_was_revoked(four: Plan) -> None:
    with pytest.raises(DeployError, match="vmpool host remove n4 --dead"):
        admit(four, machine("n4"))
    again = admit(revoke(four, four.machines[3]), machine("n4"))
    assert again.member("n4") is again.machines[4]


def test_a_former_master_rejoins_in_the_role_that_the_pool_needs(four: Plan) -> None:
    """A host has taken its place: with a fourth master, the log would have no majority without two."""
    without = revoke(four, four.machines[2])
    back = admit(without, machine("n3"))
    assert [each.name for each in back.master_machines] == ["n1", "n2", "n4"]
    assert [each.name for each in revoke(back, four.machines[0]).master_machines] == [
        "n2",
        "n4",
        "n3",
    ]
    three = reduce(admit, four.machines[:3], new_plan("lab", 3))
    again = admit(revoke(three, three.machines[2]), machine("n3"))
    assert [each.name for each in again.master_machines] == ["n1", "n2", "n3"]


def test_no_machine_gets_a_certificate_for_another_s_address(four: Plan) -> None:
    first = four.machines[0]
    for name, address in (("n5", first.address), ("n5", "n1"), (first.address, "n5.example")):
        with pytest.raises(DeployError):
            admit(four, Machine(name=name, address=address))


def test_all_keys_and_certificates_of_a_revoked_machine_are_rejected(four: Plan) -> None:
    lost = four.machines[3]
    plan = revoke(with_certificate(four, lost, 7), lost)
    assert lost.host_key in nats_text(four, four.machines[0])
    assert lost.host_key not in nats_text(plan, four.machines[0])
    assert plan.member_by_host_key(lost.host_key) is None
    assert revoked_serials(plan.revocations) == {7}


def test_plans_converge_in_any_merge_order(four: Plan) -> None:
    lost = four.machines[1]
    here = revoke(with_certificate(four, lost, 7), lost)
    there = with_host_added(admit(four, machine("n5")), four.machines[0].uuid)
    one, other = merge(here, there), merge(there, here)
    assert [each.name for each in one.members] == ["n1", "n3", "n4", "n5"]
    assert sorted(one.machines, key=by_uuid) == sorted(other.machines, key=by_uuid)
    assert revoked_serials(one.revocations) == revoked_serials(other.revocations) == {7}
    assert merge(one, other) == one


def test_masters_agree_on_the_last_address_of_a_machine(four: Plan) -> None:
    uuid = four.machines[1].uuid
    once = with_member_address(four, uuid, "10.0.0.77")
    again = with_member_address(once, uuid, four.machines[1].address)
    for one, other in ((four, once), (once, again)):
        assert merge(one, other) == merge(other, one) == other


def test_masters_agree_on_an_address_if_each_has_heard_of_another_one(four: Plan) -> None:
    """A machine has moved twice, and told one master the first time, another the second time."""
    uuid = four.machines[3].uuid
    there = with_member_address(four, uuid, "10.0.0.78")
    for address in ("10.0.0.77", "10.0.0.79", f"n4{NO_ADDRESS_SUFFIX}"):
        here = with_member_address(four, uuid, address)
        agreed = merge(here, there)
        assert agreed == merge(there, here)
        assert not agreed.machines[3].address.endswith(NO_ADDRESS_SUFFIX)


def test_a_machine_that_is_revoked_while_it_moves_stays_out(four: Plan) -> None:
    lost = four.machines[3]
    plan = revoke(four, lost)
    assert with_member_address(plan, lost.uuid, "10.0.0.77") == plan


def test_machines_can_swap_addresses_in_any_order(four: Plan) -> None:
    """A router that has lost its memory gives them out in another order."""
    before = [each.address for each in four.machines]
    wanted = [*before[1:], before[0]]
    said = [*zip(four.machines, wanted, strict=True)] * len(wanted)
    plans = [
        *accumulate(said, lambda plan, x: with_member_address(plan, x[0].uuid, x[1]), initial=four)
    ]
    for plan in plans:
        assert len({each.address for each in plan.machines}) == len(wanted)
    assert [each.address for each in plans[-1].machines] == wanted

    certain = with_member_address(four, four.machines[0].uuid, before[1], is_certain=True)
    assert [each.address for each in certain.machines][:2] == [before[1], "n2.invalid"]


def test_a_service_restarts_if_its_address_or_all_nats_urls_change(four: Plan) -> None:
    first, last = four.machines[0], four.machines[3]
    before = machine_files(four, last, Identity.new(), {})[AGENT].decode()

    def is_restarted(plan: Plan) -> bool:
        return needs_restart(before, with_plan(AGENT, before, plan, plan.machines[3]))

    assert not is_restarted(with_member_address(four, first.uuid, "10.0.0.71"))
    assert is_restarted(with_member_address(four, last.uuid, "10.0.0.74"))
    masters = enumerate(four.master_machines)
    assert is_restarted(
        reduce(lambda x, y: with_member_address(x, y[1].uuid, f"10.0.0.8{y[0]}"), masters, four)
    )


def test_nats_servers_restart_for_an_address_change_but_not_for_new_masters(
    four: Plan,
) -> None:
    def is_restarted(before: Plan, after: Plan) -> bool:
        old, new = (nats_text(plan, plan.machines[1]) for plan in (before, after))
        return needs_nats_restart(old, new, after.abandoned_addresses)

    for names in (["n1", "n2"], ["n2", "n3", "n4"]):
        others = replace(four, leading=names)
        assert not is_restarted(others, four)
        assert not is_restarted(four, others)
    for machine in four.master_machines:
        assert is_restarted(four, with_member_address(four, machine.uuid, "10.0.0.77"))


def by_uuid(each: Machine) -> str:
    return each.uuid


def test_masters_that_know_of_different_new_ones_agree_on_all_of_them(four: Plan) -> None:
    one, other = (replace(four, leading=["n1", "n2", name]) for name in ("n3", "n4"))
    assert {*merge(one, other).leading} == {*merge(other, one).leading} == {"n1", "n2", "n3", "n4"}


def test_the_public_view_has_no_secrets_and_no_other_hosts(four: Plan) -> None:
    seen = view_of(four, four.machines[3])
    assert (seen.authority.key, seen.password, seen.nats_passwords) == ("", "", {})
    assert [each.name for each in seen.machines] == ["n1", "n2", "n3", "n4"]
    assert [each.host_key for each in seen.machines[:3]] == ["", "", ""]
    assert seen.member_by_host_key(four.machines[3].host_key)


@pytest.mark.parametrize(
    ("name", "address", "key"),
    [("../n1", "10.0.0.1", ""), ("n1", 'a" }', ""), ("n1", "10.0.0.1", "x }, { user: thief")],
)
def test_machine_fields_cannot_inject_configuration(name: str, address: str, key: str) -> None:
    with pytest.raises(DeployError):
        Machine(name=name, address=address, host_key=key)
    for uuid, user in (("a/../b", "u"), ("a", 'x", "y'), ("a", "u }\n")):
        with pytest.raises(DeployError):
            Machine(name="n1", address="10.0.0.1", uuid=uuid, user=user)


@pytest.mark.parametrize(
    ("version", "advice"),
    [(PLAN_FORMAT + 1, "update this machine"), (1, "before vmpool 0.2.0")],
)
def test_a_plan_of_another_format_is_refused_and_says_what_to_do(
    four: Plan, version: int, advice: str
) -> None:
    plain = json.loads(msgspec.json.encode(four))
    assert parse_plan(json.dumps(plain).encode()) == four
    plain |= {"format": version, "machines": "has another type in that format"}
    with pytest.raises(DeployError, match=advice):
        parse_plan(json.dumps(plain).encode())
    del plain["format"]
    with pytest.raises(DeployError, match=r"before vmpool 0\.2\.0"):
        parse_plan(json.dumps(plain).encode())


def test_masters_take_an_empty_log_for_a_lost_one_once_the_pool_has_a_host(four: Plan) -> None:
    begun = with_host_added(four, four.machines[0].uuid)
    assert with_history('name = "n1"\n', four) == 'name = "n1"\n'
    told = with_history('name = "n1"\n', begun)
    assert told == 'has_history = true\nname = "n1"\n'
    assert with_history(told, begun) == told
    assert b"has_history = true\n" in master_files(begun, begun.machines[1])[MASTER]


def test_only_root_on_a_master_can_read_the_machine_secret(four: Plan, tmp_path: Path) -> None:
    master, host = four.machines[0], four.machines[-1]
    secret = four.machine_secret.encode()
    assert view_of(four, host).machine_secret == ""
    assert not [x for x in machine_files(four, host, Identity.new(), {}).values() if secret in x]
    files = master_files(four, master)
    assert [path for path, content in files.items() if secret in content] == [MACHINE_SECRET]
    assert files[MACHINE_DIGEST] == MachineLogin(four.machine_secret).digest
    replace_files(files, tmp_path)
    modes = [(tmp_path / path).stat().st_mode & 0o777 for path in (MACHINE_SECRET, MACHINE_DIGEST)]
    assert modes == [0o600, 0o640]


def test_the_cli_on_a_master_tries_the_local_master_first(four: Plan) -> None:
    """Another one may be off, and each command would wait for it."""
    second = four.machines[1]
    held = json.loads(master_files(four, second)[CLIENT])
    addresses = [f"https://{name}.example" for name in ("n2", "n1", "n3")]
    assert held["server"].split(",") == addresses


def test_the_pool_learns_whether_a_removed_master_would_have_a_successor(four: Plan) -> None:
    *masters, other = (x["warning"] for x in removable_machines(four).values())
    assert all("Another machine will take over" in warning for warning in masters)
    assert other == ""
    three = revoke(four, four.machines[3])
    assert all("No other machine can" in x["warning"] for x in removable_machines(three).values())
