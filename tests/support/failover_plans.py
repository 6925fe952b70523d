"""Forces the failover planner to treat a small pool as it treats a large one."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from pool_master.core.ha import planner


@contextmanager
def without_exhaustive_simulation() -> Iterator[None]:
    """Let only `PlanBound`, and the greedy simulation of single failures, prove a plan."""
    planner._cached_verdict.cache_clear()
    try:
        with patch.object(
            planner, "_exhaustive_steps", lambda *_: planner.SIMULATION_STEPS_MAX + 1
        ):
            yield
    finally:
        planner._cached_verdict.cache_clear()
