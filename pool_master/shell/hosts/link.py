"""The leader's connection to the hosts: receives their reports and grants their leases.

Problem: a report must not be lost when the leader changes. A lease must not be granted to a host
whose VMs may restart elsewhere, or to a clone of a host, because that would cause split brain.

Mechanism: a host resends its reports until a leader acknowledges them, and requests a lease with
every heartbeat. commands.py sends commands to the hosts, and failure_detector.py decides which
hosts have failed.

Safety:
- A report is acknowledged only after its events are in the event log (I21). Duplicates have no
  effect (I6).
- Leases are granted only while this leader has the authority, and never to a host that is being
  declared dead (I12).
- Only one boot of one machine acts as a host at a time. A new boot, or the loss of the watchdog, is
  recorded in the event log before the host gets a lease.
- A leader whose log was rewound grants no lease to a host that is ahead of it (log_marks.py).
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

import structlog
from msgspec.structs import replace

from pool_master.core.ha.bindings import has_bound_guests
from pool_master.core.ha.isolated_leader import is_failover_futile
from pool_master.core.hosts.cloned_host import clone_alert
from pool_master.core.hosts.conditions import dependencies_of
from pool_master.core.leases.first_lease import decide_admission, is_full_member, may_be_full_member
from pool_master.core.leases.lease import LeaseTable
from pool_master.core.leases.machine_identity import decide_boot_accepted, identity_refusal
from pool_master.core.log import events as ev
from pool_master.core.log.events import Actor, ActorKind
from pool_master.core.migration.hand_over import incoming_permits
from pool_master.core.reconciler.inventory import decide_watchdog_seen
from pool_master.core.reconciler.reports import UnknownHost, decide_report
from pool_master.core.reconciler.restored import suspended_vms
from pool_master.core.rules.access.host_keys import has_revoked_keys
from pool_master.core.rules.internal_errors import operation_label
from pool_master.core.state.host import Host
from pool_master.core.state.pool import HostOperationRecord, Pool
from pool_master.shell.hosts.commands import AddPassword, CommandSender
from pool_master.shell.hosts.condition_recorder import ConditionRecorder
from pool_master.shell.hosts.failure_detector import FailureDetector
from pool_master.shell.hosts.fencing import NO_FENCING, Fencing
from pool_master.shell.hosts.generation_requests import GenerationRequests
from pool_master.shell.hosts.heartbeat_monitor import HeartbeatMonitor
from pool_master.shell.hosts.log_marks import LogMarks
from pool_master.shell.hosts.network_policies import NetworkPolicies
from pool_master.shell.hosts.peer_directory import PeerDirectory
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.hosts.rejected_hosts import RejectedHosts
from pool_master.shell.hosts.sr_requests import SrRequests
from pool_master.shell.hosts.unbound_lists import UnboundLists
from pool_master.shell.log.writer import Commit, Proposal, Writer
from pool_master.shell.process.metrics import Metrics
from shared.messaging.bus import Bus, serve_until_cancelled
from shared.messaging.topics import Topics, host_of
from shared.process.background import shield
from shared.process.event_loop import loop_time
from shared.protocol.codec import DecodeError, decode, encode, tag_of
from shared.protocol.fencing_exemptions import UnboundGuests
from shared.protocol.fields import struct_from
from shared.protocol.guest_networks import AdoptConnections, PolicyRequest
from shared.protocol.machine import MachineIdentity
from shared.protocol.messages import (
    FORGOTTEN,
    OLD_JOURNAL,
    OTHER_MACHINE,
    REPORT_ONLY,
    REPORTS_PER_MESSAGE_MAX,
    CommandFailed,
    CommandSucceeded,
    HostInventory,
    HostReport,
    IncomingVmPermit,
    LeaseGranted,
    LeaseRefused,
    LeaseReply,
    LeaseRequest,
    ReportBatch,
    ReportBody,
)
from shared.protocol.sr_generations import GenerationRequest
from shared.protocol.version import PROTOCOL_VERSION
from shared.settings.ha_timeout import PLANNED_RESTART_S
from shared.xenapi.errors import InternalError, XenApiError
from shared.xenapi.host_status import RejectionReason
from shared.xenapi.refs import TaskRef

log = structlog.get_logger(__name__)

ACKNOWLEDGEMENT: Final = b""
# Per host. An attacker with a host's key can claim any number of addresses.
CLONE_ALERTS_MAX: Final = 3


class HostLink:
    """Exchanges commands, reports and leases with all hosts during one leader's term.

    Args:
        bus: the message bus.
        topics: the pool's topics.
        writer: the leader's writer.
        leases: the leases that this leader has granted.
        marks: tells whether the hosts are ahead of this leader's log.
        may_grant: returns whether this leader currently has the authority to grant leases.
        grant_grace: takes the desired grace period of a lease, and records and returns the one that
            may be granted.
        configured_grace_s: returns the grace period that follows from the pool's HA settings.
        last_contact_at: returns when this leader last had contact with another machine.
        metrics: the master's metrics.
        fencing: the fence devices in this master's configuration.
        add_password: returns an action with the CHAP password of its SR.
    """

    def __init__(
        self,
        bus: Bus,
        topics: Topics,
        writer: Writer,
        leases: LeaseTable,
        *,
        marks: LogMarks,
        may_grant: Callable[[], bool],
        grant_grace: Callable[[float], float] = lambda _wanted_s: 0.0,
        configured_grace_s: Callable[[], float] = lambda: 0.0,
        last_contact_at: Callable[[], float] = loop_time,
        metrics: Metrics,
        fencing: Fencing = NO_FENCING,
        add_password: AddPassword | None = None,
    ) -> None:
        self._bus, self._topics = bus, topics
        self._writer = writer
        self._internal_errors = writer.internal_errors
        self._leases, self.marks = leases, marks
        self._may_grant, self._last_contact_at = may_grant, last_contact_at
        self._grant_grace, self._configured_grace_s = grant_grace, configured_grace_s
        # The grace period of each host's last lease.
        self._granted_grace_s: dict[str, float] = {}
        self._inventories: set[str] = set()
        self.failure_detector = FailureDetector(
            writer,
            leases,
            fencing,
            may_grant=may_grant,
            discard_inventory=self._inventories.discard,
        )
        self._metrics = metrics
        self._commands = CommandSender(
            bus, topics, writer, leases, metrics, marks=marks, add_password=add_password
        )
        # By host UUID: the machine whose lease request was accepted last, and the addresses of the
        # clones for which an alert was raised.
        self._machines: dict[str, MachineIdentity] = {}
        self._alerted_clones: dict[str, set[str]] = {}
        # The hosts whose reports are being processed.
        self._reporting: set[str] = set()
        self._peers = PeerDirectory(self._pool.hosts.values)
        self._peer_digests: dict[str, str] = {}
        self._cached_dead_hosts: dict[str, int] | None = None
        # By uuid: each host's wall clock, and the loop time of the lease request that carried it.
        self.clock_readings: dict[str, tuple[int, float]] = {}
        self.unbound = UnboundLists(writer)
        self._sr_requests, self._generations = SrRequests(writer), GenerationRequests(writer)
        self._conditions = ConditionRecorder(writer)
        self._policies = NetworkPolicies(writer, HostQueries(bus, topics))
        self.rejected_hosts = RejectedHosts()
        self.heartbeats = HeartbeatMonitor(writer, leases)
        writer.listeners.append(self._on_commit)

    @property
    def _pool(self) -> Pool:
        return self._writer.pool

    async def run(self) -> None:
        """Serve all hosts until cancelled."""
        async with asyncio.TaskGroup() as group:
            for topic, handler in (
                (self._topics.all_leases, self._handle_lease_request),
                (self._topics.all_reports, self._handle_reports),
            ):
                serving = serve_until_cancelled(
                    self._bus, topic, handler, failure_event="host_link.not_served"
                )
                group.create_task(serving)
            detector = self.failure_detector
            for loop in (
                self._commands.run,
                self.marks.await_hosts,
                self.marks.read_old_records,
                detector.watch,
                detector.power.run,
                self.heartbeats.run,
                self._generations.record_collected,
                self._policies.run,
            ):
                group.create_task(self._internal_errors.run_with_restarts(loop.__qualname__, loop))

    def _on_commit(self, commit: Commit) -> None:
        if any(name == "host" for touched in commit.touched for name, _ in touched):
            self._peers.invalidate()
            self._cached_dead_hosts = None

    # --- reports

    async def _handle_reports(self, topic: str, data: bytes) -> bytes | None:  # noqa: PLR0911 - one return per case
        """Process a batch of reports, and acknowledge it once its events are in the log (I21).

        An invalid batch is acknowledged and discarded. None means no response: the host's previous
        batch is still being processed, its boot has not been accepted yet, the log is rewound, or
        the writer has stopped. The host then resends the batch, to this leader or the next.
        """
        host = host_of(topic)
        batch = self._decode_reports(host, data)
        if not self._machine_of(host).is_same_boot(batch.boot_id):
            return None  # A new boot may report only after its lease request is accepted.
        if request := batch.generation_request or batch.policy_request or batch.connections:
            is_trusted = await self.marks.wait_until_trusted()
            return await self._answer(host, request) if is_trusted else None
        # A request for an SR does not wait for the host's reports, or for its other SRs.
        sender = host if batch.sr_request is None else f"{host}/{batch.sr_request.sr_uuid}"
        if sender in self._reporting:
            return None
        self._reporting.add(sender)
        try:
            if not await self.marks.wait_until_trusted():
                return None
            if batch.sr_request is not None:
                return await self._sr_requests.answer(host, batch.boot_id, batch.sr_request)
            reports = batch.reports
            await self._writer.wait_for_capacity(len(reports))
            # The reports are enqueued together, so that they are decided in the host's order.
            await self._await_reports(host, [self._enqueue_report(report) for report in reports])
        except XenApiError as error:  # the writer has stopped
            log.info("host_link.report_postponed", why=str(error))
            return None
        else:
            return ACKNOWLEDGEMENT
        finally:
            self._reporting.discard(sender)

    async def _answer(
        self, host: str, request: GenerationRequest | PolicyRequest | AdoptConnections
    ) -> bytes | None:
        match request:
            case GenerationRequest():
                return await self._generations.answer(host, request)
            case PolicyRequest():
                return await self._policies.answer(host, request)
            case AdoptConnections():
                return await self._policies.relay(host, request)

    def _decode_reports(self, sender: str, data: bytes) -> ReportBatch:
        """Decode a batch of reports; record an invalid one as rejected, and return it empty."""
        try:
            batch = decode(data, ReportBatch)
        except DecodeError as error:
            self._record_rejection(sender, RejectionReason.UNDECODABLE, why=str(error))
            return ReportBatch(reports=())
        if len(batch.reports) > REPORTS_PER_MESSAGE_MAX:
            self._record_rejection(
                sender, RejectionReason.TOO_MANY_REPORTS, why=str(len(batch.reports))
            )
            return ReportBatch(reports=())
        if any(report.host != sender for report in batch.reports):
            self._record_rejection(sender, RejectionReason.OTHER_HOST)
            return ReportBatch(reports=())
        return batch

    def _machine_of(self, host_uuid: str) -> MachineIdentity:
        """Return the machine that acts as this host: the last whose lease request was accepted.

        If this leader has accepted none, the result is the machine in the pool's state, or an empty
        identity for an unknown host.
        """
        host = self._pool.host_of_uuid(host_uuid)
        return self._machines.get(host_uuid, MachineIdentity() if host is None else host.machine)

    def _record_rejection(self, sender: str, reason: RejectionReason, *, why: str = "") -> None:
        """Record a rejected message in the metrics and the list of rejected hosts.

        `sender` is the claimed host UUID, `reason` a short code that is also the metric's label,
        and `why` optional details. Consecutive rejections for the same reason are logged only once.
        """
        self._metrics.host_reports_rejected.labels(reason.value).inc()
        if self.rejected_hosts.record(sender, reason, why):
            log.warning("host_link.refused", host=sender, reason=reason, why=why)

    def _enqueue_report(self, report: HostReport) -> asyncio.Future[list[ev.RecordedEvent]]:
        """Queue a report with the writer; the future yields its events once they are in the log.

        The report has no events if its host is unknown, or if it comes too early after a restore of
        the pool. Without a lease, it cannot mark the host as alive. A reported internal error
        raises an alert. A success whose processing causes an internal error is recorded as a
        failure of the command.
        """
        command_id = f"report/{report.host}/{report.journal}/{report.sequence}"

        def decide(pool: Pool, report: HostReport = report) -> list[ev.Event]:
            if self._is_too_early_after_restore(pool, report):
                return []
            context = self._writer.context(
                command_id, tag_of(report.body), Actor(ActorKind.HOST, report.host)
            )
            try:
                events = decide_report(pool, report, context)
            except UnknownHost:
                self._record_rejection(report.host, RejectionReason.UNKNOWN_HOST)
                return []
            if not self._leases.has_lease(report.host, asyncio.get_running_loop().time()):
                # The report may predate the host's failure, so it does not show that the host is
                # back. The host's next lease requests a new inventory.
                events = [x for x in events if not isinstance(x, ev.HostBecameLive)]
            elif isinstance(report.body, HostInventory):
                self._inventories.add(report.host)
            return events

        def fail(pool: Pool, why: InternalError) -> list[ev.Event]:
            self._internal_errors.report(
                f"{self._name_of(report.host)}: processing of a command result", why
            )
            return decide(pool, replace(report, body=_as_failure(report.body, why)))

        self._metrics.host_reports.inc()
        if isinstance(report.body, CommandSucceeded | CommandFailed):
            self._commands.record_duration(report.body.command_id)
        if isinstance(report.body, CommandFailed) and report.body.code == InternalError.code:
            with self._internal_errors.isolate("processing of a host's error report"):
                self._alert_internal_error(report.host, report.body)
        actor, cause = Actor(ActorKind.HOST, report.host), tag_of(report.body)
        proposal = Proposal(decide, actor, command_id, cause)
        if isinstance(report.body, CommandSucceeded):
            proposal.fallback = fail
        return self._writer.enqueue(proposal)

    def _alert_internal_error(self, host_uuid: str, failed: CommandFailed) -> None:
        """Create an alert for an internal error that a host reports for a command or its agent."""
        operation = self._pool.operations.get(TaskRef(failed.task))
        step, text = "its agent", [*failed.parameters]
        if isinstance(operation, HostOperationRecord):
            step = str(operation_label(self._pool, operation))
        elif len(failed.parameters) > 1:
            step, *text = failed.parameters
        self._internal_errors.report(f"{self._name_of(host_uuid)}: {step}", InternalError(*text))

    def _name_of(self, host_uuid: str) -> str:
        host = self._pool.host_of_uuid(host_uuid)
        return host_uuid if host is None else host.name_label

    def _is_too_early_after_restore(self, pool: Pool, report: HostReport) -> bool:
        """Return whether a pool that was restored from a backup must still ignore this report.

        Hosts that have joined after the backup may not have returned. They have certainly stopped
        their guests only when their last grace period is over, and the reporting host has held
        leases for so long that its promises to them have expired.
        """
        host = pool.host_of_uuid(report.host)
        if host is None or host.ref not in pool.unconfirmed_hosts:
            return False
        leases, now = self._leases, loop_time()
        is_early = pool.awaits_new_term or now < leases.predecessor.dead_at
        return is_early or not leases.is_steady(report.host, now)

    async def _await_reports(
        self, host: str, futures: list[asyncio.Future[list[ev.RecordedEvent]]]
    ) -> None:
        """Wait until all queued reports are decided.

        A report that causes an internal error is dropped, recorded as rejected, and raises an
        alert.
        """
        for future in futures:
            try:
                await shield(future)
            except InternalError as error:
                # A retry would fail in the same way, and block all later reports of this host. The
                # lost information is requested from the host again.
                self._record_rejection(host, RejectionReason.DEFECT, why=str(error))
                self._internal_errors.report(
                    f"{self._name_of(host)}: processing of a report", error
                )

    # --- leases

    def are_hosts_informed(self) -> bool:
        """Return whether the hosts have the current HA timeout and list of unbound guests.

        Unbound guests are exempt from self-fencing. For the timeout, only hosts with a valid lease
        from this leader count, and a longer timeout also suffices.
        """
        now, wanted_s = loop_time(), self._configured_grace_s()
        return self.unbound.are_confirmed() and all(
            grace_s >= wanted_s
            for host_uuid, grace_s in self._granted_grace_s.items()
            if self._leases.has_lease(host_uuid, now)
        )

    def _handle_lease_request(self, topic: str, data: bytes) -> bytes | None:
        """Return the encoded grant or refusal; None after an invalid request or internal error."""
        try:
            request = decode(data, LeaseRequest)
        except DecodeError as error:
            self._record_rejection(
                host_of(topic), RejectionReason.UNDECODABLE_LEASE_REQUEST, why=str(error)
            )
            return None
        if request.host != host_of(topic):
            self._record_rejection(host_of(topic), RejectionReason.OTHER_HOST)
            return None
        reply: LeaseReply | None = None
        with self._internal_errors.isolate(f"lease renewal of {self._name_of(request.host)}"):
            reply = self._decide_lease(request)
        if reply is None:
            return None
        outcome = "granted" if isinstance(reply, LeaseGranted) else "refused"
        self._metrics.lease_requests.labels(outcome).inc()
        return encode(replace(reply, protocol=PROTOCOL_VERSION))

    def _decide_lease(self, request: LeaseRequest) -> LeaseReply:
        """Grant or refuse a lease request, and record what the request reports about the host."""
        term, now = self._writer.term, asyncio.get_running_loop().time()
        if not self.marks.check(request):
            return LeaseRefused(term=term, reason="no_authority")
        host = self._pool.host_of_uuid(request.host)
        if host is None:
            self._record_rejection(request.host, RejectionReason.UNKNOWN_HOST)
            is_forgotten = request.host in self._pool.record.forgotten_hosts and self._may_grant()
            reason = FORGOTTEN if is_forgotten else "unknown_host"
            return LeaseRefused(term=term, reason=reason)
        if request.is_report_only:
            # Such a request must delay neither the host's power fencing nor its declared death.
            if not (reason := self._identity_refusal_reason(host, request, now)):
                self._conditions.record(host, request, now)
            return LeaseRefused(term=term, reason=reason or REPORT_ONLY)
        is_known_boot = host.machine.is_same_boot(request.machine.boot_id)
        self.failure_detector.power.record_request(request.host, is_known_boot=is_known_boot)
        if self._may_grant():
            self._leases.record_served_request(now, self._configured_grace_s())
        if reason := self._identity_refusal_reason(host, request, now):
            return LeaseRefused(term=term, reason=reason)
        self._machines[request.host] = request.machine
        self.clock_readings[request.host] = request.time_us, now
        reason = self._lease_refusal_reason(host, request, now)
        if reason := reason or ("awaits_peer" if self.marks.awaits_peer(request) else ""):
            return LeaseRefused(term=term, reason=reason)
        # The host gets its lease even if this fails.
        with self._internal_errors.isolate(f"recording of the conditions of {host.name_label}"):
            self._conditions.record(host, request, now)
        grant = self._grant(host, request, now)
        is_postponed = self._postpone_futile_failover(host, now)
        return replace(grant, is_failover_postponed=True) if is_postponed else grant

    def _grant(self, host: Host, request: LeaseRequest, now: float) -> LeaseGranted:
        """Record a new lease and return it, with the pool information that the host needs.

        Also queues the migrations that were waiting for this host's lease, and the host's pending
        commands if it had no lease before.
        """
        wanted_s = self._configured_grace_s()
        grace_s = self._grant_grace(max(wanted_s, PLANNED_RESTART_S if request.returns else 0.0))
        self._granted_grace_s[request.host] = grace_s
        is_new = not self._leases.has_lease(request.host, now)
        self._leases.grant(
            request.host, now, grace_s, request.promised_s, is_provisional=host.is_provisional
        )
        unbound: UnboundGuests | None = None
        arriving: tuple[IncomingVmPermit, ...] = ()
        dependencies = None
        # The host gets its lease even if this block fails, because it would otherwise have to
        # self-fence.
        with self._internal_errors.isolate(
            f"preparation of the lease response for {host.name_label}"
        ):
            # Guests become subject to self-fencing only together with the full HA timeout.
            unbound = self.unbound.list_for_lease(host, request, may_bind=grace_s >= wanted_s)
            if request.arriving:
                arriving = incoming_permits(self._pool, host.ref, request.arriving)
            if is_new:
                self._commands.resend(host.ref)
            self._commands.release_migrations(request.host)
            if request.wants_dependencies:
                dependencies = dependencies_of(self._pool, host.ref)
        times = self._leases.times
        keeps_peers = self._peers.is_current(request.addresses_known)
        is_returning = not self._pool.is_reachable(host.ref)
        return LeaseGranted(
            term=self._writer.term,
            lease_s=times.lease_s,
            fence_s=times.fence_s,
            peers={} if keeps_peers else self._peers.peer_addresses(request.host),
            keeps_peers=keeps_peers,
            wants_inventory=is_returning or request.host not in self._inventories,
            host_epoch=host.lost_count,
            extra_s=grace_s,
            arrivals=arriving,
            unbound=unbound,
            dependencies=dependencies,
            log_mark=self.marks.issue(host.uuid),
            # A leader that may have a successor cannot know that a dead host has not returned.
            dead_hosts=self._dead_hosts() if self._writer.is_current() else {},
            # A restored log may lack the record that the host was declared dead.
            may_thaw=not self._pool.is_lost(host.ref)
            and host.ref not in self._pool.unconfirmed_hosts,
            is_restored=host.ref in self._pool.unconfirmed_hosts,
            suspended_vms=suspended_vms(self._pool, host.ref),
        )

    def _postpone_futile_failover(self, host: Host, now: float) -> bool:
        """Postpone the failover if `host` is the only contact, and could restart no VM.

        Returns whether the failover is postponed. The other hosts' timeouts then start again.
        """
        leases, pool = self._leases, self._pool
        if now - max(self._last_contact_at(), leases.since) <= leases.times.lease_s:
            return False
        others = (each for each in pool.hosts.values() if each.ref != host.ref)
        silence_s = {each.ref: leases.silence_s(each.uuid, now) for each in others}
        with self._internal_errors.isolate("the check for an isolated leader"):
            if is_failover_futile(pool, host.ref, silence_s):
                leases.postponed_until = now + leases.times.dead_after_s(self._configured_grace_s())
                return True
        return False

    def _dead_hosts(self) -> dict[str, int]:
        """Return the host epoch of each host that is currently declared dead, by UUID."""
        if self._cached_dead_hosts is None:
            lost = (host for host in self._pool.hosts.values() if self._pool.is_lost(host.ref))
            self._cached_dead_hosts = {host.uuid: host.lost_count for host in lost}
        return self._cached_dead_hosts

    def _identity_refusal_reason(self, host: Host, request: LeaseRequest, now: float) -> str:
        """Return why the requesting machine may not act as the host now, or "" if it may.

        The reason is another machine or boot that still acts as the host, or an outdated command
        journal. If the machine is a clone of the host, this also creates an alert, once per address
        and up to CLONE_ALERTS_MAX times.
        """
        leases, uuid, machine = self._leases, request.host, self._machine_of(request.host)
        reason = identity_refusal(
            machine,
            request,
            is_active=not machine.is_same_boot(request.machine.boot_id)
            and self._is_active(host, now),
            is_dead=leases.is_surely_dead(uuid, now),
            is_restored=host.ref in self._pool.unconfirmed_hosts,
        )
        alerted = self._alerted_clones.setdefault(uuid, set())
        needs_alert = request.peer_address not in alerted and len(alerted) < CLONE_ALERTS_MAX
        if reason == OTHER_MACHINE and needs_alert:
            alerted.add(request.peer_address)
            self._write(lambda pool: clone_alert(pool, host.ref, request), host, "copy")
        is_outdated = request.journal == host.journal and request.epoch < host.epoch
        return reason or (OLD_JOURNAL if is_outdated else "")

    def _is_active(self, host: Host, now: float) -> bool:
        """Return whether the boot of the host that the pool has on record may still be active.

        That is the case if the host has recently sent a heartbeat and has not announced a stop, or
        if its lease is still valid and it has guests that are subject to self-fencing.
        """
        pool = self._pool
        # The only host of a pool never self-fences, so waiting for its timeout would prove nothing.
        may_self_fence = len(pool.hosts) > 1 and not pool.is_lost(host.ref)
        is_in_grace = may_self_fence and now < self._leases.expires_at(host.uuid)
        if is_in_grace and has_bound_guests(pool, host):
            return True
        return host.pending_power_action is None and self._leases.has_recent_request(host.uuid, now)

    def _lease_refusal_reason(self, host: Host, request: LeaseRequest, now: float) -> str:
        """Record a lease request, and return the code for refusing it, or "" to grant the lease.

        This may also queue events for the host's admission, new boot or watchdog change. The codes
        are:

        - "no_authority": this leader may not grant leases, the host's keys are revoked, or the host
          is being fenced or declared dead. Frozen guests also wait until the log is trusted, because
          lost records may have restarted them elsewhere.
        - "not_known_to_all": the host is new, and has not been admitted yet.
        - "not_noted": the event log does not record the host's new boot or lost watchdog yet.
        - "not_heard": the leader's responses are not reaching the host.
        """
        self._leases.record_request(request.host, now)
        self._leases.record_lease_state(request.host, now, is_expired=request.is_lease_expired)
        is_refused = self.failure_detector.refuses_lease(request.host) or has_revoked_keys(
            self._pool, host
        )
        is_fenced = host.is_fencing_requested and host.machine.is_same_boot(request.machine.boot_id)
        is_early = request.has_frozen_guests and not self.marks.is_trusted
        if is_refused or is_fenced or is_early or not self._may_grant():
            return "no_authority"
        self._peers.record_address(request.host, request.peer_address)
        self._record_peer_digest(request)
        if not is_full_member(host) and not self._admit(host):
            return "not_known_to_all"
        if not self._pool.is_lost(host.ref) and self.failure_detector.is_proven_dead(
            self._pool, host
        ):
            # The host is about to be declared dead, after which its VMs may restart elsewhere.
            return "no_authority"
        if not self._record_changes(host, request):
            return "not_noted"
        content = request.journal, request.epoch, request.answers_heard
        if request.answers_heard >= 0 and self._leases.detect_lost_responses(
            request.host, content, now
        ):
            return "not_heard"
        return ""

    def _record_changes(self, host: Host, request: LeaseRequest) -> bool:
        """Queue the event for a new boot or a watchdog change; return whether a lease is safe now.

        A lease is not safe until a new boot or the loss of the watchdog is in the event log.
        """
        if not host.machine.is_same_boot(request.machine.boot_id):
            decide = partial(decide_boot_accepted, ref=host.ref, machine=request.machine)
            self._write(decide, host, "boot")
            return False
        if request.has_watchdog == host.has_watchdog:
            return True
        self._record_watchdog(host, has_watchdog=request.has_watchdog)
        # Without a watchdog, an expired lease does not prove that the guests have stopped. The
        # event log must record that first.
        return request.has_watchdog

    def _record_peer_digest(self, request: LeaseRequest) -> None:
        """Remember whether the requesting host knows all other hosts of the pool.

        The request has a digest of the host UUIDs that its sender knows. That digest is stored if
        it covers exactly the other hosts; otherwise "" is stored.
        """
        knows_all = request.peers_known == self._peers.digest_of_others(request.host)
        self._peer_digests[request.host] = request.peers_known if knows_all else ""

    def _record_watchdog(self, host: Host, *, has_watchdog: bool) -> None:
        def decide(pool: Pool) -> list[ev.Event]:
            return decide_watchdog_seen(pool, host.ref, has_watchdog=has_watchdog)

        self._write(decide, host, "watchdog")

    def _write(self, decide: Callable[[Pool], list[ev.Event]], host: Host, kind: str) -> None:
        """Queue the events that follow from a lease request, without waiting; log a failure.

        `kind` names the change in the command ID and in the service log.
        """
        command_id = f"{kind}/{host.ref}/{self._writer.tail.position}"
        try:
            self._writer.enqueue(
                Proposal(decide, Actor(ActorKind.HOST, host.uuid), command_id, "lease")
            )
        except XenApiError as error:
            log.warning("host_link.write_failed", host=host.uuid, about=kind, why=str(error))

    def _admit(self, host: Host) -> bool:
        """Advance a newly joined host's membership, and return whether it may be granted a lease.

        If the host qualifies, an event is queued that admits it provisionally or promotes it to a
        full member. The result is True if it is already a provisional member, or qualifies as a
        full member.
        """

        def knows_all(uuid: str) -> bool:
            return self._peer_digests.get(uuid) == self._peers.digest_of_others(uuid)

        def is_steady(uuid: str) -> bool:
            return self._leases.is_steady(uuid, loop_time())

        def decide(pool: Pool) -> list[ev.Event]:
            return [*decide_admission(pool, host.ref, knows_all=knows_all, is_steady=is_steady)]

        if decide(self._pool):
            self._write(decide, host, "admission")
        return host.is_provisional or may_be_full_member(
            self._pool, host, knows_all=knows_all, is_steady=is_steady
        )


def _as_failure(success: ReportBody, error: InternalError) -> CommandFailed:
    """Convert a success that the log cannot store into a failure, so that the operation ends."""
    assert isinstance(success, CommandSucceeded)
    return struct_from(CommandFailed, success, code=error.wire_code, parameters=error.parameters)
