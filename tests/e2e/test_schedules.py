"""Schedules and VM dependencies in `vmpool`, `xe` and the web UI; real guest snapshots."""

import re
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from shared.xenapi.refs import NULL
from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.transfers import attach, new_disk
from tests.support.browser import logged_in, needs_browser, open_view, region
from tests.support.cli import create_vm, json_output, refusal, vmpool, xe_on
from tests.support.pool import RunningPool, until


@pytest.mark.parametrize(
    "kind", [pytest.param("--no-memory", marks=pytest.mark.nightly), "--memory"]
)
def test_of_a_running_guest_only_the_last_snapshots_and_their_disks_are_left(
    embedded_pool: RunningPool, kind: str
) -> None:
    pool = embedded_pool
    uuid = create_vm(pool, "busy", "--network", "none")
    with pool.session() as xenapi:
        vm, before = xenapi.VM.get_by_uuid(uuid), {*xenapi.VDI.get_all()}
        disk = new_disk(xenapi)
        attach(xenapi, vm, disk, 5)
        xenapi.VM.start(vm, False, False)
        vmpool(pool, "schedule", "create", "often", "--time", "Sat,Sun 02:30", "--keep", "2")
        vmpool(pool, "schedule", "set", "often", kind, "--disable")
        vmpool(pool, "schedule", "add-vm", "often", "busy")
        assert "Sat,Sun 02:30 UTC (disabled)" in vmpool(pool, "schedule", "list").stdout
        assert (
            json_output(pool, "schedule", "set", "often", "--time", "04:00")["when"]
            == "Sat,Sun 04:00"
        )
        assert (
            json_output(pool, "schedule", "set", "often", "--time", "Mon-Sun 05:00")["when"]
            == "05:00"
        )
        for _ in range(4):
            vmpool(pool, "schedule", "run", "often")
        assert len(xenapi.VM.get_snapshots(vm)) == len(xenapi.VDI.get_snapshots(disk)) == 2

        def memories() -> int:
            disks = xenapi.VDI.get_all_records().items()
            return sum(x["type"] == "suspend" for ref, x in disks if ref not in before)

        until(lambda: memories() == (2 if kind == "--memory" else 0), what="old memory is gone")
        vmpool(pool, "schedule", "destroy", "often")
        xenapi.VM.hard_shutdown(vm)
        for each in (*xenapi.VM.get_snapshots(vm), vm):
            xenapi.VM.destroy(each)


def test_xe_has_xenservers_commands(pool: RunningPool, xenapi: Any, make_vm: MakeVm) -> None:
    vm = xenapi.VM.get_uuid(make_vm("by xe"))
    with xe_on(pool) as xe:
        vmss = xe("vmss-create name-label=x type=snapshot frequency=daily schedule:hour=3")
        xe(f"vmss-param-set uuid={vmss} schedule:min=15 retained-snapshots=1 enabled=false")
        xe(f"vm-param-set uuid={vm} snapshot-schedule={vmss}")
        assert xe(f"vmss-param-get uuid={vmss} param-name=VMs") == vm
        assert "hour: 3; min: 15" in xe("vmss-list")
        xe(f"vmss-snapshot-now uuid={vmss}")
        kept = xe(f"snapshot-list snapshot-of={vm} is-vmss-snapshot=true --minimal")
        xe(f"snapshot-param-set uuid={kept} blocked-operations:destroy=keep")
        xe(f"vmss-snapshot-now uuid={vmss}")
        xe(f"snapshot-param-remove uuid={kept} param-name=blocked-operations param-key=destroy")
        assert "vmpool schedule remove-vm" in refusal(pool, "vmss-destroy", f"uuid={vmss}")
        vmpool(pool, "schedule", "remove-vm", vm)
        xe(f"vmss-destroy uuid={vmss}")
        for each in xe(f"snapshot-list snapshot-of={vm} --minimal").split(","):
            xe(f"snapshot-destroy uuid={each}")


