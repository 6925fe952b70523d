"""Pools with protected VMs, and the controller that restarts them."""

from typing import Any, Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.recovery.restarts import decide_restarts
from shared.protocol.codec import datetime_from_us
from shared.xenapi.errors import HaOperationWouldBreakFailoverPlan
from shared.xenapi.refs import HostRef, VmRef, derive, derive_ref
from tests.support.facts import GIB, HOST, HOST_2, MASTER, POOL, VM, a_pool, vm_created, vm_started
from tests.support.spec import Example, given

POOL_ON: Final = ev.FieldSet(
    object_class="pool", ref=POOL, field="other_config", value={"auto_poweron": "true"}
)
BREAKS_PLAN: Final = HaOperationWouldBreakFailoverPlan.code
ENABLED: Final = ev.HaEnabled(pool=POOL)
PROTECTED: Final[dict[str, Any]] = {"ha_restart_priority": "restart", "ha_always_run": True}
BEST_EFFORT: Final[dict[str, Any]] = {"ha_restart_priority": "best-effort"}
# With this event, the pool's second host is live but accepts no VMs.
NO_ROOM: Final = ev.HostDisabled(host=HOST_2)


def vm_ref(name: str) -> VmRef:
    return VmRef(derive_ref(name, "VM"))


def guest(name: str, host: HostRef = HOST, **config: Any) -> list[ev.Event]:
    """A running VM of that name; protected unless said otherwise."""
    created = vm_created(vm_ref(name), derive(name, "VM"), **{**PROTECTED, **config})
    return [created, vm_started(vm_ref(name), host)]


def memory(gib: int) -> dict[str, Any]:
    names = ("memory_static_max", "memory_dynamic_max", "memory_dynamic_min")
    return dict.fromkeys(names, gib * GIB)


def look(example: Example) -> list[ev.Event]:
    """The leader looks once, and what it decides becomes true; the planner's word is left out."""
    context = Context(
        command_id=f"ha/{example.pool.sequence}",
        now=datetime_from_us(example.now_us),
        actor=MASTER,
        label="high availability",
    )
    events = decide_restarts(example.pool, context)
    example.record(events, MASTER)
    return [event for event in events if not isinstance(event, ev.FailoverPlanned)]


def begun(events: list[ev.Event]) -> dict[VmRef, HostRef]:
    """Which VMs were begun, and where."""
    return {x.vm: x.host for x in events if isinstance(x, ev.OperationAccepted)}


def kinds(events: list[ev.Event]) -> list[str]:
    return [type(event).__name__ for event in events]


def started_there(example: Example, vm: VmRef = VM) -> None:
    """The host says that it runs."""
    (operation,) = example.pool.operations_of(example.vm(vm))
    example.record(
        [
            vm_started(vm, operation.host, operation.incarnation),
            ev.TaskSucceeded(task=operation.task),
        ]
    )


def failed_there(example: Example, vm: VmRef = VM) -> HostRef:
    (operation,) = example.pool.operations_of(example.vm(vm))
    example.record([ev.TaskFailed(task=operation.task, error_info=("INTERNAL_ERROR", "no"))])
    return operation.host


def a_loss(*facts: ev.Event, hosts: int = 3, **described: Any) -> Example:
    """A pool with high availability on, whose first host is lost."""
    example = given(*a_pool(hosts, **described), ENABLED, *facts).after(1_000)
    return example.when_lost(HOST).then_apply()
