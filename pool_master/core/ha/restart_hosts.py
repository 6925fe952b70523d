"""Computes the hosts on which a VM could be restarted, as an intersection of sets that VMs share.

The failover plan needs these hosts for every protected VM, and again whenever a host changes.
Checking each VM against each host would take seconds in a large pool. A VM's `Requirement`s instead
depend only on the VM, and the hosts that meet a requirement are computed once for all VMs.

The result must equal that of `placement.eligible_hosts`, for enabled hosts, followed by
`without_blocked_hosts`. A property test compares them.

A VM's facts depend on no host's state, and only on those values of the pool and of ISOs that
matter. A replicated VM's are computed again after any change of its SRs or networks.
"""

import functools
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from pool_master.core.rules.capacity.placement import requirements_of
from pool_master.core.rules.hardware.pci import (
    device_demand,
    hosts_with_devices,
    requested_addresses,
    requests_devices,
)
from pool_master.core.rules.hardware.virtual_hardware import (
    required_capabilities,
)
from pool_master.core.rules.hardware.vtpms import find_vtpm_sr
from pool_master.core.rules.host_conditions import Effect, Usage, effect_of, storage_usage
from pool_master.core.rules.networks.vifs import hosts_with_network
from pool_master.core.rules.storage.disks import hosts_with_sr, persistent_disk_error
from pool_master.core.rules.storage.relocated import hosts_with_outdated_storage
from pool_master.core.state.derived import cached
from pool_master.core.state.host import HARDWARE_VERSIONS, RecordedCondition
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.protocol.guest_networks import SECURITY_GROUPS
from shared.protocol.vtpm import LOCAL_VTPM, VTPM
from shared.xenapi.refs import HostRef, NetworkRef, PciGroupRef, SrRef

_HOST_ONLY: Final = Usage()


class Providers(NamedTuple):
    """The hosts that meet a requirement, and the hosts on which a condition blocks it for now."""

    hosts: frozenset[HostRef]
    blocked: frozenset[HostRef]


# The hosts that meet several requirements, with and without the blocked ones.
_Intersection = tuple[frozenset[HostRef], frozenset[HostRef]]
# A cached function that returns `Providers`, and its argument after the pool.
Requirement = tuple[Callable[[Pool, Any], Providers], Any]


class _Hardware(NamedTuple):
    """The number of CPUs, the capabilities and the UUIDs (None for any) that a VM asks of a host."""

    pcpus: int
    capabilities: tuple[str, ...]
    uuids: tuple[str, ...] | None


class _HostTraits(NamedTuple):
    uuid: str
    is_available: bool  # Enabled and live.
    pcpus: int
    capabilities: frozenset[str]


def restart_requirements(pool: Pool, vm: Vm, srs: list[SrRef]) -> tuple[Requirement, ...] | None:
    """Return the requirements of a VM that needs these SRs.

    The result is None if the VM has USB devices, names PCI devices by address, or cannot boot
    anywhere.
    """
    config, needs = vm.config, requirements_of(pool, vm, is_alone=True, srs=srs)
    is_tied = vm.VUSBs or (requests_devices(config) and requested_addresses(config))
    is_unusual = is_tied or config.hardware_platform_version not in HARDWARE_VERSIONS
    if is_unusual or needs.config_error or persistent_disk_error(pool, vm):
        return None
    filters = (SECURITY_GROUPS,) * any(vif.config.security_groups for vif in needs.vifs)
    return (
        (
            _with_hardware,
            _Hardware(needs.pcpus, required_capabilities(config) + filters, needs.hosts),
        ),
        *((_with_sr, sr) for sr in srs),
        *((_with_network, vif.config.network) for vif in needs.vifs),
        *([(_with_vtpm, (needs.vtpm_sr, needs.srs))] if vm.VTPMs else ()),
        *((_with_devices, demand) for demand in device_demand(pool, vm)),
    )