def test_a_vm_keeps_its_dependencies_when_a_cycle_is_refused(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    _, middle, _ = (make_vm(name) for name in ("front", "middle", "back"))
    vmpool(pool, "vm", "set", "front", "--needs", "middle")
    (back,) = json_output(pool, "vm", "set", "middle", "--needs", "back")["needs"]
    assert "dependency cycle" in refusal(pool, "vm", "set", "middle", "--needs", "front")
    assert xenapi.VM.get_other_config(middle)["needs"] == back


def test_the_pools_zone_applies_to_new_schedules_and_old_ones_are_moved_on_request(
    pool: RunningPool, xenapi: Any, make_vm: MakeVm, tmp_path: Path
) -> None:
    old, new = make_vm("old times"), make_vm("new times")
    assert "not a known time zone" in refusal(pool, "pool", "set", "time-zone=Tokio", code=2)
    with ExitStack() as cleanup:
        vmpool(pool, "vm", "set", "old times", "stop-at=19:00")
        vmpool(pool, "schedule", "create", "early", "--time", "02:30")
        cleanup.callback(vmpool, pool, "schedule", "destroy", "early")
        vmpool(pool, "backup", "schedule", "zoned", "--to", str(tmp_path), "--time", "")
        cleanup.callback(vmpool, pool, "backup", "schedule", "zoned", "--off")
        cleanup.callback(vmpool, pool, "pool", "set", "time-zone=")
        report = " ".join(vmpool(pool, "pool", "set", "time-zone=Asia/Tokyo").stderr.split())
        for name in ("backup schedule zoned", "schedule early", "stop-at=19:00 of old times"):
            assert f"{name} stays in UTC" in report
        (host, *_) = xenapi.host.get_all()
        clocks = (xenapi.host.get_servertime(host), xenapi.host.get_server_localtime(host))
        utc, local = (datetime.fromisoformat(str(each)) for each in clocks)
        assert round((local - utc) / timedelta(hours=1)) == 9

        vmpool(pool, "vm", "set", "old times", "stop-at=Mon-Fri 19:00")
        vmpool(pool, "vm", "set", "new times", "stop-at=19:00")
        assert xenapi.VM.get_other_config(old)["stop-at"] == "Mon-Fri 19:00 UTC"
        assert xenapi.VM.get_other_config(new)["stop-at"] == "19:00 Asia/Tokyo"
        assert "03:00 UTC" in vmpool(pool, "schedule", "set", "early", "--time", "03:00").stdout

        assert "--yes" in vmpool(pool, "schedule", "move-all", code=1).stderr
        vmpool(pool, "schedule", "move-all", "--yes")
        assert {row["time_zone"] for row in json_output(pool, "schedule", "list")} == {"Asia/Tokyo"}
        assert json_output(pool, "backup", "schedule")["zoned"]["time_zone"] == "Asia/Tokyo"
        vmpool(pool, "backup", "schedule", "zoned", "--time-zone", "UTC")


@needs_browser
def test_the_web_ui_shows_and_edits_a_schedule_in_its_own_zone(
    browser: Any, pool: RunningPool, xenapi: Any, tmp_path: Path
) -> None:
    (ref,) = xenapi.pool.get_all()
    time = f"{datetime.now(UTC) - timedelta(hours=1):%H:%M}"
    xenapi.pool.set_backup_schedule(ref, {"target": str(tmp_path), "time": time}, "old")
    with ExitStack() as cleanup:
        cleanup.callback(xenapi.pool.set_backup_schedule, ref, {}, "old")
        cleanup.callback(xenapi.pool.set_time_zone, ref, "UTC")
        page = cleanup.enter_context(
            logged_in(browser, pool.server, pool.user, pool.password, timezone_id="Asia/Kolkata")
        )
        open_view(page, "Pool")
        card = region(page, "General")
        card.get_by_role("button", name="Edit time zone").click()
        card.get_by_label("Time zone", exact=True).fill("Asia/Tokyo")
        card.get_by_role("button", name="Save").click()
        card.get_by_text("backups old (UTC)").wait_for()

        open_view(page, "Backups")
        page.get_by_role("button", name="Edit old").click()
        page.get_by_label("Keep daily").fill("30")
        page.locator("[name=compression]").select_option("zstd")
        page.get_by_role("button", name="Save").click()
        page.get_by_text(re.compile(f"at {time} UTC, .* 30 daily")).wait_for()
        assert xenapi.pool.get_backup_schedules(ref)["old"]["compression"] == "zstd"

        open_view(page, "Audit log")
        page.locator("tbody time").filter(has_text="GMT+5:30").first.wait_for()


@needs_browser
def test_the_web_ui_creates_a_schedule_and_assigns_it_to_a_vm(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vm, db = make_vm("office"), make_vm("its database")
    open_view(page, "VMs")
    page.get_by_role("link", name="Snapshot schedules", exact=True).click()
    card = region(page, "Snapshot schedules")
    card.get_by_role("button", name="Add schedule…").click()
    card.get_by_label("Name").fill("workdays")
    card.get_by_label("Time", exact=True).fill("9:05 PM")
    for day in ("Wed", "Thu", "Fri", "Sat", "Sun"):
        card.get_by_label(day).uncheck()
    card.get_by_role("button", name="Save").click()
    card.get_by_text("Monday, Tuesday at 21:05 UTC, keeps 7").wait_for()
    card.get_by_role("button", name="Edit schedule").click()
    card.get_by_label("Time zone").fill("Europe/Berlin")
    card.get_by_label("Hourly").check()
    card.get_by_label("Enabled").uncheck()
    card.get_by_role("button", name="Save").click()
    card.get_by_text("hourly at :05 Europe/Berlin, keeps 7; disabled").wait_for()

    page.get_by_role("link", name="Inventory", exact=True).click()
    page.get_by_role("link", name="office").first.click()
    page.get_by_role("button", name="Schedule", exact=True).click()
    form = page.get_by_role("form", name="Schedule of office")
    form.get_by_label("Shut down at").fill("at dusk")
    form.get_by_label("Snapshot schedule").select_option(index=1)
    form.get_by_label("Depends on").select_option(label="its database")
    form.get_by_role("button", name="Save").click()
    form.get_by_role("alert").filter(has_text="Mon-Fri 07:00").wait_for()
    form.get_by_label("Shut down at").fill("Mon-Fri 19:00")
    xenapi.VM.add_to_other_config(vm, "ready-port", "8080")
    form.get_by_role("button", name="Save").click()
    page.get_by_text("workdays: hourly").wait_for()
    held = xenapi.VM.get_other_config(vm)
    assert (held["stop-at"], held["needs"]) == ("Mon-Fri 19:00", xenapi.VM.get_uuid(db))
    assert held["ready-port"] == "8080", "the form keeps a change that was made while it was open"

    page.keyboard.press("Escape")
    page.get_by_role("link", name="Snapshot schedules", exact=True).click()
    card.get_by_role("button", name="Run now").click()
    (snapshot,) = until(lambda: xenapi.VM.get_snapshots(vm), what="the VM has a snapshot")
    card.get_by_role("button", name="Remove").click()
    page.get_by_role("dialog").get_by_role("button", name="Remove").click()
    until(lambda: not xenapi.VMSS.get_by_name_label("workdays"), what="the schedule is gone")
    assert xenapi.VM.get_snapshot_schedule(vm) == NULL
    xenapi.VM.destroy(snapshot)
