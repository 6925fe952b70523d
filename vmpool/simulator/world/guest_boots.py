"""Simulates how long the guests of a real pool need until they respond after a start."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, field

from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.open_ports import SimulatedPorts
from shared.protocol.messages import DomainConfig
from shared.protocol.requests.metrics import PortProbeResult, ProbePort


@dataclass(slots=True)
class GuestBoots:
    """The boot times of a cluster's guests. A guest that ran before the simulation has booted.

    Attributes:
        agent_delays_s: The time from a start until the guest agent responds, by VM UUID. Other VMs
            have no guest agent.
        port_delays_s: The time from a start until the `ready-port` is open, by VM UUID.
        on_agent_started: Receives the name of a host on which a guest agent has begun to respond.
    """

    fabric: SimulatedFabric
    on_agent_started: Callable[[str], None]
    agent_delays_s: dict[str, float] = field(default_factory=dict)
    port_delays_s: dict[str, float] = field(default_factory=dict)
    _started_at: dict[tuple[str, int], float] = field(default_factory=dict)

    def record_start(self, host: str, config: DomainConfig) -> None:
        """Record that a host has started a guest now."""
        loop = asyncio.get_running_loop()
        if config.vm_uuid in self.agent_delays_s or config.vm_uuid in self.port_delays_s:
            self._started_at.setdefault((config.vm_uuid, config.incarnation), loop.time())
        if config.vm_uuid in self.agent_delays_s:
            loop.call_later(self.agent_delays_s[config.vm_uuid], self.on_agent_started, host)

    def has_running_agent(self, vm_uuid: str, incarnation: int) -> bool:
        """Return whether the guest has an agent, and has had the time to start it."""
        return self._has_elapsed(self.agent_delays_s, vm_uuid, incarnation)

    def probe_port(self, host: str, request: ProbePort) -> PortProbeResult:
        """Return whether a running guest of this host with one of the NICs has opened its port."""
        return PortProbeResult(
            is_open=any(
                self._has_elapsed(self.port_delays_s, guest.vm_uuid, guest.incarnation)
                for guest in SimulatedPorts(self.fabric, host).listeners(request)
            )
        )

    def _has_elapsed(self, delays_s: dict[str, float], vm_uuid: str, incarnation: int) -> bool:
        started_at = self._started_at.get((vm_uuid, incarnation), -math.inf)
        now = asyncio.get_running_loop().time()
        return vm_uuid in delays_s and now >= started_at + delays_s[vm_uuid]
