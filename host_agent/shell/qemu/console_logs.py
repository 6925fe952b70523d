"""Stores the end of each guest's serial output in a directory of this host.

QEMU or virtlogd appends to `vmpool-UUID.log`, also while the agent is down. Older output is in
`.log.0` and so on, as virtlogd rotates it. The symlink `.owner` holds the reference of the VM that
owns the log, and the number of leading bytes that belong to an earlier VM with the same UUID. A
symlink is replaced atomically and needs no free block.

A log never prevents a start: a guest runs without one if the file cannot be created.

See docs/design/guests.md#consoles.
"""

import os
import re
import threading
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog

from host_agent.core.domains.xml import NAME_PREFIX, domain_name
from shared.protocol.requests.console_log import TAIL_BYTES_MAX, ConsoleLogTail

# A log that exceeds this size is cut down to its tail.
LOG_BYTES_MAX: Final = 1024 * 1024
# Of the logs that no domain uses, only the newest are retained.
UNUSED_LOGS_MAX: Final = 256
# Logs that have changed within this time count against a separate limit of the same size. The logs
# of short-lived VMs thus displace no older log before the leader has them deleted.
RECENT_S: Final = 3_600.0
# A log that has changed more recently may belong to a domain that is being created.
UNUSED_AFTER_S: Final = 120.0
_FILE_NAME: Final = re.compile(rf"{NAME_PREFIX}([A-Za-z0-9-]+)\.(?:log(?:\.(\d+))?|owner|new)")
_OWNER: Final = re.compile(r"[\w:-]{1,100}", re.ASCII)

log = structlog.get_logger(__name__)


