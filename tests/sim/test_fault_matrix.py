"""Every cell of the fault matrix passes in the simulator, and a cell can fail."""

from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from bench.faults.matrix.cells import CELLS, FAULTS
from bench.faults.matrix.simulated import simulate_cell
from shared.hardware.host_conditions import Dependency
from tests.sim.planted.catalog import put_in
from vmpool.simulator.faults import dependencies

STUCK_START: Final = "processes hangs: one host, early death"
IN_CI: Final = (STUCK_START, "path-loss: one host, late death", "storage hangs: all hosts")
PAGE: Final = Path(__file__).parents[2] / "docs/reference/faults.md"


@pytest.mark.parametrize(
    "name",
    [*IN_CI, *(pytest.param(x, marks=pytest.mark.nightly) for x in CELLS if x not in IN_CI)],
)
def test_cell_passes(name: str) -> None:
    problems = simulate_cell(CELLS[name]).problems
    assert not problems, "\n".join(problems)


def test_the_matrix_and_its_table_have_every_simulated_fault() -> None:
    names = {fault.name for fault in FAULTS}
    assert names >= {f"{x} {y}" for x, failures in dependencies.FAILURES.items() for y in failures}
    assert [name for name in names if f"| `{name}` | `" not in PAGE.read_text()] == []


@pytest.mark.nightly
def test_a_vm_that_stays_down_fails_its_cell(monkeypatch: pytest.MonkeyPatch) -> None:
    put_in(monkeypatch, "cancels_no_stuck_start")
    assert "victim does not run on host3" in simulate_cell(CELLS[STUCK_START]).problems[0]


@pytest.mark.nightly
def test_an_alert_about_another_cause_fails_a_cell() -> None:
    cell = CELLS[STUCK_START]
    wrong = replace(cell, fault=replace(cell.fault, dependency=Dependency.MEMORY))
    assert "no alert HOST_DEGRADED names the cause" in simulate_cell(wrong).problems[0]
