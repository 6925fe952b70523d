"""The watchdog process, which self-fences the host at a deadline even if the agent hangs or dies.

Problem: the leader restarts a host's protected guests once its lease and grace period have expired.
A hung or crashed agent cannot stop them, which would lead to split brain (I1).

Mechanism: this process uses only the standard library, and never waits for the agent or for
libvirt. It reads orders as lines of JSON from its standard input, and acknowledges each with a
line:

- `deadline`: when to stop the guests (CLOCK_MONOTONIC; null for never).
- `last_s`: the guests must have stopped this long after the deadline.
- `kill_at`: until this time the guests are frozen instead of killed. The agent keeps moving it, so
  frozen guests do not outlive the agent, which alone can thaw them.
- `pid_files` (patterns), `spared` (the files of guests that keep running), `pids` and
  `process_name` (a prefix) select the processes. `command` and `freeze_command` stop guests that
  are not processes.
- `launcher_pid_file`: the PID file of the daemon that starts guests.
- `device_timeout_s`: the timeout of the hardware watchdog, which follows the pool's HA timeout.
- `device`: the device in use, for the next agent. This process gets its device as an argument.

Safety (docs/design/leases-and-fencing.md#the-watchdog-process):

- The main thread only reads the clock and the orders, and sends signals. All other I/O runs in
  worker threads, so it cannot delay or prevent a freeze or a kill by blocking or failing.
- Each decision uses a time from before the pending orders were read, so a stall at any point cannot
  make a renewed deadline expire. Time in which the machine was suspended counts as elapsed.
- The watchdog outlives its agent. It is terminated by its successor, and only when the successor
  has an order and has found all guests. Orders are acknowledged under the same condition.
- The hardware watchdog is fed only at the main thread's request.

Faults: the guests' pidfds are found in advance. If the watchdog cannot list all guests, it stops
those that it knows. After 5 s it acknowledges no more orders, and lets the kernel watchdog expire
at the deadline. If it cannot lock its memory, or raise its priority or its limit of files, it logs
that and continues.

A takeover has these steps:

1. A new agent finds the watchdogs of its data directory in the process table, and reads the latest
   order from memory files that they keep open. Only without one does it read the state file.
2. It starts a successor, with that order already in the pipe.
3. The successor finds the guests, enforces the deadline, and then kills its predecessors.
4. The kernel watchdog stays armed, and the successor opens it. If the configuration no longer names
   that device, the predecessor disarms it and exits instead.

An agent replaces an unresponsive watchdog in the same way, and both get every order meanwhile. If
that fails, the agent retries and requests no lease. An agent that finds a deadline but no watchdog
starts one before it opens its journal or connects, because either may fail. systemd's file
descriptor store could keep the order instead, but hosts need not have systemd.

SIGTERM proves no shutdown, since an operator can send it too. After it, the watchdog disarms the
device and exits only when the agent, libvirtd and all bound guests have exited. It cannot see
simulated guests, and waits for their deadline.
"""

import contextlib
import ctypes
import errno
import json
import math
import os
import resource
import select
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    # The interpreter runs without site-packages, which keeps the locked memory small.
    sys.path.append(str(Path(__file__).parents[3]))

from host_agent.shell.lease.watchdog_device import DeviceFeeder, KernelDevice
from host_agent.shell.lease.watchdog_guests import LIBC, Guest, GuestTracker, Process
from host_agent.shell.lease.watchdog_state import replace_state
from host_agent.shell.lease.watchdog_workers import Log, Worker

# After a stall of the whole machine, guests run during the rest of the current wait, so waits are
# short.
POLL_INTERVAL_S = 0.1
# Without a deadline, only the device has to be fed. A new order interrupts the wait.
IDLE_POLL_INTERVAL_S = 0.5
# The interval while the agent waits for a response.
RESPONSE_POLL_INTERVAL_S = 0.02
STALL_THRESHOLD_S = 1.0
# The guests are scanned frequently from this long before the deadline.
URGENT_LEAD_S = 1.0
# A guest is frozen again unless it was seen to be frozen this recently.
FROZEN_AGE_S_MAX = 0.5
# A guest whose threads cannot be listed for this long cannot be frozen reliably.
THREAD_LIST_TIMEOUT_S = 2.0
COMMAND_TIMEOUT_S = 2.0
COMMAND_INTERVAL_S = 0.2
# How long the `ready` line and the exit wait for the state file, and the exit for the log.
WRITE_TIMEOUT_S = 0.5
# How long the `ready` line and the exit wait for the device.
DEVICE_TIMEOUT_S = 5.0
# How long to retry opening the device after the previous watchdogs have exited.
DEVICE_RETRY_S = 1.0
# Without an agent, the process exits this long after it has killed the guests or found no deadline.
EXIT_DELAY_S = 5.0
# The stack size of the worker threads. It is small because all memory is locked.
STACK_BYTES = 1 << 17
LOCK_CURRENT_AND_FUTURE_MEMORY = 3
# malloc.h
M_ARENA_MAX = -8
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
STATE_FILE = "watchdog.json"
# A JSON list with an inherited pidfd for each previous watchdog, and the signal that terminates it.
PREDECESSORS_VARIABLE = "WATCHDOG_PREDECESSORS"
STAND_DOWN = signal.SIGUSR1


