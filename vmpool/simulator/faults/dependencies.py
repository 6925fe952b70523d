"""Faults of the dependencies of a live host's guests. See docs/reference/host-dependencies.md."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from shared.hardware.host_conditions import Failure
from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.faults.machine import Undo, fill_disk, undo_all
from vmpool.simulator.memory.impairments import Component
from vmpool.simulator.world.cluster import Cluster, Host
from vmpool.simulator.world.disruptions import Disruption

ALL_HOSTS: Final = 0
_ANY: Final = (Failure.HANGS, Failure.FAILS, Failure.FULL)
# The ways in which each component can be broken.
FAILURES: Final = {
    Component.HYPERVISOR: (Failure.HANGS, Failure.FAILS),
    Component.EMULATOR: (Failure.HANGS, Failure.FAILS),
    Component.STORAGE: _ANY,
    Component.BRIDGE: (Failure.HANGS, Failure.FAILS),
    Component.UPLINK: (Failure.FAILS,),
    Component.FRAME_FILTER: (Failure.FAILS,),
    Component.MEMORY: (Failure.FULL,),
    Component.PROCESSES: _ANY,
    Component.SYSTEM_DISK: _ANY,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Impairment(Fault):
    """A dependency hangs, fails or is full, on one host or on ALL_HOSTS."""

    host: int
    component: Component
    failure: Failure

    def __post_init__(self) -> None:
        assert self.failure in FAILURES[self.component], self

    def hosts(self, cluster: Cluster) -> list[Host]:
        """Return the affected hosts."""
        return cluster.hosts if self.host == ALL_HOSTS else [cluster.hosts[self.host - 1]]


def inject_impairment(cluster: Cluster, fault: Impairment) -> Callable[[], None]:
    """Inject the fault, and return the function that ends it."""
    return undo_all([x for host in fault.hosts(cluster) for x in _impair(cluster, host, fault)])


def impairment_disruption(cluster: Cluster, fault: Impairment) -> Disruption | None:
    """Return the hosts whose lease the fault can prevent, which a new agent or leader may need."""
    stops_journal = fault.component is Component.SYSTEM_DISK and fault.failure is not Failure.FAILS
    if stops_journal or fault.component is Component.HYPERVISOR:
        return Disruption(hosts=tuple(host.name for host in fault.hosts(cluster)))
    return None


def _impair(cluster: Cluster, host: Host, fault: Impairment) -> list[Undo]:
    """Record the fault for the host's ports, and start the faults that it consists of."""
    undos = [cluster.impairments[host.name].begin(fault.component, fault.failure)]
    match fault.component, fault.failure:
        case Component.HYPERVISOR, Failure.HANGS:
            undos.append(host.daemon.hang(is_killable=False))
        case Component.STORAGE, Failure.HANGS:
            undos.append(host.storage_stall.begin())
        case Component.STORAGE, Failure.FAILS:
            undos.append(host.initiator.fail_paths())
        case Component.SYSTEM_DISK, Failure.HANGS:
            undos.append(host.disk.stall.begin())
        case Component.SYSTEM_DISK, Failure.FULL:
            undos.append(fill_disk(cluster, host.name))
        case _:
            pass
    return undos
