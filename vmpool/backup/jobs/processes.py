"""Runs the same operation for several VMs concurrently, each in its own process.

Threads would not receive the stop signal, and would therefore leave their snapshots behind. The
processes are forked, so they share the parent's file locks, and must not use its connections.
"""

import gc
import multiprocessing
import signal
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from typing import Final

from shared.process.programs import die_with_parent
from vmpool.backup.jobs.vm_queue import VmQueue
from vmpool.client.errors import ClientError, is_leader_unavailable
from vmpool.client.exit_codes import EXIT_INTERRUPTED, EXIT_UNREACHABLE, exit_code_of
from vmpool.client.job_queue import ActivityMeter

# The exit code of a process whose operation returned False. A crash exits with 1.
EXIT_REPORTED_FAILURE: Final = 4
EXIT_POSTPONED: Final = 5
POLL_INTERVAL_S: Final = 0.5
STALL_TIMEOUT_S: Final = 60.0

# Receives the completed fraction, from 0 to 1, and the bytes transferred so far.
OnProgress = Callable[[float, int], None]


class Postponed(Exception):
    """An operation has changed nothing, and can succeed later."""


def run_in_processes(
    operation: Callable[[str, OnProgress], bool], queue: VmQueue, on_progress: OnProgress
) -> dict[str, int]:
    """Run `operation` for each VM of a queue in a forked process, and return the exit codes by VM.

    If this function is interrupted, it terminates all processes and waits for them.

    Args:
        operation: Called with a VM and a progress callback. True results in exit code 0, False in
            EXIT_REPORTED_FAILURE, and the exception `Postponed` in EXIT_POSTPONED.
        on_progress: Called periodically with the overall progress.
    """
    context, numbers = (
        multiprocessing.get_context("fork"),
        {x: n for n, x in enumerate(queue.hosts)},
    )
    fractions, amounts = context.RawArray("d", len(numbers)), context.RawArray("q", len(numbers))

    def record(vm: str, fraction: float, done_bytes: int) -> None:
        fractions[numbers[vm]], amounts[numbers[vm]] = fraction, done_bytes

    running, codes, watch = dict[str, BaseProcess](), dict[str, int](), _StallWatch()
    gc.freeze()  # A collection in a child would copy all of the parent's memory.
    try:
        while len(codes) < len(numbers):
            stalled = watch.stalled(running)
            while (vm := queue.pop(running, stalled)) is not None:
                bound_operation = partial(operation, vm, partial(record, vm))
                running[vm] = context.Process(target=_run_child, args=(bound_operation,))
                running[vm].start()
            wait([process.sentinel for process in running.values()], POLL_INTERVAL_S)
            for vm, process in list(running.items()):
                if process.exitcode is not None:
                    codes[vm], fractions[numbers[vm]] = process.exitcode, 1.0
                    del running[vm]
            on_progress(sum(fractions) / len(numbers), sum(amounts))
    finally:
        gc.unfreeze()
        alive = [process for process in running.values() if process.is_alive()]
        for process in alive:
            process.terminate()
        for process in alive:
            process.join()
    return codes


class _StallWatch:
    """Finds the processes that have moved no data for STALL_TIMEOUT_S."""

    def __init__(self) -> None:
        # By VM: the meter of its process, and the time at which that was last busy.
        self._meters: dict[str, tuple[ActivityMeter, float]] = {}
        self._check_at = 0.0

    def stalled(self, running: Mapping[str, BaseProcess]) -> list[str]:
        """Return the VMs of the stalled ones among these processes."""
        now = time.monotonic()
        if now >= self._check_at:
            self._check_at, known, self._meters = now + STALL_TIMEOUT_S / 4, self._meters, {}
            for vm, process in running.items():
                meter, busy_at = known.get(vm) or (ActivityMeter(process.pid or 0), now)
                self._meters[vm] = meter, now if meter.was_busy() else busy_at
        idle = (vm for vm, (_, busy_at) in self._meters.items() if now - busy_at >= STALL_TIMEOUT_S)
        return [vm for vm in idle if vm in running]


def _run_child(operation: Callable[[], bool]) -> None:
    """Run an operation in a child process, and exit with the code for its outcome."""
    signal.signal(signal.SIGTERM, _interrupt_once)
    die_with_parent(signal.SIGTERM)
    try:
        sys.exit(0 if operation() else EXIT_REPORTED_FAILURE)
    except Postponed:
        sys.exit(EXIT_POSTPONED)
    except KeyboardInterrupt:
        sys.exit(EXIT_INTERRUPTED)
    except ClientError as error:
        sys.exit(EXIT_UNREACHABLE if is_leader_unavailable(error) else exit_code_of(error))


def _interrupt_once(*_: object) -> None:
    """Raise KeyboardInterrupt for the first SIGTERM, and ignore later ones.

    A child receives the signal twice: from systemd, and then from its parent.
    """
    signal.signal(signal.SIGTERM, lambda *_: None)
    raise KeyboardInterrupt
