"""Observes the failovers of a scenario: when they have finished, and which VMs were down.

The times come from the simulated event log, by the same code as for a real log. Only the guests
that self-fencing freezes are observed on the hypervisors, because no event records them.
"""

import asyncio
import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from functools import cache, partial
from typing import Final, NamedTuple

from pool_master.core.ha.pause import is_paused
from pool_master.core.ha.planner import ALIVE, BEST_EFFORT, is_protected
from pool_master.core.ha.restart_attempts import is_active
from pool_master.core.log.events import FieldSet, RecordedEvent
from pool_master.core.recovery.downtime_causes import CauseKey, RestartQueue, cause_of
from pool_master.core.recovery.restart_queue import is_restarted_by_ha
from pool_master.core.recovery.timeline import SECOND_US, FailoverTimeline, failover_timeline
from pool_master.core.rules.capacity.placement import hosts_if_memory_freed, possible_hosts
from pool_master.core.rules.storage.disks import vbds_of_vm
from pool_master.core.rules.storage.sr_access import unpreemptible_accesses
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import (
    ConfiguredReplication,
)
from shared.protocol.codec import datetime_from_us, datetime_to_us
from shared.settings.definitions import RESTARTS_UNTIL
from shared.settings.ha_timeout import PLANNED_RESTART_S
from shared.xenapi.refs import HostRef, VmRef
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.world.cluster import Cluster

POLL_INTERVAL_S: Final = 1.0
# The pool has noticed the start or the end of any fault after this time.
REACTION_TIME_S: Final = 15.0
# The leader reacts to its own events within this time.
QUIET_TIME_S: Final = 3.0
# If the pool has no leader or has not fenced a host this long after the grace period, it needs an
# operator.
FENCING_MARGIN_S: Final = 45.0
# The causes of downtime that end without an operator. UNKNOWN is one of them, because it lasts from
# the expiry of a timer until the leader's next decision. An error code is never one of them.
PASSING_CAUSES: Final = frozenset(CauseKey) - {
    CauseKey.BLOCKED,
    CauseKey.HOST_UNREACHABLE,
    CauseKey.INTERNAL_ERROR,
    CauseKey.MANY_HOSTS_FAILED,
    CauseKey.NO_HOST,
    CauseKey.NO_LIVE_HOST,
    CauseKey.PAUSED,
    CauseKey.SUSPENDED,
}


class Interval(NamedTuple):
    """A period in seconds on the clock of the simulated log. `ended_s` is infinite if it lasts."""

    began_s: float
    ended_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Outages:
    """The outages of VMs during a scenario.

    Attributes:
        freezes: The UUID of each frozen guest, and the time until the VM had a running guest again.
        power_cuts: The name of each machine that has lost power, and the time for which it was off.
        stopped: The protected VMs that have no running guest at the end.
        delayed: The VMs that are down, but may still start without an operator.
        data_losses_s: The data loss of each VM that has failed over to a replica.
        yielding: The best-effort VMs that could start, but leave the memory to protected VMs.
        unfenced: The VMs whose restarts wait until an operator has fenced a host from their LUN.
        has_leader: Whether the pool has a leader at the end.
    """

    timeline: FailoverTimeline
    freezes: tuple[tuple[str, Interval], ...]
    power_cuts: tuple[tuple[str, Interval], ...]
    stopped: tuple[VmRef, ...]
    delayed: frozenset[VmRef]
    data_losses_s: dict[VmRef, float]
    yielding: frozenset[VmRef]
    unfenced: frozenset[VmRef]
    has_leader: bool


