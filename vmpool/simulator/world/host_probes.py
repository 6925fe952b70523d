"""The simulated counterpart of a real host's probes, except those of libvirtd and of storage."""

from typing import Final

from host_agent.shell.ports.probes import Probe
from shared.hardware.host_conditions import Dependency, HostCondition
from shared.protocol.messages import HostDependencies
from vmpool.simulator.memory.impairments import Component, Impairments

_DEPENDENCIES: Final = {
    Component.EMULATOR: Dependency.HYPERVISOR,
    Component.BRIDGE: Dependency.NETWORK,
    Component.UPLINK: Dependency.NETWORK,
    Component.FRAME_FILTER: Dependency.FRAME_FILTER,
    Component.MEMORY: Dependency.MEMORY,
    Component.PROCESSES: Dependency.PROCESSES,
    Component.SYSTEM_DISK: Dependency.SYSTEM_DISK,
}


def host_probe(impairments: Impairments, dependencies: HostDependencies) -> Probe:
    """Return one probe for all these components, because each probe slows a simulation down."""
    subjects = {
        Component.BRIDGE: [x.bridge for x in dependencies.networks],
        Component.UPLINK: [x.bridge for x in dependencies.networks if x.device],
    }

    async def check() -> list[HostCondition]:
        return [
            HostCondition(
                dependency=_DEPENDENCIES[component],
                failure=failure,
                subject=subject,
                detail=f"a simulated fault of the {component}",
            )
            for component, failure, _ in impairments.active
            if component in _DEPENDENCIES
            for subject in subjects.get(component, [""])
        ]

    return Probe(name="the simulated machine", dependency=Dependency.PROCESSES, check=check)
