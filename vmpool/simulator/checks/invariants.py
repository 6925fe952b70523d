"""Checks a simulated pool against its hypervisors and its log store.

The masters' own state is never taken as the truth. Domains are checked after every change, and the
first violation ends the run. The checks that also apply to real processes are in `log_checks`.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable
from datetime import timedelta
from typing import Final

from host_agent.shell.simulated.fabric_store import SimulatedDomain
from pool_master.core.log import events as ev
from pool_master.core.log.generation_events import SrRollbackDetected
from pool_master.shell.archive.records import ReplicaRecord
from shared.protocol.codec import datetime_from_us
from shared.protocol.messages import DomainState
from vmpool.simulator.checks.contracts import Contracts, is_executing
from vmpool.simulator.checks.coverage import POOL, Observer
from vmpool.simulator.checks.fencing import FencingChecks
from vmpool.simulator.checks.log_checks import (
    NO_DUPLICATES,
    NO_SPLIT_BRAIN,
    ONE_GUEST_PER_IOMMU_GROUP,
    Guest,
    LogChecks,
)
from vmpool.simulator.checks.master_state import StateChecks
from vmpool.simulator.world.cluster import Cluster, MasterNode

# Covers small steps of the clock, and the delay between a decision and its append.
NO_FALSE_REWIND: Final = "61 A rewound log is verified before it is used"
LOG_TIME_TOLERANCE: Final = timedelta(minutes=10)
NO_OLDER_SR: Final = "62 An older copy of an SR is not used"

# A host's name, and a domain on that host.
HostDomain = tuple[str, SimulatedDomain]


class Violation(AssertionError):
    """Ends a run after a violation of an invariant has been recorded."""


class Checks(LogChecks):
    """Checks the invariants of one simulated cluster."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster.loop.time, cluster.history, cluster.origin)
        self.starts: Counter[tuple[str, int]] = Counter()
        # False disables `check_masters`, whose cost grows with the whole state.
        self.checks_masters = True
        self.observer = Observer(cluster)
        self.fencing = FencingChecks(cluster, self.pool, self.fail)
        self.fencing.record_timeout(since=-math.inf)
        self.contracts = Contracts(cluster, self.pool, self.fail)
        self.contracts.on_self_fenced = self.fencing.check_kill
        self.listeners: list[Callable[[ev.RecordedEvent], None]] = []
        self.rewind_listeners: list[Callable[[], None]] = []
        # The masters have started from older images, and the pool has not recorded that yet.
        self.is_rewind_unnoticed = False
        # The content of the failed imports that a user has chosen after a restore.
        self.chosen_imports: set[str] = set()
        # The UUIDs of the SRs that a fault has replaced. Listeners get one with its keys' prefix.
        self.rolled_back_srs: set[str] = set()
        self.storage_replacers: list[Callable[[str, str], None]] = []
        # Is set after each log record, change of a domain and LVM command. Waiters clear it.
        self.changed = asyncio.Event()
        self._cluster = cluster
        self._last_verified_records: dict[str, ReplicaRecord] = {}
        self._state_checks = StateChecks(cluster.loop.time, self.fail)
        self._stale_copies: dict[str, set[str]] = {}
        # The hosts and domain IDs of frozen guests whose VM has run elsewhere since, by VM.
        self._outdated: dict[str, set[tuple[str, int]]] = {}
        cluster.broker.on_store = self._on_stored
        cluster.broker.on_commands = self.contracts.on_commands
        cluster.store.on_changed = self._on_domains_changed
        cluster.store.on_started = self._on_domain_started

    def fail(self, invariant: str, text: str) -> None:
        """Record a violation, and mark it in the timeline."""
        super().fail(invariant, text)
        self.observer.timeline.mark(POOL, "violation", f"{invariant}: {text}")

    def rewind(self, position: int) -> None:
        """Continue from a restored log, and notify `rewind_listeners`."""
        super().rewind(position)
        self.fencing.rewind(self.pool)
        self.contracts.rewind(self.pool)
        for listener in self.rewind_listeners:
            listener()

    # --- the hypervisors

    def _on_domain_started(self, host: str, domain: SimulatedDomain) -> None:
        key = domain.config.vm_uuid, domain.config.incarnation
        self.starts[key] += 1
        self.log(f"{host} starts {key[0][:8]} incarnation {key[1]}")
        if self.starts[key] > 1:
            self.fail(
                NO_DUPLICATES,
                f"{host} started incarnation {key[1]} of {key[0]} a total of {self.starts[key]} "
                "times",
            )

    def _on_domains_changed(self, vms: list[str]) -> None:
        store = self._cluster.store
        self.changed.set()
        for vm_uuid in vms:
            found = store.find(vm_uuid)
            running = [
                (host, x) for host, x in found if is_executing(x) and host not in store.frozen
            ]
            self.observer.record_guest(vm_uuid, [(host, domain.state) for host, domain in running])
            self.observer.record_freezes(vm_uuid, dict(found))
            shown = ", ".join(_describe_domain(host, domain) for host, domain in found)
            self.log(f"fabric {vm_uuid[:8]}: {shown or 'gone'}")
            if len(running) > 1:
                where = ", ".join(_describe_domain(host, domain) for host, domain in running)
                self.fail(NO_SPLIT_BRAIN, f"{vm_uuid} runs on {where}")
            self._check_stale_copies(vm_uuid, dict(found))
            self._check_frozen_guests(vm_uuid, found, running)
            for host in (host for host, domain in found if domain.config.pci_devices):
                self._check_iommu_groups(host)

    def _check_iommu_groups(self, host: str) -> None:
        """Check that no two active domains of a host have devices of one IOMMU group (I45)."""
        users: dict[int, str] = {}
        for config in (x.config for x in self._cluster.fabric.domains(host) if x.domid >= 0):
            for group in (x.iommu_group for each in config.pci_devices for x in each.functions):
                if (first := users.setdefault(group, config.vm_uuid)) != config.vm_uuid:
                    text = f"{first} and {config.vm_uuid} have IOMMU group {group} of {host}"
                    self.fail(ONE_GUEST_PER_IOMMU_GROUP, text)

    def _check_frozen_guests(
        self, vm_uuid: str, domains: list[HostDomain], running: list[HostDomain]
    ) -> None:
        """Check that a frozen guest never runs again after its VM has run elsewhere.

        `domains` are all domains of the VM, and `running` are those that may write to its disks.
        """
        outdated = self._outdated.setdefault(vm_uuid, set())
        for host, domain in running:
            if (host, domain.domid) in outdated:
                self.fail(
                    NO_SPLIT_BRAIN, f"{vm_uuid} was thawed on {host} after it had run elsewhere"
                )
        frozen = {(host, domain.domid) for host, domain in domains if domain.is_frozen}
        self._outdated[vm_uuid] = frozen if running else outdated & frozen

    def _check_stale_copies(self, vm_uuid: str, domains: dict[str, SimulatedDomain]) -> None:
        """Check that a paused migration copy never runs after its guest has run elsewhere.

        The memory of such a copy is older than the disks. `domains` is keyed by host.
        """
        stale = self._stale_copies.pop(vm_uuid, set()) & domains.keys()
        running = {host: domain for host, domain in domains.items() if is_executing(domain)}
        for host in sorted(stale & running.keys()):
            self.fail(
                NO_SPLIT_BRAIN, f"{vm_uuid} runs on {host} from a copy that is older than its disks"
            )
        incarnations = {domain.config.incarnation for domain in running.values()}
        for host, domain in domains.items():
            is_copy = domain.state is DomainState.PAUSED and host not in running
            if is_copy and domain.config.incarnation in incarnations and not domain.comes_from:
                stale.add(host)
        if stale:
            self._stale_copies[vm_uuid] = stale

    # --- the log

    def _on_stored(self, subject: str, data: bytes) -> None:
        if subject == self._cluster.topics.log:
            self._state_checks.record_changes(self.replay_record(data))
            self.fencing.record_timeout(since=self.clock())
            self.changed.set()
        else:
            self.contracts.on_stored(subject, data)

    def on_event(self, recorded: ev.RecordedEvent) -> None:
        """Pass an event to the observer, the contract checks and the listeners."""
        if isinstance(recorded.event, ev.PoolRestored) and recorded.event.evidence:
            if not self.is_rewind_unnoticed:
                self.fail(NO_FALSE_REWIND, f"the log is complete, but {recorded.event.evidence}")
            self.is_rewind_unnoticed = False
        self.observer.on_event(recorded, self.pool)
        self.contracts.on_event(recorded)
        if isinstance(recorded.event, SrRollbackDetected):
            uuid = self.pool.srs[recorded.event.sr].uuid
            if uuid not in self.rolled_back_srs:
                self.fail(NO_OLDER_SR, f"the SR {uuid} is current, but is taken for an older copy")
        for listener in self.listeners:
            listener(recorded)

    # --- the masters

    def check_masters(self, *, full: bool = False) -> None:
        """Check the masters' log replicas and state, and the leader's allowed operations.

        Args:
            full: Also compare the objects that have not changed since the last check, and check the
                memory reservations of all VMs.
        """
        if not self.checks_masters:
            return
        for node in self._cluster.masters:
            self._check_log_replica(node)
            if node.is_up and node.master is not None:
                self._state_checks.check(node, self.pool, self.tail.position, full=full)
        leader = self._cluster.leader
        if leader is not None:
            assert leader.api is not None
            if leader.api.leader.services is not None:
                self.check_allowed(leader.api.leader.services.writer.pool)
        if full:  # Changed objects are checked with each event.
            self.check_memory(self.pool.vms.values())

    def _check_log_replica(self, node: MasterNode) -> None:
        records, seen = node.disk.records, self._last_verified_records.get(node.name)
        # If the last verified record is unchanged, the records before it need no second check.
        is_longer = seen and len(records) >= seen.position and records[seen.position - 1] is seen
        first = seen.position if seen and is_longer else 0
        for position, record in enumerate(records[first:], start=first + 1):
            if not self.check_replica_record(node.name, position, record.data):
                return
        if records:
            self._last_verified_records[node.name] = records[-1]

    # --- recovery

    def guests(self) -> list[Guest]:
        """Return the guests of all hypervisors, excluding domains that have stopped."""
        return [
            Guest(host, x.config.vm_uuid, x.config.incarnation, x.state)
            for host, x in self._domains()
            if x.domid >= 0
        ]

    def _domains(self) -> list[tuple[str, SimulatedDomain]]:
        fabric = self._cluster.fabric
        return [(host, x) for host in fabric.store.hosts() for x in fabric.domains(host)]

    def recovery_problems(self) -> list[str]:
        """Describe everything that has not recovered yet (I5, I9). Empty if all is well."""
        leaders = [node.name for node in self._cluster.masters if node.leads]
        members = [host.name_label for host in self.pool.hosts.values()]
        return [
            *([] if len(leaders) == 1 else [f"expected one leader, found {leaders}"]),
            *super().recovery_problems(),
            *(
                f"{host} still has the stopped domain of {x.config.vm_uuid}, incarnation "
                f"{x.config.incarnation}"
                for host, x in self._domains()
                if x.domid < 0 and host in members
                if not self.is_restored or self.pool.vm_of_uuid(x.config.vm_uuid)
            ),
            *(
                f"{host} still has {x.config.vm_uuid} frozen"
                for host, x in self._domains()
                if x.is_frozen
            ),
            *self.contracts.publication_problems(),
            *self._clock_errors(),
        ]

    def _clock_errors(self) -> list[str]:
        """Return a problem if the last event's time is far from the leader's clock (I34).

        The comparison uses the time at which the event was written. Without a leader or events, the
        result is empty.
        """
        leader = self._cluster.leader
        if leader is None or not self.recorded:
            return []
        written = self._cluster.beginning + timedelta(seconds=self.origins[-1][1]) + leader.skew
        offset = datetime_from_us(self.recorded[-1].time_us) - written
        is_wrong = abs(offset) > LOG_TIME_TOLERANCE
        return [f"the log's time differs from the leader's clock by {offset}"] if is_wrong else []


def _describe_domain(host: str, domain: SimulatedDomain) -> str:
    marks = [
        f"from {domain.comes_from}" if domain.comes_from else "",
        f"to {domain.moves_to}" if domain.moves_to else "",
        "undecided" if domain.is_undecided else "",
        "frozen" if domain.is_frozen else "",
    ]
    extra = " ".join(mark for mark in marks if mark)
    return f"{host}/{domain.config.incarnation} {domain.state.value} {extra}".strip()
