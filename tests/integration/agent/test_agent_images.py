"""The agent on a simulated host writes suspend images to SRs atomically."""

from typing import Final

from msgspec.structs import replace

from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.simulated.storage import SimulatedStorage
from shared.protocol.messages import (
    CommandFailed,
    CommandSucceeded,
    CommitResume,
    DomainState,
    DumpDomain,
    ForgetDomain,
    ResumeDomain,
    StartDomain,
    SuspendDomain,
    image_name,
)
from shared.protocol.storage import AttachStorage, DeleteDisk, StorageConfig
from shared.xenapi.enums import OnCrashBehaviour
from shared.xenapi.errors import InternalError
from tests.support.agents import (
    HOST,
    START,
    VM,
    AgentTestBed,
    agent_test_bed,
    command,
    domain,
    host_uuid,
    one_host,
)
from vmpool.simulator.world.virtual_time import virtual

SR: Final = StorageConfig(
    sr_uuid="b7d2a4de-0000-4000-8000-000000000001",
    type="nfs",
    shared=True,
    device_config={"location": "/srv/disks"},
)
IMAGE: Final = "b7d2a4de-0000-4000-8000-000000000002.raw"
SUSPEND: Final = SuspendDomain(image=IMAGE, storage=SR, required_bytes=1)


async def names(pool: AgentTestBed) -> list[str]:
    found = await SimulatedStorage(pool.storage, "looker").scan(SR)
    return [disk.location for disk in found.disks]


async def begun(pool: AgentTestBed) -> None:
    """A guest runs, and there is an SR."""
    await pool.leader.send(HOST, START, command("sr", AttachStorage(storage=SR, is_new=True)))
    assert isinstance(await pool.leader.outcome("start"), CommandSucceeded)
    assert isinstance(await pool.leader.outcome("sr"), CommandSucceeded)


@virtual
async def test_a_guest_is_suspended_into_an_sr_and_resumed_from_it_elsewhere() -> None:
    async with agent_test_bed() as pool, pool.agent(1), pool.agent(2):
        await begun(pool)
        await pool.leader.send(HOST, command("suspend", SUSPEND))
        saved = await pool.leader.outcome("suspend")
        assert isinstance(saved, CommandSucceeded)
        assert saved.observation is None
        assert saved.storage is not None
        assert [disk.location for disk in saved.storage.disks] == [IMAGE] == await names(pool)
        resume = command("resume", ResumeDomain(image=IMAGE, storage=SR), incarnation=2)
        settle = command("settle", CommitResume(image="", start_paused=False), incarnation=2)
        await pool.leader.send(host_uuid(2), resume, settle)
        shown = await pool.leader.outcome("settle")
        assert isinstance(shown, CommandSucceeded)
        assert shown.observation is not None
        assert shown.observation.state is DomainState.RUNNING
        assert await names(pool) == [IMAGE]


@virtual
async def test_a_suspend_that_fails_leaves_nothing_in_the_sr() -> None:
    async with one_host() as pool:
        await begun(pool)
        faults = {"suspend": InternalError("no")}
        pool.faults = lambda point: faults.pop(point, None)
        await pool.leader.send(HOST, command("suspend", SUSPEND))
        outcome = await pool.leader.outcome("suspend")
        assert isinstance(outcome, CommandFailed)
        assert outcome.observation is not None
        assert await names(pool) == []
        assert pool.running() == [VM]


@virtual
async def test_a_memory_that_does_not_fit_is_not_written() -> None:
    async with one_host() as pool:
        await begun(pool)
        wish = SuspendDomain(image=IMAGE, storage=SR, required_bytes=1 << 60)
        await pool.leader.send(HOST, command("suspend", wish))
        outcome = await pool.leader.outcome("suspend")
        assert isinstance(outcome, CommandFailed)
        assert outcome.code == "SR_SUSPEND_SPACE_INSUFFICIENT"
        sr, needed, available = outcome.parameters
        assert (sr, int(needed)) == (SR.sr_uuid, wish.required_bytes)
        assert 0 < int(available) < wish.required_bytes
        assert pool.running() == [VM]


