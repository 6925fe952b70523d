"""Finds the states of a pool in which a further fault is dangerous.

Many of these moments last only milliseconds. The observer counts the faults that hit one, and
triggered faults wait for one. This module changes nothing.
"""

from collections.abc import Iterator
from enum import StrEnum, auto
from typing import Final, NamedTuple

from host_agent.shell.simulated.fabric import ACTIVE_STATES
from pool_master.core.migration.hand_over import MIGRATION_OPERATIONS, Phase, phase_of
from pool_master.core.state.evacuation import Evacuation
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from pool_master.core.state.task import Operation
from shared.xenapi.enums import VmOperation
from shared.xenapi.refs import NULL_HOST, HostRef
from vmpool.simulator.world.cluster import Cluster

STARTS: Final = (VmOperation.START, VmOperation.START_ON)
_SUSPENDS_AND_RESUMES: Final = (VmOperation.SUSPEND, VmOperation.RESUME, VmOperation.RESUME_ON)


class Moment(StrEnum):
    """A state in which a host takes part. For a migration, that host is the source."""

    MIGRATION = auto()  # in any phase
    PREPARATION = auto()  # the destination creates or activates the disks
    COPY = auto()
    HAND_OVER = auto()  # the guest has left the source, but the event log does not have that yet
    COMMIT = auto()  # the destination must resume the guest
    DISK_MOVE = auto()  # the disk of a running guest moves within its host
    START = auto()
    PCI_START = auto()
    FAILOVER_START = auto()
    SUSPEND_OR_RESUME = auto()
    LIVE_SNAPSHOT = auto()
    LIVE_MERGE = auto()
    OFFLINE_MERGE = auto()
    TRANSFER = auto()  # an import or an export
    EVACUATION = auto()
    LVM_CHANGE = auto()  # an LVM process has read the metadata of a LUN, and will write it
    PROTECTED_GUEST = auto()  # the host runs a guest that is bound to its lease, and is idle
    UNRESPONSIVE = auto()  # the host has missed heartbeats, but is not declared dead yet
    FROZEN_GUEST = auto()
    FAILOVER = auto()  # the host has failed, and one of its VMs awaits its restart


class Occurrence(NamedTuple):
    """A moment, with the names of its host and of a migration's destination."""

    moment: Moment
    host: str
    destination: str = ""


_MOMENT_BY_STORAGE_TASK: Final = {
    StorageTask.SNAPSHOT_LIVE: Moment.LIVE_SNAPSHOT,
    StorageTask.MERGE: Moment.LIVE_MERGE,
    StorageTask.MERGE_AT_REST: Moment.OFFLINE_MERGE,
    StorageTask.IMPORT: Moment.TRANSFER,
    StorageTask.EXPORT: Moment.TRANSFER,
}
_HOST_MOMENTS: Final = (
    *(Moment.PROTECTED_GUEST, Moment.UNRESPONSIVE),
    *(Moment.FROZEN_GUEST, Moment.FAILOVER),
)
# The moments that need protected VMs.
HA_MOMENTS: Final = (*_HOST_MOMENTS, Moment.FAILOVER_START)


def find_moment(cluster: Cluster, pool: Pool, moment: Moment) -> list[Occurrence]:
    """Return the current occurrences of a moment, in a reproducible order."""
    if moment is Moment.LVM_CHANGE:
        return [Occurrence(moment, x.name) for x in cluster.hosts if x.initiator.changes]
    if moment in _HOST_MOMENTS:
        return [Occurrence(moment, host) for host in _hosts_in(cluster, pool, moment)]
    return [x for x in _operation_moments(cluster, pool) if x.moment is moment]


def _hosts_in(cluster: Cluster, pool: Pool, moment: Moment) -> list[str]:
    if not (pool.pools and pool.record.ha_enabled):
        return []
    if moment is Moment.FAILOVER:
        waiting = (x for x in pool.restarts.values() if x.failed_host_name and not x.is_abandoned)
        return list(dict.fromkeys(x.failed_host_name for x in waiting))
    if moment is Moment.UNRESPONSIVE:
        live = (x for x in pool.hosts.values() if pool.is_reachable(x.ref))
        return [x.name_label for x in live if x.is_unresponsive]
    is_frozen = moment is Moment.FROZEN_GUEST
    # An operation may remove its guest from the host.
    operations = () if is_frozen else pool.in_flight(Operation).values()
    busy = {pool.vms[x.vm].uuid for x in operations if x.vm in pool.vms}
    return [
        host.name
        for host in cluster.hosts
        if any(
            domain.state in ACTIVE_STATES
            and domain.is_frozen == is_frozen
            and domain.config.vm_uuid not in busy
            and domain.config.vm_uuid not in host.watchdog.options.unbound
            for domain in cluster.store.domains(host.name)
        )
    ]


def _operation_moments(cluster: Cluster, pool: Pool) -> Iterator[Occurrence]:
    for operation in pool.operations.values():
        match operation:
            case Operation(kind=kind, vm=vm) if kind in MIGRATION_OPERATIONS and vm in pool.vms:
                yield from _migration_moments(cluster, pool, operation)
            case Operation(kind=kind, host=host) if kind in STARTS:
                yield Occurrence(Moment.START, _name(pool, host))
                if operation.pci_claims:
                    yield Occurrence(Moment.PCI_START, _name(pool, host))
                if (restart := pool.restarts.get(operation.vm)) and restart.failed_host_name:
                    yield Occurrence(Moment.FAILOVER_START, _name(pool, host))
            case Operation(kind=kind, host=host) if kind in _SUSPENDS_AND_RESUMES:
                yield Occurrence(Moment.SUSPEND_OR_RESUME, _name(pool, host))
            case StorageOperationRecord(kind=task, host=host) if task in _MOMENT_BY_STORAGE_TASK:
                yield Occurrence(_MOMENT_BY_STORAGE_TASK[task], _name(pool, host))
            case Evacuation(host=host):
                yield Occurrence(Moment.EVACUATION, _name(pool, host))
            case _:
                pass


def _migration_moments(cluster: Cluster, pool: Pool, operation: Operation) -> Iterator[Occurrence]:
    vm = pool.vms[operation.vm]
    source, destination = _name(pool, vm.resident_on), _name(pool, operation.destination)
    if operation.destination in {NULL_HOST, vm.resident_on}:
        yield Occurrence(Moment.DISK_MOVE, source)
        return
    yield Occurrence(Moment.MIGRATION, source, destination)
    phase, domains = phase_of(operation), dict(cluster.store.find(vm.uuid))
    if phase is not Phase.MOVE:
        moment = Moment.PREPARATION if phase is Phase.PREPARE else Moment.COMMIT
        yield Occurrence(moment, source, destination)
    elif source in domains and domains[source].moves_to:
        yield Occurrence(Moment.COPY, source, destination)
    elif source not in domains and destination in domains:
        yield Occurrence(Moment.HAND_OVER, source, destination)


def _name(pool: Pool, host: HostRef) -> str:
    found = pool.hosts.get(host)
    return "" if found is None else found.name_label
