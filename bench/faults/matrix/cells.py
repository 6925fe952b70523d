"""The cells of the fault matrix: which dependency breaks where, and what the pool must then do.

This module describes the cells for any kind of pool. procedure.py runs a cell.
"""

from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple

from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.hardware.host_conditions import Dependency

# The roles of the three hosts, unless all of them have the fault.
FAULTY_HOST: Final = "host1"
DYING_HOST: Final = "host2"
HEALTHY_HOST: Final = "host3"
HOSTS: Final = (FAULTY_HOST, DYING_HOST, HEALTHY_HOST)
# The settings of the pool. Both are the shortest that it accepts.
HA_TIMEOUT_S: Final = 10
STORAGE_LOSS_DELAY_S: Final = 60


class Guest(NamedTuple):
    """A VM that runs before the fault. It has a NIC, and a disk in the only shared SR."""

    name: str
    host: str
    is_protected: bool


# The healthy host has the most guests, so a restart that ignores the fault chooses the faulty host.
GUESTS: Final = (
    Guest("resident", FAULTY_HOST, is_protected=True),
    Guest("unprotected", FAULTY_HOST, is_protected=False),
    Guest("victim", DYING_HOST, is_protected=True),
    *(Guest(f"bystander{n}", HEALTHY_HOST, is_protected=n == 1) for n in (1, 2, 3)),
)


class Impact(Enum):
    """The effect of a fault on the guests that run on its host."""

    NONE = auto()
    # They may pause, and must continue afterwards. Their writes cannot be fenced.
    PAUSES = auto()
    # They may pause. Protected guests must restart on a host that still has the storage.
    RESTARTS = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class DependencyFault:
    """A row of the matrix.

    Attributes:
        name: The fault in the words of a scenario, without the host.
        alert: The alert that must name each faulty host.
        dependency: The dependency that this alert must be about, if its type does not say that.
        prevents_starts: Whether no guest can start on a host with the fault.
        needs_san: Whether the SR is on a LUN with persistent reservations, instead of on NFS.
        blocks_journal: Whether the agent cannot store commands. It then cannot promise never to
            execute a start that it has received (I1, I14), so that start waits for the repair.
        is_self_healing: Whether the pool ends the fault, and so the alert, before the repair.
    """

    name: str
    alert: AlertType = catalog.HOST_DEGRADED
    dependency: Dependency | None = None
    impact: Impact = Impact.NONE
    prevents_starts: bool = True
    needs_san: bool = False
    blocks_journal: bool = False
    is_self_healing: bool = False


FAULTS: Final = (
    DependencyFault(name="hypervisor hangs", dependency=Dependency.HYPERVISOR),
    DependencyFault(name="hypervisor fails", dependency=Dependency.HYPERVISOR),
    DependencyFault(name="deadlock", dependency=Dependency.HYPERVISOR, is_self_healing=True),
    DependencyFault(name="emulator hangs", dependency=Dependency.HYPERVISOR),
    DependencyFault(name="emulator fails", dependency=Dependency.HYPERVISOR),
    DependencyFault(name="storage hangs", alert=catalog.SR_INACCESSIBLE, impact=Impact.PAUSES),
    DependencyFault(name="storage fails", alert=catalog.SR_INACCESSIBLE, impact=Impact.PAUSES),
    DependencyFault(
        name="storage full",
        alert=catalog.SR_SPACE_EXHAUSTED,
        impact=Impact.PAUSES,
        prevents_starts=False,
    ),
    DependencyFault(
        name="path-loss", alert=catalog.SR_INACCESSIBLE, impact=Impact.RESTARTS, needs_san=True
    ),
    DependencyFault(name="bridge hangs", alert=catalog.NETWORK_DEGRADED),
    DependencyFault(name="bridge fails", alert=catalog.NETWORK_DEGRADED),
    DependencyFault(name="uplink fails", alert=catalog.NETWORK_DEGRADED, prevents_starts=False),
    DependencyFault(
        name="frame-filter fails", dependency=Dependency.FRAME_FILTER, prevents_starts=False
    ),
    DependencyFault(name="memory full", dependency=Dependency.MEMORY),
    DependencyFault(name="processes hangs", dependency=Dependency.PROCESSES),
    DependencyFault(name="processes fails", dependency=Dependency.PROCESSES),
    DependencyFault(name="processes full", dependency=Dependency.PROCESSES),
    DependencyFault(
        name="system-disk hangs", dependency=Dependency.SYSTEM_DISK, blocks_journal=True
    ),
    DependencyFault(name="system-disk fails", dependency=Dependency.SYSTEM_DISK),
    DependencyFault(
        name="system-disk full", dependency=Dependency.SYSTEM_DISK, blocks_journal=True
    ),
)


class Variant(StrEnum):
    """A column of the matrix: the hosts with the fault, and when DYING_HOST loses its power.

    After an early death, restarts begin before the pool knows of the fault. A late death follows
    the alert.
    """

    ONE = "one host"
    ONE_EARLY_DEATH = "one host, early death"
    ONE_LATE_DEATH = "one host, late death"
    ALL = "all hosts"
    ALL_EARLY_DEATH = "all hosts, early death"


@dataclass(frozen=True, slots=True)
class Cell:
    """One fault in one variant, with the expectations that follow from the two."""

    fault: DependencyFault
    variant: Variant

    def __str__(self) -> str:
        return f"{self.fault.name}: {self.variant}"

    @property
    def faulty_hosts(self) -> tuple[str, ...]:
        """The hosts that get the fault."""
        return HOSTS if self.variant in {Variant.ALL, Variant.ALL_EARLY_DEATH} else (FAULTY_HOST,)

    @property
    def dead_hosts(self) -> tuple[str, ...]:
        """The hosts that lose their power after the fault has begun."""
        return () if self.variant in {Variant.ONE, Variant.ALL} else (DYING_HOST,)

    @property
    def surviving_faulty_hosts(self) -> list[str]:
        """The hosts that the alert must name, and that must start a new VM after the repair."""
        return [host for host in self.faulty_hosts if host not in self.dead_hosts]

    def may_pause(self, guest: Guest) -> bool:
        """Return whether the guest may be paused until the repair."""
        return guest.host in self.faulty_hosts and self.fault.impact is not Impact.NONE

    def is_restarted(self, guest: Guest) -> bool:
        """Return whether the guest must be started once more. No other guest may be."""
        is_rescued = self.fault.impact is Impact.RESTARTS and self.faulty_hosts == (guest.host,)
        return guest.is_protected and (guest.host in self.dead_hosts or is_rescued)

    @property
    def restart_hosts(self) -> tuple[str, ...]:
        """The hosts of which one must run each restarted guest before the repair.

        The result is empty if restarts may wait for the repair.
        """
        live = tuple(host for host in HOSTS if host not in self.dead_hosts)
        if not self.fault.prevents_starts and self.variant is not Variant.ONE_LATE_DEATH:
            return live
        if self.fault.blocks_journal and self.variant is Variant.ONE_EARLY_DEATH:
            return ()
        return tuple(host for host in live if host not in self.faulty_hosts)


CELLS: Final = {
    str(cell): cell for cell in (Cell(fault, variant) for fault in FAULTS for variant in Variant)
}
