"""A host that shuts down lets its paused guests shut down cleanly, if they can run."""

from collections.abc import Iterator
from typing import Any

import pytest

from host_agent.shell.simulated import hypervisor
from host_agent.shell.simulated.fabric import after_disk_error
from host_agent.shell.simulated.fabric_store import SimulatedDomain
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import OperationNotAllowed
from vmpool.simulator.checks.client_consistency import check_consistency
from vmpool.simulator.faults.schedule import MachineStop
from vmpool.simulator.runs.stepped import SteppedWorld


@pytest.fixture
def world() -> Iterator[SteppedWorld]:
    world = SteppedWorld(hosts=2, vms=1)
    world.call("VM.start_on", 0, world.hosts[0], False, False)
    world.wait(10.0)
    yield world
    world.close()


@pytest.fixture
def guest_actions(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The resumptions and presses of the power button that guests have seen."""
    seen = list[str]()
    for name in ("after_resume", "press_power_button"):

        def record(
            domain: SimulatedDomain,
            name: str = name,
            original: Any = getattr(hypervisor, name),
            **options: Any,
        ) -> Any:
            seen.append(name)
            return original(domain, **options)

        monkeypatch.setattr(hypervisor, name, record)
    return seen


def power_state(world: SteppedWorld) -> PowerState:
    (vm,) = (x for ref, x in world.checks.pool.vms.items() if ref in world.vms)
    return vm.power_state


def stop_host(world: SteppedWorld) -> None:
    """Shut the paused VM's host down, and check that the VM is halted in time, without violations."""
    for _ in range(20):
        world.wait(0.5)
    assert power_state(world) is PowerState.PAUSED
    world.inject(MachineStop(at=0.0, host=1))
    for _ in range(60):
        world.call("VM.get_power_state", 0)
        world.wait(0.25)
    assert power_state(world) is PowerState.HALTED
    assert world.problems() == []
    assert check_consistency(world.checks).violations == []


def test_a_paused_guest_shuts_down_cleanly_and_returns(
    world: SteppedWorld, guest_actions: list[str]
) -> None:
    world.call("VM.pause", 0)
    stop_host(world)
    assert guest_actions[:2] == ["after_resume", "press_power_button"]
    assert (world.recover(), world.problems()) == ([], [])


def test_a_guest_with_a_disk_error_is_powered_off(
    world: SteppedWorld, guest_actions: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def keep_failing(*_: object) -> None:
        """The disk does not recover."""

    monkeypatch.setattr(hypervisor.SimulatedHypervisor, "retry_io", keep_failing)
    fabric = world.cluster.fabric
    (guest,) = fabric.running_guests()
    world.loop.call_soon(
        fabric.change, guest.host, guest.vm_uuid, lambda x: x and after_disk_error(x, "vda")
    )
    stop_host(world)
    assert guest_actions == []


def test_a_guest_whose_unpause_is_blocked_is_powered_off(
    world: SteppedWorld, guest_actions: list[str]
) -> None:
    world.call("VM.add_to_blocked_operations", 0, "unpause", "evidence")
    world.call("VM.pause", 0)
    stop_host(world)
    assert guest_actions == []


def test_a_guest_that_its_host_cannot_unpause_is_powered_off(
    world: SteppedWorld, guest_actions: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object) -> None:
        raise OperationNotAllowed("the system disk is full")

    monkeypatch.setattr(hypervisor.SimulatedHypervisor, "unpause", refuse)
    world.call("VM.pause", 0)
    stop_host(world)
    assert guest_actions == []


def test_a_preserved_crash_is_powered_off(world: SteppedWorld, guest_actions: list[str]) -> None:
    world.call("VM.hard_shutdown", 0)
    world.wait(5.0)
    world.call("VM.set_actions_after_crash", 0, "preserve")
    world.wait(1.0)
    world.call("VM.start_on", 0, world.hosts[0], False, False)
    world.wait(10.0)
    guest_actions.clear()
    (guest,) = world.cluster.fabric.running_guests()
    world.loop.call_soon(world.cluster.fabric.guest_crash, guest.vm_uuid)
    stop_host(world)
    assert guest_actions == []
