"""Operations on a VM with 1 TiB of memory and 16 TiB of data, in virtual time.

The master and the agents have their installed timeouts. Only the simulated hypervisor and storage
are slowed down, to the rate that a test gives.

See docs/design/api.md#timeouts-and-progress.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any, Final

import pytest

from host_agent.shell.simulated import storage
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from host_agent.shell.simulated.machine import SimulatedMachine, SimulatedTimings
from host_agent.shell.simulated.storage import SimulatedStorage
from pool_master.core.schema.default_records import PLAIN_VM
from pool_master.shell.hosts import host_disk
from pool_master.shell.transfers.http import EXPORT_PATH, IMPORT_PATH
from shared.images.control import CommandControl
from shared.protocol.requests.transfer import CHUNK_BYTES_MAX
from shared.xenapi.refs import NULL
from vmpool.simulator.clients.client import Session
from vmpool.simulator.clients.disk_client import add_vbd, create_vdi
from vmpool.simulator.clients.replication_client import REPLICATION_SETTINGS
from vmpool.simulator.memory.images import MemoryImage, MemoryImages, MemoryStorage
from vmpool.simulator.runs.simulation import suppress_logging
from vmpool.simulator.world import http_requests
from vmpool.simulator.world.candidacy import INSTALLED_TIMES
from vmpool.simulator.world.cluster import Cluster
from vmpool.simulator.world.processes import SimulationLoop, run_world

MEMORY, DATA = 1 << 40, 16 << 40
STEP_S: Final = 10
# The time in which a host lists the allocated blocks of the disk.
MAPPING_S: Final = 200


class HugeVm:
    """A halted VM with a disk on the first of two hosts, which copy `rate` bytes per second."""

    def __init__(self, loop: SimulationLoop, patch: pytest.MonkeyPatch, rate: int) -> None:
        self.cluster = Cluster(loop, 1, hosts=2, masters=1, lease_times=INSTALLED_TIMES)
        self.cluster.timings = SimulatedTimings(migrate_s=MEMORY / rate)
        self.session = Session(self.cluster, random.Random(1))
        self.call, self.rate, self.patch = self.session.call, rate, patch
        self._fraction: float | None = None
        patch.setattr(storage, "SR_SIZE", 8 * DATA)
        patch.setattr(SimulatedHypervisor, "memory_progress", self._memory_progress)

    async def create(self) -> None:
        for host in self.cluster.hosts:
            host.machine = SimulatedMachine(memory_total=2 * MEMORY)
        self.cluster.start_all()
        self.hosts = [await self.call("host.create", x.uuid, x.name) for x in self.cluster.hosts]
        await asyncio.sleep(60)
        settings: Any = ({"location": "/srv/sr"}, "0", "sr", "", "file", "user", False, {})
        self.srs = [await self.call("SR.create", host, *settings) for host in self.hosts]
        memory = {field: MEMORY for field in PLAIN_VM if field.startswith("memory")}
        self.ref = await self.call("VM.create", PLAIN_VM | memory | {"name_label": "huge"})
        self.disk = await create_vdi(self.session, self.srs[0])
        await self.call("VDI.resize", self.disk, str(DATA))
        await add_vbd(self.session, self.ref, self.disk)

    async def _memory_progress(self, _vm_uuid: str) -> float | None:
        return self._fraction

    def slow_down(self, adapter: type, method: str, size: int) -> None:
        """Make the next call of an adapter's method take as long as a copy of `size` bytes."""
        original = getattr(adapter, method)

        async def slow(*arguments: Any, **options: Any) -> Any:
            self.patch.setattr(adapter, method, original)
            for done in range(0, size, self.rate * STEP_S):
                self._fraction = done / size
                for control in (*arguments, *options.values()):
                    if isinstance(control, CommandControl):
                        control.check()
                        control.on_progress(self._fraction)
                await asyncio.sleep(STEP_S)
            return await original(*arguments, **options)

        self.patch.setattr(adapter, method, slow)

    async def assert_finishes(self, task: str, size: int) -> None:
        """Assert that a task which copies `size` bytes succeeds, and predicts when it will."""
        half_s = size / self.rate / 2
        await asyncio.sleep(half_s)
        record = await self.call("task.get_record", task)
        assert record["status"] == "pending", record["error_info"]
        assert int(record["remaining_seconds"]) == pytest.approx(half_s, rel=0.25)
        if size == MEMORY:  # A simulated image allocates no space.
            assert int(record["bytes_per_second"]) == pytest.approx(self.rate, rel=0.25)
        await asyncio.sleep(half_s + 60)
        record = await self.call("task.get_record", task)
        assert (record["status"], int(record["remaining_seconds"])) == ("success", 0)


