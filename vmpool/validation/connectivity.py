"""Finds the hosts that cannot exchange frames with the others in a network.

A failed probe between two hosts does not show which of them is at fault, and probing all pairs takes
too long in a large pool. The hosts are therefore arranged in a ring, and each probes its next two
neighbors unless it is already known to reach them. Hosts that reach each other form a group. Each
host outside the largest group then probes that group. This takes at most three probes per host.

A host is blamed only if it has failed to reach a group that is larger than every other group.

Two hosts can both reach a third one but not each other, as on isolated switch ports. The caller
therefore names the pairs that must also be probed directly.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from vmpool.validation.guest import PAYLOAD_BYTES_MIN
from vmpool.validation.pairs import Pair

# The search for the largest frame takes several seconds, so it covers only the first faults.
MEASURED_FAULTS_MAX: Final = 3
# A failed probe takes seconds too, so the direct probes end after this number of failed pairs.
FAILED_PAIRS_MAX: Final = 5

# Returns whether a payload of this size passes from the first host to the second, and back.
Probe = Callable[[str, str, int], bool]


@dataclass(frozen=True, slots=True)
class Fault:
    """Two hosts between which the largest payload is `passing_bytes`, or 0 if no frame passes."""

    host: str
    partner: str
    passing_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Connectivity:
    """The result of probing a network. It has no faults if all hosts reach each other.

    Attributes:
        blamed: The hosts that are cut off from the largest group. It is empty if there is no such
            group, and the fault may then be at either of its two hosts, or between them.
        faults: The measurements for the first blamed hosts, or for one pair if none is blamed.
        pairs: The first pairs of hosts in the largest group that do not reach each other.
    """

    blamed: tuple[str, ...] = ()
    faults: tuple[Fault, ...] = ()
    pairs: tuple[Pair, ...] = ()


def survey(
    hosts: Sequence[str], probe: Probe, mtu: int, pairs: Sequence[Pair] = ()
) -> Connectivity:
    """Probe a network of at least two hosts, and each of `pairs`, with frames of `mtu` bytes."""
    group_of = {host: [host] for host in hosts}
    results: dict[Pair, bool] = {}

    def passes(host: str, partner: str) -> bool:
        if results.get((partner, host)) is False:
            return False
        if (host, partner) not in results:
            results[host, partner] = probe(host, partner, mtu)
        return results[host, partner]

    def join(host: str, partner: str) -> None:
        if group_of[host] is not group_of[partner] and passes(host, partner):
            merged = group_of[partner] + group_of[host]
            group_of.update(dict.fromkeys(merged, merged))

    for distance in (1, 2):
        for index, host in enumerate(hosts):
            join(host, hosts[(index + distance) % len(hosts)])
    anchor = max(hosts, key=lambda host: len(group_of[host]))
    for host in hosts:
        join(host, anchor)
    outside = [host for host in hosts if group_of[host] is not group_of[anchor]]
    is_certain = all(len(group_of[host]) < len(group_of[anchor]) for host in outside)
    faults = (
        Fault(host, anchor, _largest_payload(partial(probe, host, anchor), mtu))
        for host in outside[: MEASURED_FAULTS_MAX if is_certain else 1]
    )
    failed: list[Pair] = []
    for host, partner in dict.fromkeys([*results, *pairs]):
        is_inside = group_of[host] is group_of[partner] is group_of[anchor]
        is_due = is_inside and (partner, host) not in failed and len(failed) < FAILED_PAIRS_MAX
        if is_due and not passes(host, partner):
            failed.append((host, partner))
    blamed = tuple(outside) if is_certain else ()
    return Connectivity(blamed=blamed, faults=tuple(faults), pairs=tuple(failed))


def _largest_payload(passes: Callable[[int], bool], mtu: int) -> int:
    """Return the largest size below `mtu` that passes, or 0 if none does."""
    if mtu <= PAYLOAD_BYTES_MIN or not passes(PAYLOAD_BYTES_MIN):
        return 0
    sizes = range(PAYLOAD_BYTES_MIN + 1, mtu)
    return PAYLOAD_BYTES_MIN + bisect_left(sizes, True, key=lambda size: not passes(size))
