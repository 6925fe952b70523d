"""Reads the statistics of the host and of its domains.

A domain's statistics wait for its storage. There is therefore one thread for each set of SRs.

These calls also reveal a QEMU that hangs (docs/design/host-health.md#a-hung-qemu). Such a call
never returns, so a spare thread reads the other guests of those SRs.

`virDomainGetControlInfo` tells how long a query has waited. There are three spare threads. When all
of them hang, further guests on those SRs go unchecked.
"""

import asyncio
import time
from collections import ChainMap, defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

import libvirt
import structlog

from host_agent.core.metrics.domain_stats import DiskStats, guest_counts, guest_levels
from host_agent.core.metrics.rates import Reading
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.merge_jobs import read_disk_stats
from host_agent.shell.libvirt.process import free_memory, ignoring, open_libvirt
from host_agent.shell.machine import machine_counters, machine_gauges
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from shared.process.event_loop import loop_time
from shared.process.threads import PartitionedThreads
from shared.protocol.requests.metrics import HOST

_KIB: Final = 1024
_STATS_TIMEOUT_S: Final = 10.0
# Each call that hangs occupies one of libvirtd's 20 workers, and stalled storage can hang all guests.
SPARE_THREADS_MAX: Final = 3
_ACTIVE: Final = libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE
_STATS_GROUPS: Final = (
    libvirt.VIR_DOMAIN_STATS_STATE
    | libvirt.VIR_DOMAIN_STATS_BALLOON
    | libvirt.VIR_DOMAIN_STATS_VCPU
    | libvirt.VIR_DOMAIN_STATS_INTERFACE
)
# With NOWAIT, a domain that is busy with another call returns fewer values instead of delaying the
# others.
_STATS_FLAGS: Final = (
    libvirt.VIR_CONNECT_GET_ALL_DOMAINS_STATS_ACTIVE
    | libvirt.VIR_CONNECT_GET_ALL_DOMAINS_STATS_NOWAIT
)
# The state and reason of a migration's destination, and of its source during the hand-over.
_PAUSED_FOR_MIGRATION: Final = (libvirt.VIR_DOMAIN_PAUSED, libvirt.VIR_DOMAIN_PAUSED_MIGRATION)

log = structlog.get_logger(__name__)


class _GuestStats(NamedTuple):
    domain: dict[str, Any]
    disks: dict[str, DiskStats]
    disk_problem: str = ""
    read_at_s: float = 0.0