class ConsoleLogs:
    """The console logs in `directory`, which may be "" for none. All methods block."""

    def __init__(self, directory: str) -> None:
        self.directory: Final = directory
        self._lock = threading.Lock()

    def path(self, vm_uuid: str) -> str:
        """Return the path of the file to which a guest appends, or "" if there are no logs."""
        return str(self._file(vm_uuid, "log")) if self.directory else ""

    def prepare(self, vm_uuid: str, owner: str) -> bool:
        """Create a VM's log before its guest runs here, and return whether it can be used.

        Output of another owner is hidden from now on.
        """
        if not self.directory:
            return False
        try:
            with self._lock:
                Path(self.directory).mkdir(parents=True, exist_ok=True, mode=0o700)
                known, hidden = self._owner_of(vm_uuid)
                owner = owner if _OWNER.fullmatch(owner) else ""
                if known != owner:
                    hidden = sum(part.stat().st_size for part in self._parts(vm_uuid))
                self._set_owner(vm_uuid, owner, hidden)
                os.close(_open_private(self.path(vm_uuid), os.O_WRONLY | os.O_CREAT))
        except OSError as error:
            log.warning("console_log.unavailable", vm=vm_uuid, why=str(error))
            return False
        return True

    def read(self, vm_uuid: str, owner: str) -> ConsoleLogTail:
        """Return the end of `owner`'s output. It is empty if there is none, or none is readable."""
        with self._lock, suppress(OSError):
            if self.directory and self._owner_of(vm_uuid)[0] == owner:
                return self._tail(vm_uuid)
        return ConsoleLogTail()

    def trim(self) -> None:
        """Cut each log that exceeds LOG_BYTES_MAX down to its tail."""
        for vm_uuid, files in self._scan().items():
            if sum(status.st_size for status in files.values()) > LOG_BYTES_MAX:
                try:
                    self._trim(vm_uuid)
                except OSError as error:
                    log.warning("console_log.not_trimmed", vm=vm_uuid, why=str(error))

    def sweep(
        self, obsolete: Mapping[str, str], *, active: Collection[str], now_s: float
    ) -> dict[str, str]:
        """Delete obsolete and surplus logs, and return the owners of the other unused logs.

        Args:
            obsolete: the owners whose logs are to be deleted, by VM UUID.
            active: the UUIDs of the VMs that have a domain on this host.
            now_s: the Unix time.
        """
        owners: dict[str, str] = {}
        retained = Counter[bool]()
        with self._lock:
            found = self._scan()
            changed = {vm: max(x.st_mtime for x in files.values()) for vm, files in found.items()}
            for vm_uuid in sorted(found, key=changed.__getitem__, reverse=True):
                age_s = abs(now_s - changed[vm_uuid])
                if vm_uuid in active or age_s < UNUSED_AFTER_S:
                    continue
                owner, is_recent = self._owner_of(vm_uuid)[0], age_s < RECENT_S
                if obsolete.get(vm_uuid) != owner and retained[is_recent] < UNUSED_LOGS_MAX:
                    owners[vm_uuid] = owner
                    retained[is_recent] += 1
                    continue
                with suppress(OSError):
                    for file in found[vm_uuid]:
                        file.unlink(missing_ok=True)
        return owners

    def _trim(self, vm_uuid: str) -> None:
        """Move the tail to `.log.0`, and empty the file that the guest has open.

        Space is freed first, so a full disk loses at most the tail.
        """
        with self._lock:
            tail, current = self._tail(vm_uuid).data, self._file(vm_uuid, "log")
            for part in self._parts(vm_uuid):
                if part == current:
                    os.close(_open_private(str(part), os.O_WRONLY | os.O_TRUNC))
                else:
                    part.unlink()
            self._set_owner(vm_uuid, self._owner_of(vm_uuid)[0], 0)
            with open(self._file(vm_uuid, "log.0"), "wb", opener=_open_private) as file:
                file.write(tail)

    def _tail(self, vm_uuid: str) -> ConsoleLogTail:
        parts = [(part, part.stat()) for part in self._parts(vm_uuid)]
        visible = sum(status.st_size for _, status in parts) - self._owner_of(vm_uuid)[1]
        wanted, data = min(visible, TAIL_BYTES_MAX), b""
        for part, status in reversed(parts):
            if (count := min(status.st_size, wanted - len(data))) > 0:
                with open(part, "rb", opener=_open_private) as file:
                    data = os.pread(file.fileno(), count, status.st_size - count) + data
        written_at_s = max((status.st_mtime for _, status in parts if status.st_size), default=0)
        return ConsoleLogTail(data=data, written_at_s=int(written_at_s))

    def _parts(self, vm_uuid: str) -> list[Path]:
        """Return the files with a VM's output, oldest first."""
        numbered = {
            int(found[2] or -1): path
            for path in Path(self.directory).glob(f"{domain_name(vm_uuid)}.log*")
            if (found := _FILE_NAME.fullmatch(path.name))
        }
        return [numbered[number] for number in sorted(numbered, reverse=True)]

    def _scan(self) -> dict[str, dict[Path, os.stat_result]]:
        """Return the status of each file that belongs to a log, by VM UUID."""
        logs = defaultdict[str, dict[Path, os.stat_result]](dict)
        with suppress(OSError):
            for path in Path(self.directory).iterdir() if self.directory else ():
                if found := _FILE_NAME.fullmatch(path.name):
                    with suppress(FileNotFoundError):
                        status = path.lstat()
                        logs[found[1]][path] = status
        return logs

    def _owner_of(self, vm_uuid: str) -> tuple[str, int]:
        """Return a log's owner or "", and the number of leading bytes that are hidden from it."""
        try:
            owner, _, hidden = str(self._file(vm_uuid, "owner").readlink()).partition("+")
            return owner, int(hidden)
        except FileNotFoundError:
            return "", 0
        except OSError, ValueError:
            return "damaged", 0

    def _set_owner(self, vm_uuid: str, owner: str, hidden: int) -> None:
        draft = self._file(vm_uuid, "new")
        draft.unlink(missing_ok=True)
        draft.symlink_to(f"{owner}+{hidden}")
        draft.replace(self._file(vm_uuid, "owner"))

    def _file(self, vm_uuid: str, suffix: str) -> Path:
        return Path(self.directory, f"{domain_name(vm_uuid)}.{suffix}")


def _open_private(path: str, flags: int) -> int:
    """Open a file without following a symlink. A new file is readable only by its owner."""
    return os.open(path, flags | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
