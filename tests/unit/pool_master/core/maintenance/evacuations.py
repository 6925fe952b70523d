"""Runs the evacuation controller, and reports the results of its migrations."""

from typing import Any

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.maintenance.evacuation_steps import decide_evacuations
from shared.protocol.codec import datetime_from_us
from shared.xenapi.refs import HostRef, VmRef, derive, derive_ref
from tests.support.facts import GIB, HOST, MASTER, vm_created, vm_started
from tests.support.spec import Example


def vm_ref(name: str) -> VmRef:
    return VmRef(derive_ref(name, "VM"))


def guest(name: str, gib: int = 1, host: HostRef = HOST, **config: Any) -> list[ev.Event]:
    """A running VM with so much memory, its overhead included."""
    size = gib * GIB * 100 // 102 - 68 * 2**20
    memory = dict.fromkeys(("memory_static_max", "memory_dynamic_max", "memory_dynamic_min"), size)
    created = vm_created(vm_ref(name), derive(name, "VM"), **{**memory, **config})
    return [created, vm_started(vm_ref(name), host)]


def look(example: Example) -> list[ev.Event]:
    """The leader looks once, and what it decides becomes true."""
    context = Context(
        command_id=f"evacuation/{example.pool.sequence}",
        now=datetime_from_us(example.now_us),
        actor=MASTER,
        label="evacuation",
    )
    events = decide_evacuations(example.pool, context)
    example.record(events, MASTER)
    return events


def arrived(example: Example, vm: VmRef) -> None:
    (operation,) = example.pool.operations_of(example.vm(vm))
    example.record(
        [
            ev.VmMigrated(vm=vm, host=operation.destination, domid=1),
            ev.TaskSucceeded(task=operation.task),
        ]
    )


def failed(example: Example, vm: VmRef, *error: str) -> HostRef:
    (operation,) = example.pool.operations_of(example.vm(vm))
    example.record([ev.TaskFailed(task=operation.task, error_info=error or ("X", "no"))])
    return operation.destination