class LibvirtMeter:
    """Reads the raw metrics of a libvirt host, which must be the local machine."""

    def __init__(self, hypervisor: LibvirtHypervisor) -> None:
        self._hypervisor = hypervisor
        self._threads = PartitionedThreads(1, "libvirt-metrics")
        self._spare_threads = PartitionedThreads(SPARE_THREADS_MAX, "libvirt-metrics")
        # For each call that has not returned, the guests that it has yet to read, in order.
        self._unread: dict[asyncio.Future[Any], list[str]] = {}
        # Why the last reading has omitted the guests of a set of SRs.
        self._problems: dict[frozenset[str], str] = {}
        self._without_disks: set[str] = set()  # The guests whose last disk query has failed.

    async def read(self) -> Reading:
        """Return the current counters and gauges of the host and of all active domains.

        Domains whose statistics are not available in time are omitted, which is logged. Domains
        that are paused for a migration are omitted too, because they would lower the VM's averages.

        Raises:
            HypervisorUnavailable: libvirt has failed, or guests are frozen.
        """
        if self._hypervisor.has_frozen_guests:
            raise HypervisorUnavailable("guests are frozen until the host has a lease again")
        found = await self._hypervisor.on_libvirt(_read)
        if isinstance(found, libvirt.libvirtError):
            raise HypervisorUnavailable(str(found)) from found
        connection, vm_uuids, memory = found
        groups = defaultdict[frozenset[str], list[str]](list)
        for vm_uuid in vm_uuids:
            groups[self._hypervisor.srs_of(vm_uuid)].append(vm_uuid)
        self._problems = {srs: why for srs, why in self._problems.items() if srs in groups}
        readings = (self._read_group(connection, *group) for group in groups.items())
        guests = ChainMap(*await asyncio.gather(*readings))
        self._log_disk_problems(guests)
        at_s, now_s = loop_time(), time.time()
        counts = await asyncio.to_thread(machine_counters)
        return Reading(
            at_s=at_s,
            counts={
                HOST: counts,
                **{uuid: guest_counts(x.domain, x.disks) for uuid, x in guests.items()},
            },
            levels={
                HOST: {**memory, **machine_gauges()},
                **{uuid: guest_levels(stats.domain, now_s) for uuid, stats in guests.items()},
            },
            counted_at_s={uuid: stats.read_at_s for uuid, stats in guests.items()},
        )

    def _log_disk_problems(self, guests: Mapping[str, _GuestStats]) -> None:
        failed = {uuid for uuid, stats in guests.items() if stats.disk_problem}
        for uuid in failed - self._without_disks:
            log.warning("metrics.disks_omitted", vm_uuid=uuid, why=guests[uuid].disk_problem)
        self._without_disks = failed

    async def _read_group(
        self, connection: Any, srs: frozenset[str], vm_uuids: list[str]
    ) -> dict[str, _GuestStats]:
        """Return the statistics of domains by UUID, or {} if the call fails or is stalled.

        A problem is logged unless the previous reading of these SRs had the same one.
        """
        problem = "libvirt has not returned the statistics in time"
        read: Callable[[list[str]], dict[str, _GuestStats]]
        threads, partition, read = self._threads, srs, partial(_read_domains, connection)
        if threads.is_busy(srs):
            threads, partition, read = self._spare_threads, frozenset(), self._read_separately
        awaited = {vm_uuid for unread in self._unread.values() for vm_uuid in unread[:1]}
        unread = [vm_uuid for vm_uuid in vm_uuids if vm_uuid not in awaited]
        if unread and not threads.is_busy(partition):
            try:
                async with asyncio.timeout(_STATS_TIMEOUT_S):
                    call = await threads.start(partition, read, unread)
                    self._unread[call] = unread
                    call.add_done_callback(self._unread.pop)
                    await asyncio.wait((call,))
                found = call.result()
            except libvirt.libvirtError as error:
                problem = str(error)
            except TimeoutError:
                pass
            else:
                self._problems.pop(srs, None)
                return found
        if problem != self._problems.get(srs):
            log.warning("metrics.guests_omitted", vm_uuids=vm_uuids, why=problem)
        self._problems[srs] = problem
        return {}

    def _read_separately(self, unread: list[str]) -> dict[str, _GuestStats]:
        # libvirtd serves only five concurrent calls of one connection.
        return _read_domains(open_libvirt(self._hypervisor.uri), unread)


def _read_domains(connection: Any, unread: list[str]) -> dict[str, _GuestStats]:
    """Return the statistics of these domains, and remove each from `unread` once it is read."""
    domains = {domain.UUIDString(): domain for domain in connection.listAllDomains(_ACTIVE)}
    found = {}
    # With one call for all domains, a domain could become busy before its disks are read.
    while unread:
        if domain := domains.get(unread[0]):
            for _, stats in connection.domainListGetStats([domain], _STATS_GROUPS, _STATS_FLAGS):
                if (stats.get("state.state"), stats.get("state.reason")) == _PAUSED_FOR_MIGRATION:
                    continue
                found[unread[0]] = _with_disks(domain, stats)._replace(read_at_s=time.monotonic())
        del unread[0]
    return found


def _with_disks(domain: Any, stats: dict[str, Any]) -> _GuestStats:
    """Add the statistics of a domain's drives, unless it is busy or has just stopped."""
    if "balloon.rss" in stats:  # NOWAIT omits this value for a busy domain.
        try:
            with ignoring(libvirt.VIR_ERR_OPERATION_INVALID, libvirt.VIR_ERR_NO_DOMAIN):
                return _GuestStats(stats, read_disk_stats(domain))
        except libvirt.libvirtError as error:
            return _GuestStats(stats, {}, str(error))
    return _GuestStats(stats, {})


def _read(
    connection: Any,
) -> tuple[Any, list[str], dict[str, float]] | libvirt.libvirtError:
    """Return the connection, the UUIDs of all active domains, and the host's memory in KiB.

    Unmanaged domains are included. A libvirt error is returned instead of raised, to avoid closing
    a connection that may still work for other calls.
    """
    try:
        guests = [domain.UUIDString() for domain in connection.listAllDomains(_ACTIVE)]
        _, total_mib, *_ = connection.getInfo()
        free_kib = free_memory(connection) // _KIB
    except libvirt.libvirtError as error:
        return error
    return connection, guests, {"memory_total_kib": total_mib * _KIB, "memory_free_kib": free_kib}
