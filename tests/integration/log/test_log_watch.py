"""Damage in the event log is reported proactively, as a metric and as one alert."""

import asyncio
import random
from pathlib import Path

import pytest

from pool_master.core.log.hash_chain import FIRST_FORMAT
from pool_master.core.state.alert import Alert
from pool_master.shell.election.registry import LogDamage, MasterEntry, MasterRegistry
from pool_master.shell.leader.log_check import LogCheck, report_log_damage
from pool_master.shell.log.follower import Follower
from pool_master.shell.log.writer import Writer
from pool_master.shell.process.metrics import Metrics
from shared.messaging.topics import Topics
from tests.integration.log.followers import an_example, change, copy_in, follow_and_save, records_of
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus, MemoryKeyValue
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords

NOW_US = 1_713_614_400 * 1_000_000


def told(writer: Writer) -> list[Alert]:
    """What the pool says of its log."""
    return [alert for alert in writer.pool.alerts.values() if alert.name == "LOG_DAMAGED"]


@pytest.mark.parametrize("name", ["leader", "standby"])
async def test_damage_on_any_master_is_counted_and_raises_one_alert(
    tmp_path: Path, name: str
) -> None:
    records = records_of(an_example())
    await follow_and_save(tmp_path, records, len(records))
    metrics, broker, topics = Metrics(), MemoryBroker(random.Random(1)), Topics("sim")
    broker.ensure_streams(topics)
    registries = {
        each: MasterRegistry(
            MemoryKeyValue(MemoryBus(broker, each), topics.leader_bucket, "masters"),
            MasterEntry(name=each, address=each, reads=FIRST_FORMAT),
        )
        for each in ("standby", "leader")
    }
    async with copy_in(tmp_path) as replica, asyncio.TaskGroup() as tasks:
        log = MemoryLog(MemoryRecords(records))
        follower = Follower(log, replica)
        await follower.load()
        writer = Writer(
            log, follower.pool, follower.tail, term=follower.tail.term, wall_clock_us=lambda: NOW_US
        )
        writing = tasks.create_task(writer.run())
        watch = LogCheck(log, replica, registries[name], metrics)
        reported: dict[str, LogDamage] = {}

        async def check_and_report() -> None:
            await watch.check()
            for registry in registries.values():
                await registry.announce()
            await report_log_damage(writer, registries["leader"], reported)

        await check_and_report()
        assert metrics.registry.get_sample_value("vmpool_log_findings") == 0
        assert not told(writer)

        change(tmp_path, "UPDATE records SET data = zeroblob(length(data)) WHERE position = 2")
        await check_and_report()
        await check_and_report()
        assert metrics.registry.get_sample_value("vmpool_log_findings") == 1
        (alert,) = told(writer)
        assert alert.body.startswith(f"Master {name}: copy, record 2")
        assert "docs/how-to/runbook/copy-damaged.md" in alert.body
        writing.cancel()
