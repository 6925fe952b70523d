"""Starts Debian's Firefox and WebKit, and sends WebDriver commands to them.

Firefox accepts the commands directly through its Marionette protocol. WebKit is WebKitGTK's
MiniBrowser, which has Safari's engine. Neither opens a visible window.
"""

import http.client
import json
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, Protocol

from shared.process.programs import die_with_parent
from tests.support.parallel import free_port
from tests.support.pool import until

CHROMIUM: Final = "chromium"
FIREFOX: Final = "firefox-esr"
WEBKIT: Final = "WebKitWebDriver"
MINI_BROWSERS: Final = "*/webkit*gtk-*/MiniBrowser"
SCREEN: Final = "2600x1600x24"
RESPONSE_TIMEOUT_S: Final = 100.0
INSECURE: Final = {"acceptInsecureCerts": True}
# Shrinks MiniBrowser's toolbars, which would otherwise prevent a window as narrow as a phone.
STYLE: Final = "* { min-width: 0; padding: 0; margin: 0; font-size: 1px; }"
RESIZE: Final = """
    const [width, height] = arguments;
    gBrowser.selectedBrowser.style = `flex: none; width: ${width}px; height: ${height}px`;
"""
IS_LIST_OPEN: Final = """
    return document.getElementById("ContentSelectDropdownPopup")?.state === "open";
"""
HAS_OPEN_LIST: Final = "return document.querySelector('select:open') !== null"
ENTER: Final = "\ue007"
SETTINGS: Final = {
    "marionette.port": 0,
    "browser.shell.checkDefaultBrowser": False,
    "browser.startup.homepage_override.mstone": "ignore",
    "datareporting.policy.dataSubmissionEnabled": False,
    "app.update.disabledForTesting": True,
    "dom.disable_open_during_load": False,
    "security.sandbox.warn_unprivileged_namespaces": False,
    # Report a mouse that supports hovering.
    "ui.primaryPointerCapabilities": 6,
    "ui.allPointerCapabilities": 6,
    # With these, Firefox starts twice as fast on a busy machine.
    "browser.startup.page": 0,
    "dom.ipc.processPrelaunch.enabled": False,
    "extensions.enabledScopes": 0,
    "fission.autostart": False,
    "gfx.webrender.software": True,
}


class DriverError(Exception):
    """The browser has rejected a command."""


class Driver(Protocol):
    """A browser that accepts WebDriver commands."""

    # The handle of the tab that receives the commands.
    tab: str

    def call(self, command: str, **parameters: Any) -> Any:
        """Execute a command, given by its Marionette name, and return its result."""

    def resize(self, width: int, height: int) -> None:
        """Set the size of the viewport, in pixels."""

    def act(self, source: dict[str, Any]) -> None:
        """Perform the actions of one WebDriver input source: the keyboard or the mouse."""


class HttpDriver:
    """A client of the standard WebDriver protocol over HTTP."""

    # The HTTP method and path of each command.
    COMMANDS: Final = {
        "Back": ("POST", "back"),
        "CloseWindow": ("DELETE", "window"),
        "ElementClick": ("POST", "element/{id}/click"),
        "ElementSendKeys": ("POST", "element/{id}/value"),
        "ExecuteScript": ("POST", "execute/sync"),
        "GetCurrentURL": ("GET", "url"),
        "GetWindowHandles": ("GET", "window/handles"),
        "Navigate": ("POST", "url"),
        "NewWindow": ("POST", "window/new"),
        "PerformActions": ("POST", "actions"),
        "Refresh": ("POST", "refresh"),
        "SetWindowRect": ("POST", "window/rect"),
        "SwitchToWindow": ("POST", "window"),
        "TakeScreenshot": ("GET", "screenshot"),
    }

    def __init__(self, port: int, capabilities: dict[str, Any]) -> None:
        self.tab = ""
        self._connection = http.client.HTTPConnection("127.0.0.1", port, timeout=RESPONSE_TIMEOUT_S)
        self._connection.connect()
        wanted = {"capabilities": {"alwaysMatch": capabilities}}
        self._session = self._request("POST", "/session", wanted)["sessionId"]

    def call(self, command: str, **parameters: Any) -> Any:
        """Execute a command, and return its result."""
        method, path = self.COMMANDS[command]
        return self._request(
            method, f"/session/{self._session}/{path.format(**parameters)}", parameters
        )

    def resize(self, width: int, height: int) -> None:
        """Resize the window so that the viewport, without the toolbars, has this size."""
        bars = self.call("ExecuteScript", script="return outerHeight - innerHeight", args=[])
        self.call("SetWindowRect", x=0, y=0, width=width, height=height + bars)

    def act(self, source: dict[str, Any]) -> None:
        """Perform the actions of one input source."""
        self.call("PerformActions", actions=[source])

    def end(self) -> None:
        """End the session, which also closes the browser."""
        with closing(self._connection):
            self._request("DELETE", f"/session/{self._session}", {})

    def _request(self, method: str, path: str, parameters: dict[str, Any]) -> Any:
        body = json.dumps(parameters) if method == "POST" else None
        enable_quick_ack(self._connection.sock)
        self._connection.request(method, path, body, {"Content-Type": "application/json"})
        response = self._connection.getresponse()
        value = json.load(response)["value"]
        if response.status != http.client.OK:
            raise DriverError(f"{value['error']}: {value['message']}")
        return value


