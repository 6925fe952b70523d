"""Builds pools whose guests have a CPU load, and runs the controller that moves them."""

from typing import Any, Final

from pool_master.core.balancing.affinity_moves import decide_moves
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.state.task import Operation
from shared.protocol.codec import datetime_from_us
from shared.protocol.messages import GuestLoad, HostInventory
from shared.xenapi.refs import HostRef, VmRef, derive, derive_ref
from tests.support.facts import (
    MASTER,
    POOL,
    domain_observation,
    host_ref,
    inventory,
    vm_created,
    vm_started,
)
from tests.support.spec import Example

MINUTE_S: Final = 60
HOUR_S: Final = 3_600
VCPUS: Final = 8


def ref_of(name: str) -> VmRef:
    """Return the reference of the VM that `guest` creates with this name."""
    return VmRef(derive_ref(name, "VM"))


def load_seen(name: str, percent: float) -> ev.VmLoadReported:
    """Return the event for a VM that uses this share of a host with 8 CPUs."""
    return ev.VmLoadReported(vm=ref_of(name), vcpus=(percent / 100,) * VCPUS)


def guest(name: str, host: HostRef, percent: float | None, **changes: Any) -> list[ev.Event]:
    """Return the events for a running VM that uses `percent` of its host, or is not measured."""
    vm = ref_of(name)
    created = vm_created(vm, derive(name, "VM"), name_label=name, VCPUs_max=VCPUS, **changes)
    return [created, vm_started(vm, host), *([] if percent is None else [load_seen(name, percent)])]


def inventory_with(example: Example, *loads: GuestLoad, number: int = 1) -> HostInventory:
    """Return an inventory of host `number` that has these loads, and all the host's guests."""
    pool, host = example.pool, host_ref(number)
    vms = (pool.vms[ref] for ref in pool.residents_of(host))
    domains = (domain_observation(uuid=vm.uuid, incarnation=vm.incarnation) for vm in vms)
    size = pool.host_metrics[pool.hosts[host].metrics]
    return inventory(
        number,
        *domains,
        memory_total=size.memory_total,
        cpu_count=size.cpu_count,
        guest_loads=loads,
    )


def pool_setting(key: str, value: str) -> ev.MapKeySet:
    """Return the event that changes a setting of the pool."""
    return ev.MapKeySet(object_class="pool", ref=POOL, field="other_config", key=key, value=value)


def with_failover_plan(example: Example) -> Example:
    """Enable high availability, with a plan for one host failure."""
    example.when_called("pool.enable_ha", [], {}).then_apply()
    return example.when_called("pool.set_ha_host_failures_to_tolerate", POOL, "1").then_apply()


def master_context(example: Example) -> Context:
    """Return the context in which the leader's controller would run now."""
    now = datetime_from_us(example.now_us)
    return Context(
        command_id=f"moves/{example.pool.sequence}", now=now, actor=MASTER, label="moves"
    )


def run_controller(example: Example) -> dict[str, HostRef]:
    """Run the controller once, and return the destination of each VM that starts to migrate."""
    events = decide_moves(example.pool, master_context(example))
    example.record(events, MASTER)
    assert "INTERNAL_ERROR" not in [alert.name for alert in example.pool.alerts.values()], events
    accepted = (x for x in events if isinstance(x, ev.OperationAccepted))
    return {example.vm(x.vm).config.name_label: x.destination for x in accepted}


def finish_migrations(example: Example, *, is_measured: bool = True) -> None:
    """Complete all migrations. With `is_measured`, each destination reports an unchanged load."""
    for each in list(example.pool.in_flight(Operation).values()):
        load = example.pool.vm_metrics[example.vm(each.vm).metrics].load
        arrived = ev.VmMigrated(vm=each.vm, host=each.destination, domid=1)
        measured = [ev.VmLoadReported(vm=each.vm, vcpus=load)] if is_measured and load else []
        example.record([arrived, ev.TaskSucceeded(task=each.task), *measured], MASTER)
