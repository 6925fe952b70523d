"""Draws the triggered faults of a seed, among the situations that its pool and workloads allow.

A run aims either at several operations, or at one outage and the moments within it. A freeze or a
failover takes most of a run, and any other fault would usually prevent it.
"""

import random
from typing import Final

from vmpool.simulator.checks.coverage import CABLE, FAULT_POINTS, Situation
from vmpool.simulator.checks.moments import HA_MOMENTS, Moment
from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.faults.schedule import CopyUse, DiskUse, HomeLost, Maintenance, TriggeredFault
from vmpool.simulator.faults.triggered import AIMS, ENDING_MOMENTS
from vmpool.simulator.world.config import FAULT_PHASE_S, SimulationConfig

# The share of the pools with protected VMs that get an outage, and the weight of each outage.
OUTAGE_SHARE: Final = 0.75
OUTAGE_WEIGHTS: Final = {
    Situation.THAWED_BEFORE_DEADLINE: 7.0,
    Situation.THAWED_AFTER_DEADLINE: 3.0,
    Situation.VM_RESTARTED: 4.0,
    Situation.CLIENT_BLOCKLISTED: 30.0,
    Situation.LVM_PROCESS_FENCED: 15.0,
    Situation.REJOINED_WITH_GUESTS: 15.0,
}
# The situations within an outage, each with the probability that a fault aims at it.
SEQUELS: Final = {
    Situation.THAWED_AFTER_DEADLINE: {
        Situation.AGENT_DIED_WITH_FROZEN_GUESTS: 0.9,
        Situation.LEADER_CHANGED_UNDER_FREEZE: 0.5,
    },
    Situation.VM_RESTARTED: {
        Situation.HOST_DIED_IN_FAILOVER: 0.9,
        Situation.LEADER_CHANGED_UNDER_FAILOVER: 0.5,
        Situation.LEADER_CHANGED_BEFORE_FAILOVER: 0.2,
    },
}
# The minimum and maximum number of operations at which a run of the default length aims.
AIMS_PER_RUN: Final = (4, 9)
# The faults begin to wait within this share of the run. Those that cause a freeze or a failover need
# more of the remaining time.
ARMING_SHARE: Final = 0.45
EARLY_ARMING_SHARE: Final = 0.2
# The weight of a situation, or else of its moment. It is above 1 if few seeds allow or reach it.
WEIGHTS: Final[dict[Situation | Moment, float]] = {
    Situation.HOST_DIED_IN_PCI_START: 2.5,
    Situation.FULL_DURING_IMPORT: 3.0,
    Moment.PREPARATION: 3.0,
    Moment.DISK_MOVE: 5.0,
    Moment.PCI_START: 2.0,
    Moment.OFFLINE_MERGE: 1.5,
    Moment.EVACUATION: 2.5,
    Moment.START: 0.3,
}
# The longest delays from the beginning of a moment to the fault, for most moments and for the long
# ones.
DELAYS_S: Final = (0.0, 0.0, 0.0, 0.005, 0.05)
LONG_DELAYS_S: Final = (0.02, 0.3, 1.0)
LONG_MOMENTS: Final = (
    *(Moment.COPY, Moment.START, Moment.LIVE_MERGE, Moment.OFFLINE_MERGE),
    Moment.FROZEN_GUEST,
)
# The longest durations of a fault. One that ends in a second moment continues for a time from then.
DOWNTIMES_S: Final = (1.0, 3.0, 3.0, 12.0, 30.0)
DOWNTIMES_AFTER_MOMENT_S: Final = {Situation.THAWED_BEFORE_DEADLINE: 0.3}
DOWNTIME_AFTER_MOMENT_S: Final = 15.0
# These faults must outlast a lease or an election timeout.
OUTLASTING_KINDS: Final = (*CABLE, "master-pause")
OUTLASTING_S: Final = 7.0


