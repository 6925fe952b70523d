"""A restic lock is removed only if it has expired, or its holder has provably exited (I48)."""

import json
import os
import shutil
import socket
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import pytest

from tests.support.pool import until
from tests.support.s3 import PASSWORD, create_repository
from vmpool.backup.targets import restic
from vmpool.backup.targets.restic import open_restic, remove_stale_locks
from vmpool.backup.targets.restic_locks import is_stale_lock, unique_hostname

NEEDS_NAMESPACES: Final = pytest.mark.skipif(
    shutil.which("restic") is None
    or subprocess.run(("unshare", "--uts", "--pid", "--fork", "true"), check=False).returncode != 0,
    reason="needs restic and root",
)
NOW: Final = datetime(2026, 12, 1, tzinfo=UTC)
UNUSED_PID: Final = 1 << 30


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("RESTIC_PASSWORD", PASSWORD)
    monkeypatch.setenv("RESTIC_CACHE_DIR", str(tmp_path / "cache"))
    create_repository(tmp_path / "repository")
    return tmp_path / "repository"


def locks(repository: Path) -> list[Path]:
    return [*repository.glob(f"locks/{'[0-9a-f]' * 64}")]


@pytest.mark.parametrize(
    ("hostname", "pid", "minutes", "is_stale"),
    [
        (socket.gethostname(), UNUSED_PID, 34, False),
        (socket.gethostname(), 1, 36, True),
        (unique_hostname(), 1, 0, False),
        (unique_hostname(), UNUSED_PID, 0, True),
    ],
    ids=["same name", "expired", "running here", "exited here"],
)
def test_a_host_name_alone_does_not_make_a_lock_stale(
    hostname: str, pid: int, minutes: int, *, is_stale: bool
) -> None:
    time = (NOW - timedelta(minutes=minutes)).strftime("%FT%T.123456789+00:00")
    assert (
        is_stale_lock(json.dumps({"time": time, "hostname": hostname, "pid": pid}), NOW) == is_stale
    )


@pytest.mark.parametrize(
    "reading",
    ["exec tail -f /dev/null", "echo connection reset >&2; exit 1"],
    ids=["released meanwhile, so restic retries", "network error"],
)
def test_a_lock_that_cannot_be_downloaded_is_not_removed_and_causes_no_error(
    reading: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program, unlocked = tmp_path / "restic", tmp_path / "unlocked"
    commands = f"list) echo 1234;; cat) {reading};; unlock) touch {unlocked};;"
    program.write_text(f"#!/bin/sh\ncase $1 in {commands} esac\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("RESTIC_PASSWORD", PASSWORD)
    monkeypatch.setattr(restic, "PROBE_TIMEOUT_S", 0.5)
    remove_stale_locks("repository")
    assert not unlocked.exists()


@NEEDS_NAMESPACES
def test_the_lock_of_a_running_process_on_a_machine_with_the_same_name_remains(
    repository: Path,
) -> None:
    # The other machine is a PID namespace, in which restic gets a PID that is unused here.
    pid = next(x for x in range(30_000, 0, -1) if not Path(f"/proc/{x}").exists())
    script = f"echo {pid - 1} >/proc/sys/kernel/ns_last_pid; restic -r $0 backup --stdin; exit"
    words = ("unshare", "--pid", "--kill-child", "sh", "-c", script, repository)
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL):
        until(lambda: locks(repository), what="restic has its lock")
        remove_stale_locks(str(repository))
        assert locks(repository)


@NEEDS_NAMESPACES
def test_the_lock_of_a_process_on_this_machine_is_removed_when_it_has_exited(
    repository: Path,
) -> None:
    with open_restic(str(repository), "backup", "--stdin", writes=True) as holder:
        until(lambda: locks(repository), what="restic has its lock")
        remove_stale_locks(str(repository))
        assert locks(repository)
        holder._process.kill()
    assert locks(repository)
    remove_stale_locks(str(repository))
    assert not locks(repository)
