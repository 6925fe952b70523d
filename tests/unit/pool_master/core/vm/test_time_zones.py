"""Time zones of all kinds of schedules. Examples begin on 20 April 2024 at 12:00 UTC."""

import zoneinfo
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Final

import pytest

from pool_master.core.api.alerts.notifications import summary_day
from pool_master.core.log import events as ev
from pool_master.core.recovery.power_schedules import decide_power_schedules
from pool_master.core.state.savepoint import encode_pool
from pool_master.core.vm.time_zones import decide_unknown_zones
from shared.protocol.codec import datetime_from_us
from shared.schedules import time_zones
from shared.settings.definitions import SUMMARY_AT
from tests.support.controllers import alerts, run_until_stable
from tests.support.facts import POOL, VM, a_pool
from tests.support.spec import Example, given
from tests.support.storage import a_disk, record
from tests.unit.pool_master.core.ha.power_schedules import acting
from tests.unit.pool_master.core.protection.backup import schedules as backups
from tests.unit.pool_master.core.protection.snapshot_schedules.runs import (
    HOURLY,
    VMSS,
    snapshots,
    work,
)
from tests.unit.pool_master.core.rules.scheduling.dependent_vms import halted, runs

BERLIN: Final = "Europe/Berlin"
NIGHTLY: Final = HOURLY | {"frequency": "daily", "schedule": {"hour": "2", "min": "30"}}
BACKUPS: Final = {"target": "/srv/backups", "time": "02:30"}


def call(example: Example, method: str, *arguments: object) -> Example:
    return example.when_called(method, *arguments).then_apply()


def at(example: Example, moment: str) -> Example:
    return example.after((datetime.fromisoformat(moment) - now(example)).total_seconds())


def now(example: Example) -> datetime:
    return datetime_from_us(example.now_us)


def with_schedules(zone: str) -> Example:
    """A pool in this zone, with a backup, a snapshot and a start at 02:30."""
    example = call(a_disk(hosts=1), "VMSS.create", NIGHTLY)
    call(example, "pool.set_time_zone", POOL, zone)
    call(example, "VMSS.set_time_zone", VMSS, zone)
    call(example, "VM.set_snapshot_schedule", VM, VMSS)
    call(example, "pool.set_backup_schedule", POOL, BACKUPS)
    return call(example, "VM.add_to_other_config", VM, "start-at", "02:30")


def zones(example: Example) -> tuple[str, str, str]:
    return (
        record(example, "pool", POOL)["backup_schedule"]["time_zone"],
        record(example, "VMSS", VMSS)["time_zone"],
        example.vm(VM).config.other_config["start-at"],
    )


@contextmanager
def without_zone_database() -> Iterator[None]:
    def missing(name: str) -> None:
        raise zoneinfo.ZoneInfoNotFoundError(name)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time_zones, "ZoneInfo", missing)
        time_zones.load_zone.cache_clear()
        yield


def test_new_schedules_get_the_zone_of_the_pool() -> None:
    example = with_schedules(BERLIN)
    assert zones(example) == (BERLIN, BERLIN, f"02:30 {BERLIN}")
    call(example, "VMSS.create", NIGHTLY)
    assert [x.config.time_zone for x in example.pool.snapshot_schedules.values()] == [BERLIN] * 2
    call(example, "pool.add_to_other_config", POOL, "mail-summary-at", "06:00")
    assert example.pool.record.other_config["mail-summary-at"] == f"06:00 {BERLIN}"


def test_existing_schedules_stay_in_utc_until_they_are_moved() -> None:
    example = call(with_schedules("UTC"), "pool.set_time_zone", POOL, BERLIN)
    call(example, "pool.set_backup_schedule", POOL, BACKUPS | {"keep_daily": "30"})
    call(example, "VMSS.set_schedule", VMSS, {"hour": "4"})
    call(example, "VM.set_other_config", VM, {"start-at": "02:30", "stop-at": "19:00"})
    assert zones(example) == ("UTC", "UTC", "02:30")
    assert example.vm(VM).config.other_config["stop-at"] == "19:00 UTC"

    call(example, "pool.set_backup_schedule", POOL, BACKUPS | {"time_zone": BERLIN})
    call(example, "VMSS.set_time_zone", VMSS, BERLIN)
    call(example, "VM.set_other_config", VM, {"start-at": f"02:30 {BERLIN}"})
    assert zones(example) == (BERLIN, BERLIN, f"02:30 {BERLIN}")


