"""Asyncio helpers for background tasks, subprocesses and shielding from cancellation."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from subprocess import DEVNULL, CompletedProcess, Popen
from threading import Thread
from typing import IO, Any, Final

from shared.process.descriptors import memfd_create, pidfd_open
from shared.process.internal_errors import STOPPING, InternalErrorHandler, function_name
from shared.process.launcher_client import spawn
from shared.process.threads import in_sr_thread

# How long to wait for a killed process. Stalled storage can delay its exit.
_KILL_TIMEOUT_S: Final = 1.0


@asynccontextmanager
async def in_background(
    *functions: Callable[[], Awaitable[None]], internal_errors: InternalErrorHandler | None = None
) -> AsyncIterator[None]:
    """Run each function as a background task, and cancel the tasks when the block exits.

    An exception in a task counts as an internal error. It is reported, and the task is restarted
    after a delay.

    A function that returns is not restarted. Errors go to `internal_errors`; by default they are
    only logged. An error that this handler treats as fatal ends its task and is not raised in the
    block.
    """
    handler = internal_errors or InternalErrorHandler()
    token = STOPPING.set(stopping := asyncio.Event())
    # A task group would wrap exceptions from the block in an ExceptionGroup.
    tasks = [
        asyncio.create_task(handler.run_with_restarts(function_name(function), function))
        for function in functions
    ]
    STOPPING.reset(token)
    try:
        yield
    finally:
        stopping.set()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def run_program_async(
    argv: Sequence[str], *, timeout_s: float, **options: Any
) -> CompletedProcess[str]:
    """Run a program without blocking the event loop, and return its exit code and output.

    As in `programs.run_program`, a failure to start or a timeout gives exit code 1, with the reason
    in `stderr`. A timeout or a cancellation kills the process. `options` are passed to `spawn`.
    """
    with memory_file() as stdout, memory_file() as stderr:
        process = None
        try:
            async with asyncio.timeout(timeout_s):
                start = partial(spawn, argv, stdin=DEVNULL, stdout=stdout, stderr=stderr, **options)
                process = await start_process(start)
                code = await wait_for_exit(process)
            return CompletedProcess(argv, code, _read_text(stdout), _read_text(stderr))
        except TimeoutError:
            return CompletedProcess(argv, 1, "", "timed out")
        except OSError as error:
            return CompletedProcess(argv, 1, "", str(error))
        finally:
            if process is not None and process.returncode is None:
                await kill_process(process)


def memory_file() -> IO[bytes]:
    """Return an anonymous file that needs no space on a disk."""
    return open(memfd_create("output"), "ab+")


def _read_text(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read().decode(errors="replace")


async def kill_process(process: Popen[bytes]) -> None:
    """Kill a process, and wait briefly for its exit."""
    process.kill()
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(_KILL_TIMEOUT_S):
                await wait_for_exit(process)
    finally:
        if process.returncode is None:
            _kill_and_reap(process)


def _kill_and_reap(process: Popen[bytes]) -> None:
    """Kill a process without waiting. A thread collects its exit code."""
    process.kill()
    Thread(target=process.wait, name="reaper", daemon=True).start()


async def start_process(
    start: Callable[[], Popen[Any]],
    sr: frozenset[str] = frozenset(),
    *,
    on_abandoned: Callable[[Popen[bytes]], object] = _kill_and_reap,
) -> Popen[bytes]:
    """Call `start` in a thread, and return the process. `in_sr_thread` describes the arguments.

    `start` calls `spawn`, which waits for the child's exec, and therefore for the storage of the
    program and its directory. asyncio's own subprocesses would wait on the event loop.
    """
    return await in_sr_thread(sr, start, on_abandoned=on_abandoned)


async def wait_for_exit(process: Popen[bytes]) -> int:
    """Wait for a process to exit, and return its exit code."""
    if process.poll() is None:
        loop, exited = asyncio.get_running_loop(), asyncio.Event()
        handle = pidfd_open(process.pid)
        loop.add_reader(handle, exited.set)
        try:
            await exited.wait()
        finally:
            loop.remove_reader(handle)
            os.close(handle)
    return process.wait()


async def shield[T](awaitable: Awaitable[T]) -> T:
    """Await `awaitable` and return its result, but let it continue if the caller is cancelled.

    After such a cancellation, its exception is discarded. Since Python 3.14, asyncio.shield would
    log that exception as unhandled.
    """
    future = asyncio.ensure_future(awaitable)
    if not future.done():
        future.add_done_callback(_mark_exception_retrieved)
        await asyncio.wait((future,))
    return future.result()


def _mark_exception_retrieved[T](future: asyncio.Future[T]) -> None:
    if not future.cancelled():
        future.exception()
