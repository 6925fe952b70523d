"""Self-fencing: stops the guests of a host without a lease, and resumes them when that is safe.

Problem: a host that receives no messages cannot distinguish its own isolation from an outage of the
whole network. In the first case its guests are restarted elsewhere. In the second case killing them
gains nothing.

Mechanism: the host freezes the guests. The next lease thaws them, or proves that they must be
killed. A frozen guest keeps its disk locks, which would block its own restart. It is therefore also
killed:

- when a peer reports a failover (`LeaseGuard.with_peer_report`);
- when its shared storage has responded for the whole HA timeout, but has no storage heartbeat
  through which a peer could report a failover;
- by the watchdog, when the agent has not responded for `AGENT_TIMEOUT_S`.

A guest with a PCI device is killed instead of frozen, because the device keeps working
(docs/design/guests.md#pci-devices).

Safety (I1): a frozen guest executes nothing, so the leader may treat it as killed without risking
split brain. Frozen guests that a grant does not cover are killed before the grant takes effect.
That kill can miss a guest that is just being frozen, so it is repeated instead of the thaw. The
agent journals the refusal until then, because its successor may get a grant that allows thawing.

Without file descriptors, the guests' processes cannot be found. The methods then raise OSError, and
must be repeated. The watchdog has opened the processes in advance, and enforces the deadline.

Each thread gets its own signal: Linux delivers a process's signal to one thread, which may be
waiting for an NFS server while the virtual CPUs run on. The lease does not wait for the journal's
record of a refusal. An agent whose host has guests connects to NATS in the background, and with
frozen guests does not wait for libvirt. It inherits the watchdog's deadline.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final

import structlog
from msgspec import structs

from host_agent.core.control.lease import LeaseGuard
from host_agent.shell.lease.share_heartbeats import ShareHeartbeats
from host_agent.shell.ports.hypervisor import Hypervisor
from host_agent.shell.ports.notifier import Notifier
from shared.protocol.messages import GuestsThawed, LeaseGranted

# Long enough for a restart of the agent, and short compared with the time for which disk locks
# outlive a failed host.
AGENT_TIMEOUT_S: Final = 15.0
UNREPORTED_THAWS_MAX: Final = 16

# Takes VM UUIDs. Returns, by VM and mount point, the time since which each shared file system that
# holds the guest's files has been responding.
RespondingStorage = Callable[[Iterable[str]], Mapping[str, Mapping[str, float]]]

log = structlog.get_logger(__name__)


class SelfFencing:
    """Freezes, thaws and kills the guests of one host. No method waits for the journal.

    Attributes:
        may_have_frozen_guests: whether the agent or the watchdog may have frozen a guest.
        is_thaw_refused: whether the next `thaw` kills the frozen guests instead.
        is_freezing_enabled: False while the machine shuts down.
        heartbeat_directory: the directory of the SR with the storage heartbeat.
        heartbeat_worked_at: when the storage heartbeat last worked.
        share_heartbeats: the heartbeats on the NFS shares of further SRs.
        no_peer_had_lease_at: when all peers last answered that they had no lease.
        unreported_kills: the VMs whose guests were killed. The agent removes those it has reported.
        unreported_thaws: the same for thawed guests.
        changed: notifies when there is something to report.
    """

    def __init__(
        self,
        hypervisor: Hypervisor,
        *,
        responding_storage: RespondingStorage,
        heartbeat_directory: str,
        share_heartbeats: ShareHeartbeats | None = None,
    ) -> None:
        self._hypervisor = hypervisor
        self._responding_storage = responding_storage
        self.heartbeat_directory = heartbeat_directory
        self.share_heartbeats = share_heartbeats or ShareHeartbeats(list)
        self._frozen: tuple[str, ...] = ()
        self._frozen_at = math.inf
        self._failing_since = math.inf
        self.may_have_frozen_guests = self.is_thaw_refused = False
        self.is_freezing_enabled = True
        self.heartbeat_worked_at = self.no_peer_had_lease_at = -math.inf
        self.unreported_kills: list[str] = []
        self.unreported_thaws: deque[GuestsThawed] = deque(maxlen=UNREPORTED_THAWS_MAX)
        self.changed = Notifier()

    async def fence(self, guard: LeaseGuard, now: float) -> None:
        """Freeze or kill every guest that is bound to the lease.

        Repeat this call while the host must self-fence. Guests are killed if freezing is not
        allowed or fails. A frozen guest is also killed once its disk locks may block a restart
        elsewhere. Kills are queued in `unreported_kills`.
        """
        try:
            await self._fence(guard, now)
        except OSError:
            # The next call must kill the guests that are not frozen, even if nothing has changed.
            self._frozen, self._failing_since = (), min(self._failing_since, now)
            raise
        self._failing_since = math.inf

    async def _fence(self, guard: LeaseGuard, now: float) -> None:
        frozen: tuple[str, ...] = ()
        if self._may_freeze(guard):
            self.may_have_frozen_guests = True
            frozen = await self._hypervisor.freeze_guests(guard.unbound)
        is_changed, self._frozen = frozen != self._frozen, frozen
        if frozen and is_changed:
            self._frozen_at = min(self._frozen_at, guard.fence_at)
            log.error("lease.guests_frozen", frozen=frozen)
        if is_changed or not frozen:
            spared = structs.replace(guard.unbound, vms=(*guard.unbound.vms, *frozen))
            self._record_kills(await self._hypervisor.destroy_all_fast(spared))
        if not self._may_freeze(guard):
            await self.kill_frozen_guests()
            self._forget_frozen_guests()
        if blocking := self._guests_that_may_block_restarts(guard, now):
            killed = await self._hypervisor.destroy_frozen(blocking)
            self._record_kills(killed, "their shared storage has no storage heartbeat")

    async def thaw(self, now: float) -> None:
        """Resume the frozen guests, or kill them if a grant has forbidden thawing.

        The caller must hold a valid lease that the watchdog has received. The thawed or killed
        guests are queued for reporting. Repeat the call while `may_have_frozen_guests` is set.
        """
        frozen_s = max(0.0, now - self._frozen_at)
        if self.is_thaw_refused:
            await self.kill_frozen_guests()
        elif thawed := await self._hypervisor.thaw_guests():
            log.warning("lease.guests_thawed", thawed=thawed, frozen_s=round(frozen_s, 1))
            self.unreported_thaws.append(GuestsThawed(vm_uuids=thawed, frozen_s=frozen_s))
            self.changed.notify()
        self._forget_frozen_guests()

    def must_kill_before(self, guard: LeaseGuard, grant: LeaseGranted) -> bool:
        """Return whether guests must be killed before `grant` is applied to `guard`.

        That is the case if the host was declared dead, or if it may have frozen guests that the
        grant does not allow it to thaw.
        """
        is_thaw_refused = self.may_have_frozen_guests and not guard.may_thaw(grant)
        return is_thaw_refused or guard.was_declared_dead(grant)

    async def kill_outdated_guests(self, guard: LeaseGuard, grant: LeaseGranted) -> None:
        """Kill the guests that the pool may have restarted elsewhere before this grant.

        These are all frozen guests and, if the host was declared dead, all others that are not
        unbound. The next `thaw` then kills any frozen guest that was missed.
        """
        self.is_thaw_refused = self.may_have_frozen_guests
        await self.kill_frozen_guests()
        if guard.was_declared_dead(grant):
            killed = await self._hypervisor.destroy_all_fast(guard.surviving_guests(grant))
            self._record_kills(killed, "the host was declared dead")

    async def kill_frozen_guests(self) -> None:
        """Kill all guests that are frozen, and queue them in `unreported_kills`."""
        killed = await self._hypervisor.destroy_frozen(await self._hypervisor.frozen_guests())
        self._record_kills(killed, "they may have been restarted elsewhere")

    async def find_frozen_guests(self, guard: LeaseGuard, now: float) -> None:
        """Record whether any guests were already frozen when this agent started.

        They are thawed or killed later, like the guests that this agent freezes.
        """
        if await self._hypervisor.frozen_guests():
            self.may_have_frozen_guests, self._frozen_at = True, min(now, guard.fence_at)

    def watchdog_kill_at(self, guard: LeaseGuard, now: float) -> float:
        """Return the time until which the watchdog may freeze the guests instead of killing them.

        The result is -infinity while the lease is valid, or if freezing is not allowed. The call
        also sets `may_have_frozen_guests` if self-fencing is due by that time.

        While `fence` fails, the time does not advance. This agent could not kill a frozen guest
        whose disk locks block its restart, so the watchdog treats it as unresponsive.
        """
        if now < guard.valid_until or not self._may_freeze(guard):
            self._failing_since = math.inf
            return -math.inf
        self.may_have_frozen_guests |= now + AGENT_TIMEOUT_S >= guard.fence_at
        return min(now, self._failing_since) + AGENT_TIMEOUT_S

    def _may_freeze(self, guard: LeaseGuard) -> bool:
        return guard.may_freeze and self.is_freezing_enabled

    def _guests_that_may_block_restarts(self, guard: LeaseGuard, now: float) -> list[str]:
        """Return the UUIDs of frozen VMs whose disk locks may block a restart elsewhere.

        A guest is listed if one of its shared mounts has responded for `guard.tolerated_outage_s`,
        and in that time neither a storage heartbeat on that mount nor the peers' answers could rule
        out a failover. The delay is needed because, after an outage of the whole network, storage
        responds before the first lease arrives.
        """

        def unobserved_s(mount: str, responding_since: float) -> float:
            has_heartbeat = Path(self.heartbeat_directory).is_relative_to(mount)
            on_share_at = self.share_heartbeats.worked_at.get(mount, -math.inf)
            observed_at = max(on_share_at, self.heartbeat_worked_at if has_heartbeat else -math.inf)
            return now - max(responding_since, observed_at, self.no_peer_had_lease_at)

        return [
            vm_uuid
            for vm_uuid, mounts in self._responding_storage(self._frozen).items()
            if any(unobserved_s(*mount) >= guard.tolerated_outage_s for mount in mounts.items())
        ]

    def _forget_frozen_guests(self) -> None:
        self.may_have_frozen_guests, self._frozen, self._frozen_at = False, (), math.inf
        self.is_thaw_refused = False

    def _record_kills(self, killed: tuple[str, ...], reason: str = "the host has no lease") -> None:
        if killed:
            log.error("lease.fenced", killed=killed, reason=reason)
            self.unreported_kills += [vm for vm in killed if vm not in self.unreported_kills]
        self.changed.notify()
