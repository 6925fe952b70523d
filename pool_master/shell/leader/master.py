"""The life cycle of a master: follow the event log, campaign, lead, and step down.

The pool needs exactly one master that writes to the event log, and a standby must take over quickly
with the complete state. Every master therefore runs this loop:

1. Load the pool state from the event log, and build its indexes.
2. Follow the log while campaigning for the leader key. A standby responds to API calls with the
   leader's address.
3. After winning the leader election, read the log to its end, and append the `MasterElected`
   record.
4. Run the leader's services. Those that act on the pool's state wait until the hosts have shown that
   the log is current (hosts/log_marks.py). A service that fails is restarted automatically.
5. Stop all services together when the leadership ends, and return to step 1. It ends when the
   leader key is lost, an append is rejected, or the master steps down. An internal error in the
   writer or the log replica also stops all services, and is fatal.

Safety:
- A new leader's first record is its election. From then on, the log rejects the appends of its
  predecessor, which expect an older position (I3).
- Terms never decrease, even if the leader key's revisions start again from 1.
- A deposed leader does not know whether its last append succeeded, so it rebuilds its state from
  the log (I4).

Liveness: a master that holds the leader key without granting leases blocks the whole pool. It
therefore renews the key only while its takeover makes progress, and stops renewing before it stops
its services. Neither step waits for the local disk.
"""

import asyncio
import contextlib
import gc
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import structlog

from pool_master.core.ha.bindings import are_bindings_current
from pool_master.core.leases.grace_period import configured_grace_s, longest_grace_s
from pool_master.core.leases.lease import LeaseTable, LeaseTimes
from pool_master.core.log import events as ev
from pool_master.core.log.events import Actor, ActorKind
from pool_master.core.log.restore_events import LogKeyCreated
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import TlsCertificate
from pool_master.core.vm.templates import create_default_templates
from pool_master.shell.api.caller import LeaderServices
from pool_master.shell.api.dispatch import Api
from pool_master.shell.audit.publisher import EventPublisher
from pool_master.shell.audit.queries import AuditLog
from pool_master.shell.election.leadership import Election, Leadership
from pool_master.shell.election.registry import MasterRegistry
from pool_master.shell.election.transfer import LeadershipTransfer
from pool_master.shell.hosts.console_logs import sweep_console_logs
from pool_master.shell.hosts.fencing import NO_FENCING, Fencing
from pool_master.shell.hosts.link import HostLink
from pool_master.shell.hosts.log_marks import LogMarks
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.hosts.unknown_domains import UnknownDomains
from pool_master.shell.leader.alert_settings import AlertSettings
from pool_master.shell.leader.archiving import announce_archive, truncate_log
from pool_master.shell.leader.backups import run_backup_schedules
from pool_master.shell.leader.certificate import record_certificate, report_expiry
from pool_master.shell.leader.clock_monitor import ClockMonitor
from pool_master.shell.leader.credentials import PoolSecrets
from pool_master.shell.leader.floods import report_floods
from pool_master.shell.leader.frame_filter import FrameFilterSync
from pool_master.shell.leader.guest_alerts import check_addresses, check_filesystems
from pool_master.shell.leader.log_check import report_foreign_records, report_log_damage
from pool_master.shell.leader.loop_lag import LoopLag
from pool_master.shell.leader.notifier import Notifier
from pool_master.shell.leader.outgoing import OutgoingVms, SendRequest, send_to_masters
from pool_master.shell.leader.publishing import PublisherMonitor
from pool_master.shell.leader.readiness import probe_readiness
from pool_master.shell.leader.reconcile_loop import ReconcileLoop, warm_cache
from pool_master.shell.leader.replica_transfers import ReplicaTransfers
from pool_master.shell.leader.stalled_jobs import StalledJobs
from pool_master.shell.leader.standbys import report_masters, unregister_removed_masters
from pool_master.shell.leader.task_expiry import expire_tasks
from pool_master.shell.leader.vtpm_transfers import VtpmTransfers
from pool_master.shell.log.archived_records import LogWithArchive, serve_old_records
from pool_master.shell.log.changes import ChangeNotifier
from pool_master.shell.log.follower import Follower
from pool_master.shell.log.replica import LogReplica
from pool_master.shell.log.stream import EventLog, LogConflict, LogUnavailable
from pool_master.shell.log.unconfirmed import UnconfirmedAppends
from pool_master.shell.log.writer import Commit, Deposed, Proposal, Writer
from pool_master.shell.process.metrics import Metrics
from pool_master.shell.process.sources import REAL_SOURCES, Sources
from shared.messaging.bus import Bus
from shared.messaging.topics import Topics
from shared.process.background import in_background, shield
from shared.process.backoff import Backoff
from shared.process.event_loop import loop_time
from shared.process.internal_errors import InternalErrorHandler
from shared.process.periodic_jobs import PeriodicJobs
from shared.protocol.certificate import HostCa
from shared.xenapi.errors import XenApiError
from shared.xenapi.jobs import WorkerHeartbeat
from shared.xenapi.refs import PoolRef, derive, derive_ref

