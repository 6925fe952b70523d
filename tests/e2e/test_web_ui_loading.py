"""The web UI while its scripts or data are missing, because the master is busy or dead."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import pytest

from tests.e2e.conftest import MakeVm
from tests.e2e.sdk.transfers import attach, new_disk
from tests.support.browser import needs_browser, new_context, open_view, region
from tests.support.pool import RunningPool, until

pytestmark = needs_browser

COVERED_CONTROLS: Final = """notice => {
    const a = notice.getBoundingClientRect();
    return [...document.querySelectorAll("main, a, button, input")].filter((control) => {
        const b = control.getBoundingClientRect();
        return a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
    }).map((control) => control.textContent);
}"""


@contextmanager
def loading(browser: Any, pool: RunningPool) -> Iterator[Any]:
    """A page that has a session as soon as it is opened."""
    with new_context(browser) as context:
        context.add_init_script(f'sessionStorage.setItem("vmpool.session", "{pool.log_in()}")')
        yield context.new_page()


def awaited_refs(request: Any) -> list[str]:
    """The objects that are read apart from the others, if the request is for such."""
    call = json.loads(request.post_data or "{}")
    is_for_some = call.get("method") == "event.get_tables" and len(call["params"]) > 2
    return call["params"][2] if is_for_some else []


def test_the_web_ui_reports_that_its_script_did_not_load(
    browser: Any, simulated_pool: RunningPool
) -> None:
    with new_context(browser) as context:
        page = context.new_page()
        page.route("**/main.js", lambda route: route.abort())
        page.goto(f"{simulated_pool.server}/ui/")
        again = page.get_by_role("link", name="Retry")
        again.wait_for()

        page.unroute("**/main.js")
        again.click()

        page.get_by_label("User").wait_for()
        assert not again.count()


def test_all_parts_are_loaded_while_the_user_logs_in(
    browser: Any, simulated_pool: RunningPool
) -> None:
    """The master that serves them may die right after."""
    with new_context(browser) as context:
        page = context.new_page()
        with (
            page.expect_response("**/settings-*.js"),
            page.expect_response("**/terminal-*.js"),
            page.expect_response("**/chart-*.js"),
        ):
            page.goto(f"{simulated_pool.server}/ui/")


def test_a_part_that_did_not_load_is_shown_once_the_master_is_back(
    browser: Any, simulated_pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("patient")
    with loading(browser, simulated_pool) as page:
        page.route("**/panel-*.js", lambda route: route.abort())
        page.goto(f"{simulated_pool.server}/ui/#vm={xenapi.VM.get_uuid(vm)}")
        page.get_by_text("will load when").wait_for()

        page.unroute("**/panel-*.js")

        page.get_by_role("complementary", name="patient").wait_for()


def test_a_console_whose_script_does_not_load_can_be_connected_again(
    browser: Any, simulated_pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("unheard")
    xenapi.VM.start(vm, False, False)
    with loading(browser, simulated_pool) as page:
        page.route("**/terminal-*.js", lambda route: route.abort())
        page.goto(f"{simulated_pool.server}/ui/#vm={xenapi.VM.get_uuid(vm)}&tab=console")
        page.get_by_role("button", name="Reconnect").wait_for()


def test_a_vm_is_dragged_before_its_allowed_operations_are_loaded(
    browser: Any, simulated_pool: RunningPool, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm
) -> None:
    vm = make_vm("early")
    with loading(browser, simulated_pool) as page:
        page.route(
            "**/jsonrpc",
            lambda route: None if awaited_refs(route.request) else route.continue_(),
        )
        page.goto(f"{simulated_pool.server}/ui/#view=hosts")

        shown = region(page, "Not running").get_by_role("link", name="early")
        shown.drag_to(region(page, "Host host2"))

        until(lambda: xenapi.VM.get_resident_on(vm) == hosts["host2"], what="the VM runs on host2")


def test_a_request_made_while_the_master_dies_is_executed_once(
    browser: Any, simulated_pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    vm = make_vm("asked for once")

    lost: list[Any] = []

    def lose_answer(route: Any) -> None:
        if "Async." in (route.request.post_data or "") and not lost:
            lost.append(route.fetch())
            route.abort()
        else:
            route.continue_()

    with loading(browser, simulated_pool) as page:
        page.goto(f"{simulated_pool.server}/ui/#vm={xenapi.VM.get_uuid(vm)}")
        snapshot = page.get_by_role("button", name="Snapshot", exact=True)
        page.get_by_role("button", name="More").click()
        snapshot.wait_for()
        page.route("**/jsonrpc", lose_answer)
        with page.expect_event(
            "requestfailed"
        ):  # Playwright handles events only during its own waits
            snapshot.click()

        until(lambda: xenapi.VM.get_snapshots(vm), what="the VM has a snapshot")
        page.get_by_role("link", name="Snapshots", exact=True).click()
        page.get_by_role("button", name="Revert to").wait_for()
        # Fixed delay: a second snapshot would be requested in this time.
        page.wait_for_timeout(1_000)
        assert lost
        assert len(xenapi.VM.get_snapshots(vm)) == 1
        assert not page.locator(".problem").count()


def test_the_view_does_not_move_while_the_web_ui_reconnects(
    browser: Any, simulated_pool: RunningPool
) -> None:
    """Otherwise a VM that is being dragged is dropped beside its destination, or on another host."""
    with loading(browser, simulated_pool) as page:
        page.goto(f"{simulated_pool.server}/ui/#view=hosts")
        before = page.locator("main").bounding_box()

        page.route("**/jsonrpc", lambda route: route.abort())

        page.get_by_text("Reconnecting…").wait_for()
        assert page.locator("main").bounding_box() == before
        for width in (1280, 390):
            page.set_viewport_size({"width": width, "height": 720})
            assert page.locator("header .lost").evaluate(COVERED_CONTROLS) == []


def test_leaving_while_a_vm_is_created_needs_confirmation(page: Any) -> None:
    """The browser repeats the installation after a leader change, and then starts the VM."""
    page.route(
        "**/jsonrpc",
        lambda route: None if "Async." in route.request.post_data else route.continue_(),
    )
    page.get_by_role("button", name="New VM").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Name", exact=True).fill("half made")
    dialog.get_by_role("button", name="Create").click()
    dialog.get_by_role("button", name="Creating…").wait_for()

    with page.expect_event("dialog") as asked:
        page.close(run_before_unload=True)

    assert asked.value.type == "beforeunload"
    asked.value.accept()


def test_leaving_while_all_machines_are_shut_down_needs_confirmation(
    page: Any, xenapi: Any, make_vm: MakeVm
) -> None:
    """If the web UI is closed, the machines stay on after their VMs have stopped."""
    xenapi.VM.start(make_vm("going off"), False, False)
    page.route(
        "**/jsonrpc",
        lambda route: None if "Async." in route.request.post_data else route.continue_(),
    )
    page.get_by_role("link", name="Pool", exact=True).click()
    page.get_by_role("button", name="Shut down pool").click()
    page.get_by_role("dialog").get_by_role("button", name="Shut down").click()
    page.get_by_text("Keep this browser tab open").wait_for()

    with page.expect_event("dialog") as asked:
        page.close(run_before_unload=True)

    assert asked.value.type == "beforeunload"
    asked.value.accept()


def test_an_opened_vm_is_read_before_all_others(
    browser: Any, simulated_pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    vm, _other = make_vm("opened"), make_vm("other")
    with loading(browser, simulated_pool) as page:
        with page.expect_request(awaited_refs) as first:
            page.goto(f"{simulated_pool.server}/ui/#vm={xenapi.VM.get_uuid(vm)}")
        assert awaited_refs(first.value) == [vm]


@pytest.mark.nightly
def test_the_devices_of_snapshots_are_loaded_only_by_the_views_that_list_them(
    browser: Any, simulated_pool: RunningPool, xenapi: Any, make_vm: MakeVm
) -> None:
    vm, disk = make_vm("photographed"), new_disk(xenapi)
    attach(xenapi, vm, disk)
    network = xenapi.network.get_all()[0]
    xenapi.VIF.create({"VM": vm, "network": network, "device": "0", "MAC": "", "MTU": "1500"})
    snapshot = xenapi.VM.snapshot(vm, "photo")
    (vbd,), (vif,) = xenapi.VM.get_VBDs(snapshot), xenapi.VM.get_VIFs(snapshot)
    vdi = xenapi.VBD.get_VDI(vbd)
    requested: set[str] = set()
    with loading(browser, simulated_pool) as page:
        page.on("request", lambda request: requested.update(awaited_refs(request)))
        page.goto(f"{simulated_pool.server}/ui/")
        region(page, "Protection").get_by_text("Replica", exact=True).wait_for()
        assert requested & {disk, vbd, vif, vdi} == {disk}

        open_view(page, "Storage").get_by_role("link", name="Disks", exact=True).click()
        page.get_by_role("row").get_by_text("snapshot", exact=True).first.wait_for()
        with page.expect_request(lambda request: vif in awaited_refs(request)):
            open_view(page, "Networks")
        assert requested & {vbd, vdi} == {vdi}
    xenapi.VM.destroy(snapshot)
    for each in (vdi, disk):
        xenapi.VDI.destroy(each)
