"""The watchdog process, which stops the guests at the deadline, even if the agent hangs or is dead.

The process uses only the standard library, and never waits for the agent or for libvirt. It reads
orders as lines of JSON from its standard input, and acknowledges each with a line:

- `deadline`: when to stop the guests (CLOCK_MONOTONIC; null for never).
- `last_s`: the guests must have stopped this long after the deadline.
- `kill_at`: until this time the guests are frozen instead of killed. The agent keeps moving it, so
  frozen guests do not outlive the agent, which alone can thaw them.
- `pid_files` (patterns), `spared` (the files of guests that keep running), `pids` and `process_name`
  (a prefix) select the processes. `command` and `freeze_command` stop guests that are not processes.
- `device_timeout_s`: the timeout of the hardware watchdog, which follows the pool's HA timeout.

The watchdog outlives its agent. Its order stays in force until another watchdog reads it from the
state file and takes over. Pending orders are read before the deadline is checked, and the time in
which the machine was suspended counts.

A hardware watchdog, if there is one, resets the machine when it has not been fed for its timeout. It is
fed only while the reset would still come before the guests must have stopped, or while no guest runs.
Frozen guests count as stopped.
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

KILL_PAUSE_S = 0.2
# After a freeze of the whole machine the rest of a wait still has to pass while guests run: waits are short.
LOOP_PAUSE_S = 0.1
# Without a deadline only the device has to be fed. Orders end each pause.
IDLE_PAUSE_S = 0.5
STOPPED_S = 1.0
# How long it waits for a disk, which may stand still for longer than the hardware watchdog waits. Memory for that is locked.
SAVED_S_MAX = 0.2
STACK_BYTES = 1 << 18
LINGER_S = 5.0
LOCK_CURRENT_AND_FUTURE_MEMORY = 3
# linux/watchdog.h: _IOWR('W', 6, int)
WDIOC_SETTIMEOUT = 0xC0045706
# A previous watchdog that was killed may hold the device for so long.
BUSY_S_MAX = 1.0
# A shortened timeout of the device leaves this much time to feed it again.
DEVICE_SLACK_S = 1.0
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
LIBC = ctypes.CDLL(None)


def suspended_s() -> float:
    """Return how long this machine has been suspended since it booted: CLOCK_MONOTONIC does not count that."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) - time.monotonic()


def log(text: str) -> None:
    """Write a line to the agent's log."""
    with contextlib.suppress(OSError):
        os.write(2, f"watchdog: {text}\n".encode())


def freeze_process(pid: int) -> bool:
    """Stop all threads of a process; return whether that succeeded.

    A signal for the whole process is assigned to one thread, which may be blocked on storage while the
    guest's CPUs keep running. Each thread therefore gets its own signal.
    """
    try:
        threads = [int(name) for name in os.listdir(f"/proc/{pid}/task")]
        results = [LIBC.tgkill(pid, thread, signal.SIGSTOP) for thread in threads]
    except (OSError, AttributeError):
        return False
    # Other threads may have exited. New ones stop together with their process.
    return 0 in results


def is_frozen(pid: int) -> bool:
    """Return whether no thread of the process can execute another instruction before SIGCONT."""
    has_pending_stop = []
    for path in glob.iglob(f"/proc/{pid}/task/*/status"):
        with contextlib.suppress(OSError):
            status = Path(path).read_bytes()
            # The first thread that stops has told all others to stop, too.
            if b"\nState:\tT" in status:
                return True
            pending = int(status.partition(b"\nSigPnd:")[2].split()[0], 16)
            has_pending_stop.append(bool(pending >> (signal.SIGSTOP - 1) & 1))
    return bool(has_pending_stop) and all(has_pending_stop)


def kill_process(pid: int) -> None:
    """Send SIGKILL, which ends a frozen process without letting it run."""
    log(f"the deadline has passed, killing {pid}")
    with contextlib.suppress(OSError):
        os.kill(pid, signal.SIGKILL)


def run_command(command: list[str] | None) -> None:
    """Run a command of the agent's order, if there is one, and ignore its errors."""
    if command:
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            subprocess.run(command, timeout=2, check=False)  # noqa: S603 - the agent's order


def signal_former(state: dict[str, Any], signum: int) -> None:
    """Send a signal to the watchdog that wrote this state, if it lives."""
    is_of_this_boot = state["boot"] == BOOT_ID.read_text()
    if is_of_this_boot and b"watchdog.py" in Path(f"/proc/{state['pid']}/cmdline").read_bytes():
        os.kill(state["pid"], signum)


class Device(Protocol):
    """A hardware watchdog. It is armed once it is open."""

    def set_timeout(self, timeout_s: int) -> int:
        """Request a timeout and return the actual one, which may differ. OSError: it cannot be set."""

    def feed(self) -> None:
        """Restart its timeout."""

    def release(self) -> None:
        """Disarm it, if the kernel allows that, and close it."""


