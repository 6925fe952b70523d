"""Playwright's page API for Debian's Firefox and WebKit.

Playwright itself supports only its own builds of these browsers. Only the subset that our tests use
is implemented, and a test that needs more is skipped. Keys and clicks are real browser input
events.
"""

import base64
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from fnmatch import fnmatch
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final, NoReturn

import pytest

from tests.support.pool import until
from tests.support.webdriver.drivers import ENTER, Driver
from tests.support.webdriver.locators import SearchScope

# WebDriver's code for each key.
KEYS: Final = {
    "Backspace": "\ue003",
    "Alt": "\ue00a",
    "ArrowDown": "\ue015",
    "Control": "\ue009",
    "Delete": "\ue017",
    "End": "\ue010",
    "Enter": ENTER,
    "Escape": "\ue00c",
    "Shift": "\ue008",
    "Space": " ",
    "Tab": "\ue004",
}
SIZE: Final = (1280, 720)
# Records errors, Content Security Policy violations, and fetch requests.
WATCH: Final = """
    if (window.complaints) return;
    window.complaints = [];
    window.asked = [];
    const note = (text) => complaints.push(String(text));
    addEventListener("error", (event) => note(event.message));
    addEventListener("unhandledrejection", (event) => note(event.reason));
    addEventListener("securitypolicyviolation", (event) => note(`${event.violatedDirective}: ${event.blockedURI}`));
    const { fetch } = window;
    window.fetch = (url, options) => {
        asked.push({ url: String(url), post_data: options?.body });
        return fetch(url, options);
    };
"""


class Keyboard:
    """The keyboard of a page."""

    def __init__(self, page: Page) -> None:
        self._page = page

    def press(self, keys: str) -> None:
        """Press a key, or a combination such as Control+a."""
        pressed = [KEYS.get(key, key) for key in keys.split("+")]
        self._act([("keyDown", key) for key in pressed] + [("keyUp", key) for key in pressed[::-1]])

    def type(self, text: str) -> None:
        """Type a text, one key at a time."""
        self._act([(kind, letter) for letter in text for kind in ("keyDown", "keyUp")])

    def _act(self, steps: list[tuple[str, str]]) -> None:
        actions = [{"type": kind, "value": key} for kind, key in steps]
        self._page.act({"type": "key", "id": "keys", "actions": actions})


MOVE: Final = {"type": "pointerMove", "duration": 0}
DOWN: Final = {"type": "pointerDown", "button": 0}
UP: Final = {"type": "pointerUp", "button": 0}


class Mouse:
    """The mouse of a page, with only the primary button."""

    def __init__(self, page: Page) -> None:
        self._page = page

    def move(self, x: int, y: int) -> None:
        """Move the mouse to a position in the viewport."""
        self._act({**MOVE, "x": x, "y": y})

    def click(self, x: int, y: int) -> None:
        """Click at a position in the viewport."""
        self._act({**MOVE, "x": x, "y": y}, DOWN, UP)

    def down(self) -> None:
        """Skip the test, because these browsers do not support dragging through WebDriver."""
        pytest.skip("WebDriver does not support dragging")

    def _act(self, *actions: dict[str, Any]) -> None:
        kind = {"pointerType": "mouse"}
        self._page.act({"type": "pointer", "id": "mouse", "parameters": kind, "actions": actions})


