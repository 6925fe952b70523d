"""API methods that change the high availability settings of the pool and of VMs."""

from typing import Annotated

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.desired_state import NEEDS_MANUAL_START, STOPPING
from pool_master.core.ha.overcommit import decide_failover_plan
from pool_master.core.ha.planner import ALIVE, PRIORITIES, RESTART, layout_of, plan_exists
from pool_master.core.ha.settled_pool import after_operations
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.ha_events import HaTimeoutSet
from pool_master.core.rules.calls import call
from pool_master.core.rules.networks.address_conflicts import awaits_start, conflict_error
from pool_master.core.schema.datamodel import EMPTY_MAP, command
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import PoolRecord
from pool_master.core.state.vm import Vm
from shared.limits.ranges import HA_TIMEOUT_RANGE, POSTPONEMENT_RANGE
from shared.protocol.codec import datetime_to_us
from shared.settings.ha_timeout import (
    TIMEOUT_KEY,
    TIMEOUT_S_MAX,
    TIMEOUT_S_MIN,
    parse_timeout,
    timeout_of,
)
from shared.xenapi.enums import Role
from shared.xenapi.errors import (
    HaIsEnabled,
    HaNotEnabled,
    HaOperationWouldBreakFailoverPlan,
    HostOffline,
    InvalidValue,
    OperationNotAllowed,
    VmHasVusbs,
)
from shared.xenapi.refs import SrRef


@call(command, role=Role.POOL_OPERATOR, reaches_hosts=True)
def enable_ha(
    pool: Pool,
    context: Context,
    heartbeat_srs: tuple[SrRef, ...],
    configuration: dict[str, str] = EMPTY_MAP,
) -> list[ev.Event]:
    """Enable high availability, which restarts the protected VMs of failed hosts on other hosts.

    Hosts are monitored through leases instead of a state file, so heartbeat_srs is accepted but
    ignored. The key "timeout" in configuration sets the HA timeout: 10 to 600 seconds, 60 by
    default.

    A timeout outside that range is INVALID_VALUE
    (docs/explanation/high-availability.md#the-timeline). Other keys are stored and have no effect.
    The call fails with HA_IS_ENABLED if high availability is already enabled, and with HOST_OFFLINE
    if a host is not live. It sets `ha_always_run` for the protected VMs that are running.

    The call returns when all responsive hosts know which guests they must stop if they lose their
    lease. This takes 1 to 2 s, and at most 5 s.
    """
    if pool.record.ha_enabled:
        raise HaIsEnabled()
    if timeout := configuration.get(TIMEOUT_KEY):
        _validate_timeout(timeout)
    for host in pool.hosts:
        if not pool.is_reachable(host):
            raise HostOffline(host)
    desired = [
        _field_set_event(vm, "ha_always_run", is_wanted)
        for vm in pool.vms.values()
        if (is_wanted := _should_always_run(vm, vm.config.ha_restart_priority))
        != vm.config.ha_always_run
    ]
    enabled = ev.HaEnabled(pool=pool.record.ref, configuration=configuration)
    return _with_plan(pool, [*desired, enabled], context)


@call(command, role=Role.POOL_OPERATOR, reaches_hosts=True)
def set_ha_timeout(self: PoolRecord, value: Annotated[int, HA_TIMEOUT_RANGE]) -> list[ev.Event]:
    """vmpool extension: set the HA timeout, the longest outage that affects no guest (seconds).

    The range is 10 to 600. A longer timeout takes effect with each host's next lease. A shorter one
    takes effect when the leases granted under the previous value have expired. The call changes the
    timeout while high availability is enabled. It waits for the hosts as pool.enable_ha does.
    """
    if not self.ha_enabled:
        raise HaNotEnabled()
    _validate_timeout(str(value))
    if value == timeout_of(self.ha_configuration):
        return []
    return [HaTimeoutSet(pool=self.ref, timeout_s=value)]


def _validate_timeout(text: str) -> None:
    if parse_timeout(text) is None:
        raise InvalidValue(f"{TIMEOUT_KEY} ({TIMEOUT_S_MIN} to {TIMEOUT_S_MAX} seconds)", text)


def _with_plan(pool: Pool, events: list[ev.Event], context: Context) -> list[ev.Event]:
    """Return the events, followed by the resulting change of the failover plan."""
    draft = Draft(pool, context)
    draft.add(*events)
    draft.add(*decide_failover_plan(draft.pool))
    return draft.events


def _should_always_run(vm: Vm, priority: str) -> bool:
    """Return the value of `ha_always_run` for a VM that has this restart priority.

    It is true for the priority `restart` if the VM runs and is not being stopped, or if the field
    is already set.
    """
    is_stopping = any(kind in STOPPING for kind in vm.current_operations.values())
    runs = vm.power_state in ALIVE and not is_stopping
    return priority == RESTART and (runs or vm.config.ha_always_run)


