"""An agent finds exactly the watchdogs of its directory, which obey only the expected signals."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import PIPE

import pytest

from host_agent.shell.lease import watchdog
from host_agent.shell.lease.watchdog_takeover import find_watchdogs, newest_order
from tests.unit.host_agent.shell.lease.manual_watchdog import failing


@contextmanager
def python(directory: Path, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run Python in a new session, and yield the process once it has written a line."""
    argv = [sys.executable, "-I", "-S", "-B", *arguments]
    with subprocess.Popen(
        argv, cwd=directory, stdin=PIPE, stdout=PIPE, start_new_session=True
    ) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline()
            yield process
        finally:
            process.kill()


def test_only_this_users_watchdog_is_found_and_one_that_vanishes_is_skipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("watchdog.py", "other.py"):
        (tmp_path / name).write_text("print(flush=True); input()")
    with (
        python(tmp_path, "./other.py", "."),
        python(tmp_path, "./watchdog.py"),
        python(tmp_path, "./watchdog.py", ".", "/dev/x", "6") as process,
    ):
        found = find_watchdogs(tmp_path)
        assert [(x.pid, x.device) for x in found] == [(process.pid, "/dev/x")]
        for error in (FileNotFoundError, ProcessLookupError):
            for owner, name in ((os, "readlink"), (Path, "iterdir")):
                with monkeypatch.context() as patch:
                    patch.setattr(owner, name, failing(error))
                    assert newest_order(found) is None
        monkeypatch.setattr(os, "getuid", lambda: os.geteuid() + 1)
        assert find_watchdogs(tmp_path) == []


@pytest.mark.parametrize("error", [FileNotFoundError, ProcessLookupError, PermissionError])
def test_a_process_that_has_exited_or_is_hidden_does_not_fail_the_search(
    error: type[OSError], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "getsid", failing(error))
    assert find_watchdogs(tmp_path) == []


def test_a_watchdog_survives_stray_signals_and_only_its_main_thread_receives_any(
    tmp_path: Path,
) -> None:
    """A SIGCONT that a worker received would not make the main thread check the clock."""
    with python(tmp_path, watchdog.__file__, ".") as process:
        for thread in Path(f"/proc/{process.pid}/task").iterdir():
            blocked = int((thread / "status").read_text().partition("SigBlk:")[2].split()[0], 16)
            assert bool(blocked & 1 << signal.SIGCONT - 1) is (thread.name != str(process.pid))
        for signum in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, watchdog.STAND_DOWN):
            process.send_signal(signum)
        assert process.wait(60.0) == 0
