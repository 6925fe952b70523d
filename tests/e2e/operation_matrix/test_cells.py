"""Every operation works for every ordinary VM, on simulated hosts.

CI runs each operation and each kind of VM with each storage and state, and `make test-slow` each
kind, state and operation on one type of storage. To run any cells, select them by their IDs:
`pytest tests/e2e/operation_matrix -m "" -k "local-cloud and move_host"`.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.operation_matrix.cases import CellRunner, case
from tests.e2e.operation_matrix.pools import MatrixPool
from tests.e2e.operation_matrix.table import (
    EXCEPTIONS,
    Cell,
    Storage,
    all_cells,
    pairs_of,
    pairwise,
    spread,
)
from tests.support.repetitions import shortened

IN_CI: Final = pairwise(all_cells(), is_short=True)
SELECTED: Final = {*IN_CI, *spread(shortened(len(Storage)))}


@pytest.fixture(scope="module")
def runner() -> Iterator[CellRunner]:
    with CellRunner(MatrixPool) as runner:
        yield runner


@pytest.mark.nats
@pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
@pytest.mark.parametrize(
    "cell",
    [case(x, [] if x in IN_CI else [pytest.mark.nightly]) for x in all_cells() if x in SELECTED],
)
def test_the_operation_works_and_keeps_all_content(
    runner: CellRunner, cell: Cell, tmp_path: Path
) -> None:
    runner.run(cell, tmp_path)


def test_ci_runs_each_pair_of_values_each_refusal_and_each_missing_entry() -> None:
    def pairs(cells: list[Cell]) -> set[object]:
        return {pair for cell in cells for pair in pairs_of(cell, is_short=True)}

    assert pairs(IN_CI) == pairs(all_cells())
    assert [x for x in EXCEPTIONS if not any(cell in x for cell in IN_CI)] == []


def test_the_shortest_slow_run_has_all_operations_in_each_state_for_each_kind_and_storage() -> None:
    def triples(cells: list[Cell]) -> set[object]:
        return {(value, x.state, x.operation) for x in cells for value in (x.kind, x.storage)}

    assert triples(spread(1)) == triples(all_cells())
    assert len(spread(1)) * len(Storage) == len(all_cells())
    assert spread(len(Storage)) == all_cells()
