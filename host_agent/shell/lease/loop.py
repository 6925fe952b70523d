"""Renews the host's lease, and kills its guests when it is lost (I13).

Does what `LeaseGuard` decides in loops of their own (leader, peers, peers by storage, guests), so that none waits for
another's timeout.

Rules: a promise to a peer is durable before it is sent; the watchdog's deadline moves only after a grant or
the peers' answers, never because the agent is alive.
"""

import asyncio
import functools
import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from typing import Final, cast

import anyio
import structlog
from msgspec import structs

from host_agent.core.control.journal_state import NoteKept, TermSeen
from host_agent.core.control.lease import (
    PROMISE_LEAD_S,
    UNSTATED_PROMISE_S_MAX,
    Expiring,
    LeaseGuard,
    MustFence,
    PeerAnswer,
    PeerQuestion,
    Valid,
)
from host_agent.core.control.notes import NO_PROMISE
from host_agent.shell.lease.notes import HOSTS_MAX, NoteQuestions, Notes
from host_agent.shell.lease.peers import Peers
from host_agent.shell.ports.journal import Journal
from host_agent.shell.ports.metrics import Metrics
from host_agent.shell.ports.notifier import Notifier
from host_agent.shell.ports.watchdog import Watchdog
from shared.messaging.bus import Bus, BusUnavailable
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.ha_timeout import PLANNED_RESTART_S, RECONNECT_S, TIMEOUT_S_MIN
from shared.protocol.machine import Machine
from shared.protocol.messages import (
    Arrival,
    LeaderReply,
    LeaseGranted,
    LeaseHeld,
    LeaseRefused,
    LeaseReply,
    LeaseRequest,
)
from shared.protocol.peers import addresses_digest, peers_digest
from shared.protocol.unbound import EVERY, NONE_UNBOUND, UnboundGuests

LEASE_NOTE: Final = "lease"
# The boot ID with which the host last received a lease.
BOOT_NOTE: Final = "leased boot"
# Not empty if the log is known to say that this host has no watchdog.
NO_WATCHDOG_NOTE: Final = "no watchdog"
PROMISES_NOTE: Final = "promises"
# The key in that note under which the longest remaining time is stored; all other keys are peers.
LONGEST_PROMISE: Final = ""
# A leader that fails has a successor by then. How often it was asked says nothing: without one, the answer may come at once.
ARRIVAL_S_MAX: Final = 25.0
# A leader may be late by so much before its answers count as lost.
ANSWER_S_MIN: Final = 2.0
# The leader says so in its key first.
TIME_S_MAX: Final = 4.0
# How often the storage heartbeat is written and read while the host has no lease.
NOTES_PAUSE_S: Final = 0.2
# A peer connects by TLS, and writes its promise to disk.
PEER_S_MIN: Final = 0.5
# How often a host in its grace period checks that its peers still know it. A restored pool waits
# several times as long before it starts a VM.
MEMBERSHIP_CHECK_INTERVAL_S: Final = 2.0
LEASE_REPLY: Final = cast("type[LeaseReply]", LeaseReply)

log = structlog.get_logger(__name__)


@functools.lru_cache(maxsize=16)
def read_reply(data: bytes) -> LeaseReply:
    """Decode a leader's answer; cached, because most answers are the same.

    Raises:
        DecodeError: it is not a valid answer.
    """
    return decode(data, LEASE_REPLY)


def _persisted(guard: LeaseGuard) -> tuple[object, ...]:
    """Return what an agent needs of the last grant after a restart."""
    return (
        guard.others,
        guard.lease_s,
        guard.fence_s,
        guard.grace_s,
        guard.host_epoch,
        guard.unbound.vms,
    )


@dataclass(frozen=True, slots=True)
class _KnownPeers:
    """The part of a lease request about the peers, computed only when they change."""

    others: Mapping[str, str] | None = None
    uuids: str = peers_digest(())
    addresses: str = ""

    @classmethod
    def of(cls, host: str, address: str, others: Mapping[str, str] | None) -> "_KnownPeers":
        if others is None:
            return cls()
        return cls(others, peers_digest(others), addresses_digest({**others, host: address}))


