"""The agent polls guest metrics periodically, and reports only changes."""

import anyio
from msgspec.structs import replace

from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from shared.protocol.messages import (
    CommandSucceeded,
    DestroyDomain,
    DomainChanged,
    DomainConfig,
    DomainObservation,
    EfiVariablesChanged,
    GuestChanged,
    HostAction,
    HostInventory,
    PauseDomain,
    RestartDomain,
    ShutdownDomain,
    StartDomain,
    UefiConfig,
)
from shared.protocol.storage import AttachStorage, DiskSpec, SnapshotLiveDisks, StorageConfig
from tests.support.agents import HOST, VM, agent_test_bed, bodies, command, domain, one_host
from vmpool.simulator.world.virtual_time import virtual


@virtual
async def test_guest_metrics_are_reported_once() -> None:
    async with one_host() as pool:
        speaking = replace(domain(), platform={"vmpool-has-agent": "true"})
        await pool.leader.send(HOST, command("start", StartDomain(config=speaking)))
        await anyio.sleep(200.0)
        (told,) = bodies(await pool.leader.reports(), GuestChanged)
        assert (told.vm_uuid, told.incarnation) == (VM, 1)
        assert (told.guest.is_live, told.guest.system["id"]) == (True, "simulated")
        # Standing still it is not asked, and so has not fallen silent.
        await pool.leader.send(HOST, command("pause", PauseDomain()))
        await anyio.sleep(100.0)
        await pool.leader.send(HOST, command("destroy", DestroyDomain()))
        await anyio.sleep(100.0)
        assert len(bodies(await pool.leader.reports(), GuestChanged)) == 1


@virtual
async def test_a_guest_without_an_agent_causes_no_report() -> None:
    async with one_host() as pool:
        await pool.leader.send(HOST, command("start", StartDomain(config=domain())))
        await anyio.sleep(200.0)
        assert bodies(await pool.leader.reports(), GuestChanged) == []


@virtual
async def test_a_guests_load_is_reported_with_the_inventory() -> None:
    async with one_host() as pool:
        busy = replace(domain(), platform={"vmpool-is-busy": "true"})
        await pool.leader.send(HOST, command("start", StartDomain(config=busy)))
        await anyio.sleep(200.0)
        (told,) = bodies(await pool.leader.reports(), HostInventory)[-1].guest_loads
        assert (told.vm_uuid, told.incarnation, set(told.vcpus)) == (VM, 1, {0.5})


class WithFirmware(SimulatedHypervisor):
    """A host whose guest's firmware has written this."""

    written = "1"

    async def efi_variables(self, vm_uuid: str) -> str:
        return self.written if await self.observe(vm_uuid) else ""


@virtual
async def test_firmware_variables_are_reported_once_while_the_guest_runs() -> None:
    async with agent_test_bed() as pool:
        pool.hypervisor = WithFirmware
        async with pool.agent():
            await pool.leader.send(HOST, command("start", StartDomain(config=domain())))
            await anyio.sleep(200.0)
            (told,) = bodies(await pool.leader.reports(), EfiVariablesChanged)
            assert told == EfiVariablesChanged(vm_uuid=VM, incarnation=1, variables="1")


@virtual
async def test_a_guest_that_writes_into_its_firmware_without_end_does_not_fill_the_log() -> None:
    class WithoutEnd(WithFirmware):
        times = 0

        async def efi_variables(self, vm_uuid: str) -> str:
            self.times += 1
            return str(self.times) if await super().efi_variables(vm_uuid) else ""

    async with agent_test_bed() as pool:
        pool.hypervisor = WithoutEnd
        async with pool.agent():
            await pool.leader.send(HOST, command("start", StartDomain(config=domain())))
            await anyio.sleep(3_600.0)
            assert 2 <= len(bodies(await pool.leader.reports(), EfiVariablesChanged)) <= 6


@virtual
async def test_firmware_variables_are_reported_before_the_guests_end_or_snapshot() -> None:
    """The pool may start the VM elsewhere as soon as it knows that it has ended, and copies its settings to the snapshot."""
    sr = StorageConfig(sr_uuid="sr", type="nfs", shared=True, device_config={"location": "/disks"})
    disk = DiskSpec(storage=sr, name="disk.raw", size=1, format="raw")
    snapshot = SnapshotLiveDisks(vm_uuid=VM, incarnation=1, overlays=(), specs=(disk,))
    actions: tuple[HostAction, ...] = (DestroyDomain(), ShutdownDomain(timeout_s=60.0), snapshot)
    for action in actions:
        async with agent_test_bed() as pool:
            pool.hypervisor = WithFirmware
            async with pool.agent():
                attach = AttachStorage(storage=sr, is_new=True)
                await pool.leader.send(HOST, command("attach", attach))
                await pool.leader.send(HOST, command("start", StartDomain(config=domain())))
                await pool.leader.outcome("start")
                await pool.leader.send(HOST, command("end", action))
                await pool.leader.outcome("end")
                kinds = [type(report.body) for report in await pool.leader.reports()]
                firmware = kinds.index(EfiVariablesChanged)
                assert DomainChanged not in kinds[:firmware]
                assert CommandSucceeded in kinds[firmware:]


@virtual
async def test_firmware_variables_are_reported_before_an_adoption_ends() -> None:
    """A halted domain is removed afterwards, together with its NVRAM file."""

    class Adopting(WithFirmware):
        async def start(self, config: DomainConfig, *, paused: bool) -> DomainObservation:
            return await super().start(replace(config, adopts=False), paused=paused)

    async with agent_test_bed() as pool:
        pool.hypervisor = Adopting
        async with pool.agent():
            adoption = StartDomain(config=replace(domain(), adopts=True), start_paused=True)
            await pool.leader.send(HOST, command("adopt", adoption))
            await pool.leader.outcome("adopt")
            kinds = [type(report.body) for report in await pool.leader.reports()]
            assert EfiVariablesChanged in kinds[: kinds.index(CommandSucceeded)]


@virtual
async def test_a_restarted_guest_has_what_it_wrote_last() -> None:
    async with agent_test_bed() as pool:
        pool.hypervisor = WithFirmware
        async with pool.agent():
            config = replace(domain(), uefi=UefiConfig(variables="0"))
            await pool.leader.send(HOST, command("start", StartDomain(config=config)))
            await pool.leader.outcome("start")
            again = replace(config, incarnation=2)
            restart = RestartDomain(config=again, clean=False, timeout_s=60.0)
            await pool.leader.send(HOST, command("restart", restart, incarnation=2))
            await pool.leader.outcome("restart")
            guest = pool.fabric.get("host1", VM)
            assert guest is not None
            assert guest.config.uefi == UefiConfig(variables="1")


@virtual
async def test_variables_written_while_the_agent_was_down_are_reported_before_the_guests_end() -> (
    None
):
    async with agent_test_bed() as pool:
        pool.hypervisor = WithFirmware
        async with pool.agent():
            await pool.leader.send(HOST, command("start", StartDomain(config=domain())))
            await pool.leader.outcome("start")
        pool.fabric.guest_power_off(VM)
        before = len(await pool.leader.reports())
        async with pool.agent():
            await anyio.sleep(10.0)
            told = [report.body for report in (await pool.leader.reports())[before:]]
            kinds = [type(body) for body in told]
            assert kinds.index(EfiVariablesChanged) < kinds.index(HostInventory)
