"""Each fault of a dependency has its stated effect, and is reported within a minute."""

from collections.abc import Iterator
from typing import Final

import pytest

from shared.hardware.host_conditions import Dependency, Failure
from shared.xenapi.refs import HostRef, VmRef
from vmpool.simulator.clients.san_setup import add_disk
from vmpool.simulator.faults.dependencies import ALL_HOSTS, FAILURES, Impairment
from vmpool.simulator.faults.schedule import AgentCrash, MasterCrash, PowerCut, start_fault
from vmpool.simulator.memory.impairments import Component
from vmpool.simulator.runs.stepped import SteppedWorld

DEPENDENCIES: Final = {
    Component.EMULATOR: Dependency.HYPERVISOR,
    Component.BRIDGE: Dependency.NETWORK,
    Component.UPLINK: Dependency.NETWORK,
}
CELLS: Final = [(x, failure) for x, failures in FAILURES.items() for failure in failures]
# A guest starts in spite of these faults.
HARMLESS: Final = [
    (Component.STORAGE, Failure.FULL),
    (Component.UPLINK, Failure.FAILS),
    (Component.FRAME_FILTER, Failure.FAILS),
]
# No agent can start during these faults, so the host's failure replaces its condition.
WITHOUT_JOURNAL: Final = [(Component.SYSTEM_DISK, x) for x in (Failure.HANGS, Failure.FULL)]
DETECTION_S: Final = 45.0


@pytest.fixture
def world() -> Iterator[SteppedWorld]:
    """Two hosts that know their dependencies, and two halted VMs with a disk and a NIC."""

    async def add_devices(world: SteppedWorld) -> None:
        session = world._client.session
        host, where = world.hosts[0], {"location": "/disks"}
        sr = await session.call("SR.create", host, where, "0", "disks", "", "nfs", "user", True, {})
        (network,) = await session.call("network.get_all")
        for vm in world.vms:
            await add_disk(session, vm, sr)
            vif = {"device": "0", "network": network, "VM": vm, "MAC": "", "MTU": "1500"}
            qos = {"other_config": {}, "qos_algorithm_type": "", "qos_algorithm_params": {}}
            await session.call("VIF.create", {**vif, **qos})

    with SteppedWorld(hosts=2, masters=1) as world:
        world._run(add_devices(world))
        world.wait(20.0)
        yield world


def conditions(world: SteppedWorld) -> list[list[tuple[Dependency, Failure]]]:
    """Return the recorded conditions of each host."""
    hosts = (world.checks.pool.hosts[HostRef(ref)] for ref in world.hosts)
    return [[(x.dependency, x.failure) for x in host.reported_conditions] for host in hosts]


def start_on_first_host(world: SteppedWorld, number: int) -> None:
    world.call("VM.start_on", number, world.hosts[0], False, False)
    world.wait(5.0)


def is_running(world: SteppedWorld, number: int) -> bool:
    return world._host_of(world.checks.pool.vms[VmRef(world.vms[number])].uuid) is not None


@pytest.mark.parametrize(("component", "failure"), CELLS)
def test_a_fault_is_reported_for_its_host_until_it_has_ended(
    world: SteppedWorld, component: Component, failure: Failure
) -> None:
    dependency = DEPENDENCIES.get(component) or Dependency(component.replace("-", "_"))
    start_on_first_host(world, 0)

    world.inject(Impairment(at=0.0, host=1, component=component, failure=failure))
    start_on_first_host(world, 1)

    assert is_running(world, 1) == ((component, failure) in HARMLESS)
    assert conditions(world) == [[], []]
    world.wait(DETECTION_S - 5.0)
    assert conditions(world) == [[(dependency, failure)], []]
    assert is_running(world, 0)
    world.end_faults()
    world.wait(DETECTION_S)
    assert conditions(world) == [[], []]
    assert [*world.recover(), *world.problems()] == []


def test_every_host_reports_an_sr_that_no_guest_uses(world: SteppedWorld) -> None:
    storage, failure = Component.STORAGE, Failure.HANGS
    world.inject(Impairment(at=0.0, host=ALL_HOSTS, component=storage, failure=failure))
    world.wait(DETECTION_S)
    assert conditions(world) == [[(Dependency.STORAGE, failure)]] * 2


@pytest.mark.parametrize("component", [Component.HYPERVISOR, Component.STORAGE])
@pytest.mark.parametrize("restart_after_s", [1.0, DETECTION_S])
def test_a_new_agent_finds_or_retains_a_condition(
    world: SteppedWorld, component: Component, restart_after_s: float
) -> None:
    async def restart_agent() -> None:
        start_fault(world.cluster, AgentCrash(at=0.0, host=1))()

    start_on_first_host(world, 0)
    world.inject(Impairment(at=0.0, host=1, component=component, failure=Failure.HANGS))
    world.wait(restart_after_s)
    before = world.checks.pool.hosts[HostRef(world.hosts[0])].reported_conditions

    world._run(restart_agent())
    world.wait(DETECTION_S)

    assert conditions(world) == [[(Dependency(component), Failure.HANGS)], []]
    # A condition that had ended would have a later beginning.
    after = world.checks.pool.hosts[HostRef(world.hosts[0])].reported_conditions
    assert before in {(), after}


@pytest.mark.nightly
@pytest.mark.parametrize(("component", "failure"), CELLS)
def test_no_condition_ends_with_a_restart_of_the_agent_or_the_leader(
    world: SteppedWorld, component: Component, failure: Failure
) -> None:
    async def restart(crash: AgentCrash | MasterCrash) -> None:
        start_fault(world.cluster, crash)()

    start_on_first_host(world, 0)
    world.inject(Impairment(at=0.0, host=1, component=component, failure=failure))
    world.wait(DETECTION_S)
    before = {ref for ref, alert in world.checks.pool.alerts.items() if alert.is_active}
    assert before

    for crash in (MasterCrash(at=0.0, master=1), AgentCrash(at=0.0, host=1)):
        world._run(restart(crash))
        world.wait(DETECTION_S)
        active = {ref: x.name for ref, x in world.checks.pool.alerts.items() if x.is_active}
        if isinstance(crash, AgentCrash) and (component, failure) in WITHOUT_JOURNAL:
            assert "HA_HOST_FAILED" in active.values()
            assert not world.checks.pool.is_reachable(HostRef(world.hosts[0]))
        else:
            assert before <= active.keys(), crash


@pytest.mark.parametrize("is_reboot", [False, True])
def test_an_agent_without_guests_names_a_hung_hypervisor_but_takes_no_lease(
    world: SteppedWorld, *, is_reboot: bool
) -> None:
    async def restart() -> None:
        start_fault(world.cluster, (PowerCut if is_reboot else AgentCrash)(at=0.0, host=1))()

    hang = Impairment(at=0.0, host=1, component=Component.HYPERVISOR, failure=Failure.HANGS)
    world.inject(hang)
    world._run(restart())
    world.wait(DETECTION_S)

    assert conditions(world) == [[(Dependency.HYPERVISOR, Failure.HANGS)], []]
    world.wait(600.0)
    assert conditions(world) == [[(Dependency.HYPERVISOR, Failure.HANGS)], []]
    assert not world.checks.pool.is_reachable(HostRef(world.hosts[0]))
    world.end_faults()
    world.wait(DETECTION_S)
    assert conditions(world) == [[], []]
    assert [*world.recover(), *world.problems()] == []
