"""Runs a scenario: creates its pool, performs its steps, and checks its expectations.

The same file produces the same event log, bit for bit. The invariants are checked as for seeds,
except those of replication, and the pool must recover after the last step. A scenario may also run
on a real pool, whose outages are then part of the result.
"""

import asyncio
import contextlib
import hashlib
import math
import random
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final

from host_agent.shell.simulated.cpu_load import IS_BUSY
from host_agent.shell.simulated.machine import SimulatedMachine, SimulatedTimings
from shared.forecast.results import VmForecast
from shared.settings.definitions import VM_BALANCE
from shared.settings.ha_timeout import TIMEOUT_KEY
from vmpool.simulator.checks.ceph import CephChecks
from vmpool.simulator.checks.coverage import POOL
from vmpool.simulator.checks.disks import DiskChecks
from vmpool.simulator.checks.invariants import Checks, Violation
from vmpool.simulator.checks.log_checks import REPORTED_TRACE_LINES
from vmpool.simulator.checks.responses import check_responses
from vmpool.simulator.checks.san import SanChecks
from vmpool.simulator.clients.client import NEW_VM, Refused, Session, Watcher
from vmpool.simulator.clients.san_setup import LUN_ID, add_disk, create_ceph_sr, create_san_sr
from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.runs.incident_world import WARM_UP_S, create_cluster, start_pool
from vmpool.simulator.runs.simulation import (
    recovery_timeout_s,
    suppress_logging,
    wait_until_ready,
    watch_checks,
)
from vmpool.simulator.scenarios.actions import ALL_FAULTS, ActionRunner, NoEffect
from vmpool.simulator.scenarios.calls import make_call
from vmpool.simulator.scenarios.downtimes import downtimes_of
from vmpool.simulator.scenarios.expectations import Expectations, ReferenceNames
from vmpool.simulator.scenarios.failover import FailoverObserver, Outages
from vmpool.simulator.scenarios.real_names import RealNames
from vmpool.simulator.scenarios.scenario import Scenario, Step, VmSpec
from vmpool.simulator.world.candidacy import COMPRESSED_TIMES, INSTALLED_TIMES
from vmpool.simulator.world.cluster import MIB, Cluster
from vmpool.simulator.world.port import ConnectionDropped
from vmpool.simulator.world.processes import SimulationLoop, run_world
from vmpool.simulator.world.timeline import Timeline

POLL_INTERVAL_S: Final = 0.1
CALL_TIMEOUT_S: Final = 120.0
SETUP_TIMEOUT_S: Final = 60.0
SAN_SR: Final = "san"
CEPH_SR: Final = "guests"


@dataclass(frozen=True, slots=True, kw_only=True)
class ScenarioResult:
    """The result of a scenario. `differences` lists its violations and unmet expectations.

    `outages` is set if all steps have run on a real pool, and describes the time until then.
    """

    name: str
    title: str
    differences: tuple[str, ...]
    trace: tuple[str, ...]
    digest: str
    events: int
    simulated_s: float
    real_s: float
    timeline: Timeline
    faults: tuple[Fault, ...] = ()
    outages: Outages | None = None

    @property
    def violations(self) -> tuple[str, ...]:
        """The same as `differences`, under the name that `Drawable` requires."""
        return self.differences

    @property
    def replay(self) -> str:
        """The command line that runs the scenario again."""
        return f"vmpool sim --scenario {self.name}"

    @property
    def is_passed(self) -> bool:
        """Whether all expectations were met, and no invariant was violated."""
        return not self.differences

    def __str__(self) -> str:
        """Return a report with the differences and the last events."""
        differences = "\n".join(f"  {text}" for text in self.differences)
        trace = "\n".join(f"  {line}" for line in self.trace[-REPORTED_TRACE_LINES:])
        return f"{self.name}: {self.title}\ndiffers\n{differences}\nlast events\n{trace}"


class StepFailed(Exception):
    """A step has failed, so the remaining steps are skipped."""


class OutOfTime(Exception):
    """A run has used up its real time, and has no result."""