def boot_time() -> float:
    """Return the seconds since boot, including the time in which the machine was suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Order:
    """An order of the agent, whose times are converted to `boot_time`."""

    def __init__(self, fields: dict[str, Any]) -> None:
        # A stall between the two clock readings makes a sample too small.
        suspended_s = max(boot_time() - time.monotonic() for _ in range(3))
        deadline, kill_at = fields["deadline"], fields.get("kill_at")
        self.fields = fields
        self.deadline: float = math.inf if deadline is None else deadline + suspended_s
        self.overdue_at: float = self.deadline + fields.get("last_s", 0.0)
        self._freezes_until: float = -math.inf if kill_at is None else kill_at + suspended_s

    @property
    def kill_at(self) -> float:
        """The time from which the guests are killed instead of frozen."""
        return max(self.deadline, self._freezes_until)

    def act_for_agent(self) -> None:
        """Move the deadline `last_s` earlier, to the time at which the agent would self-fence."""
        self.deadline = self.overdue_at - 2 * self.fields.get("last_s", 0.0)


NO_ORDER = Order({"deadline": None})


class AgentLink:
    """The pipes to the agent: orders arrive on standard input, and responses leave on the output."""

    def __init__(self, log: Log) -> None:
        self.disconnected_at = math.inf
        self.ready_line = self._written_ready_line = ""
        self._unread = b""
        self._received = self._acknowledged = self._written = 0
        self._log, self._writer = log, Worker(self._write_responses, log)

    @property
    def is_connected(self) -> bool:
        """Whether the agent can still send orders."""
        return math.isinf(self.disconnected_at)

    @property
    def is_waiting(self) -> bool:
        """Whether the agent waits for the `ready` line or for an acknowledgement."""
        return self.is_connected and (not self.ready_line or self._acknowledged < self._received)

    def wait(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for input."""
        try:
            select.select([0] if self.is_connected else [], [], [], timeout_s)
        except OSError:
            time.sleep(timeout_s)

    def read_order(self) -> tuple[Order | None, bool]:
        """Return the newest pending order, if any, and whether all input has been read."""
        order = None
        try:
            while self.is_connected:
                if not (data := os.read(0, 65_536)):
                    self.disconnected_at = time.monotonic()
                *lines, self._unread = (self._unread + data).split(b"\n")
                if lines:
                    order = Order(json.loads(lines[-1]))
                    self._received += len(lines)
        except BlockingIOError:
            return order, not self._unread
        except (OSError, ValueError) as error:
            # The agent receives no acknowledgement, and replaces this process.
            self._log(f"cannot read an order: {error}")
            time.sleep(RESPONSE_POLL_INTERVAL_S)
            return order, False
        return order, True

    def respond(self, ready_line: str) -> None:
        """Acknowledge all orders that were read, and send `ready_line` if it has changed."""
        self.ready_line, self._acknowledged = ready_line, self._received
        is_written = (self._written_ready_line, self._written) == (ready_line, self._received)
        if self.is_connected and not is_written:
            self._writer.wake()

    def _write_responses(self) -> None:
        if (line := self.ready_line) != self._written_ready_line:
            os.write(1, line.encode())
            self._written_ready_line = line
        while self._written < self._acknowledged:
            os.write(1, b"ok\n")
            self._written += 1


