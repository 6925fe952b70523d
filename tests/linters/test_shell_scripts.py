"""House rule: ShellCheck finds nothing in the shell scripts."""

import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

import pytest

from tests.source_files import PACKAGES, ROOT, name_of

# The findings that older scripts may keep. Do not add a script.
TOLERATED: Final = {
    "deploy/demo.sh": ("SC2013", "SC2016", "SC2062", "SC2174"),
    "deploy/install.sh": ("SC2015",),
    "deploy/package/build.sh": ("SC2064",),
    "deploy/package/postrm": ("SC2010", "SC2015"),
    "deploy/package/preinst": ("SC2251",),
    "deploy/setup.sh": ("SC2046",),
    "deploy/test-directory.sh": ("SC2015",),
}


def is_script(path: Path) -> bool:
    if path.suffix or not path.is_file():
        return path.suffix == ".sh"
    first_line = path.read_bytes().partition(b"\n")[0]
    return first_line.startswith(b"#!") and first_line.endswith(b"sh")


@pytest.mark.skipif(
    shutil.which("shellcheck") is None and "CI" not in os.environ, reason="needs shellcheck"
)
def test_shellcheck_finds_nothing_new() -> None:
    trees = (ROOT / name for name in (*PACKAGES, ".ci", ".github", "docs", "examples"))
    paths = [*ROOT.glob("*.sh"), *ROOT.glob("ui/*.sh"), *(x for y in trees for x in y.rglob("*"))]
    scripts = [name_of(x) for x in paths if "node_modules" not in x.parts and is_script(x)]
    assert {*TOLERATED} <= {*scripts}
    # SC2187 only says that BusyBox scripts are checked as Dash scripts.
    argv = ["shellcheck", "--external-sources", "--format=gcc", "--exclude=SC2187", *scripts]
    result = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.stderr == ""
    findings = result.stdout.splitlines()
    assert [x for x in findings if x[-7:-1] not in TOLERATED.get(x.partition(":")[0], ())] == []
