"""Parallel disk transfers respect the pool's limit, and one failure aborts them all."""

from dataclasses import dataclass
from threading import Barrier, Event, get_ident
from typing import Any, cast

import pytest

from shared.settings.definitions import PARALLEL_DISKS
from vmpool.backup.transfer.parallel import ATTEMPTS_MAX, DiskJob, MonitorFactory, transfer_disks
from vmpool.backup.transfer.snapshots import BUSY
from vmpool.client.errors import ApiError, Interrupted, OperationError
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import BackgroundProgress

# Only so that a test that fails ends.
WAIT_S_MAX = 60.0


@dataclass
class PoolWithLimit:
    """Answers how many disks it allows at once."""

    at_once: int

    def call(self, method: str, *_: Any) -> Any:
        return ["pool"] if method == "pool.get_all" else {PARALLEL_DISKS.key: str(self.at_once)}


class Watcher(BackgroundProgress):
    """Keeps how far all is said to be."""

    def __init__(self) -> None:
        self.shares: list[float] = []

    def advance(self, _step: str, share: float, _done_bytes: int = 0) -> None:
        self.shares.append(share)


def do(at_once: int, jobs: list[DiskJob]) -> list[float]:
    progress = Watcher()
    transfer_disks(cast("PoolClient", PoolWithLimit(at_once)), progress, "Copying", jobs)
    return progress.shares


@pytest.mark.parametrize(("allowed", "at_once"), [(0, 1), (1, 1), (3, 3), (100, 6)])
def test_the_pool_setting_limits_concurrent_transfers(allowed: int, at_once: int) -> None:
    together, threads = Barrier(at_once, timeout=WAIT_S_MAX), list[int]()

    def move(_watch: MonitorFactory) -> None:
        threads.append(get_ident())
        together.wait()

    do(allowed, [(1, move)] * 6)
    assert (len(threads), len({*threads, get_ident()})) == (6, at_once)


@pytest.mark.parametrize(
    ("error", "raised"),
    [(OperationError("full"), OperationError), (KeyboardInterrupt(), Interrupted)],
)
def test_a_failed_disk_stops_the_others_and_its_error_is_raised(
    error: BaseException, raised: type[Exception]
) -> None:
    moving, ended = Event(), list[str]()

    def fail(_watch: MonitorFactory) -> None:
        moving.wait(WAIT_S_MAX)
        raise error

    def go_on(watch: MonitorFactory) -> None:
        on_transfer = watch()
        try:
            while True:
                moving.set()
                on_transfer(1, 2)
        finally:
            ended.append("stopped")

    with pytest.raises(raised):
        do(2, [(1, go_on), (1, fail), (1, lambda _watch: ended.append("begun"))])
    assert ended == ["stopped"]


@pytest.mark.parametrize(
    ("code", "tries"),
    [("VDI_IO_ERROR", ATTEMPTS_MAX), ("HOST_OFFLINE", ATTEMPTS_MAX), ("SR_FULL", 1), (BUSY, 1)],
)
def test_only_aborted_transfers_are_retried_up_to_a_limit(code: str, tries: int) -> None:
    tried = list[MonitorFactory]()

    def move(watch: MonitorFactory) -> None:
        tried.append(watch)
        raise ApiError([code])

    with pytest.raises(ApiError, match=code):
        do(1, [(1, move)])
    assert len(tried) == tries


def test_a_retry_waits_until_the_broken_transfer_has_released_the_disk(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("vmpool.backup.transfer.parallel.POLL_INTERVAL_S", 0.0)
    codes = ["VDI_IO_ERROR", *[BUSY] * ATTEMPTS_MAX]

    def move(_watch: MonitorFactory) -> None:
        if codes:
            raise ApiError([codes.pop(0)])

    do(1, [(1, move)])
    assert not codes


def test_progress_is_weighted_by_disk_size() -> None:
    def move(watch: MonitorFactory) -> None:
        on_transfer = watch()
        on_transfer(500, 1_000)
        on_transfer(1_000, 1_000)

    assert do(1, [(1, move), (3, move)]) == pytest.approx([0.125, 0.25, 0.625, 1.0])
