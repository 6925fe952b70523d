"""Selects the kernel watchdog of a host with high availability: the hardware's, or else softdog.

Problem: opening a watchdog device arms it, and a device that is not fed resets the whole machine.
That machine may be a developer's, with a lab on it, and the device may belong to systemd.

Mechanism: the devices are described by sysfs, and are never opened here. The search is repeated
while high availability is on, because a driver may load late and systemd's settings may change.

Safety (docs/design/leases-and-fencing.md#the-kernel-watchdog):

- Only the system service of the machine's real init process searches or loads a module.
- A device is skipped if systemd is configured to use it, or unless it can be disarmed again.
- A search that gets no answer from systemd changes nothing.

Details of the search:

- The agent searches every minute, because a driver may load late, and retries failed devices every
  ten minutes. Each change is a takeover. It loads no hardware driver: some are blacklisted because
  they misbehave.
- It skips a device that cannot be disarmed (`nowayout`), that does not reset the machine (Intel
  AMT), or that another program or systemd (`RuntimeWatchdogSec`) uses. systemd feeds its device
  regardless of the lease. If that is the hardware's, the agent uses `softdog` beside it, and
  otherwise reports a fault.
- Opening a device arms it, so the watchdog keeps trying to disarm one that proves unusable. It
  disables the pretimeout, at which `hpwdt` makes the kernel panic.
- The agent searches only on a machine that is provably its own: as `vmpool-agent.service`, started
  by init, in init's namespaces and root directory. A container, a lab or a host without systemd
  needs an explicit `watchdog_device`.
- Without `CONFIG_WATCHDOG_SYSFS` it uses only `softdog`, and cannot see whether another program has
  loaded that with `nowayout`. It never sees `soft_noboot`.

`host.kernel_watchdog` stores the choice and its reason. `doctor` reads them from a file that the
agent writes, and repeats no probe.
"""

import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from shared.hardware.host_facts import KernelWatchdog, WatchdogState
from shared.process.programs import run_for_error, run_program
from shared.process.stuck_exit import SERVICE_PIDS

SEARCH_INTERVAL_S: Final = 60.0
# A host without a device tries the refused ones again after this time.
RETRY_DELAY_S: Final = 600.0
COMMAND_TIMEOUT_S: Final = 30.0
UNIT: Final = "vmpool-agent.service"
# linux/proc_ns.h: the fixed inode numbers of the initial namespaces.
INITIAL_NAMESPACES: Final = {"pid": 0xEFFFFFFC, "user": 0xEFFFFFFD}
# The kernel's other name for its first watchdog, and the only name of a legacy driver's device.
LEGACY_DEVICE: Final = "/dev/watchdog"
FIRST_DEVICE: Final = "/dev/watchdog0"
# The options override the kernel's default and /etc/modprobe.d. A blacklist entry has no effect on
# a module that is loaded by its name.
LOAD_SOFTDOG: Final = ("modprobe", "softdog", "nowayout=0", "soft_noboot=0")
_SOFTDOG_IDENTITY: Final = "Software Watchdog"
# Intel AMT's watchdog only notifies a management console.
_ALARM_ONLY_IDENTITIES: Final = ("iamt_wdt",)
_NOWAYOUT: Final = "it cannot be disarmed (nowayout)"
_NO_RESET: Final = "it does not reset the machine"


def owns_machine(root: Path = Path("/")) -> bool:
    """Return whether this process is the agent's service on a machine with a kernel of its own.

    The result is False in containers, chroots and namespaces, for an agent that was started in any
    other way than by systemd, and whenever one of these facts cannot be read.
    """
    own, init = root / "proc/self", root / "proc/1"
    try:
        groups = (own / "cgroup").read_text().splitlines()
        return (
            (SERVICE_PIDS.supervisor or os.getppid()) == 1
            and any(line.endswith(f"/{UNIT}") for line in groups)
            and all((own / "ns" / x).stat().st_ino == n for x, n in INITIAL_NAMESPACES.items())
            and all((own / x).samefile(init / x) for x in ("root", "ns/net", "ns/uts"))
            and not (root / "run/systemd/container").exists()
        )
    except OSError:
        return False


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A watchdog device. `objection` says why it must not be used, and is "" otherwise."""

    path: str
    driver: str
    is_softdog: bool = False
    can_reset: bool = True
    objection: str = ""

    @property
    def when_armed(self) -> KernelWatchdog:
        """The host's kernel watchdog while the watchdog process feeds this device."""
        state = WatchdogState.SOFTDOG if self.is_softdog else WatchdogState.HARDWARE
        return KernelWatchdog(state=state, device=self.path, driver=self.driver)


