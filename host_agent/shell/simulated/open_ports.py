"""Answers port probes for simulated guests, without any network traffic.

The addresses of these guests are invented, and may belong to other systems on the real network.
"""

from typing import Final

from host_agent.shell.simulated.fabric import SimulatedFabric
from shared.protocol.messages import DomainConfig, DomainState
from shared.protocol.requests.metrics import PortProbeResult, ProbePort

# The key in a VM's `platform` map for a port on which its simulated guest does not listen.
CLOSED_PORT: Final = "vmpool-closed-port"


class SimulatedPorts:
    """The TCP ports of one host's guests. A running guest listens on all but its CLOSED_PORT."""

    def __init__(self, fabric: SimulatedFabric, host_name: str) -> None:
        self._fabric, self._host = fabric, host_name

    async def probe(self, request: ProbePort) -> PortProbeResult:
        """Return whether the port is open. No guest can be probed on an internal bridge."""
        return PortProbeResult(is_internal=False, is_open=bool(self.listeners(request)))

    def listeners(self, request: ProbePort) -> list[DomainConfig]:
        """Return the running guests that have one of the request's NICs and listen on its port."""
        return [
            domain.config
            for domain in self._fabric.domains(self._host)
            if domain.state is DomainState.RUNNING
            and not domain.is_frozen
            and any(nic.mac in request.nics for nic in domain.config.nics)
            and domain.config.platform.get(CLOSED_PORT) != str(request.port)
        ]
