"""Creates the SR on the simulated SAN or in the simulated Ceph, and the disks of VMs on it."""

from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import Final

from shared.storage.luns import SCSI_ID, TARGET, TARGET_IQN
from shared.storage.sr_types import RBD
from vmpool.simulator.clients.client import Client, Session
from vmpool.simulator.clients.disk_client import SR_LOCATIONS, add_vbd, create_vdi
from vmpool.simulator.clients.replication_client import MINIMAL_MEMORY
from vmpool.simulator.memory.san import PORTALS, TARGET_NAME

LUN_ID: Final = "36001405000000000000000000000001"
HOSTS_WITH_GUESTS_MAX: Final = 3


@dataclass(frozen=True, slots=True)
class Either:
    """The references that are in at least one of two containers."""

    first: Container[str]
    second: Container[str]

    def __contains__(self, ref: object) -> bool:
        return ref in self.first or ref in self.second


async def populate_san(clients: Sequence[Client], seed: int, *, uses_ceph: bool = False) -> None:
    """Create the SR of a seed, and start two VMs with a disk in it on each host.

    The `clients` leave the first VM of each host alone, so that it runs when the faults begin. One
    of these VMs is unprotected. A second SR has files, for suspend images and for disk migrations.
    """
    client = clients[0]
    session, steady = client.session, list[str]()
    sr = await (
        create_ceph_sr(session) if uses_ceph else create_san_sr(session, uses_iscsi=seed % 2 == 0)
    )
    hosts, pool = await session.call("host.get_all"), (await session.call("pool.get_all"))[0]
    where = {"location": SR_LOCATIONS[1]}
    files = await session.call(
        "SR.create", hosts[0], where, "0", "files", "", "nfs", "user", True, {}
    )
    await session.call("pool.set_suspend_image_SR", pool, files)
    for host in hosts[:HOSTS_WITH_GUESTS_MAX]:
        vms = [await client.create(**MINIMAL_MEMORY) for _ in range(2)]
        steady.append(vms[0])
        for vm in vms:
            await add_disk(session, vm, sr)
            await client.operate("VM.start_on", vm, host, False, False)
    await session.call("VM.set_ha_restart_priority", steady[seed % len(steady)], "")
    for each in clients:
        each.excluded = Either(each.excluded, steady)


async def create_san_sr(session: Session, *, uses_iscsi: bool = True) -> str:
    """Create an SR on the LUN LUN_ID, make it the default SR, and return its reference."""
    call, where = session.call, {SCSI_ID: LUN_ID}
    if uses_iscsi:
        where |= {TARGET: PORTALS[0], TARGET_IQN: TARGET_NAME}
    sr_type = "lvmoiscsi" if uses_iscsi else "lvmohba"
    host = (await call("host.get_all"))[0]
    sr: str = await call("SR.create", host, where, "0", "san", "", sr_type, "user", True, {})
    await call("pool.set_default_SR", (await call("pool.get_all"))[0], sr)
    return sr


async def create_ceph_sr(session: Session) -> str:
    """Create an SR in the simulated Ceph, make it the default SR, and return its reference."""
    call, where = session.call, {"hosts": "192.0.2.200", "pool": "guests"}
    host = (await call("host.get_all"))[0]
    sr: str = await call("SR.create", host, where, "0", "guests", "", RBD, "user", True, {})
    await call("pool.set_default_SR", (await call("pool.get_all"))[0], sr)
    return sr


async def add_disk(session: Session, vm: str, sr: str) -> str:
    """Give a halted VM a new disk in the SR, and return the disk's reference."""
    vdi = await create_vdi(session, sr)
    await add_vbd(session, vm, vdi)
    return vdi
