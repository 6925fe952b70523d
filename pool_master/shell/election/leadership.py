"""Leader election through one key in NATS that is changed only by compare-and-set.

Problem: one master at a time must write the event log and grant leases, and another must take over
when it fails. A standby cannot distinguish a dead leader from a slow or isolated one.

Mechanism: the leader holds the *leader key*. The revision at which it acquired the key is its term.

- A standby (`campaign`) acquires the key immediately if the leader has released it, or if the
  leader's process has certainly exited. Otherwise it waits until the key has been unchanged for
  TAKEOVER_TIMEOUT_S. That time counts only while the log store is available, and the standby's own
  probe write must succeed, because a store outage does not prove that the leader is dead. If the
  leader has also stopped contacting its witnesses, the store need only have been available for the
  last LEADER_SILENCE_TIMEOUT_S.
- The leader (`maintain`) renews the key until another master acquires it or its authority expires.

Safety: each right of a leader counts from when it sent its last successful renewal, and expires at
its own time.

- `is_unchallenged`: no other master can be the leader yet, so this one may respond to clients
  without appending to the log.
- `may_grant`: the leader may grant leases. This ends before a successor assumes that it has ended,
  and ends early if the leader is isolated (core/leases/authority.py).
- `has_authority`: the leader may keep trying to renew the key and to append. The log's
  compare-and-set decides who may write; clocks never do.

The key lists the leader's witnesses, and states how long earlier leaders may still grant leases. A
successor needs both to calculate when the guests of an unreachable host have certainly stopped. It
restarts them only after that time, which prevents split brain.

See docs/design/event-log.md#elections.
"""

import asyncio
import contextlib
import functools
import math
import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import structlog
from msgspec import Struct, structs

from pool_master.core.leases.authority import (
    LEADER_SILENCE_TIMEOUT_S,
    PROMISE_S,
    Authority,
    Predecessor,
    PredecessorLimits,
    Renewal,
    WitnessQuestion,
)
from pool_master.core.leases.lease import LeaseTimes
from pool_master.shell.election.witnesses import Witnesses
from shared.messaging.bus import BusUnavailable, KeyValue, WrongLastSequence
from shared.protocol.codec import DecodeError, decode, encode

log = structlog.get_logger(__name__)

RENEW_INTERVAL_S: Final = 1.0
RENEW_RETRY_DELAY_S: Final = 0.1
RELEASE_ATTEMPTS_MAX: Final = 5
# How long the key must be unchanged before a standby takes over.
TAKEOVER_TIMEOUT_S: Final = 3.0
REQUEST_TIMEOUT_S: Final = 2.0
# The shorter timeout for reading the key while no leader is active. The log store never responds to
# a request that was sent before it finished its own Raft election.
LEADERLESS_READ_TIMEOUT_S: Final = 1.0
# A standby reads the key often enough to notice a store outage, which does not prove that the
# leader is dead.
POLL_INTERVAL_S: Final = 0.5
# The poll interval while a takeover is due but has not yet succeeded.
TAKEOVER_POLL_INTERVAL_S: Final = 0.15
# The largest assumed relative difference between the rates of two masters' clocks.
CLOCK_DRIFT_MAX: Final = 0.1
ANY_OTHER_MASTER: Final = "*"
# A witness's promise outlasts two of these intervals, so one request may be lost.
WITNESS_REQUEST_INTERVAL_S: Final = 0.5
# How long the key announces a longer grace period that a host has requested but not yet been
# granted.
GRACE_REQUEST_TTL_S: Final = 5.0


