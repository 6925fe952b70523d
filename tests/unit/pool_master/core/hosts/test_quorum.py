"""The number of host failure combinations that lose the quorum of masters."""

from itertools import combinations
from typing import Final

import pytest

from pool_master.core.api.alerts.notifications import summary_text
from pool_master.core.hosts.quorum import ComputeQuorumLoss, fault_tolerance, quorum_loss
from pool_master.core.log import events as ev
from pool_master.core.state.with_changes import with_changes
from shared.forecast.summary import CaseSummary, ForecastSummary, VmPrediction
from shared.protocol.codec import EPOCH
from tests.support.facts import HOST, HOST_2, POOL, a_pool, host_ref, host_uuid
from tests.support.spec import Example, given

NOT_A_HOST: Final = "198.51.100.1"


def master(example: Example, number: int, **changes: str) -> dict[str, str]:
    """Return the entry in pool.get_masters for the master on this host, or on another machine."""
    host = example.pool.hosts.get(host_ref(number))
    address = f"{host.address if host else NOT_A_HOST}:443"
    return {
        "address": address,
        "state": "standby",
        "log_store_state": "complete",
        "error": "",
        **changes,
    }


def three_masters(example: Example) -> dict[str, dict[str, str]]:
    return {f"n{number}": master(example, number) for number in (1, 2, 3)}


@pytest.mark.parametrize("hosts", [1, 2, 3, 5])
@pytest.mark.parametrize("down", [(), ("n1",), ("n3",)])
def test_the_count_equals_that_of_trying_every_combination(
    hosts: int, down: tuple[str, ...]
) -> None:
    example = given(*a_pool(hosts))
    masters = three_masters(example)
    for name in down:
        masters[name]["error"] = "it does not respond"
    for n in range(hosts + 1):
        cases = list(combinations([f"n{number + 1}" for number in range(hosts)], n))
        fatal = sum(len(masters.keys() - {*case, *down}) < 2 for case in cases)
        found = quorum_loss(example.pool, masters, ComputeQuorumLoss(n=n))
        assert found["combinations"] == str(len(cases))
        assert found["combinations_without_quorum"] == str(fatal)
        assert bool(found["warning"]) == bool(fatal) == (n > int(found["tolerated_failures"]))
        assert ("Repair or replace" in found["warning"]) == bool(fatal and down)


@pytest.mark.parametrize(
    ("hosts", "n", "start"),
    [
        (5, 2, "3 of the 10 possible failures of 2 hosts lose the quorum"),
        (100, 2, "3 of the 4950 possible"),
        (100, 50, "About 50 % of the possible failures of 50 hosts"),
        (100, 95, "About 99 % of the"),
        (3, 10**12, "1 of the 1 possible failures of 3 hosts"),
    ],
)
def test_the_warning_gives_the_share(hosts: int, n: int, start: str) -> None:
    example = given(*a_pool(hosts))
    found = quorum_loss(example.pool, three_masters(example), ComputeQuorumLoss(n=n))
    assert found["warning"].startswith(start)


def test_two_machines_depend_on_the_one_that_stores_the_log() -> None:
    example = given(*a_pool(2))
    masters = {"n1": master(example, 1), "n2": master(example, 2, log_store_state="none")}
    warning = quorum_loss(example.pool, masters, ComputeQuorumLoss(n=1))["warning"]
    assert warning.startswith("1 of the 2 possible failures of one host loses the quorum")
    assert "depends on the master on n1. Add machines" in warning


@pytest.mark.parametrize(("number", "fatal"), [(1, "1"), (9, "0")])
def test_a_single_master_counts_only_if_it_is_on_a_host(number: int, fatal: str) -> None:
    example = given(*a_pool(3))
    masters = {"only": master(example, number, log_store_state="none")}
    found = quorum_loss(example.pool, masters, ComputeQuorumLoss(n=1))
    assert found["combinations_without_quorum"] == fatal


def test_without_known_copies_each_master_is_assumed_to_store_the_log() -> None:
    example = given(*a_pool(3))
    masters = {
        f"n{number}": master(example, number, log_store_state="none") for number in (1, 2, 3)
    }
    masters["removed"] = master(example, 9, log_store_state="none", state="unreachable")
    assert quorum_loss(example.pool, masters, ComputeQuorumLoss(n=1))["tolerated_failures"] == "1"
    masters["n3"]["state"] = "unreachable"
    assert quorum_loss(example.pool, masters, ComputeQuorumLoss(n=1))["tolerated_failures"] == "0"


