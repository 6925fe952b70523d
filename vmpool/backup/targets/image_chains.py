"""The chains of disk images in a restic repository.

Each image is one restic snapshot with one qcow2 file. A backup's tags refer to the top image of
each disk, and the tags of an incremental image refer to its base. One listing of the repository
therefore shows all dependencies. Images never change, and are never merged.

Safety:
- A reference contains the length and the checksum of the image as it was received, so a reader
  detects a truncated or replaced image.
- An image is deleted only if no backup can depend on it. If a backup's chain cannot be followed to
  its end, all earlier images of the VM are retained.
- An image without a backup may belong to a backup that is being written. It is retained until its
  writer has completed a later backup of the VM, or until it is abandoned (observations.py).

See docs/design/backups.md#s3.
"""

import zlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

import msgspec
from msgspec import Struct

from vmpool.backup.store.description import Disk, is_backup_name, is_safe_name
from vmpool.backup.store.ownership import Owner

# Every 30th backup of a disk is a full one.
FULL_INTERVAL: Final = 30
# The first chain of a disk has between 7 and 36 incremental images, which spreads the full backups
# of different disks evenly over FULL_INTERVAL.
FIRST_INCREMENTS_MIN: Final = 7
CHAIN_IMAGES_MAX: Final = FIRST_INCREMENTS_MIN + FULL_INTERVAL
# A restore downloads the whole chain. A chain ends when its incremental images are this many times
# as large as the disk.
INCREMENTS_FACTOR_MAX: Final = 2


class ImageRef(Struct, frozen=True, kw_only=True, array_like=True):
    """A reference to a complete image. The order of the fields is part of the backup format.

    Attributes:
        made: The name of the backup that has written the image.
        key: A random ID. Unlike the ID of a restic snapshot, it survives `restic copy`.
        length: The size of the qcow2 file in bytes.
        checksum: The XXH3-64 checksum of the file.
        size: The size of the disk in the qcow2 header, in bytes.
        vdi_size: The `virtual_size` of the VDI.
        snapshot: The UUID of the snapshot VDI that has the same content.
        increments_left: The number of incremental images that may still follow.
    """

    made: str
    key: str
    length: int
    checksum: str
    size: int
    vdi_size: int
    snapshot: str
    increments_left: int

    @property
    def file(self) -> str:
        """The name of the qcow2 file."""
        return image_file(self.made, self.key)

    def encode(self) -> str:
        """Return the reference as the value of a tag."""
        return ":".join(map(str, msgspec.structs.astuple(self)))


def image_file(made: str, key: str) -> str:
    """Return the file name of the image with this key in the backup named `made`."""
    return f"{made}-{key}.qcow2"


def decode_ref(value: str) -> ImageRef:
    """Return the reference in the value of a tag.

    Raises:
        ValueError: The value is invalid.
    """
    try:
        ref = msgspec.convert(value.split(":"), ImageRef, strict=False)
    except msgspec.ValidationError as error:
        raise ValueError(f"invalid image reference: {error}") from error
    if not (is_backup_name(ref.made) and is_safe_name(ref.key)):
        raise ValueError("invalid name in an image reference")
    return ref


@dataclass(frozen=True, slots=True, kw_only=True)
class Image:
    """The restic snapshot `id` of an image, which may be incomplete if nothing refers to it.

    `made`, `sequence`, `writer` and `generation` are those of the backup that has written the
    image. Version 0.2.0 has recorded no writer.
    """

    id: str
    key: str
    vm: str
    made: str
    sequence: int
    base: ImageRef | None
    writer: Owner | None = None
    generation: int = 0


@dataclass(frozen=True, slots=True)
class Layer:
    """An image in a chain. `id` names its restic snapshot, and is empty if that is missing."""

    ref: ImageRef
    id: str


def resolve_chain(top: ImageRef, images: Mapping[str, Image]) -> list[Layer]:
    """Return the chain of an image, from `top` to the full image or to the first missing image.

    `images` contains the repository's images by key. An overlong chain ends with a missing image.
    """
    chain: list[Layer] = []
    ref: ImageRef | None = top
    while ref is not None:
        image = images.get(ref.key) if len(chain) < CHAIN_IMAGES_MAX else None
        chain.append(Layer(ref, image.id if image else ""))
        ref = image.base if image else None
    return chain


def can_extend(chain: list[Layer], disk: Disk) -> bool:
    """Return whether the next backup of `disk` may be an incremental image on an intact chain."""
    top, increments = chain[0].ref, sum(layer.ref.length for layer in chain[:-1])
    return (
        top.increments_left > 0
        and top.vdi_size <= disk.size
        and increments < INCREMENTS_FACTOR_MAX * disk.size
    )


def increments_after_full(disk: Disk, previous: ImageRef | None) -> int:
    """Return how many incremental images may follow a new full image of a disk.

    A chain that has reached its planned length is followed by one of FULL_INTERVAL images. Any other
    full backup may coincide with those of all other disks, so its chain's length depends on the disk.
    """
    if previous and not previous.increments_left:
        return FULL_INTERVAL - 1
    return FIRST_INCREMENTS_MIN + zlib.crc32(disk.vdi.encode()) % FULL_INTERVAL


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageUser:
    """A backup that needs images. `tops` is None if its references are unreadable."""

    vm: str
    sequence: int
    tops: tuple[ImageRef, ...] | None
    writer: Owner | None = None


def unfinished_images(images: Mapping[str, Image], users: Iterable[ImageUser]) -> set[str]:
    """Return the keys of the images that may belong to backups that are being written.

    No backup in `users` refers to these images, and their writer has no later backup of the VM.
    """
    newest: dict[tuple[str, Owner | None], int] = {}
    unused = set(images)
    for user in users:
        newest[user.vm, user.writer] = max(user.sequence, newest.get((user.vm, user.writer), 0))
        unused -= {x.ref.key for top in user.tops or () for x in resolve_chain(top, images)}
    candidates = (images[key] for key in unused)
    return {x.key for x in candidates if x.sequence > newest.get((x.vm, x.writer), 0)}


def unused_images(
    images: Mapping[str, Image], users: Iterable[ImageUser], *, deletable: Collection[str]
) -> list[Image]:
    """Return the images that no backup needs, including the backups that are being written.

    Args:
        images: All images, by key.
        users: All backups that remain.
        deletable: The keys of the candidates. Any other image is treated as part of a backup that
            is being written.
    """
    pending = [x for x in images.values() if x.key not in deletable]
    needed = {image.key for image in pending}
    writers = (ImageUser(vm=x.vm, sequence=x.sequence, tops=(x.base,)) for x in pending if x.base)
    # For each VM, the sequence number of the newest backup whose dependencies are unknown.
    unknown: dict[str, float] = {}
    for user in (*users, *writers):
        layers = [layer for top in user.tops or () for layer in resolve_chain(top, images)]
        needed.update(layer.ref.key for layer in layers)
        if user.tops is None or not all(layer.id for layer in layers):
            unknown[user.vm] = max(unknown.get(user.vm, 0), user.sequence or float("inf"))
    return [
        x for x in images.values() if x.key not in needed and x.sequence > unknown.get(x.vm, -1)
    ]
