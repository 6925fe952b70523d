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
- `device_timeout_s`: the timeout of the hardware watchdog, which follows the pool's HA timeout.

Safety:

- The watchdog outlives its agent. Its order stays in force until another watchdog reads it from the
  state file and takes over.
- Pending orders are read before the deadline is checked, and time in which the machine was
  suspended counts towards the deadline.
- A hardware watchdog, if there is one, resets the machine when it has not been fed for its timeout.
  It is fed only while the reset would still come before the guests must have stopped, or while no
  guest runs. Frozen guests count as stopped.
"""

import contextlib
import ctypes
import errno
import fcntl
import glob
import json
import math
import os
import select
import signal
import subprocess
import sys
import threading
import time
from array import array
from pathlib import Path
from typing import Any, Protocol

KILL_INTERVAL_S = 0.2
# After a stall of the whole machine, guests run during the rest of the current wait, so waits are
# short.
POLL_INTERVAL_S = 0.1
# Without a deadline, only the device has to be fed. A new order interrupts the wait.
IDLE_POLL_INTERVAL_S = 0.5
STALL_THRESHOLD_S = 1.0
# How long to wait for the state file, as the disk may stall for longer than the hardware watchdog's
# timeout.
SAVE_TIMEOUT_S = 0.2
# The stack size of the thread that saves the state. It is small because all memory is locked.
STACK_BYTES = 1 << 18
# Without an agent, the process exits this long after it has killed the guests or found no deadline.
EXIT_DELAY_S = 5.0
LOCK_CURRENT_AND_FUTURE_MEMORY = 3
# linux/watchdog.h: _IOWR('W', 6, int)
WDIOC_SETTIMEOUT = 0xC0045706
# A previous watchdog that was killed may still hold the device for this long.
DEVICE_BUSY_TIMEOUT_S = 1.0
# A shortened timeout of the device leaves this much time to feed it again.
DEVICE_SLACK_S = 1.0
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
LIBC = ctypes.CDLL(None)


def suspended_s() -> float:
    """Return the seconds that the machine was suspended since boot, which CLOCK_MONOTONIC omits."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) - time.monotonic()


def log(text: str) -> None:
    """Write a line to standard error, which is the agent's service log."""
    with contextlib.suppress(OSError):
        os.write(2, f"watchdog: {text}\n".encode())


def freeze_process(pid: int) -> bool:
    """Stop all threads of a process; return whether that succeeded.

    A signal for the whole process is assigned to one thread, which may be blocked on storage while
    the guest's CPUs keep running. Each thread therefore gets its own signal.
    """
    try:
        threads = [int(name) for name in os.listdir(f"/proc/{pid}/task")]
        results = [LIBC.tgkill(pid, thread, signal.SIGSTOP) for thread in threads]
    except (OSError, AttributeError):
        return False
    # Other threads may have exited. New ones stop together with their process.
    return 0 in results


def is_frozen(pid: int) -> bool:
    """Return whether no thread of the process can execute an instruction before SIGCONT.

    That is the case if one thread has stopped, or if all have a pending SIGSTOP. The result is
    False if the process does not exist.
    """
    has_pending_stop = []
    for path in glob.iglob(f"/proc/{pid}/task/*/status"):
        with contextlib.suppress(OSError):
            status = Path(path).read_bytes()
            # Once one thread has stopped, the kernel has signalled all others to stop too.
            if b"\nState:\tT" in status:
                return True
            pending = int(status.partition(b"\nSigPnd:")[2].split()[0], 16)
            has_pending_stop.append(bool(pending >> (signal.SIGSTOP - 1) & 1))
    return bool(has_pending_stop) and all(has_pending_stop)


def kill_process(pid: int) -> None:
    """Log the kill and send SIGKILL, ignoring errors. A frozen process does not run first."""
    log(f"the deadline has passed, killing {pid}")
    with contextlib.suppress(OSError):
        os.kill(pid, signal.SIGKILL)


def run_command(command: list[str] | None) -> None:
    """Run an external command for at most 2 s, and ignore its errors. None or [] does nothing."""
    if command:
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            subprocess.run(command, timeout=2, check=False)  # noqa: S603 - the agent's order


def signal_previous_watchdog(state: dict[str, Any], signum: int) -> None:
    """Send a signal to the watchdog process that saved `state`.

    Nothing is sent if the state is from an earlier boot, or if another program now has its PID.

    Raises:
        OSError: the process no longer exists.
    """
    is_of_this_boot = state["boot"] == BOOT_ID.read_text()
    if is_of_this_boot and b"watchdog.py" in Path(f"/proc/{state['pid']}/cmdline").read_bytes():
        os.kill(state["pid"], signum)


