"""Runs the realistic pool in the simulator, with three masters whose CPU time is charged.

The runs of one `SimulatedPool` follow each other in the same pool. Each of them puts the VMs back
where they were.
"""

import asyncio
import cProfile
import gc
import pstats
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import dataclass
from typing import Any, Final

from bench.scale.cpu_meter import LEASE_REQUESTS, CpuMeter, LeaderSteps
from bench.scale.guests import WorkingGuests
from bench.scale.pools import Size, cached_pool
from host_agent.config import AgentConfig
from host_agent.shell.agent import INVENTORY_INTERVAL_S_MIN
from pool_master.__main__ import GC_THRESHOLDS
from pool_master.core.ha.planner import is_protected
from pool_master.core.log.codec import events_of
from pool_master.core.log.events import MasterElected
from pool_master.core.log.hash_chain import unseal
from pool_master.core.state.pool import Pool
from shared.hardware.host_conditions import Failure
from shared.xenapi.refs import NULL
from tests.support.realistic_pool import guests_of
from vmpool.simulator.clients.client import Session
from vmpool.simulator.faults.dependencies import ALL_HOSTS, Impairment, inject_impairment
from vmpool.simulator.memory.impairments import Component
from vmpool.simulator.runs.incident import Incident
from vmpool.simulator.runs.incident_world import create_cluster
from vmpool.simulator.runs.simulation import suppress_logging
from vmpool.simulator.runs.topology import ASSUMED_BOOT_TIME_S
from vmpool.simulator.world.cluster import Machine
from vmpool.simulator.world.processes import SimulationLoop, run_world

# Covers the election, the first inventories and the first reports of the guests' load.
WARM_UP_S: Final = 120.0
# After a run, a restarted master must become a witness again, and restarted guests must boot.
SETTLE_DELAY_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.25
# The limit of a run in simulated time, beyond its planned duration.
RUN_TIMEOUT_S: Final = 1_800.0
POWER_FAILURE_S: Final = 30.0
STORAGE_OUTAGE_S: Final = 300.0
# Each host sends one inventory in this time, so all windows have the same background work.
WINDOW_S: Final = (
    AgentConfig.__dataclass_fields__["inventory_period_s"].default + INVENTORY_INTERVAL_S_MIN
)
OPERATIONS: Final = 40
CALL_ROUNDS: Final = 10
SNAPSHOT_CLIENTS: Final = 20
STEPS_SHOWN: Final = 8
FUNCTIONS_SHOWN: Final = 35


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """`shows_steps` prints the most expensive steps. `is_profiled` profiles instead of charging."""

    shows_steps: bool = False
    is_profiled: bool = False
    budget_s: float = 1_800.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """The result of one run. `duration_s` is simulated time, and `events` is by event type."""

    name: str
    duration_s: float
    steps: LeaderSteps
    events: Counter[str]
    planned_elections: int

    @property
    def unplanned_elections(self) -> int:
        return max(0, self.events[MasterElected.__name__] - self.planned_elections)

    @property
    def cpu_s(self) -> float:
        return sum(self.steps.total_s.values())

    @property
    def longest_step_s(self) -> float:
        return max(self.steps.longest_s.values(), default=0.0)


class RunFailed(Exception):
    """A run did not finish, so the pool is in no state for further runs."""


def simulate[T](size: Size, options: Options, main: Callable[[SimulatedPool], Awaitable[T]]) -> T:
    """Start a simulated pool of this size, and return the result of `main`."""

    async def start(loop: SimulationLoop) -> T:
        pool = SimulatedPool(loop, states.pop(), options)
        try:
            await pool.start()
            return await main(pool)
        finally:
            pool.meter.close()
            gc.unfreeze()

    gc.set_threshold(*GC_THRESHOLDS)
    states = [cached_pool(size)]  # In a list, so that it can be freed once the masters have it.
    with suppress_logging():
        return run_world(start)


