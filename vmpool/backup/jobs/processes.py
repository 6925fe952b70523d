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

from shared.backup.run_board import EXIT_POSTPONED, Orders, VmReport
from shared.process.programs import die_with_parent
from vmpool.client.errors import ClientError, is_leader_unavailable
from vmpool.client.exit_codes import EXIT_INTERRUPTED, EXIT_UNREACHABLE, exit_code_of
from vmpool.client.job_queue import ActivityMeter

# The exit code of a process whose operation returned False. A crash exits with 1.
EXIT_REPORTED_FAILURE: Final = 4
POLL_INTERVAL_S: Final = 0.5
STALL_TIMEOUT_S: Final = 60.0

# Receives the completed fraction, from 0 to 1, and the bytes transferred so far.
OnProgress = Callable[[float, int], None]
# Sends the state of each process, by VM. The result is None if that must be repeated.
Exchange = Callable[[dict[str, VmReport]], Orders | None]


class Postponed(Exception):
    """An operation has changed nothing, and can succeed later."""


def run_in_processes(
    operation: Callable[[str, OnProgress], bool], exchange: Exchange
) -> dict[str, int]:
    """Run `operation` in a forked process for each VM that `exchange` orders, until that ends.

    A process whose VM is no longer ordered is terminated. So are all at the end, also after an
    interruption, and this function waits for them.

    Args:
        operation: Called with a VM and a progress callback. True results in exit code 0, False in
            EXIT_REPORTED_FAILURE, and the exception `Postponed` in EXIT_POSTPONED.
        exchange: Called periodically, and when a process has ended.

    Returns:
        The exit codes of the last orders.
    """
    running, watch = dict[str, _Child](), _StallWatch()
    gc.freeze()  # A collection in a child would copy all of the parent's memory.
    try:
        while True:
            stalled = watch.stalled({vm: child.process for vm, child in running.items()})
            states = {vm: child.report(is_stalled=vm in stalled) for vm, child in running.items()}
            if (orders := exchange(states)) is None:
                time.sleep(POLL_INTERVAL_S)
                continue
            if orders.exit_codes is not None:
                return orders.exit_codes
            running = {vm: x for vm, x in running.items() if states[vm].exit_code is None}
            for vm in running.keys() - orders.vms:
                running[vm].process.terminate()
            for vm in (x for x in orders.vms if x not in running):
                running[vm] = _Child(partial(operation, vm))
            wait([child.process.sentinel for child in running.values()], POLL_INTERVAL_S)
    finally:
        gc.unfreeze()
        alive = [child.process for child in running.values() if child.process.is_alive()]
        for process in alive:
            process.terminate()
        for process in alive:
            process.join()


class _Child:
    """A started process, whose progress is in shared memory."""

    def __init__(self, operation: Callable[[OnProgress], bool]) -> None:
        context = multiprocessing.get_context("fork")
        self._fraction, self._bytes = context.RawValue("d"), context.RawValue("q")
        self.process = context.Process(target=_run_child, args=(partial(operation, self._record),))
        self.process.start()

    def _record(self, fraction: float, done_bytes: int) -> None:
        self._fraction.value, self._bytes.value = fraction, done_bytes

    def report(self, *, is_stalled: bool) -> VmReport:
        """Return the state of the process."""
        return VmReport(
            exit_code=self.process.exitcode,
            fraction=self._fraction.value,
            done_bytes=self._bytes.value,
            is_stalled=is_stalled,
        )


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
