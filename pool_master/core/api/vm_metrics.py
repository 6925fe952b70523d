"""Derives the VCPU and state fields of VM_metrics from the VM and its host's metrics."""

from typing import Final

from pool_master.core.apply.host import CPUS_MAX
from pool_master.core.schema.datamodel import Field, derived
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm, VmMetrics
from shared.xenapi.enums import PowerState

# Xen's domain states, for the power states in which a VM has a domain.
_STATES: Final = {PowerState.RUNNING: ("running",), PowerState.PAUSED: ("paused",)}


def _active_vm(pool: Pool, metrics: VmMetrics) -> Vm | None:
    """Return the VM that the metrics belong to if it is running or paused, or else None."""
    vm = pool.vms.get(metrics.vm)
    return vm if vm is not None and vm.power_state in _STATES else None


def _state(pool: Pool, metrics: VmMetrics) -> tuple[str, ...]:
    vm = _active_vm(pool, metrics)
    return () if vm is None else _STATES[vm.power_state]


def _utilisation(pool: Pool, metrics: VmMetrics) -> dict[int, float]:
    return {} if _active_vm(pool, metrics) is None else dict(enumerate(metrics.load))


def _params(pool: Pool, metrics: VmMetrics) -> dict[str, str]:
    vm = _active_vm(pool, metrics)
    return {} if vm is None else dict((vm.booted_config or vm.config).VCPUs_params)


def _flags(pool: Pool, metrics: VmMetrics) -> dict[int, tuple[str, ...]]:
    # Cap the count, because a host could report one that exhausts the master's memory.
    count = 0 if _active_vm(pool, metrics) is None else min(metrics.VCPUs_number, CPUS_MAX)
    return dict.fromkeys(range(count), ("online",))


LOAD_FIELDS: Final[tuple[Field, ...]] = (
    derived(
        "VCPUs_params", dict[str, str], "the VCPU parameters with which the VM was booted", _params
    ),
    derived(
        "VCPUs_flags",
        dict[int, tuple[str, ...]],
        "the flags of each VCPU; online means that the guest has the VCPU",
        _flags,
    ),
    derived(
        "VCPUs_utilisation",
        dict[int, float],
        "the utilisation of each VCPU, from 0 to 1; small changes appear only after hours",
        _utilisation,
    ),
    derived("state", tuple[str, ...], "running or paused; empty if the VM has no domain", _state),
)
