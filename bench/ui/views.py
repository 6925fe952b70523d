"""Takes screenshots of every view of the web UI, and reports layout problems.

Usage: python -m bench.ui.views DIRECTORY [POOL...] [--views PREFIX...] [--widths PIXELS...]

Each view is opened with little and with much data, on small and large screens. Nothing passes or
fails, so review the screenshots in DIRECTORY. The default browser is Chromium. Set VMPOOL_BROWSER
to firefox or webkit to use another; dark mode and the disconnected state are then skipped.
"""

import argparse
import re
from collections.abc import Callable, Collection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final
from urllib.parse import urlencode

from bench.ui.pools import POOLS, add_incidents, occupy_disks
from tests.support.browser import BROWSER, logged_in, running_browser
from tests.support.pool import running_pool
from tests.support.webdriver.drivers import CHROMIUM

# Width, height and color schemes.
SCREENS: Final = (
    (390, 844, ("light", "dark")),
    (1024, 768, ("light",)),
    (1280, 800, ("light",)),
    (1440, 900, ("light", "dark")),
    (2560, 1440, ("light",)),
)
# The time allowed for rendering after each step.
RENDER_DELAY_MS: Final = 400
FETCH_DELAY_MS: Final = 1_500
DISCONNECT_TIMEOUT_MS: Final = 30_000
VIEWS_LISTED_MAX: Final = 40
IS_CHROMIUM: Final = BROWSER == CHROMIUM
LAYOUT_CHECK_SCRIPT: Final = Path(__file__).with_name("views.js")

# A step returns False if the view does not offer the element that it needs.
Step = Callable[[Any], bool | None]


def click(name: str | re.Pattern[str], role: str = "button") -> Step:
    """Return a step that clicks the first element with this role and name, if enabled.

    `name` may be a substring of the element's accessible name.
    """

    def step(page: Any) -> bool:
        found = page.get_by_role(role, name=name).first
        if is_offered := bool(found.count() and found.is_enabled()):
            found.dispatch_event("click")
        return is_offered

    return step


def refuse_starts(page: Any) -> None:
    """Make all attempts to start a VM fail, until `reset_view` is called."""

    def answer(route: Any) -> None:
        request = route.request.post_data_json
        if request["method"] != "Async.VM.start":
            route.continue_()
            return
        error = {"code": 1, "message": "NO_HOSTS_AVAILABLE", "data": []}
        route.fulfill(json={"jsonrpc": "2.0", "id": request["id"], "error": error})

    page.route("**/jsonrpc", answer)


def wait_for_data(page: Any) -> None:
    """Wait a fixed time for data that the view fetches on demand."""
    page.wait_for_timeout(FETCH_DELAY_MS)


def disconnect(page: Any) -> None:
    """Take the browser offline, and wait until the UI shows that the connection is lost."""
    page.context.set_offline(True)
    page.locator("header .lost").wait_for(timeout=DISCONNECT_TIMEOUT_MS)


def expand_explanation(page: Any) -> None:
    """Open the first explanation in the view, if there is one."""
    found = page.locator(".explanation summary, button.explain").first
    if found.count():
        found.dispatch_event("click")


def expand_dialog(page: Any) -> None:
    """Open all collapsed sections of the open dialog."""
    page.evaluate("document.querySelectorAll('dialog details').forEach((x) => (x.open = true))")


def submit_dialog(page: Any) -> None:
    """Submit the form of the open dialog."""
    page.evaluate("document.querySelector('dialog form')?.requestSubmit()")


def scroll_to_end(selector: str) -> Step:
    """Return a step that scrolls to the end of the last element that matches `selector`."""

    def step(page: Any) -> None:
        if (found := page.locator(selector)).count():
            found.last.evaluate("part => part.scrollIntoView(false)")

    return step


def select_option(option: str) -> Step:
    """Return a step that selects `option` in the first drop-down list that offers it."""

    def step(page: Any) -> None:
        found = page.locator("select").filter(has_text=option).first
        if found.count():
            found.select_option(option)

    return step


def show_past_state(page: Any) -> None:
    """Click "Previous event", and wait until the UI shows the pool's past state."""
    click("Previous event")(page)
    page.locator(":root.past").wait_for()


