"""The agent's side of the watchdog: starts the process, sends deadlines, and replaces it.

Only `start` waits for the watchdog, so a slow watchdog never delays a lease renewal. A watchdog
that stops acknowledging orders, or has exited, gets a successor. The agent never kills a watchdog:
the successor does that once it enforces the deadline. Until then both receive every order, so
neither acts on an outdated one.

A watchdog process keeps one kernel watchdog for its lifetime. The device is therefore armed, changed
and disarmed by starting a successor, too.
"""

import contextlib
import fcntl
import json
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import anyio
import structlog

from host_agent.shell.lease import watchdog as watchdog_program
from host_agent.shell.lease.kernel_watchdog import DeviceSelector
from host_agent.shell.lease.watchdog import PREDECESSORS_VARIABLE, STAND_DOWN
from host_agent.shell.lease.watchdog_guests import Process
from host_agent.shell.lease.watchdog_takeover import (
    OrderMemory,
    RunningWatchdog,
    find_watchdogs,
    newest_order,
    saved_order,
)
from host_agent.shell.ports.watchdog import KILL_ALL, FencingOptions
from shared.hardware.host_facts import KernelWatchdog, WatchdogState
from shared.process.descriptors import pidfd_open
from shared.process.launcher_client import spawn
from shared.protocol.fencing_exemptions import ALL_VMS, NONE_UNBOUND, UnboundGuests
from shared.settings.ha_timeout import TIMEOUT_S_MIN

ACK_TIMEOUT_S: Final = 3.0
START_TIMEOUT_S: Final = 30.0
START_POLL_INTERVAL_S: Final = 0.01
# Without the state file, the agent starts with a deadline of one lease time.
STATE_FILE_TIMEOUT_S: Final = 5.0
REPLACE_INTERVAL_S: Final = 1.0
# The first leases of a new host exempt no guest, even if high availability is off.
ARM_DELAY_S: Final = 3.0
PROCESSES_MAX: Final = 8
# The pipe must be large, because an order lists every spared guest. Linux allows only root to
# exceed this size.
ORDERS_BYTES_MAX: Final = 1 << 20

NO_DEVICE: Final = KernelWatchdog(state=WatchdogState.DISABLED)


log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Targets:
    """How the watchdog finds and stops the guests.

    Attributes:
        pid_files: the guests' PID files, with wildcards in the file names.
        spared: the PID files of guests that keep running.
        pids: further guest processes.
        process_name: the prefix that the name of a guest process must have.
        command: kills guests that are not processes.
        freeze_command: runs instead of `command` while freezing is allowed, and spares frozen guests.
        launcher_pid_file: the PID file of the daemon that may still start a guest after the agent
            has exited.
    """

    pid_files: tuple[str, ...] = ()
    spared: tuple[str, ...] = ()
    pids: tuple[int, ...] = ()
    process_name: str = ""
    command: tuple[str, ...] = ()
    freeze_command: tuple[str, ...] = ()
    launcher_pid_file: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class HardwareWatchdog:
    """A hardware watchdog device to use.

    Its timeout is at most `timeout_s` until the agent orders a longer one. Unless `is_required`,
    the device may be missing or unsuitable.
    """

    device: str
    timeout_s: int
    is_required: bool = True


class WatchdogError(OSError):
    """The watchdog process does not start, or cannot use the required device."""