class SimulatedPool:
    """A realistic pool in the simulator. `runs` has the results of its finished runs."""

    def __init__(self, loop: SimulationLoop, pool: Pool, options: Options) -> None:
        self.runs, self._options, self._loop = list[Run](), options, loop
        self._cluster = cluster = create_cluster(loop, 1, Incident(pool))
        self._vms, self._guests = guests_of(pool), WorkingGuests(cluster, pool)
        self.size = Size(len(pool.hosts), len(self._vms))
        self._hosts = {host.uuid: host.ref for host in pool.hosts.values()}
        self._events, self.meter = Counter[str](), CpuMeter(cluster)
        self._call = Session(cluster, random.Random(1)).call
        cluster.boots.agent_delays_s = {vm.uuid: ASSUMED_BOOT_TIME_S for vm in self._vms}
        cluster.broker.on_store = self._count_events
        # A real master saves savepoints in a subprocess, which costs its event loop nothing.
        cluster.savepoints = lambda: asyncio.sleep(0)

    async def start(self) -> None:
        """Start all machines. CPU time is free meanwhile, so that runs begin with a healthy pool."""
        self._cluster.start_all()
        self._working = asyncio.create_task(self._guests.run())
        await self._measure("start", asyncio.sleep(WARM_UP_S), elections=1)
        self.meter.is_charging = not self._options.is_profiled
        gc.freeze()

    async def idle(self, duration_s: float) -> Run:
        """Let the guests work, without any client."""
        name = f"idle for {duration_s / 60:.0f} min"
        return await self._measure(name, asyncio.sleep(duration_s), planned_s=duration_s)

    async def operations(self) -> dict[str, float]:
        """Return the leader's CPU seconds for a start, a migration and a snapshot, by method.

        Each result is the additional CPU time of a window with OPERATIONS calls, over an idle one.
        """
        vms = [vm for vm in self._vms if not vm.groups][:OPERATIONS]
        hosts = list(self._hosts.values())
        calls = {
            "VM.hard_shutdown": lambda _: (),
            "VM.start": lambda _: (False, False),
            "VM.pool_migrate": lambda vm: (hosts[hosts.index(self._host_of(vm)) - 1], {}),
            "VM.snapshot": lambda _: ("new", []),
        }

        async def call_each(method: str) -> None:
            async with asyncio.TaskGroup() as tasks:
                for vm in vms:
                    tasks.create_task(self._call(method, vm.ref, *calls[method](vm)))
                    await asyncio.sleep(WINDOW_S / len(vms))

        idle = await self._measure("no operation", asyncio.sleep(WINDOW_S))
        costs_s = {}
        for method in calls:
            run = await self._measure(f"{len(vms)} times {method}", call_each(method))
            extra_s = _work_s(run) - _work_s(idle) * run.duration_s / idle.duration_s
            costs_s[method] = extra_s / len(vms)
        del costs_s["VM.hard_shutdown"]
        await self._restore(vms)
        return costs_s

    async def call_costs(self, field: str, value_of: Callable[[int], Any]) -> tuple[float, float]:
        """Return the leader's CPU seconds for setting a VM's field, with and without the plan check.

        The rounds alternate. The cheapest one of each kind has the least background work.
        """
        vms, costs_s = self._vms[:OPERATIONS], {False: list[float](), True: list[float]()}

        async def call_each(number: int) -> None:
            for vm in vms:
                await self._call(f"VM.set_{field}", vm.ref, value_of(number))

        for number in reversed(range(2 * CALL_ROUNDS)):
            is_unchecked = bool(number % 2)
            await self._call("pool.set_ha_allow_overcommit", self._pool.record.ref, is_unchecked)
            await asyncio.sleep(POLL_INTERVAL_S)
            run = await self._measure(f"{len(vms)} times VM.set_{field}", call_each(number))
            costs_s[is_unchecked].append(_work_s(run) / len(vms))
        return min(costs_s[False]), min(costs_s[True])

    async def snapshots(self, count: int) -> Run:
        """Take snapshots of `count` VMs, as fast as SNAPSHOT_CLIENTS clients can."""
        vms = self._vms[-count:]

        async def snapshot_each(share: list) -> None:
            for vm in share:
                await self._call("VM.snapshot", vm.ref, "new", [])

        shares = [vms[first::SNAPSHOT_CLIENTS] for first in range(SNAPSHOT_CLIENTS)]
        return await self._measure(f"snapshots of {len(vms)} VMs", _all(map(snapshot_each, shares)))

    async def evacuation(self) -> Run:
        """Evacuate a host."""
        machine = self._follower()
        host, vms = self._hosts[machine.uuid], self._vms_of(machine)

        async def evacuate() -> None:
            task = await self._call("Async.host.evacuate", host, NULL, 0, True)
            await _until(lambda: self._pool.tasks[task].is_finished)
            assert not self._pool.tasks[task].error_info, self._pool.tasks[task].error_info

        run = await self._measure(f"evacuation of {len(vms)} VMs", evacuate())
        await self._call("host.enable", host)
        await self._restore(vms)
        return run

    async def host_failure(self) -> Run:
        """Cut the power of a host without a master, until its protected VMs run elsewhere."""
        return await self._fail("host failure", self._follower(), elections=0)

    async def leader_failure(self) -> Run:
        """Cut the power of the leader's machine, until its protected VMs run elsewhere."""
        await _until(lambda: self._cluster.leader)
        machine = self._cluster.machine_of(self._cluster.leader)
        return await self._fail("leader failure", machine, elections=1)

    async def power_failure(self) -> Run:
        """Cut the power of all machines for a while, and wait until all protected VMs run."""
        return await self._measure("power failure", self._cut_power(), elections=1)

    async def storage_outage(self) -> Run:
        """Like `power_failure`, but the storage returns STORAGE_OUTAGE_S after the machines."""
        outage = Impairment(
            at=0, host=ALL_HOSTS, component=Component.STORAGE, failure=Failure.FAILS
        )
        repair = inject_impairment(self._cluster, outage)
        self._loop.call_later(POWER_FAILURE_S + STORAGE_OUTAGE_S, repair)
        return await self._measure(
            "power failure of the storage too", self._cut_power(), elections=1
        )

    async def _cut_power(self) -> None:
        for machine in self._cluster.machines:
            self._cluster.power_off(machine)
        await asyncio.sleep(POWER_FAILURE_S)
        for machine in self._cluster.machines:
            self._cluster.power_on(machine)
        await self._until_protected_run(self._vms)

    async def _fail(self, name: str, machine: Machine, *, elections: int) -> Run:
        vms = self._vms_of(machine)
        self._cluster.power_off(machine)
        run = await self._measure(name, self._until_protected_run(vms), elections=elections)
        self._cluster.power_on(machine)
        await self._restore(vms)
        return run

    async def _restore(self, vms: list) -> None:
        """Move the VMs back to their first hosts, and let the pool settle."""

        async def move_back() -> None:
            await asyncio.sleep(SETTLE_DELAY_S)
            for vm in vms:
                if self._host_of(vm) not in {vm.resident_on, NULL}:
                    await self._call("VM.pool_migrate", vm.ref, vm.resident_on, {})

        await self._measure("moving the VMs back", move_back())

    @property
    def _pool(self) -> Pool:
        """The most recent state that any master has."""
        pools = (node.pool for node in self._cluster.masters if node.master)
        return max(pools, key=lambda pool: pool.sequence)

    def _host_of(self, vm) -> str:
        return self._pool.vms[vm.ref].resident_on

    def _vms_of(self, machine: Machine) -> list:
        return [vm for vm in self._vms if self._host_of(vm) == self._hosts[machine.uuid]]

    def _follower(self) -> Machine:
        """Return the last machine that does not lead."""
        return [x for x in self._cluster.machines if not (x.master and x.master.leads)][-1]

    async def _until_protected_run(self, vms: list) -> None:
        store = self._cluster.store
        for vm in filter(is_protected, vms):
            await _until(
                lambda vm=vm: any(
                    domain.domid >= 0 and not domain.is_frozen and not store.is_dead(host)
                    for host, domain in store.find(vm.uuid)
                )
            )

    def _count_events(self, subject: str, data: bytes) -> None:
        if subject == self._cluster.topics.log:
            self._events.update(type(x.event).__name__ for x in events_of(unseal(data)))

    async def _measure(
        self, name: str, work: Coroutine[Any, Any, Any], *, elections: int = 0, planned_s: float = 0
    ) -> Run:
        """Run `work`, and print and return what it cost the leader.

        Raises:
            RunFailed: the work failed or exceeded a limit, or a process crashed.
        """
        loop, meter, task = self._loop, self.meter, asyncio.create_task(work)
        meter.steps, self._events = LeaderSteps(), Counter()
        meter.profile = cProfile.Profile() if self._options.is_profiled else None
        began_s, began_cpu_s = loop.time(), time.process_time()
        while (
            not task.done()
            and time.process_time() - began_cpu_s < self._options.budget_s
            and loop.time() - began_s < planned_s + RUN_TIMEOUT_S
        ):
            await asyncio.wait([task], timeout=1)
        run = Run(
            name=name,
            duration_s=loop.time() - began_s,
            steps=meter.steps,
            events=self._events,
            planned_elections=elections,
        )
        self._print(run, time.process_time() - began_cpu_s)
        if not task.done() or task.exception() or self._cluster.internal_errors:
            cause = (task.exception() or "") if task.done() else "it took too long"
            raise RunFailed(f"{self.size}, {name}: {cause!r} {self._cluster.internal_errors}")
        self.runs.append(run)
        return run

    def _print(self, run: Run, simulator_s: float) -> None:
        print(
            f"{self.size}, {run.name}: {run.duration_s:.1f} s, {run.events.total()} events, "
            f"{run.unplanned_elections} unplanned elections, leader's CPU {run.cpu_s:.2f} s, "
            f"longest step {run.longest_step_s:.3f} s (simulated in {simulator_s:.0f} s)",
            flush=True,
        )
        if self._options.shows_steps:
            total_s, longest_s = Counter(run.steps.total_s), Counter(run.steps.longest_s)
            worst = [*longest_s.most_common(STEPS_SHOWN // 2), *total_s.most_common(STEPS_SHOWN)]
            for step in dict(worst):
                print(f"    {total_s[step]:8.3f} s in all, {longest_s[step]:.3f} s at most: {step}")
            print(f"    events: {dict(run.events.most_common(STEPS_SHOWN))}", flush=True)
        if self.meter.profile and run.cpu_s:
            pstats.Stats(self.meter.profile).sort_stats("cumulative").print_stats(FUNCTIONS_SHOWN)


def _work_s(run: Run) -> float:
    """Return the leader's CPU time without the lease requests, whose noise would hide the rest."""
    return run.cpu_s - run.steps.total_s[LEASE_REQUESTS]


async def _until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110 - no event exists
        await asyncio.sleep(POLL_INTERVAL_S)


async def _all(coroutines: Iterable[Awaitable[None]]) -> None:
    await asyncio.gather(*coroutines)
