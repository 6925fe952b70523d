"""Creates, snapshots, clones and deletes the RBD images of an SR.

Problem: Ceph cannot delete an image whose snapshots have clones, but users delete disks in any
order. No `rbd` command is atomic, not even a rename, and the agent may be killed during any of them.

Mechanism: every VDI is an image `UUID.raw`, which never changes its name. A snapshot VDI `S.raw` of
the disk `D.raw` is a clone of the RBD snapshot `D.raw@vmpool-S`, which exists for as long as `S.raw`
does. Linked clones of an unchanged disk share one snapshot, `D.raw@vmpool-base-UUID`. The event log
knows nothing of these relations. An image is a disk unless one of two small marker images exists:

- `UUID.raw.tmp`, while the image is incomplete.
- `UUID.raw.deleted`, from the start of its deletion. If the image has clones, it stays, and is
  removed with the last of them.

Safety: Ceph itself refuses to remove an image that has clones, and retains a removed snapshot for
its clones. No race between hosts can therefore destroy data. A marker is created before the steps
that it covers, and is removed after them, so a repeated call finds the unfinished work. Only images
and snapshots with the names above are ever changed.

A new disk with more than 16 ancestors is flattened. A disk with a foreign snapshot is not deleted.
Single names are read from `rbd_directory`, and only `rbd du` lists the pool. A stray snapshot goes
with the next snapshot or the disk.

See docs/design/storage.md#ceph.
"""

import errno
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from host_agent.core.domains.ceph_pools import (
    DELETED,
    DRAFT,
    MARK_SIZE,
    NAME,
    is_disk_among,
    volume_size,
)
from host_agent.shell.ports.storage import vdi_missing_error
from host_agent.shell.storage.ceph import rados_script
from host_agent.shell.storage.ceph.commands import Rbd, RbdError, ignoring
from shared.images.chains import validate_image_name
from shared.images.control import CommandControl
from shared.network.progress import STORAGE_BYTES_PER_S_MIN
from shared.protocol.storage import DiskObservation, DiskSpec
from shared.xenapi.errors import SrBackendFailure, SrFull, VdiInUse

# The most ancestors of a writable image. A read may have to visit each of them.
DEPTH_MAX: Final = 16
# For commands whose duration grows with the size of the image.
_REMOVE_TIMEOUT_S: Final = 3_600.0
_FLATTEN_TIMEOUT_S: Final = 86_400.0
# The errors of a removal while the image is open, or another host removes it or one of its clones.
_CONTENDED: Final = (errno.EBUSY, errno.ESTALE, errno.ENOTEMPTY)
_OWN: Final = "vmpool-"
_SHARED: Final = "vmpool-base-"
_SNAPSHOT_NAME: Final = re.compile(r"vmpool-(base-)?[0-9a-f-]{36}")


class ImageInUse(VdiInUse):
    """A client has the image open. Ceph forgets dead clients, so a later attempt may succeed."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """An RBD snapshot. Its string form is IMAGE@NAME."""

    image: str
    name: str

    def __str__(self) -> str:
        return f"{self.image}@{self.name}"


def snapshot_name(location: str) -> str:
    """Return the name of the RBD snapshot that has the content of the snapshot VDI `location`."""
    return _OWN + location.removesuffix(".raw")


def own_snapshot(spec: DiskSpec) -> Snapshot:
    """Return the snapshot of a linked disk's source that is taken for this disk alone."""
    return Snapshot(validate_image_name(spec.source), snapshot_name(validate_image_name(spec.name)))


async def list_images(rbd: Rbd) -> set[str]:
    """Return the names of all images in the pool, including incomplete and foreign ones."""
    return set(await rbd.query("ls"))


async def find_images(rbd: Rbd, *prefixes: str) -> set[str]:
    """Return the part of `list_images` with these prefixes, in a time that the pool does not affect.

    The name of an image is a prefix of its markers. Each prefix must match only a few names.
    """
    request = {"pool": rbd.pool, "arguments": [prefixes]}
    return set(await rbd.run_script(Path(rados_script.__file__), "images", request))


async def parent_of(rbd: Rbd, image: str) -> Snapshot | None:
    """Return the snapshot of which `image` is a clone, if that belongs to an image of the SR.

    Raises:
        RbdError: With ENOENT, the image does not exist.
    """
    return parent_in(rbd, await rbd.query("info", image))


def parent_in(rbd: Rbd, info: dict[str, Any]) -> Snapshot | None:
    """Return the result of `parent_of`, given the output of `rbd info`."""
    parent = info.get("parent")
    if not parent or parent["pool_namespace"] or not NAME.fullmatch(parent["image"]):
        return None
    is_in_sr = parent["pool"] == rbd.pool
    return Snapshot(parent["image"], parent["snapshot"]) if is_in_sr else None


async def observe(rbd: Rbd, image: str) -> DiskObservation:
    """Return the size of an image, and the space that it uses beyond its snapshots and parent."""
    usage = (await rbd.query("du", image))["images"]
    return observation(next(each for each in usage if "snapshot" not in each))


