"""The contract that every hypervisor implementation must meet."""

import asyncio
import shutil

import pytest
from msgspec.structs import replace

from shared.hardware.accelerator import PROBE_TIMEOUT_S, boot_probe_guest
from shared.hardware.host_conditions import Dependency
from shared.protocol.fencing_exemptions import UnboundGuests
from shared.protocol.hotplug import ADDRESS_BITS
from shared.protocol.messages import (
    AttachNic,
    DetachNic,
    DomainChange,
    DomainState,
    HostDependencies,
    MigrateDomain,
    NicConfig,
)
from shared.xenapi.errors import (
    BootloaderFailed,
    DomainExists,
    OperationNotAllowed,
    VmBadPowerState,
)
from tests.contract.hypervisors import (
    ALL,
    EMBEDDED,
    FREEZING,
    PLUGGING,
    RESPONSIVE,
    SIMULATED,
    TEST_DRIVER,
    config,
    listening,
    running_hypervisor,
)

on_every_hypervisor = pytest.mark.parametrize("kind", ALL)

NOWHERE = MigrateDomain(destination_host="b", destination_uri="", migrate_uri="")


@on_every_hypervisor
async def test_a_started_domain_is_in_the_inventory_as_the_answer_said(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config()

        answer = await hypervisor.start(guest, paused=False)

        assert (answer.vm_uuid, answer.incarnation) == (guest.vm_uuid, 1)
        assert answer.state is DomainState.RUNNING
        assert answer.domid >= 0
        assert answer.memory_actual == guest.memory_target
        assert answer.vcpus == 1
        assert await hypervisor.observe(guest.vm_uuid) == answer
        assert answer in await hypervisor.inventory()


@on_every_hypervisor
async def test_the_probes_of_a_healthy_hypervisor_find_nothing(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        probes = hypervisor.probes(HostDependencies())

        assert Dependency.HYPERVISOR in [probe.dependency for probe in probes]
        assert len({probe.name for probe in probes}) == len(probes)
        assert not any([await probe.check() for probe in probes])


@on_every_hypervisor
async def test_a_domain_started_paused_does_not_run_until_it_is_unpaused(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config()

        paused = await hypervisor.start(guest, paused=True)
        running = await hypervisor.unpause(guest.vm_uuid, 1)

        assert paused.state is DomainState.PAUSED
        assert running.state is DomainState.RUNNING
        assert paused.domid == running.domid


@on_every_hypervisor
async def test_a_repeated_start_leaves_the_running_domain_alone(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config()
        first = await hypervisor.start(guest, paused=False)

        again = await hypervisor.start(guest, paused=False)

        assert again == first


@on_every_hypervisor
async def test_a_start_of_another_incarnation_does_not_touch_the_running_one(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config(2)
        running = await hypervisor.start(guest, paused=False)

        for incarnation in (1, 3):
            with pytest.raises(DomainExists):
                await hypervisor.start(replace(guest, incarnation=incarnation), paused=False)

        assert await hypervisor.observe(guest.vm_uuid) == running


@on_every_hypervisor
async def test_leftovers_of_an_older_incarnation_are_replaced_but_not_those_of_a_newer_one(
    kind: str,
) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config(2)
        await hypervisor.start(guest, paused=False)
        assert await hypervisor.destroy_all_fast() == (guest.vm_uuid,)
        left = await hypervisor.observe(guest.vm_uuid)

        with pytest.raises(DomainExists):
            await hypervisor.start(replace(guest, incarnation=1), paused=False)
        newer = await hypervisor.start(replace(guest, incarnation=3), paused=False)

        assert left is not None
        assert (left.incarnation, left.state, left.domid) == (2, DomainState.SHUTOFF, -1)
        assert (newer.incarnation, newer.state) == (3, DomainState.RUNNING)


@on_every_hypervisor
async def test_pause_and_unpause_may_be_repeated(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config()
        await hypervisor.start(guest, paused=False)

        paused = [await hypervisor.pause(guest.vm_uuid, 1) for _ in range(2)]
        running = [await hypervisor.unpause(guest.vm_uuid, 1) for _ in range(2)]

        assert [seen.state for seen in paused] == [DomainState.PAUSED] * 2
        assert [seen.state for seen in running] == [DomainState.RUNNING] * 2


@on_every_hypervisor
async def test_a_call_to_an_incarnation_that_is_not_here_is_refused(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config(2)
        running = await hypervisor.start(guest, paused=False)

        for call in (hypervisor.pause, hypervisor.unpause, hypervisor.request_shutdown):
            for vm_uuid in (guest.vm_uuid, config().vm_uuid):
                with pytest.raises(VmBadPowerState):
                    await call(vm_uuid, 1)

        assert await hypervisor.observe(guest.vm_uuid) == running


@on_every_hypervisor
async def test_a_destroyed_domain_is_gone_and_destroying_it_again_succeeds(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config()
        await hypervisor.start(guest, paused=False)

        for _ in range(2):
            await hypervisor.destroy(guest.vm_uuid, 1)

        assert await hypervisor.observe(guest.vm_uuid) is None
        assert await hypervisor.inventory() == ()


@on_every_hypervisor
async def test_destroy_never_touches_another_incarnation(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config(2)
        running = await hypervisor.start(guest, paused=False)

        with pytest.raises(DomainExists):
            await hypervisor.destroy(guest.vm_uuid, 1)

        assert await hypervisor.observe(guest.vm_uuid) == running


@on_every_hypervisor
async def test_the_agents_own_actions_cause_no_events(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor, listening(hypervisor) as listener:
        guest, other = config(), config()

        await hypervisor.start(guest, paused=True)
        await hypervisor.unpause(guest.vm_uuid, 1)
        await hypervisor.pause(guest.vm_uuid, 1)
        await hypervisor.destroy(guest.vm_uuid, 1)
        await hypervisor.start(other, paused=False)
        killed = await hypervisor.destroy_all_fast()
        # Fixed delay: a wrong event would arrive in this time.
        await asyncio.sleep(0.3)

        assert killed == (other.vm_uuid,)
        await hypervisor.start(replace(other, incarnation=2), paused=False)
        await hypervisor.destroy(other.vm_uuid, 2)
        assert listener.changes == []


@pytest.mark.parametrize("kind", RESPONSIVE)
async def test_a_guest_that_powers_off_is_reported_and_leaves_its_definition(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor, listening(hypervisor) as listener:
        guest = config(7)
        await hypervisor.start(guest, paused=False)

        await hypervisor.request_shutdown(guest.vm_uuid, 7)

        seen = await listener.wait_for(DomainChange.POWERED_OFF)
        assert (seen.vm_uuid, seen.incarnation, seen.domid) == (guest.vm_uuid, 7, -1)
        assert seen.ended is DomainChange.POWERED_OFF
        assert await hypervisor.inventory() == (seen,)
        assert await hypervisor.migration_status(guest.vm_uuid, 7) == "not_here"
        await hypervisor.destroy(guest.vm_uuid, 7)
        assert await hypervisor.inventory() == ()


@pytest.mark.parametrize("kind", FREEZING)
async def test_frozen_guests_continue_unchanged_or_are_killed(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor, listening(hypervisor) as listener:
        resumed, killed, unbound = [await hypervisor.start(config(), paused=False) for _ in "123"]
        bound = tuple(sorted((resumed.vm_uuid, killed.vm_uuid)))

        for _ in range(2):
            assert await hypervisor.freeze_guests(UnboundGuests(vms=(unbound.vm_uuid,))) == bound
        assert await hypervisor.frozen_guests() == bound
        assert await hypervisor.observe(resumed.vm_uuid) == resumed
        doomed = (killed.vm_uuid, unbound.vm_uuid)
        assert await hypervisor.destroy_frozen(doomed) == (killed.vm_uuid,)
        assert await hypervisor.thaw_guests() == (resumed.vm_uuid,)

        assert await hypervisor.frozen_guests() == ()
        ends = {seen.vm_uuid: seen.ended for seen in await hypervisor.inventory() if seen.domid < 0}
        assert ends == {killed.vm_uuid: DomainChange.FENCED}
        assert (await hypervisor.pause(resumed.vm_uuid, 1)).domid == resumed.domid
        assert DomainChange.CRASHED not in listener.changes


@pytest.mark.parametrize("kind", FREEZING)
async def test_a_host_has_guest_processes_only_while_a_guest_runs(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        assert not await hypervisor.has_guest_processes()
        guest = await hypervisor.start(config(), paused=True)
        assert await hypervisor.has_guest_processes()
        await hypervisor.destroy(guest.vm_uuid, 1)
        assert not await hypervisor.has_guest_processes()


@on_every_hypervisor
async def test_a_fenced_host_runs_nothing_and_still_reports_its_domains(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guests = [config(number) for number in (1, 2)]
        for guest in guests:
            await hypervisor.start(guest, paused=False)

        killed = await hypervisor.destroy_all_fast()
        again = await hypervisor.destroy_all_fast()

        assert killed == tuple(sorted(guest.vm_uuid for guest in guests))
        assert again == ()
        left = {
            seen.vm_uuid: (seen.incarnation, seen.domid, seen.ended)
            for seen in await hypervisor.inventory()
        }
        fenced = DomainChange.FENCED
        assert left == {guest.vm_uuid: (guest.incarnation, -1, fenced) for guest in guests}


@on_every_hypervisor
async def test_nothing_arrives_without_an_incoming_migration(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config(2)

        assert await hypervisor.settle_incoming(guest.vm_uuid, 2) is None
        running = await hypervisor.start(guest, paused=False)

        assert await hypervisor.settle_incoming(guest.vm_uuid, 2) == running
        assert await hypervisor.settle_incoming(guest.vm_uuid, 1) is None
        assert await hypervisor.observe(guest.vm_uuid) == running


@on_every_hypervisor
async def test_a_domain_that_is_not_migrating_is_reported_as_present_or_absent(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config(2)
        await hypervisor.start(guest, paused=False)

        assert await hypervisor.migration_status(guest.vm_uuid, 2) == "here"
        assert await hypervisor.migration_status(guest.vm_uuid, 1) == "not_here"
        assert await hypervisor.migration_status(config().vm_uuid, 1) == "not_here"
        await hypervisor.cancel_migration(guest.vm_uuid)


@on_every_hypervisor
async def test_a_domain_has_the_network_interfaces_of_its_config(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        macs = ("02:00:00:00:00:0a", "02:00:00:00:00:0b")
        nics = tuple(
            NicConfig(device=str(number), mac=mac, bridge="") for number, mac in enumerate(macs)
        )

        started = await hypervisor.start(config(nics=nics), paused=False)

        assert started.nics == macs


NIC = NicConfig(device="1", mac="02:00:00:00:00:0c", bridge="")
DETACH = DetachNic(mac=NIC.mac, timeout_s=20.0)


@pytest.mark.parametrize("kind", PLUGGING)
async def test_an_interface_is_attached_to_a_running_domain_once(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config()
        await hypervisor.start(guest, paused=False)

        attached = [await hypervisor.change(guest.vm_uuid, 1, AttachNic(nic=NIC)) for _ in range(2)]

        assert [seen.nics for seen in attached] == [(NIC.mac,)] * 2
        seen = await hypervisor.observe(guest.vm_uuid)
        assert seen is not None
        assert seen.nics == (NIC.mac,)


@pytest.mark.parametrize("kind", PLUGGING)
async def test_detaching_an_interface_may_be_repeated(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config(nics=(NIC,))
        await hypervisor.start(guest, paused=False)

        # A guest without an operating system never does, a simulated one at once.
        for _ in range(2):
            await hypervisor.change(guest.vm_uuid, 1, DETACH)

        is_simulated = kind in SIMULATED
        seen = await hypervisor.observe(guest.vm_uuid)
        assert seen is not None
        assert (NIC.mac not in seen.nics) or not is_simulated


@on_every_hypervisor
async def test_devices_of_an_incarnation_that_is_not_here_are_left_alone(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config(2, nics=(NIC,))
        await hypervisor.start(guest, paused=False)

        with pytest.raises(VmBadPowerState):
            await hypervisor.change(guest.vm_uuid, 1, DETACH)

        seen = await hypervisor.observe(guest.vm_uuid)
        assert seen is not None
        assert seen.nics == (NIC.mac,)


@on_every_hypervisor
async def test_the_host_describes_itself(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        host = await hypervisor.describe()

        assert host.hostname
        assert host.cpu_count > 0
        assert 0 < host.memory_free <= host.memory_total
        kind_of_cpu = {"vendor", "modelname", "family", "model", "stepping", "features"}
        always = {"arch", "cpu_count", "socket_count", "speed", *kind_of_cpu}
        assert host.cpu_info.keys() - {ADDRESS_BITS} == always
        assert "pause" in host.capabilities


@on_every_hypervisor
async def test_a_reopened_hypervisor_knows_what_it_runs(kind: str) -> None:
    if kind == TEST_DRIVER:
        pytest.skip("the test driver forgets all when its last connection closes")
    async with running_hypervisor(kind) as hypervisor:
        guest = config(5)
        running = await hypervisor.start(guest, paused=False)

        await hypervisor.close()
        await hypervisor.open()

        assert await hypervisor.inventory() == (running,)


@pytest.mark.libvirt
@pytest.mark.parametrize("kind", [TEST_DRIVER, EMBEDDED])
async def test_a_hypervisor_that_cannot_migrate_reports_that(kind: str) -> None:
    async with running_hypervisor(kind) as hypervisor:
        guest = config()
        running = await hypervisor.start(guest, paused=False)

        with pytest.raises(OperationNotAllowed, match="does not support migration"):
            await hypervisor.migrate(guest.vm_uuid, 1, NOWHERE)

        assert await hypervisor.observe(guest.vm_uuid) == running


@pytest.mark.libvirt
async def test_a_missing_kernel_is_a_boot_loader_failure_and_leaves_nothing() -> None:
    async with running_hypervisor(EMBEDDED) as hypervisor:
        guest = config(kernel="/nowhere/vmlinuz")

        with pytest.raises(BootloaderFailed, match="/nowhere/vmlinuz"):
            await hypervisor.start(guest, paused=False)

        assert await hypervisor.inventory() == ()


@pytest.mark.libvirt
async def test_foreign_domains_are_listed_and_never_touched() -> None:
    # libvirt's test driver begins with a domain of its own, named test.
    async with running_hypervisor(TEST_DRIVER) as hypervisor:
        assert await hypervisor.unknown_domains() == ("test",)
        assert await hypervisor.destroy_all_fast() == ()
        assert await hypervisor.unknown_domains() == ("test",)


@pytest.mark.libvirt
def test_an_accelerator_counts_only_where_a_guest_ran_under_it() -> None:
    if shutil.which("qemu-system-x86_64") is None:
        pytest.skip("there is no qemu-system-x86_64")

    assert boot_probe_guest("tcg", PROBE_TIMEOUT_S).has_booted
    assert boot_probe_guest("no-such-accelerator", PROBE_TIMEOUT_S).has_failed
