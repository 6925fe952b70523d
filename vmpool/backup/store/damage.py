"""Detects damage in one VM's backups from their metadata, and stores scrub results.

Damage is *visible* if the descriptions, manifests, file sizes or qcow2 headers reveal it. Damage to
disk data is found only by reading that data (scrub.py), and is then *recorded*.

A damaged image affects its own restore point and all restore points that are based on it. A damaged
description, manifest or checksum table affects only its own restore point. The result of the last
scrub is stored in each backup's scrub.json, so that it is deleted together with the backup.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from shared.alerts import catalog
from shared.process.files import PRIVATE_FILE, write_atomically
from vmpool.backup.errors import BackupError
from vmpool.backup.store.checksums import (
    METADATA_BYTES_MAX,
    READ_ERRORS,
    DamagedFile,
    DiskChecksums,
    assert_table_size,
    describe_error,
    read_manifest,
    verify_description,
)
from vmpool.backup.store.description import DESCRIPTION, Backup, is_backup_name
from vmpool.backup.store.file_io import read_file
from vmpool.backup.store.layout import DESCRIPTION_BYTES_MAX, IMAGE_PATTERN, is_deleted
from vmpool.backup.store.qcow2_tables import open_tables
from vmpool.client.alerts import create_alert
from vmpool.client.pool_client import PoolClient

SCRUB_RESULT: Final = "scrub.json"
RESTORE_ADVICE: Final = (
    "Choose an intact backup with --restore-point, or restore the readable data with"
    " `vmpool backup restore --force`."
)
# Limits the length of a message.
LISTED_MAX: Final = 10


class Damage(Struct, frozen=True, kw_only=True):
    """A damaged file in the backup named `backup`, and the restore points that it affects."""

    backup: str
    file: str
    reason: str
    affected: tuple[str, ...] = ()

    def __str__(self) -> str:
        """Return a description of the damage for error messages and alerts."""
        return (
            f"backup {self.backup} is damaged ({self.file}: {self.reason});"
            f" affected restore points: {abbreviate(self.affected)}"
        )


class DamagedBackup(BackupError):
    """A backup of the VM named `name` cannot be read correctly."""

    def __init__(self, name: str, damage: Iterable[Damage], advice: str = "") -> None:
        self.damage = list(damage)
        super().__init__(f"{name}: {describe_damage(self.damage)}. {advice}".rstrip())


class ScrubResult(Struct, frozen=True, kw_only=True):
    """The time of a restore point's last scrub, and the damage that is known to affect it."""

    scrubbed: datetime | None = None
    damage: tuple[Damage, ...] = ()


@dataclass(slots=True)
class Inventory:
    """The files of one VM's backups.

    Attributes:
        vm: The VM's UUID.
        directory: The VM's directory, with links resolved.
        points: For each backup that is not deleted, by name, the images that it consists of.
        entries: The manifest entries of images, including the images of deleted backups.
        backing: For each existing image with a valid header, its backing image or None.
        faults: The visible damage of each file.
    """

    vm: str
    directory: Path
    points: dict[str, list[Path]] = field(default_factory=dict)
    entries: dict[Path, DiskChecksums] = field(default_factory=dict)
    backing: dict[Path, Path | None] = field(default_factory=dict)
    faults: dict[Path, str] = field(default_factory=dict)

    def chain(self, image: Path) -> list[Path]:
        """Return an image and its backing images, as far as their headers can be followed."""
        found = {image: None}
        while (below := self.backing.get(image)) is not None and below not in found:
            found[image := below] = None
        return list(found)

    def predecessors(self, image: Path) -> list[Path]:
        """Return the images that the manifests list before `image` in its chain, the nearest first.

        The qcow2 headers are not used. The result is empty if the image has no manifest entry.
        """
        image_entry = self.entries.get(image)
        found = {
            other: entry.position
            for other, entry in self.entries.items()
            if image_entry
            and entry.chain == image_entry.chain
            and entry.position < image_entry.position
        }
        return sorted(found, key=found.__getitem__, reverse=True)

    def visible_damage(self) -> Iterator[tuple[str, Damage]]:
        """Yield (restore point name, damage) for all damage that the metadata reveals."""
        for made, images in self.points.items() if self.faults else ():
            used = {layer for image in images for layer in self.chain(image)}
            for path, reason in self.faults.items():
                if path in used or path.parent.name == made:
                    yield made, damage_of(path, reason)

    def damage(self) -> list[Damage]:
        """Return the damage that the metadata reveals, and the damage in the scrub results."""
        return group_damage([*self.visible_damage(), *self._recorded_damage()])

    def _recorded_damage(self) -> Iterator[tuple[str, Damage]]:
        """Yield (restore point name, damage) for all damage in the scrub results.

        A backup may have been written while damage was found in its base. Until its first scrub, it
        therefore inherits the image damage that is recorded for the restore point below it.
        """
        results = {made: read_scrub_result(self.directory / made) for made in self.points}
        if not any(result.damage for result in results.values()):
            return
        for made, images in self.points.items():
            yield from ((made, damage) for damage in results[made].damage)
            for image in images if results[made].scrubbed is None else ():
                names = (layer.parent.name for layer in self.chain(image)[1:])
                for below in (results[name] for name in names if name in results):
                    yield from ((made, x) for x in below.damage if x.file == image.name)
                    if below.scrubbed is not None:
                        break


