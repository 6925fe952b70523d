"""After a live disk move, the guest continues with a disk that has all of its writes."""

from typing import Final

import anyio
import pytest
from msgspec.structs import replace

from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.simulated.fabric import after_stop
from host_agent.shell.simulated.machine import SimulatedTimings
from shared.protocol.messages import (
    CancelCommand,
    CleanupChanged,
    CommandFailed,
    CommandSucceeded,
    CommitMigration,
    DomainChange,
    DomainState,
    MoveDisk,
    StartDomain,
)
from shared.protocol.storage import DiskConfig, SnapshotLiveDisks
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import OperationNotAllowed, VmBadPowerState
from tests.support.agents import (
    HOST,
    LEASE_S,
    VM,
    agent_test_bed,
    bodies,
    command,
    domain,
    host_uuid,
    migrate,
    one_host,
)
from vmpool.simulator.world.virtual_time import virtual

OLD: Final = DiskConfig(device="vda", source="/srv/old/disk.qcow2", format="qcow2")
NEW: Final = replace(OLD, source="/srv/new/disk.qcow2")
START: Final = command("start", StartDomain(config=replace(domain(), disks=(OLD,))))
PAUSED: Final = replace(START, action=replace(START.action, start_paused=True))
MOVE: Final = command("move", MoveDisk(disk=NEW))
SETTLE: Final = command("settle", CommitMigration(moves_disks=True))


async def test_a_guest_whose_disk_has_moved_stays_paused_until_the_pool_knows() -> None:
    async with one_host() as pool:
        await pool.leader.send(HOST, START, MOVE)
        moved = await pool.leader.outcome("move")
        assert moved.observation is not None
        assert moved.observation.state is DomainState.PAUSED
        assert [disk.source for disk in moved.observation.disks or ()] == [NEW.source]
        await pool.leader.send(HOST, SETTLE)
        settled = await pool.leader.outcome("settle")
        assert settled.observation is not None
        assert settled.observation.state is DomainState.RUNNING


async def test_a_guest_whose_disk_could_not_move_keeps_using_it() -> None:
    async with one_host() as pool:
        pool.faults = {"change_device": OperationNotAllowed("the mirror broke")}.get
        await pool.leader.send(HOST, START, MOVE)
        moved = await pool.leader.outcome("move")
        assert isinstance(moved, CommandFailed)
        assert moved.observation is not None
        assert moved.observation.state is DomainState.RUNNING
        assert [disk.source for disk in moved.observation.disks or ()] == [OLD.source]


async def test_a_mirror_that_cannot_be_aborted_is_reported() -> None:
    async with one_host() as pool:
        pool.faults = {"disk_job": OperationNotAllowed("the job hangs")}.get
        await pool.leader.send(HOST, START, MOVE)
        reported: list[CleanupChanged] = []
        with anyio.fail_after(60):
            while not reported:
                changes = bodies(await pool.leader.reports(), CleanupChanged)
                reported = [each for each in changes if each.is_overdue]
        (changed,) = reported
        assert changed.cleanup.kind == "abort_mirror"


async def test_a_completed_disk_switch_counts_although_its_response_was_lost() -> None:
    async with one_host() as pool:
        pool.faults = {"change_device.answer": OperationNotAllowed("no answer")}.get
        await pool.leader.send(HOST, START, MOVE)
        moved = await pool.leader.outcome("move")
        assert isinstance(moved, CommandSucceeded)
        assert moved.observation is not None
        # On the new disk it may run only once the pool knows.
        assert moved.observation.state is DomainState.PAUSED


@virtual
async def test_a_guest_migrates_only_when_its_disk_switch_has_been_completed() -> None:
    async with agent_test_bed() as pool, pool.agent(1), pool.agent(2):
        pool.faults = {"change_device.answer": OperationNotAllowed("no metadata")}.get
        await pool.leader.send(HOST, START, MOVE, SETTLE, command("early", migrate(2)))
        refused = await pool.leader.outcome("early")
        assert isinstance(refused, CommandFailed)
        assert "switch to a new disk" in refused.parameters[-1]

        pool.faults = lambda _: None
        await anyio.sleep(30.0)
        await pool.leader.send(HOST, command("later", migrate(2)))
        assert isinstance(await pool.leader.outcome("later"), CommandSucceeded)


@virtual
async def test_a_migration_that_is_refused_for_lack_of_a_lease_does_not_complete_later() -> None:
    """The pool destroys the destination's copy after such a failure."""
    leave = command("migrate", migrate(2))
    async with agent_test_bed() as pool:
        pool.timings = SimulatedTimings(migrate_s=100.0)
        async with pool.agent(2):
            async with pool.agent(1):
                await pool.leader.send(HOST, START, leave)
                await anyio.sleep(3.0)
            pool.leader.is_silent = True
            await anyio.sleep(LEASE_S)
            async with pool.agent(1):
                await pool.leader.send(HOST, leave)
                await anyio.sleep(60.0)
                pool.leader.is_silent = False
                assert isinstance(await pool.leader.outcome("migrate"), CommandFailed)
                await anyio.sleep(100.0)
                assert pool.fabric.get("host1", VM) is not None