@call(command, role=Role.POOL_OPERATOR)
def disable_ha(pool: Pool) -> list[ev.Event]:
    """Disable high availability, so that VMs are no longer restarted.

    The call fails with HA_NOT_ENABLED if high availability is not enabled.
    """
    if not pool.record.ha_enabled:
        raise HaNotEnabled()
    return [ev.HaDisabled(pool=pool.record.ref)]


@call(command, role=Role.POOL_OPERATOR)
def ha_prevent_restarts_for(
    pool: Pool, context: Context, seconds: Annotated[int, POSTPONEMENT_RANGE]
) -> list[ev.Event]:
    """Suspend automatic VM restarts for the given number of seconds.

    Zero resumes them immediately. This is meant for a maintenance window, which can last up to 7
    days.
    """
    # Restarts are compared with the log's time, which may be ahead of the clock.
    now_us = max(datetime_to_us(context.now), pool.time_us)
    until_us = now_us + seconds * 1_000_000
    return [ev.HaRestartsSuspended(pool=pool.record.ref, until_us=until_us)]


@call(command, role=Role.POOL_OPERATOR)
def set_ha_host_failures_to_tolerate(
    pool: Pool, context: Context, self: PoolRecord, value: int
) -> list[ev.Event]:
    """Set the number of host failures that the failover plan must cover.

    A higher number fails with HA_OPERATION_WOULD_BREAK_FAILOVER_PLAN if it has no plan, but any
    number is accepted while `ha_plan_exists_for` is 0. A value outside 0 to 1000 is INVALID_VALUE.
    """
    name = "ha_host_failures_to_tolerate"
    if value == self.ha_host_failures_to_tolerate:
        return []
    # Without a plan, any number is accepted, so that a degraded pool can still be configured.
    settled = after_operations(pool, context)
    layout = layout_of(settled or pool)
    is_suspended = bool(settled and self.ha_host_failures_to_tolerate and plan_exists(layout, 1))
    is_guarded = self.ha_plan_exists_for > 0 or (self.ha_enabled and is_suspended)
    is_raised = value > self.ha_host_failures_to_tolerate
    if is_raised and is_guarded and not (self.ha_allow_overcommit or plan_exists(layout, value)):
        raise HaOperationWouldBreakFailoverPlan()
    changed = ev.FieldSet(object_class="pool", ref=self.ref, field=name, value=value)
    return _with_plan(pool, [changed], context)


@call(command, role=Role.POOL_OPERATOR, reaches_hosts=True, of="VM")
def set_ha_restart_priority(self: Vm, value: str) -> list[ev.Event]:
    """Set the VM's restart priority: "restart" (protected), "best-effort", or "" (not restarted).

    The priority "restart" also sets `ha_always_run` if the VM is running. The call waits for the
    hosts as pool.enable_ha does.
    """
    if value not in PRIORITIES:
        raise InvalidValue("ha_restart_priority", value)
    if value == RESTART and self.VUSBs:
        raise VmHasVusbs(self.ref)
    is_wanted = _should_always_run(self, value)
    return [
        *_set_if_changed(self, "ha_restart_priority", value),
        *_set_if_changed(self, "ha_always_run", is_wanted),
    ]


@call(command, role=Role.POOL_OPERATOR, of="VM")
def set_ha_always_run(pool: Pool, self: Vm, value: bool) -> list[ev.Event]:
    """Set ha_always_run, which makes high availability start the VM whenever it is Halted.

    A restored VM must have been started once.
    """
    if value and self.awaits_manual_start:
        name = self.config.name_label
        raise OperationNotAllowed(f"high availability cannot start {name}: {NEEDS_MANUAL_START}")
    is_start = value and self.resident_on not in pool.hosts and not awaits_start(pool, self)
    if is_start and (error := conflict_error(pool, self)):
        raise error
    return _set_if_changed(self, "ha_always_run", value)


@call(command, role=Role.POOL_OPERATOR, of="VM")
def set_order(self: Vm, value: int) -> list[ev.Event]:
    """Set the VM's position in the start order.

    High availability starts lower values first, and negative values last.
    """
    return _set_if_changed(self, "order", value)


@call(command, role=Role.POOL_OPERATOR, of="VM")
def set_start_delay(self: Vm, value: int) -> list[ev.Event]:
    """Set the delay in seconds between this VM's start and that of the next VMs in the order."""
    return _set_if_changed(self, "start_delay", value)


@call(command, role=Role.POOL_OPERATOR, of="VM")
def set_shutdown_delay(self: Vm, value: int) -> list[ev.Event]:
    """Set the delay in seconds between this VM's shutdown and that of the next VMs in the order."""
    return _set_if_changed(self, "shutdown_delay", value)


def _set_if_changed(vm: Vm, name: str, value: object) -> list[ev.Event]:
    return [] if getattr(vm.config, name) == value else [_field_set_event(vm, name, value)]


def _field_set_event(vm: Vm, name: str, value: object) -> ev.FieldSet:
    return ev.FieldSet(object_class="VM", ref=vm.ref, field=name, value=value)
