"""Counts how often each dangerous situation occurs, and records the timeline of a run.

A campaign can fail if a situation never occurs, because the code that handles it would be untested.
This module only observes: it changes nothing and draws no random numbers.
"""

from collections import Counter
from enum import StrEnum
from functools import partial
from typing import Final, NamedTuple

from host_agent.core.control.lease import Expiring, Failsafe, Lapsed, MustFence, Valid
from host_agent.shell.simulated.fabric import ACTIVE_STATES
from host_agent.shell.simulated.fabric_store import SimulatedDomain
from pool_master.core.log import events as ev
from pool_master.core.log import ha_events as hev
from pool_master.core.migration.hand_over import MIGRATION_OPERATIONS
from pool_master.core.state.alert import AlertRaised
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from shared.alerts import catalog
from shared.protocol.messages import DomainState
from shared.xenapi.enums import VmOperation
from shared.xenapi.refs import NULL_HOST, HostRef, VmRef
from vmpool.simulator.checks.moments import STARTS, Moment, find_moment
from vmpool.simulator.world.cluster import Cluster, Host, MasterNode
from vmpool.simulator.world.timeline import Timeline

LOST_LEASE: Final = ("failsafe", "lapsed", "fencing")
HAS_LEASE: Final = ("lease", "expiring")
POOL: Final = "pool"


class Situation(StrEnum):
    """The situations that simulations must reach. The names are keys of `--json` output."""

    LEADER_CHANGED_UNDER_OPERATION = "the leader changed while operations were in progress"
    LEADER_CHANGED_UNDER_START = "the leader changed during a start"
    LEADER_CHANGED_UNDER_MIGRATION = "the leader changed during a migration"
    LEADER_CHANGED_IN_PREPARATION = "the leader changed during the preparation of a migration"
    LEADER_CHANGED_IN_COPY = "the leader changed during the copy of a migration"
    LEADER_CHANGED_AT_HAND_OVER = "the leader changed between a hand-over and its commit"
    LEADER_CHANGED_AFTER_COMMIT = "the leader changed before a committed migration had finished"
    LEADER_CHANGED_UNDER_PCI_START = "the leader changed during a start with a PCI device"
    LEADER_CHANGED_UNDER_SNAPSHOT = "the leader changed during a snapshot of a running VM"
    LEADER_CHANGED_UNDER_MERGE = "the leader changed during a merge of a running guest's images"
    LEADER_CHANGED_UNDER_EVACUATION = "the leader changed during an evacuation"
    LEADER_CHANGED_BEFORE_FAILOVER = "the leader changed while a host was unresponsive"
    LEADER_CHANGED_UNDER_FAILOVER = "the leader changed while a failed host's VMs awaited a restart"
    LEADER_CHANGED_UNDER_FREEZE = "the leader changed while a host had frozen guests"
    MIGRATION_REFUSED = "a migration failed before it began"
    MIGRATION_CUT_IN_COPY = "a migration was interrupted during the copy"
    MIGRATION_CUT_AT_ARRIVAL = (
        "a migration was interrupted at its hand-over, after the guest had arrived"
    )
    MIGRATION_LOST_AT_HAND_OVER = (
        "a migration was interrupted at its hand-over, before the guest had arrived"
    )
    MIGRATION_UNANSWERED = "a migration succeeded, but its response was lost"
    SOURCE_DIED_IN_PREPARATION = "the source or its agent died while a migration was prepared"
    DESTINATION_DIED_IN_PREPARATION = "the destination or its agent died preparing a migration"
    AGENT_DIED_IN_MIGRATION = "the source's agent died during the copy of a migration"
    SOURCE_DIED_IN_MIGRATION = "the source lost power during the copy of a migration"
    DESTINATION_DIED_IN_MIGRATION = "the destination lost power during the copy of a migration"
    SOURCE_DIED_AT_HAND_OVER = "the source or its agent died between a hand-over and its commit"
    DESTINATION_DIED_AT_HAND_OVER = (
        "the destination or its agent died between a hand-over and its commit"
    )
    SOURCE_DIED_AFTER_COMMIT = "the source or its agent died after a migration's commit"
    DESTINATION_DIED_AFTER_COMMIT = "the destination or its agent died after a migration's commit"
    LEASE_LOST_AT_HAND_OVER = "the source's lease expired between a hand-over and its commit"
    LEASE_LOST_AFTER_COMMIT = "the destination's lease expired after a migration's commit"
    LEASE_LOST_IN_OFFLINE_MERGE = "a host's lease expired during an offline merge"
    LEASE_LOST_DURING_START = "a host's lease expired while it was starting a guest"
    HOST_LOST_DURING_START = "a host was declared dead while it was starting a guest"
    HOST_LOST_DURING_MIGRATION = "a host was declared dead during a migration"
    STALE_GUEST_FOUND = "a host had a stale guest"
    FAILSAFE_ENTERED = "a host entered failsafe mode"
    FAILSAFE_LEFT = "a host in failsafe mode regained its lease"
    FENCED_BY_AGENT = "an agent froze or killed its host's guests"
    GUESTS_THAWED = "a host resumed its frozen guests"
    THAWED_BEFORE_DEADLINE = "a guest was thawed just before its host could be declared dead"
    THAWED_AFTER_DEADLINE = "a guest was thawed after its host could have been declared dead"
    FROZEN_GUEST_KILLED = "a frozen guest was killed"
    AGENT_DIED_WITH_FROZEN_GUESTS = "an agent died while its host had frozen guests"
    LEASE_EXTENDED = "the promises of its peers extended a host's lease"
    FENCED_BY_DEVICE = "a fence device or an operator confirmed the death of a host"
    FENCED_BY_WATCHDOG = "a watchdog killed a host's guests"
    HOST_DIED_IN_MERGE = "a host or its agent died during a merge of a running guest's images"
    HOST_DIED_IN_OFFLINE_MERGE = "a host or its agent died during an offline merge"
    HOST_DIED_IN_SNAPSHOT = "a host or its agent died during a snapshot of a running VM"
    HOST_DIED_IN_DISK_MOVE = "a host or its agent died while it moved a running guest's disk"
    HOST_DIED_IN_SUSPEND = "a host or its agent died while it suspended or resumed a guest"
    HOST_DIED_IN_PCI_START = "a host or its agent died during a start with a PCI device"
    HOST_DIED_IN_EVACUATION = "a host or its agent died during its evacuation"
    HOST_DIED_IN_TRANSFER = "a host or its agent died during a disk import or export"
    FULL_DURING_IMPORT = "an SR ran out of space during an import"
    CLIENT_LEFT_IMPORT = "a client disconnected during an import"
    FAILED_OVER_TO_REPLICA = "a VM failed over to its replica on another host"
    VM_RESTARTED = "a VM was restarted after its host had failed"
    HOST_DIED_IN_FAILOVER = "a host or its agent died while it restarted a failed host's VM"
    HOST_RETURNED_IN_FAILOVER = "a dead host returned while its VMs awaited a restart"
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
    STOPPED_FOR_STORAGE_LOSS = "a guest was stopped because its host had lost the SAN"
    CLIENT_BLOCKLISTED = "Ceph blocklisted the client of a guest that still existed"