def add_triggered_faults(others: list[Fault], seed: int, config: SimulationConfig) -> list[Fault]:
    """Return the triggered faults of a seed, and the `others` that would not usually prevent them.

    A long run gets a new set for each period of the default length.
    """
    rng, duration_s = random.Random(f"triggered faults/{seed}"), config.duration_s(seed)
    periods = max(1, int(duration_s / (FAULT_PHASE_S * config.time_scale(seed))))
    period_s, impossible = duration_s / periods, _impossible(seed, config, others)
    possible = [x for x, race in AIMS.items() if impossible.isdisjoint((x, race.moment))]
    faults: list[Fault] = [x for x in others if not isinstance(x, HomeLost)]
    for period in range(periods):
        aims = _draw_aims(rng, possible)
        share = EARLY_ARMING_SHARE if aims[0] in OUTAGE_WEIGHTS else ARMING_SHARE
        if aims[0] in OUTAGE_WEIGHTS and periods == 1:
            faults = [x for x in others if isinstance(x, DiskUse | CopyUse)]
        for aim in aims:
            at = round((period + rng.uniform(0.0, share)) * period_s, 3)
            faults.append(_draw_one(rng, aim, at=at, lasts=round((period + 1) * period_s - at, 3)))
    return faults


def _draw_aims(rng: random.Random, possible: list[Situation]) -> list[Situation]:
    """Return an outage followed by its sequels, or else situations of operations."""
    outages = [x for x in OUTAGE_WEIGHTS if x in possible]
    if outages and rng.random() < OUTAGE_SHARE:
        (outage,) = rng.choices(outages, [OUTAGE_WEIGHTS[x] for x in outages])
        sequels = SEQUELS.get(outage, {})
        return [outage, *(x for x, chance in sequels.items() if rng.random() < chance)]
    others = [x for x in possible if x not in outages and AIMS[x].moment not in HA_MOMENTS]
    weights = [WEIGHTS.get(x, WEIGHTS.get(AIMS[x].moment, 1.0)) for x in others]
    return list(dict.fromkeys(rng.choices(others, weights, k=rng.randint(*AIMS_PER_RUN))))


def _impossible(seed: int, config: SimulationConfig, others: list[Fault]) -> set[str]:
    """Return the moments and situations for which the seed lacks the hardware or the workload."""
    disk_uses = [x for x in others if isinstance(x, DiskUse)]
    moves = any(x.moves for x in disk_uses)
    has_chains = bool(disk_uses) or any(isinstance(x, CopyUse) for x in others)
    requirements: tuple[tuple[bool, tuple[str, ...]], ...] = (
        (config.starts_protected(seed), (*HA_MOMENTS, Moment.LVM_CHANGE)),
        (config.has_ceph_guests(seed), (Situation.CLIENT_BLOCKLISTED,)),
        (config.has_san(seed), (Situation.REJOINED_WITH_GUESTS, Moment.LVM_CHANGE)),
        # A fence device cuts the power before the host freezes its guests.
        (not config.has_fence_devices(seed), (Situation.THAWED_BEFORE_DEADLINE,)),
        (config.has_pci_devices(seed), (Moment.PCI_START,)),
        (any(isinstance(x, Maintenance) for x in others), (Moment.EVACUATION,)),
        (moves or config.has_san(seed), (Moment.PREPARATION,)),
        (moves, (Moment.DISK_MOVE,)),
        (any(x.transfers for x in disk_uses), (Moment.TRANSFER,)),
        (bool(disk_uses), (Moment.SUSPEND_OR_RESUME,)),
        (has_chains, (Moment.LIVE_SNAPSHOT, Moment.LIVE_MERGE, Moment.OFFLINE_MERGE)),
    )
    return {x for is_met, dependents in requirements if not is_met for x in dependents}


def _draw_one(rng: random.Random, aim: Situation, *, at: float, lasts: float) -> TriggeredFault:
    kind = rng.choice(AIMS[aim].kinds)
    delays_s = LONG_DELAYS_S if AIMS[aim].moment in LONG_MOMENTS else DELAYS_S
    if kind in FAULT_POINTS:
        downtime_s = 0.0
    elif aim in ENDING_MOMENTS:
        downtime_s = rng.uniform(0.0, DOWNTIMES_AFTER_MOMENT_S.get(aim, DOWNTIME_AFTER_MOMENT_S))
    else:
        downtime_s = rng.uniform(0.0, rng.choice(DOWNTIMES_S))
        downtime_s += OUTLASTING_S if kind in OUTLASTING_KINDS else 0.0
    return TriggeredFault(
        at=at,
        lasts=lasts,
        aim=aim.name.lower(),
        kind=kind,
        after_s=round(rng.uniform(0.0, rng.choice(delays_s)), 3),
        downtime_s=round(downtime_s, 3),
    )