class KernelDevice:
    """A watchdog device of the kernel, like /dev/watchdog."""

    def __init__(self, path: str) -> None:
        gives_up_at = time.monotonic() + BUSY_S_MAX
        while True:
            try:
                self.descriptor = os.open(path, os.O_WRONLY)
            except OSError as error:
                if error.errno != errno.EBUSY or time.monotonic() > gives_up_at:
                    raise
                time.sleep(KILL_PAUSE_S)
            else:
                return

    def set_timeout(self, timeout_s: int) -> int:
        """Ask the driver."""
        value = array("i", [timeout_s])
        fcntl.ioctl(self.descriptor, WDIOC_SETTIMEOUT, value, True)
        return value[0]

    def feed(self) -> None:
        """Write any byte."""
        os.write(self.descriptor, b"\0")

    def release(self) -> None:
        """Write the magic character before closing: otherwise the device stays armed."""
        os.write(self.descriptor, b"V")
        os.close(self.descriptor)


class Watchdog:
    """Carries out the agent's last order."""

    def __init__(self, folder: Path) -> None:
        self.state_file = folder / "watchdog.json"
        self.order: dict[str, Any] = {"deadline": None}
        self.remembered: dict[str, Any] | None = None
        self.was_taken_over, self.suspended = False, suspended_s()
        self.is_agent_there, self.unread = True, b""
        self.ends_at = math.inf
        self.freeze_command_ran_for: float | None = None
        with contextlib.suppress(OSError, ValueError):
            self.take_over(json.loads(self.state_file.read_text()))
        self.remember()
        self.saving: threading.Thread | None = None
        self.needs_saving = False
        self.device: Device | None = None
        # The device's actual timeout, the first one that it accepted, and the last one requested.
        self.timeout_s = self.first_timeout_s = self.requested_timeout_s = 0
        self.resets_at = math.inf

    def arm(self, device: Device, timeout_s: int) -> str:
        """Use a device with this timeout at most; return why it cannot be used, "" if it is."""
        try:
            actual_s = device.set_timeout(timeout_s)
        except OSError as error:
            actual_s, refusal = 0, f"its timeout cannot be set to {timeout_s} s: {error}"
        else:
            refusal = f"it waits {actual_s} s, and may wait {timeout_s} s at most"
        if 0 < actual_s <= timeout_s:
            self.device, self.timeout_s, self.first_timeout_s = device, actual_s, actual_s
            return ""
        with contextlib.suppress(OSError):
            device.release()
        return refusal

    def feed_device(self) -> None:
        """Feed the device, if it would still reset the machine before the guests must be dead."""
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
        """Return whether the deadline has moved past the pending reset, but by less than the timeout.

        This happens when peers give short or late promises. Only a shorter timeout can then be fed.
        """
        has_moved = time.monotonic() + left_s > self.resets_at + 2 * DEVICE_SLACK_S
        return has_moved and self.first_timeout_s + DEVICE_SLACK_S <= left_s < self.timeout_s

    def change_timeout(self, device: Device, timeout_s: int) -> None:
        """Set the longest timeout that the device supports, up to `timeout_s`.

        Drivers reject timeouts above their limit, and may round others up, so this is a binary search.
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
        """Adopt a previous watchdog's order and kill it; an order from before a reboot is void."""
        if state["boot"] == BOOT_ID.read_text():
            self.order, self.was_taken_over = state["order"], True
            signal_former(state, signal.SIGKILL)

    def stand_down(self) -> None:
        """Exit soon without killing: the agent runs without a watchdog now."""
        self.order, self.ends_at = {"deadline": None}, 0.0

    def remember(self) -> None:
        """Save the state for the next watchdog; it need not survive a power cut, as guests do not."""
        order = self.order  # The next one may come while the disk is slow.
        state = {"pid": os.getpid(), "boot": BOOT_ID.read_text(), "order": order}
        draft = self.state_file.with_suffix(".new")
        draft.write_text(json.dumps(state))
        draft.rename(self.state_file)
        self.remembered = order

    def remember_soon(self) -> None:
        """Save the state, and go on if the disk stands still: then the next watchdog may find an older deadline."""
        if self.saving is None or not self.saving.is_alive():
            self.needs_saving = False
            self.saving = threading.Thread(target=self.try_to_remember, daemon=True)
            self.saving.start()
            self.saving.join(SAVED_S_MAX)

    def try_to_remember(self) -> None:
        """Save the state, or report why not, as on a full disk: this watchdog must keep running."""
        try:
            self.remember()
        except OSError as error:
            log(f"cannot save its order: {error}")

    def left_s(self) -> float:
        """Return the time until the deadline, infinity for none."""
        if self.order["deadline"] is None:
            return math.inf
        return self.seconds_until(self.order["deadline"])

    def seconds_until(self, moment: float) -> float:
        """Return the time until a moment of the last order."""
        return moment - time.monotonic() - (suspended_s() - self.suspended)

    def must_kill(self) -> bool:
        """Return whether the deadline has passed, and the guests must not stay frozen."""
        kill_at = self.order.get("kill_at")
        return self.left_s() <= 0 and (kill_at is None or self.seconds_until(kill_at) <= 0)

    def targets(self) -> list[int]:
        """Return the processes to stop. Pid files may be stale, so the process behind each number is checked."""
        found = list(self.order.get("pids", []))
        for pattern in self.order.get("pid_files", []):
            for path in glob.iglob(pattern):
                if path in self.order.get("spared", []):
                    continue
                with contextlib.suppress(OSError, ValueError):
                    found.append(int(Path(path).read_text()))
        return [pid for pid in found if self.is_target(pid)]

    def is_target(self, pid: int) -> bool:
        """Return whether the process is alive and has the expected name."""
        with contextlib.suppress(OSError, IndexError):
            name, rest = Path(f"/proc/{pid}/stat").read_text().split("(", 1)[1].rsplit(")", 1)
            return rest.split()[0] != "Z" and name.startswith(self.order["process_name"])
        return False

    def freeze(self) -> None:
        """Freeze every guest. Kill a guest that cannot be frozen, or that runs when it must have stopped."""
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
        """Kill every guest."""
        for pid in self.targets():
            kill_process(pid)
        run_command(self.order.get("command"))

    def listen(self, pause_s: float) -> None:
        """Wait for orders at most that long, and save the newest one."""
        if not self.is_agent_there:
            time.sleep(pause_s)
        self.read_orders(pause_s)
        if self.needs_saving:
            self.remember_soon()
            self.read_orders(0.0)

    def read_orders(self, pause_s: float) -> None:
        """Read all orders that have arrived. Each replaces the previous one, so a backlog costs no time."""
        while self.is_agent_there and select.select([0], [], [], pause_s)[0]:
            pause_s, data = 0, os.read(0, 65536)
            self.is_agent_there = bool(data)
            *lines, self.unread = (self.unread + data).split(b"\n")
            if lines:
                self.order, self.suspended = json.loads(lines[-1]), suspended_s()
                self.needs_saving = self.order != self.remembered
                with contextlib.suppress(OSError):
                    os.write(1, b"ok\n" * len(lines))

    def run(self) -> None:
        """Run until the agent is dead and the guests are killed."""
        while time.monotonic() < self.ends_at:
            slept_at, left_s = time.monotonic(), self.left_s()
            usual_s = IDLE_PAUSE_S if self.order["deadline"] is None else LOOP_PAUSE_S
            pause_s = min(left_s, usual_s) if left_s > 0 else KILL_PAUSE_S
            self.listen(pause_s)
            if time.monotonic() - slept_at > pause_s + STOPPED_S:
                log(f"was stopped for {time.monotonic() - slept_at:.1f} s")
            must_kill = self.must_kill()
            if must_kill:
                self.kill()
            elif self.left_s() <= 0:
                self.freeze()
            # The same if there is no deadline: the state file keeps that for the next agent.
            if must_kill or self.order["deadline"] is None:
                lingers_until = min(self.ends_at, slept_at + LINGER_S)
                self.ends_at = math.inf if self.is_agent_there else lingers_until
            self.feed_device()
        if self.device is not None:
            self.device.release()