def list_devices(sysfs: Path = Path("/sys")) -> list[Candidate]:
    """Return the machine's watchdog devices in the order of preference, with softdog last."""
    directories = sorted((sysfs / "class/watchdog").glob("watchdog*"))
    found = [*_legacy_device(sysfs), *(_describe(each, sysfs) for each in directories)]
    return sorted(found, key=lambda each: each.is_softdog)


def _describe(directory: Path, sysfs: Path) -> Candidate:
    path, identity = f"/dev/{directory.name}", _read(directory / "identity")
    nowayout = _read(directory / "nowayout")
    # Without CONFIG_WATCHDOG_SYSFS there are no attributes. softdog has no parent device.
    is_softdog = identity == _SOFTDOG_IDENTITY or (
        not identity and (sysfs / "module/softdog").exists() and not (directory / "device").exists()
    )
    if identity in _ALARM_ONLY_IDENTITIES:
        return Candidate(path=path, driver=identity, can_reset=False, objection=_NO_RESET)
    objection = ""
    if nowayout == "1":
        objection = _NOWAYOUT
    elif not nowayout and not is_softdog:
        objection = "the kernel does not say whether it can be disarmed"
    return Candidate(path=path, driver=identity, is_softdog=is_softdog, objection=objection)


def _legacy_device(sysfs: Path) -> Iterator[Candidate]:
    """Yield the device of a driver that is not in the watchdog class, such as ipmi_watchdog."""
    if (
        not (sysfs / "class/misc/watchdog").exists()
        or (sysfs / "class/watchdog/watchdog0").exists()
    ):
        return
    parameters = sysfs / "module/ipmi_watchdog/parameters"
    if not parameters.exists():
        yield Candidate(path=LEGACY_DEVICE, driver="", objection="its driver is unknown")
        return
    device = Candidate(path=LEGACY_DEVICE, driver="ipmi_watchdog")
    if _read(parameters / "action") == "none":
        device = replace(device, can_reset=False, objection=_NO_RESET)
    elif _read(parameters / "nowayout") != "N":
        device = replace(device, objection=_NOWAYOUT)
    yield device


def _read(file: Path) -> str:
    with suppress(OSError):
        return file.read_text(errors="replace").strip()
    return ""


def describe_configured(path: str) -> KernelWatchdog:
    """Return the kernel watchdog of a host whose configuration names the device `path`."""
    names = _names_of(os.path.realpath(path))
    found = (each for each in list_devices() if each.path in names)
    device = next(found, Candidate(path=path, driver=""))
    if not device.can_reset:
        return KernelWatchdog(state=WatchdogState.UNAVAILABLE, detail=f"{path}: {_NO_RESET}")
    return replace(device.when_armed, device=path)


def _names_of(path: str) -> tuple[str, ...]:
    return (LEGACY_DEVICE, FIRST_DEVICE) if path in (LEGACY_DEVICE, FIRST_DEVICE) else (path,)


def query_systemd_device() -> str:
    """Return the device that systemd feeds, or would feed if it existed; "" if there is none.

    Raises:
        OSError: systemd does not respond.
    """
    argv = ("systemctl", "show", "--property=RuntimeWatchdogUSec,WatchdogDevice")
    result = run_program(argv, timeout_s=COMMAND_TIMEOUT_S)
    values = dict(line.partition("=")[::2] for line in result.stdout.splitlines())
    if result.returncode or "RuntimeWatchdogUSec" not in values:
        raise OSError(f"cannot query systemd's watchdog: {result.stderr.strip()}")
    if values["RuntimeWatchdogUSec"] == "0":
        return ""
    return os.path.realpath(values.get("WatchdogDevice") or LEGACY_DEVICE)


