"""A cancelled task leaves no SQLite connection open; `tests/conftest.py` detects the leaks."""

import asyncio
import types
from collections.abc import Awaitable, Callable, Generator
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from host_agent.shell.ports.journal import open_journal
from pool_master.shell.log.replica import LogReplica


async def use_journal(path: Path) -> None:
    journal = await open_journal(path, commands_max=5, changes_max=20)
    await journal.close()


async def use_replica(path: Path) -> None:
    replica = await LogReplica.open(path)
    await replica.close()


@types.coroutine
def cancel_at_suspension(work: Awaitable[None], number: int) -> Generator[Any]:
    """Await `work`, and cancel the current task when `work` suspends for the `number`th time."""
    steps = work.__await__()
    for suspension, future in enumerate(steps, 1):
        if suspension == number and (task := asyncio.current_task()):
            task.cancel()
        try:
            yield future
        except asyncio.CancelledError as error:
            yield steps.throw(error)


@pytest.mark.parametrize("use", [use_journal, use_replica])
async def test_a_database_is_closed_wherever_its_task_is_cancelled(
    tmp_path: Path, use: Callable[[Path], Awaitable[None]]
) -> None:
    async def run(number: int) -> None:
        await cancel_at_suspension(use(tmp_path / f"{number}.sqlite"), number)

    for number in count(1):
        task = asyncio.create_task(run(number))
        await asyncio.wait([task])
        if not task.cancelled():
            task.result()
            break
    assert number > 2
