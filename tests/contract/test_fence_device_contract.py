"""The contract of a fence device: ClusterLabs' fence_dummy if installed, a script, and the fake."""

import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from pool_master.shell.hosts.fencing import FenceAgent, FenceDevice, Fencing, PowerStatus
from tests.support.fence_agent import write_fence_agent
from vmpool.simulator.memory.fence_device import MemoryFenceDevice

HOST = "host"


@dataclass(frozen=True)
class Outlet:
    """A device, the file that holds its outlet's state, and a function that makes it fail."""

    fencing: Fencing
    state: Path
    break_device: Callable[[], object]


@pytest.fixture(params=[pytest.param("fence_dummy", marks=pytest.mark.nightly), "script", "memory"])
def outlet(request: pytest.FixtureRequest, tmp_path: Path) -> Outlet:
    state = tmp_path / "state"
    state.write_text("on")

    def switch(is_on: bool) -> None:
        state.write_text("on" if is_on else "off")

    def with_device(device: FenceDevice, break_device: Callable[[], object]) -> Outlet:
        return Outlet(Fencing({HOST: device}, None, wait_s_max=60.0), state, break_device)

    if request.param == "memory":
        fake = MemoryFenceDevice(is_on=lambda: state.read_text() == "on", switch=switch, delay_s=0)
        return with_device(fake, lambda: setattr(fake, "is_failing", True))
    path = write_fence_agent(tmp_path) if request.param == "script" else shutil.which("fence_dummy")
    if path is None:
        pytest.skip("fence_dummy is not installed (package fence-agents)")
    agent = FenceAgent(path=str(path), parameters={"status_file": str(state)})
    return with_device(agent, lambda: state.write_text("unknown"))


async def test_status_reports_the_outlet_and_does_not_change_it(outlet: Outlet) -> None:
    for status in (PowerStatus.ON, PowerStatus.OFF):
        outlet.state.write_text(status.value)
        assert await outlet.fencing.status(HOST) is status
        assert outlet.state.read_text() == status.value


async def test_switching_succeeds_even_if_the_outlet_is_already_in_that_state(
    outlet: Outlet,
) -> None:
    for _ in range(2):
        assert await outlet.fencing.power_off(HOST)
        assert outlet.state.read_text() == "off"
    for _ in range(2):
        assert await outlet.fencing.power_on(HOST)
        assert outlet.state.read_text() == "on"


async def test_a_failing_device_proves_nothing(outlet: Outlet) -> None:
    outlet.break_device()
    assert await outlet.fencing.status(HOST) is PowerStatus.UNKNOWN
    assert not await outlet.fencing.power_off(HOST)
