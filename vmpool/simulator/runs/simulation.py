"""Runs one seed: creates a pool, runs clients, injects faults, and checks the recovery.

The same seed produces the same event log, bit for bit. All timeouts are in virtual seconds.
"""

import asyncio
import contextlib
import gc
import hashlib
import os
import time
import traceback
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass, replace
from typing import Any, Final

import structlog

from pool_master.core.ha.planner import RESTART
from pool_master.core.rules.storage.merges import FAILURES_TOLERATED
from pool_master.core.state.pool import Pool
from shared.alerts import catalog
from shared.settings.definitions import STORAGE_LOSS_DELAY
from vmpool.simulator.checks.ceph import CephChecks
from vmpool.simulator.checks.client_consistency import ConsistencyResult
from vmpool.simulator.checks.coverage import POOL, Situation
from vmpool.simulator.checks.disks import DiskChecks
from vmpool.simulator.checks.installations import COMPLETE_OR_ABSENT, InstallationChecks
from vmpool.simulator.checks.invariants import Checks, Violation
from vmpool.simulator.checks.log_checks import REPORTED_TRACE_LINES
from vmpool.simulator.checks.moves import MoveChecks, use_local_vtpms
from vmpool.simulator.checks.overdue_restarts import RestartChecks
from vmpool.simulator.checks.responses import check_responses
from vmpool.simulator.checks.san import SanChecks
from vmpool.simulator.checks.stale_data import StaleDataChecks
from vmpool.simulator.checks.vm_replication import ReplicationChecks, ReservedVms
from vmpool.simulator.clients.backup_client import BackupClient
from vmpool.simulator.clients.client import (
    MIGRATING_OPERATIONS,
    Client,
    Refused,
    Unreachable,
    Watcher,
)
from vmpool.simulator.clients.disk_client import DiskClient
from vmpool.simulator.clients.install_client import InstallClient
from vmpool.simulator.clients.move_client import MoveClient
from vmpool.simulator.clients.operator import Operator
from vmpool.simulator.clients.pci_setup import add_pci_devices, share_pci_devices
from vmpool.simulator.clients.replication_client import MINIMAL_MEMORY, ReplicationClient
from vmpool.simulator.clients.san_setup import LUN_ID, Either, populate_san
from vmpool.simulator.clients.storage_admin import run_sr_rollback
from vmpool.simulator.clients.transfer_client import TransferClient
from vmpool.simulator.faults.dependencies import Impairment
from vmpool.simulator.faults.draw import draw_faults, expand_to_machine
from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.faults.pool_restore import PoolRestore, run_pool_restore
from vmpool.simulator.faults.rewound_master import RewoundMaster, run_rewound_master
from vmpool.simulator.faults.san import PathLoss
from vmpool.simulator.faults.schedule import (
    Action,
    CopyUse,
    DiskUse,
    HostRecovery,
    HypervisorHang,
    PowerCut,
    Protection,
    TimeoutChanges,
    TriggeredFault,
    run_schedule,
)
from vmpool.simulator.faults.sr_rollback import SrRollback
from vmpool.simulator.faults.triggered import run_triggered_fault
from vmpool.simulator.runs.fence_devices import add_fence_devices
from vmpool.simulator.world.candidacy import COMPRESSED_TIMES, INSTALLED_TIMES
from vmpool.simulator.world.cluster import Cluster
from vmpool.simulator.world.config import DEGRADED_TIME_SCALE, S_PER_HOUR, SimulationConfig
from vmpool.simulator.world.port import ConnectionDropped
from vmpool.simulator.world.processes import SimulationLoop, run_world
from vmpool.simulator.world.timeline import Timeline