class LeaseKeeper:
    """One host's lease. `changed` notifies when its state changes, not when it is only extended."""

    def __init__(
        self,
        *,
        host: str,
        machine: Machine,
        topic: str,
        bus: Bus,
        journal: Journal,
        peers: Peers,
        watchdog: Watchdog,
        metrics: Metrics,
        clock: Callable[[], float],
        heartbeat_s: float,
        first_lease_s: float,
        first_fence_s: float,
        kill_guests: Callable[[UnboundGuests], Awaitable[None]],
        on_reply: Callable[[LeaderReply], None],
        notes: Notes | None = None,
    ) -> None:
        self.changed = Notifier()
        self._host = host
        self._machine = machine
        self._topic = topic
        self._bus = bus
        self._journal = journal
        self._peers = peers
        self._watchdog = watchdog
        self._metrics = metrics
        self._clock = clock
        self._heartbeat_s = heartbeat_s
        self._kill_guests = kill_guests
        self._on_reply = on_reply
        self.guard = LeaseGuard(
            host=host, lease_s=first_lease_s, fence_s=first_fence_s, kept_until=-math.inf
        )
        # Until when peers may be bound by promises to this host, and the peers released since.
        self._promised_by_peers_until = -math.inf
        self._released: set[str] = set()
        life = f"{journal.state.journal}/{journal.state.epoch}"
        self._by_storage = None if notes is None else NoteQuestions(notes, host, life)
        self._answers_received = 0
        self._reply_lock = asyncio.Lock()
        self._known_peers = _KnownPeers()
        # The version of the list by which this host acts for certain, also after a restart.
        self._unbound_known = NONE_UNBOUND.version

    async def prepare(self) -> None:
        """Restore the lease times, promises and deadline that the previous agent left."""
        now = self._clock()
        if note := self._journal.state.notes.get(LEASE_NOTE):
            grant = decode(bytes.fromhex(note), LeaseGranted)
            others = {uuid: to for uuid, to in grant.peers.items() if uuid != self._host}
            self.guard = replace(
                self.guard,
                lease_s=grant.lease_s,
                fence_s=grant.fence_s,
                grace_s=grant.extra_s,
                others=others,
                host_epoch=grant.host_epoch,
                unbound=grant.unbound or NONE_UNBOUND,
            )
            self._unbound_known = self.guard.unbound.version
        if note := self._journal.state.notes.get(PROMISES_NOTE):
            promises = decode(bytes.fromhex(note), dict[str, float])
            # A reboot resets the clock, but no promise can have more time left than when it was stored.
            longest_s = promises.pop(LONGEST_PROMISE, UNSTATED_PROMISE_S_MAX)
            capped = {asker: min(until, now + longest_s) for asker, until in promises.items()}
            self.guard = replace(self.guard, promises=capped)
        grace_s = await self._grace_without_watchdog_s()
        deadline = await self._watchdog.start()
        if deadline is None or math.isinf(deadline):
            kept_until = now + self.guard.lease_s + grace_s
        else:
            kept_until = deadline - self.guard.fence_s * 2 / 3
            # The previous agent may have obtained promises, and had no time to release them.
            self._expect_promises(now)
        # After a reboot no guest runs until the first lease. Promises would only block the peers' starts.
        boot_id = self._machine.boot_id
        has_rebooted = self._journal.state.notes.get(BOOT_NOTE, boot_id) != boot_id
        asks_from = math.inf if has_rebooted else kept_until - PROMISE_LEAD_S
        self.guard = replace(self.guard, kept_until=kept_until, asks_from=asks_from)
        await self._update_watchdog()

    async def _grace_without_watchdog_s(self) -> float:
        """Return the grace period that a new agent may count from its own start.

        A watchdog carries the deadline from one agent to the next. Without one the deadline is lost,
        but the leader then never declares the host dead by timeout, so a new grace period is safe.
        """
        if not self._journal.state.notes.get(NO_WATCHDOG_NOTE):
            return 0.0
        if not self._watchdog.is_enabled:
            return self.guard.grace_s
        await self._journal.write(NoteKept(name=NO_WATCHDOG_NOTE, value=""))
        return 0.0

    async def run(self) -> None:
        """Keep the lease until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._ask_leader)
            tasks.start_soon(self._ask_peers)
            if self._by_storage is not None:
                tasks.start_soon(self._ask_by_storage, self._by_storage)
            tasks.start_soon(self._watch)

    def may_start(self) -> bool:
        """Return whether a guest may be started now."""
        return self.guard.may_start(self._clock())

    def host_epoch(self) -> int:
        """Return how often the leader has given up this host, according to the newest grant."""
        return self.guard.host_epoch

    def losses(self) -> int:
        """Return how often the lease has been lost."""
        return self.guard.losses_at(self._clock())

    async def wait_changed(self, *, timeout_s: float) -> None:
        """Wait until the lease may have changed, by a message or by time."""
        soon = self.guard.next_change(self._clock()) - self._clock()
        await self.changed.wait(timeout_s=max(0.0, min(timeout_s, soon)))

    async def answer_peer(self, question: PeerQuestion) -> PeerAnswer:
        """Answer another host's question; "no lease" is a promise, which is durable before it is sent."""
        answer, guard = self.guard.answer_peer(question, self._clock())
        await self._keep_promises(guard)
        return answer

    async def _keep_promises(self, guard: LeaseGuard) -> None:
        is_new = guard.promises != self.guard.promises
        self.guard = guard
        if is_new:
            longest_s = max(0.0, guard.promised_until - self._clock())
            kept = encode({**guard.promises, LONGEST_PROMISE: longest_s})
            await self._journal.write(NoteKept(name=PROMISES_NOTE, value=kept.hex()))
            self.changed.notify()

    # --- the leader -----------------------------------------------------------------------------

    async def _ask_leader(self) -> None:
        # Concurrent requests: if each waited for a lost answer, three lost ones would cost the lease.
        async with asyncio.TaskGroup() as asking:
            while True:
                sent_at = self._clock()
                asking.create_task(self._ask_leader_once(sent_at))
                while (left_s := sent_at + self._pause_s - self._clock()) > 0.0:
                    await self.changed.wait(timeout_s=left_s)

    @property
    def _pause_s(self) -> float:
        # Two lost requests must not cost the lease, whatever this host is configured to.
        return min(self._heartbeat_s, self.guard.lease_s / 3)

    async def arrivals(self, vm_uuid: str) -> tuple[Arrival, ...] | None:
        """Ask the leader whether this VM is on its way to here, by a request for a lease like any other.

        Empty if it is not; None if no leader says so.
        """
        deadline = self._clock() + ARRIVAL_S_MAX
        while self._clock() < deadline:
            reply = await self._ask_leader_once(self._clock(), vm_uuid)
            if isinstance(reply, LeaseGranted):
                return reply.arrivals
            await anyio.sleep(self._heartbeat_s / 2)
        return None

    async def ask_for_time(self) -> None:
        """Ask the leader to let the guests live until the next agent is there, which may take longer than the HA timeout."""
        if self.guard.is_alone or EVERY in self.guard.unbound.vms:
            return
        with anyio.move_on_after(TIME_S_MAX):
            while True:
                reply = await self._ask_leader_once(self._clock(), returns=True)
                if isinstance(reply, LeaseGranted) and reply.extra_s >= PLANNED_RESTART_S:
                    return
                await anyio.sleep(self._heartbeat_s / 4)

    async def _ask_leader_once(
        self, sent_at: float, arriving: str = "", *, returns: bool = False
    ) -> LeaseReply | None:
        if self._known_peers.others is not self.guard.others:
            self._known_peers = _KnownPeers.of(self._host, self._peers.address, self.guard.others)
        known, promises = self._known_peers, self.guard.promises
        request = structs.replace(
            self._request(),
            answers_heard=self._answers_received,
            arriving=arriving,
            returns=returns,
        )
        try:
            data = await self._bus.request(
                self._topic, encode(request), timeout_s=max(2 * self._heartbeat_s, ANSWER_S_MIN)
            )
            reply = read_reply(data)
        except BusUnavailable:
            return None
        except DecodeError as error:
            self._metrics.undecodable.inc()
            log.warning("lease.undecodable", why=str(error))
            return None
        async with self._reply_lock:
            await self._handle_reply(reply, sent_at, known)
        if isinstance(reply, LeaseGranted) and reply.dead_peers:
            dead = {peer: until for peer, until in promises.items() if peer in reply.dead_peers}
            await self._keep_promises(self.guard.without_promises_to(dead))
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
            unbound_known=self._unbound_known,
            keeps_s_min=float(TIMEOUT_S_MIN + RECONNECT_S),
            machine=self._machine,
            is_lease_expired=self._clock() >= self.guard.valid_until,
            promised_s=max(0.0, self.guard.promised_until - self._clock()),
            promised_to=tuple(self.guard.promises),
        )

    async def _handle_reply(self, reply: LeaseReply, sent_at: float, known: _KnownPeers) -> None:
        if isinstance(reply, LeaseHeld):
            self.guard = self.guard.held(reply.hold_s, sent_at=sent_at)
            await self._update_watchdog()
            self.changed.notify()
            return
        self._answers_received += 1
        is_outdated = reply.term < self._journal.state.highest_term
        if reply.term > self._journal.state.highest_term:
            await self._journal.write(TermSeen(term=reply.term))
        match reply:
            case LeaseGranted():
                await self._handle_grant(reply, sent_at, known)
            case LeaseRefused(reason=reason):
                log.warning("lease.refused", reason=reason, term=reply.term)
                if reason == "forgotten" and not is_outdated:
                    self.guard = self.guard.forgotten(self._clock())
                    await self._update_watchdog()
                    self.changed.notify()
        self._on_reply(reply)

    async def _handle_grant(self, grant: LeaseGranted, sent_at: float, known: _KnownPeers) -> None:
        if self.guard.was_given_up(grant):
            # In failsafe they may have lived longer than the leader assumes.
            await self._kill_guests(self.guard.kept_by(grant))
        if self._by_storage is not None:
            self._by_storage.forget()
        before = self.guard
        was_valid = isinstance(before.result(self._clock()), Valid)
        self.guard = before.granted(grant, sent_at=sent_at, named=known.others)
        is_other = _persisted(self.guard) != _persisted(before)
        # First: from the next request, which lists the peers, the leader relies on this host to kill its guests.
        await self._update_watchdog()
        no_watchdog = "" if self._watchdog.is_enabled else "yes"
        for name, value in ((BOOT_NOTE, self._machine.boot_id), (NO_WATCHDOG_NOTE, no_watchdog)):
            if self._journal.state.notes.get(name, "") != value:
                self._journal.write_behind(NoteKept(name=name, value=value))
        if is_other:
            peers = dict(self.guard.others or {})
            kept = structs.replace(
                grant,
                peers=peers,
                keeps_peers=False,
                wants_inventory=False,
                arrivals=(),
                dead_peers=(),
                unbound=self.guard.unbound,
            )
            await self._journal.write(NoteKept(name=LEASE_NOTE, value=encode(kept).hex()))
        self._unbound_known = self.guard.unbound.version
        # Nobody waits for an extension: waiters look again when the lease would have ended.
        if is_other or not was_valid:
            self.changed.notify()

    async def _update_watchdog(self) -> None:
        guard = self.guard
        await self._watchdog.set_deadline(
            guard.watchdog_at, guard.fence_s / 3, guard.unbound, guard.hardware_timeout_s
        )

    # --- the peers ------------------------------------------------------------------------------

    async def _ask_peers(self) -> None:
        """Obtain promises near the end of the grace period, and release them when a lease is back.

        One task does both, so that no answer counts after its promise was released.
        """
        checked_at = -math.inf
        while True:
            now = self._clock()
            is_check_due = now >= max(
                self.guard.valid_until, checked_at + MEMBERSHIP_CHECK_INTERVAL_S
            )
            if self.guard.promises and now >= self.guard.promised_until:
                # An expired promise left in the journal would block starts after the next reboot.
                await self._keep_promises(replace(self.guard, promises={}))
            # Also after self-fencing: the other guests must stop, too, if the pool does not know this host.
            elif (is_check_due or self.guard.needs_peers(now)) and self.guard.others:
                checked_at = now
                await self._request_promises(self.guard.others, now)
                await anyio.sleep(max(0.0, now + self._heartbeat_s / 2 - self._clock()))
            elif now < self.guard.late_at and (bound := self._bound_peers(now)):
                await self._release_peers(bound)
                await anyio.sleep(self._heartbeat_s / 2)
            else:
                is_valid = isinstance(self.guard.result(now), Valid)
                await self.wait_changed(timeout_s=math.inf if is_valid else self._heartbeat_s)

    async def _request_promises(self, others: Mapping[str, str], now: float) -> None:
        question = self._question(now)
        answers = await self._ask_all(others, question)
        self.guard = self.guard.with_peer_answers(answers, question.promise_s, asked_at=now)
        await self._update_watchdog()
        self.changed.notify()

    def _question(self, now: float) -> PeerQuestion:
        question = self.guard.question(now)
        if question.promise_s:
            self._expect_promises(now)
        return question

    def _expect_promises(self, now: float) -> None:
        """Record that any peer may now give a promise, which has to be released later."""
        self._promised_by_peers_until = now + self.guard.promise_s
        self._released.clear()

    def _bound_peers(self, now: float) -> dict[str, str]:
        """Return the addresses, by uuid, of the peers that may still be bound by a promise to this host."""
        if now >= self._promised_by_peers_until:
            return {}
        others = self.guard.others or {}
        return {uuid: to for uuid, to in others.items() if uuid not in self._released}

    async def _release_peers(self, peers: Mapping[str, str]) -> None:
        """Release the peers from their promises, after this host has stopped relying on them.

        A peer without a lease may still read an old question from the storage heartbeat and promise
        again, so it counts as released only when it has a lease.
        """
        self.guard = self.guard.without_promises()
        await self._update_watchdog()
        release = PeerQuestion(asker=self._host, promise_s=0.0, is_release=True)
        answers = await self._ask_all(peers, release)
        self._released |= {uuid for uuid, answer in answers.items() if answer and answer.has_lease}

    async def _ask_by_storage(self, questions: NoteQuestions) -> None:
        """Ask and answer the peers through shared storage while renewals are missing: the whole network may be down."""
        while True:
            now, others = self._clock(), tuple(self.guard.others or ())
            if now < self.guard.late_at or not 0 < len(others) < HOSTS_MAX:
                questions.forget()
                left_s = self.guard.late_at - now
                await anyio.sleep(max(NOTES_PAUSE_S, min(left_s, self._heartbeat_s)))
                continue
            promise = await questions.ask(others, self._question(now), self._promise, now=now)
            if promise != NO_PROMISE:
                self.guard = self.guard.with_promises(promise.promise_s, asked_at=promise.asked_at)
                await self._update_watchdog()
                self.changed.notify()
            await anyio.sleep(NOTES_PAUSE_S)

    async def _promise(self, asker: str, promise_s: float) -> None:
        await self._keep_promises(self.guard.promising(asker, promise_s, self._clock()))

    async def _ask_all(
        self, others: Mapping[str, str], question: PeerQuestion
    ) -> dict[str, PeerAnswer | None]:
        answers: dict[str, PeerAnswer | None] = {}

        async def ask(uuid: str, address: str) -> None:
            answers[uuid] = await self._peers.ask(
                address, question, timeout_s=max(self._heartbeat_s / 2, PEER_S_MIN)
            )

        async with anyio.create_task_group() as tasks:
            for uuid, address in others.items():
                tasks.start_soon(ask, uuid, address)
        return answers

    # --- the guests -----------------------------------------------------------------------------

    async def _watch(self) -> None:
        logged: type | None = None
        while True:
            result = self.guard.result(self._clock())
            self._metrics.lease_valid.set(isinstance(result, Valid | Expiring))
            if type(result) is not logged:
                logged = type(result)
                log.info("lease.changed", status=str(result))
                if isinstance(result, MustFence):
                    self._metrics.fencings.inc()
            if isinstance(result, MustFence):
                await self._kill_guests(self.guard.unbound)
                await self.changed.wait(timeout_s=self._heartbeat_s)
            else:
                await self.wait_changed(timeout_s=math.inf)
