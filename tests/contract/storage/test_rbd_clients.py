"""The contract of `RbdClients`, on a real Ceph with QEMU's clients and on the simulated one."""

import asyncio
import base64
import errno
import json
import os
import signal
import subprocess
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.ceph import POOL, USER, Ceph
from host_agent.shell.ports.blocklist import RbdClients
from host_agent.shell.storage.ceph import commands, rados_script
from host_agent.shell.storage.ceph.clients import CephClients, assert_may_blocklist
from host_agent.shell.storage.ceph.commands import Rbd, RbdError
from host_agent.shell.storage.ceph.rados_script import names_in_all_groups, object_hash
from host_agent.shell.storage.ceph.session import CephHost, CephSession
from host_agent.shell.storage.sr_session import LeaderLink
from pool_master.core.log.events import HostDeclaredDead
from pool_master.core.storage.sr_access import decide_sr_request
from shared.protocol.messages import DomainObservation
from shared.protocol.sr_access import BlocklistOrder, SrRequest, SrResponse
from shared.protocol.storage import StorageConfig
from shared.untrusted.sandbox import start_sandboxed
from shared.xenapi.errors import SrBackendFailure
from tests.support.facts import a_pool, host_ref
from tests.support.lab.ceph import needs_ceph, running_ceph
from tests.support.spec import given
from tests.support.storage import SR_UUID, an_sr
from vmpool.simulator.memory import ceph as memory
from vmpool.simulator.memory.stall import StorageStall

ADDRESS: Final = "127.0.133.1"
SR: Final = StorageConfig(
    sr_uuid=SR_UUID,
    type="rbd",
    device_config={"hosts": ADDRESS, "pool": POOL, "user": USER},
)
READ_ONLY: Final = "allow r"
MAY_REMOVE: Final = 'profile rbd, allow command "osd blocklist"'
DAY_S: Final = 86_400
DECADE_S: Final = 3_650 * DAY_S
# This exit handler runs after those of the libraries, and lasts until Ceph sends another message.
SLOW_EXIT: Final = f"""
import ctypes, runpy
libc = ctypes.CDLL(None)
libc.__cxa_atexit(libc.sleep, 15, None)
runpy.run_path({rados_script.__file__!r}, run_name="__main__")
"""