def test_named_failures_are_checked() -> None:
    example = given(*a_pool(5))
    for hosts, is_fatal in (((HOST, HOST_2), True), ((HOST, host_ref(5)), False)):
        request = ComputeQuorumLoss(n=0, failed_hosts=hosts)
        warning = quorum_loss(example.pool, three_masters(example), request)["warning"]
        assert warning.startswith("This failure loses the quorum") is is_fatal


def test_a_machine_that_joined_is_recognized_by_its_name_at_any_address() -> None:
    machines = {host_uuid(number): {"name": f"n{number}"} for number in (1, 2, 3)}
    joined = ev.FieldSet(object_class="pool", ref=POOL, field="machines", value=machines)
    example = given(*a_pool(3), joined)
    masters = {name: master(example, 9) for name in ("n1", "n2", "n3")}
    assert quorum_loss(example.pool, masters, ComputeQuorumLoss(n=2))["tolerated_failures"] == "1"


def test_an_unknown_state_of_the_masters_is_not_reported_as_safe() -> None:
    example = given(*a_pool(3))
    masters = {"n1": master(example, 1, log_store_state="unknown")}
    assert "not known" in quorum_loss(example.pool, masters, ComputeQuorumLoss(n=1))["warning"]


def with_plan(*, capacity: int, wanted: int) -> Example:
    """Return three hosts with HA, whose failover plan covers `capacity` of `wanted` failures."""
    example = given(*a_pool(3))
    changes = {"ha_plan_exists_for": capacity, "ha_host_failures_to_tolerate": wanted}
    example.pool.put(with_changes(example.pool.record, ha_enabled=True, **changes))
    return example


@pytest.mark.parametrize(
    ("capacity", "wanted", "down", "count", "reason"),
    [
        (1, 1, "", "1", "tolerates 1 host failure (configured: 1)."),
        (1, 1, "n3", "0", "Repair or replace the failed master on n3."),
        (2, 2, "", "1", "failures of 2 hosts lose the quorum"),
        (0, 1, "", "0", "lack the capacity"),
    ],
)
def test_the_tolerated_failures_are_limited_by_the_capacity_and_by_the_quorum(
    capacity: int, wanted: int, down: str, count: str, reason: str
) -> None:
    example = with_plan(capacity=capacity, wanted=wanted)
    masters = three_masters(example)
    if down:
        masters[down] |= {"state": "unreachable", "error": "it does not respond"}
    found = fault_tolerance(example.pool, masters)
    assert found["host_failures"] == count
    assert reason in found["failover"]
    assert found["is_degraded"] == str(bool(down)).lower()
    assert (found["failover_level"] == "good") == (count == str(wanted))
    assert ("unavailable if another master fails" in found["quorum"]) == bool(down)
    assert found["failover"] in summary_text(example.pool, EPOCH, masters)


@pytest.mark.parametrize("is_registered", [True, False])
def test_a_lost_master_degrades_the_pool_even_if_nats_does_not_name_it(
    *, is_registered: bool
) -> None:
    example = with_plan(capacity=1, wanted=1)
    masters = {f"n{x}": master(example, x, log_store_state="none") for x in (1, 2, 3)}
    assert fault_tolerance(example.pool, masters)["is_degraded"] == "false"
    masters["n3"]["state"] = "unreachable"
    if not is_registered:
        del masters["n3"]
    assert fault_tolerance(example.pool, masters)["is_degraded"] == "true"


def test_no_tolerance_is_claimed_while_the_state_of_the_masters_is_unknown() -> None:
    example = with_plan(capacity=1, wanted=1)
    masters = {"n1": master(example, 1, log_store_state="unknown")}
    found = fault_tolerance(example.pool, masters)
    assert "host_failures" not in found
    assert found["failover_level"] == found["quorum_level"] == "warning"


def test_no_failure_is_called_tolerated_while_the_forecast_says_otherwise() -> None:
    example = with_plan(capacity=1, wanted=1)
    record, down = example.pool.record, CaseSummary("host-1", (VmPrediction("vm", None, None),))
    forecast = with_changes(record.forecast, summary=ForecastSummary(risks=(down,)))
    example.pool.put(with_changes(record, forecast=forecast))
    found = fault_tolerance(example.pool, three_masters(example))
    assert (found["failover_level"], "tolerates" in found["failover"]) == ("warning", False)
    assert "would stay down" in found["failover"]