def armed(watchdog: Watchdog, path: str, timeout_s: int) -> str:
    """Let the watchdog use the device at this path; return why it cannot, "" if it does."""
    try:
        device = KernelDevice(path)
    except OSError as error:
        return str(error)
    return watchdog.arm(device, timeout_s)


def main() -> None:
    """Run with the arguments `FOLDER [DEVICE TIMEOUT_S]`; an unusable device is reported to the agent, and ignored here."""
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGPIPE):
        signal.signal(signum, signal.SIG_IGN)
    # With a handler, even an empty one, SIGCONT interrupts the wait, and the clock is read again at once.
    signal.signal(signal.SIGCONT, lambda *_: None)
    with contextlib.suppress(OSError, AttributeError):
        LIBC.mlockall(LOCK_CURRENT_AND_FUTURE_MEMORY)
        os.nice(-20)
    threading.stack_size(STACK_BYTES)
    watchdog = Watchdog(Path(sys.argv[1]))
    signal.signal(signal.SIGUSR1, lambda *_: watchdog.stand_down())
    refusal = armed(watchdog, sys.argv[2], int(sys.argv[3])) if len(sys.argv) > 3 else ""
    deadline = watchdog.order["deadline"] if watchdog.was_taken_over else "none"
    os.write(1, f"ready {json.dumps([deadline, refusal])}\n".encode())
    watchdog.run()


if __name__ == "__main__":
    main()
