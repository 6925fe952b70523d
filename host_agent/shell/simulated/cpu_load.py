"""The CPU load of simulated guests, which share the CPUs of their host."""

import contextlib
from collections.abc import Sequence
from typing import Final

from host_agent.shell.simulated.fabric_store import SimulatedDomain
from shared.protocol.messages import DomainState

# A key in a VM's `platform` map: the load that each VCPU demands, from 0 to 1, or "true" for 0.5.
IS_BUSY: Final = "vmpool-is-busy"


def demand_of(domain: SimulatedDomain) -> float | None:
    """Return the load that each of the guest's VCPUs demands, or None if it has no defined load."""
    demand, text = domain.cpu_demand, domain.config.platform.get(IS_BUSY, "")
    if demand is None and text:
        with contextlib.suppress(ValueError):
            demand = 0.5 if text == "true" else float(text)
    if demand is None:
        return None
    is_running = domain.state is DomainState.RUNNING and not domain.is_frozen
    return min(1.0, max(0.0, demand)) if is_running else 0.0


def granted_share(domains: Sequence[SimulatedDomain], cpu_count: int) -> float:
    """Return the fraction of its demand that each guest of a host gets: 1 unless it is saturated."""
    demand = sum((demand_of(x) or 0.0) * x.config.vcpus_at_startup for x in domains)
    return min(1.0, cpu_count / demand) if demand else 1.0


class VcpuClocks:
    """Accumulates the CPU time of one host's guests.

    The time since the previous reading is charged at the load of the moment of the reading.
    """

    def __init__(self, cpu_count: int) -> None:
        self._cpu_count = cpu_count
        self._readings: dict[str, tuple[float, float]] = {}

    def read(
        self, domain: SimulatedDomain, neighbors: Sequence[SimulatedDomain], now_s: float
    ) -> tuple[float, ...]:
        """Return the CPU time of each VCPU in seconds. `neighbors` are all domains of the host."""
        load = (demand_of(domain) or 0.0) * granted_share(neighbors, self._cpu_count)
        at_s, used_s = self._readings.get(domain.config.vm_uuid, (now_s, 0.0))
        used_s += load * (now_s - at_s)
        present = {x.config.vm_uuid for x in neighbors}
        self._readings = {x: reading for x, reading in self._readings.items() if x in present}
        self._readings[domain.config.vm_uuid] = now_s, used_s
        return (used_s,) * domain.config.vcpus_at_startup
