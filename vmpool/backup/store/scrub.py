"""Scrubbing: verifies the data of a VM's backups, and identifies the damaged images.

Storage can corrupt data silently, and one bad block can affect every later incremental backup.
Reading each restore point completely would read the shared images many times.

Each restore point is therefore compared with the verified restore point below it. Only three kinds
of blocks are read: the blocks in its own images, the blocks whose checksums differ from the point
below, and the blocks that are bad in the point below. The data of a backup without checksums is
read too, which finds only read errors.

Safety:
- Every block that is not read is inherited unchanged from a restore point in which it was verified.
- A scrub never modifies an image. It only records damage, so that a prune retains the intact
  backups. Repair consists of a new backup, which is a full one if the previous backup is damaged
  (recording.py).
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from shared.images.space_claims import allocated_bytes
from vmpool.backup.store.checksums import (
    BlockSet,
    ChecksumTable,
    DamagedFile,
    byte_ranges,
    count_bytes,
    difference,
    open_table,
    union,
)
from vmpool.backup.store.damage import (
    Damage,
    Inventory,
    ScrubResult,
    damage_of,
    group_damage,
    record_damage,
    take_inventory,
    write_scrub_result,
)
from vmpool.backup.store.image_content import UnreadableImage, find_bad_blocks
from vmpool.backup.store.images import assert_consistent, chain_options
from vmpool.backup.store.qcow2_tables import DISK_BYTES_MAX, open_tables
from vmpool.client.output.sizes import format_size

# Called with the number of bytes that were just read. It sleeps to enforce a rate limit.
Throttle = Callable[[int], None]


def no_rate_limit(_bytes_read: int) -> None:
    """Do not limit the rate."""


def scrub(directory: Path, throttle: Throttle = no_rate_limit) -> list[Damage]:
    """Verify all backups in a VM's directory, store the results, and return the damage.

    Raises:
        OperationError: QEMU could not run.
    """
    inventory = take_inventory(directory)
    found = list(Verifier(inventory, throttle).verify_points(inventory.points))
    store_results(inventory, found)
    return group_damage([*inventory.visible_damage(), *found])


def store_results(inventory: Inventory, found: list[tuple[str, Damage]]) -> None:
    """Record a completed scrub in all restore points, replacing their earlier results.

    `found` contains (restore point name, damage) pairs. Write errors are ignored, because the store
    may be read-only or full.
    """
    now = datetime.now(UTC)
    for made in inventory.points:
        point_damage = tuple(dict.fromkeys(damage for point, damage in found if point == made))
        with suppress(OSError):
            write_scrub_result(
                inventory.directory / made, ScrubResult(scrubbed=now, damage=point_damage)
            )


def diagnose(image: Path, bad: BlockSet, reason: str) -> list[Damage]:
    """Identify, record and return the damage that caused a read of an image to fail.

    Only the `bad` blocks are read again, in every restore point of the disk. If that finds no
    cause, the image itself is recorded as damaged, with `reason`.
    """
    inventory = take_inventory(image.parent.parent)
    made, verifier = image.parent.name, Verifier(inventory, only_blocks=bad)
    found = list(verifier.verify_points(inventory.points, image.name))
    visible = list(inventory.visible_damage())
    if all(point != made for point, _ in (*found, *visible)):
        found.append((made, damage_of(image, reason)))
    record_damage(inventory.directory, group_damage(found))
    return [damage for damage in group_damage([*visible, *found]) if made in damage.affected]


@dataclass(slots=True)
class Verifier:
    """Verifies the images of an inventory, and reuses the results for shared images.

    If `only_blocks` is set, no other blocks are read.
    """

    inventory: Inventory
    throttle: Throttle = no_rate_limit
    only_blocks: BlockSet | None = None
    # For each verified image, its bad blocks by the damage that causes them.
    _bad: dict[Path, dict[Damage, BlockSet]] = field(default_factory=dict)
    _inconsistent: dict[Path, str] = field(default_factory=dict)

    def verify_points(self, points: Iterable[str], name: str = "") -> Iterator[tuple[str, Damage]]:
        """Verify the named restore points, and yield (restore point name, damage) pairs.

        Damage that the inventory already shows is omitted, and images whose chain has such damage
        are not read. `name` limits the check to the disk with this image file name.
        """
        images = [x for made in points for x in self.inventory.points[made] if name in {"", x.name}]
        for image in sorted(images, key=lambda image: len(self.inventory.chain(image))):
            base = next((x for x in self.inventory.chain(image)[1:] if x in self._bad), None)
            for damage in self.verify_image(image, base):
                yield image.parent.name, damage

    def verify_image(self, image: Path, base: Path | None) -> list[Damage]:
        """Verify an image and its backing images above `base`, and return the damage.

        `base` is an image in the chain whose data need not be read again, or None to verify the
        whole chain. Its own tables are still checked, because a merge writes to it. The result is
        empty if the inventory already shows a fault in the chain.
        """
        chain = self.inventory.chain(image)
        if any(layer in self.inventory.faults for layer in chain):
            return []
        try:
            # A diagnosis does not wait for `qemu-img check` of every image.
            unchecked = chain[: chain.index(base) + 1] if base else chain
            self._check_tables(unchecked[::-1] if self.only_blocks is None else [])
            if image not in self.inventory.entries:
                self._bad[image] = self._find_unreadable(chain, base)
                return list(dict.fromkeys([*self._bad[image], *self.inherited_damage(image)]))
            self._bad[image] = self._find_bad(chain, base)
        except DamagedFile as error:
            return [damage_of(error.path, error.reason)]
        except UnreadableImage as error:
            return [damage_of(image, str(error))]
        return list(self._bad[image])

    def inherited_damage(self, image: Path) -> list[Damage]:
        """Return the damage that an image without checksums inherits from one with checksums.

        Earlier builds wrote such images.

        Raises:
            DamagedFile: The metadata of an image cannot be read.
            UnreadableImage: QEMU has rejected an image.
        """
        chain = self.inventory.chain(image)
        below = next((x for x in chain if x in self.inventory.entries), None)
        if below is None:
            return []
        if below not in self._bad:
            # A damaged checksum table affects only its own restore point.
            with suppress(DamagedFile):
                self._bad[below] = self._find_bad(self.inventory.chain(below), None)
        hidden = union(*map(_allocated_blocks, chain[: chain.index(below)]))
        return [x for x, blocks in self._bad.get(below, {}).items() if difference(blocks, hidden)]

    def _check_tables(self, images: list[Path]) -> None:
        """Run `qemu-img check` on the images of a chain, which must be listed bottom first.

        The result for each image is cached.

        Raises:
            DamagedFile: An image is inconsistent.
        """
        for image in images:
            if image not in self._inconsistent:
                try:
                    is_alone = not self.inventory.backing[image] and image == images[-1]
                    has_checksums = image in self.inventory.entries
                    assert_consistent(image, allows_leaks=has_checksums or not is_alone)
                    self._inconsistent[image] = ""
                except DamagedFile as error:
                    self._inconsistent[image] = error.reason
            if reason := self._inconsistent[image]:
                raise DamagedFile(image, reason)

    def _find_bad(self, chain: list[Path], base: Path | None) -> dict[Damage, BlockSet]:
        """Verify the disk image `chain[0]` by checksum, and return its bad blocks by cause.

        `base` is an image in the chain that was already verified, or None. Intact blocks that are
        unchanged since `base` are not read again. If `only_blocks` is set, exactly those blocks are
        read.
        """
        image, entries = chain[0], self.inventory.entries
        with ExitStack() as stack:
            table = stack.enter_context(open_table(image, entries[image]))
            base_table: ChecksumTable | None = None
            if base is not None and base in entries:
                with suppress(DamagedFile):
                    base_table = stack.enter_context(open_table(base, entries[base]))
            layers = chain[: chain.index(base)] if base and base_table else chain
            inherited = self._bad.get(base, {}) if base and base_table else {}
            allocated = {layer: _allocated_blocks(layer) for layer in layers}
            blocks = self.only_blocks
            if blocks is None:
                blocks = union(
                    table.differences(base_table), *allocated.values(), *inherited.values()
                )
                # A trimmed range can be very large, and needs no read if it should be zeros.
                if zeros := _allocated_blocks(image, zeros_only=True):
                    blocks = difference(blocks, difference(zeros, table.differences()))
            throttle = self._throttle_for(layers, blocks)
            bad = find_bad_blocks(chain_options(image), table, blocks, throttle) if blocks else {}
        return _attribute_damage(image, bad, allocated, inherited, "checksum mismatch")

    def _throttle_for(self, layers: list[Path], blocks: BlockSet) -> Throttle:
        """Return a throttle for reading `blocks` that counts compressed data at its stored size."""
        share = min(1.0, allocated_bytes(*layers) / max(1, count_bytes(blocks)))
        return lambda size: self.throttle(round(size * share))

    def _find_unreadable(self, chain: list[Path], base: Path | None) -> dict[Damage, BlockSet]:
        """Read a chain without checksums down to `base`, and return unreadable blocks by cause.

        `base` itself is read only where it has known bad blocks, and None selects the whole chain.
        If `only_blocks` is set, exactly those blocks are read.
        """
        layers = chain[: chain.index(base)] if base else chain
        inherited = self._bad.get(base, {}) if base else {}
        allocated = {layer: _allocated_blocks(layer) for layer in layers}
        blocks = self.only_blocks
        if blocks is None:
            data = (difference(allocated[x], _allocated_blocks(x, zeros_only=True)) for x in layers)
            blocks = union(*data, *inherited.values())
        bad = (
            find_bad_blocks(chain_options(chain[0]), None, blocks, self.throttle) if blocks else {}
        )
        return _attribute_damage(chain[0], bad, allocated, inherited, "read error")


def _allocated_blocks(image: Path, *, zeros_only: bool = False) -> BlockSet:
    with open_tables(image) as tables:
        return tables.allocated_blocks(zeros_only=zeros_only)


def _attribute_damage(
    image: Path,
    bad: BlockSet,
    allocated: dict[Path, BlockSet],
    inherited: dict[Damage, BlockSet],
    fault: str,
) -> dict[Damage, BlockSet]:
    """Return the `bad` blocks of an image, grouped by the damage that has caused them.

    A block is attributed to the topmost layer that contains it, or else to inherited damage, or
    else to `image` itself, from which it is missing.

    Args:
        allocated: The blocks that each layer of the chain contains, the top layer first.
        inherited: The bad blocks of the base image, by cause.
        fault: The text for new `Damage` entries, such as "checksum mismatch".
    """
    causes: dict[Damage, BlockSet] = {}
    candidates: list[tuple[Path | Damage, BlockSet]] = [*allocated.items(), *inherited.items()]
    for cause, blocks in [*candidates, (image, bad)]:
        rest = difference(bad, blocks)
        if matched := difference(bad, rest):
            damage = cause if isinstance(cause, Damage) else _block_damage(cause, matched, fault)
            causes[damage] = matched
        bad = rest
    return causes


def _block_damage(image: Path, blocks: BlockSet, fault: str) -> Damage:
    """Return a `Damage` that gives the total size and the first offset of an image's bad blocks."""
    start, _ = next(byte_ranges(blocks, DISK_BYTES_MAX))
    size = format_size(count_bytes(blocks))
    return damage_of(image, f"{fault} in {size} of data, first at disk offset {start}")
