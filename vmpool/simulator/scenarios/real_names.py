"""The names by which a scenario refers to the machines and VMs of a real pool.

Each host and VM can be named by its UUID, and by its label unless that is ambiguous.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Final, Self

from pool_master.core.rules.scheduling.dependency_graph import is_guest
from vmpool.simulator.runs.incident import Incident

# The words that a scenario uses for objects other than hosts and VMs.
RESERVED: Final = ("pool", "log", "null")


@dataclass(frozen=True, slots=True, kw_only=True)
class RealNames:
    """The names of a real pool's objects. `hosts` and `vms` include the UUIDs.

    Attributes:
        machine_names: The name of each machine, by UUID. Machines without guests are included.
        refs: The reference for each unambiguous name or UUID of a host or VM, and for "pool".
        ambiguous: The UUIDs of the objects that share a label, by label.
    """

    hosts: tuple[str, ...] = ()
    machines: tuple[str, ...] = ()
    masters: tuple[str, ...] = ()
    vms: tuple[str, ...] = ()
    uuids: frozenset[str] = frozenset()
    machine_names: dict[str, str] = field(default_factory=dict)
    refs: dict[str, str] = field(default_factory=dict)
    ambiguous: dict[str, list[str]] = field(default_factory=dict)

    @classmethod
    def of(cls, incident: Incident) -> Self:
        """Return the names of a real pool. Its masters are "master1", "master2" and so on."""
        count = sum(machine.is_master for machine in incident.machines)
        masters = tuple(f"master{number}" for number in range(1, count + 1))
        hosts = [(x.name_label, x.uuid, str(x.ref)) for x in incident.hosts]
        guests = filter(is_guest, incident.pool.vms.values())
        vms = [(x.config.name_label, x.uuid, str(x.ref)) for x in guests]
        by_label: defaultdict[str, list[str]] = defaultdict(list)
        for label, uuid, _ in (*hosts, *vms):
            by_label[label].append(uuid)
        ambiguous = {x: y for x, y in by_label.items() if len(y) > 1 or x in (*RESERVED, *masters)}
        # The labels come first, so that messages show them instead of the UUIDs.
        refs = {label: ref for label, _, ref in (*hosts, *vms) if label not in ambiguous}
        by_uuid = {uuid: ref for _, uuid, ref in (*hosts, *vms)}
        return cls(
            hosts=tuple(name for host in hosts for name in host[:2]),
            machines=tuple(machine.name for machine in incident.machines),
            masters=masters,
            vms=tuple(name for vm in vms for name in vm[:2] if name not in ambiguous),
            uuids=frozenset(by_uuid),
            machine_names={machine.uuid: machine.name for machine in incident.machines},
            refs={**refs, **by_uuid, "pool": incident.pool.record.ref},
            ambiguous=ambiguous,
        )
