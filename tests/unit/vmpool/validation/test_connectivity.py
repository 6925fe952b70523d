"""The survey of a network blames exactly the faulty hosts, with work linear in the hosts."""

from itertools import combinations
from typing import Final

import pytest

from vmpool.validation.connectivity import (
    FAILED_PAIRS_MAX,
    MEASURED_FAULTS_MAX,
    Connectivity,
    Fault,
    survey,
)
from vmpool.validation.pairs import choose_pairs

MTU: Final = 9_000
# The search for the largest frame: the smallest one, and then a bisection.
SEARCH_PROBES: Final = 15


def survey_of(limits: list[int], switches: str = "") -> tuple[Connectivity, int]:
    """Survey hosts with these largest payloads, and return the result and the number of probes.

    `switches` has a letter for each host. Hosts with different letters are not connected.
    """
    probes = []

    def probe(host: str, partner: str, size: int) -> bool:
        assert host != partner
        probes.append(size)
        a, b = int(host), int(partner)
        return size <= min(limits[a], limits[b]) and switches[a : a + 1] == switches[b : b + 1]

    return survey([str(number) for number in range(len(limits))], probe, MTU), len(probes)


@pytest.mark.parametrize("count", [2, 3, 100])
def test_a_healthy_network_takes_one_probe_per_host(count: int) -> None:
    assert survey_of(count * [MTU]) == (Connectivity(), count - 1)


@pytest.mark.parametrize("count", range(3, 10))
def test_any_minority_of_faulty_hosts_is_blamed_and_no_other_host(count: int) -> None:
    for size in range(1, (count + 1) // 2):
        for faulty in combinations(range(count), size):
            found, _ = survey_of([0 if host in faulty else MTU for host in range(count)])
            assert found.blamed == tuple(map(str, faulty))
            assert all(int(x.partner) not in faulty and not x.passing_bytes for x in found.faults)


@pytest.mark.parametrize("limit", [46, 47, 1_500, MTU - 1])
def test_the_largest_frame_that_passes_is_found(limit: int) -> None:
    found, _ = survey_of([limit, MTU, MTU])
    assert found == Connectivity(blamed=("0",), faults=(Fault("0", "1", limit),))


@pytest.mark.parametrize(
    ("limits", "switches"), [([MTU, 0], ""), (3 * [1_500], ""), (4 * [MTU], "abab")]
)
def test_no_host_is_blamed_without_a_largest_group(limits: list[int], switches: str) -> None:
    found, _ = survey_of(limits, switches)
    assert (found.blamed, len(found.faults)) == ((), 1)


@pytest.mark.parametrize("limits", [100 * [1_500], 25 * [MTU, MTU, 1_500, 0]])
def test_the_work_is_linear_however_many_hosts_are_faulty(limits: list[int]) -> None:
    assert survey_of(limits)[1] <= 3 * len(limits) + MEASURED_FAULTS_MAX * SEARCH_PROBES


@pytest.mark.parametrize(("count", "expected"), [(16, 16 * 15), (17, 17)])
def test_all_ordered_pairs_of_up_to_16_hosts_are_probed_once(count: int, expected: int) -> None:
    hosts, probes = [*map(str, range(count))], []

    def probe(*frame: object) -> bool:
        probes.append(frame)
        return True

    assert survey(hosts, probe, MTU, choose_pairs(hosts)) == Connectivity()
    assert len(probes) == len({*probes}) == expected


def test_only_the_first_isolated_pairs_are_reported() -> None:
    hosts = [*map(str, range(16))]
    found = survey(hosts, lambda *frame: "0" in frame, MTU, choose_pairs(hosts))
    assert (found.blamed, len(found.pairs)) == ((), FAILED_PAIRS_MAX)
