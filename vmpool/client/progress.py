"""The callbacks through which long operations report their progress.

Operations such as backups and rolling updates run both in the CLI and in the job worker. They
report to a `Progress` object and do not know how it presents the reports. The CLI passes its
`Terminal`, which draws progress bars. The job worker passes a `BackgroundProgress`.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from enum import Enum, auto
from typing import Any, Protocol

from pool_master.core.schema.units import describe_duration, format_size
from shared.process.control_characters import sanitize_text
from vmpool.client.errors import Interrupted

# Receives the number of bytes transferred so far, and the total, which is 0 if it is unknown.
TransferCallback = Callable[[int, int], None]


class Notice(Enum):
    """The kind of a message from an operation."""

    INFO = auto()
    WARNING = auto()
    ERROR = auto()  # One item has failed, and the operation continues with the others.
    RESULT = auto()  # One item or step is complete.
    PASSED = auto()  # A check has passed.


class Meter(Protocol):
    """Receives the progress of a XenAPI task."""

    def __call__(self, share: float, remark: str = "") -> None:
        """Report the completed fraction (0 to 1; 0 if unknown) and the task's status text."""
        ...


class Progress(Protocol):
    """Receives the messages and the progress of an operation."""

    def notify(self, text: str, kind: Notice = Notice.INFO) -> None:
        """Report a message for the user."""
        ...

    def track_task(self, description: str) -> AbstractContextManager[Meter]:
        """Return a context manager that yields the progress callback for one XenAPI task."""
        ...

    def track_transfer(self, description: str) -> AbstractContextManager[TransferCallback]:
        """Return a context manager that yields the progress callback for one data transfer."""
        ...


class BackgroundProgress:
    """The `Progress` of a process without a terminal: writes messages to standard error."""

    def notify(self, text: str, kind: Notice = Notice.INFO) -> None:
        """Print a message to standard error, unless its kind is RESULT or PASSED.

        The pool records the results of its jobs itself.
        """
        if kind not in {Notice.RESULT, Notice.PASSED}:
            print(sanitize_text(text), file=sys.stderr, flush=True)

    def track_task(self, description: str) -> AbstractContextManager[Meter]:
        """Return a context manager that yields a callback, which logs each new status text."""
        return nullcontext(status_notifier(self, description))

    def track_transfer(self, description: str) -> AbstractContextManager[TransferCallback]:
        """Return a context manager that yields a callback, which passes the progress to `advance`."""
        return nullcontext(
            lambda moved, size: self.advance(description, moved / size if size else 0.0, moved)
        )

    def advance(self, step: str, fraction: float, done_bytes: int = 0) -> None:
        """Receive the completed fraction (0 to 1) and bytes of a step. Subclasses forward it."""


def status_notifier(progress: Progress, description: str) -> Meter:
    """Return a task callback that sends each new status text to `progress.notify`."""
    last = ""

    def meter(share: float, remark: str = "") -> None:
        nonlocal last
        if remark not in {"", last}:
            last = remark
            progress.notify(f"{description}: {remark}")

    return meter


@contextmanager
def transfer_progress(progress: Progress, description: str) -> Iterator[TransferCallback]:
    """Yield the callback `(bytes transferred, total bytes)` for a transfer in the block.

    Raises:
        Interrupted: The block raised KeyboardInterrupt.
    """
    try:
        with progress.track_transfer(description) as on_progress:
            yield on_progress
    except KeyboardInterrupt:
        raise Interrupted(f"{description} was interrupted") from None


def describe_task(task: Mapping[str, Any]) -> str:
    """Return the status text of a task's record, with its rate and remaining time if known."""
    rate, left_s = (int(task.get(key, 0)) for key in ("bytes_per_second", "remaining_seconds"))
    parts = [task.get("name_description", "")]
    parts += [f"{format_size(rate)}/s"] if rate else []
    parts += [f"about {describe_duration(left_s)} left"] if left_s > 1 else []
    return ", ".join(filter(None, parts))
