"""A start that has an outcome creates no guest afterwards (I1), and does not count as stuck."""

import anyio
import pytest

from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.commands.stuck_commands import StuckCommands
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from shared.hardware.host_conditions import Failure
from shared.protocol.messages import HostCommand, ResumeDomain
from shared.xenapi.errors import OperationNotAllowed
from tests.contract.hypervisors import config
from tests.support.facts import VM_UUID
from vmpool.simulator.world.virtual_time import run_virtual


async def ignore(_report: object) -> None:
    pass


def a_healthy_host() -> tuple[SimulatedHypervisor, StuckCommands]:
    hypervisor = SimulatedHypervisor(SimulatedFabric(), "a")
    stuck = StuckCommands(hypervisor, is_impaired=lambda _: False, on_stopped=ignore, report=ignore)
    return hypervisor, stuck


def a_resume() -> PendingCommand:
    action = ResumeDomain(image="image")
    command = HostCommand(
        command_id="c", task="t", term=1, vm_uuid=VM_UUID, incarnation=1, action=action
    )
    return PendingCommand(command=command, arrived_at=0.0, end=ignore)


async def test_the_thread_of_an_abandoned_attempt_cannot_start_a_guest_after_the_outcome() -> None:
    hypervisor, stuck = a_healthy_host()
    for _ in range(2):
        with stuck.watch(a_resume()):
            hypervisor.starts.announce(VM_UUID, 1, None)
        with pytest.raises(OperationNotAllowed):
            hypervisor.starts.announce(VM_UUID, 1, None)


def test_a_cancelled_start_that_still_waits_for_a_volume_does_not_degrade_its_host() -> None:
    async def wait_for_volume() -> None:
        (_, stuck), pending = a_healthy_host(), a_resume()
        with stuck.watch(pending), pending.uninterruptible():
            pending.cancel()
            with anyio.move_on_after(60):
                await stuck.run()
            assert pending.proven_outcome is not None
            assert await stuck.find_condition() == []

    run_virtual(wait_for_volume())


async def test_a_new_agent_gives_a_command_that_was_reported_as_stuck_no_grace_period() -> None:
    (_, stuck), pending = a_healthy_host(), a_resume()
    pending.is_resumed = True
    with stuck.watch(pending):
        pending.cancel()
        assert await stuck.find_condition() == []
        assert stuck.probe.inherit is not None
        stuck.probe.inherit(Failure.HANGS)
        assert await stuck.find_condition() != []
    assert await stuck.find_condition() == []


@pytest.mark.parametrize(
    ("wait_s", "is_requested", "survives"),
    [(3_600, False, True), (5, True, True), (30, True, False)],
)
def test_a_hung_guest_is_killed_only_for_a_forced_shutdown(
    monkeypatch: pytest.MonkeyPatch, wait_s: int, *, is_requested: bool, survives: bool
) -> None:
    async def wait_for_qemu() -> None:
        (hypervisor, stuck), pending = a_healthy_host(), a_resume()
        await hypervisor.start(config(vm_uuid=VM_UUID), paused=True)
        monkeypatch.setattr(hypervisor, "monitor_waits_s", lambda: {pending.domain: wait_s})
        pending.has_destroy_queued = is_requested
        with stuck.watch(pending), anyio.move_on_after(600):
            await stuck.run()
        assert await hypervisor.has_guest_processes() is survives

    run_virtual(wait_for_qemu())
