"""The format of a pool backup, from which `vmpool pool restore` recreates the pool.

A backup is a compressed tar archive. It contains a manifest, the log replica with its index, and
the archived records under `archive`. `vmpool pool backup` adds a machine's configuration and keys
under `files`. GET /pool/xmldbdump returns a backup without those files.
"""

from dataclasses import dataclass
from typing import Final

# Increase FORMAT when older versions cannot restore a new backup. Every version must read all
# formats from FIRST_FORMAT on, which version 0.2.0 writes.
FORMAT: Final = 6
FIRST_FORMAT: Final = 6
MANIFEST: Final = "manifest.json"
LOG: Final = "log.sqlite"
ARCHIVE: Final = "archive"
FILES: Final = "files"


@dataclass(frozen=True, slots=True)
class Manifest:
    """The description of a pool backup. The field names are part of the file format.

    Attributes:
        format: the backup's format version.
        pool: the pool's name.
        master: the name of the master whose log replica was backed up.
        created_at: the time of the backup, in ISO 8601.
        records: the position of the last log record.
        events: the sequence number of the last event.
    """

    format: int
    pool: str
    master: str
    created_at: str
    records: int
    events: int