NO_MATCHES: Final = {"search": "no object has this name"}
# For each view, the parameters of its URL fragment and the steps that open it. VM, HOST, SR and
# HALTED are placeholders for the UUIDs from `sample_objects`.
VIEWS: Final[dict[str, tuple[dict[str, str], tuple[Step, ...]]]] = {
    "dashboard": ({}, (wait_for_data,)),
    "palette": ({}, (click("Commands"),)),
    "navigation": ({}, (click("Navigation"),)),
    "hosts": ({"view": "hosts"}, ()),
    "hosts-table": ({"view": "hosts", "section": "table"}, ()),
    "hosts-add": ({"view": "hosts"}, (click("Add host"),)),
    "hosts-search": ({"search": "0"}, ()),
    "hosts-nothing": (NO_MATCHES, ()),
    "vms": ({"view": "vms"}, ()),
    "vms-group": ({"view": "vms", "section": "groups"}, (click("Add group"),)),
    "vms-schedules": ({"view": "vms", "section": "schedules"}, ()),
    "vms-templates": ({"view": "vms", "section": "templates"}, ()),
    "vms-orphans": ({"view": "vms", "section": "orphans"}, ()),
    "vms-selected": ({"view": "vms"}, (click("Select all listed VMs", "checkbox"),)),
    "vms-tag": ({"view": "vms", "tag": "customer"}, ()),
    "vms-columns": ({"view": "vms"}, (click("Columns"),)),
    "vms-error": ({"view": "vms"}, (refuse_starts, click(re.compile("^Start ")))),
    "vms-nothing": ({"view": "vms", **NO_MATCHES}, ()),
    "storage": ({"view": "storage"}, ()),
    "storage-ceph": ({"view": "storage"}, (click("Add storage"), select_option("Disks on Ceph"))),
    "storage-import": ({"view": "storage"}, (click("Import files"),)),
    "storage-disks": ({"view": "storage", "section": "disks"}, ()),
    "storage-nothing": ({"view": "storage", **NO_MATCHES}, ()),
    "networks": ({"view": "networks"}, ()),
    "networks-within": (
        {"view": "networks"},
        (click("Add network"), select_option("Host-internal")),
    ),
    "networks-nothing": ({"view": "networks", **NO_MATCHES}, ()),
    "backups": ({"view": "backups"}, ()),
    "backups-why": ({"view": "backups"}, (expand_explanation, wait_for_data)),
    "backups-change": ({"view": "backups"}, (click("Edit"),)),
    "backups-add": ({"view": "backups"}, (click("Add schedule"),)),
    "backups-restore": ({"view": "backups"}, (click(re.compile("^Restore (?!point)")),)),
    "backups-more": ({"view": "backups"}, (click("More actions"),)),
    "replicas": ({"view": "replicas"}, ()),
    "replicas-add": ({"view": "replicas"}, (click("Replicate a VM"), select_option("wiki"))),
    "alerts": ({"view": "alerts"}, ()),
    "tasks": ({"view": "tasks"}, (wait_for_data,)),
    "jobs": ({"view": "tasks", "section": "jobs"}, ()),
    "activity": ({"view": "activity"}, (wait_for_data,)),
    "activity-calendar": ({"view": "activity"}, (click("Calendar"),)),
    "validation": ({"view": "validation"}, (wait_for_data,)),
    "validation-start": ({"view": "validation"}, (click("Start validation"), expand_dialog)),
    "pool": ({"view": "pool"}, (wait_for_data,)),
    "pool-below": ({"view": "pool"}, (wait_for_data, scroll_to_end(".card-grid"))),
    "pool-notifications": ({"view": "pool"}, (click("Edit notifications"),)),
    "pool-settings": ({"view": "pool"}, (click("Edit settings"),)),
    "users": ({"view": "users"}, ()),
    "users-add": ({"view": "users"}, (click("Add user"),)),
    "users-invalid": ({"view": "users"}, (click("Add user"), submit_dialog)),
    "users-selected": ({"view": "users"}, (click("Select all rows", "checkbox"),)),
    "users-directory": ({"view": "users"}, (click("Configure directory"),)),
    "pool-update": ({"view": "pool"}, (click("Preview migrations"), wait_for_data)),
    "pool-packages": ({"view": "pool"}, (click("Update all machines"),)),
    "pool-ha": ({"view": "pool"}, (click(re.compile("^(Configure|Enable)")),)),
    "pool-ha-more": ({"view": "pool"}, (click("More"),)),
    "pool-shutdown": ({"view": "pool"}, (click("Shut down pool"),)),
    "vm": ({"vm": "VM"}, ()),
    "vm-halted": ({"vm": "HALTED"}, ()),
    "vm-halted-console": ({"vm": "HALTED", "tab": "console"}, ()),
    "vm-beside-list": ({"vm": "VM", "view": "vms"}, ()),
    "vm-more": ({"vm": "VM"}, (click("More"),)),
    "vm-why": ({"vm": "VM"}, (expand_explanation,)),
    "vm-below": ({"vm": "VM"}, (wait_for_data, scroll_to_end(".panel .properties"))),
    "vm-edit": ({"vm": "VM"}, (click("Edit"),)),
    "vm-edit-below": ({"vm": "VM"}, (click("Edit"), expand_dialog, scroll_to_end("dialog p"))),
    "vm-schedule": ({"vm": "VM"}, (click("Schedule"),)),
    "vm-migrate": ({"vm": "VM"}, (click("More"), click("Migrate"))),
    "vm-copies": ({"vm": "VM"}, (click("Replicate to host"),)),
    "vm-console": ({"vm": "VM", "tab": "console"}, ()),
    "vm-devices": ({"vm": "VM", "tab": "devices"}, ()),
    "vm-enlarge": ({"vm": "VM", "tab": "devices"}, (click("Resize"),)),
    "vm-snapshots": ({"vm": "VM", "tab": "snapshots"}, ()),
    "vm-history": ({"vm": "VM", "tab": "history"}, ()),
    "vm-to-pool": ({"vm": "VM"}, (click("Replicate to pool"),)),
    "vm-clone": ({"vm": "HALTED"}, (click("More"), click("Clone"))),
    "vm-power-off": ({"vm": "VM"}, (click("More"), click("Power off"))),
    "vm-delete": ({"vm": "HALTED"}, (click("More"), click("Delete"))),
    "host": ({"host": "HOST"}, ()),
    "host-failure": ({"host": "HOST"}, (click("More"), click("Preview failover"))),
    "host-evacuate": ({"host": "HOST"}, (click("Evacuate…"),)),
    "host-removal": (
        {"host": "HOST"},
        (
            click("More"),
            click("Remove…"),
        ),
    ),
    "host-console": ({"host": "HOST", "tab": "console"}, ()),
    "host-logs": ({"host": "HOST", "tab": "logs"}, (wait_for_data,)),
    "host-pci": ({"host": "HOST", "tab": "pci"}, (wait_for_data,)),
    "host-machine": ({"host": "HOST", "tab": "machine"}, (wait_for_data,)),
    "host-history": ({"host": "HOST", "tab": "history"}, ()),
    "sr": ({"sr": "SR", "view": "storage"}, ()),
    "sr-history": ({"sr": "SR", "view": "storage", "tab": "history"}, ()),
    "sr-disconnect": ({"sr": "SR", "view": "storage"}, (click("More"), click("Disconnect"))),
    "sr-more": ({"sr": "SR", "view": "storage"}, (click("More"),)),
    "sr-usage": ({"sr": "SR", "view": "storage", "tab": "usage"}, ()),
    "new-vm": ({}, (click("New VM"),)),
    "past": ({}, (click("History"), show_past_state)),
    "past-vm": ({"vm": "VM"}, (click("History"), show_past_state)),
    "lost": ({}, (disconnect,)),
}


