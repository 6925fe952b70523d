"""Chooses the pairs of hosts that a validation tests: all of them, or a sample in a large pool."""

from collections.abc import Collection, Sequence
from itertools import permutations
from typing import Final

ALL_PAIRS_HOSTS_MAX: Final = 16
PAIRS_MAX: Final = ALL_PAIRS_HOSTS_MAX * (ALL_PAIRS_HOSTS_MAX - 1)

Pair = tuple[str, str]


def all_pairs(hosts: Sequence[str], selected: Collection[str] = ()) -> list[Pair]:
    """Return the ordered pairs of `hosts` with a selected host, or all if none is selected."""
    pairs = permutations(hosts, 2)
    return [(a, b) for a, b in pairs if not selected or a in selected or b in selected]


def choose_pairs(hosts: Sequence[str], selected: Collection[str] = ()) -> list[Pair]:
    """Return `all_pairs`, or only each host with the next one if there are over PAIRS_MAX."""
    pairs = all_pairs(hosts, selected)
    ring = {*zip(hosts, [*hosts[1:], *hosts[:1]], strict=True)}
    return pairs if len(pairs) <= PAIRS_MAX else [pair for pair in pairs if pair in ring]


def describe_coverage(tested: int, total: int) -> str:
    """Return a text such as "all 6 ordered pairs of hosts"."""
    share = "all" if tested == total else f"a sample of {tested} of the"
    return f"{share} {total} ordered pairs of hosts"
