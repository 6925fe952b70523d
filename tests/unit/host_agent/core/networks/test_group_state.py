"""A host keeps the filter of each guest that it runs, and gives no NIC another one's connections."""

from host_agent.core.networks.group_rules import NIC_NUMBERS
from host_agent.core.networks.group_state import GroupState, apply_policy
from shared.protocol.guest_networks import FilteredNic, GuestNic, NetworkPolicy, PolicyResponse

WEB, DB = GuestNic("web", "02:00:00:00:00:01"), GuestNic("db", "02:00:00:00:00:02")
RULES: dict[str, tuple[str, ...]] = {"digest": ("in tcp 22",)}


def policy(*nics: GuestNic, also_covered: tuple[str, ...] = ()) -> PolicyResponse:
    filtered = tuple(FilteredNic(nic, ("digest",)) for nic in nics)
    vms = (*(nic.vm_uuid for nic in nics), *also_covered)
    enforced = NetworkPolicy(nics=filtered, connections_max=100 if nics else 0)
    return PolicyResponse(term=1, digest="", policy=enforced, groups=RULES, vms=vms)


def numbers(state: GroupState) -> dict[GuestNic, int]:
    return {x.nic: x.number for x in state.nics}


def test_a_nic_keeps_its_number_and_a_freed_one_is_used_last() -> None:
    first = apply_policy(GroupState(), policy(WEB, DB), ())
    assert numbers(first) == {WEB: NIC_NUMBERS[0], DB: NIC_NUMBERS[1]}
    back = apply_policy(apply_policy(first, policy(DB), ()), policy(WEB, DB), ())
    assert numbers(back) == {WEB: NIC_NUMBERS[2], DB: NIC_NUMBERS[1]}


def test_a_running_guest_that_the_pool_does_not_know_here_keeps_its_rules() -> None:
    before = apply_policy(GroupState(), policy(WEB), ())
    assert apply_policy(before, policy(), {WEB}) == before
    assert apply_policy(before, policy(), ()).nics == ()
    unfiltered = apply_policy(before, policy(also_covered=("web",)), {WEB})
    assert (unfiltered.nics, unfiltered.groups) == ((), {})
