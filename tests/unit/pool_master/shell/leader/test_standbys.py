"""A master's failure and its return are each reported once, across leader changes."""

import asyncio
import math
import random
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from itertools import count

from pool_master.core.log import events as ev
from pool_master.core.log.events import Actor, ActorKind
from pool_master.core.log.hash_chain import EMPTY_TAIL
from pool_master.core.state.pool import Pool
from pool_master.shell.election.registry import MasterEntry, MasterRegistry
from pool_master.shell.leader.standbys import report_masters, unregister_removed_masters
from pool_master.shell.log.writer import Proposal, Writer
from shared.messaging.topics import Topics
from shared.xenapi.enums import HostOperation
from shared.xenapi.refs import NULL_VM, HostRef
from tests.support.facts import BEGINNING_US, POOL, a_pool, host_ref, task, task_uuid
from tests.support.http import eventually
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus, MemoryKeyValue
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords

MINUTE_US = 60_000_000


@asynccontextmanager
async def watching(writer: Writer, masters: Mapping[str, Mapping[str, str]]) -> AsyncIterator[None]:
    async def told() -> Mapping[str, Mapping[str, str]]:
        return masters

    async def report() -> None:
        since: dict[str, float] = {}
        while True:
            await report_masters(writer, told, since, grace_period_s=0.001)
            await asyncio.sleep(0.001)

    task = asyncio.create_task(report())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def rebooting(host: HostRef) -> list[ev.Event]:
    accepted = ev.DeviceOperationAccepted(
        task=task(1),
        task_uuid=task_uuid(1),
        name_label="host.reboot",
        object_class="host",
        device=host,
        name="boot",
        operation=HostOperation.REBOOT,
        vm=NULL_VM,
        host=host,
        incarnation=0,
    )
    return [ev.HostDisabled(host=host), accepted]


async def test_a_removed_master_is_unregistered_but_an_unreachable_one_is_not() -> None:
    log = MemoryLog(MemoryRecords())
    writer = Writer(log, Pool(), EMPTY_TAIL, term=1, wall_clock_us=lambda: BEGINNING_US)
    writing = asyncio.create_task(writer.run())
    actor = Actor(ActorKind.MASTER, "n1")
    await writer.submit(Proposal(lambda _: a_pool(), actor, "begin", "test"))
    broker = MemoryBroker(random.Random(1))
    broker.ensure_streams(Topics("sim"))
    first, *others = (
        MasterRegistry(
            MemoryKeyValue(MemoryBus(broker, name), Topics("sim").leader_bucket, "masters"),
            MasterEntry(name=name, address=name, reads=1),
        )
        for name in ("n1", "n2", "n3")
    )
    for each in (*others, first):
        await each.announce()
    first._changed_at = dict.fromkeys(first.entries, -math.inf)  # They have been silent for long.

    machines = {name: {"name": name, "needed": ""} for name in ("n1", "n2")}
    left = ev.FieldSet(object_class="pool", ref=POOL, field="machines", value=machines)
    await writer.submit(Proposal(lambda _: [left], actor, "removal", "test"))
    since: dict[str, float] = {}
    await unregister_removed_masters(writer, first, since)
    assert first.other_names() == ["n2", "n3"], "it may have agreed to a hold just now"
    await unregister_removed_masters(writer, first, since, delay_s=0.0)
    assert first.other_names() == ["n2"]
    writing.cancel()


async def test_the_failure_and_recovery_of_a_master_are_each_reported_once() -> None:
    clock = count(BEGINNING_US, MINUTE_US)
    writer = Writer(
        MemoryLog(MemoryRecords()),
        Pool(),
        EMPTY_TAIL,
        term=1,
        wall_clock_us=lambda: next(clock),
    )
    writing = asyncio.create_task(writer.run())
    actor = Actor(ActorKind.MASTER, "n1")
    await writer.submit(Proposal(lambda _: a_pool(), actor, "begin", "test"))

    def said() -> list[str]:
        return [alert.name for alert in writer.pool.alerts.values()]

    masters = {"n1": {"error": ""}, "n2": {"error": "it does not respond"}}
    await writer.submit(Proposal(lambda _: rebooting(host_ref(1)), actor, "reboot", "test"))
    masters["host-1"] = {"error": "it does not respond"}
    async with watching(writer, masters):
        await eventually(lambda: said() == ["MASTER_DEGRADED"])
    async with watching(writer, masters):
        # The next leader knows what was told: it says only what is new.
        masters["n1"] = {"error": "its log store is incomplete"}
        await eventually(lambda: said() == ["MASTER_DEGRADED"] * 2)
        masters["n1"] = masters["n2"] = {"error": ""}
        await eventually(lambda: said() == ["MASTER_DEGRADED"] * 2 + ["MASTER_RECOVERED"] * 2)
        masters["n2"] = {"error": "it does not respond"}
        await eventually(lambda: said()[4:] == ["MASTER_DEGRADED"])
    last = [*writer.pool.alerts.values()][-1]
    assert last.body.startswith("n2: its master has failed: it does not respond.")

    machines = {"uuid": {"name": "n1", "needed": ""}}
    left = ev.FieldSet(object_class="pool", ref=POOL, field="machines", value=machines)
    await writer.submit(Proposal(lambda _: [left], actor, "removal", "test"))
    masters["n3"] = {"error": "it does not respond"}
    async with watching(writer, masters):
        await eventually(lambda: len(said()) == 6)
    assert [*writer.pool.alerts.values()][-1].body.startswith("n3: it has left the pool")
    writing.cancel()