class Page(SearchScope):
    """One tab of a browser."""

    def __init__(self, context: Context, driver: Driver, handle: str) -> None:
        self.page = self
        self.context = context
        self._driver = driver
        self._handle = handle
        self._listeners: dict[str, Callable[[Any], object]] = {}
        self.keyboard = Keyboard(self)
        self.mouse = Mouse(self)
        self.set_viewport_size({"width": SIZE[0], "height": SIZE[1]})

    def call(self, command: str, **parameters: Any) -> Any:
        """Execute a WebDriver command in this tab."""
        self._bring_to_front()
        return self._driver.call(command, **parameters)

    def _bring_to_front(self) -> None:
        if self._driver.tab != self._handle:
            self._driver.call("SwitchToWindow", handle=self._handle)
            self._driver.tab = self._handle

    def run(self, script: str, *arguments: Any) -> Any:
        """Run a script with these `arguments`, and return its result."""
        return self.call("ExecuteScript", script=script, args=arguments, sandbox=None)

    def act(self, source: dict[str, Any]) -> None:
        """Perform the actions of one WebDriver input source: the keyboard or the mouse."""
        self._bring_to_front()
        self._driver.act(source)
        # Tab can move the focus to the browser's own controls. Return it to the page.
        if not self.evaluate("document.hasFocus()"):
            self._driver.call("SwitchToWindow", handle=self._handle)

    def goto(self, url: str) -> None:
        """Navigate to a URL."""
        self.call("Navigate", url=url)
        self.run(WATCH)

    def reload(self) -> None:
        """Load the page again."""
        self.call("Refresh")
        self.run(WATCH)

    def go_back(self) -> None:
        """Go back to the previous entry of the history."""
        self.call("Back")

    @property
    def url(self) -> str:
        """The current URL."""
        return str(self.call("GetCurrentURL"))

    def evaluate(self, expression: str, argument: Any = None) -> Any:
        """Return the value of a JavaScript expression. A function is called with `argument`."""
        call = "typeof found === 'function' ? found(arguments[0]) : found"
        return self.run(f"const found = {expression};\nreturn {call}", argument)

    def wait_for_timeout(self, milliseconds: float) -> None:
        """Sleep for a fixed time."""
        # Fixed delay: the caller states the reason.
        time.sleep(milliseconds / 1_000)

    def set_viewport_size(self, size: dict[str, int]) -> None:
        """Resize the viewport, and wait until the page has the new size."""
        self._bring_to_front()
        self._driver.resize(size["width"], size["height"])
        wanted = [size["width"], size["height"]]
        until(
            lambda: self.run("return [innerWidth, innerHeight]") == wanted,
            what=f"the viewport size is {wanted}",
        )

    def screenshot(self, *, path: Path | str) -> None:
        """Save a screenshot of the viewport."""
        Path(path).write_bytes(base64.b64decode(self.call("TakeScreenshot", full=False)))

    def on(self, event: str, listener: Callable[[Any], object]) -> None:
        """Register a listener. Only "pageerror" is supported, and is called when the page closes."""
        self._listeners[event] = listener

    @contextmanager
    def expect_request(self, predicate: Callable[[Any], bool], **_options: Any) -> Iterator[None]:
        """After the block, wait until the page has made a request that matches `predicate`."""
        yield
        until(
            lambda: any(predicate(SimpleNamespace(**each)) for each in self.run("return asked")),
            what="the page makes the expected request",
        )

    def wait_for_url(self, pattern: str) -> None:
        """Wait until the URL matches a glob pattern."""
        until(lambda: fnmatch(self.url, pattern), what=f"the address is {pattern}")

    def _unsupported(self, *_arguments: Any, **_options: Any) -> NoReturn:
        pytest.skip("not supported with WebDriver")

    route = emulate_media = evaluate_handle = _unsupported

    def close(self) -> None:
        """Pass the page's errors to the "pageerror" listener, and close the tab."""
        listener = self._listeners.get("pageerror", print)
        for complaint in self.run("return window.complaints ?? []"):
            listener(complaint)
        others = self.call("CloseWindow")
        self._driver.tab = others[0]
        self._driver.call("SwitchToWindow", handle=others[0])


class Browser:
    """Firefox or WebKit."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    def new_context(self, *, has_touch: bool = False, **_options: Any) -> Context:
        """Return a new context for opening tabs. Certificate errors are always ignored."""
        if has_touch:
            pytest.skip("WebDriver has no touch screen")
        return Context(self._driver)


class Context:
    """Tabs that are closed together."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._pages: list[Page] = []

    def set_default_timeout(self, _milliseconds: float) -> None:
        """Do nothing, because all waits use the timeout of `until`."""

    def new_page(self) -> Page:
        """Open another tab."""
        handle = self._driver.call("NewWindow", type="window")["handle"]
        self._pages.append(Page(self, self._driver, handle))
        return self._pages[-1]

    def close(self) -> None:
        """Close all tabs of this context."""
        for page in self._pages:
            page.close()
