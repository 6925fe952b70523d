"""One LUN with SCSI-3 persistent reservations, as sg_persist and multipathd show it to a host."""

from collections.abc import Callable
from pathlib import Path
from subprocess import CompletedProcess
from typing import Final

import pytest

from host_agent.shell.luns import programs, reservations
from host_agent.shell.luns.devices import Disk, MultipathDevice
from shared.xenapi.errors import SrBackendFailure

SCSI_ID: Final = "36001"
ALL_REGISTRANTS: Final = "Write Exclusive, all registrants"
UNIT_ATTENTION, CONFLICT, TIMEOUT = 6, 24, 1


class MemoryArray:
    """The LUN, and this host's paths to it.

    Attributes:
        keys: the registered key of each path, including the paths of other hosts.
        paths: this host's paths. Those in `down` are blocked, and those in `disabled` get no I/O.
        moved: the paths that lead to another LUN.
        aborted: the keys whose pending commands a preemption has aborted.
        intercept: gets each command's path and action. An exit code replaces the command.
    """

    def __init__(self, directory: Path, patch: pytest.MonkeyPatch) -> None:
        self.keys: dict[str, int] = {}
        self.paths, self.down, self.disabled = ["sda", "sdb"], set[str](), set[str]()
        self.moved, self.aborted, self.reserved_as = set[str](), list[int](), ""
        self.capabilities = f"(PTPL_C): 1\n{ALL_REGISTRANTS}: 1"
        self.intercept: Callable[[str, str], int | None] = lambda _path, _action: None
        self.commands: list[tuple[str, str]] = []
        self._directory, self._generation = directory, 0
        patch.setattr(programs, "RUN_DIRECTORY", directory)
        patch.setattr(Disk, "is_running", property(lambda disk: disk.name not in self.down))
        patch.setattr(MultipathDevice, "disk_names", property(lambda _: set(self.paths)))
        device = MultipathDevice(node="dm-0", name="lun")
        patch.setattr(reservations, "multipath_device", {SCSI_ID: device}.get)
        patch.setattr(reservations, "is_configured", SCSI_ID.__eq__)
        patch.setattr(reservations, "disks_of", self._disks_of)
        patch.setattr(reservations, "verify_identity", self._verify_identity)
        patch.setattr(reservations, "set_path_enabled", self._set_path_enabled)
        patch.setattr(reservations, "run", self._run)

    def can_write(self) -> bool:
        """Return whether this host's writes pass. On LIO, one registration serves all its paths."""
        is_registered = not self.keys.keys().isdisjoint(self.paths)
        return is_registered and bool(set(self.paths) - self.disabled - self.down)

    def remove_key(self, key: int) -> None:
        self.keys = {path: each for path, each in self.keys.items() if each != key}
        self.reserved_as = self.reserved_as if self.keys else ""
        self._generation += 1

    def _disks_of(self, scsi_id: str) -> list[Disk]:
        properties = {"ID_SERIAL": SCSI_ID}
        disks = [
            Disk(name=x, address=f"1:{x}", session="", properties=properties) for x in self.paths
        ]
        return [disk for disk in disks if disk.scsi_id == scsi_id]

    async def _verify_identity(self, disk: Disk) -> None:
        if disk.name in self.moved:
            raise SrBackendFailure("", "", "the path leads to another LUN")

    async def _set_path_enabled(self, disk: Disk, *, is_enabled: bool) -> None:
        (self.disabled.discard if is_enabled else self.disabled.add)(disk.name)

    async def _run(self, *argv: str, timeout_s: float) -> CompletedProcess[str]:
        start = argv.index("sg_persist")
        _, *common, direction, action = argv[start : start + 5]
        assert (common, timeout_s > 0) == (["--no-inquiry", "--readonly"], True)
        assert (timeout_s > programs.SAN_TIMEOUT_S) is action.startswith("--preempt")
        assert direction == ("--in" if action.startswith(("--read", "--report")) else "--out")
        lock = ("flock", "--shared", "--no-fork", f"{self._directory}/{SCSI_ID}.lock")
        assert argv[:start] == (lock if action == "--register-ignore" else ())
        path, options = argv[-1].removeprefix("/dev/"), argv[start + 5 : -1]
        assert path in set(self.paths) - self.down
        self.commands.append((path, action))
        code = self.intercept(path, action)
        if code is None and direction == "--in":
            return CompletedProcess(argv, 0, self._report(action), "")
        if code is None:
            code = self._change(path, action, dict(x.partition("=")[::2] for x in options))
        return CompletedProcess(argv, code, "", f"{action} failed on {path}")

    def _report(self, action: str) -> str:
        keys = "".join(f"    {key:#x}\n" for key in self.keys.values())
        held = (
            f"scope: LU_SCOPE,  type: {self.reserved_as}" if self.reserved_as else "NO reservation"
        )
        return {
            "--read-keys": f"  PR generation={self._generation:#x}, keys follow:\n{keys}",
            "--read-reservation": f"  {held}\n",
            "--report-capabilities": self.capabilities,
        }[action]

    def _change(self, path: str, action: str, options: dict[str, str]) -> int:
        own, new = (int(options.pop(f"--param-{name}", "-1"), 16) for name in ("rk", "sark"))
        is_registration = action in ("--register", "--register-ignore")
        assert options == ({"--param-aptpl": ""} if is_registration else {"--prout-type": "7"})
        if action != "--register-ignore" and self.keys.get(path) != own:
            return CONFLICT
        if is_registration:
            assert new >= 0
            self.keys[path] = new
            self.remove_key(0)
        elif action == "--reserve":
            self.reserved_as = self.reserved_as or ALL_REGISTRANTS
            return 0 if self.reserved_as == ALL_REGISTRANTS else CONFLICT
        elif new in self.keys.values():
            self.aborted += {"--preempt": [], "--preempt-abort": [new]}[action]
            self.remove_key(new)
            self.keys[path] = own
        else:
            return CONFLICT
        return 0
