"""Renews the host's lease, and self-fences when the lease is lost (I13).

Problem: a slow leader, peer, disk or hypervisor must delay neither a lease renewal nor
self-fencing.

Mechanism: `LeaseGuard` makes the decisions. Separate tasks talk to the leader, to the peers and to
the shared storage, write the journal, and stop or resume the guests, so that no task waits for
another.

Safety:

- A grant takes effect as soon as it arrives, and grants are never queued. The only wait is for the
  kill of guests that may have been restarted elsewhere. Grants that arrive meanwhile are dropped.
- The journal is written in the background. Requests report only the peers and the guest list that
  are durable, because the leader relies on them even after a restart of the agent.
- A promise to a peer is durable before it is sent.
- The watchdog's deadline moves only after a grant or the peers' answers, never merely because the
  agent is alive.
- No lease is requested while the watchdog has failed, because the leader relies on it. The agent
  keeps running, because nothing else could then stop the guests.
- A freeze, kill or thaw that fails is repeated. No grant takes effect before its kill has succeeded.
"""

import asyncio
import functools
import math
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, cast

import anyio
import structlog
from msgspec import structs

from host_agent.core.control.lease import (
    PROMISE_LEAD_S,
    Expiring,
    LeaseGuard,
    LeaseStatus,
    MustFence,
    PeerRequest,
    PeerResponse,
    Valid,
)
from host_agent.core.control.storage_heartbeat import NO_PROMISE, HeartbeatRecord, Promise
from host_agent.shell.lease.lease_journal import LeaseJournal
from host_agent.shell.lease.peers import Peers
from host_agent.shell.lease.self_fencing import SelfFencing
from host_agent.shell.lease.storage_heartbeat import HOSTS_MAX, HeartbeatStore, StorageHeartbeat
from host_agent.shell.ports.journal import Journal, is_start_durable
from host_agent.shell.ports.metrics import Metrics
from host_agent.shell.ports.notifier import Notifier
from host_agent.shell.ports.watchdog import FencingOptions, Watchdog
from shared.hardware.host_conditions import HostCondition, of_disks, without_disks
from shared.hardware.host_facts import KernelWatchdog
from shared.messaging.bus import Bus, BusUnavailable
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.fencing_exemptions import ALL_VMS
from shared.protocol.log_mark import LogMark
from shared.protocol.machine import MachineIdentity
from shared.protocol.messages import (
    FORGOTTEN,
    OTHER_BOOT,
    OTHER_MACHINE,
    REPLACED,
    REPORT_ONLY,
    IncomingVmPermit,
    LeaseGranted,
    LeaseRefused,
    LeaseReply,
    LeaseRequest,
)
from shared.protocol.peers import addresses_digest, peers_digest
from shared.protocol.version import PROTOCOL_VERSION
from shared.settings.ha_timeout import PLANNED_RESTART_S

# Long enough for a failed leader to be replaced. A limit on the number of attempts would not do,
# because requests can fail immediately while there is no leader.
ARRIVAL_QUERY_TIMEOUT_S: Final = 25.0
# The leader's response may take at least this long before it counts as lost.
LEASE_REQUEST_TIMEOUT_S_MIN: Final = 2.0
# How long to wait for a longer grace period. The leader must first record it in its leadership key.
RESTART_GRACE_TIMEOUT_S: Final = 4.0
# How often the storage heartbeat is written and read while the host has no lease.
STORAGE_HEARTBEAT_INTERVAL_S: Final = 0.2
# The same in a pool with more than HOSTS_MAX hosts, in which each exchange reads many files.
LARGE_POOL_HEARTBEAT_INTERVAL_S: Final = 2.0
# How often a host with a lease writes its storage heartbeat.
LEASE_REPORT_INTERVAL_S: Final = 2.0
WATCHDOG_POLL_INTERVAL_S: Final = 0.02
THAW_RETRY_DELAY_S: Final = 1.0
# Allows for a TLS handshake, and for the peer to write its promise to disk.
PEER_TIMEOUT_S_MIN: Final = 0.5
# How often a host in its grace period checks that its peers still know it. A restored pool waits
# several times as long before it starts a VM.
MEMBERSHIP_CHECK_INTERVAL_S: Final = 2.0
LEASE_REPLY: Final = cast("type[LeaseReply]", LeaseReply)

