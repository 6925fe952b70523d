"""Runs a seed on an existing pool, which is a real pool or a generated one.

The clients, faults and checks are the same as for a new pool.
"""

import asyncio
import time
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Final

from pool_master.core.ha.planner import RESTART
from shared.settings.ha_timeout import timeout_of
from vmpool.simulator.checks.invariants import Violation
from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.faults.schedule import CutOff, DiskFull, FlakyLink, SlowDisk
from vmpool.simulator.runs.fence_devices import watch_fence_devices
from vmpool.simulator.runs.generated_pool import generate_pool
from vmpool.simulator.runs.incident import Incident, IncidentError, load_incident
from vmpool.simulator.runs.incident_san import san_srs
from vmpool.simulator.runs.incident_world import create_cluster, restore_state, start_pool
from vmpool.simulator.runs.simulation import (
    OnProgress,
    Outcome,
    Simulation,
    ignore_progress,
    reduce_garbage_collection,
    simulate,
    suppress_logging,
)
from vmpool.simulator.world.cluster import Cluster
from vmpool.simulator.world.config import SimulationConfig
from vmpool.simulator.world.processes import SimulationLoop, run_world

# All hosts of the log must be live within this time, before any fault is injected.
HOSTS_LIVE_TIMEOUT_S: Final = 60.0


def run_seed(
    seed: int, config: SimulationConfig, on_progress: OnProgress = ignore_progress
) -> Outcome:
    """Run a seed on a new pool or, if `config` specifies one, on an existing pool.

    `on_progress` receives the completed fraction, from 0 to 1.

    Raises:
        IncidentError: the real pool cannot be simulated.
    """
    if not (config.log or config.is_populated):
        return simulate(seed, config, on_progress)
    began = time.perf_counter()
    sized = with_size_of_log(config)

    async def run(loop: SimulationLoop) -> Outcome:
        kind = _RealPoolSimulation if config.log else _GeneratedPoolSimulation
        return await kind(loop, seed, sized, on_progress).run(began)

    with suppress_logging(), reduce_garbage_collection():
        return run_world(run)


def with_size_of_log(config: SimulationConfig) -> SimulationConfig:
    """Return the configuration with the hosts, masters and HA timeout of its log, if it has one.

    Raises:
        IncidentError: the log cannot be loaded.
    """
    if not config.log:
        return config
    incident = load_cached(config.log)
    return replace(
        config,
        hosts=len(incident.hosts),
        masters=sum(machine.is_master for machine in incident.machines),
        log_timeout_s=timeout_of(incident.pool.record.ha_configuration),
        uses_san=bool(san_srs(incident.pool)),
    )


@cache
def load_cached(log: str) -> Incident:
    """Return `load_incident` of this path, which is read only once per process."""
    return load_incident(Path(log))


class _ExistingPoolSimulation(Simulation):
    """A simulation that starts from a savepoint instead of creating a pool."""

    async def start(self) -> None:
        """Start the masters and the agents."""
        self.cluster.start_all()

    async def create_pool(self) -> None:
        """Start the pool, and wait until all hosts are live, including those declared dead.

        Exceeding HOSTS_LIVE_TIMEOUT_S is a violation. With `config.is_protected`, this then
        protects the VMs and enables high availability.
        """
        await self.start()
        pool, deadline = self.checks.pool, self.loop.time() + HOSTS_LIVE_TIMEOUT_S
        # Check the agents' own state too, because the log initially still shows the hosts as live.
        while not (self.checks.observer.poll(pool) and all(map(pool.is_reachable, pool.hosts))):
            if self.loop.time() > deadline:
                lost = [x.name_label for x in pool.hosts.values() if not pool.is_reachable(x.ref)]
                text = (
                    f"hosts are not live after {HOSTS_LIVE_TIMEOUT_S:.0f} s without faults: {lost}"
                )
                self.checks.fail("liveness", text)
                return
            await asyncio.sleep(0.5)
        if self.config.is_protected:
            await self._protect()

    async def _protect(self) -> None:
        """Enable high availability, and protect all VMs except templates and control domains."""
        session, pool = self.clients[0].session, self.checks.pool
        vms = [
            vm
            for vm in pool.vms.values()
            if not vm.config.is_a_template and not vm.is_control_domain
        ]
        for vm in vms:
            if vm.config.ha_restart_priority != RESTART:
                await session.call("VM.set_ha_restart_priority", vm.ref, RESTART)
        if not pool.record.ha_enabled:
            await session.call("pool.enable_ha", [], {})


class _GeneratedPoolSimulation(_ExistingPoolSimulation):
    """A simulation of a large pool whose VMs exist from the start."""

    def create_cluster(self) -> Cluster:
        masters = self.config.masters_of(self.seed)
        cluster = Cluster(self.loop, self.seed, hosts=self.config.hosts, masters=masters)
        restore_state(cluster, generate_pool(self.config).pool)
        return cluster


class _RealPoolSimulation(_ExistingPoolSimulation):
    """A simulation of the real pool in `config.log`."""

    def __init__(
        self, loop: SimulationLoop, seed: int, config: SimulationConfig, on_progress: OnProgress
    ) -> None:
        self._incident = load_cached(config.log)
        super().__init__(loop, seed, config, on_progress)
        self.faults = tuple(_with_real_host_name(fault, self._incident) for fault in self.faults)
        watch_fence_devices(self.cluster, self.checks, seed)

    def create_cluster(self) -> Cluster:
        return create_cluster(self.loop, self.seed, self._incident)

    async def start(self) -> None:
        """Start the pool. A failover plan that differs from the real one is a violation."""
        try:
            await start_pool(self.cluster, self.checks, self._incident)
        except IncidentError as error:
            self.checks.fail("fidelity", str(error))
            raise Violation from error


def _with_real_host_name(fault: Fault, incident: Incident) -> Fault:
    """Return the fault with "host1", "host2" and so on replaced by the host's real name."""
    if isinstance(fault, CutOff | FlakyLink | SlowDisk | DiskFull) and fault.who.startswith("host"):
        number = int(fault.who.removeprefix("host"))
        return replace(fault, who=incident.hosts[number - 1].name_label)
    return fault
