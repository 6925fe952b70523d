"""Terminal output: tables, colored states and JSON.

Object names are untrusted input. They are never interpreted as markup, and cannot send control
sequences to the terminal or start a new table row. Output that is not a terminal gets plain text
with very long lines, so that pipes see whole lines. Results and JSON go to standard output, and
progress and diagnostics go to standard error.
"""

import getpass
import json
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, is_dataclass
from functools import cached_property, partial
from itertools import zip_longest
from operator import le
from typing import Any, Final

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from shared.process.control_characters import UNSAFE_CHARACTERS, sanitize_line, sanitize_text
from shared.process.text_files import read_standard_input
from vmpool.client.errors import wrap_os_error
from vmpool.client.output.json_results import COLLECTOR
from vmpool.client.progress import Meter, Notice, TransferCallback, status_notifier

PIPE_COLUMNS: Final = 400
UUID_SHORT: Final = 8
# The number of spaces between two columns.
GAP: Final = 2
# The minimum width of a column that wraps.
WRAPPED_COLUMNS_MIN: Final = 6
WRAPPING_COLUMNS: Final = frozenset({"NAME", "NOTES", "ACTION", "ACTIVITY"})
# Terminals of at least this width show whole UUIDs.
WIDE_COLUMNS: Final = 110
STATE_STYLES: Final = {
    "Running": "green",
    "Paused": "yellow",
    "Suspended": "yellow",
    "Halted": "dim",
    "live": "green",
    "disabled": "yellow",
    "joining": "yellow",
    "recovering": "yellow",
    "degraded": "bold yellow",
    "unresponsive": "bold yellow",
    "rebooting": "yellow",
    "off": "dim",
    "lost": "bold red",
    "unreachable": "bold red",
}
NOTICE_STYLES: Final = {
    Notice.INFO: "dim",
    Notice.WARNING: "yellow",
    Notice.ERROR: "red",
    Notice.RESULT: "",
    Notice.PASSED: "green",
}


class Terminal:
    """A command's standard output and standard error. Implements `Progress`."""

    def __init__(self, *, is_json: bool = False) -> None:
        self.is_json = is_json

    @cached_property
    def out(self) -> Console:
        """The console for results (standard output)."""
        return _console(is_error=False)

    @cached_property
    def err(self) -> Console:
        """The console for progress, diagnostics and errors (standard error)."""
        return _console(is_error=True)

    def print_json(self, value: Any) -> None:
        """Declare a command's result if --json was given. Otherwise, do nothing.

        The entry point prints the result when the command has ended, and several as an array.
        """
        if not self.is_json:
            return
        if collector := COLLECTOR.get():
            collector.results.append(value)
        else:
            print(as_json(value))

    def expect_json_array(self) -> None:
        """Make the command's JSON result an array, however many results it declares."""
        if collector := COLLECTOR.get():
            collector.results.is_array = True

    def print_json_line(self, value: Any) -> None:
        """Print an item of a stream immediately, as one line, if --json was given."""
        if self.is_json:
            stdout = collector.stdout if (collector := COLLECTOR.get()) else sys.stdout
            print(as_json(value, is_compact=True), file=stdout, flush=True)

    def print_text(self, text: str, style: str = "") -> None:
        """Print a line of text to standard output, unless --json was given."""
        if not self.is_json:
            self.out.print(Text(text, style=style))

    def note_if_unchanged(self, before: object, after: object) -> None:
        """Tell the user if a command has found everything as it was asked to make it."""
        if before == after:
            self.print_note("Nothing was changed, because that was already the case.")

    def print_note(self, text: str, style: str = "dim") -> None:
        """Print a diagnostic line to standard error, even with --json."""
        self.err.print(Text(text, style=style))

    def notify(self, text: str, kind: Notice = Notice.INFO) -> None:
        """Print an operation's message: results with `print_text`, others with `print_note`."""
        write = self.print_text if kind in {Notice.RESULT, Notice.PASSED} else self.print_note
        write(text, NOTICE_STYLES[kind])

    def track_task(self, description: str) -> AbstractContextManager[Meter]:
        """Return a context manager that yields the progress callback for one task.

        It draws a bar on an interactive terminal without --json. Otherwise it prints each new
        status text.
        """
        if not self._draws_bars:
            return nullcontext(status_notifier(self, description))
        from vmpool.client.output.bars import task_bar

        return task_bar(self.err, description)

    def track_transfer(self, description: str) -> AbstractContextManager[TransferCallback]:
        """Return a context manager that yields the progress callback for one data transfer.

        It draws a bar on an interactive terminal without --json, and otherwise shows nothing.
        """
        if not self._draws_bars:
            return nullcontext(lambda _moved, _size: None)
        from vmpool.client.output.bars import transfer_bar

        return transfer_bar(self.err, description)

    @property
    def _draws_bars(self) -> bool:
        return not self.is_json and self.err.is_terminal


