"""The dashboard, the command palette and the shared table of the web UI."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.transfers import new_disk
from tests.support.browser import (
    logged_in,
    needs_browser,
    open_view,
    region,
    reload_with,
    table_row,
)
from tests.support.jobs import jobs_of
from tests.support.pool import RunningPool, running_pool, until
from tests.support.vms import vm_record

pytestmark = needs_browser


@pytest.fixture(scope="module")
def simulated_pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    """A pool for this file alone, because the dashboard summarizes all VMs and alerts."""
    with running_pool(tmp_path_factory.mktemp("dashboard"), hosts=3) as pool:
        yield pool


def test_the_dashboard_lists_the_most_urgent_problem_first_and_names_unprotected_vms(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    xenapi.message.destroy_many(xenapi.message.get_all())
    uuid = xenapi.VM.get_uuid(make_vm("a bare VM"))
    alerts = [
        xenapi.message.create("VM_CRASHED", 2, "VM", uuid, "It crashed. Run `dmesg` in it."),
        xenapi.message.create("UNSAFE_IMAGE", 3, "VM", uuid, "Its disk failed."),
    ]
    open_view(page, "Dashboard")
    status = region(page, "Pool status")

    status.get_by_text("Its disk failed.").wait_for()
    text = status.inner_text()
    assert text.index("It crashed.") < text.index("Its disk failed."), "although it is older"
    assert "need attention" in text
    assert "dmesg" not in text, "the advice is collapsed"
    status.get_by_role("link", name="View serial log").wait_for()
    region(page, "Protection").get_by_role("link", name="a bare VM").wait_for()

    xenapi.message.destroy_many(alerts)
    status.get_by_text("It crashed.").wait_for(state="detached")


def test_the_dashboard_shows_the_trend_of_the_storage_usage(page: Any, xenapi: Any) -> None:
    disk = new_disk(xenapi)
    open_view(page, "Dashboard")

    region(page, "Storage").get_by_role("img", name="Storage usage since").wait_for()
    xenapi.VDI.destroy(disk)


def test_the_command_palette_starts_and_opens_a_vm(page: Any, xenapi: Any, make_vm: MakeVm) -> None:
    vm = make_vm("summoned")
    page.get_by_role("link", name="summoned").wait_for()

    def run(command: str) -> None:
        page.keyboard.press("Control+k")
        palette = page.get_by_role("dialog", name="Command palette")
        palette.get_by_label("Command", exact=True).fill(command)
        palette.get_by_text(command).first.wait_for()
        page.keyboard.press("Enter")
        palette.wait_for(state="detached")

    run("summoned")
    page.get_by_role("complementary", name="summoned").wait_for()
    assert xenapi.VM.get_power_state(vm) == "Halted", "a name alone changes nothing"

    run("Start summoned")
    until(lambda: xenapi.VM.get_power_state(vm) == "Running", what="the VM runs")


def test_the_command_palette_offers_every_action_of_a_panel(
    page: Any, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm
) -> None:
    vm = make_vm("wandering")
    make_vm("staying")
    xenapi.VM.start_on(vm, hosts["host1"], False, False)
    palette = page.get_by_role("dialog", name="Command palette")

    def find(command: str) -> Any:
        if not palette.count():
            page.keyboard.press("Control+k")
        palette.get_by_label("Command", exact=True).fill(command)
        words = re.compile("".join(f"(?=.*{word})" for word in command.split()), re.IGNORECASE)
        return palette.get_by_role("option").filter(has_text=words).first

    for name in ("Shared storage", "host2", "wandering", "staying"):
        find(name).click()
        buttons = page.get_by_role("complementary", name=name).locator(".panel-heading button")
        buttons.first.wait_for()
        for label in set(buttons.all_text_contents()) - {"More"}:
            find(f"{label.rstrip('…')} {name}").wait_for()

    make_vm("wandering2")
    find("start wandering2").wait_for()
    find("start wandering")  # That VM is running, and Enter must not start the other one.
    palette.get_by_role("option").filter(has_text="Start wandering2").wait_for(state="detached")

    find("migrate wander").click()  # while the panel of another VM is open
    page.get_by_label("Destination host").select_option(hosts["host3"])
    page.get_by_role("dialog").get_by_role("button", name="Migrate").click()
    until(lambda: xenapi.VM.get_resident_on(vm) == hosts["host3"], what="the VM has migrated")
    for command, title in (("edit settings stay", "Edit staying"), ("evacuate host2", "Evacuate")):
        find(command).click()
        page.get_by_role("dialog", name=title).get_by_role("button", name="Cancel").click()


def run_command(page: Any, label: str) -> None:
    """Run the available command of the palette that has this label."""
    page.keyboard.press("Control+k")
    page.get_by_label("Command", exact=True).fill(label)
    page.get_by_role("option", disabled=False).get_by_text(label, exact=True).click()


@pytest.mark.nightly
def test_the_command_palette_offers_the_actions_of_disks_and_users(page: Any, xenapi: Any) -> None:
    disk = new_disk(xenapi)
    xenapi.VDI.set_name_label(disk, "scratch")
    user = xenapi.subject.create({"subject_identifier": "leaver", "other_config": {}})
    for command, button in (("Resize scratch", "Cancel"), ("Delete scratch", "Delete")):
        run_command(page, command)
        page.get_by_role("dialog", name=command).get_by_role("button", name=button).click()
    until(lambda: disk not in xenapi.VDI.get_all(), what="the disk is deleted")
    run_command(page, "Remove leaver")
    page.get_by_role("dialog").get_by_role("button", name="Remove").click()
    until(lambda: user not in xenapi.subject.get_all(), what="the user is removed")


@pytest.mark.nightly
def test_the_command_palette_offers_the_actions_of_backups(
    browser: Any, pool: RunningPool, xenapi: Any, make_vm: MakeVm, tmp_path: Path
) -> None:
    (ref,) = xenapi.pool.get_all()
    make_vm("saved")
    xenapi.pool.set_backup_schedule(ref, {"target": str(tmp_path)})
    # The VM has no disk, so the pool refuses to list its files.
    with logged_in(browser, pool.server, pool.user, pool.password, tolerated="409") as page:
        run_command(page, "Back up saved")
        for command, title in (("Restore", "Restore saved"), ("Restore files", "saved, ")):
            run_command(page, f"{command} saved")
            page.get_by_role("dialog", name=title).wait_for()
            page.keyboard.press("Escape")
    until(lambda: not jobs_of(xenapi, "backups"), what="all backup jobs have finished")
    xenapi.pool.set_backup_schedule(ref, {})


@pytest.mark.nightly
def test_the_command_palette_does_not_call_the_network_of_a_snapshot_unused(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    vm, network = make_vm("moved"), xenapi.network.create({"name_label": "former"})
    record = {"VM": vm, "network": network, "device": "0", "MAC": "", "MTU": "1500"}
    vif = xenapi.VIF.create(record)
    snapshot = xenapi.VM.snapshot(vm, "before the move")
    xenapi.VIF.destroy(vif)
    page.reload()
    page.get_by_role("link", name="moved").first.wait_for()
    run_command(page, "Delete former")
    page.get_by_text("failed: The network is used by VMs or snapshots").wait_for()
    xenapi.VM.destroy(snapshot)
    xenapi.network.destroy(network)


def test_the_heading_of_a_hosts_card_takes_one_line(page: Any) -> None:
    open_view(page, "Hosts")
    heading = page.locator(".host h2").first
    name = heading.get_by_role("link").bounding_box()
    assert heading.bounding_box()["height"] < 1.5 * name["height"]


def test_a_vm_on_a_dead_host_does_not_count_as_running(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    xenapi.VM.start(make_vm("stranded"), False, False)
    reload_with(page, "host_metrics", live=False)
    open_view(page, "Dashboard")
    summary = re.compile(r"^0 VMs running on 0 hosts, \d+ on hosts that do not respond")
    region(page, "Pool status").get_by_text(summary).wait_for()
    page.locator("header").get_by_text(re.compile(r"^0 of \d+ VMs? running")).wait_for()
    page.get_by_text("No running VMs").wait_for()


def test_a_table_keeps_its_order_in_the_url_and_spares_hidden_rows(
    page: Any, xenapi: Any, hosts: dict[str, str]
) -> None:
    before = [xenapi.host.get_enabled(host) for host in hosts.values()]
    page.get_by_role("link", name="List", exact=True).click()
    for direction in ("ascending", "descending"):
        page.get_by_role("button", name="Name", exact=True).click()
        page.locator(f"[aria-sort={direction}]").wait_for()
    page.reload()
    page.get_by_label("Select all rows").check()
    assert page.locator("tbody th a").all_inner_texts() == sorted(hosts, reverse=True)

    page.get_by_role("searchbox").fill("host2")
    region(page, "Selection").get_by_text("1 selected").wait_for()
    region(page, "Selection").get_by_role("button", name="Disable").click()

    until(lambda: not xenapi.host.get_enabled(hosts["host2"]), what="host2 is disabled")
    xenapi.host.enable(hosts["host2"])
    assert [xenapi.host.get_enabled(host) for host in hosts.values()] == before


def test_a_bulk_action_skips_unsuitable_rows_and_shows_a_failure_below_its_row(
    page: Any, xenapi: Any
) -> None:
    refused, deleted = (xenapi.network.create({"name_label": f"spare {x}"}) for x in "ab")

    def refuse(route: Any) -> None:
        request = json.loads(route.request.post_data)
        if request["method"] == "Async.network.uninstall" and refused in request["params"]:
            error = {"code": 1, "message": "OPERATION_NOT_ALLOWED", "data": ["it is needed"]}
            route.fulfill(json={"jsonrpc": "2.0", "id": request["id"], "error": error})
        else:
            route.continue_()

    page.route("**/jsonrpc", refuse)
    open_view(page, "Networks")
    physical = page.get_by_role("row").filter(has_text="Physical").first
    for row in (physical, *(table_row(page, f"Network spare {x}") for x in "ab")):
        row.get_by_role("checkbox").check()
    region(page, "Selection").get_by_role("button", name="Delete 2").click()
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()

    page.locator("[aria-label='Network spare a'] + tr").get_by_text("it is needed").wait_for()
    table_row(page, "Network spare b").wait_for(state="detached")
    assert deleted not in xenapi.network.get_all()
    xenapi.network.destroy(refused)


@pytest.mark.nightly
def test_the_checklist_keeps_its_open_steps_after_the_first_vm(
    browser: Any, tmp_path: Path
) -> None:
    with (
        running_pool(tmp_path, hosts=1) as pool,
        pool.session() as xenapi,
        logged_in(browser, pool.server, pool.user, pool.password) as page,
    ):
        open_view(page, "Dashboard")
        checklist = region(page, "Getting started")
        checklist.get_by_text("2 of 9 done").wait_for()

        for key, value in (("ssmtp-mailhub", "127.0.0.1:1"), ("mail-destination", "a@b.test")):
            xenapi.pool.add_to_other_config(xenapi.pool.get_all()[0], key, value)
        step = checklist.get_by_role("listitem").filter(has_text="Send alerts by email")
        step.get_by_role("img", name="Done").wait_for()
        checklist.get_by_role("button", name="Create VM").click()
        page.get_by_role("dialog").get_by_role("button", name="Cancel").click()

        xenapi.VM.create(vm_record("first"))
        region(page, "Protection").get_by_role("link", name="first").wait_for()
        for title in ("Schedule backups", "Enable high availability"):
            checklist.get_by_text(title).wait_for()
        assert "Create the first VM" not in checklist.inner_text()
        checklist.get_by_role("button", name="Hide checklist").click()
        checklist.wait_for(state="detached")