def take_inventory(directory: Path) -> Inventory:
    """Read the descriptions, manifests and image headers in a VM's directory.

    No disk data is read. A damaged or missing file raises no error, but is added to `faults`.
    """
    inventory = Inventory(directory.name, directory.resolve())
    for backup in sorted(inventory.directory.glob("*Z")):
        if not is_backup_name(backup.name):
            continue
        if backup.is_symlink() or not backup.is_dir():
            inventory.points[backup.name] = []
            inventory.faults[backup / DESCRIPTION] = (
                "the backup's directory is a symbolic link or a file"
            )
            continue
        images = sorted(backup.glob(IMAGE_PATTERN))
        if is_deleted(backup):
            with suppress(DamagedFile):
                disks = manifest.disks if (manifest := read_manifest(backup)) else {}
                inventory.entries |= {x: disks[x.name] for x in images if x.name in disks}
        else:
            images = inventory.points[backup.name] = _add_backup(inventory, backup, images)
        for image in images:
            _add_image(inventory, image)
    # Following each chain would take quadratic time, but only a link to a later name can close a loop.
    may_loop = any(below and str(below) >= str(x) for x, below in inventory.backing.items())
    for image in list(inventory.backing):
        _check_backing(inventory, image, may_loop=may_loop)
    return inventory


def _add_backup(inventory: Inventory, directory: Path, images: list[Path]) -> list[Path]:
    """Check a backup's description and checksum files, and return its images.

    Faults and manifest entries are added to `inventory`. `images` is returned if the description is
    unreadable.
    """
    manifest = None
    try:
        backup = _read_description(directory, inventory.vm)
        manifest = verify_description(directory, backup)
        images = [directory / disk.file for disk in backup.disks]
    except READ_ERRORS as error:
        inventory.faults[directory / DESCRIPTION] = describe_error(error)
    except DamagedFile as error:
        inventory.faults[error.path] = error.reason
    try:
        manifest = manifest or read_manifest(directory)
        entries = {directory / name: x for name, x in manifest.disks.items()} if manifest else {}
        inventory.entries |= {image: entries[image] for image in images if image in entries}
        for image, entry in entries.items():
            assert_table_size(image, entry)
    except DamagedFile as error:
        inventory.faults[error.path] = error.reason
    return images


def _read_description(directory: Path, vm: str) -> Backup:
    data = read_file(directory / DESCRIPTION, DESCRIPTION_BYTES_MAX)
    backup = msgspec.json.decode(data, type=Backup)
    if (backup.vm, backup.made) != (vm, directory.name):
        raise DamagedFile(directory / DESCRIPTION, "the file belongs to another backup")
    return backup


def _add_image(inventory: Inventory, image: Path) -> None:
    """Add an image's backing file to the inventory, and any fault in its header or size."""
    try:
        with open_tables(image) as tables:
            name = tables.backing_name
            inventory.backing[image] = Path(os.path.normpath(image.parent / name)) if name else None
            tables.assert_not_truncated()
    except DamagedFile as error:
        inventory.faults[image] = error.reason
        return
    entry = inventory.entries.get(image)
    # A merge may already have enlarged the image of a deleted backup.
    if entry and image.parent.name in inventory.points and tables.size != entry.size:
        inventory.faults[image] = f"the disk has {tables.size} bytes instead of {entry.size}"


