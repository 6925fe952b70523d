"""Turns cells into test cases, and runs them in a pool that they share."""

from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path

import pytest
import XenAPI

from tests.e2e.operation_matrix.operations import run_cell
from tests.e2e.operation_matrix.pools import MatrixPool
from tests.e2e.operation_matrix.table import MISSING, Cell
from tests.support.http import short_directory


def case(cell: Cell, marks: Iterable[pytest.MarkDecorator] = ()) -> object:
    """Return the test parameter for a cell. The test of a missing cell fails if the cell works."""
    expected = (AssertionError, XenAPI.Failure)
    missing = [
        pytest.mark.xfail(reason=f"in MISSING: {x.problem}", raises=expected, strict=True)
        for x in MISSING
        if cell in x.cells
    ]
    return pytest.param(cell, id=str(cell), marks=[*marks, *missing])


class CellRunner(ExitStack):
    """Runs cells in one pool, and replaces that pool if a cell has left it unusable."""

    def __init__(self, create_pool: Callable[[Path], MatrixPool]) -> None:
        super().__init__()
        self._create_pool = create_pool
        self._pool: MatrixPool | None = None

    def run(self, cell: Cell, directory: Path) -> None:
        """Run a cell, with `directory` for its files."""
        if (pool := self._pool) is None:
            self.close()
            pool = self._create_pool(self.enter_context(short_directory()))
            self.enter_context(pool.running())
        self._pool = None
        try:
            run_cell(pool, cell, directory)
        finally:
            pool.clear()
            self._pool = pool
