"""Failure detection: declares hosts dead or unreachable (I12).

Problem: once a host is declared dead (`HostDeclaredDead`), its VMs may restart elsewhere. If the
host is only isolated and still runs them, the result is split brain.

Mechanism: the leader declares a host dead only on proof. Either its lease, grace period and
self-fencing time have expired (core/leases/lease.py), or its fence device confirms that the power
is off (power_fencing.py), or an operator confirms that it is dead.

Safety:
- An expired lease is proof only if the host certainly self-fences. That is not certain if it has no
  watchdog, or while no host has a lease. Such a host is marked as unreachable, and its VMs are not
  restarted.
- An expired lease is no proof for a host that has not reported since the pool was restored from a
  backup.
- A leader that may itself be isolated does not use the proof while it could restart no VM
  (core/ha/isolated_leader.py).
- A host gets no lease while it is being declared dead.
- Hosts that fail together are declared dead together, so that the limit on simultaneous failures
  (core/ha/restart_throttle.py) counts all of them.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

import structlog

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.bindings import is_drained
from pool_master.core.ha.restart_throttle import (
    SIMULTANEOUS_WINDOW_S,
    counts_towards_storm,
    is_storm,
    unprovable_death_reason,
)
from pool_master.core.leases.first_lease import lacks_steady_member
from pool_master.core.leases.lease import LeaseTable
from pool_master.core.log.context import Context
from pool_master.core.log.events import Actor, ActorKind, Event
from pool_master.core.reconciler.host_death import decide_declare_dead, decide_lease_lost
from pool_master.core.reconciler.inventory import awaits_timeout, decide_host_unreachable
from pool_master.core.rules.allowed.host_operations import recovery_advice
from pool_master.core.rules.internal_errors import contain_errors
from pool_master.core.rules.lookup import host_of
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.shell.hosts.fencing import Fencing
from pool_master.shell.hosts.power_fencing import PowerFencing
from pool_master.shell.log.writer import Proposal, Writer
from shared.process.event_loop import loop_time
from shared.protocol.codec import datetime_from_us
from shared.xenapi.errors import HostIsLive, XenApiError
from shared.xenapi.refs import HostRef

log = structlog.get_logger(__name__)

POLL_INTERVAL_S: Final = 0.25
# Avoids a busy loop when a timer fires slightly early.
POLL_DELAY_S_MIN: Final = 0.005
# A running host finds a restored pool within this time. It polls the masters once a minute.
RESTORE_SILENCE_TIMEOUT_S: Final = 80.0


class FailureDetector:
    """Detects failed hosts during one leader's term.

    Args:
        writer: the leader's writer.
        leases: the leases that this leader has granted.
        fencing: the fence devices in this master's configuration.
        may_grant: returns whether this leader currently has the authority to grant leases.
        discard_inventory: takes a host's UUID, and makes the host send a new inventory when it
            returns.
    """

    def __init__(
        self,
        writer: Writer,
        leases: LeaseTable,
        fencing: Fencing,
        *,
        may_grant: Callable[[], bool],
        discard_inventory: Callable[[str], None],
    ) -> None:
        self._writer = writer
        self._internal_errors = writer.internal_errors
        self._leases = leases
        self._may_grant = may_grant
        self._discard_inventory = discard_inventory
        self._refusal_counts: dict[str, int] = {}
        self.power = PowerFencing(
            writer,
            leases,
            fencing,
            may_grant=may_grant,
            discard_inventory=discard_inventory,
            refuse_leases=self._refuse_leases,
        )

    def refuses_lease(self, host_uuid: str) -> bool:
        """Return whether the host gets no lease because it is being fenced or declared dead."""
        return host_uuid in self._refusal_counts

    async def watch(self) -> None:
        """Declare hosts dead or unreachable when their timeout expires, until cancelled.

        The loop polls frequently only while some host has no lease.
        """
        actor = Actor(ActorKind.MASTER, self._writer.pool.master)
        while True:
            await asyncio.sleep(self._next_check_delay_s())
            # Usually there are no suspects, and checking every host of a large pool would be
            # expensive.
            suspects = self._suspects()
            await self._declare_expired_dead(suspects, actor)
            for host in suspects:
                with self._internal_errors.isolate(f"failure detection of {host.name_label}"):
                    await self._check_unreachable(host, actor)

    async def _check_unreachable(self, host: Host, actor: Actor) -> None:
        """Mark the host as unreachable if its timeout has expired without proof that it is dead.

        The host must then send a new inventory when it returns.
        """
        if self._should_declare_unreachable(self._writer.pool, host):
            self._discard_inventory(host.uuid)
            await self._declare_unreachable(host, actor)

    def _next_check_delay_s(self) -> float:
        """Return the seconds until the next check.

        While all hosts have leases, the check waits for the first lease to expire, and at least
        POLL_INTERVAL_S. Hosts that join in the meantime have later deadlines. Otherwise the delay
        is POLL_INTERVAL_S, or less if a host can be declared dead sooner.
        """
        now, uuids = loop_time(), [host.uuid for host in self._writer.pool.hosts.values()]
        if (left_s := self._leases.remaining_s(uuids, now)) > 0:
            return max(POLL_INTERVAL_S, left_s)
        due_s = (self._leases.surely_dead_at(uuid) - now for uuid in uuids)
        return min(
            (max(POLL_DELAY_S_MIN, each) for each in due_s if 0 < each < POLL_INTERVAL_S),
            default=POLL_INTERVAL_S,
        )

    def _suspects(self) -> list[Host]:
        """Return the hosts without a lease from this leader; no others can be declared dead.

        Also lets the lease table record a period in which no host has a lease (`detect_grant_gap`).
        """
        now = asyncio.get_running_loop().time()
        self._leases.detect_grant_gap(now)
        hosts = self._writer.pool.hosts.values()
        return [host for host in hosts if not self._leases.has_lease(host.uuid, now)]

    @contextlib.contextmanager
    def _refuse_leases(self, host_uuid: str) -> Iterator[None]:
        """Refuse the host's lease requests for the duration of the block. Blocks may overlap."""
        self._refusal_counts[host_uuid] = self._refusal_counts.get(host_uuid, 0) + 1
        try:
            yield
        finally:
            self._refusal_counts[host_uuid] -= 1
            if not self._refusal_counts[host_uuid]:
                del self._refusal_counts[host_uuid]

    # --- declaring a host dead after its lease has expired

    def is_proven_dead(self, pool: Pool, host: Host) -> bool:
        """Return whether the host's expired lease proves that it has self-fenced.

        The event log may not record that yet.
        """
        now = asyncio.get_running_loop().time()
        has_grace = not is_drained(pool, host)
        return not self._missing_proof_reason(pool, host, now) and self._leases.is_surely_dead(
            host.uuid, now, has_grace=has_grace
        )

    def _should_declare_dead(self, pool: Pool, host: Host) -> bool:
        """Return whether the host is proven dead, but not yet declared dead in the log.

        The result is False while this leader may not grant leases.
        """
        current = pool.hosts.get(host.ref, host)
        return (
            self.is_proven_dead(pool, current) and not pool.is_lost(host.ref) and self._may_grant()
        )

    def _should_declare_unreachable(self, pool: Pool, host: Host) -> bool:
        """Return whether a live or an unconfirmed host has timed out without proof of death.

        The result is False while this leader may not grant leases.
        """
        now = asyncio.get_running_loop().time()
        leases, has_grace = self._leases, not is_drained(pool, host)
        expires_at = leases.expires_at(host.uuid, has_grace=has_grace)
        is_due = now >= max(expires_at, leases.since + leases.times.dead_after_s())
        if host.ref in pool.unconfirmed_hosts:
            last_at = max(leases.since, leases.last_request_at(host.uuid))
            is_due = now >= last_at + RESTORE_SILENCE_TIMEOUT_S
        return (
            is_due
            and bool(self._missing_proof_reason(pool, pool.hosts.get(host.ref, host), now))
            and awaits_timeout(pool, host.ref)
            and self._may_grant()
        )

    def _missing_proof_reason(self, pool: Pool, host: Host, now: float) -> str:
        """Return why the host's timeout would not prove that it has self-fenced, or "" if it would."""
        if reason := unprovable_death_reason(pool, host):
            return reason
        if self._leases.detect_grant_gap(now):
            return "no other host has a lease either, so it may still be running its guests"
        if now < self._leases.postponed_until and not is_drained(pool, host):
            return "the leader may itself be isolated, and could not restart its VMs"
        if lacks_steady_member(pool, host, partial(self._leases.is_steady, now=now)):
            return (
                "it may not know about a new host, and no other host has held a lease for "
                "long enough"
            )
        return ""

    async def _declare_expired_dead(self, suspects: list[Host], actor: Actor) -> None:
        """Declare all suspects dead whose expired lease is proof, in one log record.

        Nothing is written while this leader may not grant leases, or while more failures may turn
        these into a restart storm. The hosts get no lease during the write, and must send a new
        inventory when they return. A failed write is only logged.
        """
        pool = self._writer.pool
        dead_hosts = [host for host in suspects if self._should_declare_dead(pool, host)]
        if not dead_hosts or self._is_restart_storm_pending(pool, suspects):
            return

        def decide(pool: Pool) -> list[Event]:
            draft = Draft(pool, self._context(actor))
            for host in dead_hosts:
                # Checked again, because the host may have returned while the log was unavailable.
                if self._should_declare_dead(draft.pool, host):
                    evidence, silence_us = self._evidence(host)
                    decide_dead = partial(
                        decide_lease_lost, draft.pool, host.ref, evidence, silence_us=silence_us
                    )
                    draft.add(
                        *contain_errors(draft.pool, f"loss of {host.name_label}", decide_dead)
                    )
            return draft.events

        with contextlib.ExitStack() as refusals:
            for host in dead_hosts:
                self._discard_inventory(host.uuid)
                refusals.enter_context(self._refuse_leases(host.uuid))
            await self._write(
                Proposal(decide, actor, self._command_id("lost", dead_hosts[0]), "lease expired")
            )

    def _is_restart_storm_pending(self, pool: Pool, suspects: list[Host]) -> bool:
        """Return whether to delay declaring hosts dead because a restart storm may be developing.

        That is the case if too many hosts are failing together, and some are not yet proven dead.
        Only hosts that will be proven dead when their deadline passes are worth waiting for.
        """
        now = asyncio.get_running_loop().time()
        failing = [
            host
            for host in suspects
            if counts_towards_storm(pool, host)
            and self._leases.surely_dead_at(host.uuid) <= now + SIMULTANEOUS_WINDOW_S
        ]
        return is_storm(pool, len(failing)) and any(
            not self._should_declare_dead(pool, host)
            and not self._missing_proof_reason(pool, pool.hosts[host.ref], now)
            for host in failing
        )

    def _context(self, actor: Actor) -> Context:
        now = datetime_from_us(self._writer.now_us())
        return Context(command_id="lost", now=now, actor=actor, label="lease expired")

    async def _declare_unreachable(self, host: Host, actor: Actor) -> None:
        """Record in the event log that the host is unreachable, if that is still true."""

        def decide(pool: Pool) -> list[Event]:
            if not self._should_declare_unreachable(pool, host):
                return []
            current = pool.hosts.get(host.ref, host)
            reason = self._missing_proof_reason(pool, current, asyncio.get_running_loop().time())
            evidence, silence_us = self._evidence(host)
            return decide_host_unreachable(
                pool, host.ref, f"{evidence}, and {reason}", silence_us=silence_us
            )

        await self._write(Proposal(decide, actor, self._command_id("silent", host), "no lease"))

    def _command_id(self, kind: str, host: Host) -> str:
        return f"{kind}/{host.ref}/{self._writer.tail.position}"

    async def _write(self, proposal: Proposal) -> None:
        """Submit a proposal and wait for it; a failure is only logged."""
        try:
            await self._writer.submit(proposal)
        except XenApiError as error:
            log.warning("failure_detector.write_failed", what=proposal.command_id, why=str(error))

    def _evidence(self, host: Host) -> tuple[str, int]:
        """Return how long the host has had no lease: as text for users, and in microseconds."""
        silence_s = round(self._leases.silence_s(host.uuid, loop_time()), 1)
        text = f"no lease for {silence_s:.1f} s"
        if host.uuid not in self._leases.granted_at:
            text += ", since the last leader change began"
        return text, round(silence_s * 1_000_000)

    # --- declaring a host dead on an operator's request

    async def declare_dead(self, ref: HostRef, reason: str, context: Context) -> None:
        """Declare a host dead on an operator's request, without waiting for the HA timeout.

        Returns when the events are in the log. The host gets no lease in the meantime, and must
        send a new inventory afterwards.

        Raises:
            HostIsLive: the host has a lease, or may have one from the previous leader.
        """
        host = host_of(self._writer.pool, ref)

        def decide(pool: Pool) -> list[Event]:
            if self._leases.may_have_lease(host.uuid, asyncio.get_running_loop().time()):
                advice = recovery_advice(pool, ref)
                raise HostIsLive(ref, advice) if advice else HostIsLive(ref)
            return decide_declare_dead(pool, ref, reason, context)

        with self._refuse_leases(host.uuid):
            self._discard_inventory(host.uuid)
            await self._writer.submit(
                Proposal(decide, context.actor, context.command_id, context.label)
            )