async def start_suspend_and_resume(vm: HugeVm) -> None:
    vm.slow_down(SimulatedHypervisor, "start", MEMORY)
    await vm.call("Async.VM.start", vm.ref, False, False)
    await asyncio.sleep(MEMORY / vm.rate + 60)
    for method, flags in (("suspend", ()), ("resume", (False, False))):
        vm.slow_down(SimulatedHypervisor, method, MEMORY)
        await vm.assert_finishes(await vm.call(f"Async.VM.{method}", vm.ref, *flags), MEMORY)


async def migrate(vm: HugeVm) -> None:
    await vm.call("VM.start", vm.ref, False, False)
    destination: Any = ({"host": vm.hosts[1]}, True, {vm.disk: vm.srs[1]}, {}, {})
    await vm.assert_finishes(await vm.call("Async.VM.migrate_send", vm.ref, *destination), MEMORY)


async def copy(vm: HugeVm) -> None:
    vm.slow_down(SimulatedStorage, "create_disks", DATA)
    await vm.assert_finishes(await vm.call("Async.VDI.copy", vm.disk, vm.srs[0]), DATA)


async def merge(vm: HugeVm) -> None:
    await vm.call("VM.start", vm.ref, False, False)
    snapshot = await vm.call("VDI.snapshot", vm.disk, {})
    vm.slow_down(SimulatedHypervisor, "run_disk_job", DATA)
    await vm.call("VDI.destroy", snapshot)
    await asyncio.sleep(STEP_S)
    (task,) = vm.cluster.masters[0].pool.operations
    await vm.assert_finishes(task, DATA)


async def replicate(vm: HugeVm) -> None:
    vm.slow_down(MemoryImages, "add_blocks", MAPPING_S * vm.rate)
    await vm.call("VM.replicate", vm.ref, vm.hosts[1], NULL, *REPLICATION_SETTINGS)
    await asyncio.sleep(MAPPING_S + 60)
    pool = vm.cluster.masters[0].pool
    assert not [task.error_info for task in pool.tasks.values() if task.error_info]
    assert (await vm.call("VM.get_replication", vm.ref))["state"] == "ok"


async def empty_for_import(vm: HugeVm) -> None:
    vm.patch.setattr(host_disk, "OPEN_TIMEOUT_S", DATA / vm.rate / 3)
    vm.patch.setattr(http_requests, "RESPONSE_TIMEOUT_S", None)
    vm.slow_down(MemoryStorage, "empty", DATA)
    address, session = await vm.session.leader_connection()
    query = f"session_id={session}&vdi={vm.disk}"
    request = http_requests.HttpRequest(
        path=IMPORT_PATH, query=query, parts=(b"data",), is_chunked=True
    )
    started = vm.cluster.loop.time()
    assert (await http_requests.send_request(vm.cluster, address, request)).status == 200
    assert vm.cluster.loop.time() - started >= DATA / vm.rate


async def back_up(vm: HugeVm) -> None:
    """Export a snapshot through the leader. Each chunk stands for the bytes of STEP_S.

    The disk is one hole, so the leader needs nothing from the host for most of the time.
    """
    size = (DATA // vm.rate // STEP_S + 1) * CHUNK_BYTES_MAX
    vm.patch.setattr(MemoryImage, "size", size)
    vm.patch.setattr(MemoryImage, "read", lambda _, _at, length: asyncio.sleep(0, bytes(length)))
    vm.patch.setattr(http_requests, "RESPONSE_TIMEOUT_S", None)
    snapshot = await vm.call("VDI.snapshot", vm.disk, {})
    address, session = await vm.session.leader_connection()
    query = f"session_id={session}&vdi={snapshot}"
    request = http_requests.HttpRequest(path=EXPORT_PATH, query=query, pause_s=STEP_S)
    started = vm.cluster.loop.time()
    response = await http_requests.send_request(vm.cluster, address, request)
    assert (response.status, len(response.body)) == (200, size)
    assert vm.cluster.loop.time() - started >= DATA / vm.rate


# The nightly rates make each operation take between one and five hours.
SLOW: Final = [pytest.mark.nightly, pytest.mark.timeout(900)]


@pytest.mark.parametrize(
    ("scenario", "rate_mib"),
    [
        *((start_suspend_and_resume, 8_192), (migrate, 8_192), (merge, 65_536), (replicate, 1_024)),
        *((back_up, 131_072), (empty_for_import, 131_072)),
        *(pytest.param(x, 256, marks=SLOW) for x in (start_suspend_and_resume, migrate)),
        *(pytest.param(x, 1_024, marks=SLOW) for x in (copy, merge)),
        pytest.param(back_up, 4_096, marks=SLOW),
    ],
)
def test_an_operation_that_makes_progress_does_not_time_out(
    scenario: Callable[[HugeVm], Awaitable[None]], rate_mib: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(loop: SimulationLoop) -> None:
        vm = HugeVm(loop, monkeypatch, rate_mib << 20)
        await vm.create()
        await scenario(vm)

    with suppress_logging():
        run_world(run)