class _Console(Console):
    """A console that sanitizes control characters in text, and emits only its own."""

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterator[Segment]:
        for segment in super().render(renderable, options):
            if segment.control:
                yield segment
            else:
                yield Segment(sanitize_text(segment.text), segment.style)


class _Table(Table):
    """A table that sanitizes each cell to one line, and renders its rows itself for speed.

    rich needs a millisecond per row, and truncates the cells that do not fit.
    """

    def add_row(self, *cells: RenderableType | None, **row: Any) -> None:
        super().add_row(*map(_sanitize_cell, cells), **row)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        columns = [
            [Text(str(column.header), "bold"), *map(_cell_of, column.cells)]
            for column in self.columns
        ]
        lengths = [[cell_len(str(cell)) for cell in column] for column in columns]
        widths = self._widths([*map(max, lengths)], options.max_width)
        is_right = [column.justify == "right" for column in self.columns]
        for row, needed in zip(zip(*columns, strict=True), zip(*lengths, strict=True), strict=True):
            if all(map(le, needed, widths, strict=False)):
                yield from _render_line(console, zip(row, needed, widths, is_right, strict=True))
                continue
            wrapped = map(partial(_wrap_cell, console), row, widths, strict=False)
            for line in zip_longest(*wrapped, fillvalue=Text()):
                yield from _render_line(
                    console, zip(line, (x.cell_len for x in line), widths, is_right, strict=True)
                )

    def _widths(self, needed: list[int], available: int) -> list[int]:
        """Return column widths that fit into `available`.

        The widest of the wrapping columns are narrowed first. If these columns cannot provide
        enough space, all columns wrap.
        """
        widths = [min(width, available) for width in needed]
        excess = sum(widths) + GAP * len(widths) - available
        wrapping = [index for index, column in enumerate(self.columns) if not column.no_wrap]
        if excess > sum(max(0, widths[index] - WRAPPED_COLUMNS_MIN) for index in wrapping):
            wrapping = [*range(len(widths))]
        for _ in range(excess):
            widest = max(wrapping, key=widths.__getitem__)
            widths[widest] = max(1, widths[widest] - 1)
        return widths


def _cell_of(cell: RenderableType | None) -> Text | str:
    return cell if isinstance(cell, Text) else str(cell or "")


def _wrap_cell(console: Console, cell: Text | str, width: int) -> Sequence[Text]:
    text = cell if isinstance(cell, Text) else Text(cell)
    return [*text.wrap(console, width, overflow="fold")]


def _render_line(
    console: Console, cells: Iterable[tuple[Text | str, int, int, bool]]
) -> Iterator[Segment]:
    """Yield the segments of one table line.

    Args:
        cells: For each cell, its content, its length, the column width, and whether it is
            right-aligned.
    """
    plain = ""
    for cell, length, width, is_right in cells:
        space = " " * (width - length)
        plain += space if is_right else ""
        if isinstance(cell, str) or not (length and (cell.style or cell.spans)):
            plain += str(cell)
        else:
            yield Segment(plain)
            yield from (
                cell.render(console)
                if cell.spans
                else [Segment(cell.plain, console.get_style(cell.style))]
            )
            plain = ""
        plain += " " * GAP if is_right else space + " " * GAP
    yield Segment(plain + "\n")