log = structlog.get_logger(__name__)


@functools.lru_cache(maxsize=16)
def read_reply(data: bytes) -> LeaseReply:
    """Decode a response to a lease request. Cached, because most responses are identical.

    Raises:
        DecodeError: `data` is not a valid response.
    """
    return decode(data, LEASE_REPLY)


def has_authority(response: bytes) -> bool:
    """Return whether a response to a lease request is from a leader that can decide on it."""
    try:
        return getattr(read_reply(response), "reason", "") != "no_authority"
    except DecodeError:
        return False


def _run_id(journal: Journal, wall_clock_us: Callable[[], int]) -> str:
    """Return an ID that no other run of this host's agent has, even one with the same epoch.

    A peer's promise to an earlier run would otherwise count as the response to a new request.
    """
    prefix = journal.state.journal if is_start_durable(journal) else wall_clock_us()
    return f"{prefix}/{journal.state.epoch}"


async def _try_fencing(action: Awaitable[None]) -> bool:
    """Await a freeze, kill or thaw, and return False if the guests' processes could not be read."""
    try:
        await action
    except OSError as error:
        log.warning("lease.fencing_failed", why=str(error))
        return False
    return True


@dataclass(frozen=True, slots=True)
class _KnownPeers:
    """The digests of the peer list for lease requests, recomputed only when the peers change."""

    others: Mapping[str, str] | None = None
    uuids: str = peers_digest(())
    addresses: str = ""

    @classmethod
    def of(cls, host: str, address: str, others: Mapping[str, str] | None) -> _KnownPeers:
        if others is None:
            return cls()
        return cls(others, peers_digest(others), addresses_digest({**others, host: address}))