@pytest.mark.parametrize("outage_s", [5.0, 60.0])
@virtual
async def test_a_disk_switch_of_an_earlier_agent_counts_without_a_lease(outage_s: float) -> None:
    """The pool would otherwise delete the disk that the guest uses."""
    async with agent_test_bed() as pool:
        async with pool.agent():
            pool.faults = {"change_device.answer": HypervisorUnavailable("no answer")}.get
            await pool.leader.send(HOST, START, MOVE)
            await anyio.sleep(3.0)
            assert "move" not in await pool.leader.outcomes()
        pool.faults, pool.leader.is_silent = lambda _: None, True
        await anyio.sleep(LEASE_S)
        async with pool.agent():
            cancel = command("cancel", CancelCommand(cancelled_command_id="move"))
            await pool.leader.send(HOST, MOVE, cancel)
            await anyio.sleep(outage_s)
            pool.leader.is_silent = False
            assert isinstance(await pool.leader.outcome("move"), CommandSucceeded)


@virtual
async def test_a_snapshot_that_is_cancelled_without_a_lease_still_switches_the_guest() -> None:
    snapshot = SnapshotLiveDisks(vm_uuid=VM, incarnation=1, overlays=(NEW,), specs=())
    cancel = CancelCommand(cancelled_command_id="snapshot")
    async with one_host() as pool:
        await pool.leader.send(HOST, START)
        await pool.leader.outcome("start")
        pool.leader.is_silent = True
        await anyio.sleep(LEASE_S + 1)
        await pool.leader.send(HOST, command("snapshot", snapshot), command("cancel", cancel))
        await anyio.sleep(1.0)
        pool.leader.is_silent = False
        outcome = await pool.leader.outcome("snapshot")
        assert isinstance(outcome, CommandFailed)
        assert outcome.code == "TASK_CANCELLED"
        (guest,) = pool.fabric.domains("host1")
        assert [disk.source for disk in guest.config.disks] == [NEW.source]


@virtual
async def test_a_repeated_commit_knows_that_the_guest_has_run() -> None:
    """The pool would otherwise return the VM to its old disks."""
    async with agent_test_bed() as pool:
        async with pool.agent():
            pool.faults = {"settle_incoming": RuntimeError("a bug")}.get
            await pool.leader.send(HOST, PAUSED, SETTLE)
            assert isinstance(await pool.leader.outcome("settle"), CommandFailed)
        pool.faults = lambda _: None
        pool.fabric.change("host1", VM, lambda _: None)
        async with pool.agent():
            await pool.leader.send(HOST, replace(SETTLE, command_id="again"))
            settled = await pool.leader.outcome("again")
        assert settled.observation is not None
        assert settled.observation.state is DomainState.SHUTOFF


async def test_a_guest_that_ends_while_it_is_resumed_is_reported_as_shut_off() -> None:
    async with one_host() as pool:

        def dies(point: str) -> Exception | None:
            if point != "settle_incoming":
                return None
            ended = DomainChange.CRASHED
            pool.fabric.change("host1", VM, lambda guest: guest and after_stop(guest, ended))
            return VmBadPowerState(VM, expected=(), actual=PowerState.HALTED)

        await pool.leader.send(HOST, PAUSED)
        await pool.leader.outcome("start")
        pool.faults = dies
        await pool.leader.send(HOST, SETTLE)
        settled = await pool.leader.outcome("settle")
        assert settled.observation is not None
        assert settled.observation.state is DomainState.SHUTOFF


async def test_a_drive_is_emptied_before_the_guest_goes_where_its_cd_is_not() -> None:
    cd = DiskConfig(device="hdc", source="/isos/setup.iso", is_cdrom=True, read_only=True)
    installed = StartDomain(config=replace(domain(), disks=(OLD, cd)))
    async with agent_test_bed() as pool, pool.agent(1), pool.agent(2):
        leaves = replace(migrate(2), drives=(replace(cd, source=""),))
        await pool.leader.send(HOST, command("start", installed), command("migrate", leaves))
        assert isinstance(await pool.leader.outcome("migrate"), CommandSucceeded)
        await pool.leader.send(host_uuid(2), command("settle", CommitMigration()))
        settled = await pool.leader.outcome("settle")
        assert settled.observation is not None
        sources = [disk.source for disk in settled.observation.disks or ()]
        assert sources == [OLD.source, ""]


async def test_a_guest_that_never_arrived_does_not_count_as_arrived() -> None:
    async with one_host() as pool:
        await pool.leader.send(HOST, SETTLE)
        settled = await pool.leader.outcome("settle")
        assert isinstance(settled, CommandSucceeded)
        assert settled.observation is None
