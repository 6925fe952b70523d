"""Random histories of the real sessions, leader and core on one LUN (I38 to I43).

Messages are lost, delayed and duplicated. A host is declared dead at any moment after it has lost
its network, so no timeout protects the LUN. A live host may also be fenced after it has reported the
loss of its paths, which may long be back. The model of the LUN checks every write that it accepts.
"""

import asyncio
import math
import random
from collections.abc import Callable, Coroutine
from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final, cast

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from host_agent.shell.ports.luns import KeyNotRegistered
from host_agent.shell.ports.lvm import ActiveVolume
from host_agent.shell.storage.pool_coordinator import PoolCoordinator, SrRequestSender
from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import HostBootAccepted
from pool_master.core.log.hash_chain import Tail
from pool_master.core.reconciler.host_death import decide_host_dead
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state.with_changes import with_changes
from pool_master.shell.hosts.sr_requests import SrRequests
from pool_master.shell.log.writer import Proposal, ProposalDropped, Writer
from shared.messaging.bus import BusUnavailable
from shared.protocol.codec import decode
from shared.protocol.machine import MachineIdentity
from shared.protocol.messages import ReportBatch
from shared.protocol.storage import StorageConfig
from shared.storage.luns import SHARED_GROUP_PREFIX, Reservation
from shared.xenapi.errors import SrBackendFailure, XenApiError
from tests.support import spec
from tests.support.facts import (
    MASTER,
    POOL,
    VM,
    a_pool,
    host_ref,
    host_uuid,
    master_elected,
    vm_created,
)
from tests.support.storage import SR_UUID, an_sr, vbd_created, vdi_created
from tests.unit.pool_master.core.recovery.storage_losses import loses, regains
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords
from vmpool.simulator.world.virtual_time import run_virtual, virtual

pytestmark = pytest.mark.usefixtures("internal_errors")

STORAGE: Final = StorageConfig(sr_uuid=SR_UUID, type="lvmoiscsi", shared=True)
METADATA: Final = "metadata"
VOLUMES: Final = ("a", "b")
NUMBERS: Final = (1, 2, 3)
# The time after which the driver stops waiting for an LVM process.
LVM_TIMEOUT_S: Final = 2.0


class World:
    """The leader, the hosts and the LUN.

    Attributes:
        users: the host that has last opened each volume, or read the metadata to change it.
        damage: the accepted writes of any other host.
    """

    def __init__(self, tasks: asyncio.TaskGroup, *, seed: int = 0, loss: float = 0.0) -> None:
        self.tasks, self.chance, self.loss = tasks, random.Random(seed), loss
        vm = with_changes(vdi_created(), location="a"), vm_created(), vbd_created()
        self.pool = spec.given(*a_pool(3), *an_sr(*NUMBERS, type="lvmoiscsi"), *vm).pool
        self.keys: dict[int, int] = {}
        self.users: dict[str, Machine | None] = {}
        self.damage: list[str] = []
        self.is_healed = False
        self.running: list[asyncio.Task[Any]] = []
        self.writer = Writer(
            MemoryLog(MemoryRecords()), self.pool, Tail(), term=1, wall_clock_us=lambda: 0
        )
        self.leader = SrRequests(self.writer)
        self.machines = {number: Machine(self, number) for number in NUMBERS}
        self.spawn(self.writer.run())

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        self.running.append(self.tasks.create_task(work))
        return self.running[-1]

    async def start(self) -> None:
        for machine in self.machines.values():
            await machine.boot()
            await machine.coordinator.join(STORAGE)

    def stop(self) -> None:
        for task in self.running:
            task.cancel()

    async def record(self, *events: ev.Event) -> None:
        await self.writer.submit(Proposal(lambda _pool: list(events), MASTER, "test", "test"))

    async def elect(self) -> None:
        self.writer.term += 1
        self.leader = SrRequests(self.writer)
        await self.record(master_elected(self.writer.term))

    async def restore(self) -> None:
        """Restore the log. An operator declares the hosts dead that cannot report."""
        await self.elect()
        await self.record(ev.PoolRestored(pool=POOL, hosts=tuple(self.pool.hosts)))
        for machine in self.machines.values():
            if machine.has_network:
                await self.record(ev.HostConfirmedAfterRestore(host=machine.ref, lost_count=0))
                await machine.reconnect()
            else:
                await self.record(*decide_host_dead(self.pool, machine.ref, "restore"))

    def delay_s(self) -> float:
        return self.chance.choice((0.5, 2.5, 6.0)) if self.chance.random() < self.loss else 0.01


