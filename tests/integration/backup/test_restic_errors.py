"""The errors of the installed restic are classified, and are shown as plain text."""

import shutil
from pathlib import Path

import pytest

from vmpool.backup.targets.restic import NoRepository, run_restic


@pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic")
def test_a_missing_repository_is_reported_without_json(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RESTIC_PASSWORD", "secret")
    with pytest.raises(NoRepository, match=r"^[^{]*unable to open config file[^}]*$"):
        run_restic(str(tmp_path), "snapshots")
