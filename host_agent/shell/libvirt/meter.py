"""Reads the statistics of all domains in one libvirt call, and those of the host."""

import asyncio
import time
from typing import Any, Final

import libvirt

from host_agent.core.metrics.domain_stats import guest_counts, guest_levels
from host_agent.core.metrics.rates import Reading
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.process import free_memory
from host_agent.shell.machine import machine_counters, machine_gauges
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from shared.process.event_loop import loop_time
from shared.protocol.metrics import HOST

_KIB: Final = 1024
_STATS_GROUPS: Final = (
    libvirt.VIR_DOMAIN_STATS_BALLOON
    | libvirt.VIR_DOMAIN_STATS_VCPU
    | libvirt.VIR_DOMAIN_STATS_INTERFACE
    | libvirt.VIR_DOMAIN_STATS_BLOCK
)
# With NOWAIT, a domain that is busy with another call returns fewer values instead of delaying the
# others.
_STATS_FLAGS: Final = (
    libvirt.VIR_CONNECT_GET_ALL_DOMAINS_STATS_ACTIVE
    | libvirt.VIR_CONNECT_GET_ALL_DOMAINS_STATS_NOWAIT
)


class LibvirtMeter:
    """Reads the raw metrics of a libvirt host, which must be the local machine."""

    def __init__(self, hypervisor: LibvirtHypervisor) -> None:
        self._hypervisor = hypervisor

    async def read(self) -> Reading:
        """Return the current counters and gauges of the host and of all active domains.

        Raises:
            HypervisorUnavailable: libvirt has failed, or guests are frozen.
        """
        if self._hypervisor.has_frozen_guests:
            raise HypervisorUnavailable("guests are frozen until the host has a lease again")
        found = await self._hypervisor.on_libvirt(_read)
        if isinstance(found, libvirt.libvirtError):
            raise HypervisorUnavailable(str(found)) from found
        guests, memory = found
        at_s, now_s = loop_time(), time.time()
        counts = await asyncio.to_thread(machine_counters)
        return Reading(
            at_s=at_s,
            counts={HOST: counts, **{uuid: guest_counts(stats) for uuid, stats in guests.items()}},
            levels={
                HOST: {**memory, **machine_gauges()},
                **{uuid: guest_levels(stats, now_s) for uuid, stats in guests.items()},
            },
        )


def _read(
    connection: Any,
) -> tuple[dict[str, dict[str, Any]], dict[str, float]] | libvirt.libvirtError:
    """Return the statistics of all active domains by UUID, and the host's memory in KiB.

    Unmanaged domains are included. A libvirt error is returned instead of raised, to avoid closing
    a connection that may still work for other calls.
    """
    try:
        guests = {
            domain.UUIDString(): stats
            for domain, stats in connection.getAllDomainStats(_STATS_GROUPS, _STATS_FLAGS)
        }
        _, total_mib, *_ = connection.getInfo()
        free_kib = free_memory(connection) // _KIB
    except libvirt.libvirtError as error:
        return error
    return guests, {"memory_total_kib": total_mib * _KIB, "memory_free_kib": free_kib}