class LeaderKey(Struct, frozen=True, kw_only=True):
    """The value of the leader key, which identifies the leader and its timing limits.

    Attributes:
        master: the leader's name.
        address: the address of its API.
        process: the ID of its process, which masters on the same machine can check.
        beat: a counter that increases with each renewal.
        released: the leader has stepped down.
        transfer_target: the name of the intended successor; "" for any master, and "*" for any
            other master.
        authority_s: the leader's configured `authority_s`.
        dead_after_s: how long after a grant by this leader the host's guests have certainly
            stopped, including the grace period.
        grace_s: how long after this renewal the leases of earlier leaders may keep guests running.
        witnesses: the masters whose promises let the leader grant leases for longer than `alone_s`.
        alone_s: how long after a renewal a leader with witnesses may grant without a promise.
        grants_s: how long after this renewal earlier leaders may still grant leases.
    """

    master: str
    address: str
    process: str
    beat: int = 0
    released: bool = False
    transfer_target: str = ""
    authority_s: float = 0.0
    dead_after_s: float = 0.0
    grace_s: float = 0.0
    witnesses: tuple[str, ...] = ()
    alone_s: float = 0.0
    grants_s: float = 0.0


def own_process_id() -> str:
    """Return an ID for this process that is unique across machines and boots."""
    return process_identity(os.getpid())


def process_identity(pid: int) -> str:
    """Return the globally unique ID of the local process `pid`, or "" if it does not exist."""
    try:
        started = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19]
        return f"{_pid_scope()}/{pid}/{started}"
    except OSError:
        return ""


def has_process_exited(process: str) -> bool:
    """Return whether the process with this `process_identity` has certainly exited.

    The result is False for a process of another machine, boot or PID namespace.
    """
    pid_scope, _, pid = process.rpartition("/")[0].rpartition("/")
    try:
        # In another container, the same PID refers to a different process.
        return pid_scope == _pid_scope() and process_identity(int(pid)) != process
    except OSError:
        return False


