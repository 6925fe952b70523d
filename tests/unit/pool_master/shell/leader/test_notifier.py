"""Each alert is delivered once, even if the receiver or the leader fails."""

from pathlib import Path

import pytest

from pool_master.core.log import events as ev
from pool_master.shell.leader import notifier
from pool_master.shell.leader.alert_settings import AlertSettings
from shared.settings.definitions import MAINTENANCE
from tests.support.facts import HOST, HOST_2
from tests.unit.pool_master.shell.leader.notifying import Receiver, leading, until_recorded, write
from vmpool.simulator.memory.log import MemoryRecords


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
    async with leading(
        MemoryRecords(), AlertSettings({"chat": receiver}), tmp_path / "1"
    ) as writer:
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
    async with leading(records, AlertSettings({"chat": receiver}), tmp_path / "1") as writer:
        # Set up: what was before is not sent.
        await until_recorded(writer, 0)
        receiver.refusals = 3
        await write(writer, ev.HostDeclaredDead(host=HOST, evidence="unplugged"))
        await receiver.has_got.wait()
        await until_recorded(writer, receiver.got[0].sequence)
    receiver.has_got.clear()
    async with leading(records, AlertSettings({"chat": receiver}), tmp_path / "2") as writer:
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
