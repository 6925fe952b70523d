"""Every cell of the fault matrix passes in the simulator, and a cell can fail."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final

import pytest

from bench.faults.matrix.cells import CELLS, FAULTS, GUESTS, DependencyFault
from bench.faults.matrix.procedure import ActiveAlert, GuestState, run_cell
from bench.faults.matrix.simulated import simulate_cell
from shared.hardware.host_conditions import Dependency
from tests.sim.planted.catalog import put_in
from vmpool.simulator.faults import dependencies
from vmpool.simulator.world.processes import run_world

STUCK_START: Final = "processes hangs: one host, early death"
IN_CI: Final = (STUCK_START, "path-loss: one host, late death", "storage hangs: all hosts")


@pytest.mark.parametrize(
    "name",
    [*IN_CI, *(pytest.param(x, marks=pytest.mark.nightly) for x in CELLS if x not in IN_CI)],
)
def test_cell_passes(name: str) -> None:
    problems = simulate_cell(CELLS[name]).problems
    assert not problems, "\n".join(problems)


def test_the_matrix_has_every_simulated_fault() -> None:
    names = {fault.name for fault in FAULTS}
    assert names >= {f"{x} {y}" for x, failures in dependencies.FAILURES.items() for y in failures}


@pytest.mark.nightly
def test_a_vm_that_stays_down_fails_its_cell(monkeypatch: pytest.MonkeyPatch) -> None:
    put_in(monkeypatch, "cancels_no_stuck_start")
    assert "victim does not run on host3" in simulate_cell(CELLS[STUCK_START]).problems[0]


@pytest.mark.nightly
def test_an_alert_about_another_cause_fails_a_cell() -> None:
    cell = CELLS[STUCK_START]
    wrong = replace(cell, fault=replace(cell.fault, dependency=Dependency.MEMORY))
    assert "no alert HOST_DEGRADED names the cause" in simulate_cell(wrong).problems[0]


ALERT: Final = ActiveAlert("HOST_DEGRADED", "memory", "On host1, the memory is full.")


@dataclass
class ScriptedPool:
    """A pool that passes "memory full: one host, late death", unless `spoil` changes it.

    `spoil` is called before each response. The fault begins at 0 s, and is repaired at 130 s.
    """

    spoil: Callable[[ScriptedPool, float], object]
    is_faulty: bool = False
    start_error: str = ""

    def __post_init__(self) -> None:
        self.now = asyncio.get_running_loop().time
        self.began_at, self.has_died = self.now(), False
        self.states: dict[str, GuestState] = {}
        self.active: list[ActiveAlert] = []

    async def inject(self, fault: DependencyFault, host: str) -> None:
        self.is_faulty = True

    async def repair(self, fault: DependencyFault, host: str) -> None:
        self.is_faulty = False

    async def set_power(self, host: str, *, is_on: bool) -> None:
        self.has_died = True

    async def start_new_vm(self, host: str) -> str:
        return self.start_error

    async def guests(self) -> dict[str, GuestState]:
        elapsed_s = self.now() - self.began_at
        self.states = {x.name: GuestState([x.host], [], 1) for x in GUESTS}
        if self.has_died:
            self.states["victim"] = GuestState(["host3"], [], 2)
        self.active = [ALERT] if self.is_faulty and elapsed_s > 35 else []
        self.spoil(self, elapsed_s)
        return self.states

    async def alerts(self) -> list[ActiveAlert]:
        return self.active


def guest_state(
    name: str, *state: Any, after_s: float = 50
) -> Callable[[ScriptedPool, float], object]:
    return lambda pool, at_s: at_s > after_s and pool.states.update({name: GuestState(*state)})


@pytest.mark.parametrize(
    ("spoil", "problem"),
    [
        (lambda *_: None, ""),
        (guest_state("victim", ["host1", "host3"], [], 2), "victim runs twice"),
        (guest_state("victim", ["host3"], [], 3), "victim was started too often"),
        (guest_state("victim", ["host1"], [], 2), "victim does not run on host3"),
        (guest_state("victim", [], [], 1, after_s=10), "victim has stopped"),
        (guest_state("victim", [], [], 2, after_s=130.7), "victim does not run:"),
        (guest_state("resident", [], ["host1"], 1), "resident has stopped"),
        (guest_state("bystander2", ["host3"], [], 2), "bystander2 was started too often"),
        (lambda pool, at_s: at_s < 62 and pool.active.clear(), "no alert"),
        (lambda pool, at_s: 90 < at_s < 92 and pool.active.clear(), "no alert"),
        (lambda pool, _: pool.active.append(ALERT._replace(body="host3")), "blames host3"),
        (lambda pool, _: pool.active.append(ALERT), "is still active"),
        (lambda pool, _: pool.active.append(ALERT._replace(name="OTHER")), "is still active"),
        (lambda pool, _: setattr(pool, "start_error", "refused"), "a new VM does not start"),
    ],
)
def test_each_check_can_fail(spoil: Callable[[ScriptedPool, float], object], problem: str) -> None:
    async def run(_loop: object) -> str:
        cell = CELLS["memory full: one host, late death"]
        return " ".join((await run_cell(cell, ScriptedPool(spoil))).problems)

    found = run_world(run)
    assert problem in found if problem else not found