def capture_views(
    page: Any,
    directory: Path,
    objects: dict[str, str],
    prefixes: tuple[str, ...] = ("",),
    widths: Collection[int] = (),
) -> None:
    """Save a screenshot of each view at each screen size, and print the layout problems.

    `objects` is the result of `sample_objects`. Only views whose names start with one of `prefixes`
    are captured, and only at `widths` unless that is empty. A view whose buttons the pool or the
    screen size does not offer is reported instead.
    """
    findings: dict[str, list[str]] = {}
    for width, height, color_schemes in SCREENS:
        if widths and width not in widths:
            continue
        page.set_viewport_size({"width": width, "height": height})
        for name, (parameters, steps) in VIEWS.items():
            if not name.startswith(prefixes) or (disconnect in steps and not IS_CHROMIUM):
                continue
            address = urlencode(
                {key: objects.get(value, value) for key, value in parameters.items()}
            )
            page.evaluate("address => { location.hash = address }", address or "view=")
            page.evaluate("document.querySelector('main').scrollTo(0, 0)")
            page.wait_for_timeout(RENDER_DELAY_MS)
            if not all(run_step(page, step) for step in steps):
                findings.setdefault("not offered", []).append(f"{name}-{width}")
                reset_view(page)
                continue
            for finding in page.evaluate(LAYOUT_CHECK_SCRIPT.read_text()):
                findings.setdefault(finding, []).append(f"{name}-{width}")
            for color_scheme in color_schemes if IS_CHROMIUM else ("light",):
                if IS_CHROMIUM:
                    page.emulate_media(color_scheme=color_scheme)
                page.screenshot(path=directory / f"{name}-{width}-{color_scheme}.png")
            reset_view(page)
    for finding, views in findings.items():
        print(f"{finding} [{len(views)}: {', '.join(views[:VIEWS_LISTED_MAX])}]")


