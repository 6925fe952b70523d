"""The leader turns reports of drift into alerts, and writes nothing while they stay the same."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from pool_master.core.apply.alert_store import GUEST_ALERTS_MAX
from pool_master.core.log.hash_chain import EMPTY_TAIL
from pool_master.core.rules.alerts import active_alerts
from pool_master.shell.leader.drift import WRITES, DriftRecorder
from pool_master.shell.log.writer import Writer
from shared.alerts import catalog
from shared.protocol.requests.drift import Drift
from shared.protocol.requests.frame_filter import FilterReport
from tests.support.facts import HOST, HOST_2, VM, VM_UUID, a_pool, running
from tests.support.spec import given
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords

DOWN = Drift(item="bridge", vms=(VM_UUID,), detail="the bridge br0 is down")


@asynccontextmanager
async def a_writer() -> AsyncIterator[Writer]:
    pool = given(*a_pool(2), *running()).pool
    log, now_us = MemoryLog(MemoryRecords([])), pool.time_us
    writer = Writer(log, pool, EMPTY_TAIL, term=1, wall_clock_us=lambda: now_us)
    writing = asyncio.create_task(writer.run())
    try:
        yield writer
    finally:
        writing.cancel()


async def test_repeated_reports_and_new_agents_or_leaders_change_nothing() -> None:
    async with a_writer() as writer:
        host, report = writer.pool.hosts[HOST], FilterReport(unrepaired=(DOWN,), lapses={"1": DOWN})
        await (recorder := DriftRecorder(writer)).record(host, report)
        sequence = writer.pool.sequence
        for leader in (recorder, DriftRecorder(writer)):
            for each in (FilterReport(), report, report):
                assert await leader.record(host, each)
        assert writer.pool.sequence == sequence
        for kind in (catalog.HOST_DRIFT_UNREPAIRED, catalog.HOST_PROTECTION_LAPSED):
            (alert,) = active_alerts(writer.pool, kind)
            assert f"is down. Affected VMs: {writer.pool.vms[VM].config.name_label}." in alert.body
        await DriftRecorder(writer).record(host, FilterReport(unrepaired=()))
        assert not active_alerts(writer.pool, catalog.HOST_DRIFT_UNREPAIRED)


async def test_unknown_items_and_the_vms_of_other_hosts_are_ignored() -> None:
    async with a_writer() as writer:
        sequence, newer = writer.pool.sequence, Drift(item="new", vms=(VM_UUID,), detail="")
        for host, drift in ((HOST, newer), (HOST_2, DOWN)):
            report = FilterReport(unrepaired=(drift,), lapses={"1": drift})
            await DriftRecorder(writer).record(writer.pool.hosts[host], report)
        assert writer.pool.sequence == sequence


async def test_a_host_cannot_flood_the_alerts_or_the_log() -> None:
    async with a_writer() as writer:
        recorder, host = DriftRecorder(writer), writer.pool.hosts[HOST]
        hostile = Drift(item="tap", vms=(VM_UUID,), detail="\0\n" * 50_000)
        reports = (FilterReport(lapses={str(x): hostile}) for x in range(2 * WRITES.burst))
        assert sum([await recorder.record(host, x) for x in reports]) == WRITES.burst
        alerts = active_alerts(writer.pool, catalog.HOST_PROTECTION_LAPSED)
        assert len(alerts) == GUEST_ALERTS_MAX
        assert all(x.body.isprintable() and len(x.body) < 5_000 for x in alerts)
