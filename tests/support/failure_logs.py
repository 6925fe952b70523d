"""Collects the logs of all pools for the report of a failed test (see tests/conftest.py).

Each kind of pool registers its logs when it starts, and releases them before it deletes its files.
Released logs are retained until the next test, because a pool in a `with` block or in a failed
fixture is gone by the time of the report.
"""

import os
import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

LOG_LINES: Final = int(os.environ.get("VMPOOL_TEST_LOG_LINES", "40"))

LogReader = Callable[[], str]
_titles: Final[dict[LogReader, str]] = {}
_released: Final[dict[str, str]] = {}


def register_logs(name: object, read: LogReader) -> None:
    """Add the result of `read` to the report of each test that fails before `release_logs`."""
    _titles[read] = f"logs of {name}"


def release_logs(read: LogReader) -> None:
    """Read registered logs for the last time. Outside pytest, print them during an exception."""
    if title := _titles.pop(read, ""):
        if "PYTEST_CURRENT_TEST" in os.environ:
            _released[title] = _try_to_read(read)
        elif sys.exception():
            sys.stderr.write(f"=== {title}\n{_try_to_read(read)}")


@contextmanager
def registered_logs(name: object, read: LogReader) -> Iterator[None]:
    """Register logs during the block."""
    register_logs(name, read)
    try:
        yield
    finally:
        release_logs(read)


def collect_logs() -> dict[str, str]:
    """Return the registered logs and the logs that this test has released, by title."""
    return _released | {title: _try_to_read(read) for read, title in _titles.copy().items()}


def discard_released_logs() -> None:
    """Discard the logs of the previous test's pools."""
    _released.clear()


def tails_of(paths: Iterable[Path]) -> str:
    """Return the path and the last lines of each file that exists."""
    lines = []
    for path in filter(Path.exists, paths):
        lines += [f"--- {path}", *path.read_text(errors="replace").splitlines()[-LOG_LINES:]]
    return "".join(f"{line}\n" for line in lines)


def _try_to_read(read: LogReader) -> str:
    try:
        return read()
    except (OSError, subprocess.SubprocessError) as error:
        return f"The logs cannot be read: {error}"
