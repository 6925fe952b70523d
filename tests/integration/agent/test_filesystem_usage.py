"""A host's file system metrics are current and bounded, whatever its guests' agents do."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import anyio

from host_agent.core.metrics.rates import Reading
from host_agent.shell.metrics.archive import MetricsArchive
from host_agent.shell.metrics.loop import MetricsCollector
from host_agent.shell.reports.filesystem_usage import FilesystemUsage
from host_agent.shell.reports.guest_watch import GuestWatch
from shared.process.internal_errors import InternalErrorHandler
from shared.protocol.codec import encode
from shared.protocol.filesystems import Filesystem
from shared.protocol.requests.metrics import ReadMetrics
from tests.integration.agent.hostile_guests import HostileGuests
from vmpool.simulator.world.virtual_time import virtual

ROOT = Filesystem("/", 4, 10)


@dataclass
class Guests(HostileGuests):
    """Guests whose file systems are "healthy", "frozen", "hung" or "renamed" at every query."""

    behavior: str = "healthy"
    queries: list[float] = field(default_factory=list)

    async def query_filesystems(self, _uuid: str, _number: int) -> tuple[Filesystem, ...] | None:
        self.queries.append(anyio.current_time())
        await anyio.sleep(5 if self.behavior == "hung" else 0)
        renamed = (ROOT, Filesystem(f"/{len(self.queries)}", 1, 10))
        return {"healthy": (ROOT,), "renamed": renamed}.get(self.behavior)


@asynccontextmanager
async def watching(guests: Guests) -> AsyncIterator[FilesystemUsage]:
    hypervisor, errors = cast("Any", guests), InternalErrorHandler(fatal=(Exception,))
    usage = FilesystemUsage(hypervisor, period_s=30.0)
    watch = GuestWatch(hypervisor, guests.report, errors, period_s=30.0, filesystems=usage)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(watch.run)
        await anyio.sleep(31)
        yield usage
        tasks.cancel_scope.cancel()


@virtual
async def test_usage_outlasts_a_freeze_but_not_a_silent_agent_or_the_guest() -> None:
    guests = Guests({"vm": 0.0})
    async with watching(guests) as usage:
        for behavior, is_known in (("frozen", True), ("frozen", False), ("healthy", True)):
            guests.behavior = behavior
            await anyio.sleep(70)
            assert usage.current() == ({"vm": (ROOT,)} if is_known else {})
        guests.response_times_s.clear()
        await anyio.sleep(31)
        assert usage.current() == {}


@virtual
async def test_a_guest_with_a_hung_mount_is_rarely_queried() -> None:
    guests = Guests({"vm": 0.0}, behavior="hung")
    async with watching(guests):
        await anyio.sleep(3_600)
    assert len(guests.queries) < 10
    assert guests.queries[1] - guests.queries[0] < 120, "a busy guest is retried soon"


@virtual
async def test_new_mount_points_are_rate_limited() -> None:
    names = set[str]()
    async with watching(Guests({"vm": 0.0}, behavior="renamed")) as usage:
        for _ in range(120):
            assert ROOT in usage.current()["vm"]
            names |= {x.mount_point for x in usage.current()["vm"]}
            await anyio.sleep(30)
    assert 10 < len(names) < 20


class OneGuestMeter:
    async def read(self) -> Reading:
        return Reading(at_s=0, levels={"vm": {"memory": 1.0}})


async def test_mount_points_are_not_archived_and_fit_into_one_message(tmp_path: Path) -> None:
    long_names = [Filesystem(f"/{n}{'𝕏' * 97}", 9, 10) for n in range(16)]
    guests = {**{f"{n:036}": long_names for n in range(300)}, "vm": [ROOT]}
    with closing(MetricsArchive(tmp_path / "metrics")) as archive:
        report = Guests({}).report
        collector = MetricsCollector(OneGuestMeter(), archive, report, filesystems=lambda: guests)
        await collector.sample(5)
        history = await collector.query(ReadMetrics())
        latest = await collector.query(ReadMetrics(is_latest=True, only_filesystems=True))
        own = await collector.query(ReadMetrics(is_latest=True, vm_uuids=("vm", f"{0:036}")))
    assert [column.name for column in history.columns] == ["memory", "fs_usage"]
    assert len(encode(latest)) < 500_000
    assert {column.vm_uuid for column in latest.columns} == set(guests)
    assert [column.name for column in own.columns[2:]] == ["fs_used_/", "fs_size_/"]
    assert own.rows[0].values == (1.0, 0.4, 4, 10)
