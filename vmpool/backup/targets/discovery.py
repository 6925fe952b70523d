"""Finds the backup stores of named schedules, which are subdirectories of a directory or bucket.

The search only improves an error message or saves the user a step. If it fails, it finds nothing,
and the store itself then reports the error.
"""

import os
import re
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from shared.limits.names import is_uuid
from vmpool.backup.store.description import is_safe_name
from vmpool.backup.store.directory import Store
from vmpool.backup.targets.s3_requests import REQUEST_ERRORS, SUBDIRECTORY, list_objects
from vmpool.backup.targets.target import BackupTarget

SUBDIRECTORIES_MAX: Final = 100
SEARCH_TIMEOUT_S: Final = 30.0
# Every restic repository has this object, and these subdirectories.
RESTIC_CONFIG: Final = "config"
RESTIC_DIRECTORIES: Final = ("data", "index", "keys", "locks", "snapshots")
_CONFIG_KEY: Final = re.compile(rf"<Key>([^<]*/)?{RESTIC_CONFIG}</Key>")


def find_stores(target: BackupTarget) -> tuple[bool, list[str]]:
    """Return whether a target is a backup store, and the names of the stores directly below it.

    The names are valid for `resolve_target`. The result is (False, []) if the search fails.
    """
    with suppress(*REQUEST_ERRORS):
        if not isinstance(target, Store):
            return _find_repositories(target.name)
        paths = (target.directory / name for name in _candidates(os.listdir(target.directory)))
        return target.exists, [str(path) for path in paths if _is_store(path)]
    return False, []


def _is_store(path: Path) -> bool:
    with suppress(OSError):  # for example lost+found, which only root can read
        return Store(path).exists
    return False


def _candidates(names: Iterable[str]) -> list[str]:
    """Return the names that a schedule may have. The directory of a VM is named after its UUID."""
    return sorted(x for x in names if is_safe_name(x) and not is_uuid(x))[:SUBDIRECTORIES_MAX]


def _find_repositories(repository: str) -> tuple[bool, list[str]]:
    deadline, listed = time.monotonic() + SEARCH_TIMEOUT_S, list_objects(repository)
    is_store, nested = bool(_CONFIG_KEY.search(listed)), []
    for name in _candidates(SUBDIRECTORY.findall(listed)):
        if time.monotonic() > deadline:
            raise TimeoutError
        is_own = is_store and name in RESTIC_DIRECTORIES
        if not is_own and _CONFIG_KEY.search(list_objects(f"{repository}/{name}")):
            nested.append(f"{repository}/{name}")
    return is_store, nested
