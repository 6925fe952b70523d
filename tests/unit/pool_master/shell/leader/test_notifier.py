"""Each alert is delivered once, even if the receiver or the leader fails."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import time
from pathlib import Path

import pytest

from pool_master.core.api.alerts.notifications import Notification
from pool_master.core.log import events as ev
from pool_master.core.log.events import Actor, ActorKind
from pool_master.shell.leader import notifier
from pool_master.shell.leader.alert_settings import AlertSettings
from pool_master.shell.leader.channels import DeliveryFailed
from pool_master.shell.log.changes import ChangeNotifier
from pool_master.shell.log.follower import Follower
from pool_master.shell.log.replica import LogReplica
from pool_master.shell.log.writer import Proposal, Writer
from shared.settings.definitions import MAINTENANCE
from tests.support.facts import BEGINNING_US, HOST, HOST_2, a_pool
from vmpool.simulator.memory.log import MemoryLog, MemoryRecords

ME = Actor(ActorKind.MASTER, "master-1")


class Receiver:
    """A recipient of alerts. `refusals` is the number of upcoming deliveries that it refuses."""

    priority_max = 4
    summary_at: time | None = None
    summary_time_zone: str = "UTC"

    def __init__(self) -> None:
        self.got: list[Notification] = []
        self.refusals = 0
        self.has_got = asyncio.Event()
        self._loop = asyncio.get_running_loop()

    def send(self, notice: Notification, _now_s: int) -> None:
        if self.refusals:
            self.refusals -= 1
            raise DeliveryFailed("not now")
        self.got.append(notice)
        self._loop.call_soon_threadsafe(self.has_got.set)


@asynccontextmanager
async def leading(records: MemoryRecords, receiver: Receiver, path: Path) -> AsyncIterator[Writer]:
    """A leader that sends alerts, on a log that others may have led."""
    log = MemoryLog(records)
    replica = await LogReplica.open(path)
    follower = Follower(log, replica)
    await follower.load()
    term = follower.tail.term + 1
    writer = Writer(
        log, follower.pool, follower.tail, term=term, wall_clock_us=lambda: BEGINNING_US
    )
    changes = ChangeNotifier()
    writer.listeners.append(changes.on_commit)
    settings = AlertSettings({"chat": receiver})
    sending = notifier.Notifier(writer, changes, settings, lambda: BEGINNING_US)
    tasks = [asyncio.create_task(writer.run())]
    if not writer.pool.pools:
        await write(writer, *a_pool())
    tasks.append(asyncio.create_task(sending.run()))
    try:
        yield writer
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await replica.close()


async def write(writer: Writer, *events: ev.Event) -> None:
    await writer.submit(Proposal(lambda _: list(events), ME, "test", "test"))


async def until_recorded(writer: Writer, sequence: int) -> None:
    while writer.pool.record.alerts_sent.get("chat", -1) < sequence:  # noqa: ASYNC110 - no event
        await asyncio.sleep(0)


@pytest.fixture(autouse=True)
def _without_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("BATCH_DELAY_S", "RETRY_DELAY_S_MIN", "RETRY_DELAY_S_MAX"):
        monkeypatch.setattr(notifier, name, 0.0)


def window(value: str) -> ev.Event:
    return ev.MapKeySet(
        object_class="host", ref=HOST, field="other_config", key=MAINTENANCE.key, value=value
    )


async def test_silenced_alerts_stay_silenced_when_a_new_maintenance_window_is_set(
    tmp_path: Path,
) -> None:
    receiver = Receiver()
    async with leading(MemoryRecords(), receiver, tmp_path / "1") as writer:
        await until_recorded(writer, 0)
        await write(writer, window("2000-01-01T00:00Z/2100-01-01T00:00Z"))
        await write(writer, ev.HostDeclaredDead(host=HOST, evidence="unplugged"))
        await until_recorded(writer, writer.pool.sequence)
        await write(writer, window("2100-01-01T00:00Z/2100-01-02T00:00Z"))
        await write(writer, ev.HostDeclaredDead(host=HOST_2, evidence="burnt"))
        await receiver.has_got.wait()
    (notice,) = receiver.got
    assert [alert.body for alert in notice.alerts] == ["host-2 was declared dead: burnt."]


async def test_an_alert_is_sent_once_despite_failures(tmp_path: Path) -> None:
    records, receiver = MemoryRecords(), Receiver()
    async with leading(records, receiver, tmp_path / "1") as writer:
        # Set up: what was before is not sent.
        await until_recorded(writer, 0)
        receiver.refusals = 3
        await write(writer, ev.HostDeclaredDead(host=HOST, evidence="unplugged"))
        await receiver.has_got.wait()
        await until_recorded(writer, receiver.got[0].sequence)
    receiver.has_got.clear()
    async with leading(records, receiver, tmp_path / "2") as writer:
        await write(writer, ev.HostDeclaredDead(host=HOST_2, evidence="burnt"))
        await receiver.has_got.wait()
    assert [[x.body for x in notice.alerts] for notice in receiver.got] == [
        ["host-1 was declared dead: unplugged."],
        ["host-2 was declared dead: burnt."],
    ]


def test_notifications_are_rate_limited() -> None:
    """Something happens every 10 seconds, for 8 hours."""
    sent_at = [0.0]
    while sent_at[-1] < 8 * 3_600:
        sent_at.append(sent_at[-1] + max(10.0, notifier.throttle_delay_s(sent_at)))
    assert len(sent_at) < 60
    assert sent_at[notifier.BURST_MAX - 1] < 60, "the first come at once"