class RestartHosts:
    """Finds the hosts for the requirements of several VMs, on one state of the pool."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._providers: dict[Requirement, Providers] = {}

    def meeting(self, requirements: tuple[Requirement, ...]) -> frozenset[HostRef]:
        """Return the hosts that meet all requirements, without the blocked ones unless all are."""
        hosts, unblocked = self._intersection(requirements)
        return unblocked or hosts

    def meeting_now(self, requirements: tuple[Requirement, ...]) -> frozenset[HostRef]:
        """Return the hosts that meet all requirements, and on which no condition blocks one."""
        return self._intersection(requirements)[1]

    def _intersection(self, requirements: tuple[Requirement, ...]) -> _Intersection:
        known = self._providers
        for each in requirements:
            if each not in known:
                known[each] = each[0](self._pool, each[1])
        return _intersection(tuple(map(known.__getitem__, requirements)))


@functools.lru_cache(maxsize=1024)
def _intersection(providers: tuple[Providers, ...]) -> _Intersection:
    hosts = frozenset.intersection(*(x.hosts for x in providers))
    return _shared(hosts), _shared(hosts.difference(*(x.blocked for x in providers)))


@functools.lru_cache(maxsize=1024)
def _shared(hosts: frozenset[HostRef]) -> frozenset[HostRef]:
    """Return one object for equal sets, which saves memory and makes comparisons fast."""
    return hosts


def _providers(pool: Pool, hosts: Iterable[HostRef], usage: Usage = _HOST_ONLY) -> Providers:
    blocked = frozenset(host for host, x in _blocking_conditions(pool) if usage.includes(x))
    return Providers(_shared(frozenset(hosts)), _shared(blocked))


@cached
def _blocking_conditions(pool: Pool) -> list[tuple[HostRef, RecordedCondition]]:
    reported = ((host.ref, x) for host in pool.hosts.values() for x in host.reported_conditions)
    return [(host, x) for host, x in reported if effect_of(x) is Effect.BLOCKED]


@cached
def _traits(pool: Pool) -> dict[HostRef, _HostTraits]:
    return {
        x.ref: _HostTraits(
            x.uuid,
            x.takes_work and pool.is_reachable(x.ref),
            pool.host_metrics[x.metrics].cpu_count,
            frozenset(x.capabilities),
        )
        for x in pool.hosts.values()
    }


@cached
def _with_hardware(pool: Pool, wanted: _Hardware) -> Providers:
    hosts = (
        host
        for host, traits in _traits(pool).items()
        if traits.is_available
        and wanted.pcpus <= traits.pcpus
        and traits.capabilities.issuperset(wanted.capabilities)
        and (wanted.uuids is None or traits.uuid in wanted.uuids)
    )
    return _providers(pool, hosts)


@cached
def _with_sr(pool: Pool, sr: SrRef) -> Providers:
    return _providers(pool, hosts_with_sr(pool, sr), storage_usage(pool, [sr]))


@cached
def _with_network(pool: Pool, network: NetworkRef) -> Providers:
    usage = Usage(bridges=[pool.networks[network].config.bridge])
    return _providers(pool, hosts_with_network(pool, network), usage)


@cached
def _with_devices(pool: Pool, demand: tuple[PciGroupRef, int]) -> Providers:
    return _providers(pool, hosts_with_devices(pool, *demand))


@cached
def _with_vtpm(pool: Pool, storage: tuple[str, tuple[SrRef, ...]]) -> Providers:
    """Return the hosts that `vtpm_error` accepts, for the UUID of the state's SR and the VM's SRs."""
    uuid, srs = storage
    is_local = any(sr in pool.srs and not pool.srs[sr].shared for sr in srs)
    kinds = {VTPM, LOCAL_VTPM} if uuid or is_local else {VTPM}
    hosts = frozenset(host for host, x in _traits(pool).items() if x.capabilities & kinds)
    if uuid:
        return _providers(pool, hosts & hosts_with_sr(pool, find_vtpm_sr(pool, uuid)))
    return _providers(pool, hosts - hosts_with_outdated_storage(pool))
