"""A guest does not run with a disk in Ceph whose client the agent cannot record (I46)."""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final

import anyio
import pytest
from msgspec.structs import replace

from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from host_agent.shell.simulated.storage import SimulatedStorage
from shared.protocol.fencing_exemptions import ALL_VMS, UnboundGuests
from shared.protocol.messages import (
    AttachDisk,
    CommandFailed,
    CommandSucceeded,
    CommitMigration,
    DestroyDomain,
    DomainState,
)
from shared.protocol.storage import DiskConfig, StorageConfig
from shared.xenapi.errors import HostNotLive, SrBackendFailure
from tests.support.agents import HOST, START, command, host_uuid, migrate, one_host, two_hosts
from vmpool.simulator.world.virtual_time import virtual

pytestmark = pytest.mark.usefixtures("internal_errors")

SR: Final = StorageConfig(sr_uuid="sr", type="rbd", device_config={"hosts": "mon", "pool": "vms"})
DISK: Final = DiskConfig(device="vdb", source="rbd:vms/a.raw", format="raw", storage=SR)
PLUG: Final = command("plug", AttachDisk(disk=DISK))
COMMIT: Final = command("commit", CommitMigration(disks=(DISK,)))


@dataclass
class Ceph:
    """A cluster that fails until `responds` is set. `steps` are the ends of holds and records."""

    responds: bool = False
    steps: list[str] = field(default_factory=list)


@pytest.fixture
def ceph(monkeypatch: pytest.MonkeyPatch) -> Ceph:
    cluster = Ceph()

    async def record_writers(_self: object, _sr: StorageConfig, _names: Collection[str]) -> None:
        await anyio.sleep(1)
        if not cluster.responds:
            raise SrBackendFailure("110", "", "Ceph did not respond")
        cluster.steps.append("recorded")

    @asynccontextmanager
    async def hold(*_: object) -> AsyncIterator[None]:
        try:
            yield
        finally:
            cluster.steps.append("resumed")

    monkeypatch.setattr(SimulatedStorage, "record_writers", record_writers)
    monkeypatch.setattr(SimulatedHypervisor, "hold", hold)
    return cluster


@virtual
async def test_a_guest_is_held_until_the_client_of_its_plugged_disk_is_recorded(ceph: Ceph) -> None:
    async with one_host() as pool:
        await pool.leader.send(HOST, START, PLUG)
        await anyio.sleep(30)
        ceph.responds = True
        assert isinstance(await pool.leader.outcome("plug"), CommandSucceeded)
        assert ceph.steps == ["recorded", "resumed"]


@virtual
@pytest.mark.usefixtures("ceph")
async def test_a_guest_that_waits_for_the_record_of_a_plugged_disk_can_be_destroyed() -> None:
    async with one_host() as pool:
        await pool.leader.send(HOST, START, PLUG)
        await anyio.sleep(30)
        await pool.leader.send(HOST, command("destroy", DestroyDomain()))
        assert isinstance(await pool.leader.outcome("destroy"), CommandSucceeded)


@virtual
async def test_an_unprotected_guest_survives_a_lost_lease_before_its_commit(ceph: Ceph) -> None:
    async with two_hosts(migrate_s=1) as pool:
        pool.leader.unbound = UnboundGuests(version=(1, 1), vms=(ALL_VMS,))
        await pool.leader.send(HOST, command("migrate", migrate(2)))
        await pool.leader.outcome("migrate")
        await pool.leader.send(host_uuid(2), COMMIT)
        await anyio.sleep(5)
        pool.leader.is_silent = True
        await anyio.sleep(120)
        pool.leader.is_silent, ceph.responds = False, True
        failed = await pool.leader.outcome("commit")
        assert isinstance(failed, CommandFailed)
        assert failed.observation is not None
        assert (failed.code, failed.observation.state) == (HostNotLive.code, DomainState.PAUSED)
        await anyio.sleep(10)
        await pool.leader.send(host_uuid(2), replace(COMMIT, command_id="again"))
        resumed = (await pool.leader.outcome("again")).observation
        assert resumed is not None
        assert resumed.state is DomainState.RUNNING
