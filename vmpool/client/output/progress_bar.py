"""Shows a simulation's progress as a bar on a terminal, and as periodic lines otherwise."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from vmpool.client.output.render import Terminal

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.progress import Progress


# The minimum interval between progress lines when no bar is shown.
LINE_INTERVAL_S: Final = 30.0


class ProgressBar:
    """A progress bar that falls back to periodic lines when bars are disabled."""

    def __init__(self, progress: Progress, terminal: Terminal, total: int) -> None:
        self._progress = progress
        self._terminal = terminal
        self._done = 0
        self._total = total
        self._printed_at = time.monotonic()
        self._task = progress.add_task("simulating", total=total)

    def advance(self, description: str = "simulating") -> None:
        """Count one more item as finished, and label the bar with `description`.

        If the bar is disabled, a progress line is printed at most every `LINE_INTERVAL_S`.
        """
        self._done += 1
        self._progress.update(self._task, completed=self._done, description=description)
        if self._progress.disable and time.monotonic() - self._printed_at >= LINE_INTERVAL_S:
            self._printed_at = time.monotonic()
            self._terminal.print_note(f"{description}: {self._done} of {self._total} done")

    def show(self, share: float) -> None:
        """Show the completed fraction (0 to 1) of the current item."""
        self._progress.update(self._task, completed=self._done + share)

    def print(self, result: RenderableType) -> None:
        """Print a result above the bar."""
        # The bar's console is standard error, but results belong on standard output.
        self._progress.stop()
        self._terminal.out.print(result)
        self._progress.start()


@contextmanager
def progress_bar(total: int, terminal: Terminal) -> Iterator[ProgressBar]:
    """Yield a progress bar for `total` items, which is removed after the block.

    With JSON output, or if standard error is not a terminal, periodic lines replace the bar.
    """
    from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn
    from rich.progress import TimeRemainingColumn as TimeLeft

    columns = (TextColumn("{task.description}"), BarColumn(), TaskProgressColumn(), TimeLeft())
    is_quiet = terminal.is_json or not terminal.err.is_terminal
    with Progress(*columns, console=terminal.err, transient=True, disable=is_quiet) as progress:
        yield ProgressBar(progress, terminal, total)