class Device(Protocol):
    """A hardware watchdog. It is armed once it is open."""

    def set_timeout(self, timeout_s: int) -> int:
        """Request a timeout and return the actual one, which may differ. Raises OSError on failure."""

    def feed(self) -> None:
        """Restart the device's countdown."""

    def release(self) -> None:
        """Disarm the device, if the kernel allows that, and close it."""


class KernelDevice:
    """A kernel watchdog device, such as /dev/watchdog."""

    def __init__(self, path: str) -> None:
        gives_up_at = time.monotonic() + DEVICE_BUSY_TIMEOUT_S
        while True:
            try:
                self.descriptor = os.open(path, os.O_WRONLY)
            except OSError as error:
                if error.errno != errno.EBUSY or time.monotonic() > gives_up_at:
                    raise
                time.sleep(KILL_INTERVAL_S)
            else:
                return

    def set_timeout(self, timeout_s: int) -> int:
        """Request a timeout from the driver, and return the timeout that it has set."""
        value = array("i", [timeout_s])
        fcntl.ioctl(self.descriptor, WDIOC_SETTIMEOUT, value, True)
        return value[0]

    def feed(self) -> None:
        """Restart the device's countdown by writing a byte."""
        os.write(self.descriptor, b"\0")

    def release(self) -> None:
        """Disarm and close the device. Without the magic character it would stay armed."""
        os.write(self.descriptor, b"V")
        os.close(self.descriptor)


