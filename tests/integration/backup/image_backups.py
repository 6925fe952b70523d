"""Stores a disk image as a backup."""

import shutil
from pathlib import Path
from typing import Final

from vmpool.backup.store.description import Backup, Disk
from vmpool.backup.store.directory import Store

VM: Final = "0e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"
DISK: Final = Disk(vdi="disk", name="disk", size=0, snapshot="")
FIRST, LAST = "2026-12-19T02-00-00Z", "2026-12-20T02-00-00Z"


def make_backup(store: Store, made: str, image: Path) -> None:
    with store.draft_directory(VM, made) as draft:
        shutil.copyfile(image, draft / DISK.file)
        store.publish(draft, Backup(vm=VM, name="web", made=made, record={}, disks=(DISK,)))
