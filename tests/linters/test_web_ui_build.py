"""The committed web UI is exactly what its sources and its locked dependencies produce.

The build also runs the formatter, the linter and the type checker, and fails on their findings.
"""

import os
import re
import shutil
import sys
from pathlib import Path
from typing import Final

import pytest

from shared.process.programs import run_program

ROOT: Final = Path(__file__).parents[2]
# The set-up installs Node.js there if the machine has no recent version.
PATH: Final = f"{sys.prefix}/bin:{os.environ['PATH']}"
BUILD_TIMEOUT_S: Final = 600.0
UNREACHABLE: Final = re.compile(
    r"code (ECONN\w+|ENOTFOUND|EAI_AGAIN|ETIMEDOUT|E(NET|HOST)UNREACH|E40[137]|E50\d)\b"
)


def read_files(directory: Path) -> dict[Path, bytes]:
    files = (path for path in directory.rglob("*") if path.is_file())
    return {path.relative_to(directory): path.read_bytes() for path in files}


@pytest.mark.skipif(
    shutil.which("npm", path=PATH) is None and not os.environ.get("CI"), reason="needs npm"
)
def test_the_web_ui_passes_its_linters_and_equals_the_committed_build(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "ui", tmp_path / "ui", ignore=shutil.ignore_patterns("node_modules"))
    done = run_program(
        [tmp_path / "ui/build.sh"], timeout_s=BUILD_TIMEOUT_S, env=os.environ | {"PATH": PATH}
    )
    if done.returncode and not os.environ.get("CI") and (code := UNREACHABLE.search(done.stderr)):
        pytest.skip(f"the npm registry is not reachable: {code[1]}")
    assert done.returncode == 0, done.stdout + done.stderr

    built, committed = (read_files(root / "pool_master/ui") for root in (tmp_path, ROOT))
    different = sorted(
        str(name) for name in built | committed if built.get(name) != committed.get(name)
    )
    assert not different, "pool_master/ui differs from a new build: run `make page`"