@virtual
async def test_a_suspend_whose_agent_died_before_its_answer_is_done_when_it_is_asked_again() -> (
    None
):
    async with agent_test_bed() as pool:
        async with pool.agent():
            await begun(pool)
            faults = {"suspend.answer": HypervisorUnavailable("cut")}
            pool.faults = lambda point: faults.pop(point, None)
            await pool.leader.send(HOST, command("suspend", SUSPEND))
            while faults:
                await pool.leader.reports()
        async with pool.agent():
            await pool.leader.send(HOST, command("suspend", SUSPEND))
            assert isinstance(await pool.leader.outcome("suspend"), CommandSucceeded)
            assert await names(pool) == [IMAGE]


@virtual
async def test_a_missing_image_or_sr_is_reported() -> None:
    async with one_host() as pool:
        await begun(pool)
        await pool.leader.send(HOST, command("suspend", SUSPEND))
        await pool.leader.outcome("suspend")
        await pool.leader.send(HOST, command("delete", DeleteDisk(storage=SR, location=IMAGE)))
        await pool.leader.outcome("delete")
        resume = ResumeDomain(image=IMAGE, storage=SR)
        await pool.leader.send(HOST, command("gone", resume, incarnation=2))
        outcome = await pool.leader.outcome("gone")
        assert isinstance(outcome, CommandFailed)
        assert (outcome.code, outcome.parameters) == ("VM_HAS_NO_SUSPEND_VDI", ("VM", VM))


@virtual
async def test_an_incarnations_files_in_the_hosts_directory_are_removed_with_it() -> None:
    async with one_host() as pool:
        await begun(pool)
        image = image_name(VM, 1)
        await pool.leader.send(HOST, command("suspend", SuspendDomain(image=image)))
        assert isinstance(await pool.leader.outcome("suspend"), CommandSucceeded)
        assert pool.fabric.store.read_image(image) is not None
        await pool.leader.send(HOST, command("forget", ForgetDomain()))
        assert isinstance(await pool.leader.outcome("forget"), CommandSucceeded)
        assert pool.fabric.store.read_image(image) is None


@virtual
async def test_a_crashed_guests_memory_is_dumped_into_an_sr_and_its_domain_stays() -> None:
    async with one_host() as pool:
        action = OnCrashBehaviour.COREDUMP_AND_DESTROY
        crashing = replace(domain(), actions_after_crash=action)
        sr = command("sr", AttachStorage(storage=SR, is_new=True))
        await pool.leader.send(HOST, command("start", StartDomain(config=crashing)), sr)
        await pool.leader.outcome("start")
        await pool.leader.outcome("sr")
        pool.fabric.guest_crash(VM)
        dump = command("dump", DumpDomain(image=IMAGE, storage=SR, required_bytes=1))
        await pool.leader.send(HOST, dump)
        outcome = await pool.leader.outcome("dump")
        assert isinstance(outcome, CommandSucceeded)
        assert outcome.observation is not None
        assert (outcome.observation.state, outcome.observation.domid >= 0) == (
            DomainState.CRASHED,
            True,
        )
        assert outcome.storage is not None
        assert [disk.location for disk in outcome.storage.disks] == [IMAGE] == await names(pool)


@virtual
async def test_a_dump_that_does_not_fit_is_reported() -> None:
    async with one_host() as pool:
        await begun(pool)
        dump = command("dump", DumpDomain(image=IMAGE, storage=SR, required_bytes=1 << 60))
        await pool.leader.send(HOST, dump)
        outcome = await pool.leader.outcome("dump")
        assert isinstance(outcome, CommandFailed)
        assert outcome.code == "SR_FULL"
        assert await names(pool) == []