class MarionetteDriver:
    """A client of Firefox's Marionette protocol, which uses length-prefixed JSON messages."""

    def __init__(self, port: int) -> None:
        self.tab = ""
        self._connection = socket.create_connection(("127.0.0.1", port), timeout=RESPONSE_TIMEOUT_S)
        self._messages = self._connection.makefile("rb")
        self._read()
        self.call("NewSession", **INSECURE)

    def call(self, command: str, **parameters: Any) -> Any:
        """Execute a command, and return its result."""
        family = "" if ":" in command else "WebDriver:"
        enable_quick_ack(self._connection)
        request = json.dumps([0, 0, f"{family}{command}", parameters]).encode()
        self._connection.sendall(b"%d:%s" % (len(request), request))
        _, _, error, result = self._read()
        if error:
            raise DriverError(f"{error['error']}: {error['message']}")
        return result["value"] if isinstance(result, dict) and "value" in result else result

    def resize(self, width: int, height: int) -> None:
        """Resize only the viewport, because a Firefox window cannot be as narrow as a phone."""
        self._call_in_window("ExecuteScript", script=RESIZE, args=[width, height])

    def act(self, source: dict[str, Any]) -> None:
        """Perform the actions of one input source.

        An open drop-down list belongs to the browser's window, and keys sent to the page bypass it.
        The window opens and closes the list some time after the key.
        """
        if source["type"] != "key" or not self._has_open_list():
            self.call("PerformActions", actions=[source])
            return
        until(
            lambda: self._call_in_window("ExecuteScript", script=IS_LIST_OPEN, args=[]),
            what="the window shows the list",
        )
        self._call_in_window("PerformActions", actions=[source])
        if source["actions"][-1]["value"] == ENTER:
            until(lambda: not self._has_open_list(), what="the list is closed")

    def _has_open_list(self) -> bool:
        return bool(self.call("ExecuteScript", script=HAS_OPEN_LIST, args=[]))

    def _call_in_window(self, command: str, **parameters: Any) -> Any:
        """Execute a command in the browser's own user interface instead of the page."""
        self.call("Marionette:SetContext", value="chrome")
        try:
            return self.call(command, **parameters)
        finally:
            self.call("Marionette:SetContext", value="content")

    def end(self) -> None:
        """Disconnect. The browser keeps running until its process is terminated."""
        self._messages.close()
        self._connection.close()

    def _read(self) -> Any:
        length = b"".join(iter(lambda: self._messages.read(1), b":"))
        return json.loads(self._messages.read(int(length)))


def enable_quick_ack(connection: socket.socket) -> None:
    """Disable delayed ACKs for the next response.

    Both browsers send each response in two parts, and would wait 40 ms between them.
    """
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)


@contextmanager
def running_process(*argv: str, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run a process until the block ends or the test process dies."""
    options = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, **options}
    with subprocess.Popen(argv, preexec_fn=die_with_parent, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def running_firefox() -> Iterator[Driver]:
    """Run Firefox with a new profile."""
    with TemporaryDirectory(prefix="firefox", ignore_cleanup_errors=True) as directory:
        port = Path(directory) / "MarionetteActivePort"
        preferences = [
            f"user_pref({json.dumps(key)}, {json.dumps(SETTINGS[key])});" for key in SETTINGS
        ]
        (Path(directory) / "user.js").write_text("\n".join(preferences))
        options = (
            "--headless",
            "--marionette",
            "--remote-allow-system-access",
            "--profile",
            directory,
        )
        with running_process(FIREFOX, *options, env={**os.environ, "HOME": directory}):
            until(lambda: port.exists() and port.read_text(), what="Firefox accepts commands")
            driver = MarionetteDriver(int(port.read_text()))
            try:
                yield driver
            finally:
                driver.end()


@contextmanager
def running_webkit() -> Iterator[Driver]:
    """Run WebKit on its own virtual display (Xvfb)."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="webkit")))
        for version in ("gtk-3.0", "gtk-4.0"):
            (directory / version).mkdir()
            (directory / version / "gtk.css").write_text(STYLE)
        reading, writing = os.pipe()
        screen = ("-displayfd", str(writing), "-screen", "0", SCREEN, "-nolisten", "tcp")
        stack.enter_context(running_process("Xvfb", *screen, pass_fds=(writing,)))
        os.close(writing)
        with open(reading) as display_pipe:
            display = f":{display_pipe.readline().strip()}"
        port = free_port()
        # Otherwise pages would see the invalid language "C".
        language = {"LC_ALL": "", "LANG": "en_US.UTF-8"}
        environment = {
            **os.environ,
            **language,
            "DISPLAY": display,
            "XDG_CONFIG_HOME": str(directory),
        }
        stack.enter_context(running_process(WEBKIT, f"--port={port}", env=environment))
        until(lambda: _listens(port), what="WebKit's driver accepts commands")
        (browser, *_) = Path("/usr/lib").glob(MINI_BROWSERS)
        options = {"binary": str(browser), "args": ["--automation"]}
        driver = HttpDriver(port, {**INSECURE, "webkitgtk:browserOptions": options})
        stack.callback(driver.end)
        yield driver


def _listens(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


DRIVERS: Final = {"firefox": running_firefox, "webkit": running_webkit}
# The executables that each browser needs, with their Debian packages.
EXECUTABLES: Final = {
    CHROMIUM: {"chromium-headless-shell": "chromium-headless-shell"},
    "firefox": {FIREFOX: FIREFOX},
    "webkit": {WEBKIT: "webkit2gtk-driver", "Xvfb": "xvfb"},
}


def missing_packages(browser: str) -> str:
    """Return the missing Debian packages of a browser, separated by spaces; "" if none."""
    return " ".join(
        name for program, name in EXECUTABLES[browser].items() if not shutil.which(program)
    )
