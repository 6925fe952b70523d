"""Runs the same operation for several VMs concurrently, each in its own process.

Threads would not receive the stop signal, and would therefore leave their snapshots behind. The
processes are forked, so they share the parent's file locks, and must not use its connections.
"""

import multiprocessing
import signal
import sys
from collections.abc import Callable, Sequence
from functools import partial
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from typing import Final

from shared.process.programs import die_with_parent
from vmpool.client.errors import ClientError, is_leader_unavailable
from vmpool.client.exit_codes import EXIT_INTERRUPTED, EXIT_UNREACHABLE, exit_code_of

# The exit code of a process whose operation returned False. A crash exits with 1.
EXIT_REPORTED_FAILURE: Final = 4
POLL_INTERVAL_S: Final = 0.5

# Receives the completed fraction, from 0 to 1, and the bytes transferred so far.
OnProgress = Callable[[float, int], None]


def run_in_processes(
    operation: Callable[[str, OnProgress], bool],
    vms: Sequence[str],
    concurrency: int,
    on_progress: OnProgress,
) -> dict[str, int]:
    """Run `operation` for each VM in a forked process, and return the exit codes by VM.

    If this function is interrupted, it terminates all processes and waits for them.

    Args:
        operation: Called with a VM and a progress callback. True results in exit code 0, and False
            in EXIT_REPORTED_FAILURE.
        concurrency: The maximum number of simultaneous processes.
        on_progress: Called periodically with the overall progress.
    """
    context = multiprocessing.get_context("fork")
    fractions, amounts = context.RawArray("d", len(vms)), context.RawArray("q", len(vms))

    def record(number: int, fraction: float, done_bytes: int) -> None:
        fractions[number], amounts[number] = fraction, done_bytes

    waiting, running, codes = list(enumerate(vms)), dict[int, BaseProcess](), dict[str, int]()
    try:
        while waiting or running:
            while waiting and len(running) < concurrency:
                number, vm = waiting.pop(0)
                bound_operation = partial(operation, vm, partial(record, number))
                running[number] = context.Process(target=_run_child, args=(bound_operation,))
                running[number].start()
            wait([process.sentinel for process in running.values()], POLL_INTERVAL_S)
            for number, process in list(running.items()):
                if process.exitcode is not None:
                    codes[vms[number]], fractions[number] = process.exitcode, 1.0
                    del running[number]
            on_progress(sum(fractions) / len(vms), sum(amounts))
    finally:
        alive = [process for process in running.values() if process.is_alive()]
        for process in alive:
            process.terminate()
        for process in alive:
            process.join()
    return codes


def _run_child(operation: Callable[[], bool]) -> None:
    """Run an operation in a child process, and exit with the code for its outcome."""
    signal.signal(signal.SIGTERM, _interrupt_once)
    die_with_parent(signal.SIGTERM)
    try:
        sys.exit(0 if operation() else EXIT_REPORTED_FAILURE)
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
