"""Setup chooses the same packages in every language."""

import re
from pathlib import Path
from typing import Final

import pytest

from deploy.package.lock import ROOT
from shared.process.programs import program_output
from tests.support.fake_programs import fake_program

# Recorded on Debian 12 and 13, in English and in German.
APT_CACHE: Final = """
[ "$LC_ALL" = C ] && label=Candidate || label=Installationskandidat
printf 'python3:\\n  %s: VERSION\\n' $label
"""


@pytest.mark.parametrize("version", ["3.11.2-1+b1", "3.13.5-1"])
def test_a_recent_python3_is_not_replaced_on_a_german_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str
) -> None:
    fake_program(tmp_path / "apt-cache", APT_CACHE.replace("VERSION", version), monkeypatch)
    monkeypatch.setenv("LC_ALL", "de_DE.UTF-8")
    setup, packages = (ROOT / "deploy/setup.sh").read_text(), "python3 python3-venv python3-dev"
    (function,) = re.findall(r"(?ms)^substitute_newer_python\(\).*?^}$", setup)

    script = f"{function}; substitute_newer_python '{packages}'"
    assert program_output(["bash", "-c", script], timeout_s=60) == f"{packages}\n"