def _check_backing(inventory: Inventory, image: Path, *, may_loop: bool) -> None:
    """Add a fault to the inventory if an image's backing file is missing or wrong.

    A missing backing file is also replaced by None in `inventory.backing`. An earlier fault of the
    image is not overwritten.
    """
    below, expected = inventory.backing[image], inventory.predecessors(image)[:1]
    if below is None:
        is_valid = image not in inventory.entries or not expected
    elif below not in inventory.backing and below not in inventory.faults:
        inventory.backing[image] = None
        name = os.path.relpath(below, image.parent)
        inventory.faults.setdefault(image, f"its backing file {name!r} is missing")
        return
    elif may_loop and inventory.backing.get(inventory.chain(image)[-1]) == image:
        is_valid = False
    else:
        is_known = image in inventory.entries and below in inventory.entries
        is_valid = below.name == image.name and (not is_known or [below] == expected)
    if not is_valid:
        inventory.faults.setdefault(image, "the qcow2 header names the wrong backing file")


def damage_of(path: Path, reason: str) -> Damage:
    """Return a `Damage` for a file in a backup's directory, with an empty `affected`."""
    return Damage(backup=path.parent.name, file=path.name, reason=reason)


def group_damage(findings: Iterable[tuple[str, Damage]]) -> list[Damage]:
    """Combine (restore point name, damage) pairs into one entry for each damaged file.

    The entry has the first reason that was found, and lists the restore points in `affected`.
    """
    grouped: dict[tuple[str, str], tuple[Damage, set[str]]] = {}
    for made, damage in findings:
        grouped.setdefault((damage.backup, damage.file), (damage, set()))[1].add(made)
    return [
        msgspec.structs.replace(damage, affected=tuple(sorted(affected)))
        for _, (damage, affected) in sorted(grouped.items())
    ]


def read_scrub_result(directory: Path) -> ScrubResult:
    """Return a backup's scrub result, or an empty result if it is missing or unreadable.

    An empty result makes a scrub due.
    """
    try:
        data = read_file(directory / SCRUB_RESULT, METADATA_BYTES_MAX)
        return msgspec.json.decode(data, type=ScrubResult)
    except READ_ERRORS:
        return ScrubResult()


def write_scrub_result(directory: Path, result: ScrubResult) -> None:
    """Replace a backup's scrub result."""
    write_atomically(directory / SCRUB_RESULT, msgspec.json.encode(result), mode=PRIVATE_FILE)


def record_damage(directory: Path, found: Iterable[Damage]) -> None:
    """Add damage to the scrub results of the affected backups in a VM's directory.

    Write errors are ignored, because the store may be read-only or full. An earlier entry for the
    same file is replaced.
    """
    for damage in found:
        record = msgspec.structs.replace(damage, affected=())
        for made in damage.affected:
            old = read_scrub_result(directory / made)
            others = [x for x in old.damage if (x.backup, x.file) != (record.backup, record.file)]
            with suppress(OSError):
                result = ScrubResult(scrubbed=old.scrubbed, damage=(*others, record))
                write_scrub_result(directory / made, result)


def abbreviate(items: Iterable[str], separator: str = ", ", limit: int = LISTED_MAX) -> str:
    """Join items for a message, replacing the middle of a long list by "(N more)"."""
    listed = list(items)
    if len(listed) > limit:
        listed[limit - 1 : -1] = [f"({len(listed) - limit} more)"]
    return separator.join(listed)


def describe_damage(found: Iterable[Damage]) -> str:
    """Return a description of up to three damaged files for error messages and alerts."""
    return abbreviate(map(str, found), "; ", limit=3)


def report_damage(
    client: PoolClient, vm: str, name: str, found: Iterable[Damage], action: str = ""
) -> None:
    """Raise an alert about the damaged backups of the VM with this UUID and name.

    `action` is an optional sentence that is appended to the alert.
    """
    text = f"{name}: {describe_damage(found)}. {action}".rstrip()
    create_alert(client, catalog.VM_BACKUP_DAMAGED, text, vm=vm)
