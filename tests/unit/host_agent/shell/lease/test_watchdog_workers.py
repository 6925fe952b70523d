"""The watchdog's threads run every request, and survive the failures of their jobs."""

import threading
from queue import SimpleQueue
from typing import Final

import pytest

from host_agent.shell.lease.watchdog_workers import Log, Worker

WAIT_S: Final = 300.0


@pytest.mark.parametrize("threads", [1, 2])
def test_a_blocked_job_occupies_one_thread_and_loses_no_request(threads: int) -> None:
    started, may_end = SimpleQueue[threading.Thread](), threading.Event()

    def job() -> None:
        started.put(threading.current_thread())
        may_end.wait(WAIT_S)

    worker = Worker(job, print, threads=threads)
    assert worker.is_idle()
    for _ in range(threads):
        worker.wake()
        assert started.get(timeout=WAIT_S).daemon
    assert not worker.is_idle()
    worker.wake()
    worker.wake()

    may_end.set()

    assert worker.is_idle(wait_s=WAIT_S)
    assert started.qsize() == 1


def test_a_failure_is_logged_unless_it_repeats_the_previous_one() -> None:
    full, lines = OSError("full"), list[str]()
    errors = [full, full, None, full, MemoryError("no memory")]

    def _save() -> None:
        if error := errors.pop(0):
            raise error

    worker = Worker(_save, lines.append)
    while errors:
        worker.wake()
        assert worker.is_idle(wait_s=WAIT_S)
    assert lines == ["save failed: full", "save failed: full", "save failed: no memory"]


def test_the_log_writes_any_text_in_order(capfd: pytest.CaptureFixture[str]) -> None:
    log = Log()
    log("first")
    log("\udc80")
    assert log.worker.is_idle(wait_s=WAIT_S)
    assert capfd.readouterr().err == "watchdog: first\nwatchdog: ?\n"