@functools.cache
def _pid_scope() -> str:
    """Return an ID for the current boot and PID namespace, within which PIDs are meaningful."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return f"{boot}/{os.stat('/proc/self/ns/pid').st_ino}"


@dataclass(frozen=True, slots=True)
class Election:
    """The result of an election that this master has won.

    Attributes:
        term: the revision at which this master acquired the leader key.
        predecessor: when earlier leaders have certainly stopped granting leases.
        is_takeover: the previous leader was another process, and did not release the key.
    """

    term: int
    predecessor: Predecessor
    is_takeover: bool = False


class Leadership:
    """Acquires, renews and releases the leader key for one master.

    Args:
        key: the leader key.
        probe: a key that standbys write to check that the log store accepts writes.
        me: the key's value for this master.
        times: the master's timing parameters.
        witnesses: this master's client for the witness protocol.
        may_lead: returns whether this master is currently eligible to become the leader.
    """

    def __init__(
        self,
        key: KeyValue,
        probe: KeyValue,
        me: LeaderKey,
        *,
        times: LeaseTimes,
        witnesses: Witnesses,
        may_lead: Callable[[], bool] = lambda: True,
    ) -> None:
        self.leader: LeaderKey | None = None
        self.witnesses = witnesses
        # The grace periods that follow from the pool's state (core/leases/grace_period.py).
        self.configured_grace_s: Callable[[], float] = lambda: 0.0
        self.longest_grace_s: Callable[[], float] = lambda: 0.0
        # Returns when a host on another machine last requested a lease.
        self.last_host_contact_at: Callable[[], float] = lambda: -math.inf
        self._key = key
        self._probe = probe
        self._me = structs.replace(me, authority_s=times.authority_s, alone_s=PROMISE_S)
        self._authority = Authority(times.authority_s)
        self._is_renewing = asyncio.Event()
        self._predecessor = Predecessor(0.0)
        self._predecessor_limits = PredecessorLimits(unwitnessed_until=0.0, authority_until=0.0)
        self._takeover_timeout_s = TAKEOVER_TIMEOUT_S
        self._may_lead = may_lead
        self._revision = 0
        self._term = 0
        self._times = times
        # The grace period in the key as last sent.
        self._announced_grace_s = 0.0
        # When the grace periods granted so far end, not counting the leases that precede them.
        self._grace_ends_at = 0.0
        self._requested_grace_s, self._requested_until = 0.0, 0.0

    def has_authority(self) -> bool:
        """Return whether this master's authority as the leader has not expired yet.

        The authority lasts for `authority_s` after the last successful renewal of the leader key.
        """
        return asyncio.get_running_loop().time() < self._authority.expires_at

    def may_grant(self) -> bool:
        """Return whether this master may grant leases now.

        A successor assumes that this master may grant for at least as long.
        """
        return self._authority.may_grant(asyncio.get_running_loop().time(), self.last_contact_at())

    def last_contact_at(self) -> float:
        """Return when this master last received anything from another machine."""
        return max(self.witnesses.last_contact_at, self.last_host_contact_at())

    def grace_s(self) -> float:
        """Return the grace period that a host gets with a lease now (seconds)."""
        return min(self.configured_grace_s(), self._authority.grace_s)

    def grant_grace(self, wanted_s: float) -> float:
        """Record the grace period of a lease that is being granted, and return its length.

        The result is at most `wanted_s`, and at most what the stored key announces: a successor
        waits only for the time that it finds there. If that is too short, the next renewal of the
        key announces `wanted_s`, so that the host gets it with a later lease.
        """
        now = asyncio.get_running_loop().time()
        grace_s = min(wanted_s, self._authority.grace_s)
        if grace_s < wanted_s and wanted_s >= self._pending_grace_s(now):
            self._requested_grace_s, self._requested_until = wanted_s, now + GRACE_REQUEST_TTL_S
        self._grace_ends_at = max(self._grace_ends_at, now + grace_s)
        return grace_s

    def _pending_grace_s(self, now: float) -> float:
        """Return the longer grace period that a host has recently requested, or 0 if there is none."""
        return self._requested_grace_s if now < self._requested_until else 0.0

    def is_unchallenged(self) -> bool:
        """Return whether it is certain that no other master has become the leader.

        A standby waits for TAKEOVER_TIMEOUT_S from when it saw the last renewal, which is after the
        renewal was sent. The authority to grant leases lasts longer, because a successor can wait
        for it to expire. It cannot compensate in that way for stale responses to clients.
        """
        safe_s = self._takeover_timeout_s * (1.0 - CLOCK_DRIFT_MAX)
        return asyncio.get_running_loop().time() < self._authority.renewed_at + safe_s

    async def campaign(self) -> Election:
        """Wait until this master may acquire the leader key, acquire it, and return the new term.

        Store outages and lost races are retried indefinitely. Meanwhile, the attribute `leader` has
        the key as last read.
        """
        loop = asyncio.get_running_loop()
        seen_revision, seen_at = -1, loop.time()
        unchanged_since: float | None = None
        while True:
            limits: PredecessorLimits | None = None
            try:
                timeout_s = (
                    REQUEST_TIMEOUT_S
                    if self.witnesses.is_leader_active()
                    else LEADERLESS_READ_TIMEOUT_S
                )
                entry = await self._key.get(timeout_s=timeout_s)
                revision, value = entry or (0, b"")
                if revision != seen_revision:
                    seen_revision, seen_at, unchanged_since = revision, loop.time(), None
                    if leader := decode_leader_key(value):
                        # The renewal may be much older, because no master can read the key during a
                        # store outage.
                        sent_before = self.witnesses.sent_before(leader.process, leader.beat)
                        seen_at = min(seen_at, sent_before)
                    self.leader = leader
                if unchanged_since is None:
                    unchanged_since = loop.time()
                limits = self._takeover_limits(
                    seen_at, self._time_without_renewal_s(seen_at, unchanged_since)
                )
                if limits is not None and self._may_lead() and await self._probe_store():
                    return await self._acquire(revision, limits)
            except BusUnavailable as error:
                log.warning("leadership.store_unavailable", why=str(error))
                # A store outage restarts the takeover timeout, but does not change when the key was
                # first seen.
                unchanged_since = None
            except WrongLastSequence:
                log.info("leadership.lost_race")
            unchanged_s = 0.0 if unchanged_since is None else loop.time() - unchanged_since
            is_takeover_due = limits is not None or unchanged_s >= self._takeover_timeout_s
            await asyncio.sleep(
                TAKEOVER_POLL_INTERVAL_S
                if is_takeover_due
                else min(POLL_INTERVAL_S, self._takeover_timeout_s - unchanged_s)
            )

    def _time_without_renewal_s(self, seen_at: float, store_available_since: float) -> float:
        """Return the time without a key renewal that counts toward the takeover timeout.

        Normally only the time since `store_available_since` counts. The whole time since the key
        was read at `seen_at` counts if the leader has also stopped contacting its witnesses, and
        the store has been available for LEADER_SILENCE_TIMEOUT_S.
        """
        now = asyncio.get_running_loop().time()
        available_s = now - store_available_since
        is_gone = not self.witnesses.is_leader_active() and available_s >= LEADER_SILENCE_TIMEOUT_S
        return now - seen_at if is_gone else available_s

    def _takeover_limits(self, seen_at: float, unchanged_s: float) -> PredecessorLimits | None:
        """Return the limits on earlier leaders' grants, or None if a takeover is not yet due.

        A takeover is due immediately if the key is missing or invalid, was released to this master
        or to any master, or is held by this process or by one that has exited. Otherwise it is due
        after the takeover timeout.

        Args:
            seen_at: the loop time at which the key's current revision was first seen.
            unchanged_s: how long the leader has not renewed the key.
        """
        leader, now = self.leader, asyncio.get_running_loop().time()
        if leader is None:
            dead_after_s = self._unknown_dead_after_s()
            return PredecessorLimits(
                unwitnessed_until=now, authority_until=now, dead_after_s=dead_after_s
            )
        if leader.released:
            # If the designated successor does not acquire the key, any master may after the
            # takeover timeout.
            may_acquire = (
                self._is_transfer_target(leader) or unchanged_s >= self._takeover_timeout_s
            )
            return (
                self._limits_from_key(leader, seen_at, stopped_at=seen_at) if may_acquire else None
            )
        if leader.process == self._me.process or has_process_exited(leader.process):
            return self._limits_from_key(leader, seen_at, stopped_at=now)
        if unchanged_s < self._takeover_timeout_s:
            return None
        authority_s = max(self._authority.authority_s, leader.authority_s)
        limits = self._limits_from_key(leader, seen_at, stopped_at=seen_at + authority_s)
        unwitnessed_until = self._limits_from_key(
            leader, seen_at, stopped_at=seen_at + leader.alone_s
        ).authority_until
        return replace(limits, witnesses=leader.witnesses, unwitnessed_until=unwitnessed_until)

    def _limits_from_key(
        self, leader: LeaderKey, seen_at: float, *, stopped_at: float
    ) -> PredecessorLimits:
        """Return until when earlier leaders may grant leases and their leases keep guests running.

        Args:
            leader: the previous leader's key.
            seen_at: the loop time at which that key was first seen; its durations count from then.
            stopped_at: the loop time by which that leader has certainly stopped granting leases.
        """
        until = max(stopped_at, seen_at + leader.grants_s)
        return PredecessorLimits(
            unwitnessed_until=until,
            authority_until=until,
            # The key that a store repair writes in place of a lost one has no value here.
            dead_after_s=leader.dead_after_s or self._unknown_dead_after_s(),
            earlier_dead_at=seen_at + leader.grace_s,
            last_seen_at=seen_at,
        )

    def _unknown_dead_after_s(self) -> float:
        """Return the seconds after a lease grant by which a host has certainly stopped its guests.

        This value is assumed for a previous leader whose key was lost, so it uses the longest known
        grace period.
        """
        return self._times.dead_after_s(max(self.longest_grace_s(), self.configured_grace_s()))

    def _is_transfer_target(self, leader: LeaderKey) -> bool:
        """Return whether this master may immediately acquire the key that `leader` released."""
        if leader.transfer_target == ANY_OTHER_MASTER:
            return leader.process != self._me.process
        return leader.transfer_target in {"", self._me.master}

    async def _probe_store(self) -> bool:
        """Write the probe key to check that the log store accepts writes; return True or raise."""
        entry = await self._probe.get(timeout_s=REQUEST_TIMEOUT_S)
        revision = entry[0] if entry else 0
        await self._probe.put(
            self._me.master.encode(), revision=revision, timeout_s=REQUEST_TIMEOUT_S
        )
        return True

    async def _acquire(self, revision: int, limits: PredecessorLimits) -> Election:
        """Acquire the leader key by compare-and-set on `revision`, and start a term.

        This starts the leader's authority, and stores `limits` as the bounds on earlier leaders'
        grants.

        Raises:
            WrongLastSequence: another master has written the key since `revision`.
            BusUnavailable: the log store does not respond.
        """
        sent_at = asyncio.get_running_loop().time()
        self._predecessor_limits = limits
        self._predecessor = Predecessor(
            limits.stopped_at({}), limits.dead_at({}), limits.last_seen_at
        )
        previous = self.leader
        is_takeover = (
            previous is not None and not previous.released and previous.process != self._me.process
        )
        # No witness has been asked yet in this term.
        self._me = self._next_key_value(())
        self._revision = self._term = await self._key.put(
            encode(self._me), revision=revision, timeout_s=REQUEST_TIMEOUT_S
        )
        self._authority.end()
        self._authority.record_sent(self._renewal(sent_at))
        self.leader = self._me
        log.info("leadership.won", term=self._revision, grace_s=self._me.grace_s)
        return Election(self._term, self._predecessor, is_takeover)

    def _next_key_value(self, witnesses: tuple[str, ...]) -> LeaderKey:
        """Return the key's value for the next write, and record the grace period that it announces."""
        now = asyncio.get_running_loop().time()
        # After the timeout was shortened, the key still covers the longer grace periods granted
        # before.
        self._announced_grace_s = max(
            self.configured_grace_s(), self._pending_grace_s(now), self._grace_ends_at - now
        )
        return structs.replace(
            self._me,
            beat=self._me.beat + 1,
            dead_after_s=self._times.dead_after_s(self._announced_grace_s),
            grants_s=max(0.0, self._predecessor.stopped_at - now),
            grace_s=max(0.0, self._predecessor.dead_at - now),
            witnesses=witnesses,
        )

    def _renewal(self, sent_at: float) -> Renewal:
        """Return a `Renewal` with the current key's counter, witnesses and grace period.

        `sent_at` is the loop time at which the write of that key was sent.
        """
        me, grace_s = self._me, self._announced_grace_s
        return Renewal(beat=me.beat, sent_at=sent_at, witnesses=me.witnesses, grace_s=grace_s)

    async def maintain(self) -> None:
        """Renew the leader key and the witnesses' promises; return when the leadership is lost.

        The leadership is lost when another master acquires the key, or when the authority expires.
        """
        async with asyncio.TaskGroup() as group:
            witness_task = group.create_task(self._poll_witnesses())
            await self._renew_until_lost()
            witness_task.cancel()
        log.warning("leadership.lost")

    async def _renew_until_lost(self) -> None:
        loop = asyncio.get_running_loop()
        delay_s = RENEW_INTERVAL_S
        while True:
            await asyncio.sleep(delay_s)
            delay_s, sent_at = RENEW_INTERVAL_S, loop.time()
            self._me = self._next_key_value(self._authority.next_witnesses(sent_at))
            self._authority.record_sent(self._renewal(sent_at))
            self._is_renewing.set()
            try:
                self._revision = await self._key.put(
                    encode(self._me), revision=self._revision, timeout_s=REQUEST_TIMEOUT_S
                )
                self._authority.record_stored(self._me.beat)
            except WrongLastSequence:
                self._authority.record_refused(self._me.beat)
                if not await self._still_holds_key():
                    break
            except BusUnavailable as error:
                log.warning("leadership.renewal_failed", why=str(error))
                if not self.has_authority():
                    break
                # The client reconnects to another NATS server. A prompt retry renews the key before
                # a standby takes over.
                delay_s = RENEW_RETRY_DELAY_S
        self._authority.end()

    async def _still_holds_key(self) -> bool:
        """Return whether this master still holds the key and has authority.

        Called after a rejected renewal: an earlier one may have been stored although its response
        was lost. In that case, its revision is adopted and it counts as a successful renewal. If
        the key cannot be read, only the authority counts.
        """
        try:
            key = await self._read_own_key()
        except BusUnavailable:
            return self.has_authority()
        if key is None:
            return False
        self._authority.record_stored(key.beat)
        return self.has_authority()

    async def _read_own_key(self) -> LeaderKey | None:
        """Return the stored key and adopt its revision, or None if this process does not hold it."""
        entry = await self._key.get(timeout_s=REQUEST_TIMEOUT_S)
        key = None if entry is None else decode_leader_key(entry[1])
        if entry is None or key is None or key.process != self._me.process:
            return None
        self._revision = entry[0]
        return key

    async def _poll_witnesses(self) -> None:
        """Request promises from the other masters periodically, until cancelled.

        Each round first queries the predecessor's witnesses for the end of their promises, unless
        they have already responded. Their responses can shorten the wait for the predecessor.
        """
        witnesses = self.witnesses
        witnesses.begin_term(self._term)
        promises = dict(witnesses.own_promise())
        while True:
            missing = [name for name in self._predecessor_limits.witnesses if name not in promises]
            if missing:
                promises |= await witnesses.fetch_earlier_promises(missing, self._witness_request())
                self._predecessor.stopped_at = self._predecessor_limits.stopped_at(promises)
                self._predecessor.dead_at = self._predecessor_limits.dead_at(promises)
            # Current witnesses are added explicitly, because the registry lists no live masters
            # during a store outage.
            self._is_renewing.clear()
            promising = self._authority.masters_with_promise(asyncio.get_running_loop().time())
            names = dict.fromkeys(
                (*self._authority.witnesses, *promising, *witnesses.live_masters())
            )
            await witnesses.request_promises(
                names, self._witness_request(), self._authority.record_promise
            )
            # Also send a request with each renewal. A successor that could not read the renewal
            # from the store then knows when it was sent.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(WITNESS_REQUEST_INTERVAL_S):
                    await self._is_renewing.wait()

    def _witness_request(self) -> WitnessQuestion:
        return WitnessQuestion(
            term=self._term,
            authority_s=self._authority.authority_s,
            process=self._me.process,
            beat=self._me.beat,
        )

    async def release(self, transfer_target: str = "") -> None:
        """Give up the authority and mark the key as released, so that a successor need not wait.

        `transfer_target` is the name of the intended successor, "" for any master, or
        ANY_OTHER_MASTER. A failure is only logged.
        """
        self._authority.end()
        key = structs.replace(
            self._next_key_value(()), released=True, transfer_target=transfer_target
        )
        try:
            for _ in range(RELEASE_ATTEMPTS_MAX):
                if await self._try_store(key):
                    return
                # A renewal that was interrupted by stepping down may have been stored, or may still
                # be stored.
                if await self._read_own_key() is None:
                    break
                await asyncio.sleep(RENEW_RETRY_DELAY_S)
            log.warning("leadership.release_failed", why="the key has changed")
        except BusUnavailable as error:
            log.warning("leadership.release_failed", why=str(error))

    async def _try_store(self, key: LeaderKey) -> bool:
        """Store the key; return False if it has changed since this master's last known revision."""
        try:
            await self._key.put(encode(key), revision=self._revision, timeout_s=REQUEST_TIMEOUT_S)
        except WrongLastSequence:
            return False
        return True


@functools.lru_cache(maxsize=4)
def decode_leader_key(value: bytes) -> LeaderKey | None:
    """Return the decoded leader key, or None if `value` is empty or invalid."""
    if not value:
        return None
    try:
        return decode(value, LeaderKey)
    except DecodeError:
        return None
