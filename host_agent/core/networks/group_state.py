"""The security groups that a host enforces, which it stores for its next agent and its next boot."""

from collections.abc import Collection
from itertools import chain

from msgspec import Struct

from host_agent.core.networks.group_rules import NIC_NUMBERS
from shared.protocol.guest_networks import GuestNic, PolicyResponse


class NumberedNic(Struct, frozen=True):
    """A filtered NIC, its number in connection marks, and the digests of its groups."""

    nic: GuestNic
    number: int
    groups: tuple[str, ...]


class GroupState(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The filtered NICs, and the rules of their groups by digest.

    `last_number` is the last that a NIC has got. A number is reused as late as possible.
    """

    nics: tuple[NumberedNic, ...] = ()
    groups: dict[str, tuple[str, ...]] = {}
    connections_max: int = 0
    last_number: int = NIC_NUMBERS[-1]


def apply_policy(
    state: GroupState, response: PolicyResponse, present: Collection[GuestNic]
) -> GroupState:
    """Return the state for a policy.

    A `present` NIC whose VM the policy does not cover keeps its groups. Its guest still runs here,
    for example after the pool has declared this host dead, or has been restored.
    """
    numbers, last = {x.nic: x.number for x in state.nics}, state.last_number
    order = chain(range(last + 1, NIC_NUMBERS.stop), range(NIC_NUMBERS.start, last + 1))
    used, covered = set(numbers.values()), set(response.vms)
    free = (number for number in order if number not in used)
    nics = [x for x in state.nics if x.nic in present and x.nic.vm_uuid not in covered]
    for each in response.policy.nics:
        if each.nic not in numbers:
            numbers[each.nic] = last = next(free)
        nics.append(NumberedNic(each.nic, numbers[each.nic], each.groups))
    rules = state.groups | response.groups
    return GroupState(
        nics=tuple(nics),
        groups={x: rules[x] for nic in nics for x in nic.groups if x in rules},
        connections_max=response.policy.connections_max or state.connections_max,
        last_number=last,
    )