class Watchdog:
    """Freezes or kills the guests at the deadline in the agent's latest order.

    An order is a JSON message with the deadline, the guests to stop and the fencing options. It is
    saved in `directory` for the next watchdog process.
    """

    def __init__(self, directory: Path) -> None:
        self.state_file = directory / "watchdog.json"
        self.order: dict[str, Any] = {"deadline": None}
        self.saved_order: dict[str, Any] | None = None
        self.was_taken_over, self.suspended = False, suspended_s()
        self.is_agent_connected, self.unread = True, b""
        self.exit_at = math.inf
        self.freeze_command_ran_for: float | None = None
        with contextlib.suppress(OSError, ValueError):
            self.take_over(json.loads(self.state_file.read_text()))
        self.save_state()
        self.save_thread: threading.Thread | None = None
        self.needs_saving = False
        self.device: Device | None = None
        # The device's actual timeout, the first one that it accepted, and the last one requested.
        self.timeout_s = self.first_timeout_s = self.requested_timeout_s = 0
        self.resets_at = math.inf

    def arm(self, device: Device, timeout_s: int) -> str:
        """Use a hardware watchdog with a timeout of at most `timeout_s`.

        Return "" on success. Otherwise release the device, and return the reason why it is
        unusable.
        """
        try:
            actual_s = device.set_timeout(timeout_s)
        except OSError as error:
            actual_s, refusal = 0, f"its timeout cannot be set to {timeout_s} s: {error}"
        else:
            refusal = f"its timeout is {actual_s} s, but must be at most {timeout_s} s"
        if 0 < actual_s <= timeout_s:
            self.device, self.timeout_s, self.first_timeout_s = device, actual_s, actual_s
            return ""
        with contextlib.suppress(OSError):
            device.release()
        return refusal

    def feed_device(self) -> None:
        """Feed the device, unless its reset would then come after the guests must have stopped.

        It is always fed if all guests are frozen or gone. Also adjusts the device's timeout to the
        order and to the time that is left. Does nothing without a device.
        """
        if self.device is None:
            return
        # Setting a timeout feeds the device, too, so each new timeout must fit the time left.
        left_s = self.left_s() + float(self.order.get("last_s", 0.0))
        wanted_s = max(int(self.order.get("device_timeout_s", 0)), self.first_timeout_s)
        if left_s < max(wanted_s, self.timeout_s) and all(map(is_frozen, self.targets())):
            left_s = math.inf
        if wanted_s <= left_s and wanted_s != self.requested_timeout_s:
            self.change_timeout(self.device, wanted_s)
        elif self.is_reset_premature(left_s):
            self.change_timeout(self.device, math.floor(left_s - DEVICE_SLACK_S))
        if self.timeout_s <= left_s:
            self.device.feed()
            self.resets_at = time.monotonic() + self.timeout_s

    def is_reset_premature(self, left_s: float) -> bool:
        """Return whether the hardware watchdog needs a shorter timeout to avoid an early reset.

        `left_s` is the time until the guests must have stopped. The result is True if that time
        lies beyond the pending reset, but is too short to feed the device with its current timeout,
        and long enough for the initial timeout. This happens when peers give short or late
        promises.
        """
        has_moved = time.monotonic() + left_s > self.resets_at + 2 * DEVICE_SLACK_S
        return has_moved and self.first_timeout_s + DEVICE_SLACK_S <= left_s < self.timeout_s

    def change_timeout(self, device: Device, timeout_s: int) -> None:
        """Set the longest timeout that the device supports, up to `timeout_s`.

        Drivers reject timeouts above their limit, and may round others up, so this is a binary
        search.
        """

        def is_accepted(requested_s: int) -> bool:
            with contextlib.suppress(OSError):
                self.timeout_s = device.set_timeout(requested_s)
                return self.timeout_s <= timeout_s
            return False

        self.requested_timeout_s = timeout_s
        if is_accepted(timeout_s):
            return
        accepted_s, rejected_s = self.first_timeout_s, timeout_s
        while rejected_s - accepted_s > 1:
            middle_s = (accepted_s + rejected_s) // 2
            if is_accepted(middle_s):
                accepted_s = middle_s
            else:
                rejected_s = middle_s
        is_accepted(accepted_s)
        log(f"the device does not support a timeout of {timeout_s} s; using {self.timeout_s} s")

    def take_over(self, state: dict[str, Any]) -> None:
        """Adopt the order in a previous watchdog's saved `state`, and kill that process.

        Nothing is done if the state was saved before the last reboot.

        Raises:
            OSError: that process no longer exists. The order has still been adopted.
        """
        if state["boot"] == BOOT_ID.read_text():
            self.order, self.was_taken_over = state["order"], True
            signal_previous_watchdog(state, signal.SIGKILL)

    def stand_down(self) -> None:
        """Exit soon without stopping any guest, because the agent now runs without a watchdog."""
        self.order, self.exit_at = {"deadline": None}, 0.0

    def save_state(self) -> None:
        """Save the order for the next watchdog.

        The file is not synced, because the guests do not survive a power failure either.
        """
        order = self.order  # A new order may arrive during a slow write.
        state = {"pid": os.getpid(), "boot": BOOT_ID.read_text(), "order": order}
        draft = self.state_file.with_suffix(".new")
        draft.write_text(json.dumps(state))
        draft.rename(self.state_file)
        self.saved_order = order

    def save_in_background(self) -> None:
        """Save the state in a thread, and wait at most SAVE_TIMEOUT_S for it.

        If the disk stalls, the next watchdog may find an older deadline. Nothing is done while an
        earlier save is still running.
        """
        if self.save_thread is None or not self.save_thread.is_alive():
            self.needs_saving = False
            self.save_thread = threading.Thread(target=self.try_save_state, daemon=True)
            self.save_thread.start()
            self.save_thread.join(SAVE_TIMEOUT_S)

    def try_save_state(self) -> None:
        """Save the state, and only log a failure, because the watchdog must keep running."""
        try:
            self.save_state()
        except OSError as error:
            log(f"cannot save the state file: {error}")

    def left_s(self) -> float:
        """Return the seconds until the deadline: negative if it has passed, infinity if unset."""
        if self.order["deadline"] is None:
            return math.inf
        return self.seconds_until(self.order["deadline"])

    def seconds_until(self, moment: float) -> float:
        """Return the seconds until the monotonic time `moment`; negative if it has passed.

        Time that the machine has spent suspended since the agent's latest order counts as elapsed.
        """
        return moment - time.monotonic() - (suspended_s() - self.suspended)

    def must_kill(self) -> bool:
        """Return whether the deadline has passed, and the guests must not stay frozen."""
        kill_at = self.order.get("kill_at")
        return self.left_s() <= 0 and (kill_at is None or self.seconds_until(kill_at) <= 0)

    def targets(self) -> list[int]:
        """Return the PIDs from the order's `pids` and `pid_files`, except the spared files.

        Only live processes with the expected name are returned, because PID files may be stale.
        """
        found = list(self.order.get("pids", []))
        for pattern in self.order.get("pid_files", []):
            for path in glob.iglob(pattern):
                if path in self.order.get("spared", []):
                    continue
                with contextlib.suppress(OSError, ValueError):
                    found.append(int(Path(path).read_text()))
        return [pid for pid in found if self.is_target(pid)]

    def is_target(self, pid: int) -> bool:
        """Return whether the process exists, is no zombie, and has the order's name prefix."""
        with contextlib.suppress(OSError, IndexError):
            name, rest = Path(f"/proc/{pid}/stat").read_text().split("(", 1)[1].rsplit(")", 1)
            return rest.split()[0] != "Z" and name.startswith(self.order["process_name"])
        return False

    def freeze(self) -> None:
        """Freeze the order's guest processes, except the spared ones.

        A guest is killed if it cannot be frozen, or still runs when it must have stopped. The
        order's `freeze_command` also runs, once for each deadline.
        """
        is_overdue = self.left_s() + float(self.order.get("last_s", 0.0)) <= 0
        for pid in self.targets():
            if is_frozen(pid):
                continue
            if not is_overdue and freeze_process(pid):
                log(f"the deadline has passed, froze {pid}")
            else:
                kill_process(pid)
        if self.freeze_command_ran_for != self.order["deadline"]:
            self.freeze_command_ran_for = self.order["deadline"]
            run_command(self.order.get("freeze_command"))

    def kill(self) -> None:
        """Kill the order's guest processes, except the spared ones, and run its `command`."""
        for pid in self.targets():
            kill_process(pid)
        run_command(self.order.get("command"))

    def listen(self, pause_s: float) -> None:
        """Wait up to `pause_s` for deadlines from the agent, and apply and save the newest."""
        if not self.is_agent_connected:
            time.sleep(pause_s)
        self.read_orders(pause_s)
        if self.needs_saving:
            self.save_in_background()
            self.read_orders(0.0)

    def read_orders(self, pause_s: float) -> None:
        """Wait up to `pause_s` for the agent's orders (deadline messages) on standard input.

        All pending orders are acknowledged, but only the newest is applied. End of input marks the
        agent as disconnected.
        """
        while self.is_agent_connected and select.select([0], [], [], pause_s)[0]:
            pause_s, data = 0, os.read(0, 65536)
            self.is_agent_connected = bool(data)
            *lines, self.unread = (self.unread + data).split(b"\n")
            if lines:
                self.order, self.suspended = json.loads(lines[-1]), suspended_s()
                self.needs_saving = self.order != self.saved_order
                with contextlib.suppress(OSError):
                    os.write(1, b"ok\n" * len(lines))

    def run(self) -> None:
        """Read the agent's deadlines, feed the device, and fence when a deadline passes.

        After the deadline the guests are frozen until the order's `kill_at`, and then killed. The
        loop ends after `stand_down`, or EXIT_DELAY_S after the agent has disconnected and either
        the guests were killed or no deadline is set. The hardware watchdog is then released.
        """
        while time.monotonic() < self.exit_at:
            slept_at, left_s = time.monotonic(), self.left_s()
            usual_s = IDLE_POLL_INTERVAL_S if self.order["deadline"] is None else POLL_INTERVAL_S
            pause_s = min(left_s, usual_s) if left_s > 0 else KILL_INTERVAL_S
            self.listen(pause_s)
            if time.monotonic() - slept_at > pause_s + STALL_THRESHOLD_S:
                log(f"was stopped for {time.monotonic() - slept_at:.1f} s")
                self.read_orders(0.0)  # the stall may have begun after the last read
            must_kill = self.must_kill()
            if must_kill:
                self.kill()
            elif self.left_s() <= 0:
                self.freeze()
            # Without a deadline the process may also exit, because the state file retains that
            # order for the next agent.
            if must_kill or self.order["deadline"] is None:
                lingers_until = min(self.exit_at, slept_at + EXIT_DELAY_S)
                self.exit_at = math.inf if self.is_agent_connected else lingers_until
            self.feed_device()
        if self.device is not None:
            self.device.release()