def observation(head: dict[str, Any]) -> DiskObservation:
    """Convert the entry of an image in the output of `rbd du`."""
    return DiskObservation(
        location=head["name"],
        virtual_size=head["provisioned_size"],
        physical_utilisation=head["used_size"],
        format="raw",
        backing="",
    )


# --- creation


async def begin_draft(rbd: Rbd, image: str, names: set[str]) -> None:
    """Create the draft marker of an image, and remove the remains of an earlier attempt."""
    await create_marker(rbd, image + DRAFT)
    if image in names or image + DRAFT in names:
        await remove(rbd, image)
    if image + DELETED in names:
        await remove(rbd, image + DELETED)


async def commit_draft(rbd: Rbd, image: str) -> None:
    """Turn a complete image into a disk."""
    await remove(rbd, image + DRAFT)


async def create_empty(rbd: Rbd, image: str, size: int) -> None:
    """Create an image of at least `size` bytes."""
    await rbd.run("create", f"--size={volume_size(size)}B", image)


async def take_snapshot(rbd: Rbd, snapshot: Snapshot) -> None:
    """Create a snapshot that does not exist. A client that has the image open flushes it first."""
    await rbd.run("snap", "create", "--no-progress", str(snapshot))


async def create_linked(rbd: Rbd, spec: DiskSpec, names: set[str]) -> None:
    """Create a clone of `spec.source`. With `spec.is_live`, its snapshot must have been taken.

    Snapshots of the source that a failed host has left without a clone are removed. The pool runs
    one operation at a time on a disk, so no other host is about to clone them.

    Raises:
        VdiMissing: The source is not among the disks in `names`.
    """
    parent = own_snapshot(spec)
    if not is_disk_among(spec.source, names):
        raise vdi_missing_error(spec.storage, spec.source)
    sizes = await _snapshot_sizes(rbd, spec.source)
    ours = filter(_SNAPSHOT_NAME.fullmatch, sizes)
    if others := [name for name in ours if name != parent.name and not name.startswith(_SHARED)]:
        clones = await find_images(rbd, *(name.removeprefix(_OWN) for name in others))
        for name in sorted({*others} - {*map(snapshot_name, clones)}):
            await remove_snapshot(rbd, Snapshot(spec.source, name))
    if not (spec.is_live or spec.is_read_only):
        parent = await _shared_snapshot(rbd, spec, sizes)
    elif not spec.is_live:
        if parent.name in sizes:  # It may be incomplete.
            await remove_snapshot(rbd, parent)
        await take_snapshot(rbd, parent)
    await rbd.run("clone", str(parent), spec.name)


async def _shared_snapshot(rbd: Rbd, spec: DiskSpec, sizes: dict[str, int]) -> Snapshot:
    """Return a snapshot with the source's current content, which is new only if that has changed.

    Every client reads the list of all snapshots, so a template must not get one for each clone.
    """
    for name in (name for name in sizes if name.startswith(_SHARED)):
        snapshot = Snapshot(spec.source, name)
        # A snapshot without a clone may be incomplete.
        if sizes[name] == volume_size(spec.size) and await _clones_of(rbd, str(snapshot)):
            changes = await rbd.query("diff", "--whole-object", f"--from-snap={name}", spec.source)
            if not changes:
                return snapshot
        await remove_snapshot(rbd, snapshot)
    snapshot = Snapshot(spec.source, _SHARED + spec.name.removesuffix(".raw"))
    await take_snapshot(rbd, snapshot)
    return snapshot


async def is_too_deep(rbd: Rbd, spec: DiskSpec) -> bool:
    """Return whether a new clone has too many ancestors. A snapshot may have one more than its disk."""
    image = spec.source
    for _ in range(DEPTH_MAX + spec.is_read_only):
        if (parent := await parent_of(rbd, image)) is None:
            return False
        image = parent.image
    return True


async def flatten(rbd: Rbd, spec: DiskSpec, control: CommandControl) -> None:
    """Copy all data of its ancestors into a new clone, so that it no longer depends on them."""
    timeout_s = max(_FLATTEN_TIMEOUT_S, spec.size / STORAGE_BYTES_PER_S_MIN)
    await rbd.run("flatten", "--no-progress", spec.name, timeout_s=timeout_s, control=control)
    await _remove_snapshot_for(rbd, spec)


# --- deletion


