"""Periodic background jobs, each with a name, an interval and a state for `vmpool doctor`.

`@periodic` marks a function that runs a job once. `PeriodicJobs` calls it repeatedly and records
the outcome.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, ParamSpec, TypeVar

import msgspec
import structlog
from msgspec import Struct

log = structlog.get_logger(__name__)

STATE_WRITE_INTERVAL_S: Final = 60.0
# Until the first write, `vmpool doctor` takes the file of the previous process for a hang.
FIRST_STATE_WRITE_S: Final = 1.0
# The file with the job states, in the data directory of a service.
JOB_STATES_FILE: Final = "jobs.json"

Arguments = ParamSpec("Arguments")
# A job may return the delay in seconds until its next run, which overrides its interval.
JobFunction = TypeVar("JobFunction", bound=Callable[..., Awaitable[float | None]])


class JobSchedule(NamedTuple):
    """The name and timing of a periodic job.

    Attributes:
        name: The name in log messages and in `vmpool doctor`.
        every_s: The delay between the end of one run and the start of the next.
        first_s: The delay before the first run, and before the retry after an expected error.
        expected: The exception types that only postpone the job.
    """

    name: str
    every_s: float
    first_s: float
    expected: tuple[type[Exception], ...]


class JobState(Struct, frozen=True, kw_only=True):
    """The outcome of a periodic job's last run.

    Attributes:
        every_s: The job's interval, or the current delay if that is longer.
        ended_at: The event loop time at which the run ended, or before the first run, at which the
            job was scheduled. In the state file it is relative to the time of writing.
        took_s: The duration of the run.
        error: The error message, or "" if the run succeeded.
    """

    every_s: float
    ended_at: float
    took_s: float = 0.0
    error: str = ""


def periodic(
    name: str, *, every_s: float, first_s: float = 0.0, expected: tuple[type[Exception], ...] = ()
) -> Callable[[JobFunction], JobFunction]:
    """Return a decorator that marks an async function as one run of a periodic job.

    `PeriodicJobs.runner` repeats the function. A run may return the delay in seconds until the next
    run, or None for `every_s`.

    Args:
        name: The job's name in log messages and in `vmpool doctor`.
        every_s: The delay between the end of one run and the start of the next.
        first_s: The delay before the first run and after an expected error; 0 means `every_s`.
        expected: The exception types that are logged and recorded, but raise no alert.
    """

    def mark(function: JobFunction) -> JobFunction:
        vars(function)["period"] = JobSchedule(name, every_s, first_s or every_s, expected)
        return function

    return mark


class PeriodicJobs:
    """Runs the periodic jobs of a process, and holds the state of each running job by name."""

    def __init__(self) -> None:
        self.states: dict[str, JobState] = {}

    def runner(
        self,
        function: Callable[Arguments, Awaitable[float | None]],
        *arguments: Arguments.args,
        **named: Arguments.kwargs,
    ) -> Callable[[], Coroutine[Any, Any, None]]:
        """Return an async function that repeats a `@periodic` job until cancelled.

        Each run calls `function` with the given arguments.

        The outcome of the last run is stored in `states`. An expected exception is logged and the
        job is retried; any other exception ends the function.

        The first run, and the retry after an expected exception, wait for the job's `first_s`.
        Otherwise the delay is the number that the last run returned, or `every_s`.
        """
        schedule: JobSchedule = getattr(function, "period")  # noqa: B009 - `periodic` has set it

        async def run() -> None:
            await self._repeat(schedule, partial(function, *arguments, **named))

        run.__qualname__ = schedule.name  # An internal error is reported under this name.
        return run

    async def _repeat(
        self, schedule: JobSchedule, function: Callable[[], Awaitable[float | None]]
    ) -> None:
        clock, delay_s = asyncio.get_running_loop().time, schedule.first_s
        state = JobState(every_s=schedule.every_s, ended_at=clock())
        try:
            while True:
                self.states[schedule.name] = state
                await asyncio.sleep(delay_s)
                started_at, problem = clock(), ""
                try:
                    delay_s = await function() or schedule.every_s
                except schedule.expected as error:
                    delay_s, problem = schedule.first_s, str(error) or type(error).__name__
                    if problem != state.error:
                        log.warning("job.postponed", job=schedule.name, why=problem)
                state = JobState(
                    every_s=max(schedule.every_s, delay_s),
                    ended_at=clock(),
                    took_s=clock() - started_at,
                    error=problem,
                )
        finally:
            self.states.pop(schedule.name, None)

    @periodic(
        "job state file",
        every_s=STATE_WRITE_INTERVAL_S,
        first_s=FIRST_STATE_WRITE_S,
        expected=(OSError,),
    )
    async def write_states(self, directory: Path) -> None:
        """Write all job states to a file for `vmpool doctor`, with times relative to now."""
        now = asyncio.get_running_loop().time()
        states = {
            name: msgspec.structs.replace(state, ended_at=state.ended_at - now)
            for name, state in self.states.items()
        }
        new = directory / f"{JOB_STATES_FILE}.new"
        await asyncio.to_thread(new.write_bytes, msgspec.json.encode(states))
        new.replace(directory / JOB_STATES_FILE)
