"""Counts how often each dangerous situation occurs, and records the timeline of a run.

A test fails if a situation no longer occurs, because the code that handles it would be untested.
This module only observes: it changes nothing and draws no random numbers.
"""

from collections import Counter
from enum import StrEnum
from functools import partial
from typing import Final

from host_agent.core.control.lease import Expiring, Failsafe, Lapsed, MustFence, Valid
from host_agent.shell.simulated.fabric import ACTIVE_STATES
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import HostBootAccepted
from pool_master.core.migration.hand_over import MIGRATION_OPERATIONS
from pool_master.core.state.alert import AlertRaised
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from pool_master.core.state.task import Operation
from shared.alerts import catalog
from shared.protocol.messages import DomainState
from shared.xenapi.enums import VmOperation
from shared.xenapi.refs import NULL_HOST, HostRef, VmRef
from vmpool.simulator.world.cluster import Cluster, Host, MasterNode
from vmpool.simulator.world.timeline import Timeline

STARTS: Final = (VmOperation.START, VmOperation.START_ON)
LOST_LEASE: Final = ("failsafe", "lapsed", "fencing")
HAS_LEASE: Final = ("lease", "expiring")
POOL: Final = "pool"


class Situation(StrEnum):
    """The situations that simulations must reach. The names are keys of `--json` output."""

    LEADER_CHANGED_UNDER_OPERATION = "the leader changed while operations were in progress"
    LEADER_CHANGED_UNDER_START = "the leader changed during a start"
    LEADER_CHANGED_UNDER_MIGRATION = "the leader changed during a migration"
    MIGRATION_REFUSED = "a migration failed before it began"
    MIGRATION_CUT_IN_COPY = "a migration was interrupted during the copy"
    MIGRATION_CUT_AT_ARRIVAL = (
        "a migration was interrupted at its hand-over, after the guest had arrived"
    )
    MIGRATION_LOST_AT_HAND_OVER = (
        "a migration was interrupted at its hand-over, before the guest had arrived"
    )
    MIGRATION_UNANSWERED = "a migration succeeded, but its response was lost"
    AGENT_DIED_IN_MIGRATION = "the source's agent died during a migration"
    SOURCE_DIED_IN_MIGRATION = "the source lost power during a migration"
    DESTINATION_DIED_IN_MIGRATION = "the destination lost power during a migration"
    LEASE_LOST_DURING_START = "a host's lease expired while it was starting a guest"
    HOST_LOST_DURING_START = "a host was declared dead while it was starting a guest"
    HOST_LOST_DURING_MIGRATION = "a host was declared dead during a migration"
    STALE_GUEST_FOUND = "a host had a stale guest"
    FAILSAFE_ENTERED = "a host entered failsafe mode"
    FAILSAFE_LEFT = "a host in failsafe mode regained its lease"
    FENCED_BY_AGENT = "an agent froze or killed its host's guests"
    GUESTS_THAWED = "a host resumed its frozen guests"
    FENCED_BY_WATCHDOG = "a watchdog killed a host's guests"
    HOST_DIED_IN_MERGE = "a host or its agent died during a merge of disk images"
    HOST_DIED_IN_TRANSFER = "a host or its agent died during a disk import or export"
    FULL_DURING_IMPORT = "an SR ran out of space during an import"
    CLIENT_LEFT_IMPORT = "a client disconnected during an import"
    FAILED_OVER_TO_REPLICA = "a VM failed over to its replica on another host"
    VM_RESTARTED = "a VM was restarted after its host had failed"
    GUEST_STOPPED_ITSELF = "a guest powered itself off, rebooted or crashed"
    OPERATION_CANCELLED = "an operation was cancelled"
    LOG_HAS_ANOTHER_LEADER = "the stream of the event log got a new leader"
    RESPONSE_LOST_WITH_SERVER = "a nats-server died between storing and acknowledging a message"
    STALE_READ = "a nats-server served a stale read of the event log"
    REQUEST_TO_FORMER_LEADER = "an isolated nats-server responded as a stale leader"
    KEY_PREEMPTED = "a host's reservation key was preempted"
    LATE_WRITE = "a write reached the SAN after its guest had ended"
    LVM_PROCESS_FENCED = "LVM metadata was changed while a fenced host had a stalled LVM process"
    REJOINED_WITH_GUESTS = "a fenced host got a new key while it still had guests on the SAN"


