"""Subscribers receive every event, even if a killed nats-server acknowledged and lost it."""

import asyncio
from typing import Any
from uuid import uuid4

import msgspec
import pytest

from pool_master.core.log import events as ev
from pool_master.shell.audit import publisher
from pool_master.shell.audit.publisher import RESYNC_INTERVAL_S
from pool_master.shell.log.writer import RECORD_BYTES_MAX
from shared.messaging.bus import MESSAGE_BYTES_MAX
from shared.xenapi.errors import InternalError
from shared.xenapi.refs import VmRef
from tests.integration.log.publishing import stage
from tests.support.facts import a_pool, pool_created, vm_created
from vmpool.simulator.world.virtual_time import virtual


@virtual
async def test_every_event_is_published_once() -> None:
    async with stage() as leader:
        await leader.happens(pool_created())
        await leader.happens(*a_pool()[1:])
        await asyncio.sleep(3 * RESYNC_INTERVAL_S)
        assert leader.heard() == leader.all_of_them()


@virtual
@pytest.mark.parametrize("count", [0, 1, 1_000])
async def test_the_simulated_broker_loses_only_the_requested_events(count: int) -> None:
    async with stage() as leader:
        await leader.happens(*a_pool())
        await asyncio.sleep(1.0)
        published = leader.heard()

        leader.lose_last(count)

        assert published
        assert leader.heard() == published[: max(0, len(published) - count)]


@virtual
async def test_lost_events_are_republished_although_nothing_new_happens() -> None:
    async with stage() as leader:
        await leader.happens(pool_created())
        await leader.happens(*a_pool()[1:])
        await asyncio.sleep(1.0)

        leader.lose_last(3)
        await asyncio.sleep(2 * RESYNC_INTERVAL_S)

        assert leader.heard() == leader.all_of_them()


@virtual
async def test_events_lost_just_before_a_new_event_are_republished_before_it() -> None:
    async with stage() as leader:
        await leader.happens(*a_pool())
        await asyncio.sleep(1.0)

        leader.lose_last(3)
        await leader.happens(vm_created())
        await asyncio.sleep(RESYNC_INTERVAL_S / 2)

        assert leader.heard() == leader.all_of_them()


@virtual
async def test_events_lost_while_new_events_are_published_are_republished_before_them() -> None:
    async with stage() as leader:
        await leader.happens(*a_pool())
        await asyncio.sleep(1.0)
        store, count = leader.broker.store, 0

        def lose_some_at_the_second(*args: Any, **kwargs: Any) -> int:
            nonlocal count
            count += 1
            if count == 2:
                leader.lose_last(4)
            return store(*args, **kwargs)

        leader.broker.store = lose_some_at_the_second  # type: ignore[method-assign]
        await leader.happens(*(vm_created() for _ in range(20)))
        await asyncio.sleep(RESYNC_INTERVAL_S / 2)

        assert leader.heard() == leader.all_of_them()


@virtual
async def test_a_new_leader_continues_publishing_where_its_predecessor_stopped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(publisher, "REPUBLISH_EVENTS", 100)
    async with stage() as leader:
        await leader.happens(*a_pool())
        await asyncio.sleep(1.0)
        leader.publishing.cancel()
        for _ in range(2 * publisher.REPUBLISH_EVENTS):
            await leader.happens(vm_created())
        await asyncio.sleep(150.0)  # The stream knows no message by its id any more.

        await leader.restart()
        await asyncio.sleep(RESYNC_INTERVAL_S)

        assert leader.heard() == leader.all_of_them()


@virtual
async def test_concurrent_large_changes_are_split_into_records_that_fit() -> None:
    async with stage() as leader:
        await leader.happens(*a_pool())
        # Of a control character JSON makes six.
        long = "\x01" * (RECORD_BYTES_MAX // 4)
        async with asyncio.TaskGroup() as clients:
            for _ in range(6):
                clients.create_task(leader.happens(named(long)))
        with pytest.raises(InternalError, match="too large for the event log"):
            await leader.happens(named("x" * (RECORD_BYTES_MAX + 1)))
        await asyncio.sleep(3 * RESYNC_INTERVAL_S)

        records = await leader.event_log.read(after=0, limit=100)
        told = leader.broker.read(leader.topics.event_stream, 0, 1_000)
        assert max(len(record.data) for record in records) < MESSAGE_BYTES_MAX
        assert max(len(message.data) for message in told) < MESSAGE_BYTES_MAX
        assert msgspec.json.decode(told[-1].data)["truncated"] == "true"
        assert leader.heard() == leader.all_of_them()


def named(name: str) -> ev.Event:
    return vm_created(VmRef(f"OpaqueRef:{uuid4()}"), str(uuid4()), name_label=name)