async def delete(rbd: Rbd, image: str, names: set[str]) -> None:
    """Delete a disk or draft, with the deleted ancestors that no other image needs.

    Raises:
        ImageInUse: A client has the image open. Nothing has changed.
        SrBackendFailure: The image has a snapshot that the pool did not take. Nothing has changed.
    """
    if image + DELETED not in names:
        if image not in names:
            await remove(rbd, image)
            if image + DRAFT in names:
                await remove(rbd, image + DRAFT)
            return
        await _assert_deletable(rbd, image)
        try:
            await create_marker(rbd, image + DELETED)
        except SrFull:
            # A full pool accepts only removals, and an image without clones needs no marker.
            if await _clones_of(rbd, image):
                raise
    elif not await is_readable(rbd, image):
        # An interrupted deletion has removed the only reference to the image's parent.
        await remove(rbd, image)
        names = await list_images(rbd)
        for other in sorted(name.removesuffix(DELETED) for name in names if name.endswith(DELETED)):
            if other != image and NAME.fullmatch(other):
                await _collect(rbd, other)
    await _collect(rbd, image)


async def roll_back(rbd: Rbd, spec: DiskSpec, names: set[str]) -> None:
    """Delete a new disk, complete or not, and the snapshot that was taken for it."""
    await delete(rbd, spec.name, names)
    if spec.is_linked:
        await _remove_snapshot_for(rbd, spec)


async def _remove_snapshot_for(rbd: Rbd, spec: DiskSpec) -> None:
    """Remove the snapshot that was taken for a linked disk, unless other clones share it."""
    own = own_snapshot(spec)
    await remove_snapshot(rbd, own)
    shared = Snapshot(own.image, _SHARED + own.name.removeprefix(_OWN))
    if not await _clones_of(rbd, str(shared)):
        await remove_snapshot(rbd, shared)


async def _assert_deletable(rbd: Rbd, image: str) -> None:
    with ignoring(errno.ENOENT):  # Its creation was interrupted.
        if (await rbd.query("status", image))["watchers"]:
            raise ImageInUse(image, "destroy")
        for name in await _snapshot_sizes(rbd, image):
            if not _SNAPSHOT_NAME.fullmatch(name):
                reason = f"the RBD snapshot {image}@{name} is not the pool's; remove it first"
                raise SrBackendFailure("", "", reason)


async def _collect(rbd: Rbd, image: str) -> None:
    """Remove a deleted image unless it has clones, then its deleted ancestors, then its markers.

    Each deletion first makes its own change, and then looks for that of the others. Of concurrent
    deletions in one family, at least one therefore sees that the parent is no longer needed.
    """
    parent = None
    with ignoring(errno.ENOENT):
        if await _clones_of(rbd, image):
            return
        parent = await parent_of(rbd, image)
        for name in filter(_SNAPSHOT_NAME.fullmatch, await _snapshot_sizes(rbd, image)):
            await remove_snapshot(rbd, Snapshot(image, name))
    is_ours = parent is not None and _SNAPSHOT_NAME.fullmatch(parent.name)
    if parent and is_ours and await _clones_of(rbd, str(parent)) <= 1:
        # Ceph defers this until the clone is gone, when the snapshot could no longer be found.
        await remove_snapshot(rbd, parent)
    await remove(rbd, image)
    names = await find_images(rbd, image, *([parent.image] if parent else []))
    if parent and parent.image + DELETED in names:
        await _collect(rbd, parent.image)
    for marker in (image + DRAFT, image + DELETED):
        if marker in names:
            await remove(rbd, marker)


async def remove_snapshot(rbd: Rbd, snapshot: Snapshot) -> None:
    """Remove a snapshot, if it exists. Its clones keep their content."""
    with ignoring(errno.ENOENT):
        await rbd.run("snap", "rm", "--no-progress", str(snapshot), timeout_s=_REMOVE_TIMEOUT_S)


async def remove(rbd: Rbd, image: str) -> None:
    """Remove an image that has no snapshots, also if it is incomplete or does not exist.

    An interrupted removal leaves the image in Ceph's trash. It is then not listed, but a repeated
    call still finds it.
    """
    try:
        with ignoring(errno.ENOENT):
            await rbd.run("rm", "--no-progress", image, timeout_s=_REMOVE_TIMEOUT_S)
    except RbdError as error:
        if error.errno in _CONTENDED:
            raise ImageInUse(image, "destroy") from error
        raise


async def create_marker(rbd: Rbd, marker: str) -> None:
    """Create an empty image, unless it exists."""
    with ignoring(errno.EEXIST):
        await rbd.run("create", f"--size={MARK_SIZE}B", "--image-feature=layering", marker)


async def is_readable(rbd: Rbd, image: str) -> bool:
    """Return whether an image exists, and its creation was not interrupted."""
    with ignoring(errno.ENOENT):
        await rbd.query("info", image)
        return True
    return False


async def _snapshot_sizes(rbd: Rbd, image: str) -> dict[str, int]:
    """Return the size in bytes of each snapshot of an image, by name."""
    return {each["name"]: each["size"] for each in await rbd.query("snap", "ls", image)}


async def _clones_of(rbd: Rbd, parent: str) -> int:
    """Return the number of clones of IMAGE or IMAGE@SNAPSHOT, in any pool; 0 if it does not exist."""
    with ignoring(errno.ENOENT):
        return len(await rbd.query("children", "--all", parent))
    return 0
