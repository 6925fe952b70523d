"""An unexpected exception is isolated, and is reported with a rate limit."""

import asyncio

import pytest

from shared.process.internal_errors import REPORT_INTERVAL_S, REPORTS_MAX, InternalErrorHandler
from vmpool.simulator.world.virtual_time import virtual


@virtual
async def test_reports_are_rate_limited() -> None:
    told: list[str] = []
    defects = InternalErrorHandler(lambda what, _error: told.append(what))
    for _ in range(2):
        for _ in range(3):
            with defects.isolate("host1"):
                raise LookupError
        await asyncio.sleep(REPORT_INTERVAL_S)
    assert told == ["host1", "host1"]
    for number in range(2 * REPORTS_MAX):
        with defects.isolate(f"vm{number}"):
            raise LookupError
    assert len(told) == 2 + REPORTS_MAX


@virtual
async def test_fatal_and_expected_errors_propagate() -> None:
    defects = InternalErrorHandler(fatal=(BufferError,), expected=(TimeoutError,))
    with pytest.raises(BufferError), defects.isolate("the journal"):
        raise BufferError
    with pytest.raises(TimeoutError), defects.isolate("the hypervisor"):
        raise TimeoutError

    async def work() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(defects.run_with_restarts("part", fail))

    async def fail() -> None:
        raise BufferError

    with pytest.raises(ExceptionGroup):
        await defects.run_with_restarts("all", work)