class FailoverObserver:
    """Observes one cluster. Create it after the cluster's `Checks`."""

    def __init__(self, cluster: Cluster, checks: Checks) -> None:
        self._cluster = cluster
        self._checks = checks
        self._frozen_since: dict[str, float] = {}
        self._freezes: list[tuple[str, float, float]] = []
        is_restarting = checks.pool.pools and (
            RESTARTS_UNTIL.value_in(checks.pool.record.other_config)
            > checks.pool.time_us / SECOND_US
        )
        self._margin_s = FENCING_MARGIN_S + (PLANNED_RESTART_S if is_restarting else 0.0)
        self._check_domains = cluster.store.on_changed
        cluster.store.on_changed = self._on_domains_changed

    def _on_domains_changed(self, vms: list[str]) -> None:
        self._check_domains(vms)
        now = self._cluster.loop.time()
        for uuid in vms:
            if frozen_on := [x for x, domain in self._cluster.store.find(uuid) if domain.is_frozen]:
                if uuid not in self._frozen_since:
                    self._frozen_since[uuid] = self._blocked_since(frozen_on[0])
            elif uuid in self._frozen_since and self._has_guest(uuid):
                self._freezes.append((uuid, self._frozen_since.pop(uuid), now))

    def _blocked_since(self, name: str) -> float:
        """Return when the guests that a host freezes now have stopped making progress.

        Without storage, they have been blocked since the host's outage began.
        """
        cluster, now = self._cluster, self._cluster.loop.time()
        if not any(x.name == name and x.storage_stall.is_active for x in cluster.hosts):
            return now
        active = (x for x in cluster.disruptions if x.ended_at > now)
        return min(
            (x.began_at for x in active if x.affects_all_hosts or name in x.hosts), default=now
        )

    def _has_guest(self, uuid: str) -> bool:
        """Return whether a host with power has a process for the VM that is not frozen."""
        store = self._cluster.store
        return any(
            domain.domid >= 0 and not domain.is_frozen and not store.is_dead(host)
            for host, domain in store.find(uuid)
        )

    async def wait_until_settled(self, timeout_s: float) -> None:
        """Wait until the pool restarts no more VMs without an operator, or for `timeout_s`.

        The wait also ends if all remaining restarts are known to take longer (`Outages.delayed`).
        """
        loop = self._cluster.loop
        deadline = loop.time() + timeout_s
        while loop.time() < deadline and not self._is_settled(deadline):  # noqa: ASYNC110 - no event exists
            await asyncio.sleep(POLL_INTERVAL_S)

    def _unchanged_s(self) -> float:
        """Return the time since a fault last began or ended."""
        disruptions, now = self._cluster.disruptions, self._cluster.loop.time()
        changes = (at for x in disruptions for at in (x.began_at, x.ended_at) if at <= now)
        return now - max(changes, default=0.0)

    def _is_fencing_overdue(self) -> bool:
        return self._unchanged_s() > self._checks.fencing.longest_grace_period_s + self._margin_s

    def _is_settled(self, deadline: float) -> bool:
        checks, now = self._checks, self._cluster.loop.time()
        is_overdue = self._is_fencing_overdue()
        if self._cluster.leader is None:
            return is_overdue
        is_quiet = not checks.origins or now >= checks.origins[-1][1] + QUIET_TIME_S
        # The retries of a restart that only an operator can unblock keep the log busy forever.
        is_quiet |= is_overdue and bool(self._unfenced_vms())
        return (
            is_quiet
            and self._unchanged_s() >= REACTION_TIME_S
            and (is_overdue or (self._are_hosts_known() and not self._has_frozen_guests()))
            and not self._has_progressing_restart(deadline)
        )

    def _has_frozen_guests(self) -> bool:
        store = self._cluster.store
        return any(x.is_frozen for uuid in self._frozen_since for _, x in store.find(uuid))

    def _are_hosts_known(self) -> bool:
        """Return whether each host with a fault is declared dead, and all others are live."""
        pool, now = self._checks.pool, self._cluster.loop.time()
        active = [x for x in self._cluster.disruptions if x.ended_at > now]
        faulty = {name for disruption in active for name in disruption.hosts}
        return not any(x.affects_all_hosts for x in active) and all(
            pool.is_lost(x.ref) if x.name_label in faulty else self._is_live(x)
            for x in pool.hosts.values()
        )

    def _is_live(self, host: Host) -> bool:
        """Return whether the host is reachable, and has reported the guests that it has lost."""
        pool, store = self._checks.pool, self._cluster.store
        residents = (pool.vms[ref] for ref in pool.residents_of(host.ref))
        return pool.is_reachable(host.ref) and all(
            any(domain.domid >= 0 for _, domain in store.find(vm.uuid))
            for vm in residents
            if vm.power_state in ALIVE and not vm.is_control_domain
        )

    def _has_progressing_restart(self, deadline: float) -> bool:
        """Return whether a VM that is down may start before the deadline, or let another follow."""
        pool = self._checks.pool
        if datetime_to_us(pool.record.ha_restarts_held_until) > self._log_time_us(deadline):
            return False
        active = [x.vm for x in pool.restarts.values() if x.vm in pool.vms and not x.is_abandoned]
        down = [ref for ref in active if pool.vms[ref].power_state not in ALIVE]
        if down and len(down) < len(active):
            return True  # The `start_delay` of a restarted VM has not passed.
        yielding = cache(partial(_yielding_vms, pool))
        # A best-effort VM yields for so long that simulating the wait would dominate a forecast.
        return any(
            is_protected(pool.vms[ref]) or ref not in yielding()
            for ref in self._waiting_vms()
            if not pool.restarts[ref].is_abandoned
        )

    def _waiting_vms(self) -> Iterator[VmRef]:
        """Yield the VMs whose restart waits only for a timer, a retry or other VMs."""
        pool = self._checks.pool
        now = datetime_from_us(self._log_time_us(self._cluster.loop.time()))
        queue, unfenced = RestartQueue(pool), self._unfenced_vms()
        yield from (
            vm.ref
            for restart in pool.restarts.values()
            if (vm := pool.vms.get(restart.vm)) and vm.power_state not in ALIVE
            if is_active(pool, restart) and not restart.is_held_back and vm.ref not in unfenced
            if cause_of(pool, vm, now, queue).key in PASSING_CAUSES
        )

    def _delayed_vms(self) -> frozenset[VmRef]:
        """Return the VMs with a waiting restart, and those whose host may still be fenced."""
        pool = self._checks.pool
        hosts = filter(self._may_be_fenced, pool.hosts.values()) if pool.record.ha_enabled else ()
        residents = (ref for host in hosts for ref in pool.residents_of(host.ref))
        stranded = (ref for ref in residents if is_restarted_by_ha(pool.vms[ref]))
        return frozenset((*self._waiting_vms(), *stranded))

    def _may_be_fenced(self, host: Host) -> bool:
        """Return whether the host is off, and the pool may still get a proof of that."""
        pool, device = self._checks.pool, self._cluster.fence_devices.get(host.uuid)
        awaits_timeout = not pool.is_lost(host.ref) and not self._is_fencing_overdue()
        # The pool uses a fence device again when a pause has ended.
        awaits_device = is_paused(pool) and device is not None and not device.is_failing
        return self._cluster.fabric.is_dead(host.name_label) and (awaits_timeout or awaits_device)

    def _unfenced_vms(self) -> frozenset[VmRef]:
        """Return the VMs whose restarts wait for a dead host on a LUN without reservations."""
        pool = self._checks.pool
        dead = (x.ref for x in pool.hosts.values() if pool.is_lost(x.ref))
        held = {
            name for ref in dead for x in unpreemptible_accesses(pool, ref) for name in x.volumes
        }
        disks = {vdi.ref for vdi in pool.vdis.values() if vdi.location in held} if held else set()
        return frozenset(
            restart.vm
            for restart in pool.restarts.values()
            if restart.is_locked
            and any(x.config.VDI in disks for x in vbds_of_vm(pool, restart.vm))
        )

    def _log_time_us(self, loop_time: float) -> int:
        return datetime_to_us(self._cluster.beginning + timedelta(seconds=loop_time))

    def _interval(self, began_at: float, ended_at: float) -> Interval:
        zero_s = self._log_time_us(0.0) / SECOND_US
        return Interval(zero_s + began_at, zero_s + ended_at)

    def outages(self, before: Pool) -> Outages:
        """Return the outages until now. `before` is the state from which the cluster started."""
        cluster = self._cluster
        refs = {host.name_label: host.ref for host in before.hosts.values()}
        failed_at_us: dict[HostRef, int] = {}
        for disruption in cluster.disruptions:
            for name in refs if disruption.affects_all_hosts else disruption.hosts:
                failed_at_us.setdefault(refs[name], self._log_time_us(disruption.began_at))
        still_down = [ref for name, ref in refs.items() if cluster.fabric.is_dead(name)]
        freezes = [*self._freezes, *((*x, math.inf) for x in self._frozen_since.items())]
        return Outages(
            timeline=failover_timeline(
                before, self._checks.recorded, failed_at_us=failed_at_us, still_down=still_down
            ),
            freezes=tuple((uuid, self._interval(since, until)) for uuid, since, until in freezes),
            power_cuts=tuple(
                (machine.name, self._interval(x.began_at, x.ended_at))
                for machine in cluster.machines
                for x in machine.outages
            ),
            stopped=tuple(
                vm.ref
                for vm in self._checks.pool.vms.values()
                if is_protected(vm) and not self._has_guest(vm.uuid)
            ),
            delayed=self._delayed_vms() if cluster.leader is not None else frozenset(),
            data_losses_s=_data_losses(before, self._checks.pool, self._checks.recorded),
            yielding=_yielding_vms(self._checks.pool),
            unfenced=self._unfenced_vms(),
            has_leader=cluster.leader is not None,
        )


