"""Takes the documentation's screenshots of the web UI (`poe screenshot`).

It starts a new simulated pool, and requires Chromium.
"""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from bench.ui.pools import fill_with_typical, occupy_disks
from tests.support.browser import running_browser
from tests.support.cluster import PASSWORD, USER, running_cluster

DIRECTORY: Final = Path(__file__).parent
# The time until the hosts have collected enough samples for a ten-minute chart.
METRICS_DELAY_MS: Final = 600_000
RENDER_DELAY_MS: Final = 1_000


def main() -> None:
    """Create a pool with three masters and example VMs, and replace all screenshots."""
    with tempfile.TemporaryDirectory() as name, running_cluster(Path(name)) as cluster:
        with cluster.session() as xenapi:
            _fill_pool(xenapi, Path(name))
        server = f"https://{cluster.addresses[cluster.wait_for_leader()]}"
        with _open_web_ui(server, USER, PASSWORD) as page:
            page.wait_for_timeout(METRICS_DELAY_MS)
            with cluster.session() as xenapi:
                # The example's backup target does not exist, which raises an alert.
                xenapi.message.destroy_many(xenapi.message.get_all())
            _take_screenshots(page)


def _fill_pool(xenapi: Any, directory: Path) -> None:
    fill_with_typical(xenapi)
    occupy_disks(xenapi, directory)
    (web2,) = xenapi.VM.get_by_name_label("web2")
    xenapi.VM.pool_migrate(web2, xenapi.host.get_by_name_label("host3")[0], {})


@contextmanager
def _open_web_ui(server: str, user: str, password: str) -> Iterator[Any]:
    with running_browser() as browser:
        page = browser.new_page(
            viewport={"width": 1440, "height": 900}, color_scheme="light", ignore_https_errors=True
        )
        page.goto(f"{server}/ui/")
        page.get_by_label("User").fill(user)
        page.get_by_label("Password").fill(password)
        page.get_by_role("button", name="Log in").click()
        page.get_by_role("region", name="Pool status").wait_for()
        yield page


def _take_screenshots(page: Any) -> None:
    page.get_by_text("The pool is healthy").wait_for()
    _save_screenshot(page, "page-dashboard.png")
    page.get_by_role("link", name="Hosts", exact=True).click()
    page.get_by_role("link", name="web2").click()
    page.locator(".explanation").first.wait_for()
    page.locator("figure canvas").last.wait_for()
    _save_screenshot(page, "page.png")
    page.emulate_media(color_scheme="dark")
    page.get_by_role("link", name="host1", exact=True).click()
    page.get_by_role("button", name="More").click()
    page.get_by_role("button", name="Preview failover").click()
    page.get_by_role("region", name="Failover preview for host1").wait_for()
    page.locator("figure canvas").last.wait_for()
    _save_screenshot(page, "page-what-if.png")
    page.emulate_media(color_scheme="light")
    page.get_by_role("link", name="web2").click()
    page.get_by_role("complementary").get_by_role("link", name="History").click()
    page.locator(".event-list > li").filter(has_text="Started web2").get_by_role(
        "button"
    ).first.click()
    page.get_by_role("region", name="Timeline").get_by_role("status").wait_for()
    _save_screenshot(page, "page-past.png")


def _save_screenshot(page: Any, name: str) -> None:
    page.mouse.move(0, 0)  # Avoid hover effects.
    page.wait_for_timeout(RENDER_DELAY_MS)
    page.locator("header .lost").wait_for(state="hidden")
    page.screenshot(path=DIRECTORY / name)


if __name__ == "__main__":
    main()
