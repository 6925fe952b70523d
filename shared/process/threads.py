"""Runs blocking calls in threads, so that stalled storage delays only its own users.

Problem: a call on a hard NFS mount or on a LUN without paths blocks for as long as the outage lasts.
On the event loop, it stops the lease renewals. In a shared thread pool, such calls soon occupy every
thread.

Mechanism: each call names a partition, which is usually the directory of its SR. A partition has a
limited number of threads, and further calls wait on the event loop.

Safety: a thread counts against its partition until its call has returned, even if the caller has
been cancelled. Retries after timeouts therefore cannot accumulate threads.

TPM state has a thread for each VM, and no loop waits for a blocked SR. iSCSI sessions change one at
a time, with timeouts, because SRs can share one.

See docs/design/host-health.md#stalled-storage.
"""

import asyncio
import errno
import os
from collections.abc import Callable, Hashable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Semaphore
from typing import Final, ParamSpec, TypeVar, TypeVarTuple
from weakref import WeakValueDictionary

import anyio

P = ParamSpec("P")
T = TypeVar("T")
Ts = TypeVarTuple("Ts")

THREADS_PER_SR_MAX: Final = 16
# The limit for all partitions of one pool, per event loop. Threads are started on demand.
_THREADS_MAX: Final = 1_024
_ALL_PARTITIONS: Final = object()
# How long a cancelled caller waits for its call. An agent that stops no longer renews its lease.
_CANCEL_GRACE_PERIOD_S: Final = 1.0
_SHORTAGE_ERRNOS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)


def is_thread_shortage(error: Exception) -> bool:
    """Return whether the error means that no thread could be started. It has no type of its own."""
    return isinstance(error, RuntimeError) and error.args == ("can't start new thread",)


def is_resource_shortage(error: Exception) -> bool:
    """Return whether a call has failed only for lack of a thread, a file descriptor or memory."""
    is_refused = isinstance(error, OSError) and error.errno in _SHORTAGE_ERRNOS
    return is_refused or is_thread_shortage(error)


@contextmanager
def suppress_thread_shortage() -> Iterator[None]:
    """Leave the block without an error if it cannot start a thread."""
    try:
        yield
    except RuntimeError as error:
        if not is_thread_shortage(error):
            raise


class SharedExecutor(ThreadPoolExecutor):
    """An executor that still starts all its threads after a thread shortage. Submit from one thread.

    A call that was refused for lack of a thread stays in the queue. When it has run, Python 3.11
    counts one idle thread too many, and would queue a later call behind a hung one.
    """

    _idle_semaphore: Semaphore
    _refused_calls = 0

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedule a call. Raises RuntimeError if it needs a thread that cannot be started."""
        while self._refused_calls and self._idle_semaphore.acquire(blocking=False):
            self._refused_calls -= 1
        try:
            return super().submit(fn, *args, **kwargs)
        except RuntimeError:
            self._refused_calls += 1
            raise


class PartitionedThreads:
    """A thread pool that runs at most `threads_max` calls of each partition concurrently."""

    def __init__(self, threads_max: int, name: str) -> None:
        self._threads_max, self._name = threads_max, name
        self.reset()

    def reset(self) -> None:
        """Forget all threads and calls. A forked child must do so before it uses the pool.

        The child inherits no threads, but the pool would still leave calls to the idle ones.
        """
        self._idle: list[ThreadPoolExecutor] = []
        self._slots = WeakValueDictionary[Hashable, asyncio.Semaphore]()

    async def run(self, partition: Hashable, call: Callable[[*Ts], T], *arguments: *Ts) -> T:
        """Return the result of a call. After a cancellation, a call that has begun continues."""
        future = await self.start(partition, call, *arguments)
        await asyncio.wait((future,))
        return future.result()

    async def start(
        self, partition: Hashable, call: Callable[[*Ts], T], *arguments: *Ts
    ) -> asyncio.Future[T]:
        """Wait for a thread of the partition, and start the call. Do not cancel the result.

        Raises:
            RuntimeError: The process cannot start another thread. The call never runs.
        """
        loop = asyncio.get_running_loop()
        with ExitStack() as acquired:
            for slots in (self._slots_of(partition), self._slots_of(_ALL_PARTITIONS)):
                await slots.acquire()
                acquired.callback(slots.release)
            executor = self._take_executor()
            # An executor that cannot start its thread is discarded, together with the queued call.
            future = loop.run_in_executor(executor, call, *arguments)
            held = acquired.pop_all()

        def release(done: asyncio.Future[T]) -> None:
            held.close()
            if not done.cancelled():
                self._idle.append(executor)
                done.exception()  # Otherwise asyncio logs the error of an abandoned call.

        future.add_done_callback(release)
        return future

    def _take_executor(self) -> ThreadPoolExecutor:
        """Return an idle or new executor, which has a single thread.

        A shared executor of Python 3.11 counts each refused call as an idle thread. After a thread
        shortage, it would queue calls behind a hung call of another partition.
        """
        try:
            return self._idle.pop()
        except IndexError:
            return ThreadPoolExecutor(1, self._name)

    def is_busy(self, partition: Hashable) -> bool:
        """Return whether another call of the partition would have to wait for a thread."""
        return self._slots_of(partition).locked()

    def _slots_of(self, partition: Hashable) -> asyncio.Semaphore:
        key = asyncio.get_running_loop(), partition
        limit = _THREADS_MAX if partition is _ALL_PARTITIONS else self._threads_max
        return self._slots.setdefault(key, asyncio.Semaphore(limit))


_sr_threads: Final = PartitionedThreads(THREADS_PER_SR_MAX, "sr")
os.register_at_fork(after_in_child=_sr_threads.reset)


async def in_sr_thread[*Ts, T](
    sr: str | Path | frozenset[str],
    call: Callable[[*Ts], T],
    *arguments: *Ts,
    on_abandoned: Callable[[T], object] = lambda _result: None,
) -> T:
    """Run a blocking call in one of an SR's threads, and return its result.

    If a thread is free, the call starts even in a cancelled task, so it can be used for cleanup. A
    cancelled caller waits briefly for a call that has begun, and then abandons it.

    Args:
        sr: The SR's location, or the result of `directories_of` if the call accesses several SRs.
        on_abandoned: Receives the call's result if the caller has been cancelled.
    """
    partition = sr if isinstance(sr, frozenset) else frozenset({str(sr)})
    future = await _sr_threads.start(partition, call, *arguments)
    try:
        await asyncio.wait((future,))
    except asyncio.CancelledError:
        future.add_done_callback(lambda done: done.exception() or on_abandoned(done.result()))
        with anyio.CancelScope(shield=True):
            await asyncio.wait((future,), timeout=_CANCEL_GRACE_PERIOD_S)
        raise
    return future.result()


async def on_sr_file[*Ts, T](call: Callable[[Path, *Ts], T], file: Path, *arguments: *Ts) -> T:
    """Return `call(file, *arguments)`, which runs in a thread of the SR that contains the file."""
    return await in_sr_thread(file.parent, call, file, *arguments)


def directories_of(files: Iterable[str | Path]) -> frozenset[str]:
    """Return the partition for work that depends on all these files. "" is ignored."""
    return frozenset(str(Path(file).parent) for file in files if file)
