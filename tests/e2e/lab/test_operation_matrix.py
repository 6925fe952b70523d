"""A sample of the operation matrix works with real QEMU, in directories."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.e2e.lab.marks import NIGHTLY_WITH_REAL_GUESTS
from tests.e2e.operation_matrix.cases import CellRunner, case
from tests.e2e.operation_matrix.pools import RealMatrixPool
from tests.e2e.operation_matrix.table import Cell, Kind, Operation, Storage, all_cells, pairwise
from tests.support.lab.networks import own_network

pytestmark = NIGHTLY_WITH_REAL_GUESTS


def _runs_in_lab(cell: Cell) -> bool:
    """Return whether lab hosts can run the cell. They have no USB devices, SAN or Ceph."""
    if cell.kind is Kind.HUGE and cell.operation not in {Operation.BACKUP, Operation.REPLICATE}:
        return False
    return cell.kind is not Kind.USB and cell.storage in {Storage.LOCAL, Storage.DIRECTORY}


def _sample() -> list[Cell]:
    """Return cells with each pair of values, except for most pairs of a kind and an operation.

    Simulated hosts run those pairs, but have no real firmware, TPM state or memory images.
    """
    cells = pairwise([*filter(_runs_in_lab, all_cells())])
    few = pairwise(cells, is_short=True)
    return [x for x in cells if x in few or x.kind in {Kind.WINDOWS, Kind.SNAPSHOTS, Kind.HUGE}]


@pytest.fixture(scope="module")
def runner() -> Iterator[CellRunner]:
    name = own_network("matrix").name
    with CellRunner(partial(RealMatrixPool, hypervisor="lab", name=name)) as runner:
        yield runner


@pytest.mark.parametrize("cell", [*map(case, _sample())])
def test_the_operation_works_and_keeps_all_content(
    runner: CellRunner, cell: Cell, tmp_path: Path
) -> None:
    runner.run(cell, tmp_path)
