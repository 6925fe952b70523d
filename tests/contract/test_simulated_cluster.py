"""A simulated cluster runs each guest exactly once, despite failures and crashes."""

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest

from host_agent.shell.ports.hypervisor import HypervisorUnavailable, MigrationStatus
from host_agent.shell.simulated.fabric import SimulatedFabric, after_disk_error
from host_agent.shell.simulated.fabric_store import DirectoryStore
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from shared.protocol.messages import DomainChange, DomainConfig, DomainState, MigrateDomain
from shared.xenapi.enums import OnCrashBehaviour, OnNormalExit
from shared.xenapi.errors import InternalError, VmBadPowerState, VmMigrateFailed
from tests.contract.hypervisors import SIMULATED, Cluster, config, listening, running_cluster
from vmpool.simulator.world.virtual_time import virtual


def in_every_fabric(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run a test with each fabric, in virtual time: a machine that stands still must not end a migration early."""
    each: Callable[..., None] = pytest.mark.parametrize("kind", SIMULATED)(virtual(test))
    return each


TO_B = MigrateDomain(destination_host="b", destination_uri="simulated://b", migrate_uri="127.0.0.1")

# The guest has arrived, and has not been unpaused yet.
HANDED_OVER = [("b", "paused")]


async def migrate(cluster: Cluster, guest: DomainConfig) -> None:
    await cluster.a.migrate(guest.vm_uuid, guest.incarnation, TO_B)


async def begin_migration(cluster: Cluster, guest: DomainConfig) -> asyncio.Task[None]:
    moving = asyncio.create_task(migrate(cluster, guest))
    async with asyncio.timeout(60):
        while True:
            status = await cluster.a.migration_status(guest.vm_uuid, guest.incarnation)
            if status is MigrationStatus.UNDER_WAY:
                return moving


@in_every_fabric
async def test_a_migrated_guest_is_only_at_the_destination_and_runs_when_it_is_resumed(
    kind: str,
) -> None:
    async with (
        running_cluster(kind) as cluster,
        listening(cluster.a) as at_a,
        listening(cluster.b) as at_b,
    ):
        guest = config(3)
        before = await cluster.a.start(guest, paused=False)

        await cluster.a.migrate(guest.vm_uuid, 3, TO_B)

        assert cluster.whereabouts == HANDED_OVER
        assert await cluster.a.migration_statistics(guest.vm_uuid) is None
        assert await cluster.a.observe(guest.vm_uuid) is None
        arrived = await at_b.wait_for(DomainChange.MIGRATED_IN)
        assert arrived == await cluster.b.observe(guest.vm_uuid)
        assert arrived.domid != before.domid
        assert (await at_a.wait_for(DomainChange.MIGRATED_OUT)).domid == -1
        for _ in range(2):
            settled = await cluster.b.settle_incoming(guest.vm_uuid, 3)
            assert settled == await cluster.b.observe(guest.vm_uuid)
            assert cluster.whereabouts == [("b", "running")]


@in_every_fabric
async def test_an_incoming_copy_is_not_a_domain_yet(kind: str) -> None:
    async with running_cluster(kind, migrate_s=0.4) as cluster:
        guest = config()
        await cluster.a.start(guest, paused=False)

        moving = await begin_migration(cluster, guest)

        assert cluster.whereabouts == [("a", "running")]
        assert await cluster.b.inventory() == ()
        assert await cluster.b.observe(guest.vm_uuid) is None
        assert await cluster.b.migration_status(guest.vm_uuid, 1) == "not_here"
        with pytest.raises(VmBadPowerState):
            await cluster.b.unpause(guest.vm_uuid, 1)
        await moving


@in_every_fabric
@pytest.mark.parametrize("point", ["migrate", "migrate.copy"])
async def test_a_migration_that_fails_leaves_the_guest_running_at_the_source(
    kind: str, point: str
) -> None:
    async with running_cluster(kind) as cluster:
        guest = config()
        await cluster.a.start(guest, paused=False)
        cluster.faults[point] = InternalError("wanted")

        with pytest.raises(InternalError):
            await migrate(cluster, guest)

        assert cluster.whereabouts == [("a", "running")]
        assert await cluster.a.migration_status(guest.vm_uuid, 1) == "here"
        cluster.faults.clear()
        await migrate(cluster, guest)
        assert cluster.whereabouts == HANDED_OVER


@in_every_fabric
async def test_a_migration_whose_answer_is_lost_has_happened(kind: str) -> None:
    async with running_cluster(kind) as cluster:
        guest = config()
        await cluster.a.start(guest, paused=False)
        cluster.faults["migrate.answer"] = HypervisorUnavailable("wanted")

        with pytest.raises(HypervisorUnavailable):
            await migrate(cluster, guest)

        assert cluster.whereabouts == HANDED_OVER
        assert await cluster.a.migration_status(guest.vm_uuid, 1) == "not_here"
        assert await cluster.b.settle_incoming(guest.vm_uuid, 1) is not None


@in_every_fabric
async def test_a_hand_over_whose_response_is_lost_leaves_a_paused_copy_beside_the_guest(
    kind: str,
) -> None:
    async with running_cluster(kind) as cluster:
        guest = config()
        await cluster.a.start(guest, paused=False)
        cluster.faults["migrate.hand_over.arrived"] = InternalError("wanted")

        with pytest.raises(VmMigrateFailed):
            await migrate(cluster, guest)

        assert await cluster.a.migration_status(guest.vm_uuid, 1) == "here"
        assert cluster.whereabouts == [("a", "running"), ("b", "paused")]
        await cluster.b.destroy(guest.vm_uuid, 1)
        assert cluster.whereabouts == [("a", "running")]


@in_every_fabric
async def test_a_hand_over_that_was_cut_before_the_arrival_goes_back_to_the_source(
    kind: str,
) -> None:
    async with running_cluster(kind) as cluster:
        guest = config()
        await cluster.a.start(guest, paused=False)
        cluster.faults["migrate.hand_over.lost"] = InternalError("wanted")

        with pytest.raises(VmMigrateFailed):
            await migrate(cluster, guest)

        assert await cluster.a.migration_status(guest.vm_uuid, 1) == "undecided"
        assert await cluster.b.settle_incoming(guest.vm_uuid, 1) is None
        await cluster.a.unpause(guest.vm_uuid, 1)
        assert cluster.whereabouts == [("a", "running")]
        assert await cluster.a.migration_status(guest.vm_uuid, 1) == "here"


@in_every_fabric
async def test_a_cancelled_migration_leaves_the_guest_at_the_source(kind: str) -> None:
    async with running_cluster(kind, migrate_s=10.0) as cluster:
        guest = config()
        await cluster.a.start(guest, paused=False)
        moving = await begin_migration(cluster, guest)

        await cluster.a.cancel_migration(guest.vm_uuid)

        with pytest.raises(VmMigrateFailed):
            await moving
        assert cluster.whereabouts == [("a", "running")]
        assert await cluster.b.settle_incoming(guest.vm_uuid, 1) is None


@in_every_fabric
async def test_a_destination_that_settled_early_never_gets_the_guest(kind: str) -> None:
    async with running_cluster(kind) as cluster:
        guest = config()
        await cluster.a.start(guest, paused=False)
        moving = await begin_migration(cluster, guest)

        assert await cluster.b.settle_incoming(guest.vm_uuid, 1) is None

        with pytest.raises(VmMigrateFailed):
            await moving
        assert cluster.whereabouts == [("a", "running")]


@in_every_fabric
async def test_a_migration_continues_without_the_agent_that_started_it(kind: str) -> None:
    async with running_cluster(kind) as cluster, listening(cluster.b) as at_b:
        guest = config()
        await cluster.a.start(guest, paused=False)
        moving = await begin_migration(cluster, guest)

        moving.cancel()
        await cluster.a.close()

        await at_b.wait_for(DomainChange.MIGRATED_IN)
        assert cluster.whereabouts == HANDED_OVER
        again = cluster.reopen("a")
        await again.open()
        assert await again.migration_status(guest.vm_uuid, 1) == "not_here"


@in_every_fabric
async def test_an_arrival_is_reported_by_a_destination_whose_agent_restarted_meanwhile(
    kind: str,
) -> None:
    async with running_cluster(kind, migrate_s=0.3) as cluster:
        guest = config()
        await cluster.a.start(guest, paused=False)
        moving = await begin_migration(cluster, guest)

        moving.cancel()
        await cluster.a.close()
        await cluster.b.close()
        again = cluster.reopen("b")
        await again.open()

        async with listening(again) as at_b:
            await at_b.wait_for(DomainChange.MIGRATED_IN)


@in_every_fabric
async def test_a_source_that_dies_takes_its_guest_along_and_no_copy_ever_runs(kind: str) -> None:
    async with running_cluster(kind) as cluster:
        guest = config()
        await cluster.a.start(guest, paused=False)
        moving = await begin_migration(cluster, guest)

        cluster.fabric.kill_host("a")

        with pytest.raises(VmMigrateFailed):
            await moving
        assert cluster.whereabouts == []
        assert await cluster.b.settle_incoming(guest.vm_uuid, 1) is None


@in_every_fabric
async def test_a_destination_that_dies_leaves_the_guest_at_the_source(kind: str) -> None:
    async with running_cluster(kind) as cluster:
        guest = config()
        await cluster.a.start(guest, paused=False)
        moving = await begin_migration(cluster, guest)

        cluster.fabric.kill_host("b")

        with pytest.raises(VmMigrateFailed):
            await moving
        assert cluster.whereabouts == [("a", "running")]
        with pytest.raises(VmMigrateFailed):
            await migrate(cluster, guest)


@in_every_fabric
async def test_a_guest_that_powers_off_while_it_moves_runs_nowhere(kind: str) -> None:
    async with running_cluster(kind, migrate_s=0.3) as cluster, listening(cluster.a) as at_a:
        guest = config()
        await cluster.a.start(guest, paused=False)
        moving = await begin_migration(cluster, guest)

        cluster.fabric.guest_power_off(guest.vm_uuid)

        with pytest.raises(VmMigrateFailed):
            await moving
        assert cluster.whereabouts == []
        await at_a.wait_for(DomainChange.POWERED_OFF)
        assert await cluster.b.settle_incoming(guest.vm_uuid, 1) is None


@in_every_fabric
async def test_guests_keep_running_while_their_agent_is_down(kind: str) -> None:
    async with running_cluster(kind) as cluster:
        guest, other = config(), config()
        for each in (guest, other):
            await cluster.a.start(each, paused=False)

        await cluster.a.close()
        cluster.fabric.guest_power_off(other.vm_uuid)
        again = cluster.reopen("a")
        await again.open()

        states = {seen.vm_uuid: seen.state for seen in await again.inventory()}
        assert states == {guest.vm_uuid: "running", other.vm_uuid: "shutoff"}


@in_every_fabric
async def test_a_dead_host_runs_nothing_and_answers_nothing_until_it_has_power(kind: str) -> None:
    async with running_cluster(kind) as cluster:
        guest = config()
        await cluster.a.start(guest, paused=False)

        cluster.fabric.kill_host("a")

        assert cluster.whereabouts == []
        with pytest.raises(HypervisorUnavailable):
            await cluster.a.inventory()
        assert await cluster.a.destroy_all_fast() == ()
        cluster.fabric.revive_host("a")
        (left,) = await cluster.a.inventory()
        assert (left.state, left.domid) == (DomainState.SHUTOFF, -1)


@in_every_fabric
async def test_a_reboot_is_reported_and_keeps_the_domain_unless_the_vm_says_otherwise(
    kind: str,
) -> None:
    async with running_cluster(kind) as cluster, listening(cluster.a) as at_a:
        stays, ends = config(), config(actions_after_reboot=OnNormalExit.DESTROY)
        before = await cluster.a.start(stays, paused=False)
        await cluster.a.start(ends, paused=False)

        cluster.fabric.guest_reboot(stays.vm_uuid)
        assert await at_a.wait_for(DomainChange.REBOOTED) == before

        at_a.told.clear()
        cluster.fabric.guest_reboot(ends.vm_uuid)
        ended = await at_a.wait_for(DomainChange.REBOOTED)
        assert (ended.vm_uuid, ended.state) == (ends.vm_uuid, DomainState.SHUTOFF)


@in_every_fabric
@pytest.mark.parametrize(
    ("action", "is_kept"),
    [
        (OnCrashBehaviour.DESTROY, False),
        (OnCrashBehaviour.PRESERVE, True),
        (OnCrashBehaviour.COREDUMP_AND_RESTART, True),
    ],
)
async def test_a_crash_is_reported_and_only_a_preserved_domain_stays(
    kind: str, action: OnCrashBehaviour, is_kept: bool
) -> None:
    async with running_cluster(kind) as cluster, listening(cluster.a) as at_a:
        guest = config(actions_after_crash=action)
        await cluster.a.start(guest, paused=False)

        cluster.fabric.guest_crash(guest.vm_uuid)

        seen = await at_a.wait_for(DomainChange.CRASHED)
        assert seen.state is DomainState.CRASHED
        assert (seen.domid >= 0) is is_kept
        assert cluster.whereabouts == []


@in_every_fabric
async def test_a_guest_that_the_watchdog_has_killed_is_reported_as_fenced(kind: str) -> None:
    async with running_cluster(kind) as cluster, listening(cluster.a) as at_a:
        guest = config()
        await cluster.a.start(guest, paused=False)

        cluster.fabric.change("a", guest.vm_uuid, lambda _: None)

        seen = await at_a.wait_for(DomainChange.FENCED)
        assert (seen.vm_uuid, seen.domid, seen.ended) == (guest.vm_uuid, -1, DomainChange.FENCED)


@in_every_fabric
async def test_a_guest_may_ignore_a_shutdown_request(kind: str) -> None:
    async with running_cluster(kind) as cluster:
        deaf = config(platform={"vmpool-ignores-shutdown": "true"})
        await cluster.a.start(deaf, paused=False)

        await cluster.a.request_shutdown(deaf.vm_uuid, 1)
        # Fixed delay: another guest would power off in this time.
        await asyncio.sleep(0.2)

        assert cluster.whereabouts == [("a", "running")]


@in_every_fabric
async def test_a_call_whose_response_is_lost_takes_effect_and_may_be_repeated(
    kind: str,
) -> None:
    async with running_cluster(kind) as cluster:
        guest = config()
        cluster.faults["start.answer"] = HypervisorUnavailable("wanted")

        with pytest.raises(HypervisorUnavailable):
            await cluster.a.start(guest, paused=False)
        cluster.faults.clear()

        assert (await cluster.a.start(guest, paused=False)).state is DomainState.RUNNING
        assert cluster.whereabouts == [("a", "running")]


async def test_a_move_that_was_cut_by_a_crash_has_arrived(tmp_path: Path) -> None:
    # Given a process that died right after the rename that hands the guest over.
    fabric = SimulatedFabric(DirectoryStore(tmp_path))
    a, b = (SimulatedHypervisor(fabric, name) for name in "ab")
    guest = config()
    await a.start(guest, paused=False)
    assert fabric.begin_migration("a", guest.vm_uuid, "b", ends_at=fabric.now() + 3_600)
    fabric.store.move("a", "b", guest.vm_uuid)

    # Then the guest is at its destination, as if that process had gone on.
    (running,) = fabric.running_guests()
    assert (running.host, running.state) == ("b", DomainState.PAUSED)
    assert await b.migration_status(guest.vm_uuid, 1) == "here"
    assert await a.migration_status(guest.vm_uuid, 1) == "not_here"


@in_every_fabric
async def test_committing_a_migration_clears_the_disk_error_of_the_resumed_guest(kind: str) -> None:
    # A storage migration within one host commits a guest that a disk error may have paused.
    async with running_cluster(kind) as cluster:
        guest = config(1)
        await cluster.a.start(guest, paused=False)
        cluster.fabric.change("a", guest.vm_uuid, lambda x: x and after_disk_error(x, "vda"))
        assert await cluster.a.stalled_guests()

        await cluster.a.settle_incoming(guest.vm_uuid, 1)

        assert cluster.whereabouts == [("a", "running")]
        paused_by_user = await cluster.a.pause(guest.vm_uuid, 1)
        assert paused_by_user.disk_error == ""
        assert not await cluster.a.stalled_guests()
