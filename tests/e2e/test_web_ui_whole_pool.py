"""Every view of a pool in daily use fits a laptop's screen, and shows the pool's own statements."""

from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import urlencode

import pytest

from bench.ui.pools import add_incidents, fill_with_typical
from bench.ui.views import VIEWS, sample_objects
from tests.support.browser import logged_in, needs_browser, needs_playwright, open_view, region
from tests.support.pool import RunningPool, running_pool, until

pytestmark = needs_browser

SIDEWAYS_SCROLLING: Final = """() => [...document.querySelectorAll("html, main, aside, main *, aside *")]
    .filter((x) => x.localName === "html" || /auto|scroll/.test(getComputedStyle(x).overflowX))
    .filter((x) => x.checkVisibility() && x.scrollWidth > x.clientWidth + 1 && !x.matches("pre"))
    .map((x) => `${x.localName}.${x.className}: ${x.scrollWidth - x.clientWidth} px`)"""


@pytest.fixture(scope="module")
def pool(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningPool]:
    directory = tmp_path_factory.mktemp("typical")
    with running_pool(directory, hosts=3) as running, running.session() as xenapi:
        fill_with_typical(xenapi)
        add_incidents(xenapi, directory)
        yield running


@pytest.fixture(scope="module")
def page(browser: Any, pool: RunningPool) -> Iterator[Any]:
    screen = {"width": 1280, "height": 800}
    with logged_in(browser, pool.server, pool.user, pool.password, viewport=screen) as opened:
        yield opened


def test_no_view_scrolls_sideways_at_1280_pixels(page: Any, xenapi: Any) -> None:
    objects, found = sample_objects(xenapi), {}
    routes = ({k: objects.get(x, x) for k, x in route.items()} for route, _ in VIEWS.values())
    for address in dict.fromkeys(urlencode(x) or "view=" for x in routes if "search" not in x):
        page.evaluate("address => { location.hash = address }", address)
        # Fixed delay: a view has no common sign that all its queries have returned.
        page.wait_for_timeout(400)
        page.get_by_text("Loading").first.wait_for(state="hidden")
        if problems := page.evaluate(SIDEWAYS_SCROLLING):
            found[address] = problems
    assert found == {}
    view = open_view(page, "Backups")
    box = view.get_by_role("button", name="More actions for database").bounding_box()
    assert box["x"] + box["width"] <= 1280


def test_an_excluded_vm_has_no_next_run_and_a_new_schedule_nothing_overdue(
    page: Any, xenapi: Any
) -> None:
    (record,), (vm,) = xenapi.pool.get_all(), xenapi.VM.get_by_name_label("printing")
    (uuid, *_) = xenapi.pool.get_backup_schedule(record)["VMs"].split(",")
    name = xenapi.VM.get_name_label(xenapi.VM.get_by_uuid(uuid))
    xenapi.pool.set_backup_schedule(record, {"excluded_VMs": uuid})
    xenapi.pool.set_backup_schedule(record, {"VMs": uuid})
    hourly = {"target": "/srv/other", "time": "00:30", "every_hours": "1"}
    xenapi.pool.set_backup_schedule(record, hourly | {"VMs": xenapi.VM.get_uuid(vm)}, "hourly")
    open_view(page, "Pool")
    card = region(page, "Replicas and backups")
    card.get_by_text("with backups, but in no schedule").click()
    assert "next" not in card.get_by_role("listitem").filter(has_text=name).first.inner_text()
    rows = open_view(page, "Backups").get_by_role("row")
    rows.filter(has_text=name).first.get_by_text("not scheduled").wait_for()
    covered = rows.filter(has_text="printing")
    covered.get_by_text(":30").wait_for()
    assert covered.get_by_role("button", name="Overdue").count() == 0

    covered.get_by_role("button", name="Back up printing").click()
    query = {"type": "BackupJobAccepted", "vm": vm}
    until(lambda: xenapi.event.get_log(query), what="the backup is queued")
    assert '"schedule":"hourly"' in xenapi.event.get_log(query)[-1]["detail"]


def test_a_second_click_on_restore_shows_the_running_restore(page: Any, xenapi: Any) -> None:
    (vm,) = xenapi.VM.get_by_name_label("database")
    xenapi.Async.VM_backup.restore(*xenapi.VM_backup.get_by_VM_uuid(xenapi.VM.get_uuid(vm)))
    open_view(page, "Backups").get_by_role("button", name="Restore database").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_text("A restore of this VM is in progress").wait_for()
    page.keyboard.press("Escape")


@needs_playwright
def test_notifications_are_shown_as_the_pool_reports_them(page: Any, xenapi: Any) -> None:
    assert xenapi.pool.get_alert_channels() == {}
    channels = {"mail": {"kind": "mail", "source": "pool", "problem": "No SMTP server is set."}}

    def respond(route: Any) -> None:
        if route.request.post_data_json["method"] == "pool.get_alert_channels":
            route.fulfill(json={"result": channels})
        else:
            route.continue_()

    page.route("**/jsonrpc", respond)
    open_view(page, "Pool").get_by_text("No SMTP server is set.").wait_for()
    with page.expect_response(lambda x: "get_alert_channels" in (x.request.post_data or "")):
        open_view(page, "Dashboard")
    (step := region(page, "Getting started").get_by_text("Send alerts by email")).wait_for()
    channels["ops"] = {"kind": "webhook", "source": "file", "problem": ""}
    open_view(page, "Pool").get_by_text("ops (webhook)").wait_for()
    open_view(page, "Dashboard")
    region(page, "Getting started").wait_for()
    step.wait_for(state="detached")
    page.unroute("**/jsonrpc")


def test_a_protected_disk_keeps_its_sr_in_the_pool(page: Any, xenapi: Any) -> None:
    (vm,), (host,) = xenapi.VM.get_by_name_label("printing"), xenapi.host.get_by_name_label("host1")
    xenapi.VM.add_to_blocked_operations(vm, "destroy", "true")
    (loss,) = (x for x in xenapi.host.preview_removal(host, "none") if x["ref"] == vm)
    assert "printing has deletion protection" in loss["blocker"]
    open_view(page, "Storage").get_by_role("link", name="Local 1").click()
    panel = page.get_by_role("complementary", name="Local 1")
    panel.get_by_role("button", name="More").first.click()
    page.get_by_role("button", name="Disconnect").first.click()
    page.get_by_role("dialog").get_by_text(loss["blocker"]).wait_for()
    page.keyboard.press("Escape")


def test_the_default_schedule_can_be_added_again_beside_another(page: Any, xenapi: Any) -> None:
    (record,) = xenapi.pool.get_all()
    xenapi.pool.set_backup_schedule(record, {"target": "/srv/more"}, "more")
    for task in xenapi.task.get_all_records().values():
        if "cancel" in task["allowed_operations"]:
            xenapi.task.cancel(xenapi.task.get_by_uuid(task["uuid"]))
    until(
        lambda: not [x for x in xenapi.task.get_jobs() if "estor" in x["name"]], what="no restore"
    )
    xenapi.pool.set_backup_schedule(record, {})
    open_view(page, "Backups").get_by_role("button", name="Add schedule").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_text("Leave the name empty to use the target itself").wait_for()
    assert dialog.get_by_label("Name", exact=True).evaluate("x => x.checkValidity()")
    page.keyboard.press("Escape")
