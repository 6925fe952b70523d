"""The agent restarts only its own libvirtd, only if that can help, and at a limited rate."""

from itertools import cycle

import anyio
import pytest

from host_agent.config import AgentConfig
from host_agent.shell.daemon_supervisor import RESTART_WINDOW_S, RESTARTS_MAX, DaemonSupervisor
from host_agent.shell.hypervisors import daemon_of
from host_agent.shell.libvirtd import RESPONSE_TIMEOUT_S
from host_agent.shell.ports.daemon import DaemonState
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from shared.hardware.host_conditions import Dependency
from shared.protocol.requests.diagnostics import RestartHypervisor
from vmpool.simulator.world.virtual_time import run_virtual

IDLE, HYPERVISOR = DaemonState.IDLE, Dependency.HYPERVISOR


class IncurableDaemon:
    def __init__(self, states: list[DaemonState], response_timeout_s: float = 0) -> None:
        self._states, self.restarts = cycle(states), 0
        self.response_timeout_s = response_timeout_s

    async def observe(self) -> DaemonState:
        await anyio.sleep(self.response_timeout_s)
        return next(self._states)

    async def restart(self) -> None:
        self.restarts += 1


@pytest.mark.parametrize(
    ("states", "impaired", "restarts"),
    [
        ([IDLE], [HYPERVISOR], RESTARTS_MAX),
        ([DaemonState.DOWN], [HYPERVISOR, Dependency.STORAGE], RESTARTS_MAX),
        ([IDLE], [], 0),
        ([IDLE], [HYPERVISOR, Dependency.STORAGE], 0),
        ([*10 * [IDLE], DaemonState.BUSY], [HYPERVISOR], 0),
        ([*10 * [IDLE], DaemonState.RESPONDS], [HYPERVISOR], 0),
    ],
)
def test_only_a_hung_or_missing_daemon_is_restarted_and_not_endlessly(
    states: list[DaemonState], impaired: list[Dependency], restarts: int
) -> None:
    daemon = IncurableDaemon(states)

    async def supervise() -> None:
        hypervisor = SimulatedHypervisor(SimulatedFabric(), "a")
        with anyio.move_on_after(RESTART_WINDOW_S):
            await DaemonSupervisor(daemon, hypervisor, is_impaired=impaired.__contains__).run()

    run_virtual(supervise())
    assert daemon.restarts == restarts


def test_the_wait_for_a_hung_daemons_response_does_not_postpone_its_restart() -> None:
    daemon = IncurableDaemon([IDLE], RESPONSE_TIMEOUT_S)

    async def supervise() -> None:
        hypervisor = SimulatedHypervisor(SimulatedFabric(), "a")
        with anyio.move_on_after(65):
            await DaemonSupervisor(daemon, hypervisor, is_impaired=HYPERVISOR.__eq__).run()

    run_virtual(supervise())
    assert daemon.restarts == 1


@pytest.mark.parametrize(
    ("state", "impaired", "restarts"),
    [
        (DaemonState.BUSY, [], 1),
        (DaemonState.DOWN, [Dependency.STORAGE], 1),
        (DaemonState.RESPONDS, [Dependency.STORAGE], 0),
        (IDLE, [HYPERVISOR, Dependency.STORAGE], 0),
    ],
)
async def test_an_operators_restart_is_refused_while_it_could_cost_guests(
    state: DaemonState, impaired: list[Dependency], restarts: int
) -> None:
    daemon, hypervisor = IncurableDaemon([state]), SimulatedHypervisor(SimulatedFabric(), "a")
    supervisor = DaemonSupervisor(daemon, hypervisor, is_impaired=impaired.__contains__)
    outcome = await supervisor.restart(RestartHypervisor())
    assert (daemon.restarts, bool(outcome.error)) == (restarts, not restarts)


def test_an_agent_that_is_not_installed_leaves_the_machines_libvirtd_alone() -> None:
    config = AgentConfig(pool="p", nats_urls=("memory",), hypervisor_uri="qemu:///system")
    assert daemon_of(config, is_installed=False) is None
