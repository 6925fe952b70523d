"""Measures the cost of one command or view, and prints the comparison of two pools."""

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from bench.scale.cluster import process_cpu_s

IDLE_SAMPLE_S: Final = 1.0
IDLE_SAMPLES: Final = 8
QUIET_SAMPLE_S: Final = 0.2
QUIET_SAMPLES_MAX: Final = 50
# The share of a core above the idle one at which the leader still counts as quiet.
QUIET_MARGIN: Final = 0.1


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

    def _sample_share(self, duration_s: float = IDLE_SAMPLE_S) -> float:
        before_s = process_cpu_s(self._pid)
        time.sleep(duration_s)
        return (process_cpu_s(self._pid) - before_s) / duration_s

    def measure(self, run: Callable[[], Cost]) -> Cost:
        """Run a case, once the leader has finished the work that the previous one has left."""
        for _ in range(QUIET_SAMPLES_MAX):
            if self._sample_share(QUIET_SAMPLE_S) <= self._idle_share + QUIET_MARGIN:
                break
        began, before_s = time.monotonic(), process_cpu_s(self._pid)
        cost = run()
        idle_s = self._idle_share * (time.monotonic() - began)
        return cost._replace(leader_s=max(0.0, process_cpu_s(self._pid) - before_s - idle_s))


def lowest_costs(rounds: Sequence[Mapping[str, Cost]]) -> dict[str, Cost]:
    """Return each case's lowest value of each measure, and its error in any round."""
    by_case = {name: [each[name] for each in rounds] for name in rounds[0]}
    return {
        name: Cost(
            client_s=min(x.client_s for x in costs),
            read_bytes=min(x.read_bytes for x in costs),
            leader_s=min(x.leader_s for x in costs),
            error=max(x.error for x in costs),
        )
        for name, costs in by_case.items()
    }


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