def _yielding_vms(pool: Pool) -> frozenset[VmRef]:
    waiting = [pool.vms[ref] for ref in pool.restarts if ref in pool.vms]
    down = [vm for vm in waiting if vm.power_state not in ALIVE]
    claimed = {host for vm in down if is_protected(vm) for host in hosts_if_memory_freed(pool, vm)}
    return frozenset(
        vm.ref
        for vm in down
        if vm.config.ha_restart_priority == BEST_EFFORT
        and (hosts := possible_hosts(pool, vm))
        and claimed.issuperset(hosts)
    )


def _data_losses(before: Pool, after: Pool, events: Iterable[RecordedEvent]) -> dict[VmRef, float]:
    """Return the seconds of data that each VM loses by failing over to a replica.

    A real failure can come just before the next replica, so the loss is at least the replication
    interval. That also covers a replica that was created during the simulation.
    """
    now, losses = datetime_from_us(before.time_us), dict[VmRef, float]()
    for recorded in events:
        match recorded.event:
            # A failover turns the replica into an ordinary snapshot.
            case FieldSet(object_class="VM", ref=ref, field="replicates", value=""):
                old = before.vms.get(VmRef(ref))
                replica = old or after.vms.get(VmRef(ref))
                if replica is not None and (vm := before.vms.get(replica.snapshot_of)):
                    age_s = 0.0 if old is None else (now - old.snapshot_time).total_seconds()
                    interval_s = (
                        vm.replication.every_s
                        if isinstance(vm.replication, ConfiguredReplication)
                        else 0
                    )
                    losses[vm.ref] = max(age_s, interval_s, losses.get(vm.ref, 0.0))
            case _:
                pass
    return losses
