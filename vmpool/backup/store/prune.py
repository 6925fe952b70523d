"""Pruning and garbage collection: deletes backups of one VM without harming the others.

Later backups depend on the images of earlier ones, so these images cannot simply be deleted. A
prune may also be interrupted at any time, and the store may contain undetected damage.

To delete an image that is still needed, the image above it is committed into it, and the result is
renamed to replace the image above. A compressed image may be rewritten instead (compaction.py).
The steps are:

1. Verify the data that the merges will copy. If a chain is deleted entirely, verify one remaining
   restore point completely. Retain the backups that a damaged remaining backup may depend on.
2. Rename backup.json to deleted.json. This is the commit point of the deletion.
3. Delete the images that no remaining backup needs, and merge the others.
4. Delete the directory.

Safety:
- A commit writes only blocks that the image above hides, and the rename is atomic. Each remaining
  backup therefore has the same content after a crash at any step, and the next prune completes the
  work.
- Step 1 prevents a prune from deleting intact backups when only damaged ones would remain.
- An image that backs several images is never merged, because that would change the other branch.
- The caller holds the VM's exclusive lock, so no process reads an image during a merge.
"""

import os
import shutil
import uuid
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from shared.process.files import fsync_path, rename_durably
from vmpool.backup.store.compaction import merge_by_rewriting
from vmpool.backup.store.damage import (
    Damage,
    Inventory,
    abbreviate,
    describe_damage,
    group_damage,
    record_damage,
    take_inventory,
)
from vmpool.backup.store.description import DESCRIPTION, is_backup_name
from vmpool.backup.store.images import commit_to_backing, free_leaked_clusters
from vmpool.backup.store.layout import DELETED, DRAFT_SUFFIX, IMAGE_PATTERN, is_deleted
from vmpool.backup.store.scrub import Verifier, store_results
from vmpool.client.errors import OperationError

# The suffix of the marker file beside an image that is the destination of a started merge.
MERGE_MARKER_SUFFIX: Final = ".merging"


