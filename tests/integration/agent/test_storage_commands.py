"""Storage commands on a host that loses its lease, or that the pool declares dead."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from host_agent.shell.simulated.storage import SimulatedStorage
from shared.protocol.messages import CancelCommand, CommandFailed, CommandSucceeded, HostCommand
from shared.protocol.storage import (
    CopyVtpm,
    CreateDisks,
    DiskSpec,
    ImportDisk,
    ScanStorage,
    StorageAction,
    StorageConfig,
)
from shared.xenapi.errors import InternalError, SrFull
from tests.support import agents
from tests.support.commands import host_on, pending_for, runner_on
from vmpool.simulator.world.virtual_time import virtual

SR = StorageConfig(sr_uuid="sr", type="nfs", shared=True, device_config={"location": "/disks"})
SAN = StorageConfig(sr_uuid="san", type="lvmohba", shared=True, device_config={"SCSIid": "1"})
COPY_S = 1.0


@virtual
async def test_an_sr_is_not_scanned_while_a_host_declared_dead_still_creates_a_disk() -> None:
    """The disk would come after the look, and the log would never hear of it."""
    storage = SimulatedStorage({}, "a", copy_s=COPY_S)
    await storage.attach(SR, is_new=True)
    source = DiskSpec(storage=SR, name="source.raw", size=1, format="raw")
    copy = DiskSpec(
        storage=SR, name="copy.raw", size=1, format="raw", source=source.name, source_storage=SR
    )
    runner = runner_on(SimulatedHypervisor(SimulatedFabric(), "a"), storage)

    async def run(action: StorageAction, *, host_epoch: int) -> CommandSucceeded | CommandFailed:
        command = HostCommand(
            command_id="c",
            task="t",
            term=1,
            vm_uuid="",
            incarnation=0,
            host_epoch=host_epoch,
            action=action,
        )
        return await runner.run(PendingCommand(command=command, arrived_at=0.0))

    await run(CreateDisks(specs=(source,)), host_epoch=0)
    async with asyncio.TaskGroup() as group:
        copying = group.create_task(run(CreateDisks(specs=(copy,)), host_epoch=0))
        await asyncio.sleep(COPY_S / 2)
        early = await run(ScanStorage(storage=SR), host_epoch=1)
        asked_then = await run(ScanStorage(storage=SR), host_epoch=0)
    late = await run(ScanStorage(storage=SR), host_epoch=1)

    assert isinstance(early, CommandFailed)
    assert (early.code, early.parameters[:2]) == ("OTHER_OPERATION_IN_PROGRESS", ("SR", "sr"))
    assert isinstance(copying.result(), CommandSucceeded)
    assert isinstance(asked_then, CommandSucceeded)
    assert isinstance(late, CommandSucceeded)
    assert late.storage is not None
    assert [disk.location for disk in late.storage.disks] == ["copy.raw", "source.raw"]


@virtual
async def test_a_disk_is_made_though_a_new_leader_sends_the_command_again_meanwhile() -> None:
    storage = SimulatedStorage({}, "a", copy_s=COPY_S)
    await storage.attach(SR, is_new=True)
    source = DiskSpec(storage=SR, name="source.raw", size=1, format="raw")
    copy = replace(source, name="copy.raw", source=source.name, source_storage=SR)
    runner = runner_on(SimulatedHypervisor(SimulatedFabric(), "a"), storage)

    await runner.run(pending_for(CreateDisks(specs=(source,))))
    pending = pending_for(CreateDisks(specs=(copy,)))
    async with asyncio.TaskGroup() as group:
        copying = group.create_task(runner.run(pending))
        await asyncio.sleep(COPY_S / 2)
        pending.command = replace(pending.command, term=2)
    assert isinstance(copying.result(), CommandSucceeded)


@pytest.mark.parametrize(("source_sr", "target_sr"), [(SAN, SR), (SR, SAN)])
@virtual
async def test_a_copy_from_or_to_a_san_is_rolled_back_when_the_lease_is_lost(
    source_sr: StorageConfig, target_sr: StorageConfig
) -> None:
    storage, losses = SimulatedStorage({}, "a", copy_s=COPY_S), 0
    for sr in (SR, SAN):
        await storage.attach(sr, is_new=True)
    source = DiskSpec(storage=source_sr, name="source.raw", size=1, format="raw")
    copy = replace(
        source, storage=target_sr, name="copy.raw", source=source.name, source_storage=source_sr
    )
    hypervisor = SimulatedHypervisor(SimulatedFabric(), "a")
    runner = runner_on(hypervisor, storage, lease_losses=lambda: losses)
    await runner.run(pending_for(CreateDisks(specs=(source,))))

    copying = asyncio.create_task(runner.run(pending_for(CreateDisks(specs=(copy,)))))
    await asyncio.sleep(COPY_S / 2)
    losses += 1

    outcome = await copying
    assert isinstance(outcome, CommandFailed)
    assert (outcome.code, await storage.has_all((copy,))) == ("HOST_NOT_LIVE", False)


def test_a_grant_that_disproves_a_loss_of_the_lease_is_not_a_loss() -> None:
    """A suspend that a new agent resumes before its first grant would delete its memory image."""
    host = host_on(SimulatedHypervisor(SimulatedFabric(), "a"), SimulatedStorage({}, "a"))
    pending = pending_for(ScanStorage(storage=SR))
    pending.lease_losses = host.lease_losses() + 1
    assert not host.has_lost_lease(pending)


@virtual
async def test_new_disks_are_deleted_if_the_tpm_state_cannot_be_copied() -> None:
    storage = SimulatedStorage({}, "a")
    await storage.attach(SR, is_new=True)
    disk = DiskSpec(storage=SR, name="disk.raw", size=1, format="raw")
    hypervisor = SimulatedHypervisor(
        SimulatedFabric(),
        "a",
        faults=lambda point: SrFull("4", "0") if point == "copy_vtpm" else None,
    )
    action = CreateDisks(specs=(disk,), vtpm=CopyVtpm(source="vm", target="snapshot"))

    outcome = await runner_on(hypervisor, storage).run(pending_for(action))

    assert isinstance(outcome, CommandFailed)
    assert (outcome.code, await storage.has_all((disk,))) == ("SR_FULL", False)


@pytest.mark.parametrize(
    ("outage_s", "code", "is_left"),
    [(5.0, "TASK_CANCELLED", False), (60.0, "HOST_NOT_LIVE", True)],
)
@virtual
async def test_a_cancelled_disk_of_an_earlier_agent_is_deleted_or_left_to_a_scan(
    monkeypatch: pytest.MonkeyPatch, outage_s: float, code: str, is_left: bool
) -> None:
    """The pool scans an SR after HOST_NOT_LIVE, but not after TASK_CANCELLED."""
    create_disks = SimulatedStorage.create_disks

    async def create_and_hang(*arguments: Any) -> None:
        await create_disks(*arguments)
        await asyncio.Event().wait()

    disk = DiskSpec(storage=SAN, name="disk.raw", size=1, format="raw")
    create = agents.command("create", CreateDisks(specs=(disk,)), vm_uuid="")
    cancel = agents.command("cancel", CancelCommand(cancelled_command_id="create"), vm_uuid="")
    async with agents.agent_test_bed() as pool:
        storage = SimulatedStorage(pool.storage, "host1")
        await storage.attach(SAN, is_new=True)
        with monkeypatch.context() as patch:
            patch.setattr(SimulatedStorage, "create_disks", create_and_hang)
            async with pool.agent():
                await pool.leader.send(agents.HOST, create)
                await asyncio.sleep(3.0)
        assert await storage.has_all((disk,))

        pool.leader.is_silent = True
        await asyncio.sleep(agents.LEASE_S)
        async with pool.agent():
            await pool.leader.send(agents.HOST, create, cancel)
            await asyncio.sleep(outage_s)
            pool.leader.is_silent = False
            outcome = await pool.leader.outcome("create")

        assert isinstance(outcome, CommandFailed)
        assert (outcome.code, await storage.has_all((disk,))) == (code, is_left)


@virtual
async def test_an_import_does_not_begin_without_a_lease() -> None:
    """It could not tell a later loss of the lease from the lack of one at its start."""
    action = ImportDisk(storage=SR, location="disk.raw", format="raw", size=1)
    async with agents.agent_test_bed() as pool:
        pool.leader.is_silent = True
        async with pool.agent():
            await pool.leader.send(agents.HOST, agents.command("import", action, vm_uuid=""))
            outcome = await pool.leader.outcome("import")
    assert isinstance(outcome, CommandFailed)
    assert (outcome.code, outcome.was_started) == ("HOST_NOT_LIVE", False)


@virtual
async def test_an_import_with_an_internal_error_counts_as_begun() -> None:
    """The pool would otherwise unblock a partly written disk."""
    action = ImportDisk(storage=SR, location="disk.raw", format="raw", size=1)
    runner = runner_on(SimulatedHypervisor(SimulatedFabric(), "a"), SimulatedStorage({}, "a"))
    outcome = await runner.refuse(pending_for(action), InternalError("a bug"))
    assert isinstance(outcome, CommandFailed)
    assert outcome.was_started