def load_softdog() -> str:
    """Load softdog, which does not arm it, and return the error message or ""."""
    return run_for_error(LOAD_SOFTDOG, timeout_s=COMMAND_TIMEOUT_S)


def wait_for_drivers() -> None:
    """Wait until udev has loaded the drivers for the hardware that it knows, or for a timeout."""
    run_program(("udevadm", "settle"), timeout_s=COMMAND_TIMEOUT_S)


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceSearch:
    """The search for a device, and the operations on the machine that it consists of."""

    list_devices: Callable[[], list[Candidate]] = list_devices
    query_systemd_device: Callable[[], str] = query_systemd_device
    wait_for_drivers: Callable[[], None] = wait_for_drivers
    load_softdog: Callable[[], str] = load_softdog

    def run(self, refused: Mapping[str, str]) -> KernelWatchdog:
        """Return the best device, or the reason why there is none. Loads softdog if necessary.

        `refused` has the reason, by path, for each device that the watchdog process could not use.

        Raises:
            OSError: systemd does not respond.
        """
        reserved = _names_of(self.query_systemd_device())

        def needs_softdog() -> bool:
            devices = self.list_devices()
            is_loaded = any(each.is_softdog for each in devices)
            return not is_loaded and not _choose(devices, reserved, refused).is_armed

        # If softdog came first, it would take /dev/watchdog from a hardware driver.
        if needs_softdog():
            self.wait_for_drivers()
        error = self.load_softdog() if needs_softdog() else ""
        choice = _choose(self.list_devices(), reserved, refused)
        return replace(choice, detail="; ".join(filter(None, (choice.detail, error))))


def _choose(
    devices: list[Candidate], reserved: tuple[str, ...], refused: Mapping[str, str]
) -> KernelWatchdog:
    skipped, state = list[str](), WatchdogState.UNAVAILABLE
    for device in devices:
        objection = device.objection or refused.get(device.path)
        if device.path in reserved:
            objection = "systemd uses it"
            state = WatchdogState.SYSTEMD if device.can_reset else state
        if not objection:
            return replace(device.when_armed, detail="; ".join(skipped))
        skipped.append(f"{device.path}: {objection}")
    return KernelWatchdog(state=state, detail="; ".join(skipped))


class DeviceSelector:
    """Repeats a search in the background. No method waits, and only one search runs at a time.

    Attributes:
        choice: the result of the last search, or None if there is no valid one.
        error: why the last search has failed, or "".
    """

    def __init__(self, search: Callable[[Mapping[str, str]], KernelWatchdog]) -> None:
        self._search = search
        self.choice: KernelWatchdog | None = None
        self.error = ""
        self._refused: dict[str, str] = {}
        self._search_at = self._retry_at = -math.inf
        self._thread: threading.Thread | None = None
        self._result: KernelWatchdog | OSError | None = None

    def poll(self) -> None:
        """Apply the result of a search that has ended, and start the next one if it is due."""
        if self._thread is not None and self._thread.is_alive():
            return
        result, self._result = self._result, None
        if isinstance(result, OSError):
            self.error = str(result)
        elif result is not None and result.device not in self._refused:
            self.choice, self.error = result, ""
        has_no_device = self.choice is not None and not self.choice.is_armed
        if has_no_device and time.monotonic() >= self._retry_at:
            self._refused = {}
        if time.monotonic() >= self._search_at:
            self._thread = threading.Thread(
                target=self._run, args=(dict(self._refused),), name="watchdog-search", daemon=True
            )
            with suppress(RuntimeError):  # The next call tries again.
                self._thread.start()
                self._search_at = time.monotonic() + SEARCH_INTERVAL_S

    def refuse(self, device: str, reason: str) -> None:
        """Exclude a device that the watchdog process cannot use, and search again."""
        if device not in self._refused:
            self._refused[device], self._retry_at = reason, time.monotonic() + RETRY_DELAY_S
            self.choice, self._search_at = None, -math.inf

    def reset(self) -> None:
        """Forget the choice and the refusals, because no device is needed for now."""
        self.choice, self.error, self._search_at = None, "", -math.inf
        self._refused, self._result = {}, None

    def _run(self, refused: Mapping[str, str]) -> None:
        try:
            self._result = self._search(refused)
        except OSError as error:
            self._result = error
