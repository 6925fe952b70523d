"""Blocked calls occupy only the threads of their own partition."""

import asyncio
import signal
import subprocess
import sys
import threading

import pytest

from shared.process.background import start_process
from shared.process.threads import PartitionedThreads, SharedExecutor, is_thread_shortage
from tests.support.pool import until
from tests.support.thread_shortage import thread_shortage


def test_a_shortage_of_threads_is_recognized() -> None:
    previous = threading.stack_size(1 << 60)  # More than any address space.
    try:
        with pytest.raises(RuntimeError) as raised:
            threading.Thread().start()
    finally:
        threading.stack_size(previous)
    assert is_thread_shortage(raised.value)
    assert not is_thread_shortage(RuntimeError("a bug"))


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


async def test_a_call_that_got_no_thread_never_runs() -> None:
    threads, calls = PartitionedThreads(1, "test"), list[str]()
    with thread_shortage(), pytest.raises(RuntimeError):
        await threads.run("vm", calls.append, "refused")
    await threads.run("vm", calls.append, "accepted")
    assert calls == ["accepted"]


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


async def test_a_hung_call_blocks_no_other_partition_after_a_thread_shortage() -> None:
    threads, resumed = PartitionedThreads(1, "test"), threading.Event()
    for _ in range(20):
        with thread_shortage(), pytest.raises(RuntimeError):
            await threads.run("healthy", int)
    await threads.run("healthy", int)
    hung = await threads.start("stalled", resumed.wait, 20.0)
    await threads.run("healthy", int)
    resumed.set()
    assert await hung


def test_a_hung_call_blocks_no_other_call_of_an_executor_after_a_thread_shortage() -> None:
    resumed = threading.Event()
    with SharedExecutor(4) as executor:
        for _ in range(20):
            with thread_shortage(), pytest.raises(RuntimeError):
                executor.submit(int)
        executor.submit(int).result()
        hung = executor.submit(resumed.wait, 20.0)
        executor.submit(resumed.set)
        assert hung.result()


def test_a_service_survives_a_thread_shortage_at_its_first_name_lookup() -> None:
    program = """
import asyncio, resource
from shared.process import event_loop

async def look_up():
    pages = int(open("/proc/self/statm").read().split()[0])
    limit = pages * resource.getpagesize() + (4 << 20)  # Too little for the stacks of threads.
    resource.setrlimit(resource.RLIMIT_AS, (limit, -1))
    await asyncio.get_running_loop().getnameinfo(("127.0.0.1", 0), 3)
    resource.setrlimit(resource.RLIMIT_AS, (-1, -1))

event_loop.run(look_up())
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


async def test_existing_threads_remain_usable_during_a_shortage() -> None:
    threads, resumed = PartitionedThreads(1, "test"), threading.Event()
    hung = await threads.start("stalled", resumed.wait, 20.0)
    with thread_shortage():
        with pytest.raises(RuntimeError):
            await threads.run("healthy", int)
        resumed.set()
        await hung
        assert await threads.run("healthy", int, "1") == 1


async def test_all_partitions_together_have_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shared.process.threads._THREADS_MAX", 2)
    threads, resumed = PartitionedThreads(1, "test"), threading.Event()
    hung = [await threads.start(sr, resumed.wait, 20.0) for sr in ("first", "second")]
    cancelled, waiting = (asyncio.create_task(threads.start("third", int, x)) for x in "12")
    await asyncio.sleep(0)
    assert cancelled.cancel(), "the call has started despite the limit"
    resumed.set()
    assert await asyncio.gather(*hung, await waiting) == [True, True, 2]
