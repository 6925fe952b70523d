"""The plan file, which the user edits, and the state file beside it, which only vmpool writes."""

import fcntl
import json
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from enum import StrEnum
from pathlib import Path
from threading import Lock
from typing import Any

import msgspec
from msgspec import Struct

from shared.process.documents import read_toml_file
from shared.process.files import write_atomically
from vmpool.client.errors import NotFound, OperationError, wrap_os_error
from vmpool.importing.options import ConversionOptions


class PlannedVm(Struct, kw_only=True, forbid_unknown_fields=True):
    """The choices for one VM. `name` is its name in the pool, and `sr` a name or UUID."""

    name: str
    sr: str
    convert: bool = True
    drivers: str = ""
    nic_names: dict[str, str] = {}
    static_ips: dict[str, str] = {}

    @property
    def conversion(self) -> ConversionOptions:
        """The options of the guest's conversion."""
        drivers = Path(self.drivers).expanduser() if self.drivers else None
        return ConversionOptions(
            nic_names=self.nic_names, drivers=drivers, static_ips=self.static_ips
        )


class VmwarePlan(Struct, kw_only=True, forbid_unknown_fields=True):
    """A plan file. docs/how-to/import-from-vmware.md describes its keys."""

    server: str
    user: str
    pool: str
    password_file: str = ""
    read_only: bool = False
    vddk: str = ""
    fingerprints: dict[str, str] = {}
    mounts: dict[str, str] = {}
    networks: dict[str, str] = {}
    vms: dict[str, PlannedVm] = {}

    def select(self, names: Sequence[str]) -> list[str]:
        """Return the instance UUIDs of the VMs with these names or UUIDs, or by default of all."""
        selected = []
        for name in names:
            found = [uuid for uuid, vm in self.vms.items() if name in {uuid, vm.name}]
            if len(found) != 1:
                advice = f"use one of {', '.join(found)}" if found else "check the name"
                raise NotFound(f"the plan has {len(found)} VMs named {name}: {advice}")
            selected += found
        return [*dict.fromkeys(selected or self.vms)]


def read_plan(path: Path) -> VmwarePlan:
    """Read a plan file, or raise an `OperationError`."""
    try:
        with wrap_os_error(f"the plan {path} cannot be read"):
            return msgspec.convert(read_toml_file(path), VmwarePlan)
    except ValueError as error:
        raise OperationError(f"the plan {path} is invalid ({error}): correct it") from None


def write_plan(path: Path, plan: VmwarePlan) -> None:
    """Write a plan file as TOML."""
    with wrap_os_error(f"the plan {path} cannot be written"):
        write_atomically(path, "".join(_toml_lines(msgspec.to_builtins(plan))).encode())


def _toml_lines(table: dict[str, Any], prefix: str = "") -> Iterator[str]:
    def quote(value: object) -> str:
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")

    for key, value in table.items():
        name = key if key.isascii() and key.isidentifier() else quote(key)
        if not isinstance(value, dict):
            yield f"{name} = {quote(value)}\n"
        elif value:
            yield f"\n[{prefix}{name}]\n"
            yield from _toml_lines(value, f"{prefix}{name}.")


class ImportPhase(StrEnum):
    """The progress of one VM's import. cutover.py explains the transitions."""

    COPYING = "copying"
    CUTOVER = "cutover"
    RELEASED = "released"
    ROLLBACK = "rollback"


class TrackedDisk(Struct, frozen=True):
    """The `Disk.identity` of a disk in the pool's snapshot, and VMware's change ID for its content."""

    identity: str
    change_id: str


class Cutover(Struct, kw_only=True):
    """The facts with which a cutover is undone or completed.

    Attributes:
        nics: The device keys of the original's NICs that connected at power-on.
        shutdown_deadline: The Unix time until which to wait for a shutdown; 0 if none is pending.
        last_power_on: The result of `Original.last_power_on` before the last pass.
        version: The result of `Original.version` after the last change to the original.
    """

    was_running: bool = False
    nics: list[int] = []
    shutdown_deadline: float = 0.0
    last_power_on: float = 0.0
    version: str = ""


class ImportState(Struct, kw_only=True):
    """The state of one VM's import.

    Attributes:
        token: A random ID, which marks new objects until their references are known.
        vm: The reference of the VM in the pool.
        snapshot: The reference of the last complete pass's snapshot, whose content `disks` names.
        bad_tracking: Each `Disk.tracking_id` with which a verification has failed.
        tracked_disks: Each `Disk.identity` under the tracking that vmpool has started or reset.
        is_resetting: Whether a reset of the tracking was begun, but not completed.
        is_dirty: Whether vmpool may have written to the disks since that snapshot.
        is_in_pass: Whether the original may have vmpool's snapshot.
        has_clone: Whether the objects of a test may exist.
        full_pass_s: The last measured duration, or 0. The same applies to the other durations.
    """

    phase: ImportPhase = ImportPhase.COPYING
    token: str = ""
    vm: str = ""
    snapshot: str = ""
    disks: list[TrackedDisk] = []
    cutover: Cutover = msgspec.field(default_factory=Cutover)
    bad_tracking: list[str] = []
    tracked_disks: list[str] = []
    is_resetting: bool = False
    is_dirty: bool = False
    is_in_pass: bool = False
    has_clone: bool = False
    full_pass_s: float = 0.0
    delta_pass_s: float = 0.0
    conversion_s: float = 0.0


class StateFile:
    """The states of a plan's VMs, by instance UUID. The file keeps them separately for each pool."""

    def __init__(self, plan: Path, pool: str) -> None:
        self.path = Path(f"{plan.resolve()}.state")
        try:
            with wrap_os_error(f"{self.path} cannot be read"):
                text = self.path.read_bytes() if self.path.exists() else b"{}"
            self._pools = msgspec.json.decode(text, type=dict[str, dict[str, ImportState]])
        except ValueError as error:
            raise OperationError(f"{self.path} is damaged ({error}): delete it") from None
        self._lock = Lock()
        self.vms = self._pools.setdefault(pool, {})

    def save(self) -> None:
        """Replace the file atomically and durably."""
        with self._lock, wrap_os_error(f"{self.path} cannot be written"):
            write_atomically(self.path, msgspec.json.encode(self._pools), mode=0o600)


@contextmanager
def lock_plan(plan: Path) -> Iterator[None]:
    """Exclude other commands for this plan. The lock has its own file, which is never replaced."""
    with ExitStack() as stack:
        with wrap_os_error(f"the plan {plan} cannot be locked"):
            file = stack.enter_context(Path(f"{plan.resolve()}.lock").open("a"))
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise OperationError(f"another command uses {plan}: wait until it ends") from None
        yield