class RealClient:
    """A qemu-io process that has an image open."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process

    async def run(self, command: str) -> str:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(f"{command}\n".encode())
        async with asyncio.timeout(120):
            return (await self.process.stdout.readuntil(b"qemu-io> ")).decode()


class RealCluster:
    def __init__(self, ceph: Ceph) -> None:
        self.ceph, self.rbd = ceph, Rbd(SR, base64.b64decode(ceph.key))
        self.clients: RbdClients = CephClients(self._tool)
        self._open: dict[str, RealClient] = {}

    async def _tool(self, _storage: StorageConfig) -> Rbd:
        return self.rbd

    async def create(self) -> str:
        await self.rbd.run("create", "--size=8M", name := f"{uuid.uuid4()}.raw")
        return name

    @asynccontextmanager
    async def open(self, image: str) -> AsyncIterator[str]:
        before = (await self.clients.watchers(SR, [image]))[image].all
        process = await asyncio.create_subprocess_exec(
            *("qemu-io", "-f", "raw", "-t", "none", f"rbd:{POOL}/{image}:conf={self.ceph.conf}"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        try:
            assert process.stdout is not None
            await process.stdout.readuntil(b"qemu-io> ")
            (address,) = {*(await self.clients.watchers(SR, [image]))[image].local} - {*before}
            self._open[address] = RealClient(process)
            yield address
        finally:
            process.kill()
            await process.communicate()

    async def write(self, address: str) -> bool:
        return "wrote 512/512" in await self._open[address].run("write -P 1 0 512")

    @asynccontextmanager
    async def frozen(self, address: str, image: str) -> AsyncIterator[None]:
        os.kill(self._open[address].process.pid, signal.SIGSTOP)
        async with asyncio.timeout(120):
            while address in (await self.clients.watchers(SR, [image]))[image].all:  # noqa: ASYNC110
                await asyncio.sleep(2)
        yield
        os.kill(self._open[address].process.pid, signal.SIGCONT)

    async def remaining_days(self, address: str) -> int:
        output = await asyncio.to_thread(self.ceph.run_tool, "osd", "blocklist", "ls", "-f", "json")
        entries = json.JSONDecoder().raw_decode(output.strip())[0]
        (until,) = (datetime.fromisoformat(x["until"]) for x in entries if x["addr"] == address)
        return round((until - datetime.now(UTC)).total_seconds() / DAY_S)

    @contextmanager
    def capabilities(self, mon: str) -> Iterator[None]:
        caps = ("auth", "caps", f"client.{USER}", "osd", f"profile rbd pool={POOL}", "mon")
        self.ceph.run_tool(*caps, mon)
        try:
            yield
        finally:
            self.ceph.run_tool(*caps, "profile rbd")


class SimulatedCluster:
    def __init__(self) -> None:
        self.ceph = memory.MemoryCeph(lambda: asyncio.get_running_loop().time())
        self.clients: RbdClients = memory.MemoryRbdClients(self.ceph, "host", StorageStall())
        self.ceph.may_remove = False

    async def create(self) -> str:
        return f"{uuid.uuid4()}.raw"

    @asynccontextmanager
    async def open(self, image: str) -> AsyncIterator[str]:
        yield self.ceph.open("host", image).address

    async def write(self, address: str) -> bool:
        return self.ceph.write(next(x for x in self.ceph.clients if x.address == address))

    @asynccontextmanager
    async def frozen(self, _address: str, _image: str) -> AsyncIterator[None]:
        self.ceph.is_silent = lambda _host: True
        yield
        self.ceph.is_silent = lambda _host: False

    async def remaining_days(self, address: str) -> int:
        return round(self.ceph.remaining_s(address) / DAY_S)

    @contextmanager
    def capabilities(self, mon: str) -> Iterator[None]:
        self.ceph.may_blocklist, self.ceph.may_remove = mon != READ_ONLY, mon == MAY_REMOVE
        yield


Cluster = RealCluster | SimulatedCluster


@pytest.fixture(scope="module")
def ceph() -> Iterator[Ceph]:
    with running_ceph(ADDRESS) as running:
        yield running


@pytest.fixture(params=["simulated", pytest.param("real", marks=[needs_ceph, pytest.mark.nightly])])
def cluster(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    if request.param == "real":
        return RealCluster(request.getfixturevalue("ceph"))
    monkeypatch.setattr(memory, "MAP_DELAY_S", 0.01)
    monkeypatch.setattr(memory, "CALL_S", 0.001)
    return SimulatedCluster()


def order(image: str, *clients: str) -> BlocklistOrder:
    return BlocklistOrder(volume=image, serial=1, clients=clients)


async def test_a_silent_client_without_the_lock_is_invisible_and_is_fenced_by_its_address(
    cluster: Cluster,
) -> None:
    image = await cluster.create()
    async with cluster.open(image) as old:
        async with cluster.frozen(old, image):
            orders = [order(image), order(image, old)]
            (unknown,) = await cluster.clients.blocklist(SR, orders[:1], lifetime_s=DECADE_S)
            assert (unknown.owners, unknown.watchers) == ((), ())
            await cluster.clients.blocklist(SR, orders[1:], lifetime_s=DECADE_S)
        assert not await cluster.write(old)


async def test_the_leader_and_two_hosts_fence_a_recorded_guest_and_an_unrecorded_tool(
    cluster: Cluster,
) -> None:
    example, image = given(*a_pool(2), *an_sr(1, 2, type="rbd")), await cluster.create()

    async def send(number: int, request: SrRequest) -> SrResponse:
        assert request.is_within_limits
        context = example.next_context("SrRequest")
        events, response = decide_sr_request(example.pool, host_ref(number), request, context)
        example.record(events)
        return response

    async def inventory() -> tuple[DomainObservation, ...]:
        return ()

    old, new = (CephSession(SR, CephHost(cluster.clients, inventory)) for _ in range(2))
    async with asyncio.TaskGroup() as group:
        links = (LeaderLink(send=partial(send, x), has_lease=lambda: True) for x in (1, 2))
        loops = [group.create_task(x.run(y)) for x, y in zip((old, new), links, strict=True)]
        async with old.activate({image: True}), cluster.open(image) as guest:
            await old.record([image])
            loops[0].cancel()
            async with cluster.open(image) as tool:
                assert await cluster.write(tool)
                example.and_given(HostDeclaredDead(host=host_ref(1), evidence="no lease"))
                async with cluster.frozen(guest, image), new.activate({image: True}):
                    loops[1].cancel()
                assert [await cluster.write(x) for x in (guest, tool)] == [False, False]


async def test_a_fenced_owner_loses_its_lock_and_its_neighbours_keep_writing(
    cluster: Cluster,
) -> None:
    image, other = await cluster.create(), await cluster.create()
    async with cluster.open(image) as old, cluster.open(other) as neighbour:
        assert await cluster.write(old)
        (found,) = await cluster.clients.blocklist(SR, [order(image)], lifetime_s=DECADE_S)
        assert (found.owners, found.watchers) == ((old,), (old,))

        (left,) = await cluster.clients.blocklist(SR, [order(image, old)], lifetime_s=DECADE_S)
        assert (left.owners, left.watchers) == ((), ())
        assert not await cluster.write(old)
        assert await cluster.write(neighbour)
        async with cluster.open(image) as new:
            assert await cluster.write(new)
        assert await cluster.remaining_days(old) == 3_650


async def test_an_entry_is_shortened_only_by_a_user_who_may_remove_it(cluster: Cluster) -> None:
    client = "192.0.2.9:0/4000000000"
    assert await cluster.clients.renew(SR, [client], lifetime_s=DECADE_S) > DECADE_S - DAY_S
    await cluster.clients.retire(SR, {client: DAY_S})
    assert await cluster.remaining_days(client) == 3_650
    with cluster.capabilities(MAY_REMOVE):
        await cluster.clients.retire(SR, {client: DAY_S})
    assert await cluster.remaining_days(client) == 1


async def test_a_renewal_reports_an_entry_that_it_cannot_extend(cluster: Cluster) -> None:
    clients = ["192.0.2.9:0/7", "192.0.2.9:0/8"]
    await cluster.clients.renew(SR, clients[:1], lifetime_s=3_600)
    assert 3_000 < await cluster.clients.renew(SR, clients, lifetime_s=DECADE_S) <= 3_600
    assert await cluster.remaining_days(clients[1]) == 3_650


async def test_a_deleted_image_has_no_clients_and_its_old_ones_are_fenced(cluster: Cluster) -> None:
    assert (await cluster.clients.watchers(SR, ["gone.raw"]))["gone.raw"] == ((), ())
    await cluster.clients.blocklist(SR, [order("gone.raw", "192.0.2.9:0/5")], lifetime_s=DAY_S)
    assert await cluster.remaining_days("192.0.2.9:0/5") == 1


async def test_a_missing_capability_fails_the_order_and_names_the_remedy(cluster: Cluster) -> None:
    orders = [order(await cluster.create(), "192.0.2.9:0/6")]
    with cluster.capabilities(READ_ONLY), pytest.raises(SrBackendFailure, match="profile rbd"):
        await cluster.clients.blocklist(SR, orders, lifetime_s=DAY_S)


@pytest.mark.parametrize("address", ["192.0.2.9", "192.0.2.9:0/0", "192.0.2.0/24"])
async def test_a_whole_address_is_never_blocklisted(address: str) -> None:
    async def tool(_storage: StorageConfig) -> Rbd:
        raise AssertionError

    with pytest.raises(SrBackendFailure, match="single RBD client"):
        await CephClients(tool).blocklist(SR, [order("a.raw", address)], lifetime_s=DAY_S)


@needs_ceph
@pytest.mark.nightly
def test_the_barrier_reads_from_every_placement_group(ceph: Ceph) -> None:
    names = names_in_all_groups(8)
    found = [json.loads(ceph.run_tool("osd", "map", POOL, x, "-f", "json")) for x in names]
    assert len({x["pgid"] for x in found}) == 8
    longer = json.loads(ceph.run_tool("osd", "map", POOL, "abcdef12", "-f", "json"))
    assert int(longer["raw_pgid"].partition(".")[2], 16) == object_hash(b"abcdef12")


@needs_ceph
@pytest.mark.nightly
async def test_the_capability_is_checked_without_a_change_of_the_cluster(ceph: Ceph) -> None:
    cluster = RealCluster(ceph)
    await assert_may_blocklist(cluster.rbd)
    with cluster.capabilities(READ_ONLY), pytest.raises(SrBackendFailure, match="profile rbd"):
        await assert_may_blocklist(cluster.rbd)


@needs_ceph
@pytest.mark.nightly
async def test_a_message_from_ceph_during_the_scripts_exit_does_not_change_its_result(
    ceph: Ceph, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, script = RealCluster(ceph), tmp_path / "slow_exit.py"
    script.write_text(SLOW_EXIT)
    monkeypatch.setattr(commands, "start_sandboxed", partial(start_sandboxed, read_only=[script]))
    name = await cluster.create()
    find = partial(cluster.rbd.run_script, script, "images")
    assert await find({"pool": POOL, "arguments": [[name]]}) == [name]
    with pytest.raises(RbdError, match="missing") as caught:
        await find({"pool": "missing", "arguments": [[name]]})
    assert caught.value.errno == errno.ENOENT
