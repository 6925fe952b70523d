"""Lets the test's own process start its programs as the agent does, through a launcher."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import get_native_id

from shared.process import launcher
from shared.process.launcher_client import LAUNCHER
from tests.support.pool import until


@contextmanager
def using_launcher() -> Iterator[None]:
    """Use a new launcher during the block. It must exit when its socket is closed."""
    LAUNCHER.enable()
    try:
        until(launcher_processes, what="the launcher runs")
        yield
    finally:
        assert LAUNCHER._requests is not None
        LAUNCHER._requests.close()
        os.waitpid(LAUNCHER.pid, 0)
        LAUNCHER._thread.shutdown()
        LAUNCHER.__init__()  # type: ignore[misc]


def launcher_processes() -> list[int]:
    """Return the PIDs of this process's launcher, and of the children that have not yet exec'd."""
    children = Path(f"/proc/self/task/{LAUNCHER._thread.submit(get_native_id).result()}/children")
    script = os.fsencode(launcher.__file__)
    pids = map(int, children.read_text().split())
    return [pid for pid in pids if script in Path(f"/proc/{pid}/cmdline").read_bytes()]
