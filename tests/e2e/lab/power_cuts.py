"""Cuts the power of a lab host."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tests.support.lab.guests import LabPool
from tests.support.pool import until

# The leases of a test pool last for a minute.
MISSED_S_MAX: Final = 240.0


@contextmanager
def unplugged(stage: LabPool, number: int) -> Iterator[None]:
    """Cut the host's power during the block. Its agent restarts immediately, but sends nothing."""
    host = stage.lab.hosts[number]
    before = stage.pool.pids[host.name]
    stage.lab.kill_host(host)
    until(
        lambda: stage.pool.pids.get(host.name, before) != before,
        what="the host's agent has restarted",
    )
    stage.pool.kill(host.name, signal.SIGSTOP)
    try:
        yield
    finally:
        stage.lab.start_host(host)
        stage.pool.kill(host.name, signal.SIGCONT)