class Pruning:
    """Deletes the backups with the given `names` from a VM's directory.

    Call `delete` first, and then `merge`. `foreign` names the backups of other owners. They do not
    count as remaining intact backups, because their owners may delete them at any time.

    Attributes:
        skipped: Messages about the backups that were retained, and the merges that were not
            possible.
    """

    def __init__(
        self, directory: Path, names: Collection[str], foreign: Iterable[str] = ()
    ) -> None:
        self._inventory = take_inventory(directory)
        self._own = self._inventory.points.keys() - foreign
        self._to_delete = {made for made in names if made in self._inventory.points}
        self._protected: set[Path] = set()
        self.skipped: list[str] = []

    def delete(self) -> None:
        """Mark the backups as deleted where that is safe, and remove the unused images.

        Data is verified first, and any new damage is recorded. Backups that must be retained are
        reported in `skipped`.

        Raises:
            OperationError: The backups cannot be verified.
            OSError: The files cannot be changed.
        """
        self._retain_if_scrub_passes()
        self._retain_needed()
        for made in self._to_delete:
            _mark_deleted(self._inventory.directory / made)
        needed = self._protected | self._used_images()
        for directory in self._deleted_directories():
            for image in set(directory.glob(IMAGE_PATTERN)) - needed:
                image.unlink()
        self._remove_empty_directories()

    def merge(self) -> None:
        """Merge the images of deleted backups with the images above them, from the bottom up.

        A failed merge is added to `skipped`, and the next prune retries it. Chains with a protected
        image are not merged. The emptied directories of deleted backups are removed.
        """
        inventory = self._inventory
        for top in self._remaining_images():
            layers = [top, *self._deleted_below(top)]
            if self._protected.isdisjoint(layers[1:]):
                try:
                    while len(layers) > 1:
                        below = layers.pop()
                        self._merge(layers[-1], below)
                        inventory.backing[layers[-1]] = inventory.backing.pop(below)
                except (OperationError, OSError) as error:
                    self.skipped.append(
                        f"deleted backups could not be merged into {top}: {error}."
                        " The next prune tries again"
                    )
        self._remove_empty_directories()

    def _merge(self, above: Path, below: Path) -> None:
        """Merge `above` into its backing image `below`, and then rename `below` to `above`.

        If a rewrite fails, the image is committed, and the lost compression is added to `skipped`.
        """
        entry, failure = self._inventory.entries.get(above), ""
        try:
            is_merged = entry is not None and merge_by_rewriting(above, below, entry)
        except (OperationError, OSError) as error:
            is_merged, failure = False, f"{above} was merged without compression: {error}"
        if not is_merged:
            _commit(above, below)
        rename_durably(below, above)
        if failure:
            self.skipped.append(f"{failure}. A later merge compresses it again")

    def _retain_if_scrub_passes(self) -> None:
        """Scrub the VM's backups if none that is known to be intact would remain.

        Backups in `_to_delete` that were recorded as damaged but pass the scrub are then not
        deleted. Recorded damage may be outdated, or only presumed because a backup is based on a
        damaged one. The scrub runs only if `_to_delete` has a backup whose damage is recorded but
        not visible. Its results are stored, and retained backups are reported in `skipped`.
        """
        inventory = self._inventory
        affected, visible = _affected_points(inventory.damage()), dict(inventory.visible_damage())
        doubtful = (self._to_delete & affected) - visible.keys()
        if not doubtful or self._own - affected - self._to_delete:
            return
        found = list(Verifier(inventory).verify_points(inventory.points))
        store_results(inventory, found)
        if intact := sorted(doubtful - {made for made, _ in found}):
            self._to_delete.difference_update(intact)
            self.skipped.append(
                f"a scrub has found {abbreviate(intact)} in {inventory.directory} to be intact,"
                " so these backups were not deleted"
            )

    def _retain_needed(self) -> None:
        """Remove the backups that cannot be deleted safely from `_to_delete`.

        A deletion is unsafe if a damaged backup may depend on the deleted one, if several backups
        share it as their base, or if no intact backup would remain. This method reads and verifies
        data, records any new damage, and adds a message to `skipped`.
        """
        inventory, requested = self._inventory, set(self._to_delete)
        damage = inventory.damage()
        # Retaining a backup changes which merges remain. Each pass but the last protects more.
        for _ in range(len(inventory.points) + len(inventory.backing) + 1):
            self._protect(damage)
            remaining = len(self._to_delete)
            found = self._verify_merges() or self._verify_survivor(damage)
            record_damage(inventory.directory, found)
            damage += found
            self._protect(damage)
            if remaining == len(self._to_delete) and not found:
                break
        else:
            self._to_delete.clear()
            self._protected.update(inventory.backing)
        if retained := sorted(requested - self._to_delete):
            reason = describe_damage(damage) or "several backups build on the same image"
            self.skipped.append(
                f"{abbreviate(retained)} in {inventory.directory} cannot be deleted, because the remaining"
                f" backups may depend on them or are not intact: {reason}. Make a new backup, and"
                " delete the damaged ones with `vmpool backup destroy`"
            )
        elif damage and any(is_deleted(x.parent) for x in self._protected if x.exists()):
            reason = describe_damage(damage)
            self.skipped.append(f"nothing was merged in {inventory.directory}, because {reason}")

    def _protect(self, damage: list[Damage]) -> None:
        """Add the images that must be neither deleted nor merged to `_protected`.

        These are the bases of more than one image, and the images that a remaining backup with
        `damage` may need. The backups that contain these images are removed from `_to_delete`.
        """
        inventory, affected = self._inventory, _affected_points(damage)
        for image in self._remaining_images():
            if image.parent.name in affected:
                self._protected |= _possible_dependencies(inventory, image)
        for made, images in inventory.points.items():
            if made in affected and made not in self._to_delete and not images:
                self._to_delete = {other for other in self._to_delete if other > made}
                self._protected.update(x for x in inventory.backing if x.parent.name < made)
        bases = [inventory.backing.get(image) for image in self._used_images()]
        self._protected |= {base for base in bases if base and bases.count(base) > 1}
        self._to_delete -= {image.parent.name for image in self._protected}

    def _verify_merges(self) -> list[Damage]:
        """Verify the tables and data that the merges will use, and return the damage found.

        The verification stops at the first damaged chain, and skips chains with a protected image.
        """
        inventory, found = self._inventory, list[tuple[str, Damage]]()
        for top in self._remaining_images():
            layers = self._deleted_below(top)
            if layers and self._protected.isdisjoint(layers):
                causes = Verifier(inventory).verify_image(top, layers[-1])
                if causes:
                    # Only a complete read shows which restore points the damage affects.
                    found += Verifier(inventory).verify_points(inventory.points, top.name)
                    found = found or [(top.parent.name, damage) for damage in causes]
                    break
        return group_damage(found)

    def _verify_survivor(self, damage: list[Damage]) -> list[Damage]:
        """Before intact data is deleted without a merge, verify that an intact backup remains.

        If none remains, the deletion of the intact backups is cancelled. Returns the newly found
        damage. Nothing is verified if all backups of the VM are deleted.
        """
        inventory, used = self._inventory, self._used_images()
        intact = self._to_delete - _affected_points(damage)
        remaining = self._own - self._to_delete
        # The merges verify a backup only if none of its disks is new.
        merged = ({bool(self._deleted_below(x)) for x in inventory.points[y]} for y in remaining)
        is_merged = all(used.issuperset(inventory.points[made]) for made in intact)
        if not (remaining and intact) or (is_merged and {True, False} not in merged):
            return []
        found: list[tuple[str, Damage]] = []
        for made in sorted(remaining - _affected_points(damage), reverse=True):
            point_damage = list(Verifier(inventory).verify_points([made]))
            if not point_damage:
                break
            found += point_damage
        else:
            self._to_delete -= intact
        return group_damage(found)

    def _remaining_images(self) -> list[Path]:
        """Return the images of the backups that will remain, without their backing images."""
        points = self._inventory.points
        return [image for made in points if made not in self._to_delete for image in points[made]]

    def _used_images(self) -> set[Path]:
        """Return all images in the chains of the backups that will remain."""
        return {layer for x in self._remaining_images() for layer in self._inventory.chain(x)}

    def _deleted_below(self, top: Path) -> list[Path]:
        """Return the backing images of `top` that belong to deleted backups, the nearest first.

        The list ends before the first image of a backup that will remain.
        """
        layers = []
        for layer in self._inventory.chain(top)[1:]:
            made = layer.parent.name
            if made in self._inventory.points and made not in self._to_delete:
                break
            layers.append(layer)
        return layers

    def _deleted_directories(self) -> list[Path]:
        return [
            x
            for x in self._inventory.directory.glob("*Z")
            if is_backup_name(x.name) and is_deleted(x)
        ]

    def _remove_empty_directories(self) -> None:
        """Remove the directories of deleted backups that no longer contain an image."""
        for directory in self._deleted_directories():
            if not any(directory.glob(IMAGE_PATTERN)):
                # Without its marker, the rest of the directory would look like a damaged backup.
                shutil.rmtree(
                    directory.rename(directory.with_name(f"{uuid.uuid4()}{DRAFT_SUFFIX}"))
                )
                fsync_path(directory.parent)


