"""Adds backups to a store on S3, and reads them back."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import pytest
from msgspec.structs import replace

from shared.images.formats.blocks import BLOCK_BYTES
from tests.support.backup_store import SIZE, Pattern, blocks_of, export_qcow2
from vmpool.backup.store.checksums import write_manifest
from vmpool.backup.store.description import FORMAT_WITH_CHECKSUMS, Backup, Disk
from vmpool.backup.store.directory import Store
from vmpool.backup.store.ownership import Owner
from vmpool.backup.targets import restic
from vmpool.backup.targets.bucket import Bucket
from vmpool.backup.targets.image_chains import ImageRef
from vmpool.backup.targets.s3_store import S3Store
from vmpool.client.transfers import Sink

EMPTY_IMAGE: Final = export_qcow2({}, BLOCK_BYTES)
VM: Final = "0e6f3a52-6c1f-4a53-8f0e-6f5a5d1d9f10"
DISK: Final = Disk(vdi="disk", name="disk", size=7, snapshot="")
DAYS: Final = ("2026-12-19T02-00-00Z", "2026-12-20T02-00-00Z")


def made(store: Store, day: str) -> Backup:
    """Make a backup of a disk that says when that was."""
    backup = Backup(vm=VM, name="web, the first", made=day, record={"tags": []}, disks=(DISK,))
    with store.draft_directory(VM, day) as draft:
        (draft / DISK.file).write_bytes(EMPTY_IMAGE + day.encode())
        store.publish(draft, backup)
    return backup


def add(bucket: Bucket, day: str) -> None:
    """Add a backup that contains its image, as earlier builds did."""
    with bucket.staging_store() as store:
        bucket.upload(store, replace(made(store, day), utc_offset_s=-12_600), {})


def store_of(bucket: Bucket) -> S3Store:
    """Return the store whose shared repository is `bucket`, with its cached listing."""
    store = S3Store(bucket.name, bucket.directory)
    store.shared = bucket
    return store


def content(store: Store, backup: Backup) -> str:
    return store.image(backup, DISK).read_bytes().removeprefix(EMPTY_IMAGE).decode()


@dataclass(slots=True)
class VmOnS3:
    """A VM with one disk, which is backed up without a pool. See `BackedUpVm`."""

    bucket: Bucket
    uuid: str = VM
    name: str = "db1"
    writer: Owner = Owner("")
    history: list[tuple[Backup, Pattern]] = field(default_factory=list)

    def back_up(self, writes: Mapping[int, int], *, size: int = SIZE) -> Backup:
        """Fill blocks of the disk with byte values (0 discards), and add a backup."""
        backup, image = self.send_image(writes, size=size)
        self.publish(backup, image)
        return backup

    def send_image(
        self, writes: Mapping[int, int], *, size: int = SIZE, year: int = 2020
    ) -> tuple[Backup, ImageRef]:
        """Change the disk, and upload the image of a new backup without publishing the backup."""
        number = len(self.history) + 1
        pattern = {**(self.history[-1][1] if self.history else {}), **writes}
        pattern = {x: value for x, value in pattern.items() if value and x * BLOCK_BYTES < size}
        disk = Disk(vdi="disk", name="disk", size=size, snapshot=f"snapshot-{number}")
        listed = self.bucket.listing(self.uuid).items
        items = [item for item in listed if not self.writer.conflicts_with(item.owner)]
        backup = Backup(
            format=FORMAT_WITH_CHECKSUMS,
            vm=self.uuid,
            name=self.name,
            made=f"{year}-01-{number:02}T02-00-00Z",
            sequence=number,
            record={"other_config": {}},
            disks=(disk,),
            pool=self.writer.pool,
            schedule=self.writer.schedule,
            generation=self.bucket.takeover.number,
        )
        base = self.bucket.find_bases(items[-1], [disk])[0].get(disk.vdi) if items else None
        # The pool has only the snapshot of the previous backup.
        is_incremental = bool(
            base and base.is_extensible and base.ref.snapshot == f"snapshot-{number - 1}"
        )
        self.bucket.assert_available()
        image = self.bucket.add_image(
            backup,
            disk,
            send=partial(send_clusters, export_qcow2(writes if is_incremental else pattern, size)),
            previous=base.ref if base else None,
            is_incremental=is_incremental,
        )
        self.history.append((backup, pattern))
        return backup, image

    def publish(self, backup: Backup, image: ImageRef) -> None:
        """Complete a backup as `BucketWriter` does."""
        with self.bucket.staging_store() as store:
            with store.draft_directory(self.uuid, backup.made) as draft:
                write_manifest(draft, backup, {})
                store.publish(draft, backup)
            self.bucket.upload(store, backup, {"disk": image})
        self.bucket.verify_new_backup(backup)

    def expected_blocks(self, backup: Backup) -> dict[int, bytes]:
        """Return the blocks with data that the disk had at the time of a backup."""
        ((size, pattern),) = (
            (x.disks[0].size, y) for x, y in self.history if x.made == backup.made
        )
        return {
            block: bytes([value]) * min(BLOCK_BYTES, size - block * BLOCK_BYTES)
            for block, value in pattern.items()
        }

    def restored_blocks(self, backup: Backup) -> dict[int, bytes]:
        """Return the blocks with data that a restore of a listed backup sends to the pool."""

        def read(store: Store, found: Backup) -> dict[int, bytes]:
            assert found in (each for each, _ in self.history)
            with store.checked_disk(found, found.disks[0]).content() as disk:
                assert disk.disk_size == found.disks[0].size
                return blocks_of(disk)

        return self.bucket.with_local_backup(backup, read)

    def wrong_blocks_after_force(self, backup: Backup) -> set[int]:
        """Restore a listed backup by force, and assert that all wrong blocks are reported."""

        def read(store: Store, found: Backup) -> set[int]:
            disk, expected = store.checked_disk(found, found.disks[0]), self.expected_blocks(found)
            with disk.salvage() as readable:
                blocks = blocks_of(readable)
            wrong = {x for x in {*blocks, *expected} if blocks.get(x) != expected.get(x)}
            ranges = disk.bad_ranges(readable.disk_size or found.disks[0].size)
            assert disk.error or not wrong
            assert all(any(a <= x * BLOCK_BYTES < b for a, b in ranges) for x in wrong)
            return wrong

        return self.bucket.with_local_backup(backup, read, force=True)


def send_clusters(image: bytes, sink: Sink) -> None:
    for start in range(0, len(image), BLOCK_BYTES):
        sink.write(image[start : start + BLOCK_BYTES])


def stand_in_for_restic(directory: Path, monkeypatch: pytest.MonkeyPatch, **scripts: str) -> None:
    """Replace some of restic's commands by shell scripts."""
    cases = "".join(f"{command}) {script};;\n" for command, script in scripts.items())
    program = directory / "stand-in"
    program.write_text(f'#!/bin/sh\ncase $1 in\n{cases}*) exec restic "$@";;\nesac\n')
    program.chmod(0o755)
    monkeypatch.setattr(restic, "RESTIC", str(program))