class _Child:
    """A watchdog process that this agent has started, and the pipes to it. No method waits."""

    def __init__(
        self,
        arguments: list[str],
        first_order: bytes,
        *,
        memory: OrderMemory,
        predecessors: dict[Process, int],
    ) -> None:
        """Begin to start the process, which must send each of `predecessors` the given signal."""
        # None until the process has started.
        self.pid: int | None = None
        self.device = "".join(arguments[1:2])
        self._has_exited = False
        self.is_ready, self.refusal, self.unanswered_orders = False, "", 0
        self.inherited_deadline: float | None = None
        self._unread = self._unsent = self._next_order = b""
        # The latest of: the process's start, its last response, and an order sent while none was
        # pending.
        self._waiting_since = time.monotonic()
        with contextlib.ExitStack() as own_ends, contextlib.ExitStack() as other_ends:
            orders_read, self._orders = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
            own_ends.callback(os.close, self._orders)
            other_ends.callback(os.close, orders_read)
            self._answers, answers_write = os.pipe()
            own_ends.callback(os.close, self._answers)
            other_ends.callback(os.close, answers_write)
            os.set_blocking(self._answers, False)
            with contextlib.suppress(OSError):  # The user's total pipe size may be at its limit.
                fcntl.fcntl(self._orders, fcntl.F_SETPIPE_SZ, ORDERS_BYTES_MAX)
            self.send(first_order)
            copies = []
            for descriptor in memory.descriptors:
                copies.append(os.dup(descriptor))
                other_ends.callback(os.close, copies[-1])
            files = {"stdin": orders_read, "stdout": answers_write}
            start = partial(_spawn_watchdog, arguments, copies, predecessors=predecessors, **files)
            _run_in_thread(partial(self._start, start), closes=other_ends)
            self.pipes = own_ends.pop_all()

    def _start(self, start: Callable[[], int]) -> None:
        try:
            self.pid = start()
        except OSError as error:
            self._has_exited = True
            log.error("watchdog.start_failed", why=str(error))  # noqa: TRY400 - not a bug

    def has_exited(self) -> bool:
        """Return whether the process has exited or has failed to start, and collect its status."""
        if self.pid is not None and not self._has_exited:
            try:
                self._has_exited = os.waitpid(self.pid, os.WNOHANG)[0] != 0
            except ChildProcessError:
                self._has_exited = True
        return self._has_exited

    def send(self, order: bytes) -> None:
        """Send an order. While the pipe is full, only the newest order is kept for later."""
        if self.is_ready and not self.unanswered_orders:
            self._waiting_since = time.monotonic()
        if order and not self._next_order:
            self.unanswered_orders += 1
        self._next_order = order
        self._flush()

    def is_responsive(self) -> bool:
        """Read the responses, and return whether the process is alive and responds in time."""
        self._flush()
        if not self._read_answers():
            return False
        waited_s = time.monotonic() - self._waiting_since
        if self.is_ready:
            return not self.unanswered_orders or waited_s < ACK_TIMEOUT_S
        return waited_s < START_TIMEOUT_S

    def _flush(self) -> None:
        with contextlib.suppress(OSError):  # The order then remains unanswered.
            while self._unsent or self._next_order:
                if not self._unsent:
                    self._unsent, self._next_order = self._next_order, b""
                self._unsent = self._unsent[os.write(self._orders, self._unsent) :]

    def _read_answers(self) -> bool:
        """Process the lines that have arrived; return False if the watchdog has exited."""
        with contextlib.suppress(BlockingIOError):
            while data := os.read(self._answers, 65_536):
                self._waiting_since = time.monotonic()
                *lines, self._unread = (self._unread + data).split(b"\n")
                for line in lines:
                    if line.startswith(b"ready "):
                        self._handle_ready(*json.loads(line.removeprefix(b"ready ")))
                    else:
                        self.unanswered_orders -= 1
            return False
        return True

    def _handle_ready(self, deadline: float | str | None, refusal: str) -> None:
        if refusal and refusal != self.refusal:
            log.warning("watchdog.no_device", why=refusal)
        self.is_ready, self.refusal = True, refusal
        if deadline != "none":
            self.inherited_deadline = math.inf if deadline is None else float(deadline)