class Machine:
    """One host: its kernel, which serves as the ports `Luns`, `Lvm` and `Bus`, and its agent."""

    def __init__(self, world: World, number: int) -> None:
        self.world, self.number, self.ref = world, number, host_ref(number)
        self.has_network, self.has_paths = True, True
        self.boots, self.epoch = 0, 0
        self.mapped: set[str] = set()
        self.in_flight: dict[str, asyncio.Task[None]] = {}
        self.held: set[str] = set()
        self.agent: list[asyncio.Task[None]] = []
        self.coordinator = PoolCoordinator(cast("Any", self), cast("Any", self))

    # --- faults

    async def boot(self) -> None:
        for task in (*self.agent, *self.in_flight.values()):
            task.cancel()
        self.mapped, self.in_flight, self.boots = set(), {}, self.boots + 1
        machine = MachineIdentity(boot_id=f"boot-{self.boots}")
        await self.world.record(HostBootAccepted(host=self.ref, machine=machine))
        await self.restart_agent()

    async def restart_agent(self) -> None:
        for task in self.agent:
            task.cancel()
        self.held, self.epoch = set(), self.epoch + 1
        await self.world.record(ev.HostAgentStarted(host=self.ref, journal="j", epoch=self.epoch))
        state = SimpleNamespace(journal="j", epoch=self.epoch, highest_term=0)
        sender = SrRequestSender(
            cast("Any", self),
            "reports",
            journal=cast("Any", SimpleNamespace(state=state, durable_sequence=math.inf)),
            boot_id=f"boot-{self.boots}",
            host_epoch=lambda: self.world.pool.hosts[self.ref].lost_count,
        )
        self.coordinator = PoolCoordinator(cast("Any", self), cast("Any", self))
        loops = (self.coordinator.run(sender, lambda: self.has_network), self._sweep())
        self.agent = [self.world.spawn(loop) for loop in loops]

    async def isolate(self) -> None:
        self.has_network = False
        await self.world.record(ev.HostDeclaredDead(host=self.ref, evidence="no lease"))

    async def confirm_stop(self) -> None:
        """Report that all paths are down, and that the guest of the volume "a" was killed."""
        stopped = ev.VmRestartScheduled(vm=VM, cause=RestartCause.STORAGE_LOST)
        await self.world.record(*loses(self.number), stopped)

    async def report_paths(self) -> None:
        await self.world.record(*regains(self.number))

    async def reconnect(self) -> None:
        self.has_network = True
        await self.world.record(ev.HostBecameLive(host=self.ref))
        self.coordinator.wake()

    # --- the driver

    def begin(self, work: Coroutine[Any, Any, None]) -> None:
        async def attempt() -> None:
            with suppress(XenApiError):
                await work

        self.agent.append(self.world.spawn(attempt()))
        self.agent[-1].add_done_callback(lambda _task: work.close())

    async def write(self, name: str, *, hangs: bool = False) -> None:
        """Activate a volume and write to it. With `hangs`, the paths fail before the write."""
        if name in self.held or name in self.mapped:
            return
        held = self.held
        held.add(name)
        try:
            await self.coordinator.claim(STORAGE, {name: True})
            self.mapped.add(name)
            self._send_write(name, hangs=hangs)
        finally:
            held.discard(name)

    async def remove(self, name: str, *, hangs: bool = False) -> None:
        """Change the metadata, and give the extents of the volume to another."""
        async with self.coordinator.metadata_change(STORAGE, frees=(name,)):
            if name not in self.mapped and self._may_write():
                self.world.users[name] = None
            await asyncio.wait([self._send_write(METADATA, hangs=hangs)], timeout=LVM_TIMEOUT_S)

    def _send_write(self, name: str, *, hangs: bool) -> asyncio.Task[None]:
        async def deliver() -> None:
            await asyncio.sleep(0.2)
            while not self.has_paths:  # noqa: ASYNC110 - the time is virtual
                await asyncio.sleep(0.5)
            if self._may_write() and self.world.users.get(name) is not self:
                self.world.damage.append(f"host {self.number} has overwritten {name}")
            del self.in_flight[name]

        # A grant can reach a host after its fencing. That host's write must then be refused.
        if self._may_write():
            self.world.users[name] = self
        self.has_paths &= self.world.is_healed or not hangs
        self.in_flight[name] = self.world.spawn(deliver())
        return self.in_flight[name]

    def _may_write(self) -> bool:
        return not self.world.keys or self.number in self.world.keys

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(1.0)
            if idle := sorted(self.mapped - self.held - self.in_flight.keys()):
                self.mapped.difference_update(idle)
                await self.coordinator.release(SR_UUID, idle)

    # --- the ports

    async def request(self, _topic: str, data: bytes, *, timeout_s: float) -> bytes:
        world, batch, answers = self.world, decode(data, ReportBatch), asyncio.Queue[bytes]()

        async def deliver() -> None:
            assert batch.sr_request is not None
            await asyncio.sleep(world.delay_s())
            sender, answer = host_uuid(self.number), None
            with suppress(ProposalDropped):
                answer = await world.leader.answer(sender, batch.boot_id, batch.sr_request)
            await asyncio.sleep(world.delay_s())
            if answer is not None:
                answers.put_nowait(answer)

        for _copy in range(2):
            if self.has_network and (world.chance.random() < world.loss) == bool(_copy):
                world.spawn(deliver())
        try:
            async with asyncio.timeout(timeout_s):
                return await answers.get()
        except TimeoutError:
            raise BusUnavailable("no response") from None

    async def is_changing(self, _group: str) -> bool:
        return METADATA in self.in_flight

    async def list_active(self) -> list[ActiveVolume]:
        group = SHARED_GROUP_PREFIX + SR_UUID
        return [ActiveVolume(group=group, name=x, is_open=True) for x in sorted(self.mapped)]

    def connected(self) -> tuple[StorageConfig, ...]:
        return (STORAGE,)

    async def _reach_lun(self) -> dict[int, int]:
        await asyncio.sleep(0.01 if self.has_paths else 5.0)
        if not self.has_paths:
            raise SrBackendFailure("", "", "no path")
        return self.world.keys

    async def reservation(self, _storage: StorageConfig) -> Reservation:
        keys = await self._reach_lun()
        return Reservation(keys=tuple(sorted(keys.values())), is_held=bool(keys))

    async def register(self, _storage: StorageConfig, key: int) -> None:
        if not self.has_paths:
            raise SrBackendFailure("", "", "no path")
        self.world.keys[self.number] = key

    async def register_paths(self, _storage: StorageConfig, key: int) -> bool:
        return key in self.world.keys.values()

    async def unregister(self, _storage: StorageConfig, _key: int) -> None:
        del (await self._reach_lun())[self.number]

    async def preempt(self, _storage: StorageConfig, own: int, victim: int) -> None:
        keys = await self._reach_lun()
        if keys.get(self.number) != own:
            raise KeyNotRegistered("lun")
        for number in [number for number, key in keys.items() if key == victim]:
            del keys[number]


