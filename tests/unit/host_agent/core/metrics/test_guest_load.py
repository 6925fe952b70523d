"""The VCPU fields of VM_metrics: measured values, and values derived from the domain."""

from collections.abc import Callable
from itertools import pairwise
from random import Random
from typing import Any

import pytest

from host_agent.core.metrics.guest_load import (
    LoadHistory,
    LoadSample,
    is_worth_reporting,
    load_between,
    update_load,
)
from pool_master.core.log import events as ev
from shared.protocol.messages import GuestLoad
from tests.support.facts import VM, VM_UUID, a_pool, running, vm_created, vm_started
from tests.support.load import inventory_with
from tests.support.spec import Example, Outcome, given
from tests.support.storage import record


def measured(example: Example, *vcpus: float, number: int = 1, incarnation: int = 1) -> Outcome:
    said = GuestLoad(vm_uuid=VM_UUID, incarnation=incarnation, vcpus=vcpus)
    return example.when_host_reports(inventory_with(example, said, number=number), number=number)


def metrics(example: Example) -> dict[str, Any]:
    return record(example, "VM_metrics", record(example, "VM", VM)["metrics"])


def test_vcpu_load_is_shown_until_the_guest_stops() -> None:
    example = measured(given(*a_pool(2), *running()), 0.25, 1.0).then_apply()
    assert metrics(example)["VCPUs_utilisation"] == {"0": 0.25, "1": 1.0}
    measured(example, 0.25, 1.0).then_nothing_new()
    example = example.and_given(ev.VmHalted(vm=VM, reason="test"))
    assert metrics(example)["VCPUs_utilisation"] == {}
    assert metrics(example.and_given(vm_started(domid=9)))["VCPUs_utilisation"] == {}


def test_load_is_accepted_only_for_the_guest_that_runs_on_the_host() -> None:
    example = given(*a_pool(2), *running())
    measured(example, 0.5, number=2).then()
    measured(example, 0.5, incarnation=2).then()


def test_a_domains_state_and_vcpus_are_shown_while_there_is_one() -> None:
    example = given(*a_pool(), vm_created(VCPUs_params={"weight": "512"}))
    nothing: dict[str, Any] = {"state": [], "VCPUs_flags": {}, "VCPUs_params": {}}
    assert {key: metrics(example)[key] for key in nothing} == nothing
    example = example.and_given(vm_started())
    assert metrics(example)["state"] == ["running"]
    assert metrics(example)["VCPUs_params"] == {"weight": "512"}
    assert metrics(example)["VCPUs_flags"]["0"] == ["online"]
    assert metrics(example.and_given(ev.VmPaused(vm=VM)))["state"] == ["paused"]


@pytest.mark.parametrize(
    ("times", "load"),
    [
        ((5.0, 15.0), (0.0, 1.0)),
        ((7.5, 5.0), (0.25, 0.0)),  # the second has been unplugged and plugged in again
        ((10.0,), (0.5,)),
        ((5.0, 5.0, 3.0), (0.0, 0.0, 0.3)),
    ],
)
def test_load_is_the_share_of_cpu_time_between_two_samples(
    times: tuple[float, ...], load: tuple[float, ...]
) -> None:
    before = LoadSample(at_s=100.0, times=(5.0, 5.0))
    assert load_between(before, LoadSample(at_s=110.0, times=times)) == load
    assert load_between(before, LoadSample(at_s=100.0, times=times)) == ()


@pytest.mark.parametrize(
    ("load", "reported", "is_due"),
    [
        ((0.5,), (), True),
        ((), (), False),
        ((), (0.5,), False),
        ((0.5,), (0.46,), False),
        ((0.5, 0.5), (0.46, 0.46), True),
        ((0.5, 0.5), (0.42, 0.58), False),
        ((0.5, 0.0), (0.5, 0.2), True),
    ],
)
def test_a_load_is_reported_if_a_vcpu_or_the_total_has_changed(
    load: tuple[float, ...], reported: tuple[float, ...], is_due: bool
) -> None:
    assert is_worth_reporting(load, reported) is is_due


def reports_of(load_at: Callable[[int], float], *, hours: int) -> list[tuple[int, float]]:
    """Poll a guest with one VCPU every 30 s, and return the time and the load of each report."""
    history, full_at, used_s, reports = LoadHistory(), 0.0, 0.0, []
    for now_s in range(0, hours * 3_600, 30):
        if history.is_sample_due(now_s):
            sample = LoadSample(at_s=now_s, times=(used_s,))
            load, history, full_at = update_load(history, sample, full_at)
            reports += [(now_s, each) for each in load]
        used_s += 30 * load_at(now_s)
    return reports


def test_a_fluctuating_guest_causes_at_most_100_reports_a_day() -> None:
    random = Random(1)
    assert len(reports_of(lambda _at: random.random(), hours=24)) <= 100
    assert 50 < len(reports_of(lambda at: at // 600 % 2, hours=24)) <= 100


def test_a_lasting_change_is_reported_within_two_windows() -> None:
    reports = reports_of(lambda at: 0.9 if at >= 1_000 else 0.1, hours=2)
    assert (reports[0], reports[-1]) == ((30, 0.1), (1_290, 0.9))


@pytest.mark.parametrize("period_s", [720, 900, 1_080, 1_800])
def test_the_rate_limit_does_not_make_short_peaks_look_lasting(period_s: int) -> None:
    reports = reports_of(lambda at: float(at % period_s < 360), hours=24)
    durations = [later[0] - at for (at, load), later in pairwise(reports) if load > 0.85]
    assert max(durations) < 600
