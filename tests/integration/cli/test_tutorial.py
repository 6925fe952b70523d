"""The commands in the tutorial and the examples in the README work on a real pool."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.source_files import ROOT
from tests.support.pool import running_pool


def blocks_of(text: str) -> list[tuple[str, str]]:
    """Return the language and code of each block to paste, which excludes `console` blocks."""
    blocks = re.findall(r"^```(\w+)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    return [(language, code) for language, code in blocks if language != "console"]


@pytest.mark.nats
@pytest.mark.timeout(900)  # Its many commands are slow on a busy machine.
def test_the_tour_and_the_tutorial_work_when_pasted(tmp_path: Path) -> None:
    """Run the tutorial's code blocks in order, and then the README's examples, in one directory.

    The first block, which starts the pool, is replaced by an equivalent pool on a free port.
    """
    readme = (ROOT / "README.md").read_text()
    uses = blocks_of(readme.partition("## Three uses")[2].partition("\n## ")[0])
    assert len(uses) == 3
    start, *blocks = blocks_of((ROOT / "docs" / "tutorial" / "first-pool.md").read_text()) + uses
    assert "vmpool up --hosts 3" in start[1]
    (program,) = (code for language, code in blocks if language == "python")
    (tmp_path / ".vmpool").mkdir()
    (tmp_path / ".vmpool" / "tour").symlink_to(tmp_path / "pool")
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (tmp_path / "tour.py").write_text(program)
    # Unlike in an interactive shell, any failing line must fail the test.
    script = "\n".join(["set -e", *(code for language, code in blocks if language == "sh")])
    with running_pool(tmp_path, hosts=3):
        done = subprocess.run(
            ["bash", "-c", script],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=800,
            check=False,
        )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "after a reboot it is Running" in done.stdout