async def act(world: World, step: str, machine: Machine, volume: str) -> None:
    work, _, hangs = step.partition(" and ")
    if work in {"write", "remove"}:
        machine.begin(getattr(machine, work)(volume, hangs=bool(hangs)))
    elif step == "restore paths":
        machine.has_paths = True
    else:
        await getattr(world if step in {"elect", "restore"} else machine, step)()


async def play(steps: list[tuple[str, int, str, float]], seed: int, loss: float) -> World:
    """Run the steps, end all faults, and check that every host can then use the SR."""
    async with asyncio.TaskGroup() as tasks:
        world = World(tasks, seed=seed)
        await world.start()
        world.loss = loss
        for step, number, volume, pause_s in steps:
            await act(world, step, world.machines[number], volume)
            await asyncio.sleep(pause_s)
        world.loss, world.is_healed = 0.0, True
        for machine in world.machines.values():
            machine.has_paths = True
            await machine.report_paths()
            await machine.reconnect()
        await asyncio.sleep(25.0)
        for machine in world.machines.values():
            for volume in VOLUMES:
                await machine.write(volume)
                await machine.remove(volume)
        await asyncio.sleep(5.0)
        world.stop()
    return world


STEPS: Final = st.tuples(
    st.sampled_from(
        [
            *("write", "write", "write and hang", "remove", "remove and hang", "restore paths"),
            *("isolate", "isolate", "reconnect", "restart_agent", "boot", "elect", "restore"),
            *("confirm_stop", "confirm_stop", "report_paths"),
        ]
    ),
    st.sampled_from(NUMBERS),
    st.sampled_from(VOLUMES),
    st.sampled_from([0.0, 0.015, 0.3, 1.1, 4.0]),
)