# Too few seeds have a SAN for a campaign to be sure of these situations. The tests require that the
# named scenarios reach them instead.
SCRIPTED: Final = {
    Situation.LVM_PROCESS_FENCED: "san-stalled-lvm-command",
    Situation.REJOINED_WITH_GUESTS: "san-unprotected-guest-is-paused",
    Situation.STOPPED_FOR_STORAGE_LOSS: "storage-loss-fences-pending-writes",
}


class Race(NamedTuple):
    """A fault of one of these `kinds` that hits the host, destination or leader in a moment."""

    moment: Moment
    kinds: tuple[str, ...]
    hits_destination: bool = False


POWER: Final = ("power-cut",)
AGENT: Final = ("agent-crash",)
DEATH: Final = (*POWER, *AGENT)
# These count when the lease expires or a leader is elected, whichever fault has caused that.
CABLE: Final = ("cable-cut",)
LEADER: Final = ("master-crash", "master-stop", "master-pause")
RACES: Final = {
    Situation.LEADER_CHANGED_UNDER_START: Race(Moment.START, LEADER),
    Situation.LEADER_CHANGED_IN_PREPARATION: Race(Moment.PREPARATION, LEADER),
    Situation.LEADER_CHANGED_IN_COPY: Race(Moment.COPY, LEADER),
    Situation.LEADER_CHANGED_AT_HAND_OVER: Race(Moment.HAND_OVER, LEADER),
    Situation.LEADER_CHANGED_AFTER_COMMIT: Race(Moment.COMMIT, LEADER),
    Situation.LEADER_CHANGED_UNDER_PCI_START: Race(Moment.PCI_START, LEADER),
    Situation.LEADER_CHANGED_UNDER_SNAPSHOT: Race(Moment.LIVE_SNAPSHOT, LEADER),
    Situation.LEADER_CHANGED_UNDER_MERGE: Race(Moment.LIVE_MERGE, LEADER),
    Situation.LEADER_CHANGED_UNDER_EVACUATION: Race(Moment.EVACUATION, LEADER),
    Situation.LEADER_CHANGED_BEFORE_FAILOVER: Race(Moment.UNRESPONSIVE, LEADER),
    Situation.LEADER_CHANGED_UNDER_FAILOVER: Race(Moment.FAILOVER, LEADER),
    Situation.LEADER_CHANGED_UNDER_FREEZE: Race(Moment.FROZEN_GUEST, LEADER),
    Situation.SOURCE_DIED_IN_PREPARATION: Race(Moment.PREPARATION, DEATH),
    Situation.DESTINATION_DIED_IN_PREPARATION: Race(
        Moment.PREPARATION, DEATH, hits_destination=True
    ),
    Situation.AGENT_DIED_IN_MIGRATION: Race(Moment.COPY, AGENT),
    Situation.SOURCE_DIED_IN_MIGRATION: Race(Moment.COPY, POWER),
    Situation.DESTINATION_DIED_IN_MIGRATION: Race(Moment.COPY, POWER, hits_destination=True),
    Situation.SOURCE_DIED_AT_HAND_OVER: Race(Moment.HAND_OVER, DEATH),
    Situation.DESTINATION_DIED_AT_HAND_OVER: Race(Moment.HAND_OVER, DEATH, hits_destination=True),
    Situation.SOURCE_DIED_AFTER_COMMIT: Race(Moment.COMMIT, DEATH),
    Situation.DESTINATION_DIED_AFTER_COMMIT: Race(Moment.COMMIT, DEATH, hits_destination=True),
    Situation.LEASE_LOST_AT_HAND_OVER: Race(Moment.HAND_OVER, CABLE),
    Situation.LEASE_LOST_AFTER_COMMIT: Race(Moment.COMMIT, CABLE, hits_destination=True),
    Situation.LEASE_LOST_IN_OFFLINE_MERGE: Race(Moment.OFFLINE_MERGE, CABLE),
    Situation.LEASE_LOST_DURING_START: Race(Moment.START, CABLE),
    Situation.AGENT_DIED_WITH_FROZEN_GUESTS: Race(Moment.FROZEN_GUEST, AGENT),
    Situation.HOST_DIED_IN_MERGE: Race(Moment.LIVE_MERGE, DEATH),
    Situation.HOST_DIED_IN_OFFLINE_MERGE: Race(Moment.OFFLINE_MERGE, DEATH),
    Situation.HOST_DIED_IN_SNAPSHOT: Race(Moment.LIVE_SNAPSHOT, DEATH),
    Situation.HOST_DIED_IN_DISK_MOVE: Race(Moment.DISK_MOVE, DEATH),
    Situation.HOST_DIED_IN_SUSPEND: Race(Moment.SUSPEND_OR_RESUME, DEATH),
    Situation.HOST_DIED_IN_PCI_START: Race(Moment.PCI_START, DEATH),
    Situation.HOST_DIED_IN_EVACUATION: Race(Moment.EVACUATION, DEATH),
    Situation.HOST_DIED_IN_TRANSFER: Race(Moment.TRANSFER, DEATH),
    Situation.HOST_DIED_IN_FAILOVER: Race(Moment.FAILOVER_START, DEATH),
}
FAULT_POINTS: Final = {
    "migrate": Situation.MIGRATION_REFUSED,
    "migrate.copy": Situation.MIGRATION_CUT_IN_COPY,
    "migrate.hand_over.arrived": Situation.MIGRATION_CUT_AT_ARRIVAL,
    "migrate.hand_over.lost": Situation.MIGRATION_LOST_AT_HAND_OVER,
    "migrate.answer": Situation.MIGRATION_UNANSWERED,
    "storage.write": Situation.FULL_DURING_IMPORT,
}
_SITUATION_BY_EVENT: Final[dict[type, Situation]] = {
    ev.CancelRequested: Situation.OPERATION_CANCELLED,
    hev.HostDeathConfirmed: Situation.FENCED_BY_DEVICE,
    hev.VmStoppedForStorageLoss: Situation.STOPPED_FOR_STORAGE_LOSS,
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
        # The time from which each frozen guest's host may be declared dead, by VM UUID and host.
        self._deadlines: dict[str, dict[str, float]] = {}
        self._extended: set[str] = set()
        cluster.on_fault_point = self._on_fault_point
        cluster.on_death = self._on_death
        cluster.on_guest_action = self._on_guest_action
        cluster.broker.on_situation = lambda name: self.count(Situation[name], POOL)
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
        if now == "failsafe":
            self._poll_extension(host)
        if before == now:
            return
        self._states[host.name] = now
        self.timeline.set_state(host.name, now)
        if now in LOST_LEASE and before not in LOST_LEASE:
            self._count_races(CABLE[0], host.name, pool)
        if now == "failsafe" and before in HAS_LEASE:
            self._in_failsafe.add(host.name)
            self.count(Situation.FAILSAFE_ENTERED, host.name)
        if now == "fencing":
            self.count(Situation.FENCED_BY_AGENT, host.name)
        if now in HAS_LEASE and host.name in self._in_failsafe:
            self.count(Situation.FAILSAFE_LEFT, host.name)
        if now != "failsafe":
            self._in_failsafe.discard(host.name)
            self._extended.discard(host.name)

    def _poll_extension(self, host: Host) -> None:
        assert host.agent is not None
        guard = host.agent.lease.guard
        is_extended = guard.host_epoch >= 0 and guard.run_until > guard.granted_until
        if is_extended and host.name not in self._extended:
            self._extended.add(host.name)
            self.count(Situation.LEASE_EXTENDED, host.name)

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

    def count(self, situation: Situation, lane: str) -> None:
        """Count a situation, and mark it in the timeline lane of a master, host, VM or the pool."""
        self.counts[situation] += 1
        self.timeline.mark(lane, situation.name.lower(), situation.value)

    def _count_races(self, kind: str, victim: str, pool: Pool) -> None:
        """Count the races that a fault of this kind has hit. `victim` names a host or the leader."""
        for situation, race in RACES.items():
            found = find_moment(self._cluster, pool, race.moment) if kind in race.kinds else []
            hosts = [x.destination if race.hits_destination else x.host for x in found]
            if hosts if kind in LEADER else victim in hosts:
                self.count(situation, victim)

    # --- guests and hosts

    def record_freezes(self, vm_uuid: str, domains: dict[str, SimulatedDomain]) -> None:
        """Count the thaw or the kill of a frozen guest. `domains` are all of its VM, by host."""
        before = self._deadlines.pop(vm_uuid, {})
        frozen = {
            host: before.get(host) or self._deadline(host)
            for host, domain in domains.items()
            if domain.is_frozen and domain.domid >= 0
        }
        if frozen:
            self._deadlines[vm_uuid] = frozen
        for host in (x for x in before if x not in frozen and self._cluster.store.has_power(x)):
            if host not in domains or domains[host].domid < 0:
                self.count(Situation.FROZEN_GUEST_KILLED, host)
            elif self._cluster.loop.time() < before[host]:
                self.count(Situation.THAWED_BEFORE_DEADLINE, host)
            else:
                self.count(Situation.THAWED_AFTER_DEADLINE, host)

    def _deadline(self, name: str) -> float:
        """Return when a leader that has granted the host's last lease declares the host dead."""
        agents = (x.agent for x in self._cluster.hosts if x.name == name and x.agent is not None)
        loss_at = next((x.lease.guard.loss_at for x in agents), self._cluster.loop.time())
        return loss_at + self._cluster.lease_times.margin_s

    def record_guest(self, vm_uuid: str, locations: list[tuple[str, DomainState]]) -> None:
        """Record in the timeline where a guest runs, given as (host, domain state) pairs."""
        text = ", ".join(f"{host} {state}" for host, state in locations)
        kind = "twice" if len(locations) > 1 else locations[0][0] if locations else ""
        is_paused = any(state is DomainState.PAUSED for _, state in locations)
        self.timeline.set_state(vm_uuid, kind, text, is_paused=is_paused)

    def _on_fault_point(self, point: str, host: str) -> None:
        if (situation := FAULT_POINTS.get(point)) is not None:
            self.count(situation, host)

    def _on_death(self, host: str, *, has_power: bool) -> None:
        if self._cluster.store.has_power(host):
            self._count_races(AGENT[0] if has_power else POWER[0], host, self._pool)

    def on_client_disconnect(self, client: str) -> None:
        """Count a client that disconnects during an import."""
        self.count(Situation.CLIENT_LEFT_IMPORT, client)

    def on_failover(self, vm_uuid: str) -> None:
        """Count a failover of a VM to its replica."""
        self.count(Situation.FAILED_OVER_TO_REPLICA, vm_uuid)

    def _on_watchdog_kill(self, host: Host) -> None:
        running = (x for x in self._cluster.store.domains(host.name) if x.state in ACTIVE_STATES)
        if any(x.config.vm_uuid not in host.watchdog.options.unbound for x in running):
            self.count(Situation.FENCED_BY_WATCHDOG, host.name)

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
            case hev.HostBootAccepted(host=host):
                self._stranded.update(pool.residents_of(host))
            case ev.HostBecameLive(host=host):
                self._on_host_live(_host_name(pool, host), pool)
            case ev.StaleDomainFound(host=host, vm_uuid=vm) if self._has_active_domain(
                _host_name(pool, host), vm
            ):
                self.count(Situation.STALE_GUEST_FOUND, _host_name(pool, host))
            case ev.VmMigrated(vm=vm, host=host) if vm in pool.vms:
                text = f"arrived at {_host_name(pool, host)}"
                self.timeline.mark(pool.vms[vm].uuid, "migrated", text)
            case ev.VmHalted(vm=vm, reason=reason) if vm in pool.vms:
                self.timeline.mark(pool.vms[vm].uuid, "halted", reason)
            case ev.VmStarted(vm=vm) if vm in pool.vms:
                self.timeline.names[pool.vms[vm].uuid] = pool.vms[vm].config.name_label
                if vm in pool.restarts and vm in self._stranded:
                    self.count(Situation.VM_RESTARTED, POOL)
                self._stranded.discard(vm)
            case AlertRaised(name=catalog.HA_GUESTS_RESUMED.name):
                self.count(Situation.GUESTS_THAWED, POOL)
            case event if type(event) in _SITUATION_BY_EVENT:
                self.count(_SITUATION_BY_EVENT[type(event)], POOL)
            case _:
                pass

    def _has_active_domain(self, host: str, vm_uuid: str) -> bool:
        """Return whether the VM has an active domain on the host."""
        found = self._cluster.store.read(host, vm_uuid)
        return found is not None and found.state in ACTIVE_STATES

    def _on_guest_action(self) -> None:
        """Count a guest that powered itself off, rebooted or crashed."""
        self.count(Situation.GUEST_STOPPED_ITSELF, POOL)

    def _on_election(self, master: str, pool: Pool) -> None:
        kinds = {operation.kind for operation in pool.in_flight(Operation).values()}
        if kinds:
            self.count(Situation.LEADER_CHANGED_UNDER_OPERATION, master)
        if kinds & {*MIGRATION_OPERATIONS}:
            self.count(Situation.LEADER_CHANGED_UNDER_MIGRATION, master)
        self._count_races(LEADER[0], master, pool)

    def _on_host_live(self, name: str, pool: Pool) -> None:
        self.timeline.mark(name, "alive", "marked as live")
        if any(x.host == name for x in find_moment(self._cluster, pool, Moment.FAILOVER)):
            self.count(Situation.HOST_RETURNED_IN_FAILOVER, name)

    def _on_host_lost(self, host: HostRef, evidence: str, pool: Pool) -> None:
        name = _host_name(pool, host)
        self._stranded.update(pool.residents_of(host))
        self.timeline.mark(name, "lost", f"declared dead: {evidence}")
        if _is_involved(pool, name, STARTS):
            self.count(Situation.HOST_LOST_DURING_START, name)
        if _is_involved(pool, name, MIGRATION_OPERATIONS):
            self.count(Situation.HOST_LOST_DURING_MIGRATION, name)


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
