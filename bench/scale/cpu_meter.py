"""Charges the CPU time of simulated masters to the simulator's clock.

Computing normally takes no simulated time. Here, a master is paused for as long as it has
computed, as if it had one core of this machine. A slow step therefore delays lease grants and costs
the leadership, as in a real pool. A run with charged time is not reproducible.

Garbage collections are not charged, because they scan the objects of all simulated processes.
"""

import asyncio
import cProfile
import gc
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from vmpool.simulator.world.cluster import Cluster
from vmpool.simulator.world.processes import WORLD, Process
from vmpool.simulator.world.virtual_time import Event

# A master is paused once it owes this much time. Smaller pauses would slow the simulation down.
PAUSE_S_MIN: Final = 0.002
LEASE_REQUESTS: Final = "lease requests"
# A real master does the work of these steps in a thread.
IN_THREADS: Final = ("IndexFeed._index_batch",)
NAME_FRAMES_MAX: Final = 3


@dataclass(slots=True)
class LeaderSteps:
    """The CPU seconds of the leader's steps, by the name of the step. A step is one callback."""

    total_s: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    longest_s: dict[str, float] = field(default_factory=lambda: defaultdict(float))


class CpuMeter:
    """Measures the masters of a cluster until `close` is called. `clock` returns CPU seconds.

    Attributes:
        steps: Replace it to begin a new measurement.
        is_charging: Whether the masters are paused for the time that they have used.
        profile: If it is set, it records the leader's steps.
    """

    def __init__(self, cluster: Cluster, clock: Callable[[], float] = time.thread_time) -> None:
        self.steps, self.is_charging, self._clock = LeaderSteps(), False, clock
        self.profile: cProfile.Profile | None = None
        self._loop, self._masters = cluster.loop, {node.name: node for node in cluster.masters}
        self._debts_s = dict.fromkeys(self._masters, 0.0)
        self._collections_s, self._name = 0.0, ""
        cluster.loop.runner, cluster.broker.on_response = self._run, self._on_response
        gc.callbacks.append(self._on_collection)
        self._began: float | None = None
        self._virtual_time = cluster.loop.time
        cluster.loop.time = self._time  # type: ignore[method-assign]

    def close(self) -> None:
        self._loop.runner = None
        gc.callbacks.remove(self._on_collection)

    def _time(self) -> float:
        """Return the loop's time, which advances within a step, so that time slices can end."""
        if self._began is None or not self.is_charging:
            return self._virtual_time()
        used_s = self._clock() - self._collections_s - self._began
        # After a shorter step, the master is not paused, and its clock would go back.
        return self._virtual_time() + (used_s if used_s >= PAUSE_S_MIN else 0.0)

    def _on_collection(self, phase: str, _info: dict[str, int]) -> None:
        self._collections_s += self._clock() * (-1 if phase == "start" else 1)

    def _on_response(self, _master: str, subject: str, _data: bytes) -> None:
        if subject.endswith(".lease"):
            self._name = LEASE_REQUESTS

    def _run(self, event: Event) -> None:
        process = event.owner
        assert isinstance(process, Process)
        if (node := self._masters.get(process.name)) is None:
            event.context.run(event.callback, *event.args)
            return
        self._name, was_leader = _step_name(event), node.leads
        if profile := self.profile if was_leader else None:
            profile.enable()
        began = self._began = self._clock() - self._collections_s
        try:
            event.context.run(event.callback, *event.args)
        finally:
            took_s, self._began = self._clock() - self._collections_s - began, None
            if profile:
                profile.disable()
        if self._name.endswith(IN_THREADS):
            return
        if was_leader or node.leads:
            self.steps.total_s[self._name] += took_s
            self.steps.longest_s[self._name] = max(took_s, self.steps.longest_s[self._name])
        if self.is_charging:
            self._charge(process, took_s)

    def _charge(self, process: Process, took_s: float) -> None:
        debt_s = self._debts_s[process.name] + took_s
        if debt_s >= PAUSE_S_MIN:
            process.pause()
            self._loop.call_later(debt_s, process.resume, context=WORLD)
            debt_s = 0.0
        self._debts_s[process.name] = debt_s


def _step_name(event: Event) -> str:
    """Return the innermost of the master's coroutines that the callback resumes, or its own name."""
    task = getattr(event.callback, "__self__", None)
    if not isinstance(task, asyncio.Task):
        return getattr(event.callback, "__qualname__", "callback")
    coroutine: Any = task.get_coro()
    names: list[str] = []
    outermost: str = coroutine.__qualname__
    while frame := getattr(coroutine, "cr_frame", None):
        if "pool_master" in frame.f_code.co_filename:
            names.append(coroutine.__qualname__)
        elif frame.f_code.co_filename.endswith("periodic_jobs.py"):
            # The loop of a periodic job calls the job only after it has been resumed.
            outermost = getattr(frame.f_locals.get("schedule"), "name", outermost)
        coroutine = coroutine.cr_await
    return " > ".join(names[-NAME_FRAMES_MAX:]) or outermost
