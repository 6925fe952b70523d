"""A test with `vmpool.testing` passes on a good pool, fails on a bad one, and never tests nothing."""

import math
import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest
from hypothesis import find, given, settings
from hypothesis import strategies as st
from hypothesis.errors import Unsatisfiable

from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import FenceDeviceVerified, HaEnabled
from tests.source_files import ROOT
from tests.support.forecast_pools import GIB, VmPlan, incident_of, memory_fields, pool_events
from vmpool import testing
from vmpool.cli.app import main
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.runs.incident import save_incident
from vmpool.testing import InvalidTest, PowerFailure, SimulatedPool, power_failures

HOSTS: Final = ("a", "rack 2", "c")
GOOD: Final[tuple[VmPlan, ...]] = (("db", "c", {}), ("web.example", "rack 2", {}))
# No host has room for a second VM.
FULL: Final = tuple(
    (name, host, memory_fields(5 * GIB // 2))
    for name, host in zip(("mail", "web.example", "db"), HOSTS, strict=True)
)
HOW_TO: Final = (ROOT / "docs/how-to/test-failover.md").read_text()
DOCUMENTED: Final = {
    "how-to": "\n\n".join(re.findall(r"```python\n(.*?)```", HOW_TO, re.DOTALL)),
    "example": (ROOT / "examples/failover_property.py").read_text(),
}


def events_of(vms: Sequence[VmPlan] = GOOD) -> list[ev.Event]:
    return list(pool_events(HOSTS, vms, timeout_s=10))


def save(directory: Path, events: Sequence[ev.Event]) -> Path:
    save_incident(incident_of(events), directory / "pool.savepoint")
    return directory / "pool.savepoint"


@pytest.fixture(scope="module")
def good(tmp_path_factory: pytest.TempPathFactory) -> SimulatedPool:
    return SimulatedPool(save(tmp_path_factory.mktemp("good"), events_of()))


@pytest.fixture(scope="module")
def full(tmp_path_factory: pytest.TempPathFactory) -> SimulatedPool:
    return SimulatedPool(save(tmp_path_factory.mktemp("full"), events_of(FULL)))


@pytest.fixture(autouse=True)
def scenario_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(testing, "SCENARIO_DIRECTORY", tmp_path / "scenarios")


def replay(message: object, savepoint: Path | None = None) -> int:
    """Run the command in the message of a failure, optionally on another pool."""
    words = shlex.split(re.findall(r"Replay: vmpool (.*)", str(message))[-1])
    with pytest.raises(SystemExit) as exit_:
        main([*words[:-1], str(savepoint or words[-1])])
    return int(exit_.value.code or 0)


@pytest.mark.parametrize("source", DOCUMENTED)
def test_each_documented_test_passes_on_a_good_pool_and_fails_on_a_bad_one(
    source: str, good: SimulatedPool, full: SimulatedPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    unsaved = settings(testing.failover_settings, database=None)
    monkeypatch.setattr(testing, "failover_settings", unsaved)
    names: dict[str, Any] = {}
    exec(DOCUMENTED[source], names)
    tests = [test for name, test in names.items() if name.startswith("test_")]
    assert tests
    for test in tests:
        test(good)
        with pytest.raises(AssertionError, match="too little free memory"):
            test(full)


@pytest.mark.nightly
@pytest.mark.parametrize("source", DOCUMENTED)
@pytest.mark.parametrize("vms", [GOOD, FULL], ids=["good", "full"])
def test_each_documented_file_runs_unchanged_in_pytest(
    source: str, vms: Sequence[VmPlan], tmp_path: Path
) -> None:
    save(tmp_path, events_of(vms))
    (tmp_path / "test_failover.py").write_text(DOCUMENTED[source])
    # The extra `testing` does not install pytest-asyncio, which warns without its configuration.
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:asyncio"]
    run = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    count = DOCUMENTED[source].count("def test_")
    assert f"\n{count} {'passed' if vms is GOOD else 'failed'} in " in run.stdout, run.stdout
    if vms is FULL:
        assert len(list(tmp_path.glob("failover-scenarios/*.toml"))) == count
        assert replay(run.stdout) == 1


@pytest.mark.nightly
def test_a_failure_shrinks_to_one_machine_that_stays_off(tmp_path: Path) -> None:
    vms = (("big", "c", memory_fields(3 * GIB)), *FULL[:2])
    pool = SimulatedPool(save(tmp_path, events_of(vms)))

    @settings(testing.failover_settings, database=None, derandomize=True)
    @given(power_failures(pool, max_machines=3, may_return=True))
    def check(failures: list[PowerFailure]) -> None:
        pool.simulate(*failures).assert_back_within(600, "big")

    with pytest.raises(AssertionError, match=r"^If \w loses power at 0 s(, and .* at 0 s)?:"):
        check()


def test_the_cli_replays_a_failure_with_the_same_time(
    good: SimulatedPool, capsys: pytest.CaptureFixture[str]
) -> None:
    failover = good.simulate(PowerFailure("rack 2"))
    seconds = failover.downtime_s("web.example")
    assert (failover.downtime_s("db"), 0 < seconds < math.inf) == (0, True)
    failover.assert_within_rto(default_s=seconds)
    with pytest.raises(AssertionError) as raised:
        failover.assert_within_rto(default_s=seconds - 0.1)
    assert replay(raised.value) == 1
    assert f"web.example is down for {seconds:g} s" in " ".join(capsys.readouterr().out.split())


@pytest.mark.nightly
def test_a_saved_scenario_passes_on_the_repaired_pool(
    good: SimulatedPool, full: SimulatedPool
) -> None:
    with pytest.raises(AssertionError, match="db stays down") as raised:
        full.simulate(PowerFailure("c")).assert_back_within(180)
    assert (replay(raised.value), replay(raised.value, good.path)) == (1, 0)


@pytest.mark.nightly
def test_the_return_of_the_power_does_not_hide_a_downtime(full: SimulatedPool) -> None:
    assert 70 + 30 < full.simulate(PowerFailure("c", lasts_s=70)).downtime_s("db") < math.inf


@pytest.mark.nightly
def test_a_guest_is_down_from_its_freeze_until_it_runs_again(good: SimulatedPool) -> None:
    """Two machines take the quorum with them, so the third one self-fences."""
    failover = good.simulate(*(PowerFailure(x, lasts_s=900) for x in HOSTS[:2]))
    assert 850 < failover.downtime_s("db") < math.inf


@pytest.mark.nightly
def test_a_fence_device_with_its_own_power_supply_shortens_the_downtime(tmp_path: Path) -> None:
    device = FenceDeviceVerified(host=incident_of(events_of()).hosts[2].ref, fingerprint="pdu")
    pool = SimulatedPool(save(tmp_path, [*events_of(), device]))
    bmc, pdu = (pool.simulate(PowerFailure("c", fence_device_responds=x)) for x in (False, True))
    assert pdu.downtime_s("db") < bmc.downtime_s("db") - 10
    assert [any("fence" in text for text in x.assumptions) for x in (bmc, pdu)] == [True, False]


@pytest.mark.parametrize(
    ("events", "text"),
    [
        (events_of([("db", "c", {"ha_restart_priority": ""})]), "no running VM is protected"),
        ([x for x in events_of() if not isinstance(x, HaEnabled)], "high availability is off"),
        (
            [
                *events_of(),
                ev.VmPowerStateReset(vm=incident_of(events_of()).vm("db").ref, evidence="test"),
            ],
            "already down: db",
        ),
    ],
)
def test_a_pool_without_a_failover_is_refused(
    events: list[ev.Event], text: str, tmp_path: Path
) -> None:
    with pytest.raises(InvalidTest, match=text):
        SimulatedPool(save(tmp_path, events))


@pytest.mark.parametrize(
    ("test", "text"),
    [
        (lambda pool: pool.simulate(), "one or more PowerFailure"),
        (lambda pool: pool.simulate([PowerFailure("c")]), "one or more PowerFailure"),
        (lambda pool: pool.simulate(PowerFailure("d")), "no machine 'd'"),
        (lambda pool: pool.simulate(PowerFailure("c"), PowerFailure("c")), "only once"),
        (lambda pool: pool.simulate(PowerFailure("c", lasts_s=0)), "invalid lasts_s"),
        (lambda pool: pool.simulate(PowerFailure("a")), "no protected VM stops"),
        (lambda pool: power_failures(pool, max_machines=0), "at least one"),
        (lambda pool: bool(pool.simulate(PowerFailure("c"))), "neither true nor false"),
        (lambda pool: pool.simulate(PowerFailure("c")).assert_within_rto(), "db, web.example;"),
        (lambda pool: pool.simulate(PowerFailure("c")).assert_within_rto(math.inf), "finite"),
        (lambda pool: pool.simulate(PowerFailure("c")).assert_back_within(9, "bd"), "no VM 'bd'"),
        (
            lambda pool: pool.simulate(PowerFailure("c")).assert_back_within(9, "web.example"),
            "not tested",
        ),
    ],
)
def test_a_test_that_would_check_nothing_is_refused(
    test: Callable[[SimulatedPool], object], text: str, good: SimulatedPool
) -> None:
    with pytest.raises(InvalidTest, match=text):
        test(good)


def test_a_property_whose_examples_stop_no_protected_vm_fails(good: SimulatedPool) -> None:
    @testing.failover_settings
    @given(st.just(PowerFailure("a")))
    def check(failure: PowerFailure) -> None:
        good.simulate(failure).assert_within_rto(default_s=300)

    with pytest.raises(Unsatisfiable):
        check()


def test_the_strategy_shrinks_to_few_machines_that_stay_off(good: SimulatedPool) -> None:
    strategy = power_failures(good, max_machines=3, may_return=True)
    smallest = partial(find, strategy, settings=settings(database=None, derandomize=True))
    assert smallest(lambda found: any(x.machine == "c" for x in found)) == [PowerFailure("c")]


def test_the_default_strategy_fails_every_machine_of_a_large_pool(tmp_path: Path) -> None:
    hosts, failed = [f"h{n}" for n in range(100)], set[PowerFailure]()
    pool = SimulatedPool(save(tmp_path, list(pool_events(hosts, [("db", "h0", {})], timeout_s=10))))

    @testing.failover_settings
    @given(st.data())
    def check(data: st.DataObject) -> None:
        failed.update(data.draw(power_failures(pool)))

    check()
    assert failed == set(map(PowerFailure, hosts))


def test_a_violated_invariant_fails_the_test(
    good: SimulatedPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Checks, "_on_domain_started", lambda self, *_: self.fail("1", "planted"))
    with pytest.raises(AssertionError, match="planted"):
        good.simulate(PowerFailure("c", at_s=1))


def test_a_scenario_that_cannot_be_saved_is_printed(full: SimulatedPool) -> None:
    testing.SCENARIO_DIRECTORY.touch()
    with pytest.raises(AssertionError, match=r'(?s)cannot be saved.*"db.downtime_s_max" = 9'):
        full.simulate(PowerFailure("c")).assert_back_within(9)


def test_the_wheel_registers_no_pytest_plugin() -> None:
    """pytest would import it in every test suite, and rewrite each package named `shared`."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert "pytest11" not in project.get("entry-points", {})