class Watchdog:
    """Freezes or kills the guests at the deadline in the agent's latest order.

    Args:
        directory: where the order is saved, for an agent that finds no running watchdog.
        predecessors: the previous watchdogs, each with the signal that terminates it.
        device: the path and the initial timeout of the hardware watchdog, if there is one.
    """

    def __init__(
        self,
        directory: Path,
        predecessors: dict[Process, int],
        *,
        device: tuple[str, int] | None,
    ) -> None:
        self.state_file, self.predecessors, self.device = (
            directory / STATE_FILE,
            predecessors,
            device,
        )
        self.order = self.first_order = NO_ORDER
        self.saved_fields: dict[str, Any] | None = None
        self.took_over_at = self.finished_at = math.inf
        self.command_ran_at = -math.inf
        self.is_terminating = self.is_standing_down = self.is_exiting = False
        # Why the device is unusable: "" if it is in use or not wanted, and None while unknown.
        self.refusal: str | None = None if device else ""
        self.command: list[str] = []
        self.freeze_command_ran_for: float | None = None
        self.log = Log()
        self.agent, self.guests = AgentLink(self.log), GuestTracker(self.log)
        self.feeder = DeviceFeeder(self.time_left_s, self.log)
        self.device_worker = Worker(self.operate_device, self.log)
        self.state_worker = Worker(self.save_state, self.log)
        self.command_worker = Worker(self.run_command, self.log)

    def run(self) -> None:
        """Enforce the agent's orders until the process may exit, and then disarm the device."""
        wake_at = boot_time()
        while True:
            self.agent.wait(max(0.0, wake_at - boot_time()))
            now = boot_time()
            if now - wake_at > STALL_THRESHOLD_S:
                self.log(f"was stopped for {now - wake_at:.1f} s")
            is_current = self.read_orders()
            if self.is_standing_down:
                self.order = NO_ORDER
                break
            # Hardware may expire early, so the guests should stop well before it does.
            if not self.agent.is_connected and self.feeder.device is not None:
                self.order.act_for_agent()
            # A command of an earlier order could stop a guest that the agent has thawed.
            is_command_running = not self.command_worker.is_idle()
            self.fence(now)
            if is_current and (math.isinf(self.order.deadline) or self.guests.are_all_known()):
                self.take_over(now)
                if not is_command_running:
                    self.agent.respond(self.ready_line(now))
            if self.may_exit(now):
                break
            self.wake_workers(now)
            wake_at = self.next_check(now)
        self.finish()

    def read_orders(self) -> bool:
        """Apply the newest pending order, and return whether no newer one can be pending."""
        order, is_current = self.agent.read_order()
        if order is not None:
            if self.order is NO_ORDER:
                self.first_order = order
            self.order = order
            self.guests.select(order.fields)
            if math.isfinite(self.took_over_at):
                self.state_worker.wake()
        return is_current

    def fence(self, now: float) -> None:
        """Freeze the guests if the deadline has passed at `now`, or kill them after `kill_at`."""
        fields = self.order.fields
        if now >= self.order.kill_at:
            for guest in self.guests.targets():
                self.kill(guest)
            if now >= self.command_ran_at + COMMAND_INTERVAL_S:
                self.start_command(fields.get("command"), now)
        elif now >= self.order.deadline:
            for guest in self.guests.targets():
                self.freeze(guest, overdue_s=now - self.order.overdue_at)
            if self.freeze_command_ran_for != fields["deadline"] and self.start_command(
                fields.get("freeze_command"), now
            ):
                self.freeze_command_ran_for = fields["deadline"]

    def freeze(self, guest: Guest, *, overdue_s: float) -> None:
        """Freeze a guest. Kill it if that fails, or if it runs when it must have stopped.

        A guest with a PCI device is always killed, because the device would continue to do DMA.
        So is a guest whose threads and devices could never be listed.
        """
        if guest.has_devices:
            self.kill(guest)
            return
        if guest.was_frozen_within(FROZEN_AGE_S_MAX):
            return
        (observed_at, was_frozen), now = guest.observation, time.monotonic()
        has_run_too_long = not was_frozen and now - observed_at <= overdue_s
        is_unknown = not guest.threads and now - guest.found_at > THREAD_LIST_TIMEOUT_S
        if has_run_too_long or (is_unknown and overdue_s >= 0) or not guest.freeze():
            self.kill(guest)
        else:
            self.log_action(guest, "froze")

    def kill(self, guest: Guest) -> None:
        """Send SIGKILL to a guest. A frozen process does not run first."""
        guest.kill()
        self.log_action(guest, "killing")

    def log_action(self, guest: Guest, verb: str) -> None:
        """Log a freeze or a kill, once for each guest and deadline."""
        action = (verb, self.order.fields["deadline"])
        if action != guest.last_action:
            guest.last_action = action
            self.log(f"the deadline has passed, {verb} {guest.pid}")

    def start_command(self, command: list[str] | None, now: float) -> bool:
        """Start a command unless the previous one still runs, and return whether it was started."""
        if not command or not self.command_worker.is_idle():
            return False
        self.command, self.command_ran_at = command, now
        self.command_worker.wake()
        return True

    def take_over(self, now: float) -> None:
        """Terminate the previous watchdogs, unless this one has no order to enforce yet."""
        if math.isfinite(self.took_over_at) or (self.predecessors and self.order is NO_ORDER):
            return
        for predecessor, signum in self.predecessors.items():
            predecessor.send_signal(signum)
            predecessor.send_signal(signal.SIGCONT)
        self.took_over_at = now
        self.state_worker.wake()

    def ready_line(self, now: float) -> str:
        """Return the line with the first deadline and the device's refusal; "" if it is too early."""
        refusal, waited_s = self.refusal, now - self.took_over_at
        if 0 <= waited_s < WRITE_TIMEOUT_S and self.saved_fields is None:
            return ""
        if refusal is None and waited_s >= 0:
            if waited_s < DEVICE_TIMEOUT_S:
                return ""
            refusal = "it is busy or does not respond"
        deadline = "none" if self.first_order is NO_ORDER else self.first_order.fields["deadline"]
        return f"ready {json.dumps([deadline, refusal or ''])}\n"

    def may_exit(self, now: float) -> bool:
        """Return whether the agent has disconnected, and nothing is left to fence.

        The init system sends SIGTERM to all remaining processes at the end of a shutdown. Anything
        else may send it too, so the signal counts only when no guest is left or can start.
        """
        if self.agent.is_connected:
            return False
        # An outdated state file would make the next watchdog kill guests without reason.
        is_finished = self.order is NO_ORDER or self.saved_fields == self.order.fields
        is_needed = False
        if math.isfinite(self.order.deadline):
            can_start = not self.guests.was_launcher_gone_after(self.agent.disconnected_at)
            are_gone = self.guests.are_all_gone()
            is_finished &= are_gone and now >= self.order.kill_at
            is_needed = can_start or not are_gone or bool(self.order.fields.get("command"))
        self.finished_at = min(self.finished_at, now) if is_finished else math.inf
        return (self.is_terminating and not is_needed) or now >= self.finished_at + EXIT_DELAY_S

    def wake_workers(self, now: float) -> None:
        """Request the periodic I/O: scan the guests, feed the device, and retry a failed save."""
        is_urgent = now >= self.order.deadline - URGENT_LEAD_S
        if math.isfinite(self.order.deadline):
            is_leaving = self.is_terminating and not self.agent.is_connected
            self.guests.refresh(
                is_urgent=is_urgent or is_leaving or not self.guests.are_all_known()
            )
        if math.isinf(self.took_over_at):
            return
        if self.device and (not self.refusal or self.feeder.refused is not None):
            self.device_worker.wake()
        if not self.agent.is_connected and self.saved_fields != self.order.fields:
            self.state_worker.wake()

    def next_check(self, now: float) -> float:
        """Return the time of the next iteration, unless an order arrives earlier."""
        order = self.order
        usual_s = IDLE_POLL_INTERVAL_S if math.isinf(order.deadline) else POLL_INTERVAL_S
        poll_at = now + (RESPONSE_POLL_INTERVAL_S if self.agent.is_waiting else usual_s)
        return min(moment for moment in (poll_at, order.deadline, order.kill_at) if moment > now)

    def finish(self) -> None:
        """Disarm the device, save the state and flush the log, each within a time limit."""
        self.is_exiting = True
        if math.isfinite(self.took_over_at):
            self.state_worker.wake()
            self.device_worker.wake()
        self.device_worker.is_idle(wait_s=DEVICE_TIMEOUT_S)
        self.state_worker.is_idle(wait_s=WRITE_TIMEOUT_S)
        self.log.worker.is_idle(wait_s=WRITE_TIMEOUT_S)

    def handle_signal(self, signum: int, _frame: object) -> None:
        """Record SIGTERM, or the request to stand down: to exit without stopping any guest."""
        self.is_terminating |= signum == signal.SIGTERM
        self.is_standing_down |= signum == STAND_DOWN

    # --- in worker threads ----------------------------------------------------------------------

    def time_left_s(self) -> float:
        """Return the seconds until the guests must have stopped, or infinity if they have."""
        return math.inf if self.guests.are_all_stopped() else self.order.overdue_at - boot_time()

    def operate_device(self) -> None:
        """Open the device if necessary. Feed it, or disarm it if it is unusable or at the exit."""
        self.feeder.release_refused()
        if self.device and self.refusal is None:
            self.refusal = self.arm_device(*self.device)
        if self.is_exiting:
            self.feeder.release()
        else:
            self.feeder.feed(self.order.fields.get("device_timeout_s", 0))

    def arm_device(self, path: str, timeout_s: int) -> str:
        """Open and arm the device. Return "" on success, or the reason for the failure.

        A predecessor may have left the device armed. A failure to open it is then only recorded in
        `refusal`, and is retried until this process exits or another program has the device.
        """
        gives_up_at = time.monotonic() + DEVICE_RETRY_S
        while True:
            # A killed process keeps the device for as long as one of its threads waits for a disk.
            if is_held := not all(process.has_exited() for process in self.predecessors):
                gives_up_at = time.monotonic() + DEVICE_RETRY_S
            try:
                return self.feeder.arm(KernelDevice(path), timeout_s)
            except OSError as error:
                if not is_held and time.monotonic() > gives_up_at:
                    if not self.predecessors or error.errno == errno.EBUSY or self.is_exiting:
                        return str(error)
                    self.refusal = str(error)
                    time.sleep(IDLE_POLL_INTERVAL_S)
            time.sleep(RESPONSE_POLL_INTERVAL_S)

    def save_state(self) -> None:
        """Save the order, if it has changed.

        The file is not synced, because the guests do not survive a power failure either.
        """
        fields = self.order.fields  # A new order may arrive during a slow write.
        if fields == self.saved_fields:
            return
        state = {"pid": os.getpid(), "boot": BOOT_ID.read_bytes().decode(), "order": fields}
        # A deleted directory contains no outdated state either.
        with contextlib.suppress(FileNotFoundError):
            replace_state(self.state_file, json.dumps(state).encode())
        self.saved_fields = fields

    def run_command(self) -> None:
        """Run the command that stops guests which are not processes."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            subprocess.run(self.command, timeout=COMMAND_TIMEOUT_S, check=False)  # noqa: S603 - the agent's order


def reserve_resources() -> list[str]:
    """Lock the memory, raise the priority and allow a pidfd for each guest. Return the failures."""
    failures = []
    with contextlib.suppress(AttributeError):
        LIBC.mallopt(M_ARENA_MAX, 1)
    if LIBC.mlockall(LOCK_CURRENT_AND_FUTURE_MEMORY) != 0:
        failures.append(f"cannot lock its memory: {os.strerror(ctypes.get_errno())}")
    try:
        os.nice(-20)
    except OSError as error:
        failures.append(f"cannot raise its priority: {error}")
    try:
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    except (OSError, ValueError) as error:
        failures.append(f"cannot raise its limit of open files: {error}")
    threading.stack_size(STACK_BYTES)
    return failures


def main() -> None:
    """Run the watchdog with the arguments `DIRECTORY [DEVICE TIMEOUT_S]`.

    An unusable device is reported in the `ready` line, and otherwise ignored.
    """
    for signum in (signal.SIGINT, signal.SIGHUP, signal.SIGPIPE):
        signal.signal(signum, signal.SIG_IGN)
    # SIGCONT interrupts the wait, so the clock is checked immediately after a stall.
    handled = (signal.SIGTERM, STAND_DOWN, signal.SIGCONT)
    # The workers inherit this mask, so only the main thread receives the signals.
    signal.pthread_sigmask(signal.SIG_BLOCK, handled)
    os.set_blocking(0, False)
    failures = reserve_resources()
    predecessors = json.loads(os.environ.get(PREDECESSORS_VARIABLE, "[]"))
    watchdog = Watchdog(
        Path(sys.argv[1]),
        {Process(pidfd): signum for pidfd, signum in predecessors},
        device=(sys.argv[2], int(sys.argv[3])) if len(sys.argv) > 3 else None,
    )
    for failure in failures:
        watchdog.log(failure)
    for signum in handled:
        signal.signal(signum, watchdog.handle_signal)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, handled)
    watchdog.run()
    os._exit(0)  # Workers may still be blocked.


if __name__ == "__main__":
    main()