class LeaseKeeper:
    """Maintains one host's lease: renews it, exchanges promises with peers, and self-fences.

    `guard` is the current state. `changed` notifies when that state changes, but not when a valid
    lease is merely renewed.
    """

    def __init__(
        self,
        *,
        host: str,
        machine: MachineIdentity,
        topic: str,
        bus: Bus,
        journal: Journal,
        peers: Peers,
        watchdog: Watchdog,
        metrics: Metrics,
        clock: Callable[[], float],
        wall_clock_us: Callable[[], int],
        heartbeat_s: float,
        first_lease_s: float,
        first_fence_s: float,
        fencing: SelfFencing,
        on_reply: Callable[[LeaseReply], None],
        conditions: Callable[[], tuple[HostCondition, ...] | None],
        wants_dependencies: Callable[[], bool],
        heartbeat_store: HeartbeatStore | None = None,
    ) -> None:
        self.changed = Notifier()
        self._host = host
        self._wall_clock_us = wall_clock_us
        self._machine = machine
        self._topic, self._bus = topic, bus
        self._journal = journal
        self._peers = peers
        self._watchdog = watchdog
        self._metrics = metrics
        self._clock, self._heartbeat_s = clock, heartbeat_s
        self.fencing = fencing
        self._on_reply = on_reply
        self._conditions, self._wants_dependencies = conditions, wants_dependencies
        self.guard = LeaseGuard(
            host=host, lease_s=first_lease_s, fence_s=first_fence_s, run_until=-math.inf
        )
        # Until when peers may be bound by promises to this host, and the peers released since.
        self._promised_by_peers_until = -math.inf
        self._released: set[str] = set()
        self._run_id = run_id = _run_id(journal, wall_clock_us)
        self._storage_heartbeat = (
            None if heartbeat_store is None else StorageHeartbeat(heartbeat_store, host, run_id)
        )
        self._answers_received, self._is_killing = 0, False
        self._marked_at = -math.inf
        # The leader's last decision whether this machine may act as the host.
        self._is_identity_accepted: bool | None = None
        self._known_peers = _KnownPeers()
        self._lease_journal = LeaseJournal(journal, self.guard, machine.boot_id)

    async def prepare(self) -> None:
        """Restore the lease times, promises and deadline that the previous agent left.

        This also starts the watchdog, sets its deadline, and detects guests that are already
        frozen. Without an inherited deadline, guests may run for one lease time from now, plus any
        grace period of a host without a watchdog.
        """
        now = self._clock()
        self.guard = self._lease_journal.restore(now)
        if self._lease_journal.is_thaw_refused:
            self.fencing.may_have_frozen_guests = self.fencing.is_thaw_refused = True
        grace_s = await self._grace_without_watchdog_s()
        deadline = await self._watchdog.start()
        if deadline is None or math.isinf(deadline):
            run_until = now + self.guard.lease_s + grace_s
        else:
            run_until = deadline - self.guard.fence_s * 2 / 3
            # The previous agent may have obtained promises, and had no time to release them.
            self._expect_promises(now)
        # After a reboot no guest runs until the first lease. Promises would only block the peers'
        # starts.
        ask_peers_at = math.inf if self._lease_journal.has_rebooted else run_until - PROMISE_LEAD_S
        self.guard = replace(self.guard, run_until=run_until, ask_peers_at=ask_peers_at)
        await self._update_watchdog()
        await self.fencing.find_frozen_guests(self.guard, now)

    async def _grace_without_watchdog_s(self) -> float:
        """Return the grace period that a new agent may count from its own start.

        The result is 0 unless the host had no watchdog and still has none. A newly enabled watchdog
        is recorded durably in the journal.

        A watchdog carries the deadline from one agent to the next. Without one the deadline is
        lost, but the leader then never declares the host dead by timeout, so a new grace period is
        safe.
        """
        if not self._lease_journal.had_no_watchdog:
            return 0.0
        if not self._watchdog.is_enabled:
            return self.guard.grace_s
        self._lease_journal.record_watchdog(is_enabled=True)
        await self._journal.write()
        return 0.0

    async def run(self) -> None:
        """Maintain the lease until cancelled.

        Concurrent tasks renew the lease, exchange promises with the peers, write the storage
        heartbeats, flush the lease journal, and self-fence or thaw the guests.
        """
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._renew_lease)
            tasks.start_soon(self._manage_peer_promises)
            if self._storage_heartbeat is not None:
                tasks.start_soon(self._exchange_heartbeats, self._storage_heartbeat)
            tasks.start_soon(self._exchange_share_heartbeats)
            tasks.start_soon(self._lease_journal.run)
            tasks.start_soon(self._enforce_lease)

    def may_start(self) -> bool:
        """Return whether a guest may be started now.

        That needs a valid lease, no open promise to a peer, and no self-fencing kill that is still
        unreported.
        """
        # The report of a kill observes the VM's domain, and must not find a new guest there.
        return self.guard.may_start(self._clock()) and not self.fencing.unreported_kills

    def may_answer(self) -> bool:
        """Return whether a leader has accepted this boot as the host, so that it is no clone."""
        is_accepted = self._is_identity_accepted
        return self._lease_journal.has_leased_boot if is_accepted is None else is_accepted

    def may_be_clone(self) -> bool:
        """Return whether another boot has had this host's leases, and may still have them."""
        is_accepted = self._is_identity_accepted
        return self._lease_journal.has_rebooted if is_accepted is None else not is_accepted

    def record_log_mark(self, mark: LogMark | None) -> None:
        """Remember the mark of a batch of commands. It is durable before any of them begins."""
        self._lease_journal.record_log_mark(mark)

    def has_log_mark(self) -> bool:
        """Return whether a leader has sent a mark, which those of version 0.3.0 do not."""
        return self._lease_journal.log_mark is not None

    def must_fence(self) -> bool:
        """Return whether the guests' time without a lease is over. The watchdog acts only then."""
        return isinstance(self.guard.status(self._clock()), MustFence)

    async def disable_freezing(self) -> None:
        """Kill the frozen guests, and from now on kill guests instead of freezing them."""
        self.fencing.is_freezing_enabled = False
        await self._update_watchdog()
        await _try_fencing(self.fencing.kill_frozen_guests())

    def kernel_watchdog(self) -> KernelWatchdog:
        """Return the device that resets the machine if the guests do not stop, or why none does."""
        return self._watchdog.kernel_watchdog()

    def host_epoch(self) -> int:
        """Return the newest grant's host epoch, which counts how often the host was declared dead.

        The result is -1 before the first grant.
        """
        return self.guard.host_epoch

    def losses(self) -> int:
        """Return how often the leader has, or may have, declared this host dead.

        An outage that ends within the grace period does not count.
        """
        return self.guard.losses_at(self._clock())

    def write_time_left_s(self) -> float:
        """Return the seconds for which an import or offline merge may write without a new lease.

        The result is negative once that deadline has passed.
        """
        return self.guard.writes_until - self._clock()

    async def wait_changed(self, *, timeout_s: float) -> None:
        """Wait up to `timeout_s` until a message or the passage of time may have changed the lease."""
        soon = self.guard.next_change(self._clock()) - self._clock()
        await self.changed.wait(timeout_s=max(0.0, min(timeout_s, soon)))

    async def answer_peer(self, request: PeerRequest) -> PeerResponse:
        """Return this host's lease status to a peer, and make or release a promise to it.

        A host whose lease has expired, or is in its last third, promises to start no guest for the
        requested time. The response is returned only when the promise would survive a power
        failure.
        """
        answer, guard = self.guard.answer_peer(request, self._clock())
        await self._persist_promises(guard, request.asker)
        return answer

    async def _persist_promises(self, guard: LeaseGuard, asker: str) -> None:
        """Set the lease state to `guard`, flush its new promises, and sync a promise to `asker`."""
        promise_s = guard.promises.get(asker, -math.inf) - self._clock()
        if self._set_promises(guard):
            await self._journal.write()
        if promise_s > 0:
            await self._lease_journal.sync_promise(asker, promise_s)

    def _set_promises(self, guard: LeaseGuard) -> bool:
        """Set the lease state to `guard`, and return whether its promises have changed.

        If so, they are journaled without a flush, and waiting tasks are notified.
        """
        is_new = guard.promises != self.guard.promises
        self.guard = guard
        if is_new:
            self._lease_journal.record_promises(guard, self._clock())
            self.changed.notify()
        return is_new

    # --- the leader -----------------------------------------------------------------------------

    async def _renew_lease(self) -> None:
        # Requests run concurrently. If each waited for the previous response, three lost responses
        # would cost the lease.
        async def renew(sent_at: float, due_at: float) -> None:
            await self._request_lease(sent_at)
            self._metrics.lease_renewals.observe(self._clock() - due_at)

        due_at = self._clock()
        async with asyncio.TaskGroup() as requests:
            while True:
                sent_at = self._clock()
                requests.create_task(renew(sent_at, due_at))
                while (left_s := sent_at + self._heartbeat_s - self._clock()) > 0.0:
                    await self.changed.wait(timeout_s=left_s)
                due_at = sent_at + self._heartbeat_s

    async def query_arrivals(self, vm_uuid: str) -> tuple[IncomingVmPermit, ...] | None:
        """Ask the leader, through a lease request, whether the VM is migrating to this host.

        Returns:
            The expected arrivals, which are empty if the VM is not expected. None if no leader
            granted a lease within ARRIVAL_QUERY_TIMEOUT_S.
        """
        deadline = self._clock() + ARRIVAL_QUERY_TIMEOUT_S
        while self._clock() < deadline:
            reply = await self._request_lease(self._clock(), vm_uuid)
            if isinstance(reply, LeaseGranted):
                return reply.arrivals
            await anyio.sleep(self._heartbeat_s / 2)
        return None

    async def request_restart_grace(self) -> None:
        """Ask the leader for a longer grace period before a planned restart of the agent.

        The restart may take longer than the HA timeout. The call gives up silently after
        RESTART_GRACE_TIMEOUT_S, and does nothing on a host that never self-fences.
        """
        if self.guard.is_alone or ALL_VMS in self.guard.unbound.vms:
            return
        with anyio.move_on_after(RESTART_GRACE_TIMEOUT_S):
            while True:
                reply = await self._request_lease(self._clock(), returns=True)
                if isinstance(reply, LeaseGranted) and reply.extra_s >= PLANNED_RESTART_S:
                    return
                await anyio.sleep(self._heartbeat_s / 4)

    async def report_conditions(self, conditions: tuple[HostCondition, ...]) -> None:
        """Send conditions to the leader once, without requesting a lease."""
        request = LeaseRequest(
            host=self._host,
            journal=self._journal.state.journal,
            epoch=self._journal.state.epoch,
            peer_address=self._peers.address,
            machine=self._machine,
            time_us=self._wall_clock_us(),
            protocol=PROTOCOL_VERSION,
            conditions=without_disks(conditions),
            is_report_only=True,
            log_mark=self._lease_journal.log_mark,
            log_mark_age_s=math.inf,
        )
        with suppress(BusUnavailable, DecodeError):
            data = await self._bus.request(
                self._topic, encode(request), timeout_s=LEASE_REQUEST_TIMEOUT_S_MIN
            )
            self._record_identity(read_reply(data))

    def _record_identity(self, reply: LeaseReply) -> None:
        if isinstance(reply, LeaseGranted) or reply.reason == REPORT_ONLY:
            self._is_identity_accepted = True
        elif reply.reason in {OTHER_MACHINE, OTHER_BOOT, REPLACED}:
            self._is_identity_accepted = False

    async def _request_lease(
        self, sent_at: float, arriving: str = "", *, returns: bool = False
    ) -> LeaseReply | None:
        """Send one lease request, and apply and return the response. None if there is none.

        `arriving` is a VM whose incoming migration is queried. `returns` announces a planned
        restart. An undecodable response is logged and also yields None. Applying the response moves
        the watchdog's deadline, and may first kill guests that the pool may have restarted
        elsewhere. A grant also ends this host's promises to the peers that it lists as dead.
        """
        if self._watchdog.has_failed():
            await self._update_watchdog()
            return None
        others = (
            self.guard.others if self.guard.others == self._lease_journal.durable.others else None
        )
        if self._known_peers.others is not others:
            self._known_peers = _KnownPeers.of(self._host, self._peers.address, others)
        known, promises = self._known_peers, self.guard.promises
        request = structs.replace(
            self._request(),
            answers_heard=self._answers_received,
            arriving=arriving,
            returns=returns,
        )
        try:
            data = await self._bus.request(
                self._topic,
                encode(request),
                timeout_s=max(2 * self._heartbeat_s, LEASE_REQUEST_TIMEOUT_S_MIN),
            )
            reply = read_reply(data)
        except BusUnavailable:
            return None
        except DecodeError as error:
            self._metrics.undecodable.inc()
            log.warning("lease.undecodable", why=str(error))
            return None
        await self._handle_reply(reply, sent_at, known)
        if isinstance(reply, LeaseGranted) and reply.dead_hosts:
            dead = {peer: until for peer, until in promises.items() if peer in reply.dead_hosts}
            self._set_promises(self.guard.without_promises_to(dead))
        return reply

    def _request(self) -> LeaseRequest:
        return LeaseRequest(
            host=self._host,
            journal=self._journal.state.journal,
            epoch=self._journal.state.epoch,
            peer_address=self._peers.address,
            peers_known=self._known_peers.uuids,
            addresses_known=self._known_peers.addresses,
            has_watchdog=self._watchdog.is_enabled,
            host_epoch=self.guard.host_epoch,
            unbound_known=self._lease_journal.durable.unbound.version,
            machine=self._machine,
            is_lease_expired=self._clock() >= self.guard.valid_until,
            promised_s=max(0.0, self.guard.promised_until - self._clock()),
            has_frozen_guests=self.fencing.may_have_frozen_guests
            and not self._lease_journal.has_rebooted,
            time_us=self._wall_clock_us(),
            protocol=PROTOCOL_VERSION,
            conditions=(conditions := self._conditions()) and without_disks(conditions),
            disk_conditions=of_disks(conditions or ()),
            wants_dependencies=self._wants_dependencies(),
            log_mark=self._lease_journal.log_mark,
            log_mark_age_s=self._clock() - self._marked_at,
            waiting_peers=self.guard.waiting_peers(self._clock()),
            may_have_guests=self.guard.may_keep_guests and not self._lease_journal.has_rebooted,
        )

    async def _handle_reply(self, reply: LeaseReply, sent_at: float, known: _KnownPeers) -> None:
        is_outdated = reply.term < self._journal.state.highest_term
        self._lease_journal.record_term(reply.term)
        self._record_identity(reply)
        match reply:
            case LeaseGranted():
                if not await self._kill_outdated_guests(reply):
                    return
                await self._handle_grant(reply, sent_at, known)
            case LeaseRefused(reason=reason):
                log.warning("lease.refused", reason=reason, term=reply.term)
                if not is_outdated:
                    await self._handle_refusal(reason)
        self._answers_received += 1
        self._on_reply(reply)

    async def _handle_refusal(self, reason: str) -> None:
        if reason == FORGOTTEN:
            self.guard = self.guard.with_removal(self._clock())
        elif reason == REPLACED:
            self.guard = self.guard.with_failover(self._clock())
        else:
            return
        await self._update_watchdog()
        self.changed.notify()

    async def _kill_outdated_guests(self, grant: LeaseGranted) -> bool:
        """Before `grant` is applied, kill any guests that the pool may have restarted elsewhere.

        Returns:
            False if the kill has failed, or if another call is still killing guests. The caller
            must then ignore the grant.
        """
        if self._is_killing:
            return False
        if not self.fencing.must_kill_before(self.guard, grant):
            return True
        self._lease_journal.record_thaw_refusal(is_refused=self.fencing.may_have_frozen_guests)
        self._is_killing = True
        try:
            return await _try_fencing(self.fencing.kill_outdated_guests(self.guard, grant))
        finally:
            self._is_killing = False

    async def _handle_grant(self, grant: LeaseGranted, sent_at: float, known: _KnownPeers) -> None:
        if self._storage_heartbeat is not None:
            self._storage_heartbeat.reset()
        if grant.log_mark is not None:
            self._lease_journal.record_log_mark(grant.log_mark)
            self._marked_at = max(self._marked_at, sent_at)
        was_valid = isinstance(self.guard.status(self._clock()), Valid)
        self.guard = self.guard.with_grant(grant, sent_at=sent_at, known_peers=known.others)
        self._lease_journal.record_watchdog(is_enabled=self._watchdog.is_enabled)
        is_changed = self._lease_journal.record_grant(grant, self.guard)
        await self._update_watchdog()
        # A plain renewal needs no notification, because waiters check again when the lease would
        # have ended.
        if is_changed or not was_valid:
            self.changed.notify()

    async def _update_watchdog(self) -> None:
        guard = self.guard
        options = FencingOptions(
            last_s=guard.fence_s / 3,
            unbound=guard.unbound,
            device_timeout_s=guard.hardware_timeout_s,
            kill_at=self.fencing.watchdog_kill_at(guard, self._clock()),
        )
        await self._watchdog.set_deadline(guard.watchdog_at, options)

    # --- the peers ------------------------------------------------------------------------------

    async def _manage_peer_promises(self) -> None:
        """Obtain promises near the end of the grace period, and release them when a lease is back.

        One task does both, so that no answer counts after its promise was released. It also drops
        this host's own expired promises and, while there is no lease, checks that the peers still
        know this host.
        """
        checked_at = -math.inf
        while True:
            now = self._clock()
            is_check_due = now >= max(
                self.guard.valid_until, checked_at + MEMBERSHIP_CHECK_INTERVAL_S
            )
            if self.guard.promises and now >= self.guard.promised_until:
                # An expired promise left in the journal would block starts after the next reboot.
                self._set_promises(replace(self.guard, promises={}))
            # This continues after self-fencing, because the unbound guests must also stop if the
            # pool does not know this host.
            elif (is_check_due or self.guard.needs_peers(now)) and self.guard.others:
                is_decided = await self._request_promises(self.guard.others, now)
                checked_at = now if is_decided else checked_at
                await anyio.sleep(max(0.0, now + self._heartbeat_s / 2 - self._clock()))
            elif now < self.guard.renewal_overdue_at and (bound := self._bound_peers(now)):
                await self._release_peers(bound)
                await anyio.sleep(self._heartbeat_s / 2)
            else:
                is_valid = isinstance(self.guard.status(now), Valid)
                await self.wait_changed(timeout_s=math.inf if is_valid else self._heartbeat_s)

    async def _request_promises(self, others: Mapping[str, str], now: float) -> bool:
        """Query the peers once; return False if one is still asking the leader about this host."""
        request = self._peer_request(now)
        answers = await self._query_peers(others, request)
        self.guard = self.guard.with_peer_responses(answers, request.promise_s, asked_at=now)
        if all(answer is not None and not answer.has_lease for answer in answers.values()):
            self.fencing.no_peer_had_lease_at = now
        await self._update_watchdog()
        self.changed.notify()
        return not any(answer and answer.is_undecided for answer in answers.values())

    def _peer_request(self, now: float) -> PeerRequest:
        request = self.guard.peer_request(now)
        if request.promise_s:
            self._expect_promises(now)
        return request

    def _expect_promises(self, now: float) -> None:
        """Record that any peer may now give a promise, which has to be released later."""
        self._promised_by_peers_until = now + self.guard.promise_s
        self._released.clear()

    def _bound_peers(self, now: float) -> dict[str, str]:
        """Return the addresses, by UUID, of the peers that may be bound by a promise.

        Any peer may have given this host a promise, so all peers count except those that have
        confirmed their release. The result is empty once the last possible promise has expired.
        """
        if now >= self._promised_by_peers_until:
            return {}
        others = self.guard.others or {}
        return {uuid: to for uuid, to in others.items() if uuid not in self._released}

    async def _release_peers(self, peers: Mapping[str, str]) -> None:
        """Stop relying on the peers' promises, and then send each of `peers` a release.

        The watchdog's deadline is updated before the releases are sent. A peer without a lease may
        still read an old request from the storage heartbeat and promise again, so it is recorded as
        released only when it answers that it has a lease.
        """
        self.guard = self.guard.without_promises()
        await self._update_watchdog()
        release = PeerRequest(asker=self._host, promise_s=0.0, is_release=True)
        answers = await self._query_peers(peers, release)
        self._released |= {uuid for uuid, answer in answers.items() if answer and answer.has_lease}

    async def _exchange_heartbeats(self, heartbeat: StorageHeartbeat) -> None:
        """Run the storage heartbeat until cancelled.

        While renewals are overdue, this host frequently reads its peers' heartbeats and exchanges
        promises through them. Otherwise it only writes its own every LEASE_REPORT_INTERVAL_S, and
        omits even that if no guest needs a lease and no host is dead. A host without peers writes
        nothing.
        """
        reported_at = -math.inf
        while True:
            now, guard, others = self._clock(), self.guard, tuple(self.guard.others or ())
            if others and now >= guard.renewal_overdue_at:
                await self._query_peers_through_storage(heartbeat, others, now)
                is_small = len(others) < HOSTS_MAX
                await anyio.sleep(
                    STORAGE_HEARTBEAT_INTERVAL_S if is_small else LARGE_POOL_HEARTBEAT_INTERVAL_S
                )
                continue
            heartbeat.reset()
            if guard.may_peers_freeze and now >= reported_at + LEASE_REPORT_INTERVAL_S:
                reported_at = now
                await heartbeat.report_lease(guard, now)
            left_s = self.guard.renewal_overdue_at - self._clock()
            await anyio.sleep(max(STORAGE_HEARTBEAT_INTERVAL_S, min(left_s, self._heartbeat_s)))

    async def _query_peers_through_storage(
        self, heartbeat: StorageHeartbeat, others: tuple[str, ...], now: float
    ) -> None:
        """Exchange storage heartbeats once, and apply the peers' reports and promises.

        If the lease state changes, the watchdog's deadline is updated and waiting tasks are
        notified. This host also gives the promises that its peers request there, and records when
        the storage heartbeat last worked.
        """
        result = await heartbeat.query_peers(
            others, self._peer_request(now), self._promise, now=now
        )
        if result.is_working:
            self.fencing.heartbeat_worked_at = now
        await self._apply_heartbeats(result.updated, result.promise, now=now)

    async def _exchange_share_heartbeats(self) -> None:
        """Report failovers, and learn of them, through the NFS shares of further SRs."""
        while True:
            await anyio.sleep(LEASE_REPORT_INTERVAL_S)
            now = self._clock()
            records = await self.fencing.share_heartbeats.exchange(self.guard, self._run_id, now)
            # Write access to one share must not suffice to stop running guests on other storage.
            if self.must_fence():
                await self._apply_heartbeats(records, NO_PROMISE, now=now)

    async def _apply_heartbeats(
        self, records: list[HeartbeatRecord], promise: Promise, *, now: float
    ) -> None:
        """Apply the peers' new `records` and their `promise`, from an exchange that began at `now`."""
        guard = self.guard
        for record in records:
            host_epoch = record.dead_hosts.get(self._host, 0)
            guard = guard.with_peer_report(record.leased_s, host_epoch, now=now)
        if promise != NO_PROMISE:
            guard = guard.with_promises(promise.promise_s, asked_at=promise.asked_at)
        if guard is not self.guard:
            self.guard = guard
            await self._update_watchdog()
            self.changed.notify()

    async def _promise(self, asker: str, promise_s: float) -> None:
        """Durably promise the peer `asker` to start nothing for `promise_s` seconds."""
        guard = self.guard.with_promise_to(asker, promise_s, self._clock())
        await self._persist_promises(guard, asker)

    async def _query_peers(
        self, others: Mapping[str, str], request: PeerRequest
    ) -> dict[str, PeerResponse | None]:
        answers: dict[str, PeerResponse | None] = {}

        async def ask(uuid: str, address: str) -> None:
            answers[uuid] = await self._peers.ask(
                address, request, timeout_s=max(self._heartbeat_s / 2, PEER_TIMEOUT_S_MIN)
            )

        async with anyio.create_task_group() as tasks:
            for uuid, address in others.items():
                tasks.start_soon(ask, uuid, address)
        return answers

    # --- the guests -----------------------------------------------------------------------------

    async def _enforce_lease(self) -> None:
        logged: type | None = None
        while True:
            status = self.guard.status(self._clock())
            self._metrics.lease_valid.set(isinstance(status, Valid | Expiring))
            if type(status) is not logged:
                logged = type(status)
                log.info("lease.changed", status=str(status))
                if isinstance(status, MustFence):
                    self._metrics.fencings.inc()
            await self._act_on_status(status)

    async def _act_on_status(self, status: LeaseStatus) -> None:
        """Self-fence or thaw the guests as `status` requires, and wait for the next check.

        Without a lease, the watchdog's order is refreshed, and the guests are fenced if the status
        is MustFence. With a lease, frozen guests are thawed once the watchdog has acknowledged its
        deadline and no kill is in progress.
        """
        if not isinstance(status, Valid | Expiring):
            # Shows the watchdog that the agent is still responsive. The deadline does not move.
            await self._update_watchdog()
            if isinstance(status, MustFence):
                await _try_fencing(self.fencing.fence(self.guard, self._clock()))
            await self.wait_changed(timeout_s=self._heartbeat_s)
        elif not self.fencing.may_have_frozen_guests:
            self._lease_journal.record_thaw_refusal(is_refused=False)
            await self.wait_changed(timeout_s=math.inf)
        # A watchdog that still acts on the previous deadline would kill a thawed guest.
        elif self._watchdog.is_up_to_date() and not self._is_killing:
            if not await _try_fencing(self.fencing.thaw(self._clock())):
                await anyio.sleep(THAW_RETRY_DELAY_S)
        else:
            await anyio.sleep(WATCHDOG_POLL_INTERVAL_S)
