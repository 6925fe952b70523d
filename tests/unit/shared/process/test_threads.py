"""Blocked calls occupy only the threads of their own partition."""

import asyncio
import signal
import subprocess
import threading

from shared.process.background import start_process
from shared.process.threads import PartitionedThreads
from tests.support.pool import until


async def test_an_abandoned_call_keeps_its_thread_until_it_returns() -> None:
    threads, recovered = PartitionedThreads(1, "test"), threading.Event()
    blocked = asyncio.create_task(threads.run("stalled", recovered.wait))
    try:
        assert await threads.run("healthy", int, "1") == 1
        blocked.cancel()
        await asyncio.wait((blocked,))
        assert threads.is_busy("stalled")
    finally:
        recovered.set()
    assert await threads.run("stalled", int, "2") == 2


async def test_a_process_that_starts_after_a_cancellation_is_killed() -> None:
    recovered, started = threading.Event(), list[subprocess.Popen[bytes]]()

    def start() -> subprocess.Popen[bytes]:
        recovered.wait()
        started.append(subprocess.Popen(("sleep", "600")))
        return started[0]

    starting = asyncio.create_task(start_process(start))
    await asyncio.sleep(0)
    starting.cancel()
    await asyncio.wait((starting,))
    recovered.set()
    await asyncio.to_thread(until, lambda: started and started[0].returncode, what="it has exited")
    assert started[0].returncode == -signal.SIGKILL
