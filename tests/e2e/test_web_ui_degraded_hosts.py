"""Host conditions, reserves, rate limits and the progress of migrations in the web UI."""

import json
from pathlib import Path
from typing import Any, Final

import pytest

from host_agent.shell.simulated.storage import MARKER, marker_uuid
from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.transfers import attach, new_disk
from tests.support.browser import (
    logged_in,
    needs_browser,
    open_view,
    region,
    reload_with,
    table_row,
)
from tests.support.pool import running_pool, until
from tests.support.vms import vm_record

pytestmark = [needs_browser, pytest.mark.nightly]

GIB: Final = 1 << 30


def assert_host2_offered(page: Any, vm: str, state: str, proposed: list[str]) -> None:
    """Check that a start lists host2 as degraded, with this CSS state, and what it proposes."""
    page.get_by_role("link", name=vm).click()
    page.get_by_role("complementary", name=vm).get_by_role("button", name="More").click()
    page.get_by_role("button", name="Start on host").click()
    choice = page.get_by_label("Destination host")
    choice.locator(f"option{state}").filter(has_text="host2 (degraded").wait_for(state="attached")
    assert [x.split()[0] for x in choice.locator("option:checked").all_inner_texts()] == proposed
    page.get_by_role("button", name="Cancel", exact=True).click()


def test_a_host_that_loses_an_sr_is_degraded_for_the_vms_that_use_it(
    browser: Any, tmp_path: Path
) -> None:
    config, text = {"location": str(tmp_path / "disks")}, "the SR flaky is not accessible"
    with (
        running_pool(tmp_path / "pool", hosts=2) as pool,
        pool.session() as xenapi,
        logged_in(browser, pool.server, pool.user, pool.password) as page,
    ):
        (host,) = xenapi.host.get_by_name_label("host2")
        sr = xenapi.SR.create(host, config, "0", "flaky", "", "file", "user", False, {})
        vms = {name: xenapi.VM.create(vm_record(name)) for name in ("struck", "spared", "waiting")}
        for name in ("struck", "waiting"):
            attach(xenapi, vms[name], new_disk(xenapi, sr=sr))
        for name in ("struck", "spared"):
            xenapi.VM.start_on(vms[name], host, False, False)
        page.get_by_role("link", name="struck").click()

        uuid = xenapi.SR.get_uuid(sr)
        markers = pool.data.rglob(f"*|{MARKER}")
        (marker,) = (x for x in markers if marker_uuid(x.read_bytes()) == uuid)
        marker.unlink()

        reason = page.locator(".explanation > summary").filter(has_text=text)
        reason.get_by_role("img", name="Warning").wait_for()
        region(page, "Host host2").get_by_text("degraded", exact=True).wait_for()
        region(page, "Host host2").get_by_text(text).wait_for()
        page.get_by_role("link", name="spared").click()
        panel = page.get_by_role("complementary", name="spared")
        panel.locator(".explanation").first.wait_for()
        assert not reason.count()

        xenapi.VM.hard_shutdown(vms["spared"])
        assert_host2_offered(page, "waiting", ":disabled", [])  # Its disk is local to host2.
        assert_host2_offered(page, "spared", ":enabled", ["host1"])

        page.get_by_role("link", name="host2", exact=True).first.click()
        panel = page.get_by_role("complementary", name="host2")
        panel.get_by_text("Status: degraded").wait_for()
        reason.wait_for()

        open_view(page, "Dashboard")
        status = region(page, "Pool status").get_by_role("listitem").filter(has_text=text)
        assert status.count() == 1, "the alert is not listed too"
        xenapi.message.destroy_many(xenapi.message.get_all())
        page.reload()
        status.wait_for()
        region(page, "Availability").get_by_text("1 degraded").wait_for()
        table_row(page, "host2").get_by_role("button", name="Explain").click()
        page.get_by_role("dialog").get_by_text("do not start on such a host").wait_for()


def test_the_panel_does_not_call_a_disabled_host_available(page: Any) -> None:
    reload_with(page, "host", enabled=False)
    page.get_by_role("link", name="host1", exact=True).click()
    page.get_by_role("complementary", name="host1").get_by_text("Status: disabled").wait_for()


def test_a_full_system_disk_is_as_critical_on_the_dashboard_as_its_alert(page: Any) -> None:
    text = "the system disk is full"
    condition = {"dependency": "system_disk", "effect": "degraded", "text": text}
    reload_with(page, "host", conditions={"system_disk": condition})
    open_view(page, "Dashboard")
    row = region(page, "Pool status").get_by_role("listitem").filter(has_text=text)
    row.get_by_role("img", name="Critical").wait_for()


def test_the_free_memory_agrees_with_the_pool(
    page: Any, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm
) -> None:
    """Simulated hosts have no reserve, so the test adds one that leaves 500 MiB."""
    host = hosts["host1"]
    xenapi.VM.start_on(make_vm("counted"), host, False, False)
    overhead = int(xenapi.host.compute_free_memory(host)) - (500 << 20)
    reload_with(page, "host", memory_overhead=overhead, memory_unmanaged=overhead - GIB)

    def report_free_memory(route: Any) -> None:
        if (call := route.request.post_data_json)["method"] == "pool.get_free_memory":
            route.fulfill(json={"id": call["id"], "result": {host: 500 << 20}})
        else:
            route.fallback()

    page.route("**/jsonrpc", report_free_memory)
    page.get_by_role("link", name="host1", exact=True).click()

    panel = page.get_by_role("complementary", name="host1")
    panel.get_by_text("Host reserve").wait_for()
    for fact in ("Free memory 500 MiB", "Host reserve 1 GiB"):
        until(lambda x=fact: x in " ".join(panel.inner_text().split()), what=fact, timeout_s=30)  # type: ignore[misc]


