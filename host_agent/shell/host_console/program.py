"""The host console process: runs a login on a new pseudo-terminal for one viewer.

Usage: `python -m host_agent.shell.host_console.program PROTOCOL HOST COMMAND…`

The viewer is connected to standard input and output. It receives the terminal's bytes or, if it is
a VNC viewer, a rendered screen. A separate process isolates the agent from both the viewer's input
and the terminal's output.

A new login starts after each logout. When the viewer disconnects, the terminal is hung up, which
terminates its programs as usual.
"""

import errno
import fcntl
import os
import pty
import select
import struct
import sys
import termios
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from host_agent.core.host_console.rfb import RfbError, RfbServer
from host_agent.core.host_console.text_screen import COLUMNS, ROWS, TextScreen

_FONT: Final = Path(__file__).with_name("spleen.txt")
_CHUNK_BYTES: Final = 4_096
# How often the login process is checked, and the delay before the next login starts.
_LOGIN_POLL_INTERVAL_S: Final = 1.0
_READ_RETRY_DELAY_S: Final = 0.05
_OOM_SCORE: Final = Path("/proc/self/oom_score_adj")
_VIEWER_IN, _VIEWER_OUT = 0, 1


class TextView:
    """The adapter for a viewer that is itself a terminal. Bytes pass through unchanged."""

    term = "vt100"

    def __init__(self) -> None:
        self._output = bytearray()

    def on_viewer_input(self, data: bytes) -> bytes:
        """Return the viewer's input unchanged, as input for the terminal."""
        return data

    def on_terminal_output(self, data: bytes) -> bytes:
        """Buffer the terminal's output for the viewer, and return an empty reply."""
        self._output += data
        return b""

    def output(self) -> bytes:
        """Return and clear the output that is buffered for the viewer."""
        data = bytes(self._output)
        self._output.clear()
        return data


class ScreenView:
    """The adapter for a VNC viewer, which renders the terminal as a screen."""

    term = "linux"

    def __init__(self, host: str) -> None:
        self._screen = TextScreen(load_font())
        self._server = RfbServer(self._screen, host)

    def on_viewer_input(self, data: bytes) -> bytes:
        """Process RFB data from the viewer, and return the keystrokes as terminal input."""
        self._server.receive(data)
        typed = bytes(self._server.typed)
        self._server.typed.clear()
        return typed

    def on_terminal_output(self, data: bytes) -> bytes:
        """Render the terminal's output, and return the replies to any terminal queries in it."""
        self._screen.write(data)
        replies = bytes(self._screen.answers)
        self._screen.answers.clear()
        return replies

    def output(self) -> bytes:
        """Return the pending RFB data, including a screen update if the viewer awaits one."""
        self._server.send_update()
        data = bytes(self._server.output)
        self._server.output.clear()
        return data


View = TextView | ScreenView


def load_font() -> Mapping[str, bytes]:
    """Load the console font, and return the 8x16 bitmap of each supported character."""
    lines = (line.split() for line in _FONT.read_text().splitlines() if line[0] != "#")
    return {chr(int(number, 16)): bytes.fromhex(bits) for number, bits in lines}


def main(protocol: str, host: str, *command: str) -> None:
    """Fork into the background, and serve logins until the viewer disconnects.

    Args:
        protocol: "rfb" for a VNC viewer. Any other value passes the terminal's bytes through.
        host: the name that a VNC viewer shows for the screen.
        command: the login command and its arguments.
    """
    if os.fork():
        os._exit(0)
    os.setsid()
    if os.access(_OOM_SCORE, os.W_OK):
        _OOM_SCORE.write_text("0")  # Do not inherit the agent's OOM protection.
    view = ScreenView(host) if protocol == "rfb" else TextView()
    while _serve(view, command):
        time.sleep(_LOGIN_POLL_INTERVAL_S)


def _serve(view: View, command: tuple[str, ...]) -> bool:
    """Run `command` on a new pseudo-terminal, and relay data until either side ends.

    Returns:
        True if the login has exited. False if the viewer has disconnected, or after an I/O or RFB
        error. The terminal is hung up in either case.
    """
    login, terminal = pty.fork()
    if not login:
        _exec_login(command, view.term)
    fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("4H", ROWS, COLUMNS, 0, 0))
    os.set_blocking(terminal, False)
    try:
        while _relay(view, terminal):
            if os.waitpid(login, os.WNOHANG)[0]:
                return True
    except OSError, RfbError:
        return False
    finally:
        os.close(terminal)
    return False


def _exec_login(command: tuple[str, ...], term: str) -> None:
    """Replace this process with the login command, or print the error and exit.

    The command's environment contains only a fixed PATH, and `term` as TERM.
    """
    environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "TERM": term}
    try:
        # The login of util-linux would exit without a message.
        if Path(command[0]).name == "login" and os.geteuid() != 0:
            raise PermissionError(errno.EPERM, "the agent does not run as root")
        os.execvpe(command[0], command, environment)  # noqa: S606 - the configured command
    except OSError as error:
        print(f"{command[0]}: {error.strerror}", flush=True)  # noqa: T201 - shown to the viewer
        os._exit(1)


def _relay(view: View, terminal: int) -> bool:
    """Relay the available data in both directions. Return False if the viewer disconnected.

    Waits up to _LOGIN_POLL_INTERVAL_S for data.
    """
    ready, _, _ = select.select([_VIEWER_IN, terminal], [], [], _LOGIN_POLL_INTERVAL_S)
    typed = b""
    if _VIEWER_IN in ready:
        if not (data := os.read(_VIEWER_IN, _CHUNK_BYTES)):
            return False
        typed += view.on_viewer_input(data)
    if terminal in ready:
        typed += view.on_terminal_output(_read_terminal(terminal))
    _write_terminal(terminal, typed)
    output = view.output()
    while output:
        output = output[os.write(_VIEWER_OUT, output) :]
    return True


def _read_terminal(terminal: int) -> bytes:
    try:
        return os.read(terminal, _CHUNK_BYTES)
    except OSError:
        # No process has the terminal open. This happens briefly during login, and when the programs
        # exit.
        time.sleep(_READ_RETRY_DELAY_S)
        return b""


def _write_terminal(terminal: int, typed: bytes) -> None:
    """Write input to the terminal. As with a keyboard, input is lost if the buffer is full."""
    if typed:
        try:
            os.write(terminal, typed)
        except BlockingIOError:
            return


if __name__ == "__main__":
    main(*sys.argv[1:])
