"""Background tasks of a process."""

import asyncio
import gc
import os
import select
from functools import partial
from pathlib import Path

import pytest

from shared.process.background import in_background, run_program_async, shield
from shared.process.internal_errors import (
    RESTART_DELAY_S,
    InternalErrorHandler,
    restarting_task_group,
)
from vmpool.simulator.world.virtual_time import run_virtual


def test_a_background_task_is_restarted_after_an_internal_error() -> None:
    began = []

    async def work() -> None:
        began.append(asyncio.get_running_loop().time())
        if len(began) == 1:
            raise KeyError("a defect")
        await asyncio.Event().wait()

    async def story() -> None:
        async with in_background(work):
            await asyncio.sleep(3 * RESTART_DELAY_S)

    run_virtual(story())
    assert [moment - began[0] for moment in began] == pytest.approx([0.0, RESTART_DELAY_S])


def test_background_tasks_are_cancelled_even_if_the_block_fails() -> None:
    running: list[asyncio.Task[None] | None] = []

    async def work() -> None:
        running.append(asyncio.current_task())
        await asyncio.Event().wait()

    async def story() -> None:
        async with in_background(work):
            await asyncio.sleep(1.0)
            raise LookupError("the main work")

    with pytest.raises(LookupError):  # As it is: not in a group.
        run_virtual(story())
    assert [task is not None and task.cancelled() for task in running] == [True]


async def test_shielded_work_outlives_its_caller_and_its_error_is_discarded() -> None:
    told: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: told.append(context))
    may_end, ended = asyncio.Event(), asyncio.Event()

    async def work() -> None:
        await may_end.wait()
        ended.set()
        raise LookupError("of no use to anybody")

    caller = asyncio.create_task(shield(work()))
    await asyncio.sleep(0)
    caller.cancel()
    with pytest.raises(asyncio.CancelledError):
        await caller
    may_end.set()
    await ended.wait()
    await asyncio.sleep(0)
    gc.collect()  # asyncio tells of an unseen failure when it forgets it
    assert not told


async def test_a_caller_that_waits_gets_the_result_or_the_failure() -> None:
    async def work(result: int) -> int:
        await asyncio.sleep(0)
        return 1 // result

    assert await shield(work(1)) == 1
    with pytest.raises(ZeroDivisionError):
        await shield(work(0))


async def test_a_process_has_a_result_even_after_a_failed_start_or_a_timeout() -> None:
    done = await run_program_async(
        ("sh", "-c", "echo said; echo complaint >&2; exit 3"), timeout_s=60.0
    )
    assert (done.returncode, done.stdout, done.stderr) == (3, "said\n", "complaint\n")
    assert (await run_program_async(("/nowhere",), timeout_s=60.0)).returncode == 1
    assert (await run_program_async(("sleep", "600"), timeout_s=0.0)).stderr == "timed out"


async def test_a_process_is_killed_when_its_caller_is_cancelled(tmp_path: Path) -> None:
    os.mkfifo(line := tmp_path / "line")
    argv = ("sh", "-c", 'exec sleep 600 >"$0"', str(line))
    waiting = asyncio.create_task(run_program_async(argv, timeout_s=600.0))
    with await asyncio.to_thread(line.open) as opened:
        waiting.cancel()
        await asyncio.wait((waiting,))
        assert select.select([opened], [], [], 30.0)[0]


async def fail_in_cleanup(began: list[bool]) -> None:
    began.append(True)
    try:
        await asyncio.sleep(60)
    except asyncio.CancelledError:
        raise OSError("the disk is full") from None


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_task_whose_cleanup_fails_is_not_restarted_after_the_block(*, is_nested: bool) -> None:
    began = list[bool]()
    work = partial(fail_in_cleanup, began)

    async def nested() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(InternalErrorHandler().run_with_restarts("work", work))

    async def run() -> None:
        async with asyncio.timeout(2), in_background(nested if is_nested else work):
            await asyncio.sleep(1)

    run_virtual(run())
    assert len(began) == 1


def test_a_cancelled_task_group_ends_although_a_cleanup_fails() -> None:
    began = list[bool]()
    work = partial(fail_in_cleanup, began)

    async def run() -> None:
        async with asyncio.timeout(1), restarting_task_group() as group:
            group.create_task(InternalErrorHandler().run_with_restarts("work", work))
            await asyncio.sleep(60)

    with pytest.raises(TimeoutError):
        run_virtual(run())
    assert len(began) == 1