log = structlog.get_logger(__name__)

# The interval at which a standby reads the log. It doubles while there are no new records.
FOLLOW_INTERVAL_S_MIN: Final = 0.2
FOLLOW_INTERVAL_S_MAX: Final = 1.0
# A standby updates its cache at this interval, which limits the work of its first round as leader.
WARM_INTERVAL_S: Final = 60.0
LOAD_RETRY_DELAY_S: Final = 1.0
# A master that has won the election steps down if its takeover makes no progress for this long.
TAKEOVER_STALL_TIMEOUT_S: Final = 20.0
TAKEOVER_POLL_INTERVAL_S: Final = 1.0


async def _assume_complete_log() -> bool:
    return True


@dataclass(frozen=True, slots=True, kw_only=True)
class MasterParts:
    """The components of a master. The simulator substitutes its own port implementations.

    `address` is the API address to which standby masters redirect clients, and `url` the API's URL.
    """

    name: str
    address: str
    url: str
    pool_name: str
    bus: Bus
    topics: Topics
    event_log: EventLog
    replica: LogReplica
    audit: AuditLog
    leadership: Leadership
    master_registry: MasterRegistry
    lease_times: LeaseTimes
    api: Api
    wall_clock_us: Callable[[], int]
    metrics: Metrics
    certificate: Callable[[], TlsCertificate | None] = lambda: None
    fencing: Fencing = NO_FENCING
    alerts: AlertSettings = field(default_factory=AlertSettings)
    secrets: PoolSecrets = field(default_factory=PoolSecrets)
    # Saves a savepoint in another process. If it is None, the follower saves savepoints itself.
    savepoints: Callable[[], Awaitable[None]] | None = None
    on_leading: Callable[[], None] = lambda: None
    # The master measures its loop's lag and collects garbage. Simulations would be slowed down.
    has_own_process: bool = False
    # Additional services that run only while this master leads.
    leader_tasks: tuple[Callable[[], Awaitable[None]], ...] = ()
    # Additional periodic jobs that run only while this master leads.
    leader_jobs: tuple[Callable[[], Awaitable[float | None]], ...] = ()
    # `ShellCalls.worker_heartbeats`; None in simulations, which run no queued jobs.
    worker_heartbeats: dict[str, WorkerHeartbeat] | None = None
    host_ca: Callable[[], HostCa] = HostCa
    # The UUIDs of the hosts that have exceeded the rate limit, until an alert is raised for them.
    flooding: set[str] = field(default_factory=set)
    sources: Sources = REAL_SOURCES
    # Sends the requests of a migration to another pool.
    send_to_pool: SendRequest = send_to_masters
    # `restore_guard.wait_for_complete_log`, in deployments whose log can be lost and restored.
    wait_for_complete_log: Callable[[], Awaitable[bool]] = _assume_complete_log