def _spawn_watchdog(
    arguments: list[str], memory: list[int], *, predecessors: dict[Process, int], **files: int
) -> int:
    """Start a watchdog that inherits the `memory` files and the pidfds, and return its PID."""
    signals = {process.pidfd: signum for process, signum in predecessors.items()}
    process = spawn(
        [sys.executable, "-I", "-S", "-B", watchdog_program.__file__, *arguments],
        env={**os.environ, PREDECESSORS_VARIABLE: json.dumps(list(signals.items()))},
        pass_fds=[*memory, *signals],
        start_new_session=True,
        **files,
    )
    process.returncode = 0  # Popen must neither wait for the process nor warn that it still runs.
    return process.pid


def _run_in_thread(call: Callable[[], None], *, closes: contextlib.ExitStack) -> None:
    """Start a thread that takes over the resources in `closes`, and releases them after `call`."""
    resources = closes.pop_all()

    def run() -> None:
        with resources:
            call()

    try:
        threading.Thread(target=run, name="watchdog-start", daemon=True).start()
    except RuntimeError as error:
        resources.close()
        raise WatchdogError(str(error)) from error


class PipeWatchdog:
    """A watchdog in its own process, which outlives the agent.

    Args:
        hardware: a device that is always used.
        devices: selects a device instead, which is used while high availability is on. Or the
            kernel watchdog to report: `hardware`, or the reason for having none.
    """

    is_enabled = True

    def __init__(
        self,
        directory: Path,
        targets: Callable[[UnboundGuests], Targets],
        *,
        hardware: HardwareWatchdog | None = None,
        devices: DeviceSelector | KernelWatchdog = NO_DEVICE,
    ) -> None:
        self._directory = directory
        self._targets = targets
        self._hardware, self._devices = hardware, devices
        # A device that has been in use is still armed, so it is not abandoned if it fails to open.
        self._may_be_armed = False
        # Since when high availability is on; infinity if it is off, and None if that is unknown.
        self._ha_since: float | None = None
        self._memory: OrderMemory | None = None
        # The watchdogs of earlier agents, and this agent's own with the newest last.
        self._predecessors: list[RunningWatchdog] = []
        self._children: list[_Child] = []
        # The attempts to replace the watchdog since one last worked.
        self._replacements = 0
        self._replace_at = -math.inf

    async def revive(self) -> None:
        """Start a watchdog for the saved deadline, if the previous one has died with its agent.

        Call this before any step that can keep the agent from reaching `start`.
        """
        running, order = await self._find_predecessors()
        if not running and order and order["deadline"] is not None:
            try:
                await self.start()
            finally:
                await self.close()

    async def start(self) -> float | None:
        """Start the process, which replaces any previous watchdog, and return that one's deadline.

        None means that there was no previous watchdog, and infinity that it had no deadline.

        Raises:
            OSError: the process does not start, or the required device is unsuitable. A previous
                deadline is still enforced.
        """
        self._predecessors, order = await self._find_predecessors()
        if isinstance(self._devices, DeviceSelector):
            self._use_device(order.get("device", "") if order else "")
            self._may_be_armed = self._hardware is not None
        child = self._spawn(json.dumps(order).encode() + b"\n" if order else b"")
        while child.is_responsive() and not child.is_ready:  # noqa: ASYNC110 - a plain pipe
            await anyio.sleep(START_POLL_INTERVAL_S)
        if not child.is_ready:
            raise WatchdogError("the watchdog process failed to start")
        if error := self._device_error(child):
            raise WatchdogError(error)
        return child.inherited_deadline

    async def set_deadline(self, deadline: float, options: FencingOptions = KILL_ALL) -> None:
        """Send a deadline (infinity for never), and start a successor if the process is unusable.

        A successor is also started if the kernel watchdog has to change.
        """
        newest = self._newest_if_usable()
        self._select_device(newest, options.unbound)
        order = self._encode_order(deadline, options)
        self._remember(order)
        for child in self._children:
            child.send(order)
        if newest is None and time.monotonic() >= self._replace_at:
            self._replace(order)
        elif newest is not None and newest.device != self._device:
            log.info("watchdog.device_changed", previous=newest.device, device=self._device)
            self._try_spawn(order)

    def is_up_to_date(self) -> bool:
        """Return whether a watchdog runs, and all that may still act have acknowledged all orders."""
        newest = self._newest_if_usable()
        # An acknowledgement implies that all older processes were terminated.
        return newest is not None and not newest.unanswered_orders

    def has_failed(self) -> bool:
        """Return whether no watchdog works, and the first attempt to replace it has failed."""
        is_starting = bool(self._usable_children())
        return self._replacements > (1 if is_starting else 0)

    def kernel_watchdog(self) -> KernelWatchdog:
        """Return the device that the process has confirmed to feed, or why there is none."""
        newest, devices = self._newest_if_usable(), self._devices
        if newest is None or not newest.is_ready:
            return KernelWatchdog()
        if newest.refusal:
            detail = f"{newest.device}: {newest.refusal}"
            return KernelWatchdog(state=WatchdogState.UNAVAILABLE, detail=detail)
        if isinstance(devices, KernelWatchdog):
            return devices
        if devices.choice is not None and devices.choice.device == newest.device:
            return devices.choice
        if self._ha_since == math.inf and not newest.device:
            return KernelWatchdog(state=WatchdogState.HA_OFF)
        is_missing = devices.error and not newest.device
        state = WatchdogState.UNAVAILABLE if is_missing else WatchdogState.UNKNOWN
        return KernelWatchdog(state=state, detail=devices.error)

    async def close(self) -> None:
        """Disconnect; the process keeps its last deadline."""
        while self._children:
            self._children.pop().pipes.close()
        if self._memory is not None:
            self._memory.close()
        self._memory, self._predecessors = None, []

    @property
    def _device(self) -> str:
        return self._hardware.device if self._hardware else ""

    def _use_device(self, device: str) -> None:
        if device != self._device:
            wanted = HardwareWatchdog(device=device, timeout_s=TIMEOUT_S_MIN, is_required=False)
            self._hardware, self._may_be_armed = wanted if device else None, False

    def _select_device(self, newest: _Child | None, unbound: UnboundGuests) -> None:
        """Decide which device to use from now on, according to the leader's last grant."""
        selector, now = self._devices, time.monotonic()
        if not isinstance(selector, DeviceSelector) or unbound.version == NONE_UNBOUND.version:
            return
        is_ha_off = ALL_VMS in unbound.vms
        self._ha_since = math.inf if is_ha_off else min(self._ha_since or now, now)
        if is_ha_off:
            selector.reset()
        elif self._device or now >= self._ha_since + ARM_DELAY_S:
            selector.poll()
        # Only a working process can disarm its device, and no takeover may be in progress.
        if newest is None or not newest.is_ready or len(self._children) > 1:
            return
        if newest.device == self._device != "":
            self._may_be_armed |= not newest.refusal
            if not self._may_be_armed:
                selector.refuse(newest.device, newest.refusal)
        if is_ha_off:
            self._use_device("")
        elif selector.choice is not None:
            self._use_device(selector.choice.device)

    async def _find_predecessors(self) -> tuple[list[RunningWatchdog], dict[str, Any] | None]:
        running = await _read_in_thread(partial(find_watchdogs, self._directory))
        order = await _read_in_thread(partial(newest_order, running))
        with anyio.move_on_after(STATE_FILE_TIMEOUT_S):
            order = order or await _read_in_thread(partial(saved_order, self._directory))
        return running, order

    def _usable_children(self) -> list[_Child]:
        """Return the processes that work or are still starting, and forget those that have exited."""
        for child in [each for each in self._children if each.has_exited()]:
            self._children.remove(child)
            child.pipes.close()
        usable = [x for x in self._children if x.is_responsive() and not self._device_error(x)]
        if any(child.is_ready for child in usable):
            self._replacements, self._replace_at = 0, -math.inf
        return usable

    def _newest_if_usable(self) -> _Child | None:
        usable = self._usable_children()
        return usable[-1] if usable and usable[-1] is self._children[-1] else None

    def _device_error(self, child: _Child) -> str:
        if child.refusal and self._hardware is not None and self._hardware.is_required:
            return f"watchdog_device {self._hardware.device}: {child.refusal}"
        return ""

    def _replace(self, order: bytes) -> None:
        self._replacements += 1
        self._replace_at = time.monotonic() + REPLACE_INTERVAL_S
        pids = [child.pid for child in self._children]
        log.error("watchdog.replaced", pids=pids, attempt=self._replacements)
        self._try_spawn(order)

    def _try_spawn(self, order: bytes) -> None:
        try:
            self._spawn(order)
        except OSError as error:
            log.error("watchdog.start_failed", why=str(error))  # noqa: TRY400 - not a bug

    def _remember(self, order: bytes) -> OrderMemory:
        """Store `order`, unless it is empty, where the next agent finds it."""
        self._memory = self._memory or OrderMemory()
        try:
            if order:
                self._memory.store(order)
        except OSError as error:
            log.warning("watchdog.order_not_stored", why=str(error))
        return self._memory

    def _spawn(self, order: bytes) -> _Child:
        if len(self._children) >= PROCESSES_MAX:
            raise WatchdogError(f"{PROCESSES_MAX} watchdog processes are already unresponsive")
        hardware = self._hardware
        device = [hardware.device, str(hardware.timeout_s)] if hardware else []
        signals: dict[Process, int] = {}
        for older in self._children:
            if older.pid is None:
                # Its successor could not terminate it.
                raise WatchdogError("the start of the previous watchdog process has not finished")
            signals[Process(pidfd_open(older.pid))] = self._signal_for(older.device)
        for previous in self._predecessors:
            signals[previous.process] = self._signal_for(previous.device)
        arguments = [str(self._directory), *device]
        child = _Child(arguments, order, memory=self._remember(order), predecessors=signals)
        self._children.append(child)
        return child

    def _signal_for(self, device: str) -> int:
        """Return the signal that terminates a previous watchdog process with this device."""
        # SIGKILL leaves a device armed, which resets the machine unless the successor feeds it.
        return signal.SIGKILL if device in ("", self._device) else STAND_DOWN

    def _encode_order(self, deadline: float, options: FencingOptions) -> bytes:
        order = {
            "deadline": None if math.isinf(deadline) else deadline,
            "kill_at": None if math.isinf(options.kill_at) else options.kill_at,
            "last_s": options.last_s,
            "device_timeout_s": options.device_timeout_s,
            "device": self._device,
            **asdict(self._targets(options.unbound)),
        }
        return json.dumps(order).encode() + b"\n"


async def _read_in_thread[T](read: Callable[[], T]) -> T:
    with anyio.move_on_after(START_TIMEOUT_S):
        return await anyio.to_thread.run_sync(read, abandon_on_cancel=True)
    raise WatchdogError("reading the state of the previous watchdog timed out")


class NoWatchdog:
    """A disabled watchdog. The guests of a hung agent keep running.

    The pool therefore needs other proof that the host is dead.
    """

    is_enabled = False

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    async def start(self) -> float | None:
        """Make a previous agent's watchdog stand down, if there is one, and return None.

        That watchdog would otherwise kill the guests for lack of new deadlines.
        """
        for previous in await _read_in_thread(partial(find_watchdogs, self._directory)):
            previous.process.send_signal(STAND_DOWN)
            previous.process.send_signal(signal.SIGCONT)
        return None

    async def set_deadline(self, deadline: float, options: FencingOptions = KILL_ALL) -> None:
        """Do nothing."""

    def is_up_to_date(self) -> bool:
        """Return True."""
        return True

    def has_failed(self) -> bool:
        """Return False."""
        return False

    def kernel_watchdog(self) -> KernelWatchdog:
        """Return that there is none."""
        return NO_DEVICE

    async def close(self) -> None:
        """Do nothing."""
