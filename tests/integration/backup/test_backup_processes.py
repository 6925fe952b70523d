"""Processing several VMs concurrently, each in its own process."""

import os
import signal
import time
from pathlib import Path

import pytest

from tests.support.pool import until
from vmpool.backup.jobs.processes import EXIT_REPORTED_FAILURE, OnProgress, run_in_processes

# The program that does so has no threads, but pytest has.
pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")


def test_concurrency_reaches_the_limit_and_does_not_exceed_it(tmp_path: Path) -> None:
    def do(vm: str, _on_progress: OnProgress) -> bool:
        ended = len([*tmp_path.glob("* ended")])
        (tmp_path / f"{vm} begun").touch()
        until((tmp_path / "1 begun").exists, what="the second process has started too")
        (tmp_path / f"{vm} ended").touch()
        return int(vm) - ended < 2

    assert run_in_processes(do, "0123", 2, lambda _share: None) == dict.fromkeys("0123", 0)


def test_a_process_that_fails_or_dies_does_not_stop_the_others() -> None:
    def do(vm: str, _on_progress: OnProgress) -> bool:
        if vm == "dies":
            os.kill(os.getpid(), signal.SIGKILL)
        return vm != "fails"

    told = list[float]()
    codes = run_in_processes(do, ["dies", "fails", "well"], 1, told.append)
    assert codes == {"dies": -signal.SIGKILL, "fails": EXIT_REPORTED_FAILURE, "well": 0}
    assert told[-1] == 1.0


def test_all_processes_clean_up_when_the_run_is_stopped(tmp_path: Path) -> None:
    def do(vm: str, on_progress: OnProgress) -> bool:
        try:
            on_progress(1.0)
            time.sleep(300)
        finally:
            (tmp_path / vm).touch()
        return True

    def stop(share: float) -> None:
        if share > 0.5:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_in_processes(do, "abc", 2, stop)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a", "b"]