def _affected_points(damage: Iterable[Damage]) -> set[str]:
    """Return the names of the restore points that the damage affects."""
    return {made for each in damage for made in each.affected}


def _possible_dependencies(inventory: Inventory, image: Path) -> set[Path]:
    """Return an image and all images that it may depend on, even if its chain is broken.

    These are its backing images according to both the qcow2 headers and the manifests. If the chain
    ends at a damaged image without a manifest entry, all older images of the same disk are
    included.
    """
    chain = inventory.chain(image)
    found = {*chain, *(x for layer in chain for x in inventory.predecessors(layer))}
    if chain[-1] in inventory.faults and chain[-1] not in inventory.entries:
        others = inventory.directory.glob(f"*Z/{image.name}")
        found.update(other for other in others if other < chain[-1])
    return found


def _commit(above: Path, below: Path) -> None:
    """Commit `above` into its backing image `below`."""
    # In an image without checksums, leaked clusters count as damage. They are therefore freed if an
    # interrupted merge explains them, and only then.
    marker = below.with_suffix(MERGE_MARKER_SUFFIX)
    was_interrupted = os.path.lexists(marker)
    if not was_interrupted:
        # Full storage must not prevent a merge that needs no space.
        with suppress(OSError):
            marker.touch(exist_ok=False)
            fsync_path(below.parent)
    commit_to_backing(above)
    if was_interrupted:
        free_leaked_clusters(below)


def _mark_deleted(directory: Path) -> None:
    """Mark a backup as deleted, by renaming its backup.json to deleted.json.

    If backup.json is missing, an empty deleted.json is created. If `directory` is a link or a file,
    it is removed instead.
    """
    if directory.is_symlink() or not directory.is_dir():
        directory.unlink()
        return
    description, marker = directory / DESCRIPTION, directory / DELETED
    if os.path.lexists(description):
        description.replace(marker)
    else:
        marker.touch(exist_ok=False)
    fsync_path(directory)
