"""Commands that wait for the guest: shutdown, clean restart, migration; overtaking and cancelling."""

from contextlib import AsyncExitStack

import anyio
import pytest
from msgspec.structs import replace

from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.simulated.actions import HAS_AGENT, IGNORES_SHUTDOWN, REFUSES_UNPLUG
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from host_agent.shell.simulated.machine import SimulatedTimings
from shared.network import outbound
from shared.protocol.address_policy import AddressPolicy
from shared.protocol.messages import (
    AttachNic,
    CancelCommand,
    CommandFailed,
    CommandProgressed,
    CommandSucceeded,
    CommitMigration,
    DestroyDomain,
    DetachNic,
    DomainChange,
    DomainState,
    ForgetDomain,
    HostAction,
    NicConfig,
    RestartDomain,
    ShutdownDomain,
    StartDomain,
)
from shared.protocol.storage import CreateDisks, DiskSpec, StorageConfig
from shared.xenapi.enums import OnCrashBehaviour, PowerState
from shared.xenapi.errors import VmBadPowerState
from tests.support.agents import (
    HOST,
    SHUTDOWN_IGNORING_DOMAIN,
    START,
    VM,
    agent_test_bed,
    bodies,
    command,
    domain,
    host_uuid,
    migrate,
    one_host,
    two_hosts,
)
from vmpool.simulator.world.virtual_time import run_virtual, virtual


@virtual
async def test_a_guest_that_ignores_shutdown_times_out_and_keeps_running() -> None:
    async with one_host() as pool:
        await pool.leader.send(
            HOST,
            command("start", StartDomain(config=SHUTDOWN_IGNORING_DOMAIN)),
            command("shutdown", ShutdownDomain(timeout_s=30.0)),
        )
        outcome = await pool.leader.outcome("shutdown", within_s=60.0)
        assert isinstance(outcome, CommandFailed)
        assert (outcome.code, outcome.parameters) == ("VM_SHUTDOWN_TIMEOUT", (VM, "30"))
        assert pool.running() == [VM]


@virtual
async def test_a_guest_that_still_boots_is_asked_again_until_it_listens() -> None:
    async with one_host() as pool:
        await pool.leader.send(
            HOST,
            command("start", StartDomain(config=domain(platform={IGNORES_SHUTDOWN: "3"}))),
            command("shutdown", ShutdownDomain(timeout_s=1_200.0)),
        )
        outcome = await pool.leader.outcome("shutdown", within_s=30.0)
        assert isinstance(outcome, CommandSucceeded)
        assert pool.running() == []


@pytest.mark.parametrize(
    ("platform", "is_asleep", "presses", "within_s"),
    [
        ({HAS_AGENT: "true"}, False, 0, 3.0),
        ({HAS_AGENT: "true"}, True, 0, 3.0),
        ({HAS_AGENT: "false"}, True, 1, 3.0),
        # This guest's agent accepts the request, and does nothing.
        ({HAS_AGENT: "true", IGNORES_SHUTDOWN: "1"}, False, 2, 20.0),
    ],
)
@pytest.mark.parametrize(
    "action",
    [
        ShutdownDomain(timeout_s=1_200.0),
        RestartDomain(config=domain(incarnation=2), clean=True, timeout_s=1_200.0),
    ],
)
@virtual
async def test_the_power_button_is_pressed_only_if_the_guest_agent_does_not_stop_the_guest(
    action: HostAction, platform: dict[str, str], is_asleep: bool, presses: int, within_s: float
) -> None:
    async with agent_test_bed() as pool, AsyncExitStack() as stack:
        pool.timings = SimulatedTimings(shutdown_s=1.0)
        await stack.enter_async_context(pool.agent())
        await pool.leader.send(
            HOST, command("start", StartDomain(config=domain(platform=platform)))
        )
        await pool.leader.outcome("start")
        pool.fabric.guest_sleep(VM, is_asleep=is_asleep)
        counted = {0}
        async with anyio.create_task_group() as tasks:

            async def count_presses() -> None:
                while found := pool.fabric.get("host1", VM):
                    counted.add(found.presses)
                    await anyio.sleep(0.01)

            tasks.start_soon(count_presses)
            await pool.leader.send(HOST, command("stop", action))
            outcome = await pool.leader.outcome("stop", within_s=within_s)
            tasks.cancel_scope.cancel()
        assert isinstance(outcome, CommandSucceeded)
        assert max(counted) == presses


