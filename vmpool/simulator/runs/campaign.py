"""Runs many seeds in parallel processes, and summarizes their outcomes."""

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import dataclass, field
from multiprocessing import get_context
from typing import Any, Final

from vmpool.simulator.checks.ceph import CLIENTS_ARE_BLOCKLISTED
from vmpool.simulator.checks.client_consistency import LINEARIZABLE
from vmpool.simulator.checks.contracts import (
    ACCURATE_STOP_REASON,
    FENCED_BEFORE_DEAD,
    JOURNALED_FIRST,
    NO_STOP_WITHOUT_CAUSE,
    PUBLISHED_ONCE,
)
from vmpool.simulator.checks.coverage import Situation
from vmpool.simulator.checks.disks import ONE_DISK_WRITER
from vmpool.simulator.checks.fencing import SHORT_OUTAGES_ARE_HARMLESS
from vmpool.simulator.checks.invariants import NO_FALSE_REWIND, NO_OLDER_SR
from vmpool.simulator.checks.log_checks import ONE_GUEST_PER_IOMMU_GROUP
from vmpool.simulator.checks.san import SAN_INVARIANTS
from vmpool.simulator.checks.stale_data import NO_STALE_DATA
from vmpool.simulator.checks.vm_replication import (
    DATA_LOSS_IS_BOUNDED,
    NEWEST_COMPLETE_REPLICA,
    UNIQUE_DATA_IS_RETAINED,
)
from vmpool.simulator.runs.incident_run import run_seed
from vmpool.simulator.runs.simulation import OnProgress, Outcome, ignore_progress
from vmpool.simulator.world.config import S_PER_HOUR, SimulationConfig

# The numbers and titles from docs/ARCHITECTURE.md.
INVARIANTS: Final = (
    "1 No split brain",
    "2 Acknowledged changes are durable",
    "3 The event log has one history",
    "4 Replay reproduces the state",
    "5 Every operation ends exactly once",
    "6 Duplicates have no effect",
    "7 Advertised operations are accepted",
    "8 Memory reservations fit the host",
    "9 The pool and its hosts converge",
    "10 Event streams are complete",
    LINEARIZABLE,
    FENCED_BEFORE_DEAD,
    NO_STOP_WITHOUT_CAUSE,
    JOURNALED_FIRST,
    PUBLISHED_ONCE,
    ACCURATE_STOP_REASON,
    ONE_DISK_WRITER,
    NEWEST_COMPLETE_REPLICA,
    DATA_LOSS_IS_BOUNDED,
    UNIQUE_DATA_IS_RETAINED,
    SHORT_OUTAGES_ARE_HARMLESS,
    *SAN_INVARIANTS,
    ONE_GUEST_PER_IOMMU_GROUP,
    CLIENTS_ARE_BLOCKLISTED,
    NO_STALE_DATA,
    NO_FALSE_REWIND,
    NO_OLDER_SR,
)


@dataclass(slots=True)
class Summary:
    """The combined statistics and failures of many seeds.

    Attributes:
        recovered_s_max: The longest time that a pool needed to recover after its last fault.
        checked_operations: The number of operations that were checked for linearizability.
        aborted_searches: The number of VMs whose linearizability check hit the step limit.
        failed_before: The ledger records of the seeds that failed in an earlier run.
        situations: The counts of these seeds, plus those of all seeds in the ledger.
    """

    seeds: int = 0
    events: int = 0
    acknowledged: int = 0
    simulated_s: float = 0.0
    recovered_s_max: float = 0.0
    checked_operations: int = 0
    aborted_searches: int = 0
    faults: Counter[str] = field(default_factory=Counter)
    situations: Counter[Situation] = field(default_factory=Counter)
    failed: list[Outcome] = field(default_factory=list)
    failed_before: list[dict[str, Any]] = field(default_factory=list)

    def add(self, outcome: Outcome) -> None:
        """Add the outcome of one seed to the totals."""
        self.seeds += 1
        self.events += outcome.events
        self.acknowledged += outcome.acknowledged
        self.simulated_s += outcome.simulated_s
        self.recovered_s_max = max(self.recovered_s_max, outcome.recovered_s)
        self.faults.update(type(fault).__name__ for fault in outcome.faults)
        self.situations.update(outcome.situations)
        self.checked_operations += outcome.consistency.operations
        self.aborted_searches += outcome.consistency.aborted_searches
        if outcome.violations:
            self.failed.append(outcome)

    def as_record(self, *, took_s: float) -> dict[str, Any]:
        """Return the summary as `--json` prints it. `took_s` is the elapsed real time."""
        return {
            "seeds": self.seeds,
            "events": self.events,
            "acknowledged": self.acknowledged,
            "simulated_hours": self.simulated_s / S_PER_HOUR,
            "took_s": took_s,
            "settled_s_max": self.recovered_s_max,
            "judged": self.checked_operations,
            "too_long_to_judge": self.aborted_searches,
            "faults": dict(self.faults.most_common()),
            "situations": {x.name.lower(): self.situations[x] for x in Situation},
            "invariants": list(INVARIANTS),
            "violations": [
                *self.failed_before,
                *(
                    {"seed": x.seed, "violations": list(x.violations), "replay": x.replay}
                    for x in sorted(self.failed, key=lambda outcome: outcome.seed)
                ),
            ],
        }


def run_seeds(
    seeds: Sequence[int],
    config: SimulationConfig,
    *,
    jobs: int = 0,
    on_progress: OnProgress = ignore_progress,
) -> Iterator[Outcome]:
    """Run the seeds, and yield each outcome as soon as it is available.

    In a parallel run, only the outcomes of failed seeds include the trace and the timeline.

    Args:
        jobs: The maximum number of parallel processes, or 0 for one per CPU.
        on_progress: Is called only if the seeds run sequentially in this process.
    """
    workers = min(jobs or os.cpu_count() or 1, len(seeds))
    if workers <= 1:
        yield from (run_seed(seed, config, on_progress) for seed in seeds)
        return
    # Spawned, because a forked process with threads may hang.
    with ProcessPoolExecutor(workers, mp_context=get_context("spawn")) as processes:
        running = [processes.submit(_run_without_trace, seed, config) for seed in seeds]
        try:
            for future in as_completed(running):
                yield future.result()
        finally:
            for future in running:
                future.cancel()


def _run_without_trace(seed: int, config: SimulationConfig) -> Outcome:
    """Run a seed, and drop its trace and timeline unless it has failed."""
    outcome = run_seed(seed, config)
    return outcome if outcome.violations else outcome.without_trace()
