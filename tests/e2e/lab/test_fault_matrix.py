"""The cells of the fault matrix that have a real fault pass on installed machines."""

import math
import shutil
from pathlib import Path

import pytest

from bench.faults.matrix.real_faults import REAL_CELLS
from bench.faults.matrix.real_runs import has_passed, run_cells
from tests.support.lab.booted import BOOTED

pytestmark = [*BOOTED, pytest.mark.skipif(shutil.which("bindfs") is None, reason="needs bindfs")]


def test_all_cells_pass(package: Path, tmp_path: Path) -> None:
    run_cells([*REAL_CELLS], package, tmp_path, pools=3, deadline=math.inf)
    assert [name for name in REAL_CELLS if not has_passed(tmp_path, name)] == []
