"""The masters' requests for the serial console logs that hosts keep.

A log belongs to a VM's reference, its `owner`, because another VM can reuse the UUID later.

See docs/design/guests.md#consoles.
"""

import re
from typing import Final

from msgspec import Struct, field

from shared.process.control_characters import UNSAFE_CHARACTERS

# The capability of a host whose agent answers these requests.
CONSOLE_LOG: Final = "console-log"
TAIL_BYTES_MAX: Final = 64 * 1024

# ECMA-48: control sequences, control strings within a line, and the remaining escape sequences.
_ESCAPE_SEQUENCE: Final = re.compile(
    r"\x1b(?:\[[0-?]*[ -/]*[@-~]|[\]PX^_][^\x07\x1b\n]*(?:\x07|\x1b\\)|[ -/]*[0-~])"
)
# Firmware and boot menus position the cursor instead of printing line breaks.
_CURSOR_POSITIONS: Final = re.compile(r"(?:\x1b\[[0-9;]*H)+")
_CARRIAGE_RETURNS: Final = re.compile(r"\r+\n?")


class ReadConsoleLog(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request the end of the output that the VM `owner` has written on this host."""

    vm_uuid: str
    owner: str


class ConsoleLogTail(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """At most TAIL_BYTES_MAX of raw output, and the Unix time at which the last byte was written."""

    data: bytes = b""
    written_at_s: int = 0


class SweepConsoleLogs(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Delete the logs in `obsolete` if they are still unused, and list the other unused logs.

    `obsolete` has entries of an earlier `UnusedConsoleLogs.owners`.
    """

    obsolete: dict[str, str] = field(default_factory=dict)


class UnusedConsoleLogs(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The owner of each log that no domain on the host uses, by VM UUID."""

    owners: dict[str, str] = field(default_factory=dict)


def plain_text(output: bytes) -> str:
    """Return a guest's terminal output without any control character but newlines and tabs.

    A terminal that prints the result sends no response and changes no setting.
    """
    text = _CURSOR_POSITIONS.sub("\n", output.decode(errors="replace"))
    text = _CARRIAGE_RETURNS.sub("\n", _ESCAPE_SEQUENCE.sub("", text))
    # XML cannot contain the last two characters.
    return UNSAFE_CHARACTERS.sub("", text).replace("\ufffe", "").replace("\uffff", "")
