"""Runs the controllers of a host's reboot, and reports as the host does."""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.maintenance.evacuation_steps import decide_evacuations
from pool_master.core.maintenance.failback import decide_returns
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.state.task import Operation
from pool_master.core.state.with_changes import with_changes
from shared.protocol.codec import datetime_from_us
from shared.protocol.messages import CommandFailed, CommandSucceeded, HostCommand, StopMachine
from shared.xenapi.refs import HostRef
from tests.support.facts import MASTER, VM, host_described, host_uuid, inventory
from tests.support.spec import Example

BOOTED: Final = with_changes(host_described(1), boot_id="before")


def look(example: Example) -> list[ev.Event]:
    """Run the leader's controllers for evacuation and failback once."""
    found = []
    for decide in (decide_evacuations, decide_returns):
        context = Context(
            command_id=f"{decide.__name__}/{example.pool.sequence}",
            now=datetime_from_us(example.now_us),
            actor=MASTER,
            label="test",
        )
        events = decide(example.pool, context)
        example.record(events, MASTER)
        found += events
    return found


def arrived(example: Example) -> HostRef:
    """The guest has arrived where it migrates to."""
    (operation,) = example.pool.in_flight(Operation).values()
    place = operation.destination
    example.record(
        [ev.VmMigrated(vm=VM, host=place, domid=1), ev.TaskSucceeded(task=operation.task)]
    )
    return place


def told(example: Example) -> list[HostCommand]:
    return [x for _, x in plan_all_commands(example.pool) if isinstance(x.action, StopMachine)]


def answered(example: Example, code: str = "") -> None:
    """The host obeys, or fails with the code."""
    (command,) = told(example)
    done = CommandSucceeded(
        command_id=command.command_id, task=command.task, vm_uuid=host_uuid(1), incarnation=0
    )
    failed = CommandFailed(
        command_id=command.command_id,
        task=command.task,
        vm_uuid=host_uuid(1),
        incarnation=0,
        code=code,
    )
    example.when_host_reports(failed if code else done).then_apply()


def boots(example: Example) -> None:
    example.when_host_reports(inventory(1, boot_id="after")).then_apply()