def run_step(page: Any, step: Step) -> bool:
    """Run a step and wait for its effect. Return False if the view does not offer it."""
    if step(page) is False:
        return False
    page.wait_for_timeout(RENDER_DELAY_MS)
    return True


def reset_view(page: Any) -> None:
    """Go online again, and close any dialog, selection or past state that a view opened."""
    if IS_CHROMIUM:
        page.context.set_offline(False)
    page.unroute("**/jsonrpc")
    page.evaluate("document.querySelector('.rail-backdrop')?.click()")
    page.keyboard.press("Escape")
    for name in ("Cancel", "Close", "Return to present", "Clear selection", "Dismiss"):
        found = page.get_by_role("button", name=name, exact=True)
        if found.count():
            found.first.dispatch_event("click")


def sample_objects(xenapi: Any) -> dict[str, str]:
    """Return the UUIDs of the objects to show, by placeholder.

    "VM" is the VM with the most VBDs (preferably running), "HALTED" a halted VM, "HOST" the host with the most VMs, and
    "SR" the default SR. A UUID is "" if there is no such VM.
    """
    vms = [
        (len(vm["VBDs"]), vm["power_state"], vm["uuid"])
        for vm in xenapi.VM.get_all_records().values()
        if not (vm["is_a_template"] or vm["is_a_snapshot"] or vm["is_control_domain"])
    ]
    hosts = xenapi.host.get_all_records().values()
    (pool,) = xenapi.pool.get_all_records().values()
    return {
        "VM": max(vms, default=(0, "", ""))[2],
        "HALTED": next((uuid for _, state, uuid in vms if state == "Halted"), ""),
        "HOST": max(hosts, key=lambda host: len(host["resident_VMs"]))["uuid"],
        "SR": xenapi.SR.get_uuid(pool["default_SR"]),
    }


def main() -> None:
    """Capture the views for the pools named on the command line, or for all pools."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("pools", nargs="*", metavar="POOL", help=", ".join(POOLS))
    parser.add_argument("--views", nargs="+", default=[""], metavar="PREFIX")
    parser.add_argument("--widths", nargs="+", type=int, default=[], metavar="PIXELS")
    arguments = parser.parse_args()
    with running_browser() as browser:
        for name in arguments.pools or POOLS:
            hosts, fill = POOLS[name]
            directory = arguments.directory / name
            directory.mkdir(parents=True, exist_ok=True)
            with TemporaryDirectory() as data, running_pool(Path(data), hosts=hosts) as pool:
                with pool.session() as xenapi:
                    fill(xenapi)
                    if name == "typical":
                        add_incidents(xenapi, Path(data))
                    occupy_disks(xenapi, Path(data))
                    objects = sample_objects(xenapi)
                with logged_in(
                    browser, pool.server, pool.user, pool.password, tolerated="Failed to load"
                ) as page:
                    capture_views(
                        page, directory, objects, tuple(arguments.views), arguments.widths
                    )


if __name__ == "__main__":
    main()