class Master:
    """A master that alternates between following and leading until it is stopped."""

    def __init__(self, parts: MasterParts) -> None:
        self._parts = parts
        self._log = LogWithArchive(parts.event_log, parts.bus, parts.topics)
        self._follower = Follower(self._log, parts.replica, parts.savepoints)
        self._is_stopping = asyncio.Event()
        self._is_stepping_down = asyncio.Event()
        self._is_serving = False
        self._transfer_target = ""
        self._election: Election | None = None
        self._unconfirmed = UnconfirmedAppends(self._log)
        self.jobs = PeriodicJobs()
        parts.master_registry.wall_clock_us = parts.wall_clock_us
        parts.api.leader.address = self._leader_address
        parts.api.master_addresses = parts.alerts.masters = parts.master_registry.addresses
        parts.api.leader.followed_pool = lambda: self._follower.pool
        proxy = parts.secrets.proxy
        proxy.pool, proxy.masters = parts.api.leader.followed_pool, parts.master_registry.addresses
        parts.api.proxy = parts.alerts.proxy = proxy.current
        parts.leadership.configured_grace_s = lambda: configured_grace_s(
            self._follower.pool, parts.lease_times, now_us=parts.wall_clock_us()
        )
        parts.leadership.longest_grace_s = lambda: longest_grace_s(
            self._follower.pool, parts.lease_times
        )

    def _leader_address(self) -> str:
        """Return the address of the leader if that is another master, and otherwise ""."""
        leader = self._parts.leadership.leader
        is_other = leader is not None and not leader.released and leader.master != self._parts.name
        return leader.address if leader is not None and is_other else ""

    def stop(self) -> None:
        """Step down, and make `run` return."""
        self._is_stopping.set()

    def step_down(self, transfer_target: str) -> None:
        """Request that this master steps down and becomes a standby. Does not wait for that.

        `transfer_target` is the name of the intended successor, "" for any master, or
        ANY_OTHER_MASTER.
        """
        self._transfer_target = transfer_target
        self._is_stepping_down.set()

    async def run(self) -> None:
        """Follow and lead until `stop` is called, and then leave the master registry.

        Raises:
            HistoryBroken: the event log is damaged. No master may lead until an operator repairs
                it.
        """
        await self._load()
        parts = self._parts
        async with in_background(
            parts.master_registry.run,
            parts.leadership.witnesses.serve,
            self._unconfirmed.resolve,
            partial(serve_old_records, parts.bus, parts.topics, parts.replica),
            self.jobs.runner(announce_archive, parts.replica, parts.master_registry),
        ):
            await self._run_terms()
        await self._parts.master_registry.leave()

    async def _run_terms(self) -> None:
        """Campaign and lead repeatedly, reloading the state after each term, until stopped."""
        while not self._is_stopping.is_set():
            try:
                await self._campaign_and_lead()
                is_stale = self._is_stepping_down.is_set()
            except* (Deposed, LogConflict, LogUnavailable) as group:
                log.warning("master.deposed", why=str(group.exceptions[0]))
                is_stale = not self._is_stopping.is_set()
            # The exception refers to the old state, so the reload must not be in its handler.
            if is_stale:
                await self._reload()

    async def _load(self) -> None:
        """Load the state from the log, retrying indefinitely; return early if stopped."""
        await _run_until_first_ends(self._load_with_retries(), self._is_stopping.wait())

    async def _load_with_retries(self) -> None:
        """Load the state, retrying while the event log is unavailable, lost or being restored.

        A master with a synced log replica first registers in the master registry, so that a leader
        no longer assumes that it is alone.
        """
        if self._parts.replica.is_synced:
            await self._parts.master_registry.register()
        while True:
            try:
                with self._parts.metrics.replays.time():
                    await self._follower.load()
                await warm_cache(self._follower.pool)
            except LogUnavailable as error:
                log.warning("master.log_unavailable", why=str(error))
                await asyncio.sleep(LOAD_RETRY_DELAY_S)
            else:
                # The log may have been lost since this master started. A leader would then begin a
                # second history.
                if await self._parts.wait_for_complete_log():
                    return

    async def _reload(self) -> None:
        """Rebuild the state from the log, which alone shows whether the last append succeeded."""
        await self._follower.flush_batch()
        parts = self._parts
        self._follower = Follower(self._log, parts.replica, parts.savepoints)
        self._collect_garbage()
        await self._load()
        self._collect_garbage()  # API calls may still have been using the old state.

    def _collect_garbage(self) -> None:
        """Free the state of an earlier term, which is part of frozen reference cycles."""
        if self._parts.has_own_process:
            gc.unfreeze()
            gc.collect()

    async def _campaign_and_lead(self) -> None:
        """Campaign, lead for one term, and release the leader key if it is still held."""
        self._transfer_target = ""
        self._is_stepping_down.clear()
        self._is_serving = False
        won = await self._campaign()
        if not won:
            return
        assert self._election is not None
        try:
            # The key is renewed from now on: reading the rest of the log may take several seconds.
            async with _run_as_tasks(self._renew_key()) as (renewing,):
                await _run_until_first_ends(self._catch_up(), shield(renewing))
                await self._lead(self._election, renewing)
            await self._follower.end_term()
        finally:
            self._parts.metrics.is_leader.set(0)
            self._parts.api.depose()
            if self._parts.leadership.has_authority():
                await self._parts.leadership.release(self._successor())

    def _successor(self) -> str:
        """Return the transfer target: a master's name, "" for any, or ANY_OTHER_MASTER.

        A master that was deposed names itself if its replica is synced. If the log's only server
        has lost its last records, only this master may still have them.
        """
        is_deposed = not (self._is_stopping.is_set() or self._is_stepping_down.is_set())
        is_needed = is_deposed and self._parts.replica.is_synced
        return self._parts.name if is_needed else self._transfer_target

    async def _campaign(self) -> bool:
        """Follow the log until this master wins the leader key; return False if stopped first."""
        async with _run_as_tasks(self._follow(), self._follower.maintain_replica()) as background:
            campaign = asyncio.create_task(self._parts.leadership.campaign())
            stop = asyncio.create_task(self._is_stopping.wait())
            try:
                await asyncio.wait(
                    {campaign, stop, *background}, return_when=asyncio.FIRST_COMPLETED
                )
                for task in background:
                    if task.done():
                        task.result()
                if not campaign.done():
                    return False
                self._election = campaign.result()
            finally:
                campaign.cancel()
                stop.cancel()
        return True

    async def _follow(self) -> None:
        """Apply new log records until cancelled, polling less often while there are none."""
        backoff = Backoff(initial_s=FOLLOW_INTERVAL_S_MIN, max_s=FOLLOW_INTERVAL_S_MAX)
        warmed_at = loop_time()
        while True:
            try:
                applied = await self._follower.catch_up()
                backoff.update(succeeded=bool(applied))
            except LogUnavailable as error:
                log.warning("master.log_unavailable", why=str(error))
            if loop_time() - warmed_at >= WARM_INTERVAL_S:
                await warm_cache(self._follower.pool)
                warmed_at = loop_time()
            await asyncio.sleep(backoff.delay_s)

    async def _renew_key(self) -> None:
        """Renew the leader key until it is lost.

        Raises:
            Deposed: the takeover has stalled.
        """
        await _run_until_first_ends(self._parts.leadership.maintain(), self._watch_takeover())

    async def _watch_takeover(self) -> None:
        """Raise `Deposed` if the takeover stalls; otherwise run until cancelled."""
        progress, progressed_at = self._follower.progress, loop_time()
        while not self._is_serving:
            if self._follower.progress != progress:
                progress, progressed_at = self._follower.progress, loop_time()
            if loop_time() - progressed_at >= TAKEOVER_STALL_TIMEOUT_S:
                # Logged here because the exception is handled only when a stalled write has ended.
                log.error("master.takeover_stalled", position=self._follower.tail.position)
                raise Deposed("the log or the local disk did not respond during the takeover")
            await asyncio.sleep(TAKEOVER_POLL_INTERVAL_S)
        await asyncio.Event().wait()

    async def _catch_up(self) -> None:
        """Read the log to its end after winning the election, and flush a synced log replica.

        Raises:
            LogUnavailable: the log store does not respond.
        """
        await self._follower.catch_up()
        if self._parts.replica.is_synced:
            # Make the records durable before acting on them. A sole leader may have failed before
            # it could do so.
            await self._follower.flush_all()

    async def _lead(self, election: Election, renewing: asyncio.Task[object]) -> None:
        """Lead until this master stops, steps down or fails, or `renewing` loses the key.

        Appends the election record, and then runs the leader's services. The term is raised above
        the log's last term if necessary. `renewing` is cancelled at the end.

        Raises:
            Deposed: the leadership was lost before the election was logged. Errors of the writer
                and the log replica are propagated too.
        """
        parts, follower = self._parts, self._follower
        if renewing.done():
            renewing.result()
            raise Deposed("the leader key was lost while the log was being read")
        # If the key's bucket was lost and created again, its revisions restart at 1, but terms must
        # never decrease.
        term = max(election.term, follower.tail.term + 1, follower.pool.restore_term)
        election = replace(election, term=term)
        writer = self._writer(election)
        changes = ChangeNotifier()
        writer.listeners += changes.on_commit, self._step_down_if_rewound
        async with _run_as_tasks(
            writer.run(),
            follower.maintain_replica(),
            renewing,
            self._wait_for_stop_request(),
        ) as essential_tasks:
            link = await self._begin_term(writer, election, essential_tasks)
            clocks = ClockMonitor(
                writer,
                parts.wall_clock_us,
                host_readings=link.clock_readings,
                master_readings=parts.master_registry.clock_readings,
            )
            masters = self._leadership_transfer().masters
            notifier = Notifier(writer, changes, parts.alerts, parts.wall_clock_us, masters=masters)
            publisher = EventPublisher(parts.bus, parts.topics, parts.audit, writer)
            async with in_background(
                link.run,
                publisher.run,
                link.marks.when_trusted(ReconcileLoop(writer).run),
                self.jobs.runner(clocks.compare),
                self.jobs.runner(PublisherMonitor(writer, publisher).report),
                *map(link.marks.when_trusted, self._periodic_jobs(writer, changes, notifier)),
                *parts.leader_tasks,
                internal_errors=writer.internal_errors,
            ):
                try:
                    parts.audit.feed.internal_errors = writer.internal_errors
                    await self._serve(
                        self._leader_services(writer, changes, link, notifier), essential_tasks
                    )
                finally:
                    parts.audit.feed.internal_errors = InternalErrorHandler()
                    # Stopping the services can hang on a stalled disk, while no leases are granted.
                    renewing.cancel()

    def _step_down_if_rewound(self, commit: Commit) -> None:
        """Begin a new term if the log has turned out to be rewound, because hosts know later ones."""
        if self._follower.pool.awaits_new_term:
            log.error("master.log_rewound", position=commit.position)
            self.step_down(self._parts.name)

    async def _serve(self, services: LeaderServices, tasks: list[asyncio.Task[object]]) -> None:
        """Serve API calls as the leader until one of `tasks` ends, and raise its error, if any.

        Calls `on_leading` once the API is being served.
        """
        parts, writer = self._parts, services.writer
        parts.api.start_leading(services)
        self._is_serving = True
        parts.metrics.is_leader.set(1)
        parts.on_leading()
        log.info("master.leads", term=writer.term, position=writer.tail.position)
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        parts.api.depose()
        # The writer is checked first: when its append is refused, the other tasks fail as a
        # consequence.
        for task in tasks:
            if task in done:
                task.result()

    def _writer(self, election: Election) -> Writer:
        parts, follower = self._parts, self._follower
        return Writer(
            self._log,
            follower.pool,
            follower.tail,
            term=election.term,
            wall_clock_us=parts.wall_clock_us,
            has_authority=parts.leadership.has_authority,
            is_current=parts.leadership.is_unchallenged,
            on_unconfirmed=self._unconfirmed.add,
            on_commit=follower.on_commit,
            write_ahead=parts.replica.write_ahead if parts.replica.is_synced else None,
            is_alone=parts.master_registry.is_alone,
            metrics=parts.metrics,
            applied_at=follower.applied_at,
        )

    def _host_link(self, writer: Writer, election: Election, *, had_key: bool) -> HostLink:
        parts, leases = self._parts, self._leases(election)
        marks = LogMarks(writer, parts.lease_times, history=self._follower, has_predecessor=had_key)
        link = HostLink(
            parts.bus,
            parts.topics,
            writer,
            leases,
            marks=marks,
            may_grant=parts.leadership.may_grant,
            grant_grace=parts.leadership.grant_grace,
            configured_grace_s=parts.leadership.configured_grace_s,
            last_contact_at=parts.leadership.last_contact_at,
            metrics=parts.metrics,
            fencing=parts.fencing,
            add_password=parts.secrets.storage.add_to,
        )
        # If two hosts have made contact, at least one is not on this master's machine.
        parts.leadership.last_host_contact_at = lambda: leases.other_requested_at
        return link

    def _periodic_jobs(
        self, writer: Writer, changes: ChangeNotifier, notifier: Notifier
    ) -> list[Callable[[], Awaitable[None]]]:
        """Return the leader's periodic jobs and background services; each runs until cancelled.

        Also clears the set of flooding hosts, which the previous leader has reported.
        """
        parts = self._parts
        hosts = HostQueries(parts.bus, parts.topics)
        jobs = self.jobs
        parts.flooding.clear()  # The previous leader has reported these.
        lag, heartbeats = LoopLag(writer, parts.metrics), parts.worker_heartbeats
        stalled = None if heartbeats is None else StalledJobs(parts.name, heartbeats)
        return [
            *([jobs.runner(stalled.report, writer)] if stalled else ()),
            *((lag.measure, jobs.runner(lag.report)) if parts.has_own_process else ()),
            jobs.runner(expire_tasks, writer),
            jobs.runner(parts.secrets.storage.delete_unused, writer),
            jobs.runner(run_backup_schedules, writer),
            jobs.runner(probe_readiness, writer, hosts),
            jobs.runner(sweep_console_logs, writer, hosts),
            jobs.runner(check_filesystems, writer, hosts),
            jobs.runner(check_addresses, writer),
            jobs.runner(record_certificate, writer, parts.certificate),
            jobs.runner(report_expiry, writer, parts.host_ca, parts.master_registry),
            jobs.runner(report_foreign_records, parts.event_log, writer, self._follower.foreign),
            jobs.runner(report_log_damage, writer, parts.master_registry, {}),
            jobs.runner(report_floods, writer, parts.flooding),
            jobs.runner(report_masters, writer, self._leadership_transfer().masters, {}),
            jobs.runner(unregister_removed_masters, writer, parts.master_registry, {}),
            jobs.runner(truncate_log, writer, parts.bus, parts.topics, parts.master_registry),
            jobs.runner(FrameFilterSync(writer, hosts, parts.master_registry).poll),
            *map(jobs.runner, parts.leader_jobs),
            OutgoingVms(
                writer,
                changes,
                hosts,
                parts.host_ca,
                masters=parts.master_registry.addresses,
                send=parts.send_to_pool,
            ).run,
            ReplicaTransfers(writer, changes, parts.bus, parts.topics).run,
            VtpmTransfers(writer, hosts).run,
            notifier.run,
        ]

    def _leases(self, election: Election) -> LeaseTable:
        now = asyncio.get_running_loop().time()
        return LeaseTable(
            self._parts.lease_times,
            since=now,
            predecessor=election.predecessor,
        )

    async def _wait_for_stop_request(self) -> None:
        """Wait until this master is requested to stop or to step down.

        The pending counts of logins and denials are then written, while the writer still runs.
        """
        await _run_until_first_ends(self._is_stopping.wait(), self._is_stepping_down.wait())
        await self._parts.api.sessions.audit_counts.flush()

    def _leader_services(
        self, writer: Writer, changes: ChangeNotifier, link: HostLink, notifier: Notifier
    ) -> LeaderServices:
        is_current = self._parts.leadership.is_unchallenged
        return LeaderServices(
            writer,
            changes,
            self._leadership_transfer(),
            link.failure_detector,
            link.rejected_hosts,
            link.heartbeats,
            UnknownDomains(self._parts.bus, self._parts.topics),
            notifier,
            self._parts.secrets.backups,
            self._parts.secrets.sites,
            self._parts.secrets.storage,
            lambda: are_bindings_current(writer.pool) and link.are_hosts_informed(),
            is_current,
            link.marks.wait_until_trusted,
        )

    def _leadership_transfer(self) -> LeadershipTransfer:
        parts = self._parts
        return LeadershipTransfer(
            parts.master_registry,
            lambda: parts.leadership.leader,
            self.step_down,
            bus=parts.bus,
            topics=parts.topics,
            grace_s=parts.leadership.grace_s,
            transfers=lambda: [*parts.api.transfers.values()],
        )

    async def _begin_term(
        self, writer: Writer, election: Election, essential_tasks: list[asyncio.Task[object]]
    ) -> HostLink:
        """Append the election record, and return this term's link to the hosts.

        The log then rejects the previous leader's appends.

        Raises:
            Deposed: the append failed, or one of `essential_tasks` ended first. If that task
                failed, its own exception is raised instead.
        """
        had_key = bool(writer.pool.pools and writer.pool.record.log_key)
        elected = asyncio.ensure_future(
            writer.submit(
                Proposal(
                    lambda pool: self._election_events(pool, election),
                    Actor(ActorKind.MASTER, self._parts.name),
                    f"election/{election.term}",
                    "election",
                )
            )
        )
        await asyncio.wait({elected, *essential_tasks}, return_when=asyncio.FIRST_COMPLETED)
        for task in essential_tasks:
            if task.done():
                elected.cancel()
                task.result()
                # It is unknown whether the election was logged.
                raise Deposed("the leadership ended before the election was logged")
        try:
            await elected
        except XenApiError as error:
            raise Deposed(str(error)) from error
        return self._host_link(writer, election, had_key=had_key)

    def _election_events(self, pool: Pool, election: Election) -> list[ev.Event]:
        """Return the first events of a term, which create the pool and its key if necessary."""
        elected = ev.MasterElected(
            term=election.term,
            master=self._parts.name,
            address=self._parts.address,
            url=self._parts.url,
            certificate=self._parts.certificate(),
            is_takeover=election.is_takeover,
        )
        if pool.pools and pool.record.log_key:
            return [elected]
        # It is never stored, so the pool's public IDs do not reveal the key.
        pool_id = self._parts.sources.new_id()
        key = derive(pool_id, "log key")
        if pool.pools:
            return [elected, LogKeyCreated(pool=pool.record.ref, credential=key)]
        created = ev.PoolCreated(
            pool=PoolRef(derive_ref(pool_id, "pool")),
            uuid=derive(pool_id, "pool"),
            name_label=self._parts.pool_name,
        )
        templates = create_default_templates(created.uuid)
        return [created, elected, *templates, LogKeyCreated(pool=created.pool, credential=key)]


async def _run_until_first_ends(*awaitables: Awaitable[object]) -> None:
    """Run the awaitables until one ends, cancel the others, and raise its error, if any."""
    async with _run_as_tasks(*awaitables) as tasks:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            if task.done():
                task.result()


@contextlib.asynccontextmanager
async def _run_as_tasks(*awaitables: object) -> AsyncIterator[list[asyncio.Task[object]]]:
    """Run the awaitables as tasks for the duration of the block, and then cancel them.

    The block must watch the tasks for failures, because they are ignored on exit.
    """
    tasks = [asyncio.ensure_future(coroutine) for coroutine in awaitables]  # type: ignore[call-overload]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
