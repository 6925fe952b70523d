"""Injects faults that wait for a state of the pool, to reach situations that chance rarely does.

A waiting fault looks at the pool after each log record and each change of a domain, before virtual
time advances. It can therefore hit the instant between a record and the command that follows it.
It draws no random numbers, so `--only` can remove it like any other fault.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from vmpool.simulator.checks.coverage import (
    CABLE,
    FAULT_POINTS,
    POOL,
    POWER,
    RACES,
    Race,
    Situation,
)
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.checks.moments import Moment, Occurrence, find_moment
from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.faults.machine import undo_all
from vmpool.simulator.faults.san import LvmStall
from vmpool.simulator.faults.schedule import (
    AgentCrash,
    AgentPause,
    CableCut,
    CutOff,
    HostPause,
    HypervisorTrouble,
    MasterCrash,
    MasterPause,
    MasterStop,
    PeersCut,
    PowerCut,
    StorageStall,
    TriggeredFault,
    start_fault,
)
from vmpool.simulator.world.cluster import Cluster

# The faults that lead to each situation.
AIMS: Final = {
    **RACES,
    **{
        situation: Race(Moment.TRANSFER if point == "storage.write" else Moment.MIGRATION, (point,))
        for point, situation in FAULT_POINTS.items()
    },
    Situation.THAWED_BEFORE_DEADLINE: Race(Moment.PROTECTED_GUEST, (*("cut-off",) * 3, *CABLE)),
    Situation.THAWED_AFTER_DEADLINE: Race(Moment.PROTECTED_GUEST, ("switch-outage",)),
    Situation.VM_RESTARTED: Race(Moment.PROTECTED_GUEST, (*POWER, *CABLE, "agent-pause")),
    Situation.REJOINED_WITH_GUESTS: Race(Moment.PROTECTED_GUEST, CABLE),
    Situation.LVM_PROCESS_FENCED: Race(Moment.LVM_CHANGE, ("lvm-stall",)),
    Situation.CLIENT_BLOCKLISTED: Race(Moment.PROTECTED_GUEST, ("host-pause",)),
}
# The faults for these situations last until their host is in a second moment.
ENDING_MOMENTS: Final = {
    Situation.THAWED_BEFORE_DEADLINE: Moment.FROZEN_GUEST,
    Situation.THAWED_AFTER_DEADLINE: Moment.FROZEN_GUEST,
    Situation.VM_RESTARTED: Moment.FAILOVER,
    Situation.REJOINED_WITH_GUESTS: Moment.FAILOVER,
    Situation.LVM_PROCESS_FENCED: Moment.FAILOVER,
    Situation.CLIENT_BLOCKLISTED: Moment.FAILOVER,
}
# After a "cut-off", a host reaches its peers and its storage this much later than the leader. It
# would otherwise often learn that its peers have leases, and kill its frozen guests.
PEERS_DELAY_S: Final = 2.0
_HOST_FAULTS: Final = {
    "power-cut": PowerCut,
    "agent-crash": AgentCrash,
    "agent-pause": AgentPause,
    "host-pause": HostPause,
}
_MASTER_FAULTS: Final = {
    "master-crash": MasterCrash,
    "master-stop": MasterStop,
    "master-pause": MasterPause,
}

# Returns the faults that one fault implies, such as the crash of a master with its host.
Expand = Callable[[Fault], list[Fault]]


async def run_triggered_fault(
    cluster: Cluster, checks: Checks, fault: TriggeredFault, *, expand: Expand = lambda x: [x]
) -> None:
    """Wait for the fault's moment, inject it, and end it, all within `fault.lasts` seconds."""
    situation = Situation[fault.aim.upper()]
    race = AIMS[situation]
    with suppress(TimeoutError):
        async with asyncio.timeout(fault.lasts):
            found = await _wait_for_moment(cluster, checks, race.moment)
            await asyncio.sleep(fault.after_s)
            host = found.destination if race.hits_destination else found.host
            chosen = _choose_faults(cluster, checks, fault, host)
            text = f"{fault.kind} in the {race.moment} of {host}"
            checks.log(f"triggered: {text}")
            checks.observer.timeline.mark(POOL, "triggered", text)
            count = checks.observer.counts[situation]
            undos = [start_fault(cluster, part) for x in chosen for part in expand(x)]
            try:
                if situation in ENDING_MOMENTS:
                    await _wait_for_moment(cluster, checks, ENDING_MOMENTS[situation], host=host)
                while fault.kind in FAULT_POINTS and checks.observer.counts[situation] == count:
                    await _wait_for_change(checks)
                await asyncio.sleep(fault.downtime_s)
                if fault.kind == "cut-off":
                    undos.pop(0)()
                    await asyncio.sleep(PEERS_DELAY_S)
            finally:
                if not cluster.loop.is_over:
                    undo_all(undos)()


async def _wait_for_moment(
    cluster: Cluster, checks: Checks, moment: Moment, *, host: str = ""
) -> Occurrence:
    """Wait until the named host is in this moment, or any host that has power."""
    while True:
        for found in find_moment(cluster, checks.pool, moment):
            is_down = moment is not Moment.FAILOVER and cluster.store.is_dead(found.host)
            if found.host == host if host else not is_down:
                return found
        await _wait_for_change(checks)


async def _wait_for_change(checks: Checks) -> None:
    checks.changed.clear()
    await checks.changed.wait()


def _choose_faults(
    cluster: Cluster, checks: Checks, fault: TriggeredFault, host: str
) -> list[Fault]:
    """Return the faults of `fault.kind` for the named host, the leader or the whole pool."""
    at, hosts = fault.at, [x.number for x in cluster.hosts if x.name == host]
    if fault.kind in _HOST_FAULTS:
        return [_HOST_FAULTS[fault.kind](at=at, host=x) for x in hosts]
    if fault.kind in _MASTER_FAULTS:
        leaders = (n for n, x in enumerate(cluster.masters, 1) if x.name == checks.pool.master)
        return [_MASTER_FAULTS[fault.kind](at=at, master=x) for x in leaders]
    if fault.kind in FAULT_POINTS:
        return [HypervisorTrouble(at=at, point=fault.kind, chance=1.0)]
    if fault.kind == "cut-off":
        others = (kind(at=at, host=x) for kind in (PeersCut, StorageStall) for x in hosts)
        return [CutOff(at=at, who=host), *others]
    if fault.kind == "lvm-stall":
        return [kind(at=at, host=x) for kind in (LvmStall, CableCut) for x in hosts]
    if fault.kind == "switch-outage":
        hosts = [x.number for x in cluster.hosts]
    # Over working storage, the hosts would extend their leases or learn of the failover.
    loses_storage = Situation[fault.aim.upper()] in ENDING_MOMENTS
    return [CableCut(at=at, host=x, loses_storage=loses_storage) for x in hosts]