@pytest.mark.parametrize(
    ("label", "method"), [("Restart libvirtd", "host.restart_hypervisor"), ("Fence", "host.fence")]
)
def test_a_host_is_recovered_only_after_confirmation(
    page: Any, hosts: dict[str, str], label: str, method: str
) -> None:
    called: list[str] = []

    def refuse(route: Any) -> None:
        call = route.request.post_data_json
        if call["method"] != method:
            route.continue_()
            return
        called.append(call["params"][-1])
        error = {"code": 1, "message": "OPERATION_NOT_ALLOWED", "data": ["not today"]}
        route.fulfill(json={"jsonrpc": "2.0", "id": call["id"], "error": error})

    page.route("**/jsonrpc", refuse)
    page.get_by_role("link", name="host2", exact=True).click()
    page.get_by_role("button", name="More").click()
    page.get_by_role("button", name=label).click()
    dialog = page.get_by_role("dialog")
    dialog.wait_for()
    assert not called

    dialog.get_by_role("button", name=label).click()

    dialog.get_by_text("not today").wait_for()
    assert called == [hosts["host2"]]


def test_the_change_of_a_network_is_accepted_after_confirmation(
    page: Any, hosts: dict[str, str]
) -> None:
    down = {"dependency": "network", "subject": "br7", "effect": "degraded", "text": "lab is down"}
    reload_with(page, "host", conditions={"network:br7": down})
    page.get_by_role("link", name="host2", exact=True).click()
    page.get_by_role("button", name="More").click()
    page.get_by_role("button", name="Accept change of br7").click()

    with page.expect_request(lambda x: "host.accept_change" in (x.post_data or "")) as sent:
        page.get_by_role("dialog").get_by_role("button", name="Accept change").click()

    assert sent.value.post_data_json["params"][1:] == [hosts["host2"], "br7"]


def test_the_limits_of_a_disk_and_a_nic_are_shown_and_changed(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vm, disk = make_vm("limited"), new_disk(xenapi)
    attach(xenapi, vm, disk)
    (vbd,) = xenapi.VM.get_VBDs(vm)
    xenapi.VBD.set_qos_algorithm_type(vbd, "ratelimit")
    xenapi.VBD.set_qos_algorithm_params(vbd, {"kbps": "100"})
    page.get_by_role("link", name="limited").click()
    page.get_by_role("link", name="Devices").click()
    page.get_by_role("button", name="Add interface").click()
    page.get_by_role("dialog").get_by_role("button", name="Add", exact=True).click()

    def change(index: int, label: str, value: str) -> None:
        page.get_by_role("button", name="Limits").nth(index).click()
        page.get_by_role("dialog").get_by_label(label).fill(value)
        page.get_by_role("dialog").get_by_role("button", name="Save").click()
        page.get_by_role("dialog").wait_for(state="detached")

    change(1, "Bandwidth", "2.5")
    page.get_by_text("limited to 2.5 MiB/s").wait_for()
    (vif,) = xenapi.VM.get_VIFs(vm)
    assert xenapi.VIF.get_qos_algorithm_params(vif) == {"kbps": "2560"}
    change(1, "Bandwidth", "0")
    assert xenapi.VIF.get_qos_algorithm_type(vif) == ""

    change(0, "IOPS", "500")
    page.get_by_text("limited to 100 KiB/s and 500 IOPS").wait_for()
    assert xenapi.VBD.get_qos_algorithm_params(vbd) == {"kbps": "100", "iops": "500"}
    xenapi.VDI.destroy(disk)


def test_a_running_migration_shows_its_remaining_data_and_throttling(
    page: Any, xenapi: Any
) -> None:
    task = xenapi.task.create("a slow migration", "")
    estimate = {"bytes_per_second": GIB, "remaining_seconds": 3}
    reload_with(page, "task", remaining_bytes=3 * GIB, throttle_percent=70, **estimate)

    tasks = region(page, "Running tasks")
    tasks.get_by_text("3 GiB remaining, guest throttled by 70 %, 1 GiB/s, about 3").wait_for()
    xenapi.task.destroy(task)


def test_the_migration_network_is_chosen_by_name_and_stored_by_uuid(page: Any, xenapi: Any) -> None:
    (pool,), network = xenapi.pool.get_all(), xenapi.network.get_all()[0]
    record, key = xenapi.network.get_record(network), "xo:migrationNetwork"
    stored: list[str] = []

    # The simulated hosts have no addresses of their own in the network.
    def accept(route: Any) -> None:
        call = route.request.post_data_json
        if call["method"] == "Async.pool.apply_changes":
            stored.extend(json.loads(call["params"][1][0])[1:])
            route.continue_(post_data=json.dumps(call | {"params": [call["params"][0], []]}))
        else:
            route.continue_()

    page.route("**/jsonrpc", accept)
    open_view(page, "Pool").get_by_role("button", name="Edit settings").click()
    dialog = page.get_by_role("dialog")
    dialog.locator(f"[name='{key}']").select_option(label=record["name_label"])
    assert not dialog.get_by_role("heading", name="Other", exact=True).count()
    dialog.get_by_role("button", name="Save").click()

    dialog.wait_for(state="detached")
    assert stored == [pool, key, record["uuid"]]
