"""The measured CPU load of hosts, and the definition of an overloaded host.

Placement counts a VM without a measurement with all its VCPUs. Overload is decided only on
measurements, so that a mass restart does not make a host overloaded. A measurement counts only on
the host that made it, and only while that host is reachable.

Loads of hosts are fractions of their CPUs. Loads of VMs are in percent of one CPU, as in
placement.py.

See docs/design/placement.md#load-balancing.
"""

from collections.abc import Iterable
from typing import Final

from pool_master.core.rules.managed_state import is_test_vm
from pool_master.core.rules.scheduling.affinity import effective_host
from pool_master.core.state import arguments as args
from pool_master.core.state.derived import cached
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from shared.settings.definitions import BALANCE, BALANCE_ABOVE
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import HostRef

MINUTE_US: Final = 60_000_000
# A host is overloaded once it has been busy for this long.
OVERLOAD_DURATION_US: Final = 15 * MINUTE_US


def is_balancing(pool: Pool) -> bool:
    """Return whether the pool looks for overloaded hosts, which it does unless `balance` is off."""
    return BALANCE.value_in(pool.record.other_config) != "off"


def busy_threshold(pool: Pool) -> float:
    """Return the load above which a host is busy."""
    return BALANCE_ABOVE.value_in(pool.record.other_config)


def cpu_capacity(pool: Pool, host: HostRef) -> int:
    """Return the host's CPU capacity in percent of one CPU."""
    return 100 * max(1, pool.host_metrics[pool.hosts[host].metrics].cpu_count)


def last_load(pool: Pool, vm: Vm) -> int:
    """Return a running VM's last load, whichever host measured it; 0 without a measurement."""
    metrics = pool.vm_metrics.get(vm.metrics)
    is_running = vm.power_state is PowerState.RUNNING
    return round(100 * sum(metrics.load)) if metrics is not None and is_running else 0


def is_measured_on(pool: Pool, vm: Vm, host: HostRef) -> bool:
    """Return whether the VM resides on the host, and the host has measured its current load."""
    metrics = pool.vm_metrics.get(vm.metrics)
    return metrics is not None and metrics.load_host == host == vm.resident_on


@cached
def host_load(pool: Pool, host: HostRef) -> float:
    """Return the fraction of the host's CPUs that its guests were measured to use, at most 1.

    Test VMs do not count, so that they never make another VM move.
    """
    vms = (pool.vms[ref] for ref in pool.residents_of(host) if not is_test_vm(pool.vms[ref]))
    used = sum(last_load(pool, vm) for vm in vms if is_measured_on(pool, vm, host))
    return min(1.0, used / cpu_capacity(pool, host))


def is_above(pool: Pool, host: HostRef, threshold: float) -> bool:
    """Return whether the host's measured load exceeds the threshold."""
    return host_load(pool, host) > threshold


def would_overload(pool: Pool, vms: Iterable[Vm], host: HostRef) -> bool:
    """Return whether moving these VMs to the host would leave it busy, by their last loads.

    VMs that are migrating to the host count too. The result is False if balancing is off.
    """
    added = sum(last_load(pool, vm) for vm in vms if effective_host(vm) != host)
    if not added or not is_balancing(pool):
        return False
    if pool.hosts[host].is_busy:
        return True  # Its guests may have taken over the CPUs of a VM that has just left.
    residents = (pool.vms[ref] for ref in pool.residents_of(host))
    used = sum(last_load(pool, vm) for vm in residents if effective_host(vm) == host)
    return (used + added) / cpu_capacity(pool, host) > busy_threshold(pool)


def busy_for_us(host: Host, now_us: int) -> int:
    """Return how long the host has been busy without an interruption, or 0 if it is not busy."""
    return max(0, now_us - max(host.busy_changed_us, host.healthy_since_us)) if host.is_busy else 0


def is_overloaded(host: Host, now_us: int) -> bool:
    """Return whether the event log shows the host as busy for OVERLOAD_DURATION_US."""
    return busy_for_us(host, now_us) >= OVERLOAD_DURATION_US


def hosts_of_load_migration(operation: Operation) -> tuple[HostRef, ...]:
    """Return the source and destination of a migration for load; () for any other operation."""
    arguments = operation.arguments
    if isinstance(arguments, args.Migration) and arguments.overload is not None:
        return arguments.overload.source, operation.destination
    return ()