def _sanitize_cell(cell: RenderableType | None) -> RenderableType | None:
    if isinstance(cell, Text):
        cell.plain = sanitize_line(cell.plain)
    return sanitize_line(cell) if isinstance(cell, str) else cell


def _console(*, is_error: bool) -> Console:
    plain = partial(_Console, stderr=is_error, markup=False, emoji=False, highlight=False)
    console = plain()
    return console if console.is_terminal else plain(width=PIPE_COLUMNS)


def print_raw(text: str, end: str = "\n") -> None:
    """Print text unchanged to a pipe or file, but sanitize control characters on a terminal."""
    print(sanitize_text(text) if sys.stdout.isatty() else text, end=end)


def as_json(value: Any, *, is_compact: bool = False) -> str:
    """Return a value as JSON that is safe to print; indented unless `is_compact`.

    Control characters are escaped. So are all non-ASCII characters, unless standard output has a
    Unicode encoding.
    """
    is_unicode = (sys.stdout.encoding or "").lower().startswith("utf")
    indent = None if is_compact else 2
    text = json.dumps(value, indent=indent, default=_json_default, ensure_ascii=not is_unicode)
    return UNSAFE_CHARACTERS.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def _json_default(value: Any) -> Any:
    if is_dataclass(value) and not isinstance(value, type):
        return asdict(value)
    return str(value)


def table(*columns: str, right: Iterable[str] = ()) -> Table:
    """Return an empty table in the common style, with these column headings.

    The columns in `right` are right-aligned, for numbers. Only the columns in WRAPPING_COLUMNS
    wrap, unless the terminal is too narrow for the others.
    """
    listing = _Table(box=None, pad_edge=False, header_style="bold", padding=(0, 2, 0, 0))
    for column in columns:
        is_number = column in right
        listing.add_column(
            column,
            justify="right" if is_number else "left",
            no_wrap=is_number or column not in WRAPPING_COLUMNS,
        )
    return listing


def state_text(state: str, label: str = "") -> Text:
    """Return `label`, or else the state itself, in the color of `state`."""
    return Text(label or state, style=STATE_STYLES.get(state, ""))


def format_uuid(uuid: str, console: Console) -> str:
    """Return the whole UUID on a wide terminal, and otherwise a prefix that commands accept.

    Output that is not a terminal counts as wide.
    """
    return uuid[uuid_slice(console)]


def uuid_slice(console: Console) -> slice:
    """Return the slice of a UUID that fits the terminal.

    Long lists call this once, because each call queries the terminal's width.
    """
    return slice(None if console.width >= WIDE_COLUMNS else UUID_SHORT)


def usage_bar(fraction: float, width: int = 16) -> Text:
    """Return a usage bar that is filled to `fraction` (0 to 1), in green, yellow or red."""
    fraction = min(max(fraction, 0.0), 1.0)
    filled = round(fraction * width)
    style = "green" if fraction < 0.75 else "yellow" if fraction < 0.95 else "red"
    return Text.assemble(("█" * filled, style), ("░" * (width - filled), "dim"))


def details_table(pairs: Iterable[tuple[str, Any]]) -> Table:
    """Return a table with one name and value per row. Empty values are omitted."""
    listing = Table(box=None, show_header=False, pad_edge=False, padding=(0, 2, 0, 0))
    listing.add_column(style="bold", no_wrap=True)
    listing.add_column(overflow="fold")
    for name, value in pairs:
        if text := value if isinstance(value, Text) else Text(str(value)):
            listing.add_row(name, text)
    return listing


def read_secret(prompt: str) -> str:
    """Prompt for a password without echo, or read a line if standard input is not a terminal."""
    if is_interactive():
        return getpass.getpass(prompt, stream=sys.stderr)
    return read_input_line()


def read_input_line() -> str:
    """Return the next line of standard input without its line end, or raise `OperationError`."""
    with wrap_os_error("standard input cannot be read"):
        return read_standard_input(is_one_line=True)


def is_interactive() -> bool:
    """Return whether standard input and standard error are terminals, as a prompt requires."""
    return sys.stdin.isatty() and sys.stderr.isatty()
