"""Observes the failovers of a scenario: when they have finished, and which VMs were down.

The times come from the simulated event log, by the same code as for a real log. Only the guests
that self-fencing freezes are observed on the hypervisors, because no event records them.
"""

import asyncio
import math
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from pool_master.core.ha.planner import ALIVE, BEST_EFFORT, is_protected
from pool_master.core.log.events import FieldSet, RecordedEvent
from pool_master.core.recovery.downtime_causes import CauseKey, RestartQueue, cause_of
from pool_master.core.recovery.timeline import FailoverTimeline, failover_timeline
from pool_master.core.rules.capacity.placement import hosts_if_memory_freed, possible_hosts
from pool_master.core.rules.storage.disks import vbds_of_vm
from pool_master.core.rules.storage.sr_access import unpreemptible_accesses
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.host_replication import (
    ConfiguredReplication,
)
from shared.protocol.codec import datetime_from_us, datetime_to_us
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
# The causes of downtime that end without an operator, and without the start of another VM.
PASSING_CAUSES: Final = (
    CauseKey.DELAYED,
    CauseKey.DISK_LOCKED,
    CauseKey.IN_PROGRESS,
    CauseKey.NEEDS,
    CauseKey.START_FAILED,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Outages:
    """The outages of VMs during a scenario.

    Attributes:
        frozen_s: The total time for which each VM's guest was frozen, by UUID. It is infinite if
            the guest is still frozen.
        data_losses_s: The data loss of each VM that has failed over to a replica.
        yielding: The best-effort VMs that could start, but leave the memory to protected VMs.
        unfenced: The VMs whose restarts wait until an operator has fenced a host from their LUN.
        has_leader: Whether the pool has a leader at the end.
    """

    timeline: FailoverTimeline
    frozen_s: dict[str, float]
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
        self._frozen_s: dict[str, float] = {}
        self._check_domains = cluster.store.on_changed
        cluster.store.on_changed = self._on_domains_changed

    def _on_domains_changed(self, vms: list[str]) -> None:
        self._check_domains(vms)
        now = self._cluster.loop.time()
        for uuid in vms:
            if any(domain.is_frozen for _, domain in self._cluster.store.find(uuid)):
                self._frozen_since.setdefault(uuid, now)
            elif (since := self._frozen_since.pop(uuid, None)) is not None:
                self._frozen_s[uuid] = self._frozen_s.get(uuid, 0.0) + now - since

    async def wait_until_settled(self, timeout_s: float) -> None:
        """Wait until the pool restarts no more VMs without an operator, or for `timeout_s`."""
        loop = self._cluster.loop
        deadline = loop.time() + timeout_s
        while loop.time() < deadline and not self._is_settled():  # noqa: ASYNC110 - no event exists
            await asyncio.sleep(POLL_INTERVAL_S)

    def _is_settled(self) -> bool:
        cluster, checks, now = self._cluster, self._checks, self._cluster.loop.time()
        changes = (at for x in cluster.disruptions for at in (x.began_at, x.ended_at) if at <= now)
        unchanged_s = now - max(changes, default=0.0)
        is_overdue = unchanged_s > checks.fencing.longest_grace_period_s + FENCING_MARGIN_S
        if cluster.leader is None:
            return is_overdue
        is_quiet = not checks.origins or now >= checks.origins[-1][1] + QUIET_TIME_S
        # The retries of a restart that only an operator can unblock keep the log busy forever.
        is_quiet |= is_overdue and bool(self._unfenced_vms())
        return (
            is_quiet
            and unchanged_s >= REACTION_TIME_S
            and (is_overdue or (self._are_hosts_known() and not self._frozen_since))
            and not self._has_progressing_restart()
        )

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

    def _has_progressing_restart(self) -> bool:
        """Return whether a VM that is down may still start, or a start may let it follow."""
        pool = self._checks.pool
        vms = [
            pool.vms[x.vm]
            for x in pool.restarts.values()
            if x.vm in pool.vms and not x.is_abandoned
        ]
        down = [vm for vm in vms if vm.power_state not in ALIVE]
        if down and len(down) < len(vms):
            return True  # The `start_delay` of a restarted VM has not passed.
        now, queue = (
            datetime_from_us(self._log_time_us(self._cluster.loop.time())),
            RestartQueue(pool),
        )
        unfenced = self._unfenced_vms()
        return any(
            cause_of(pool, vm, now, queue).key in PASSING_CAUSES
            for vm in down
            if vm.ref not in unfenced
        )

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

    def outages(self, before: Pool) -> Outages:
        """Return the outages until now. `before` is the state from which the cluster started."""
        cluster = self._cluster
        refs = {host.name_label: host.ref for host in before.hosts.values()}
        failed_at_us: dict[HostRef, int] = {}
        for disruption in cluster.disruptions:
            for name in refs if disruption.affects_all_hosts else disruption.hosts:
                failed_at_us.setdefault(refs[name], self._log_time_us(disruption.began_at))
        still_down = [ref for name, ref in refs.items() if cluster.fabric.is_dead(name)]
        return Outages(
            timeline=failover_timeline(
                before, self._checks.recorded, failed_at_us=failed_at_us, still_down=still_down
            ),
            frozen_s=self._frozen_s | dict.fromkeys(self._frozen_since, math.inf),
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
