"""A start that has an outcome is never sent to the hypervisor afterwards (I1)."""

import pytest

from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.commands.stuck_commands import StuckCommands
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from shared.protocol.messages import DomainChanged, HostCommand, ResumeDomain
from shared.xenapi.errors import OperationNotAllowed
from tests.support.facts import VM_UUID


async def ignore(_changed: DomainChanged) -> None:
    pass


async def test_the_thread_of_an_abandoned_attempt_cannot_start_a_guest_after_the_outcome() -> None:
    hypervisor = SimulatedHypervisor(SimulatedFabric(), "a")
    stuck = StuckCommands(hypervisor, is_impaired=lambda _: False, on_stopped=ignore, report=ignore)
    action = ResumeDomain(image="image")
    command = HostCommand(
        command_id="c", task="t", term=1, vm_uuid=VM_UUID, incarnation=1, action=action
    )
    for _ in range(2):
        with stuck.watch(PendingCommand(command=command, arrived_at=0.0)):
            hypervisor.starts.announce(VM_UUID, 1, None)
        with pytest.raises(OperationNotAllowed):
            hypervisor.starts.announce(VM_UUID, 1, None)