# Within this time after the last fault, every operation must end, and the pool and its hosts must
# converge. See `recovery_timeout_s`.
RECOVERY_TIMEOUT_S: Final = 90.0
# Merges extend the recovery only for this long. Replication would cause new ones forever if its
# client were stuck.
MERGES_TIMEOUT_S: Final = 600.0
STABLE_PERIOD_S: Final = 2.0
START_TIMEOUT_S: Final = 10.0
CHECK_INTERVAL_S: Final = 2.0
# The interval for polling hosts and masters while all hosts have leases. A lease takes longer than
# this to expire.
HEALTHY_POLL_INTERVAL_S: Final = 1.0
# The minimum and the maximum wait for all hosts of a new pool to become live.
READY_DELAY_S: Final = 4.0
READY_TIMEOUT_S: Final = 30.0
CLIENTS: Final = 3
MOVE_CLIENTS: Final = 3
INSTALL_CLIENTS: Final = 2
# With a pool restore, the clients pause longer, so that guests and disks last from the pool backup
# until the restore.
VM_PAUSE_FACTOR_WITH_RESTORE: Final = 8
DISK_PAUSE_FACTOR_WITH_RESTORE: Final = 3
# The shortest delay that a pool accepts, so that path losses can outlast it.
STORAGE_LOSS_DELAY_S: Final = 60
# Restarts must be on time during these entries of a schedule. Any other fault may delay them.
TOLERATED_FAULTS: Final = (
    *(Impairment, HypervisorHang, PathLoss, PowerCut),
    *(HostRecovery, DiskUse, CopyUse),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The result of running one seed.

    Attributes:
        trace: The latest trace lines, for failure reports.
        digest: The SHA-256 of all log records, for checking determinism.
        events: The number of events in the event log.
        recovered_s: The virtual time from the end of the fault phase to the recovery.
        real_s: The elapsed real time.
        refusals: The reasons for the failed operations of the VM clients.
        acknowledged: The number of successful responses that were checked for I2.
        replay: The command line that reproduces the run.
    """

    seed: int
    faults: tuple[Fault, ...]
    violations: tuple[str, ...]
    trace: tuple[str, ...]
    digest: str
    events: int
    simulated_s: float
    recovered_s: float
    real_s: float
    refusals: tuple[str, ...]
    acknowledged: int
    situations: dict[Situation, int]
    consistency: ConsistencyResult
    timeline: Timeline
    replay: str

    def without_trace(self) -> Outcome:
        """Return a copy without the trace, the timeline and the refusals, which are large."""
        return replace(self, trace=(), timeline=Timeline(float), refusals=())

    def __str__(self) -> str:
        """Return a report with the replay command, violations, faults and last events."""
        faults = "\n".join(f"  {fault}" for fault in self.faults)
        trace = "\n".join(f"  {line}" for line in self.trace[-REPORTED_TRACE_LINES:])
        violations = "\n".join(f"  {violation}" for violation in self.violations)
        return f"{self.replay}\nviolates\n{violations}\nafter\n{faults}\nlast events\n{trace}"


# Receives the elapsed fraction of a seed's duration, from 0 to 1.
OnProgress = Callable[[float], None]


def ignore_progress(_share: float) -> None:
    """Discard a progress report. This is the default `OnProgress` callback."""


def simulate(
    seed: int, config: SimulationConfig | None = None, on_progress: OnProgress = ignore_progress
) -> Outcome:
    """Run a seed on a newly created pool, and return its outcome."""
    began = time.perf_counter()
    with suppress_logging(), reduce_garbage_collection():
        return run_world(
            lambda loop: Simulation(loop, seed, config or SimulationConfig(), on_progress).run(
                began
            )
        )


class Simulation:
    """The cluster, clients and checks for one seed."""

    def __init__(
        self,
        loop: SimulationLoop,
        seed: int,
        config: SimulationConfig,
        on_progress: OnProgress = ignore_progress,
    ) -> None:
        self.loop = loop
        self.on_progress = on_progress
        self.seed = seed
        self.config = config
        self.began_at = loop.time()
        self.duration_s = config.duration_s(seed)
        self._degraded_scale = DEGRADED_TIME_SCALE if config.has_degraded_hosts(seed) else 1
        self.faults = draw_faults(seed, config)
        self.cluster = self.create_cluster()
        self.checks = Checks(self.cluster)
        if config.has_fence_devices(seed):
            add_fence_devices(self.cluster, self.checks, seed)
        loop.set_exception_handler(self._on_callback_error)
        self.clients = [
            Client(self.cluster, self.checks, f"client{n}", vms_max=config.vms)
            for n in range(CLIENTS)
        ]
        for client in self.clients:
            self._configure_client(client)
        self.replication_clients: list[ReplicationClient] = []
        self.disk_clients = [DiskClient(self.cluster, self.checks, "disks", vms_max=config.vms)]
        self._slow_down(self.disk_clients[0])
        self.disk_checks = DiskChecks(self.cluster, self.checks)
        self.san_checks = SanChecks(self.cluster, self.checks)
        self.ceph_checks = CephChecks(self.cluster, self.checks)
        self.replication_checks = ReplicationChecks(self.cluster, self.checks)
        self.install_clients: list[InstallClient] = []
        self.installation_checks: InstallationChecks | None = None
        self.move_clients: list[MoveClient] = []
        self.move_checks: MoveChecks | None = None
        # The objects that the disk clients must not use.
        self._reserved: Container[str] = self.replication_checks
        # Otherwise the replicated VMs would rarely be running when their host fails.
        for client in self.clients[1:]:
            client.excluded = self.replication_checks
            if config.has_triggered_faults(seed):  # Many of these faults wait for a migration.
                client.likely_operations = MIGRATING_OPERATIONS
        self.clients[0].excluded = ReservedVms(self.replication_checks, self.checks)
        self.operator = Operator(self.cluster, self.checks, timeout_s=config.ha_timeout_s(seed))
        self.watcher = Watcher(self.cluster, self.checks)
        watcher, is_silent = self.watcher, self.config.rewinds_masters
        self.checks.rewind_listeners.append(
            watcher.start_again if is_silent else watcher.expect_lost_events
        )
        self.recovered_s = 0.0

    def _configure_client(self, client: Client) -> None:
        """Set the pace of a client of VMs, and whether its VMs are protected."""
        client.pause_s *= self.config.time_scale(self.seed)
        self._extend_patience(client)
        if self.config.starts_protected(self.seed):
            client.priority = RESTART
        if self.config.operations:
            client.pause_s = S_PER_HOUR * CLIENTS / self.config.operations

    def _slow_down(self, client: DiskClient) -> None:
        """Spread a disk client's operations over a long run with degraded hosts or a restore."""
        client.pause_s *= self._degraded_scale
        if self.config.restores_pool:
            client.pause_s *= DISK_PAUSE_FACTOR_WITH_RESTORE * self.config.time_scale(self.seed)
        self._extend_patience(client)

    def _extend_patience(self, client: Client) -> None:
        """Let a client's task wait while its host is degraded, or for one HA timeout per leader."""
        client.task_polls_max = round(client.task_polls_max * self.config.time_scale(self.seed))

    def _on_callback_error(self, _loop: object, context: dict[str, Any]) -> None:
        # An exception in a callback, which includes the checks, is a bug. Exceptions in tasks are
        # handled by the tasks' owners.
        if not self.loop.is_over and "exception" in context and "task" not in context:
            self.cluster.internal_errors.append(f"{context['message']}: {context['exception']!r}")

    def create_cluster(self) -> Cluster:
        """Return a new cluster with the size and lease times of this seed."""
        masters = self.config.masters_of(self.seed)
        times = INSTALLED_TIMES if self.config.has_installed_times(self.seed) else COMPRESSED_TIMES
        cluster = Cluster(
            self.loop, self.seed, hosts=self.config.hosts, masters=masters, lease_times=times
        )
        is_installed = self.config.is_installed(self.seed)
        cluster.heartbeats.is_available = (
            self.seed % 4 != 1 if is_installed else self.seed % 16 >= 12
        )
        if self.config.has_san(self.seed):
            cluster.add_lun(LUN_ID, has_reservations=self.config.has_reservations(self.seed))
        if self.config.has_pci_devices(self.seed):
            add_pci_devices(cluster)
        if self.config.moves_vms:
            use_local_vtpms(cluster)
        cluster.ceph.is_used = self.config.has_ceph_disks(self.seed)
        return cluster

    async def run(self, began: float) -> Outcome:
        """Run the seed, and return its outcome. `began` is the `perf_counter` at its start.

        The run ends at the first violation. An exception becomes a violation in the outcome instead
        of being raised.
        """
        consistency = ConsistencyResult()
        with self._report_crash_as_violation():
            await self._run_until_violation(self._run_phases())
            consistency = check_responses(self.checks)
        timeline = self.checks.observer.timeline
        timeline.end()
        return Outcome(
            seed=self.seed,
            faults=self.faults,
            violations=tuple(self.checks.violations),
            trace=self.checks.trace_lines(),
            digest=hashlib.sha256(b"".join(self.checks.data)).hexdigest(),
            events=self.checks.pool.sequence,
            simulated_s=self.loop.time() - self.began_at,
            recovered_s=self.recovered_s,
            real_s=time.perf_counter() - began,
            refusals=tuple(why for client in self.clients for why in client.refusals),
            acknowledged=len(self.checks.acknowledged),
            situations=dict(self.checks.observer.counts),
            consistency=consistency,
            timeline=timeline.without_clock(),
            replay=self.config.command(self.seed),
        )

    async def create_pool(self) -> None:
        """Start the pool, wait until its hosts are live, and enable HA if the seed requires it."""
        self.cluster.start_all()
        session = self.clients[0].session
        for host in self.cluster.hosts:
            await session.call("host.create", host.uuid, host.name)
        await wait_until_ready(self.checks)
        uses_ceph = self.config.has_ceph_guests(self.seed)
        if self.config.has_san(self.seed) or uses_ceph:
            await populate_san(self.clients, self.seed, uses_ceph=uses_ceph)
        if self.config.has_pci_devices(self.seed):
            await share_pci_devices(self.clients)
        if self.config.has_degraded_hosts(self.seed):
            delay = STORAGE_LOSS_DELAY.key, str(STORAGE_LOSS_DELAY_S)
            await session.call("pool.add_to_other_config", self.checks.pool.record.ref, *delay)
        if self.config.starts_protected(self.seed):
            await session.call("pool.enable_ha", [], self.operator.ha_configuration)

    async def _run_until_violation(self, phases: Any) -> None:
        """Run the coroutine `phases` and the periodic checks, until it ends or a check fails.

        `Violation` is not raised to the caller. An API call that fails in `phases` is recorded as a
        violation.
        """
        running = asyncio.ensure_future(phases)
        checking = asyncio.ensure_future(
            watch_checks(self.checks, self.cluster, self._report_progress)
        )
        try:
            await asyncio.wait({running, checking}, return_when=asyncio.FIRST_COMPLETED)
            for task in (running, checking):
                if task.done():
                    task.result()
        except Violation:
            pass
        except (Refused, ConnectionDropped, Unreachable) as error:
            self.checks.fail("the pool cannot be created", repr(error))
        finally:
            running.cancel()
            checking.cancel()

    @contextlib.contextmanager
    def _report_crash_as_violation(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - one seed must not abort the others
            text, first = "".join(traceback.format_exception(error)), error
            while isinstance(first, ExceptionGroup):
                first = first.exceptions[0]
            self.checks.fail("internal error", f"the simulation crashed: {first!r}\n{text}")

    def _report_progress(self) -> None:
        self.on_progress(min((self.loop.time() - self.began_at) / self.duration_s, 1.0))

    def _stop_if_violated(self) -> None:
        if self.checks.violations:
            raise Violation

    async def _run_phases(self) -> None:
        await self.create_pool()
        if self.config.restores_pool:
            await self._run_phases_with_backups()
        elif self.config.installs_vms:
            await self._run_phases_with_installations()
        elif self.config.moves_vms:
            await self._run_phases_with_moves()
        else:
            await self._run_faults()
        await self._check_new_vm_starts()
        await self.watcher.check()
        self.checks.check_masters(full=True)
        self._stop_if_violated()

    async def _run_phases_with_backups(self) -> None:
        """Run the faults while guests write and VMs are backed up, and then use every disk (I47)."""
        data_checks = StaleDataChecks(self.cluster, self.checks, self.replication_checks)
        names = ("backups", *(f"assistant{x}" for x in range(1, self.config.backup_workers)))
        backups, *_ = workers = [
            BackupClient(self.cluster, self.checks, data_checks, x) for x in names
        ]
        for worker in workers:
            worker.excluded = self.replication_checks
            self.disk_clients.append(worker)
            self._slow_down(worker)
        for client in self.clients:
            client.pause_s *= VM_PAUSE_FACTOR_WITH_RESTORE
        async with asyncio.TaskGroup() as group:
            writing = group.create_task(data_checks.run())
            choosing = group.create_task(self.operator.choose_images(data_checks.is_current))
            await backups.populate()
            for worker in workers:
                group.create_task(worker.use_disks(lasts=self.duration_s))
            await self._run_faults()
            await backups.use_every_disk()
            writing.cancel()
            choosing.cancel()

    async def _run_phases_with_installations(self) -> None:
        """Run the faults while VMs are installed and uninstalled, which other clients leave alone."""
        checks = self.installation_checks = InstallationChecks(self.checks)
        self._reserved = Either(self._reserved, checks)
        for client in self.clients:
            client.excluded = Either(client.excluded, checks)
        cleaner, *self.install_clients = (
            InstallClient(self.cluster, self.checks, f"installer{number}", checks)
            for number in range(INSTALL_CLIENTS + 1)
        )
        await cleaner.populate()
        async with asyncio.TaskGroup() as group:
            deleting = group.create_task(cleaner.delete_reported_disks())
            await self._run_faults()
            deleting.cancel()

    async def _run_phases_with_moves(self) -> None:
        """Run the faults while VMs with local disks move, which other clients leave alone."""
        checks = self.move_checks = MoveChecks(self.cluster, self.checks)
        self._reserved = Either(self._reserved, checks)
        for client in self.clients:
            client.excluded = Either(client.excluded, checks)
        for number in range(MOVE_CLIENTS):
            self.move_clients.append(
                MoveClient(self.cluster, self.checks, f"mover{number}", checks)
            )
            await self.move_clients[-1].populate()
        async with asyncio.TaskGroup() as group:
            polling = group.create_task(checks.run())
            await self._run_faults()
            polling.cancel()

    async def _run_faults(self) -> None:
        """Run the clients and the faults, and wait until the pool has recovered."""
        watching = asyncio.ensure_future(self.watcher.watch())
        until = self.operator.faults_end_at = self.loop.time() + self.duration_s
        self.checks.observer.timeline.mark(POOL, "faults begin")
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(run_schedule(self.cluster, self.faults, self._run_action))
                if self.config.has_degraded_hosts(self.seed):
                    group.create_task(self._check_restarts())
                clients = (*self.clients, *self.install_clients, *self.move_clients)
                client_tasks = [group.create_task(x.run(until=until)) for x in clients]
                recovered = group.create_task(self._wait_for_recovery(until, client_tasks))
                await recovered
        finally:
            watching.cancel()

    async def _check_restarts(self) -> None:
        """Check during the fault phase that no protected VM stays down beside a healthy host."""
        restart_checks, began_at = RestartChecks(self.cluster, self.checks), self.loop.time()
        others = [x for x in self.faults if not isinstance(x, TOLERATED_FAULTS)]
        # In an installed pool, a master and a nats-server fail with their host.
        cuts = {(x.at, x.lasts) for x in self.faults if isinstance(x, PowerCut)}
        others = [x for x in others if (x.at, x.lasts) not in cuts]
        while (now := self.loop.time() - began_at) < self.duration_s:
            is_disturbed = any(x.at <= now <= x.at + x.lasts + CHECK_INTERVAL_S for x in others)
            restart_checks.poll(is_disturbed=is_disturbed)
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def _run_action(self, action: Action) -> None:
        if isinstance(action, DiskUse):
            await self._use_disks(action)
        elif isinstance(action, CopyUse):
            self.replication_clients.append(
                ReplicationClient(self.cluster, self.checks, self.replication_checks)
            )
            self._extend_patience(self.replication_clients[-1])
            self.replication_clients[-1].moves_disks = self.config.moves_vms
            await self.replication_clients[-1].use_replication(lasts=action.lasts)
        elif isinstance(action, TriggeredFault):
            await run_triggered_fault(self.cluster, self.checks, action, expand=self._expand)
        elif isinstance(action, RewoundMaster):
            await run_rewound_master(self.cluster, self.checks, action)
            await self.operator.finish_restore(action)
        elif isinstance(action, PoolRestore):
            await run_pool_restore(self.cluster, self.checks, action)
            await self.operator.finish_restore(action)
        elif isinstance(action, SrRollback):
            await run_sr_rollback(self.cluster, self.checks, action)
        elif isinstance(action, HostRecovery):
            await self.operator.recover(action)
        elif isinstance(action, Protection):
            await self.operator.change_protection(action)
        elif isinstance(action, TimeoutChanges):
            await self.operator.change_timeout(action)
        else:
            await self.operator.maintain(action)

    def _expand(self, fault: Fault) -> list[Fault]:
        is_installed = self.config.is_installed(self.seed)
        return expand_to_machine(fault, self.seed) if is_installed else [fault]

    async def _use_disks(self, action: DiskUse) -> None:
        using = self.disk_clients[:1]
        if action.transfers:
            # Create this client only when needed, because even an idle client changes the random
            # numbers of all others.
            name, vms_max = f"transfers{len(self.disk_clients)}", self.config.vms
            using.append(TransferClient(self.cluster, self.checks, name, vms_max=vms_max))
            self.disk_clients += using[1:]
            self._slow_down(using[-1])
        async with asyncio.TaskGroup() as group:
            for client in using:
                client.excluded, client.uses_ceph = self._reserved, action.ceph
                group.create_task(client.use_disks(lasts=action.lasts, moves=action.moves))

    async def _wait_for_recovery(
        self, until: float, client_tasks: list[asyncio.Task[None]]
    ) -> None:
        """Wait for the fault phase to end at `until`, and then for the pool to recover (I5, I9).

        The pool must be free of problems for STABLE_PERIOD_S, and `recovered_s` is set to the time
        that it needed. After the recovery timeout, which each new merge within MERGES_TIMEOUT_S
        restarts, the remaining problems are violations, and `client_tasks` are cancelled.
        """
        await asyncio.sleep(until - self.loop.time())
        timeout_s = recovery_timeout_s(self.checks)
        retries_due = self.loop.time() + self._backoff_s()
        deadline = retries_due + timeout_s
        healthy_since, merging = None, self.disk_checks.merge_tasks()
        while True:
            # A VM's images are merged one after another, so each new merge restarts the timeout.
            is_overdue = self.loop.time() > retries_due + MERGES_TIMEOUT_S
            if (merges := self.disk_checks.merge_tasks()) - merging and not is_overdue:
                deadline = self.loop.time() + timeout_s
            merging = merges
            problems, now = self._recovery_problems(), self.loop.time()
            leftovers = self.installation_checks.problems() if self.installation_checks else []
            if problems or leftovers:
                healthy_since = None
            elif healthy_since is None:
                healthy_since = now
                self.recovered_s = now - until
            elif now - healthy_since >= STABLE_PERIOD_S:
                return
            if now > deadline:
                for text in problems:
                    self.checks.fail(
                        f"5, 9 The pool recovers within {timeout_s:.0f} s of the last fault", text
                    )
                for text in leftovers:
                    self.checks.fail(COMPLETE_OR_ABSENT, text)
                for task in client_tasks:
                    task.cancel()
                return
            await asyncio.sleep(0.5)

    def _recovery_problems(self) -> list[str]:
        problems = self.checks.recovery_problems() + self.disk_checks.recovery_problems()
        problems += self.replication_checks.recovery_problems()
        problems += self.move_checks.recovery_problems() if self.move_checks else []
        problems += self.ceph_checks.recovery_problems()
        problems += self.san_checks.recovery_problems() + _host_problems(self.checks.pool)
        # The pool considers a rebooting machine live until the HA timeout has expired.
        problems += [f"{x.name} is off" for x in self.cluster.machines if x.outage is not None]
        others = (*self.disk_clients, *self.replication_clients, *self.install_clients)
        clients = (*self.clients, *others, *self.move_clients)
        return problems + [f"client {x.name} has not finished" for x in clients if not x.is_done]

    def _backoff_s(self) -> float:
        """Return a bound for the backoff of plugs and merges that failed during a long fault."""
        if any(x.plug_failures > FAILURES_TOLERATED for x in self.checks.pool.pbds.values()):
            return self.duration_s
        retries = (x.merge_retry for x in self.checks.pool.vdis.values())
        has_failed = any(x is not None and x.failures > FAILURES_TOLERATED for x in retries)
        return self.duration_s if has_failed and self.config.has_degraded_hosts(self.seed) else 0.0

    async def _check_new_vm_starts(self) -> None:
        """Check that a new VM starts in the recovered pool."""
        client = self.clients[0]
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                # Use the minimum memory, because the clients' VMs may have left no more than that.
                vm = await client.create(**MINIMAL_MEMORY)
                await client.operate("VM.start", vm, False, False)
        except (Refused, ConnectionDropped, TimeoutError) as error:
            self.checks.fail("liveness", f"a new VM does not start: {error!r}")


def _host_problems(pool: Pool) -> list[str]:
    """Describe the conditions that have not ended, and the fencing that has not happened yet."""
    hosts = pool.hosts.values()
    return [
        *(f"{x.name_label} still has {y}" for x in hosts for y in x.reported_conditions),
        *(f"{x.name_label} is still being fenced" for x in hosts if x.is_fencing_requested),
    ]


def recovery_timeout_s(checks: Checks) -> float:
    """Return the time allowed for recovery, including the pool's longest grace period."""
    return RECOVERY_TIMEOUT_S + checks.fencing.longest_grace_period_s


async def wait_until_ready(checks: Checks) -> None:
    """Wait at least READY_DELAY_S, until all hosts of a new pool are live.

    Raises:
        Violation: READY_TIMEOUT_S has passed. The violation is also recorded in `checks`.
    """
    await asyncio.sleep(READY_DELAY_S)
    pool, deadline = (
        checks.pool,
        asyncio.get_running_loop().time() + READY_TIMEOUT_S - READY_DELAY_S,
    )
    while lost := [
        host.name_label for host in pool.hosts.values() if not pool.is_reachable(host.ref)
    ]:
        if asyncio.get_running_loop().time() > deadline:
            text = f"hosts are not live after {READY_TIMEOUT_S:.0f} s without faults: {lost}"
            checks.fail("liveness", text)
            raise Violation
        await asyncio.sleep(0.25)


@contextlib.contextmanager
def suppress_logging() -> Iterator[None]:
    """Suppress structlog output within the block, unless VMPOOL_SIM_LOG is set."""
    before = structlog.get_config()
    if not os.environ.get("VMPOOL_SIM_LOG"):
        structlog.configure(logger_factory=structlog.ReturnLoggerFactory(), processors=[_drop])
    try:
        yield
    finally:
        structlog.configure(**before)


@contextlib.contextmanager
def reduce_garbage_collection() -> Iterator[None]:
    """Make Python's garbage collector run less often within the block.

    A simulation retains most of its objects, and each collection would visit all of them.
    """
    before = gc.get_threshold()
    gc.set_threshold(200_000, 20, 100)
    try:
        yield
    finally:
        gc.set_threshold(*before)


def _drop(_logger: Any, _name: str, _event: Any) -> Any:
    raise structlog.DropEvent


def reported_internal_errors(pool: Pool) -> list[str]:
    """Return the text of each alert about an internal error that a process has survived."""
    return [
        alert.body for alert in pool.alerts.values() if alert.name == catalog.INTERNAL_ERROR.name
    ]


async def watch_checks(
    checks: Checks, cluster: Cluster, on_progress: Callable[[], None] = lambda: None
) -> None:
    """Run the periodic checks until one fails, calling `on_progress` regularly.

    This also updates the timeline, records the leader's log position, and reports internal errors
    as violations.

    Raises:
        Violation: a check has failed.
    """
    now = asyncio.get_running_loop().time
    checked_at = polled_at = 0.0
    is_healthy = False
    while True:
        if now() - checked_at >= CHECK_INTERVAL_S:
            checked_at = now()
            on_progress()
            checks.check_masters()
        if not is_healthy or now() - polled_at >= HEALTHY_POLL_INTERVAL_S:
            polled_at = now()
            is_healthy = checks.observer.poll(checks.pool)
            checks.contracts.poll()
        cluster.record_leader_position(checks.pool.master)
        for error in [*cluster.internal_errors, *reported_internal_errors(checks.pool)]:
            checks.fail("internal error", error)
        if checks.violations:
            raise Violation
        await asyncio.sleep(0.25)
