"""A job queue, and stand-ins for its workers."""

import asyncio
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from shared.xenapi.jobs import BackupTargetJob, JobStatus, QueuedJob, encode_job
from vmpool.client.errors import Unreachable
from vmpool.client.settings import Target
from vmpool.machine.jobs.dispatcher import JobDispatcher

TARGET = Target(servers=("http://127.0.0.1",), user="", password="", ca_file="", is_insecure=False)
# Ends as the real one does that is stopped, but only when it is let.
STUBBORN = """
import signal, sys, time
from pathlib import Path
folder, work = Path(sys.argv[1]), sys.argv[-1]
signal.signal(signal.SIGTERM, lambda *_: (folder / f"{work} stopped").touch())
with (folder / f"{work} begun").open("a") as file:
    file.write("x")
while not (folder / f"{work} may end").exists():
    time.sleep(0.01)
sys.exit(130)
"""


def a_work(name: str, status: JobStatus = JobStatus.RUNNING) -> BackupTargetJob:
    return BackupTargetJob(id=name, name=name, lane="one", status=status, action="run", task=name)


class Pool:
    """A queue, and what is said of it."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.queue, self.is_away = folder, list[QueuedJob](), False
        self.ended: dict[str, tuple[str, list[str]]] = {}
        self.alerts: list[str] = []
        self.heartbeats: list[str] = []
        self.busy: list[str] = []
        self.leaders = JobDispatcher(TARGET, (sys.executable, "-c", STUBBORN, str(folder)))
        self._group = asyncio.TaskGroup()

    def call(self, method: str, *told: Any) -> Any:
        """Answer."""
        if self.is_away:
            raise Unreachable("no master responds")
        if method == "task.end_job":
            self.ended[told[0]] = told[1:]
            self.queue = [work for work in self.queue if work.id != told[0]]
        if method == "task.get_jobs" and told:
            self.heartbeats += told[0]
            self.busy += told[1]
            raise Unreachable("as in 0.2.0, the call fails")
        if method == "message.create":
            self.alerts.append(told[4])
        return [encode_job(work) for work in self.queue] if method == "task.get_jobs" else [""]

    def has(self, name: str) -> bool:
        """Return whether a process has said this."""
        return (self.folder / name).exists()

    def let_end(self, name: str) -> None:
        """Let this process end."""
        (self.folder / f"{name} may end").touch()

    async def until(self, is_so: Callable[[], object] = lambda: True) -> None:
        """Let the machine look at the queue, at least once."""
        async with asyncio.timeout(300):
            while True:
                await self.leaders.poll(self, self._group)  # type: ignore[arg-type]
                await asyncio.sleep(0.01)
                if is_so():
                    return

    @asynccontextmanager
    async def served(self, *queue: QueuedJob) -> AsyncIterator[None]:
        """Have this queue; all processes end after the block."""
        self.queue = [*queue]
        async with self._group:
            try:
                yield
            finally:
                for work in queue:
                    self.let_end(work.id)
