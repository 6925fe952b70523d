"""Measures the cost of one command or view, and prints the comparison of two pools."""

import time
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from bench.scale.cluster import process_cpu_s

IDLE_SAMPLE_S: Final = 1.0
IDLE_SAMPLES: Final = 8


class Cost(NamedTuple):
    """The CPU times in seconds, and the bytes that the client has read. `error` is "" on success."""

    client_s: float
    read_bytes: int
    leader_s: float = 0.0
    error: str = ""

    @property
    def cpu_s(self) -> float:
        return self.client_s + self.leader_s


class LeaderMeter:
    """Measures the leader's CPU time, without the share that it uses when it is idle."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        # The lowest sample counts, because the leader is still busy after the start of a pool.
        self._idle_share = min(self._sample_share() for _ in range(IDLE_SAMPLES))

    def _sample_share(self) -> float:
        before_s = process_cpu_s(self._pid)
        time.sleep(IDLE_SAMPLE_S)
        return (process_cpu_s(self._pid) - before_s) / IDLE_SAMPLE_S

    def measure(self, run: Callable[[], Cost]) -> Cost:
        began, before_s = time.monotonic(), process_cpu_s(self._pid)
        cost = run()
        idle_s = self._idle_share * (time.monotonic() - began)
        return cost._replace(leader_s=max(0.0, process_cpu_s(self._pid) - before_s - idle_s))


def print_comparison(
    small: Mapping[str, Cost], large: Mapping[str, Cost], ratio_max: Mapping[str, float]
) -> None:
    """Print a line for each case, those that most exceed their `ratio_max` first."""
    print(f"{'':50} {'client ms':>13} {'leader ms':>13} {'ratio':>5} {'goal':>4} {'more KiB':>9}")
    ratios = {name: large[name].cpu_s / small[name].cpu_s for name in small}
    for name in sorted(small, key=lambda x: ratios[x] / ratio_max[x], reverse=True):
        few, many = small[name], large[name]
        times = (few.client_s, many.client_s, few.leader_s, many.leader_s)
        print(
            f"{name[:50]:50}",
            *(f"{1_000 * seconds:6.0f}" for seconds in times),
            f"{ratios[name]:5.1f} {ratio_max[name]:4.1f}",
            f"{(many.read_bytes - few.read_bytes) / 1_024:9.0f}",
            few.error or many.error or ("missed" if ratios[name] > ratio_max[name] else ""),
        )
    met = sum(ratios[name] <= ratio_max[name] for name in small)
    print(f"{met} of {len(small)} cases meet their goal")
