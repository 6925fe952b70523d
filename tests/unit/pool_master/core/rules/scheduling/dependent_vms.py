"""VMs that depend on each other, and the reports that they are ready."""

from typing import Any

from pool_master.core.log import events as ev
from shared.xenapi.refs import derive
from tests.support.facts import a_pool, inventory, vm_created, vm_started
from tests.support.spec import Example, given
from tests.unit.pool_master.core.ha.restarts import POOL_ON, vm_ref


def uuid(name: str) -> str:
    return derive(name, "VM")


def halted(name: str, *needs: str, keys: dict[str, str] | None = None, **config: Any) -> ev.Event:
    other = {"auto_poweron": "true", "needs": ",".join(map(uuid, needs)), **(keys or {})}
    return vm_created(vm_ref(name), uuid(name), name_label=name, other_config=other, **config)


def runs(name: str, *needs: str, **config: Any) -> list[ev.Event]:
    return [halted(name, *needs, **config), vm_started(vm_ref(name))]


def after_power_failure(*facts: ev.Event) -> Example:
    return (
        given(*a_pool(1), POOL_ON, *facts).after(1_000).when_host_reports(inventory(1)).then_apply()
    )


def agent_answers(example: Example, name: str) -> None:
    example.record([ev.VmGuestInfoReported(vm=vm_ref(name), live=True)])
