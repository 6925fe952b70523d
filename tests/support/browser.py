"""Opens the web UI in a browser, for tests and screenshots.

A JavaScript error or a Content Security Policy violation fails the test. While a browser runs, its
thread cannot run another event loop, so a browser fixture must have at most module scope.
"""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from tests.support.pool import WAIT_TIMEOUT_S
from tests.support.webdriver.drivers import CHROMIUM, DRIVERS, missing_packages
from tests.support.webdriver.page import Browser

playwright = pytest.importorskip("playwright.sync_api", reason="needs the package playwright")

CHROMIUM_WRAPPER: Final = Path(__file__).with_name("undisturbed_chromium.py")
UI_TIMEOUT_MS: Final = 100_000  # the first page loads slowly on a busy machine
# Matches the browser's errors when the connection to a master or a guest console is lost.
CONNECTION_ERRORS: Final = "Failed to load|WebSocket connection|Failed when connecting"
# The default browser: chromium, firefox or webkit.
BROWSER: Final = os.environ.get("VMPOOL_BROWSER", CHROMIUM)
needs_browser: Final = pytest.mark.skipif(
    missing_packages(BROWSER) != "", reason=f"needs the Debian package {missing_packages(BROWSER)}"
)
# For a test that changes the pool before its first call that WebDriver does not support.
needs_playwright: Final = pytest.mark.skipif(
    BROWSER != CHROMIUM, reason="not supported with WebDriver"
)


@contextmanager
def running_browser(name: str = BROWSER) -> Iterator[Any]:
    """Run a headless browser during the block."""
    if name != CHROMIUM:
        with DRIVERS[name]() as driver:
            yield Browser(driver)
        return
    with playwright.sync_playwright() as running:
        # Chromium runs as root only without its sandbox. It loads only our own web UI.
        browser = running.chromium.launch(
            executable_path=CHROMIUM_WRAPPER, args=["--no-sandbox"], timeout=UI_TIMEOUT_MS
        )
        yield browser
        browser.close()


def new_context(browser: Any, **device: Any) -> Any:
    """Return a new browser context, with timeouts that suffice on a busy machine.

    The context ignores certificate errors. `device` has Playwright's options, such as `viewport`.
    """
    context = browser.new_context(ignore_https_errors=True, **device)
    context.set_default_timeout(UI_TIMEOUT_MS)
    return context


@contextmanager
def logged_in(
    browser: Any, server: str, user: str, password: str, *, tolerated: str = "", **device: Any
) -> Iterator[Any]:
    """Open the Hosts view in a new browser context, log in, and yield the page.

    The page is yielded after it has sent `event.from`. Before that, it may show a VM without
    knowing its allowed operations. Browser errors fail the test at the end of the block.

    Args:
        tolerated: A regular expression for the browser errors that are allowed.
        device: Playwright's context options, such as `viewport`.
    """
    errors: list[str] = []
    # Without a GPU, a spinner costs a quarter of a CPU for as long as a test waits for its task.
    device.setdefault("reduced_motion", "reduce")
    with closing(new_context(browser, **device)) as context:
        page = context.new_page()
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda line: errors.append(line.text) if _is_error(line) else None)
        page.goto(f"{server}/ui/#view=hosts")
        page.get_by_label("User").fill(user)
        page.get_by_label("Password").fill(password)
        with page.expect_request(
            lambda request: "event.from" in (request.post_data or ""),
            timeout=1_000 * WAIT_TIMEOUT_S,
        ):
            page.get_by_role("button", name="Log in").click()
        yield page
    unexpected = [each for each in errors if not tolerated or not re.search(tolerated, each)]
    assert not unexpected, unexpected


def _is_error(line: Any) -> bool:
    """Return whether a console message is an error of the web UI.

    Metrics are polled in the background, so a poll can be the first request after a session's end.
    The status 401 is then the correct response, although the browser logs it.
    """
    is_late_poll = "status of 401" in line.text and "/rrd_updates" in line.location["url"]
    return line.type == "error" and not is_late_poll


def open_view(page: Any, name: str) -> Any:
    """Click the link to a view of the web UI, and return its locator once it is rendered."""
    page.locator("header").wait_for()
    if (toggle := page.get_by_role("button", name="Navigation", exact=True)).is_visible():
        toggle.click()  # a narrow screen hides the sidebar
    page.get_by_role("navigation", name="Views").get_by_role("link", name=name, exact=True).click()
    page.locator("header h1").filter(has_text=name).wait_for()
    view = page.locator("main > :not(.running-tasks)")
    view.first.wait_for()
    return view


def region(page: Any, name: str) -> Any:
    """Return the locator of the ARIA region with this name."""
    return page.get_by_role("region", name=name, exact=True)


def table_row(page: Any, name: str) -> Any:
    """Return the locator of the table row with this name."""
    return page.get_by_role("row", name=name, exact=True)


def open_form(page: Any, name: str) -> Any:
    """Open the dialog whose button and form have this name, and return the form's locator."""
    page.get_by_role("button", name=name).click()
    return page.get_by_role("form", name=name)


def answer_calls(page: Any, method: str, answer: Callable[..., Any]) -> None:
    """Answer an API method instead of the pool, unless `answer` returns None for its parameters."""

    def respond(route: Any) -> None:
        call = route.request.post_data_json
        result = answer(*call["params"][1:]) if call["method"] == method else None
        if result is None:
            route.fallback()
        else:
            route.fulfill(json={"jsonrpc": "2.0", "id": call["id"], "result": result})

    page.route("**/jsonrpc", respond)


def reload_with(page: Any, table: str, **fields: Any) -> None:
    """Reload the page, and replace these fields in all records of a class until they change."""

    def respond(route: Any) -> None:
        if route.request.post_data_json["method"] != "event.get_tables":
            route.continue_()
            return
        try:
            body = route.fetch().json()
        except playwright.Error:
            return  # the test has ended, and its page is closed
        if columns := body["result"]["tables"].get(table):
            assert fields.keys() <= columns.keys()
            columns |= {name: [value] * len(columns["ref"]) for name, value in fields.items()}
        route.fulfill(json=body)

    page.route("**/jsonrpc", respond)
    page.reload()