@pytest.mark.parametrize(
    "arguments",
    [
        ("pool.set_time_zone", POOL, "Europe/Berln"),
        ("VMSS.set_time_zone", VMSS, "Europe/Berln"),
        ("pool.set_backup_schedule", POOL, BACKUPS | {"time_zone": "Europe/Berln"}),
        ("VM.add_to_other_config", VM, "stop-at", "19:00 Europe/Berln"),
        ("pool.add_to_other_config", POOL, "mail-summary-at", "06:00 Europe/Berln"),
    ],
)
def test_an_unknown_zone_is_refused(arguments: tuple[str, ...]) -> None:
    refusal = with_schedules("UTC").when_called(*arguments).refusal
    assert refusal is not None
    assert "'Europe/Berln' is not a known time zone" in refusal.description[-1]


@pytest.mark.parametrize(
    ("evening", "expected"),
    [
        ("2024-10-26T20:00Z", "2024-10-27 02:30 CEST"),
        ("2025-03-29T20:00Z", "2025-03-30 03:00 CEST"),
    ],
)
def test_backups_and_snapshots_run_once_in_the_night_of_a_change(
    evening: str, expected: str
) -> None:
    example, backed_up = at(with_schedules(BERLIN), evening), []
    for _ in range(20):
        work(example)
        for task in backups.due(example):
            backed_up.append(time_zones.format_time(now(example), BERLIN))
            example.record([ev.TaskSucceeded(task=task)])
        example.after(1_800)
    # The first run makes up for the months that the example has skipped.
    assert backed_up[1:] == [expected]
    assert [each.config.name_label for each in snapshots(example)][1:] == [f"often {expected}"]


@pytest.mark.parametrize(
    ("start", "stop", "expected"),
    [
        ("03:00", "02:30", ["start_on app"]),
        ("02:15", "02:45", []),
        ("02:30", "19:00", ["start_on app"]),
    ],
)
def test_a_skipped_hour_keeps_the_order_of_start_and_stop(
    start: str, stop: str, expected: list[str]
) -> None:
    keys = {"start-at": f"{start} {BERLIN}", "stop-at": f"{stop} {BERLIN}"}
    example = at(given(*a_pool(1), halted("app", keys=keys)), "2025-03-30T00:59:59Z")
    assert acting(example) == []
    assert acting(example.after(1)) == expected


def test_a_master_without_the_zone_stops_no_vm_at_the_utc_hour() -> None:
    example = given(*a_pool(1), *runs("app", keys={"stop-at": "13:00 America/New_York"}))
    with without_zone_database():
        assert acting(example) == acting(example.after(3_601)) == []
    assert acting(at(example, "2024-04-20T17:00Z")) == ["shutdown app"]


def test_a_master_without_the_zone_replays_the_log_backs_up_and_raises_an_alert() -> None:
    example = with_schedules(BERLIN)
    run_until_stable(example, decide_power_schedules, decide_unknown_zones)
    assert alerts(example, "TIME_ZONE_UNKNOWN") == []
    with without_zone_database():
        replayed = given(*(recorded.event for recorded in example.log))
        assert encode_pool(replayed.pool) == encode_pool(example.pool)
        run_until_stable(
            at(example, "2024-04-21T02:30Z"), decide_power_schedules, decide_unknown_zones
        )
        work(example)
        assert len(backups.due(example)) == len(snapshots(example)) == 1
        call(
            example,
            "pool.set_backup_schedule",
            POOL,
            BACKUPS | {"time_zone": BERLIN, "verify": "0"},
        )
    (text,) = alerts(example, "TIME_ZONE_UNKNOWN")
    assert f"{BERLIN}, which is used by the backup schedule, the snapshot schedule often" in text


def test_the_daily_summary_is_due_by_the_clock_and_calendar_of_its_zone() -> None:
    times = SUMMARY_AT.value_in({SUMMARY_AT.key: "06:00 Asia/Tokyo"})
    moments = (datetime.fromisoformat(f"2024-04-20T{each}Z") for each in ("20:59", "21:00"))
    assert [summary_day(times, each) for each in moments] == ["2024-04-20", "2024-04-21"]
