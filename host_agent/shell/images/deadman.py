"""A process that kills the tools of an offline merge when the host's lease expires.

Problem: after the lease has expired, the pool may start the VM on another host, or repeat the merge
there. A hung agent cannot stop its qemu-img, which would then be a second writer (I17).

Mechanism: the agent sends its deadline to this process several times a second. When the last
deadline has passed, or the agent has died, this process kills every QEMU tool whose command line
contains one of the images.

Safety: the process needs no action from the agent in order to kill. An agent that hangs stops
extending the deadline, and an agent that dies closes the pipe.

This file runs as a script without site packages, so it imports only the standard library.
"""

import contextlib
import os
import select
import signal
import sys
import time
from pathlib import Path

_TOOLS = {"qemu-img", "qemu-nbd", "prlimit", "setpriv"}


def wait_for_deadline(deadline: float) -> None:
    """Block until the deadline has passed, or standard input has been closed.

    Each line of input replaces the deadline. Deadlines are `time.monotonic()` values.
    """
    pending = b""
    while select.select([0], [], [], max(0.0, deadline - time.monotonic()))[0]:
        received = os.read(0, 4096)
        if not received:
            return
        *lines, pending = (pending + received).split(b"\n")
        deadline = float(lines[-1]) if lines else deadline


def kill_tools(images: list[str]) -> None:
    """Kill the QEMU tools whose command line contains one of these file names."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (process / "comm").read_text().strip() not in _TOOLS:
                continue
            command = (process / "cmdline").read_bytes()
            if any(image.encode() in command for image in images):
                os.kill(int(process.name), signal.SIGKILL)


if __name__ == "__main__":
    wait_for_deadline(float(sys.argv[1]))
    kill_tools(sys.argv[2:])