def late(first: str, *faults: str, second: str) -> list[tuple[str, int, str, float]]:
    """Return the steps in which a write of host 1 hangs, and host 2 then needs the volume."""
    steps = [(first, 1), *((fault, 1) for fault in faults), (second, 2), ("reconnect", 1)]
    return [(step, number, "a", 4.0) for step, number in steps]


@given(st.lists(STEPS, min_size=8, max_size=30), st.integers(0, 999), st.sampled_from([0.0, 0.3]))
@example(late("write and hang", second="write"), 0, 0.0)
@example(late("write and hang", "isolate", second="write"), 0, 0.0)
@example(late("write and hang", "restart_agent", second="remove"), 0, 0.0)
@example(late("write and hang", "isolate", "restore", second="write"), 0, 0.0)
@example(late("remove and hang", "restart_agent", "elect", second="remove"), 0, 0.0)
@example(late("remove and hang", "isolate", second="remove"), 0, 0.0)
@example(late("write and hang", "confirm_stop", second="write"), 0, 0.0)
@example(late("write and hang", "confirm_stop", "restart_agent", "elect", second="remove"), 0, 0.0)
@settings(deadline=None)
def test_the_lun_accepts_no_stale_write_and_all_hosts_recover(
    steps: list[tuple[str, int, str, float]], seed: int, loss: float
) -> None:
    world = run_virtual(play(steps, seed, loss))
    assert world.damage == []
    records = world.pool.sr_access[SR_UUID]
    assert sorted(x.key for x in records) == sorted(world.keys.values())
    assert [x for x in records if x.can_do_harm] == []


