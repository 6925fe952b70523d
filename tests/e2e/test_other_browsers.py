"""A smoke test of the web UI in Firefox and WebKit, with native key presses and clicks.

`make test-slow` runs further web UI tests in these browsers, with VMPOOL_BROWSER=firefox or
webkit.
"""

from collections.abc import Iterator
from contextlib import closing
from typing import Any, Final

import pytest

from tests.e2e.conftest import MakeVm
from tests.support.browser import new_context, open_view, running_browser
from tests.support.input_devices import HAS_FOCUS
from tests.support.pool import RunningPool, until
from tests.support.webdriver.drivers import missing_packages

pytestmark = pytest.mark.nightly

# Returns whether a click on the center of an element would reach it without scrolling.
IS_IN_FRONT: Final = """element => {
    const { x, y, width, height } = element.getBoundingClientRect();
    return element.contains(document.elementFromPoint(x + width / 2, y + height / 2));
}"""


@pytest.fixture(scope="module", params=["firefox", "webkit"])
def browser(request: pytest.FixtureRequest) -> Iterator[Any]:
    """Each of them in turn."""
    if lacks := missing_packages(request.param):
        pytest.skip(f"needs {lacks} (as Debian calls it)")
    with running_browser(request.param) as browser:
        yield browser


def test_logging_in_still_works_after_pressing_escape(
    browser: Any, simulated_pool: RunningPool
) -> None:
    with closing(new_context(browser)) as context:
        page = context.new_page()
        page.goto(f"{simulated_pool.server}/ui/")
        user = page.get_by_label("User")

        user.press("Escape")
        page.keyboard.press("Escape")

        assert user.is_visible()


def test_web_ui_smoke_test(page: Any, xenapi: Any, hosts: dict[str, str], make_vm: MakeVm) -> None:
    make_vm("at rest")
    xenapi.VM.start_on(make_vm("at work"), hosts["host1"], False, False)
    for view in ("Dashboard", "VMs", "Storage", "Networks", "Backups", "Pool", "Hosts"):
        open_view(page, view)

    page.get_by_role("link", name="at rest").click()
    page.get_by_role("complementary", name="at rest").wait_for()
    other = page.get_by_role("link", name="at work")
    until(lambda: other.evaluate(IS_IN_FRONT), what="the other element is still visible")
    other.click()
    panel = page.get_by_role("complementary", name="at work")
    panel.wait_for()
    page.get_by_role("button", name="Log out").focus()
    page.keyboard.press("Tab")
    assert panel.evaluate("panel => panel.contains(document.activeElement)"), "it comes first"

    panel.get_by_role("link", name="Console").press("Enter")
    console = panel.locator(".xterm-rows")
    console.get_by_text("on host1").wait_for()
    page.keyboard.type("hello")
    page.keyboard.press("Enter")
    console.get_by_text("hello").wait_for()  # a simulated guest repeats it
    page.keyboard.press("Control+Alt")
    full_screen = panel.get_by_role("button", name="Full screen")
    until(lambda: full_screen.evaluate(HAS_FOCUS), what="the console is left")