_SITUATION_BY_FAULT_POINT: Final = {
    "migrate": Situation.MIGRATION_REFUSED,
    "migrate.copy": Situation.MIGRATION_CUT_IN_COPY,
    "migrate.hand_over.arrived": Situation.MIGRATION_CUT_AT_ARRIVAL,
    "migrate.hand_over.lost": Situation.MIGRATION_LOST_AT_HAND_OVER,
    "migrate.answer": Situation.MIGRATION_UNANSWERED,
    "storage.write": Situation.FULL_DURING_IMPORT,
}
_SITUATION_BY_STORAGE_TASK: Final = {
    StorageTask.MERGE: Situation.HOST_DIED_IN_MERGE,
    StorageTask.MERGE_AT_REST: Situation.HOST_DIED_IN_MERGE,
    StorageTask.IMPORT: Situation.HOST_DIED_IN_TRANSFER,
    StorageTask.EXPORT: Situation.HOST_DIED_IN_TRANSFER,
}
_LEASE_STATES: Final = {
    Valid: "lease",
    Expiring: "expiring",
    Failsafe: "failsafe",
    Lapsed: "lapsed",
    MustFence: "fencing",
}


class Observer:
    """Counts the situations in one cluster, and records its timeline."""

    def __init__(self, cluster: Cluster) -> None:
        self.counts: Counter[Situation] = Counter()
        self.timeline = Timeline(
            cluster.loop.time, [x.name for x in cluster.masters], [x.name for x in cluster.hosts]
        )
        self._cluster = cluster
        self._pool = Pool()
        self._states: dict[str, str] = {}
        self._in_failsafe: set[str] = set()
        # The VMs whose host has failed since their last start.
        self._stranded: set[VmRef] = set()
        cluster.on_fault_point = self._on_fault_point
        cluster.on_death = self._on_death
        cluster.on_guest_action = self._on_guest_action
        cluster.broker.on_situation = lambda name: self._count(Situation[name], POOL)
        for host in cluster.hosts:
            host.watchdog.on_kill = partial(self._on_watchdog_kill, host)

    def poll(self, pool: Pool) -> bool:
        """Record the state of all masters and hosts in the timeline.

        Returns:
            Whether there is a leader and every host has a valid lease.
        """
        self._pool = pool
        masters = [_master_state(node) for node in self._cluster.masters]
        for node, state in zip(self._cluster.masters, masters, strict=True):
            self.timeline.set_state(node.name, state)
        for host in self._cluster.hosts:
            self._poll_host(host, pool)
        return "leader" in masters and all(x == "lease" for x in self._states.values())

    def _poll_host(self, host: Host, pool: Pool) -> None:
        before, now = self._states.get(host.name, ""), self._host_state(host)
        if before == now:
            return
        self._states[host.name] = now
        self.timeline.set_state(host.name, now)
        if now in LOST_LEASE and before not in LOST_LEASE and _is_involved(pool, host.name, STARTS):
            self._count(Situation.LEASE_LOST_DURING_START, host.name)
        if now == "failsafe" and before in HAS_LEASE:
            self._in_failsafe.add(host.name)
            self._count(Situation.FAILSAFE_ENTERED, host.name)
        if now == "fencing":
            self._count(Situation.FENCED_BY_AGENT, host.name)
        if now in HAS_LEASE and host.name in self._in_failsafe:
            self._count(Situation.FAILSAFE_LEFT, host.name)
        if now != "failsafe":
            self._in_failsafe.discard(host.name)

    def _host_state(self, host: Host) -> str:
        if host.name in self._cluster.store.frozen:
            return "stopped"
        if self._cluster.store.is_dead(host.name):
            return "off"
        process = host.process
        if process is None or process.is_dead or host.agent is None:
            return "no agent"
        if process.is_stopped:
            return "stopped"
        return _LEASE_STATES[type(host.agent.lease.guard.status(self._cluster.loop.time()))]

    def _count(self, situation: Situation, lane: str) -> None:
        """Count a situation, and mark it in the timeline lane of a master, host, VM or the pool."""
        self.counts[situation] += 1
        self.timeline.mark(lane, situation.name.lower(), situation.value)

    # --- guests and hosts

    def record_guest(self, vm_uuid: str, locations: list[tuple[str, DomainState]]) -> None:
        """Record in the timeline where a guest runs, given as (host, domain state) pairs."""
        text = ", ".join(f"{host} {state}" for host, state in locations)
        kind = "twice" if len(locations) > 1 else locations[0][0] if locations else ""
        is_paused = any(state is DomainState.PAUSED for _, state in locations)
        self.timeline.set_state(vm_uuid, kind, text, is_paused=is_paused)

    def _on_fault_point(self, point: str, host: str) -> None:
        if (situation := _SITUATION_BY_FAULT_POINT.get(point)) is not None:
            self._count(situation, host)

    def _on_death(self, host: str, *, has_power: bool) -> None:
        for domain in self._cluster.store.domains(host):
            if domain.moves_to and has_power:
                self._count(Situation.AGENT_DIED_IN_MIGRATION, host)
            elif domain.moves_to:
                self._count(Situation.SOURCE_DIED_IN_MIGRATION, host)
            elif domain.comes_from and not has_power:
                self._count(Situation.DESTINATION_DIED_IN_MIGRATION, host)

        for operation in self._pool.in_flight(StorageOperationRecord).values():
            situation = _SITUATION_BY_STORAGE_TASK.get(operation.kind)
            if situation is not None and _host_name(self._pool, operation.host) == host:
                self._count(situation, host)

    def on_client_disconnect(self, client: str) -> None:
        """Count a client that disconnects during an import."""
        self._count(Situation.CLIENT_LEFT_IMPORT, client)

    def on_failover(self, vm_uuid: str) -> None:
        """Count a failover of a VM to its replica."""
        self._count(Situation.FAILED_OVER_TO_REPLICA, vm_uuid)

    def _on_watchdog_kill(self, host: Host) -> None:
        running = (x for x in self._cluster.store.domains(host.name) if x.state in ACTIVE_STATES)
        if any(x.config.vm_uuid not in host.watchdog.options.unbound for x in running):
            self._count(Situation.FENCED_BY_WATCHDOG, host.name)

    # --- the log

    def on_event(self, recorded: ev.RecordedEvent, pool: Pool) -> None:
        """Mark an event in the timeline, and count the situations that it reveals.

        `pool` is the state before the event.
        """
        match recorded.event:
            case ev.MasterElected(term=term, master=master):
                self.timeline.mark(master, "elected", f"{master} is elected in term {term}")
                self._on_election(master, pool)
            case ev.HostDeclaredDead(host=host, evidence=evidence):
                self._on_host_lost(host, evidence, pool)
            case HostBootAccepted(host=host):
                self._stranded.update(pool.residents_of(host))
            case ev.HostBecameLive(host=host):
                self.timeline.mark(_host_name(pool, host), "alive", "marked as live")
            case ev.StaleDomainFound(host=host, vm_uuid=vm) if self._has_active_domain(
                _host_name(pool, host), vm
            ):
                self._count(Situation.STALE_GUEST_FOUND, _host_name(pool, host))
            case ev.VmMigrated(vm=vm, host=host) if vm in pool.vms:
                text = f"arrived at {_host_name(pool, host)}"
                self.timeline.mark(pool.vms[vm].uuid, "migrated", text)
            case ev.VmHalted(vm=vm, reason=reason) if vm in pool.vms:
                self.timeline.mark(pool.vms[vm].uuid, "halted", reason)
            case ev.VmStarted(vm=vm) if vm in pool.vms:
                self.timeline.names[pool.vms[vm].uuid] = pool.vms[vm].config.name_label
                if vm in pool.restarts and vm in self._stranded:
                    self._count(Situation.VM_RESTARTED, POOL)
                self._stranded.discard(vm)
            case AlertRaised(name=catalog.HA_GUESTS_RESUMED.name):
                self._count(Situation.GUESTS_THAWED, POOL)
            case ev.CancelRequested():
                self._count(Situation.OPERATION_CANCELLED, POOL)
            case _:
                pass

    def _has_active_domain(self, host: str, vm_uuid: str) -> bool:
        """Return whether the VM has an active domain on the host."""
        found = self._cluster.store.read(host, vm_uuid)
        return found is not None and found.state in ACTIVE_STATES

    def _on_guest_action(self) -> None:
        """Count a guest that powered itself off, rebooted or crashed."""
        self._count(Situation.GUEST_STOPPED_ITSELF, POOL)

    def _on_election(self, master: str, pool: Pool) -> None:
        kinds = {operation.kind for operation in pool.in_flight(Operation).values()}
        if kinds:
            self._count(Situation.LEADER_CHANGED_UNDER_OPERATION, master)
        if kinds & {*STARTS}:
            self._count(Situation.LEADER_CHANGED_UNDER_START, master)
        if kinds & {*MIGRATION_OPERATIONS}:
            self._count(Situation.LEADER_CHANGED_UNDER_MIGRATION, master)

    def _on_host_lost(self, host: HostRef, evidence: str, pool: Pool) -> None:
        name = _host_name(pool, host)
        self._stranded.update(pool.residents_of(host))
        self.timeline.mark(name, "lost", f"declared dead: {evidence}")
        if _is_involved(pool, name, STARTS):
            self._count(Situation.HOST_LOST_DURING_START, name)
        if _is_involved(pool, name, MIGRATION_OPERATIONS):
            self._count(Situation.HOST_LOST_DURING_MIGRATION, name)


def _master_state(node: MasterNode) -> str:
    if not node.is_up or node.process is None:
        return ""
    if node.process.is_stopped:
        return "stopped"
    return "leader" if node.leads else "standby"


def _host_name(pool: Pool, host: HostRef) -> str:
    found = pool.hosts.get(host)
    return POOL if found is None else found.name_label


def _is_involved(pool: Pool, name: str, kinds: tuple[VmOperation, ...]) -> bool:
    """Return whether the named host takes part in a pending operation of these kinds."""
    return any(
        operation.kind in kinds
        and name
        in {_host_name(pool, x) for x in (operation.host, operation.destination) if x != NULL_HOST}
        for operation in pool.in_flight(Operation).values()
    )
