"""Decides which operations are allowed on a host.

As in vm_operations.py, one predicate both refuses calls and fills `allowed_operations`.
"""

import shlex
from typing import Final

from pool_master.core.rules.host_conditions import conditions_of, describe_condition
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.xenapi.enums import HostOperation
from shared.xenapi.errors import (
    HostDisabled,
    HostInUse,
    HostIsLive,
    HostNotDisabled,
    HostOffline,
    OperationNotAllowed,
    OtherOperationInProgress,
    XenApiError,
)
from shared.xenapi.refs import HostRef

_TAKING_GUESTS: Final = (
    HostOperation.PROVISION,
    HostOperation.VM_START,
    HostOperation.VM_RESUME,
    HostOperation.VM_MIGRATE,
)
# With a fence agent, the pool confirms the power-off automatically when HA needs to know.
UNREACHABLE: Final = (
    "the host does not respond and may still run guests; make sure that its machine is powered "
    "off, then call host.declare_dead"
)
# In XenAPI's order. Operations without an API method are omitted.
ADVERTISED: Final = (
    HostOperation.PROVISION,
    HostOperation.EVACUATE,
    HostOperation.SHUTDOWN,
    HostOperation.REBOOT,
    HostOperation.VM_START,
    HostOperation.VM_RESUME,
    HostOperation.VM_MIGRATE,
    HostOperation.ENABLE,
)
STOPPING: Final = (HostOperation.SHUTDOWN, HostOperation.REBOOT)


def host_operation_error(pool: Pool, host: Host, operation: HostOperation) -> XenApiError | None:
    """Return why the operation is not allowed on the host now, or None.

    The host must be reachable, and enabled if it is to take guests. All other operations are
    refused during an evacuation, reboot or shutdown. A reboot or shutdown needs a disabled host
    without guests, and `enable` a disabled host that is not being ejected.
    """
    if not pool.is_reachable(host.ref):
        return HostOffline(host.ref)
    if operation in _TAKING_GUESTS:
        return None if host.takes_work else HostDisabled(host.ref)
    if error := evacuation_error(pool, host):
        return error
    if operation in STOPPING:
        return _stop_error(pool, host)
    if operation is HostOperation.ENABLE:
        already_enabled = OperationNotAllowed("the host is already enabled")
        return already_enabled if host.enabled else enable_error(pool, host)
    return None


def _stop_error(pool: Pool, host: Host) -> XenApiError | None:
    """Return an error unless the host is disabled and has no guests, as a shutdown requires."""
    if host.enabled:
        return HostNotDisabled()
    guests = [ref for ref in pool.residents_of(host.ref) if not pool.vms[ref].is_control_domain]
    return HostInUse(host.ref, "VM", guests[0]) if guests else None


def live_error(pool: Pool, host: HostRef) -> HostIsLive:
    """Return the HOST_IS_LIVE error for a host that may still run guests.

    The error explains how to declare an unreachable host dead, and how to recover an impaired one.
    """
    advice = recovery_advice(pool, host) if pool.is_reachable(host) else UNREACHABLE
    return HostIsLive(host, advice) if advice else HostIsLive(host)


def is_blocking(condition: HostCondition) -> bool:
    """Return whether a condition can keep a live host's commands from ending."""
    if condition.failure is Failure.HANGS:
        return condition.dependency is not Dependency.HEARTBEAT
    if condition.failure is Failure.FULL:
        return condition.dependency is Dependency.SYSTEM_DISK  # The command journal waits.
    is_retried = condition.dependency in {Dependency.HYPERVISOR, Dependency.STORAGE}
    return is_retried and condition.failure is Failure.FAILS


def recovery_advice(pool: Pool, host: HostRef) -> str:
    """Return the advice for errors about a host whose commands may be stuck, or "" if it works."""
    condition = next(filter(is_blocking, conditions_of(pool, host)), None)
    if condition is None:
        return ""
    name, cause = pool.hosts[host].name_label, describe_condition(pool, condition)
    return (
        f"on {name}, {cause}; to end its operations, run `vmpool host recover {shlex.quote(name)}`"
    )


def evacuation_error(pool: Pool, host: Host) -> XenApiError | None:
    """Return an error if the host is being evacuated, or a reboot or shutdown is in flight."""
    if task := pool.evacuation_of(host.ref):
        return OtherOperationInProgress("host", host.ref, {task: HostOperation.EVACUATE})
    stops = {each.task: each.operation for each in pool.operations_on(host.ref)}
    return OtherOperationInProgress("host", host.ref, stops) if stops else None


def enable_error(pool: Pool, host: Host) -> XenApiError | None:
    """Return an error if an ejection, evacuation or shutdown prevents enabling the host."""
    if task := pool.ejection_of(host.uuid):
        return OtherOperationInProgress("host", host.ref, {task: "eject"})
    return evacuation_error(pool, host)


def allowed_host_operations(pool: Pool, host: Host) -> tuple[HostOperation, ...]:
    """Return the operations allowed on the host now, in XenAPI's order."""
    return tuple(each for each in ADVERTISED if host_operation_error(pool, host, each) is None)