def arm_device(watchdog: Watchdog, path: str, timeout_s: int) -> str:
    """Open the device at `path` and arm it. Return "" on success, or the reason for the failure."""
    try:
        device = KernelDevice(path)
    except OSError as error:
        return str(error)
    return watchdog.arm(device, timeout_s)


def main() -> None:
    """Run the watchdog with the arguments `DIRECTORY [DEVICE TIMEOUT_S]`.

    The process ignores termination signals, locks its memory and raises its priority. SIGUSR1 makes
    it stand down. It takes over from a previous watchdog, and prints a `ready` line with the
    inherited deadline. An unusable device is reported in that line, and otherwise ignored.
    """
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGPIPE):
        signal.signal(signum, signal.SIG_IGN)
    # With a handler, even an empty one, SIGCONT interrupts the wait, so the clock is checked
    # immediately.
    signal.signal(signal.SIGCONT, lambda *_: None)
    with contextlib.suppress(OSError, AttributeError):
        LIBC.mlockall(LOCK_CURRENT_AND_FUTURE_MEMORY)
        os.nice(-20)
    threading.stack_size(STACK_BYTES)
    watchdog = Watchdog(Path(sys.argv[1]))
    signal.signal(signal.SIGUSR1, lambda *_: watchdog.stand_down())
    refusal = arm_device(watchdog, sys.argv[2], int(sys.argv[3])) if len(sys.argv) > 3 else ""
    deadline = watchdog.order["deadline"] if watchdog.was_taken_over else "none"
    os.write(1, f"ready {json.dumps([deadline, refusal])}\n".encode())
    watchdog.run()


if __name__ == "__main__":
    main()
