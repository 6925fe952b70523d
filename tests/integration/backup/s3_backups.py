"""Adds backups to a store on S3, and reads them back."""

import socket
from typing import Final

from msgspec.structs import replace

from host_agent.core.images.blocks import BLOCK_BYTES
from tests.support.backup_store import export_qcow2
from vmpool.backup.store.description import Backup, Disk
from vmpool.backup.store.directory import Store
from vmpool.backup.targets.bucket import Bucket
from vmpool.client.progress import BackgroundProgress

EMPTY_IMAGE: Final = export_qcow2({}, BLOCK_BYTES)
VM: Final = "0e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"
DISK: Final = Disk(vdi="disk", name="disk", size=7, snapshot="")
DAYS: Final = ("2026-12-19T02-00-00Z", "2026-12-20T02-00-00Z")
QUIET: Final = BackgroundProgress()


def answers(port: int) -> bool:
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0


def made(store: Store, day: str) -> Backup:
    """Make a backup of a disk that says when that was."""
    backup = Backup(vm=VM, name="web, the first", made=day, record={"tags": []}, disks=(DISK,))
    with store.draft_directory(VM, day) as draft:
        (draft / DISK.file).write_bytes(EMPTY_IMAGE + day.encode())
        store.publish(draft, backup)
    return backup


def add(bucket: Bucket, day: str) -> None:
    with bucket.staging_store() as store:
        bucket.upload(store, replace(made(store, day), utc_offset_s=-12_600), QUIET)


def content(store: Store, backup: Backup) -> str:
    return store.image(backup, DISK).read_bytes().removeprefix(EMPTY_IMAGE).decode()
