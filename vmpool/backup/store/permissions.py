"""Keeps the backups in a directory from other local users.

A backup has the guest's disks and the state of its TPM. Its directory is private from the start,
and gets its final name only after its files are private too. The mode of that directory therefore
shows whether the backup needs a correction, so a run does not examine each file.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from shared.process.files import is_private, make_private
from vmpool.backup.store.listing import Item, foreign_items
from vmpool.backup.store.ownership import Owner


def make_backup_private(directory: Path) -> None:
    """Make the files of a backup private, and then its directory."""
    with os.scandir(directory) as entries:
        for entry in entries:
            make_private(Path(entry.path))
    make_private(directory)


def correct_permissions(store: Path, items: Sequence[Item], owner: Owner) -> None:
    """Make the backups in a store private, if an earlier release or a copy has opened them.

    The backups of other owners stay as they are. Drafts and partly deleted backups are included.
    """
    foreign = {(item.vm, item.made) for item in foreign_items(items, owner)}
    for vm in {item.vm for item in items}:
        for directory in (store / vm).glob("[0-9]*Z*"):
            with suppress(OSError):  # The listing reports an unreadable backup.
                is_own = (vm, directory.name) not in foreign and not directory.is_symlink()
                if is_own and not is_private(directory):
                    make_backup_private(directory)
