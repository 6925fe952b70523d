"""Chains on S3 are bounded, their full backups are spread, and a prune keeps what they need."""

import uuid
from collections import Counter
from typing import Final

import pytest
from msgspec.structs import replace

from vmpool.backup.store.description import Disk
from vmpool.backup.targets.image_chains import (
    CHAIN_IMAGES_MAX,
    FULL_INTERVAL,
    Image,
    ImageUser,
    Layer,
    can_extend,
    decode_ref,
    increments_after_full,
    resolve_chain,
    unfinished_images,
    unused_images,
)

ENCODED: Final = "2026-12-20T02-00-00Z:k:65536:0123456789abcdef:1048576:1048000:snapshot:7"
REF: Final = decode_ref(ENCODED)
DISK: Final = Disk(vdi="disk", name="", size=1 << 30, snapshot="")


def test_the_format_of_a_reference_never_changes() -> None:
    assert (REF.file, REF.length, REF.checksum) == (
        f"{REF.made}-k.qcow2",
        65536,
        "0123456789abcdef",
    )
    assert (REF.size, REF.vdi_size, REF.snapshot) == (1048576, 1048000, "snapshot")
    assert (REF.increments_left, REF.encode()) == (7, ENCODED)


@pytest.mark.parametrize("value", ["", ENCODED[:-2], ENCODED.replace(":k:", ":../k:")])
def test_an_invalid_reference_is_rejected(value: str) -> None:
    with pytest.raises(ValueError, match="invalid"):
        decode_ref(value)


def test_the_full_backups_of_disks_that_start_together_are_spread_over_the_nights() -> None:
    disks, fulls = 600, Counter[int]()
    for number in range(disks):
        disk = replace(DISK, vdi=str(uuid.uuid5(uuid.NAMESPACE_OID, str(number))))
        chain: list[Layer] = []
        for night in range(70):
            top = chain[0].ref if chain else None
            if top and can_extend(chain, disk):
                left = top.increments_left - 1
            else:
                chain, left = [], increments_after_full(disk, top)
                fulls[night] += 1
            chain.insert(0, Layer(replace(REF, increments_left=left), "id"))
            assert len(chain) <= CHAIN_IMAGES_MAX
    assert fulls.pop(0) == disks
    assert min(fulls) > 7
    assert max(fulls.values()) < 2 * disks / FULL_INTERVAL


def test_a_chain_ends_when_the_disk_shrinks_or_the_increments_outgrow_it() -> None:
    full, large = Layer(REF, "id"), Layer(replace(REF, length=DISK.size), "id")
    assert can_extend([large, full], DISK)
    assert not can_extend([large, large, full], DISK)
    assert not can_extend([full], replace(DISK, size=512))


def images_of(**bases: str) -> dict[str, Image]:
    """Return images with the given bases, numbered in order."""
    return {
        key: Image(
            id=key,
            key=key,
            vm="vm",
            made=REF.made,
            sequence=number,
            base=replace(REF, key=base) if base else None,
        )
        for number, (key, base) in enumerate(bases.items(), start=1)
    }


def unused(images: dict[str, Image], top: str | None, newest: int) -> str:
    """Return the unused keys if only the fourth backup remains, which has the image `top`."""
    user = ImageUser(vm="vm", sequence=4, tops=(replace(REF, key=top),) if top else None)
    deleted = ImageUser(vm="vm", sequence=newest, tops=())
    deletable = images.keys() - unfinished_images(images, [user, deleted])
    return "".join(x.key for x in unused_images(images, [user], deletable=deletable))


def test_a_prune_keeps_the_images_that_a_backup_needs_or_may_need() -> None:
    images = images_of(a="", b="", c="b", d="c", e="d")
    assert unused(images, "d", 5) == "ae"
    assert unused(images, None, 5) == "e", "the backup's tags are unreadable"
    del images["c"]
    assert unused(images, "d", 5) == "e", "the base of the missing image is unknown"


def test_a_prune_keeps_the_images_of_a_running_backup_and_their_bases() -> None:
    images = images_of(a="", b="a", c="", d="", e="b")
    assert unused(images, "d", 4) == "c"
    assert unused(images, "d", 5) == "abce"


def test_a_cycle_is_a_broken_chain() -> None:
    assert not resolve_chain(replace(REF, key="a"), images_of(a="b", b="a"))[-1].id