def play(
    scenario: Scenario,
    *,
    recovers: bool = True,
    checks_masters: bool = True,
    deadline: float = math.inf,
) -> ScenarioResult:
    """Run a scenario on a new simulated pool, and return its result.

    Args:
        recovers: Whether to end all faults after the last step, and to check the recovery.
        checks_masters: Whether to compare the masters' state and allowed operations with the log.
        deadline: The value of `time.monotonic` at which the run is abandoned.

    Raises:
        OutOfTime: the deadline has passed.
        IncidentError: the scenario's real pool cannot be simulated.
    """
    began = time.perf_counter()

    async def run(loop: SimulationLoop) -> ScenarioResult:
        played = ScenarioRun(loop, scenario, recovers=recovers)
        played.checks.checks_masters, played.deadline = checks_masters, deadline
        return await played.run(began)

    with suppress_logging():
        return run_world(run)


class ScenarioRun:
    """One run of a scenario. Step times are relative to `zero`, when the pool became ready."""

    def __init__(self, loop: SimulationLoop, scenario: Scenario, *, recovers: bool) -> None:
        self.loop = loop
        self.recovers = recovers
        self.deadline = math.inf
        self.outages: Outages | None = None
        self.scenario = scenario
        self.created_at = self.zero = loop.time()
        self.cluster = _create_cluster(loop, scenario)
        self.checks = Checks(self.cluster)
        self.failover = FailoverObserver(self.cluster, self.checks)
        self.disk_checks = DiskChecks(self.cluster, self.checks)
        self.san_checks = SanChecks(self.cluster, self.checks)
        self.ceph_checks = CephChecks(self.cluster, self.checks)
        self.names = ReferenceNames()
        self.expectations = Expectations(
            self.cluster, self.checks, self.names, downtimes=self._downtimes
        )
        self.runner = ActionRunner(
            self.cluster, vm_uuid=self.vm_uuid, leader=lambda: self.checks.pool.master
        )
        self.session = Session(self.cluster, random.Random(f"operator/{scenario.pool.seed}"))
        self.watcher = Watcher(self.cluster, self.checks)
        self.differences: list[str] = []
        self.call_tasks: list[asyncio.Task[None]] = []
        self.clients: dict[str, Session] = {}

    def vm_uuid(self, name: str) -> str:
        """Return the UUID of the named VM, or "" if it does not exist."""
        vm = self.checks.vm(self.names.refs.get(name, ""))
        return vm.uuid if vm is not None else ""

    def _downtimes(self) -> tuple[VmForecast, ...]:
        real_pool = self.scenario.real_pool
        assert real_pool is not None
        return downtimes_of(real_pool, self.failover.outages(real_pool.pool))

    async def run(self, began: float) -> ScenarioResult:
        """Run the scenario, and return its result. `began` is the `perf_counter` at its start."""
        if self.scenario.real_pool is None:
            self.cluster.start_all()
        await self._run_until_violation()
        check_responses(self.checks)
        timeline = self.checks.observer.timeline
        timeline.end()
        return ScenarioResult(
            name=self.scenario.name,
            title=self.scenario.title,
            differences=(*self.checks.violations, *self.differences),
            trace=self.checks.trace_lines(),
            digest=hashlib.sha256(b"".join(self.checks.data)).hexdigest(),
            events=len(self.checks.recorded),
            simulated_s=self.loop.time() - self.created_at,
            real_s=time.perf_counter() - began,
            timeline=timeline.without_clock(),
            outages=self.outages,
        )

    async def _run_until_violation(self) -> None:
        running = asyncio.ensure_future(self._run_phases())
        checking = asyncio.ensure_future(
            watch_checks(self.checks, self.cluster, self._check_deadline)
        )
        try:
            await asyncio.wait({running, checking}, return_when=asyncio.FIRST_COMPLETED)
            for task in (running, checking):
                if task.done():
                    task.result()
        except Violation, StepFailed:
            pass
        except (Refused, ConnectionDropped) as error:
            self.differences.append(f"the pool of the scenario cannot be created: {error!r}")
        finally:
            for task in (running, checking, *self.call_tasks):
                task.cancel()

    def _check_deadline(self) -> None:
        if time.monotonic() >= self.deadline:
            raise OutOfTime

    async def _run_phases(self) -> None:
        real_pool = self.scenario.real_pool
        if real_pool is None:
            async with asyncio.timeout(SETUP_TIMEOUT_S):
                await self._create_pool()
        else:
            self.names.refs.update(RealNames.of(real_pool).refs)
            await start_pool(self.cluster, self.checks, real_pool)
            await asyncio.sleep(WARM_UP_S)
        self.zero = self.loop.time()
        self.expectations.begin()
        self.checks.observer.timeline.mark(POOL, "faults begin")
        async with self._watch_events():
            await self.run_steps()
            if real_pool is not None:
                self.outages = self.failover.outages(real_pool.pool)
            if self.recovers:
                await self._end_faults()
        if self.recovers:
            await self.watcher.check()
        self.checks.check_masters()
        if self.checks.violations:
            raise Violation

    @contextlib.asynccontextmanager
    async def _watch_events(self) -> AsyncIterator[None]:
        if self.scenario.real_pool is not None:
            # The watcher would give up while the pool has no leader, which may last for minutes.
            yield
            return
        watching = asyncio.ensure_future(self.watcher.watch())
        try:
            yield
        finally:
            watching.cancel()

    # --- the pool

    async def _create_pool(self) -> None:
        call, spec = self.session.call, self.scenario.pool
        for host in self.cluster.hosts:
            self.names.bind(host.name, await call("host.create", host.uuid, host.name))
        self.names.bind("pool", (await call("pool.get_all"))[0])
        await wait_until_ready(self.checks)
        if spec.san:
            self.names.bind(SAN_SR, await create_san_sr(self.session))
        if spec.ceph:
            self.names.bind(CEPH_SR, await create_ceph_sr(self.session))
        for vm in self.scenario.vms:
            await self.create_vm(vm)
        if spec.ha:
            await call(
                "pool.enable_ha", [], {TIMEOUT_KEY: str(spec.timeout)} if spec.timeout else {}
            )
        if spec.overcommit:
            await call("pool.set_ha_allow_overcommit", self.names.refs["pool"], True)
        if spec.tolerate:
            await call(
                "pool.set_ha_host_failures_to_tolerate",
                self.names.refs["pool"],
                str(spec.tolerate),
            )

    async def create_vm(self, vm: VmSpec) -> None:
        """Create a VM, with a disk if the pool has a SAN or Ceph, and start it if it has a host."""
        memory = str(vm.memory_mib * MIB)
        record = {
            **NEW_VM,
            "name_label": vm.name,
            "memory_static_max": memory,
            "memory_dynamic_max": memory,
            "memory_dynamic_min": memory,
            **{
                key: str(value) if type(value) is int else value for key, value in vm.fields.items()
            },
        }
        if vm.load is not None:
            record["platform"] = {**vm.fields.get("platform", {}), IS_BUSY: str(vm.load)}
        ref = await self.session.call("VM.create", record)
        self.names.bind(vm.name, ref)
        if self.scenario.pool.san or self.scenario.pool.ceph:
            sr = self.names.refs[SAN_SR if self.scenario.pool.san else CEPH_SR]
            disk = await add_disk(self.session, ref, sr)
            self.names.bind(f"{vm.name}-disk", disk)
        if vm.on:
            await self.session.call("VM.start_on", ref, self.names.refs[vm.on], False, False)
        if vm.load is not None and VM_BALANCE.key not in vm.fields.get("other_config", {}):
            await self.session.call("VM.add_to_other_config", ref, VM_BALANCE.key, "on")

    # --- steps

    async def run_steps(self) -> None:
        """Perform the steps. A subclass can drive the pool in another way."""
        for step in self.scenario.steps:
            await self._run_step(step)

    async def _run_step(self, step: Step) -> None:
        if step.at is not None:
            pause = self.zero + step.at - self.loop.time()
            if pause < 0:
                self._fail(step, [f"the step's time has already passed: it is {self._now:.1f} s"])
            await asyncio.sleep(pause)
        try:
            if step.action is not None:
                self.runner.start(step.action)
                self._log(str(step.action))
            if step.ends is not None:
                self.runner.end(step.ends)
                self._log(f"end {step.ends}")
        except NoEffect as error:
            self._fail(step, [str(error)])
        if step.action is not None and step.lasts is not None:
            self.loop.call_later(step.lasts, self.runner.end_if_active, step.action)
        if step.call is not None:
            await self._call(step)
        if step.settle is not None:
            await self.failover.wait_until_settled(step.settle)
        if step.until is not None:
            await self._expect_until(step, self.zero + step.until)
        elif step.expectations:
            await self._expect_by(step, self._deadline(step))

    def _log(self, text: str) -> None:
        self.checks.log(f"scenario: {text}")
        self.checks.observer.timeline.mark(POOL, "deed", text)

    @property
    def _now(self) -> float:
        return self.loop.time() - self.zero

    def _deadline(self, step: Step) -> float:
        return self.zero + step.by if step.by is not None else self.loop.time()

    def _fail(self, step: Step, differences: list[str]) -> None:
        """Record the differences and raise `StepFailed`, unless there are none."""
        if differences:
            text = "; ".join(differences)
            self.differences.append(
                f"step {step.number} at {self._now:.1f} s ({step.text}): {text}"
            )
            raise StepFailed

    async def _call(self, step: Step) -> None:
        assert step.call is not None
        self._log(" ".join((step.call.method, *step.call.arguments)))
        calling = asyncio.ensure_future(self._await_response(step))
        self.call_tasks.append(calling)
        if not step.call.is_later:
            await calling

    async def _await_response(self, step: Step) -> None:
        assert step.call is not None
        deadline = (
            self._deadline(step) if step.by is not None else self.loop.time() + CALL_TIMEOUT_S
        )
        session = self._session_of(step)
        try:
            async with asyncio.timeout_at(deadline):
                differences = await make_call(step.call, session, self.names)
        except TimeoutError:
            differences = ["the call timed out"]
        self._fail(step, differences)

    def _session_of(self, step: Step) -> Session:
        """Return the session for a step's call. Only the sessions of named clients are reused.

        A new session first contacts the master that the event log names as the leader.
        """
        name = step.call.client if step.call is not None else ""
        if name in self.clients:
            return self.clients[name]
        session = Session(self.cluster, random.Random(f"{step.number}/{self.scenario.pool.seed}"))
        session.prefer_master(self.checks.pool.master)
        if name:
            self.clients[name] = session
        return session

    async def _expect_by(self, step: Step, deadline: float) -> None:
        """Wait for the step's expectations to hold, and fail the step at the deadline."""
        while differences := self.expectations.differences(step.expectations):
            if self.loop.time() >= deadline:
                self._fail(step, differences)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _expect_until(self, step: Step, until: float) -> None:
        """Fail the step unless its expectations hold continuously until the given time."""
        while self.loop.time() < until:
            self._fail(step, self.expectations.differences(step.expectations))
            await asyncio.sleep(POLL_INTERVAL_S)

    # --- recovery

    async def _end_faults(self) -> None:
        """End all faults, wait for all calls and the recovery, and check the final state.

        Raises:
            StepFailed: a call had an unexpected result, the recovery timed out, or the final state
                differs.
        """
        self.runner.end(ALL_FAULTS)
        end = Step(number=len(self.scenario.steps) + 1, text="the end")
        deadline = self.loop.time() + recovery_timeout_s(self.checks)
        while problems := self._recovery_problems():
            if self.loop.time() > deadline:
                self._fail(end, problems)
            await asyncio.sleep(POLL_INTERVAL_S)
        for task in self.call_tasks:
            task.result()
        self._fail(end, self.expectations.differences(self.scenario.end))

    def _recovery_problems(self) -> list[str]:
        for task in self.call_tasks:
            if task.done():
                task.result()
        return [
            *self.checks.recovery_problems(),
            *self.disk_checks.recovery_problems(),
            *self.san_checks.recovery_problems(),
            *self.ceph_checks.recovery_problems(),
            *(
                f"call {n} has no response"
                for n, x in enumerate(self.call_tasks, 1)
                if not x.done()
            ),
        ]


def _create_cluster(loop: SimulationLoop, scenario: Scenario) -> Cluster:
    spec = scenario.pool
    if scenario.real_pool is not None:
        return create_cluster(loop, spec.seed, scenario.real_pool)
    times = INSTALLED_TIMES if spec.installed_times or spec.timeout else COMPRESSED_TIMES
    cluster = Cluster(loop, spec.seed, hosts=spec.hosts, masters=spec.masters, lease_times=times)
    cluster.timings = SimulatedTimings(
        call_s=spec.call_s,
        start_s=spec.start_s,
        shutdown_s=spec.shutdown_s,
        migrate_s=spec.migrate_s,
    )
    cluster.heartbeats.is_available = spec.shares_storage
    if spec.san:
        cluster.add_lun(LUN_ID, has_reservations=spec.reservations)
    cluster.ceph.is_used = spec.ceph
    if spec.fence_devices:
        cluster.add_fence_devices()
    for master in cluster.masters:
        master.disk.unarchived_records = spec.records_retained
    for host in cluster.hosts:
        host.machine = SimulatedMachine(memory_total=spec.memory_mib * MIB, cpu_count=spec.cpus)
        host.watchdog.is_enabled = spec.watchdogs
    return cluster
