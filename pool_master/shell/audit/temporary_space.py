"""Keeps temporary copies of the audit log from filling a disk.

On a master, /var/tmp usually shares its disk with the event log. Filling it would stop the pool.
"""

import os
import shutil
from typing import Final

from pool_master.shell.audit.index import AuditIndexError
from shared.storage.space_reserve import Space

# This much may be written even to a disk that is nearly full.
ALLOWED_BYTES_MIN: Final = 16 << 20
# The writing stops well above the system reserve, below which guests are affected
# (docs/design/placement.md#the-system-disk).
RESERVES: Final = 2


class TemporarySpace:
    """Watches the free space in `directory`, where SQLite also stores its temporary databases."""

    def __init__(self) -> None:
        # SQLite's order. On Debian 13, /tmp is in memory.
        choices = (os.getenv("SQLITE_TMPDIR"), os.getenv("TMPDIR"), "/var/tmp", "/tmp")  # noqa: S108
        self.directory = next((x for x in choices if x and os.access(x, os.W_OK | os.X_OK)), ".")
        self._free_at_start = shutil.disk_usage(self.directory).free

    def check(self) -> None:
        """Raise AuditIndexError if the disk has become nearly full."""
        usage = shutil.disk_usage(self.directory)
        space = Space(usage.total, usage.free)
        has_shrunk = self._free_at_start - space.free > ALLOWED_BYTES_MIN
        if has_shrunk and space.free < RESERVES * space.system_reserve:
            raise AuditIndexError(
                f"{self.directory} is nearly full ({space.describe()}): set TMPDIR to a directory "
                "with more space"
            )