@pytest.mark.parametrize("action", ["destroy", "coredump_and_destroy"])
@virtual
async def test_a_shutdown_reports_a_crash_and_that_the_domain_is_gone(action: str) -> None:
    config = replace(SHUTDOWN_IGNORING_DOMAIN, actions_after_crash=OnCrashBehaviour(action))
    async with one_host() as pool:
        await pool.leader.send(
            HOST,
            command("start", StartDomain(config=config)),
            command("shutdown", ShutdownDomain(timeout_s=30.0)),
        )
        await anyio.sleep(3.0)
        pool.fabric.guest_crash(VM)
        outcome = await pool.leader.outcome("shutdown")
        assert isinstance(outcome, CommandSucceeded)
        assert outcome.observation is not None
        assert (outcome.observation.ended, outcome.observation.domid) == (DomainChange.CRASHED, -1)
        assert pool.fabric.get("host1", VM) is None


def test_a_shutdown_succeeds_if_the_button_is_refused_while_the_guest_powers_off(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    press = SimulatedHypervisor.request_shutdown

    async def refuse(hypervisor: SimulatedHypervisor, vm_uuid: str, incarnation: int) -> None:
        await press(hypervisor, vm_uuid, incarnation)
        raise VmBadPowerState(vm_uuid, expected=(PowerState.RUNNING,), actual=PowerState.HALTED)

    @virtual
    async def shut_down() -> None:
        async with agent_test_bed() as pool, AsyncExitStack() as stack:
            pool.timings = SimulatedTimings(shutdown_s=1.0)
            await stack.enter_async_context(pool.agent())
            await pool.leader.send(
                HOST,
                command("start", StartDomain(config=domain(platform={HAS_AGENT: "false"}))),
                command("shutdown", ShutdownDomain(timeout_s=30.0)),
            )
            assert isinstance(await pool.leader.outcome("shutdown"), CommandSucceeded)

    monkeypatch.setattr(SimulatedHypervisor, "request_shutdown", refuse)
    shut_down()


@virtual
async def test_destroy_overtakes_a_shutdown_that_waits_and_both_succeed() -> None:
    async with one_host() as pool:
        await pool.leader.send(
            HOST,
            command("start", StartDomain(config=SHUTDOWN_IGNORING_DOMAIN)),
            command("shutdown", ShutdownDomain(timeout_s=1_000.0)),
        )
        await anyio.sleep(3.0)
        await pool.leader.send(HOST, command("destroy", DestroyDomain()))
        assert isinstance(await pool.leader.outcome("destroy", within_s=2.0), CommandSucceeded)
        assert isinstance(await pool.leader.outcome("shutdown", within_s=2.0), CommandSucceeded)
        assert pool.running() == []


@virtual
async def test_destroy_overtakes_a_clean_restart_which_then_starts_nothing() -> None:
    async with one_host() as pool:
        restart = RestartDomain(config=domain(incarnation=2), clean=True, timeout_s=1_000.0)
        await pool.leader.send(
            HOST,
            command("start", StartDomain(config=SHUTDOWN_IGNORING_DOMAIN)),
            command("restart", restart, incarnation=2),
        )
        await anyio.sleep(3.0)
        await pool.leader.send(HOST, command("destroy", DestroyDomain()))
        assert isinstance(await pool.leader.outcome("destroy", within_s=2.0), CommandSucceeded)
        outcome = await pool.leader.outcome("restart", within_s=2.0)
        assert isinstance(outcome, CommandFailed)
        assert outcome.code == "TASK_CANCELLED"
        assert pool.running() == []


@virtual
async def test_a_start_that_came_before_a_destroy_happens_before_it() -> None:
    async with one_host() as pool:
        await pool.leader.send(HOST, START, command("destroy", DestroyDomain()))
        await pool.leader.outcome("destroy")
        assert pool.running() == []


@virtual
async def test_a_cancelled_shutdown_ends_as_cancelled_with_the_guest_as_it_is() -> None:
    async with one_host() as pool:
        await pool.leader.send(
            HOST,
            command("start", StartDomain(config=SHUTDOWN_IGNORING_DOMAIN)),
            command("shutdown", ShutdownDomain(timeout_s=1_000.0)),
        )
        await anyio.sleep(3.0)
        cancel = CancelCommand(cancelled_command_id="shutdown")
        await pool.leader.send(HOST, command("cancel", cancel))
        outcome = await pool.leader.outcome("shutdown", within_s=2.0)
        assert isinstance(outcome, CommandFailed)
        assert (outcome.code, outcome.parameters) == ("TASK_CANCELLED", ("task of shutdown",))
        assert outcome.observation is not None
        assert outcome.observation.state is DomainState.RUNNING
        assert isinstance(await pool.leader.outcome("cancel"), CommandSucceeded)


@virtual
async def test_cancelling_what_is_done_changes_nothing() -> None:
    async with one_host() as pool:
        cancel = CancelCommand(cancelled_command_id="start")
        await pool.leader.send(HOST, START)
        await pool.leader.outcome("start")
        await pool.leader.send(HOST, command("cancel", cancel))
        assert isinstance(await pool.leader.outcome("cancel"), CommandSucceeded)
        assert isinstance(await pool.leader.outcome("start"), CommandSucceeded)
        assert pool.running() == [VM]


@virtual
async def test_a_clean_restart_brings_up_the_new_incarnation() -> None:
    async with one_host() as pool:
        restart = RestartDomain(config=domain(incarnation=2), clean=True, timeout_s=60.0)
        await pool.leader.send(HOST, START, command("restart", restart, incarnation=2))
        assert isinstance(await pool.leader.outcome("restart"), CommandSucceeded)
        assert [guest.incarnation for guest in pool.fabric.running_guests()] == [2]


@virtual
async def test_a_migration_moves_the_guest_and_reports_its_progress() -> None:
    async with two_hosts(migrate_s=20.0) as pool:
        await pool.leader.send(HOST, command("migrate", migrate(2)))
        outcome = await pool.leader.outcome("migrate")
        assert isinstance(outcome, CommandSucceeded)
        assert [guest.state for guest in pool.fabric.running_guests()] == ["paused"]
        await pool.leader.send(host_uuid(2), command("settle", CommitMigration()))
        settled = await pool.leader.outcome("settle")
        assert isinstance(settled, CommandSucceeded)
        assert settled.observation is not None
        assert settled.observation.state is DomainState.RUNNING
        assert [guest.host for guest in pool.fabric.running_guests()] == ["host2"]
        progress = bodies(await pool.leader.reports(), CommandProgressed)
        assert 1 < len(progress) <= 21
        assert [each.progress for each in progress] == sorted(each.progress for each in progress)


@virtual
async def test_a_restarted_agent_reports_for_how_long_a_migration_has_stalled() -> None:
    async with agent_test_bed() as pool:
        pool.timings = SimulatedTimings(migrate_s=60.0)
        async with pool.agent(2):
            async with pool.agent(1):
                await pool.leader.send(HOST, START, command("migrate", migrate(2)))
                await anyio.sleep(5.0)
            hang = HypervisorUnavailable("it hangs")
            pool.faults = lambda point: hang if point == "migration_statistics" else None
            async with pool.agent(1):
                await pool.leader.send(HOST, command("migrate", migrate(2)))
                await anyio.sleep(12.0)
                reports = bodies(await pool.leader.reports(), CommandProgressed)
    states = [each.migration for each in reports if each.migration]
    assert (states[0].stalled_s, states[0].remaining_bytes > 0) == (0, True)
    assert states[-1].stalled_s >= 8


async def nothing_but_loopback(_name: str) -> list[str]:
    return ["127.0.0.1"]


@virtual
async def test_a_host_refuses_an_address_of_another_pool_that_is_its_own() -> None:
    """The name had a permitted address when the leader checked it."""
    uri, policy = "qemu+tcp://rebound.example/system", AddressPolicy()
    storage = StorageConfig(sr_uuid=HOST, type="file")
    disk = DiskSpec(storage=storage, name="d", size=1, source="nbd://rebound.example:1/x")
    actions: dict[str, HostAction] = {
        "migrate": replace(migrate(2), destination_uri=uri, address_policy=policy),
        "read": CreateDisks(specs=(disk,)),
    }
    async with two_hosts(migrate_s=1.0) as pool:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(outbound, "resolve", nothing_but_loopback)
            for name, action in actions.items():
                await pool.leader.send(HOST, command(name, action))
                outcome = await pool.leader.outcome(name)
                assert isinstance(outcome, CommandFailed)
                assert "may not connect" in outcome.parameters[0]
        assert [guest.host for guest in pool.fabric.running_guests()] == ["host1"]


@pytest.mark.parametrize("error", [None, HypervisorUnavailable("it died"), KeyError("a defect")])
def test_a_departure_is_reported_immediately_and_its_vm_waits_for_the_hypervisor(
    error: Exception | None,
) -> None:
    run_virtual(tidied_up_slowly(error))


async def tidied_up_slowly(error: Exception | None) -> None:
    points: list[str] = []

    def fault_at(point: str) -> Exception | None:
        points.append(point)
        return error if point == "migrate.tidy" else None

    async with agent_test_bed() as pool:
        pool.timings, pool.faults = SimulatedTimings(migrate_s=2.0, call_s=2.0), fault_at
        async with pool.agent(2), pool.agent(1) as source:
            await pool.leader.send(HOST, START, command("migrate", migrate(2)))
            assert isinstance(await pool.leader.outcome("migrate", within_s=60.0), CommandSucceeded)
            await pool.leader.send(HOST, command("next", ForgetDomain()))
            assert "migrate.tidy" not in points
            await source.expected_arrivals(VM)
            assert points[-1] == "migrate.tidy"
            await pool.leader.outcome("next", within_s=60.0)
            reports = await pool.leader.reports()
    assert [x for x in bodies(reports, CommandFailed) if x.command_id == "migrate"] == []


@virtual
async def test_a_cancelled_migration_leaves_the_guest_where_it_was() -> None:
    async with two_hosts(migrate_s=60.0) as pool:
        await pool.leader.send(HOST, command("migrate", migrate(2)))
        await anyio.sleep(5.0)
        cancel = CancelCommand(cancelled_command_id="migrate")
        await pool.leader.send(HOST, command("cancel", cancel))
        outcome = await pool.leader.outcome("migrate", within_s=10.0)
        assert isinstance(outcome, CommandFailed)
        assert outcome.code == "TASK_CANCELLED"
        assert outcome.observation is not None
        assert [guest.host for guest in pool.fabric.running_guests()] == ["host1"]


@virtual
async def test_a_migration_whose_agent_died_is_not_restarted_and_reports_its_true_outcome() -> None:
    async with agent_test_bed() as pool:
        pool.timings = SimulatedTimings(migrate_s=3.0)
        begun: list[str] = []
        async with pool.agent(2):
            async with pool.agent(1):
                await pool.leader.send(HOST, START)
                await pool.leader.outcome("start")
                pool.faults = lambda point: begun.append(point) if point == "migrate" else None
                await pool.leader.send(HOST, command("migrate", migrate(2)))
                await anyio.sleep(1.0)
            async with pool.agent(1):
                await pool.leader.send(HOST, command("migrate", migrate(2)))
                outcome = await pool.leader.outcome("migrate")
                assert isinstance(outcome, CommandSucceeded)
        assert begun == ["migrate"]
        assert [guest.host for guest in pool.fabric.running_guests()] == ["host2"]


@pytest.mark.parametrize("end", ["arrived", "lost"])
def test_a_guest_whose_hand_over_was_interrupted_continues_at_the_source(end: str) -> None:
    run_virtual(cut_at_its_hand_over(end))


async def cut_at_its_hand_over(end: str) -> None:
    async with two_hosts(migrate_s=2.0) as pool:
        cut = HandOverCut("the network went away")
        pool.faults = lambda point: cut if point == f"migrate.hand_over.{end}" else None
        await pool.leader.send(HOST, command("migrate", migrate(2)))
        outcome = await pool.leader.outcome("migrate")
        assert isinstance(outcome, CommandFailed)
        assert outcome.observation is not None
        assert outcome.observation.state is DomainState.RUNNING
        # Nothing but the log's word lets the copy run, and it is dropped before there is one.
        await pool.leader.send(host_uuid(2), command("forget", ForgetDomain()))
        assert isinstance(await pool.leader.outcome("forget"), CommandSucceeded)
        assert [(x.host, x.state) for x in pool.fabric.running_guests()] == [("host1", "running")]


class HandOverCut(Exception):
    """A migration that is cut between its hosts."""


NIC = NicConfig(device="0", mac="02:00:00:00:00:0a", bridge="xenbr0")
CLINGING = replace(domain(platform={REFUSES_UNPLUG: "true"}), nics=(NIC,))


@virtual
async def test_an_interface_is_attached_and_detached() -> None:
    async with one_host() as pool:
        await pool.leader.send(
            HOST,
            START,
            command("attach", AttachNic(nic=NIC)),
            command("detach", DetachNic(mac=NIC.mac, timeout_s=20.0)),
        )
        attached = await pool.leader.outcome("attach", within_s=5.0)
        detached = await pool.leader.outcome("detach", within_s=5.0)
        assert attached.observation is not None
        assert attached.observation.nics == (NIC.mac,)
        assert detached.observation is not None
        assert detached.observation.nics == ()


@virtual
async def test_a_guest_that_does_not_release_an_interface_keeps_it() -> None:
    async with one_host() as pool:
        await pool.leader.send(
            HOST,
            command("start", StartDomain(config=CLINGING)),
            command("detach", DetachNic(mac=NIC.mac, timeout_s=20.0)),
        )
        outcome = await pool.leader.outcome("detach", within_s=40.0)
        assert isinstance(outcome, CommandFailed)
        assert (outcome.code, outcome.parameters) == ("DEVICE_DETACH_TIMEOUT", ("VIF", NIC.mac))
        assert outcome.observation is not None
        assert outcome.observation.nics == (NIC.mac,)


@virtual
async def test_destroy_does_not_wait_for_a_guest_to_release_an_interface() -> None:
    async with one_host() as pool:
        await pool.leader.send(
            HOST,
            command("start", StartDomain(config=CLINGING)),
            command("detach", DetachNic(mac=NIC.mac, timeout_s=1_000.0)),
        )
        await anyio.sleep(3.0)
        await pool.leader.send(HOST, command("destroy", DestroyDomain()))
        assert isinstance(await pool.leader.outcome("destroy", within_s=2.0), CommandSucceeded)
        assert isinstance(await pool.leader.outcome("detach", within_s=2.0), CommandSucceeded)
        assert pool.running() == []
