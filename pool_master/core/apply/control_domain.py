"""Maintains each host's control domain, a VM record for the host's own operating system.

XenServer hosts have a control domain, and clients expect one. It is not in its host's list of
residents, so memory accounting, placement and evacuation ignore it.
"""

from typing import Final

from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool, Touched
from pool_master.core.state.vm import PLAIN_CONFIG, Console, Vm, VmConfig, VmMetrics
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.enums import ConsoleProtocol, OnNormalExit, PowerState
from shared.xenapi.refs import ConsoleRef, HostRef, VmMetricsRef, VmRef, derive, derive_ref

# Seed of derived IDs: do not reword.
_PURPOSE: Final = "control domain"
# Seed of derived IDs: do not reword.
_METRICS_PURPOSE: Final = "control domain metrics"


def control_domain_of(host: HostRef) -> VmRef:
    """Return the reference of a host's control domain."""
    return VmRef(derive_ref(host, _PURPOSE))


def control_domain_uuid(host: HostRef) -> str:
    """Return the UUID of a host's control domain."""
    return derive(host, _PURPOSE)


def add_control_domain(pool: Pool, host: Host) -> Touched:
    """Create the control domain of a joining host, with its metrics and consoles."""
    metrics = VmMetrics(
        ref=VmMetricsRef(derive_ref(host.ref, _METRICS_PURPOSE)),
        vm=control_domain_of(host.ref),
        uuid=derive(host.ref, _METRICS_PURPOSE),
    )
    consoles = [
        _console(host, protocol) for protocol in (ConsoleProtocol.RFB, ConsoleProtocol.VT100)
    ]
    vm = Vm(
        ref=metrics.vm,
        uuid=control_domain_uuid(host.ref),
        config=_config(host),
        metrics=metrics.ref,
        is_control_domain=True,
        power_state=PowerState.RUNNING,
        resident_on=host.ref,
        domid=0,
        consoles=tuple(console.ref for console in consoles),
    )
    touched = pool.put(vm) + pool.put(metrics)
    return touched + [change for console in consoles for change in pool.put(console)]


def drop_control_domain(pool: Pool, host: HostRef) -> Touched:
    """Delete the control domain of a removed host, with its consoles."""
    vm = pool.vms[control_domain_of(host)]
    return pool.drop("VM", vm.ref) + [
        change for console in vm.consoles for change in pool.drop("console", console)
    ]


def _console(host: Host, protocol: ConsoleProtocol) -> Console:
    purpose = f"{_PURPOSE} {protocol}"
    return Console(
        ref=ConsoleRef(derive_ref(host.ref, purpose)),
        uuid=derive(host.ref, purpose),
        protocol=protocol,
        VM=control_domain_of(host.ref),
    )


def update_control_domain(pool: Pool, host: HostRef, cpu_count: int, memory_used: int) -> Touched:
    """Update the control domain's CPU count and memory usage from its host's report.

    `memory_used` is the used memory of the whole host in bytes. The control domain shows the part
    that the guests do not account for.
    """
    vm = pool.vms[control_domain_of(host)]
    config = with_changes(vm.config, VCPUs_max=cpu_count, VCPUs_at_startup=cpu_count)
    guests = (pool.vm_metrics[pool.vms[ref].metrics] for ref in pool.residents_of(host))
    memory = max(0, memory_used - sum(each.memory_actual for each in guests))
    old_metrics = pool.vm_metrics[vm.metrics]
    metrics = with_changes(old_metrics, VCPUs_number=cpu_count, memory_actual=memory)
    touched = [] if config == vm.config else pool.put(with_changes(vm, config=config))
    return touched if metrics == old_metrics else touched + pool.put(metrics)


def _config(host: Host) -> VmConfig:
    # The config has no memory, because none is reserved for the host's operating system. The
    # metrics show the actual usage.
    return with_changes(
        PLAIN_CONFIG,
        name_label=f"Control domain on host: {host.name_label}",
        name_description="The operating system of the host",
        affinity=host.ref,
        VCPUs_max=0,
        VCPUs_at_startup=0,
        actions_after_reboot=OnNormalExit.DESTROY,
    )
