"""Processing several VMs concurrently, each in its own process."""

import os
import shutil
import signal
import time
from collections.abc import Iterable
from pathlib import Path

import pytest

from shared.backup.run_board import Orders, RunBoard, RunPlan, VmReport, WorkerReport
from shared.backup.vm_queue import Limits
from tests.support.backup_store import BackedUpVm
from tests.support.pool import WAIT_TIMEOUT_S, until
from vmpool.backup.jobs.processes import (
    EXIT_REPORTED_FAILURE,
    Exchange,
    OnProgress,
    run_in_processes,
)
from vmpool.backup.store.directory import Store
from vmpool.client.exit_codes import EXIT_INTERRUPTED

# The program that does so has only idle threads.
pytestmark = pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")


def board_of(vms: Iterable[str], limit: int, on_progress: OnProgress = lambda *_: None) -> Exchange:
    board, plans = RunBoard(), [RunPlan(hosts=dict.fromkeys(vms, "host"))]

    def exchange(states: dict[str, VmReport]) -> Orders:
        plan, limits = plans.pop() if plans else None, Limits(store=limit, host=limit)
        orders = board.exchange(WorkerReport(worker="w", vms=states, plan=plan, limits=limits), 0.0)
        on_progress(orders.fraction, orders.done_bytes)
        return orders

    return exchange


def test_a_process_is_stopped_when_its_vm_is_taken_away_but_not_while_there_is_no_leader(
    tmp_path: Path,
) -> None:
    def do(_vm: str, _on_progress: OnProgress) -> bool:
        (tmp_path / "begun").touch()
        signal.pause()
        return True

    unanswered = list[VmReport]()

    def exchange(states: dict[str, VmReport]) -> Orders | None:
        if not (tmp_path / "begun").exists():
            return Orders(vms=("vm",))
        if len(unanswered) < 2:
            unanswered.append(states["vm"])
            return None
        code = states["vm"].exit_code
        return Orders(exit_codes=None if code is None else {"vm": code})

    assert run_in_processes(do, exchange) == {"vm": EXIT_INTERRUPTED}
    assert unanswered == [VmReport()] * 2


def test_a_hung_process_gives_its_place_to_the_next_vm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def do(vm: str, _on_progress: OnProgress) -> bool:
        (tmp_path / vm).touch()
        until((tmp_path / "next").exists, what="the next VM has started")
        return True

    monkeypatch.setattr("vmpool.backup.jobs.processes.STALL_TIMEOUT_S", 0.01)
    codes = run_in_processes(do, board_of(["hung", "next"], 1))
    assert codes == {"hung": 0, "next": 0}


def test_concurrency_reaches_the_limit_and_does_not_exceed_it(tmp_path: Path) -> None:
    def do(vm: str, _on_progress: OnProgress) -> bool:
        ended = len([*tmp_path.glob("* ended")])
        (tmp_path / f"{vm} begun").touch()
        until((tmp_path / "1 begun").exists, what="the second process has started too")
        (tmp_path / f"{vm} ended").touch()
        return int(vm) - ended < 2

    assert run_in_processes(do, board_of("0123", 2)) == dict.fromkeys("0123", 0)


def test_a_process_that_fails_or_dies_does_not_stop_the_others() -> None:
    def do(vm: str, on_progress: OnProgress) -> bool:
        on_progress(0.5, 1 << 40)
        if vm == "dies":
            os.kill(os.getpid(), signal.SIGKILL)
        return vm != "fails"

    told = list[tuple[float, int]]()
    codes = run_in_processes(do, board_of(["dies", "fails", "well"], 1, lambda *x: told.append(x)))
    assert codes == {"dies": -signal.SIGKILL, "fails": EXIT_REPORTED_FAILURE, "well": 0}
    assert told[-1] == (1.0, 3 << 40)


def test_all_processes_clean_up_when_the_run_is_stopped(tmp_path: Path) -> None:
    def do(vm: str, on_progress: OnProgress) -> bool:
        try:
            on_progress(1.0, 0)
            # Fixed delay: the fake is slow on purpose.
            time.sleep(300)
        finally:
            (tmp_path / vm).touch()
        return True

    def stop(share: float, _done_bytes: int) -> None:
        if share > 0.5:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run_in_processes(do, board_of("abc", 2, stop))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a", "b"]


@pytest.mark.skipif(shutil.which("qemu-nbd") is None, reason="there is no qemu-nbd")
def test_a_process_completes_an_incremental_backup_after_its_parent_has_pruned(
    tmp_path: Path,
) -> None:
    """Both start qemu-img from a thread pool, whose threads do not survive a fork."""
    store = Store(tmp_path)
    store.initialize()
    vm = BackedUpVm(store)
    expired = vm.back_up({0: 1})
    vm.back_up({1: 2})
    store.remove([expired])
    deadline = time.monotonic() + WAIT_TIMEOUT_S

    def back_up(_vm: str, _on_progress: OnProgress) -> bool:
        backup = vm.back_up({2: 3})
        return vm.restored_blocks(backup) == vm.expected_blocks(backup)

    def check_deadline(_share: float, _done_bytes: int) -> None:
        assert time.monotonic() < deadline, "the backup hangs"

    assert run_in_processes(back_up, board_of([vm.uuid], 1, check_deadline)) == {vm.uuid: 0}
