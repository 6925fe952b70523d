"""Hypothesis drives simulated pools with random calls and faults, and shrinks failures.

For each example it chooses which rules take part (swarm testing). The examples are fixed, except
under HYPOTHESIS_PROFILE=nightly. VMPOOL_SIM_EXAMPLES=N runs N examples.
"""

import os
from typing import Any, ClassVar, Final

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from hypothesis.stateful import run_state_machine_as_test as run_machine

from tests.sim.planted.master_bugs import advertises_as_if_at_rest, resets_without_proof
from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.faults.schedule import (
    AgentCrash,
    AgentPause,
    BusOutage,
    CutOff,
    MasterCrash,
    MasterPause,
    MigrationTrouble,
    PowerCut,
)
from vmpool.simulator.runs.stepped import SteppedWorld

IS_NIGHT: Final = os.environ.get("HYPOTHESIS_PROFILE") == "nightly"
EXAMPLES: Final = int(os.environ.get("VMPOOL_SIM_EXAMPLES", "1000" if IS_NIGHT else "12"))
STEPS: Final = 20
VMS: Final = st.integers(0, 1)
HOSTS: Final = st.integers(0, 2)
NUMBERS: Final = st.integers(1, 2)
FAULTS: Final = st.one_of(
    st.builds(PowerCut, at=st.just(0.0), host=NUMBERS),
    st.builds(AgentCrash, at=st.just(0.0), host=NUMBERS),
    st.builds(AgentPause, at=st.just(0.0), host=NUMBERS),
    st.builds(CutOff, at=st.just(0.0), who=st.sampled_from(("host1", "host2", "master1"))),
    st.builds(MasterCrash, at=st.just(0.0), master=NUMBERS),
    st.builds(MasterPause, at=st.just(0.0), master=NUMBERS),
    st.builds(BusOutage, at=st.just(0.0)),
    st.builds(
        MigrationTrouble,
        at=st.just(0.0),
        point=st.sampled_from(("migrate.copy", "migrate.answer", "migrate.hand_over.lost")),
        chance=st.just(1.0),
    ),
)


class PoolMachine(RuleBasedStateMachine):
    """Two VMs on three hosts under two masters."""

    steps_of_failure: ClassVar[list[str]] = []

    def __init__(self) -> None:
        super().__init__()
        self.steps: list[str] = []
        self.faults = 0

    @initialize(seed=st.integers(1, 3))
    def make(self, seed: int) -> None:
        self.world = SteppedWorld(seed=seed)

    def do(self, method: str, vm: int, *values: Any) -> None:
        self.steps.append(f"{method} of {vm}")
        self.world.call(method, vm, *values)

    @rule(vm=VMS)
    def start(self, vm: int) -> None:
        self.do("VM.start", vm, False, False)

    @rule(vm=VMS, host=HOSTS)
    def migrate(self, vm: int, host: int) -> None:
        self.do("VM.pool_migrate", vm, self.world.hosts[host], {"live": "true"})

    @rule(vm=VMS, method=st.sampled_from(("hard_shutdown", "clean_shutdown", "hard_reboot")))
    def end(self, vm: int, method: str) -> None:
        self.do(f"VM.{method}", vm)

    @rule(vm=VMS)
    def rescue(self, vm: int) -> None:
        self.do("VM.power_state_reset", vm)

    @precondition(lambda self: self.faults < 3)
    @rule(fault=FAULTS)
    def strike(self, fault: Fault) -> None:
        self.steps.append(str(fault))
        self.faults += 1
        self.world.inject(fault)

    @precondition(lambda self: self.faults)
    @rule()
    def mend(self) -> None:
        self.steps.append("mend")
        self.faults = 0
        self.world.end_faults()

    @rule(seconds=st.sampled_from((1.0, 0.1, 4.0, 12.0)))
    def wait(self, seconds: float) -> None:
        self.steps.append(f"wait {seconds}")
        self.world.wait(seconds)

    @invariant()
    def all_holds(self) -> None:
        self.hold(self.world.problems() if hasattr(self, "world") else [])

    def hold(self, wrong: list[str]) -> None:
        if wrong:
            PoolMachine.steps_of_failure = self.steps
        assert not wrong, "\n".join([*wrong, "after", *self.steps])

    def teardown(self) -> None:
        if not hasattr(self, "world"):
            return
        try:
            if not self.world.problems():
                self.hold(self.world.recover())
        finally:
            self.world.close()


def settings_of(
    examples: int,
    *,
    is_fresh: bool = False,
    phases: tuple[Phase, ...] = (Phase.generate, Phase.shrink),
) -> settings:
    return settings(
        max_examples=examples,
        stateful_step_count=STEPS,
        deadline=None,
        database=None,
        derandomize=not is_fresh,
        suppress_health_check=list(HealthCheck),
        phases=phases,
    )


# Of the tasks of a killed process that had not begun.
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited:RuntimeWarning")
@pytest.mark.timeout(7_200 if IS_NIGHT else 600)
@pytest.mark.hypothesis
def test_pool_recovers_from_any_sequence_of_calls_and_faults() -> None:
    run_machine(PoolMachine, settings=settings_of(EXAMPLES, is_fresh=IS_NIGHT))


def test_planted_bug_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    advertises_as_if_at_rest(monkeypatch)
    with pytest.raises((AssertionError, ExceptionGroup)):
        run_machine(PoolMachine, settings=settings_of(10, phases=(Phase.generate,)))


@pytest.mark.nightly
def test_planted_bug_is_shrunk_to_a_few_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    resets_without_proof(monkeypatch)
    with pytest.raises((AssertionError, ExceptionGroup)):
        run_machine(PoolMachine, settings=settings_of(150))
    # It starts, is said to be Halted while it runs, and starts again: with some time between, and
    # one step of grace.
    assert len(PoolMachine.steps_of_failure) <= 10, PoolMachine.steps_of_failure