def in_world(test: Callable[[World], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    """Run a test on virtual time, in a world whose hosts all have keys."""

    async def run() -> None:
        async with asyncio.TaskGroup() as tasks:
            world = World(tasks)
            await world.start()
            await test(world)
            world.stop()

    return virtual(run)


@in_world
async def test_a_claim_that_is_not_granted_in_time_names_the_obstacle(world: World) -> None:
    await world.machines[1].write("a", hangs=True)
    with pytest.raises(XenApiError, match="DISK_LOCKED a host-1 has not deactivated"):
        await world.machines[2].write("a")


@in_world
async def test_a_live_host_without_paths_is_fenced_and_rejoins_later(world: World) -> None:
    await world.machines[1].write("a", hangs=True)
    await world.machines[1].confirm_stop()
    await world.machines[2].write("a")
    assert sorted(world.keys) == [2, 3]
    world.machines[1].has_paths = True
    await asyncio.sleep(15.0)
    assert (sorted(world.keys), world.damage) == ([1, 2, 3], [])


@in_world
async def test_a_busy_host_does_not_keep_the_others_from_the_lock(world: World) -> None:
    for _ in range(100):
        world.machines[1].begin(world.machines[1].remove("a"))
    await asyncio.sleep(1.0)
    async with asyncio.timeout(5.0):
        await world.machines[2].remove("b")


@in_world
async def test_a_change_that_waits_for_a_volume_does_not_delay_other_changes(world: World) -> None:
    await world.machines[1].write("a", hangs=True)
    world.machines[2].begin(world.machines[2].remove("a"))
    await asyncio.sleep(1.0)
    async with asyncio.timeout(5.0):
        await world.machines[2].remove("b")


@in_world
async def test_a_fenced_host_does_not_wait_for_the_lock_with_a_stale_claim(world: World) -> None:
    fenced = world.machines[1]
    await fenced.coordinator.claim(STORAGE, {"a": True})
    await fenced.isolate()
    await world.machines[2].write("a")
    await fenced.reconnect()
    with pytest.raises(XenApiError, match="host-1 was fenced"):
        async with asyncio.timeout(5.0):
            await fenced.remove("b")


@in_world
async def test_a_key_that_is_gone_after_a_failed_preemption_is_no_proof(world: World) -> None:
    async def time_out(_storage: StorageConfig, _own: int, _victim: int) -> None:
        world.keys.pop(1, None)
        raise SrBackendFailure("", "", "the array has not finished aborting commands")

    await world.machines[1].write("a", hangs=True)
    await world.machines[1].isolate()
    for machine in world.machines.values():
        vars(machine)["preempt"] = time_out
    with pytest.raises(XenApiError, match="has not been preempted"):
        await world.machines[2].write("a")


@in_world
async def test_a_delayed_registration_does_not_undo_the_fencing_of_its_host(world: World) -> None:
    machine = world.machines[1]
    is_sent, arrives = asyncio.Event(), asyncio.Event()

    async def delay(_storage: StorageConfig, key: int) -> None:
        is_sent.set()
        await arrives.wait()
        world.keys[1] = key

    await machine.coordinator.claim(STORAGE, {"a": True})
    vars(machine)["register"] = delay
    del world.keys[1]
    await is_sent.wait()
    world.users["a"] = machine
    machine._send_write("a", hangs=True)
    await machine.isolate()
    with suppress(XenApiError):
        await world.machines[2].write("a")
    arrives.set()
    machine.has_paths = True
    await asyncio.sleep(1.0)
    assert world.damage == []


@in_world
async def test_a_host_that_detaches_the_sr_gives_up_its_key(world: World) -> None:
    await world.machines[1].coordinator.leave(STORAGE)
    assert (sorted(world.keys), len(world.pool.sr_access[SR_UUID])) == ([2, 3], 2)
    await world.machines[1].coordinator.join(STORAGE)
    assert sorted(world.keys) == [1, 2, 3]


@in_world
async def test_the_regular_check_restores_lost_keys_and_preempts_unknown_ones(world: World) -> None:
    world.keys.clear()
    await asyncio.sleep(15.0)
    world.keys[9] = 0xABC
    await asyncio.sleep(15.0)
    assert sorted(world.keys) == [1, 2, 3]


@in_world
async def test_a_delayed_request_does_not_release_a_later_claim(world: World) -> None:
    machine, sent = world.machines[1], list[bytes]()
    send = machine.request

    async def remember(topic: str, data: bytes, *, timeout_s: float) -> bytes:
        sent.append(data)
        return await send(topic, data, timeout_s=timeout_s)

    vars(machine)["request"] = remember
    await machine.write("a", hangs=True)
    with pytest.raises(BusUnavailable):
        await send("reports", sent[0], timeout_s=0.1)
    assert world.pool.sr_access[SR_UUID][0].volumes == {"a": True}
