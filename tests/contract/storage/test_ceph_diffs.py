"""RBD's diffs list every block that has changed, and few others. The expected data is a model."""

import asyncio
import base64
import os
import random
import signal
import uuid
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import permutations
from typing import Any, Final, Self

import pytest

from deploy.lab.ceph import POOL, USER
from host_agent.shell.storage.ceph import diffs, images
from host_agent.shell.storage.ceph.commands import Rbd, RbdError
from host_agent.shell.storage.volumes import rbd_options
from shared.images.formats.blocks import BLOCK_BYTES, Blocks
from shared.images.nbd import open_nbd_image
from shared.protocol.storage import StorageConfig
from shared.storage.drivers.ceph import OBJECT_BYTES
from tests.contract.storage.srs import calm, needs_qemu, new_name
from tests.support.lab.ceph import needs_ceph, own_loopback_address, running_ceph

pytestmark = [needs_qemu, needs_ceph, pytest.mark.nightly]
SIZE: Final = 6 * OBJECT_BYTES
SEEDS: Final = int(os.environ.get("VMPOOL_DIFF_SEEDS", "4"))
# An offset, a length, and whether the range is discarded instead of written.
Change = tuple[int, int, bool]


@pytest.fixture(scope="module")
def rbd() -> Iterator[Rbd]:
    with running_ceph(own_loopback_address()) as ceph:
        config = {"hosts": ceph.address, "pool": POOL, "user": USER}
        storage = StorageConfig(sr_uuid=str(uuid.uuid4()), type="rbd", device_config=config)
        yield Rbd(storage, base64.b64decode(ceph.key))


@dataclass
class Disk:
    """An RBD image, and the content that it must have."""

    rbd: Rbd
    content: bytearray = field(repr=False)
    name: str = field(default_factory=lambda: new_name("raw"))

    @classmethod
    async def create(cls, rbd: Rbd, *changes: Change) -> Self:
        disk = cls(rbd, bytearray(SIZE))
        await images.create_empty(rbd, disk.name, SIZE)
        await disk.change(*changes)
        return disk

    async def change(self, *changes: Change) -> None:
        access = self.rbd.storage.parsed.network_access
        assert access is not None
        options = rbd_options(f"{POOL}/{self.name}", access, self.rbd.key)
        async with open_nbd_image(options, writes=True) as image:
            for start, length, is_discard in changes:
                data = bytes(length) if is_discard else os.urandom(length)
                await (image.clear(start, length) if is_discard else image.write(start, data))
                await image.flush()
                self.content[start : start + length] = data

    async def clone(self, *options: str) -> Disk:
        clone = Disk(self.rbd, self.content.copy())
        snapshot = images.Snapshot(self.name, images.snapshot_name(clone.name))
        await images.take_snapshot(self.rbd, snapshot)
        await self.rbd.run("clone", *options, str(snapshot), clone.name)
        return clone

    async def grow(self) -> None:
        self.content += bytes(OBJECT_BYTES // 2 + 512)
        await self.rbd.run("resize", "--no-progress", f"--size={len(self.content)}B", self.name)

    async def listed(self, base: Disk | None = None) -> set[int] | None:
        """Return the blocks with data, or those that differ from `base`, according to Ceph."""
        blocks = Blocks(len(self.content))
        if base is None:
            await diffs.add_data(self.rbd, self.name, blocks, calm())
        elif not await diffs.add_changes(self.rbd, (base.name, self.name), blocks, calm()):
            assert not len(blocks)
            return None
        return {block for block in range(blocks.count) if block in blocks}

    def differing(self, other: bytearray) -> set[int]:
        old = other[: len(self.content)].ljust(len(self.content), b"\0")
        parts = (slice(x, x + BLOCK_BYTES) for x in range(0, len(self.content), BLOCK_BYTES))
        return {number for number, x in enumerate(parts) if self.content[x] != old[x]}


def random_changes(rng: random.Random, size: int) -> Iterator[Change]:
    """Yield writes and discards of whole objects, of their ends, and of other ranges."""
    for _ in range(rng.randint(1, 6)):
        start = rng.randrange(0, size, OBJECT_BYTES)
        cut = rng.randrange(512, OBJECT_BYTES, 512)
        offset, length = rng.choice(
            (
                (0, OBJECT_BYTES),
                (0, cut),
                (cut, OBJECT_BYTES - cut),
                (cut, rng.choice((512, BLOCK_BYTES, OBJECT_BYTES))),
            )
        )
        offset = min(start + offset, size - 512)
        yield offset, min(length, size - offset), rng.random() < 0.5


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_no_write_or_discard_is_missed_between_any_two_snapshots(rbd: Rbd, seed: int) -> None:
    rng = random.Random(seed)
    disk = await Disk.create(rbd, (0, SIZE - OBJECT_BYTES, False), *random_changes(rng, SIZE))
    family = [disk]
    for _ in range(seed % 3):  # The disk of a reverted VM, or of one from a template.
        family.append(disk := await disk.clone())
        await disk.change(*random_changes(rng, SIZE))
    snapshots = []
    for _ in range(4):
        snapshots.append(await disk.clone())
        if rng.random() < 0.2:
            await disk.grow()
        if seed % 3 and rng.random() < 0.2 and await images.parent_of(rbd, disk.name):
            await rbd.run("flatten", "--no-progress", disk.name)
        await disk.change(*random_changes(rng, len(disk.content)))
    await images.delete(rbd, snapshots.pop(1).name, await images.list_images(rbd))

    for base, each in permutations((*snapshots, disk), 2):
        listed = await each.listed(base)
        assert listed is not None
        assert each.differing(base.content) <= listed
    for each in (*snapshots, disk):
        assert each.differing(bytearray()) <= (await each.listed() or set())
    for each in (*snapshots, *reversed(family)):
        await images.delete(rbd, each.name, await images.list_images(rbd))


@pytest.mark.parametrize("is_clone", [False, True])
async def test_scattered_writes_are_listed_as_blocks_and_not_as_objects(
    rbd: Rbd, monkeypatch: pytest.MonkeyPatch, *, is_clone: bool
) -> None:
    monkeypatch.setattr(diffs, "_PARSE_BYTES", 100)
    disk = await Disk.create(rbd, (0, SIZE, False))
    disk = await disk.clone() if is_clone else disk
    base, written = await disk.clone(), set(range(5, SIZE // BLOCK_BYTES, 50))
    unchanged = await disk.clone()
    await disk.change(*((block * BLOCK_BYTES + 512, 4096, False) for block in written))

    assert await (await disk.clone()).listed(base) == written
    assert await unchanged.listed(base) == set()


async def test_the_snapshot_of_a_sparse_disk_has_only_the_data_of_its_ancestors(rbd: Rbd) -> None:
    disk = await Disk.create(rbd, (0, 1, False))
    snapshot = await (await disk.clone()).clone()
    assert await snapshot.listed() == set(range(OBJECT_BYTES // BLOCK_BYTES))


@pytest.mark.parametrize("options", [(), ("--image-feature=layering",)])
@pytest.mark.parametrize("change", [(0, 512, False), (0, OBJECT_BYTES, True)])
async def test_a_changed_clone_is_not_mistaken_for_its_snapshot(
    rbd: Rbd, change: Change, options: tuple[str, ...]
) -> None:
    disk = await Disk.create(rbd, (0, OBJECT_BYTES, False))
    base, clone = await disk.clone(), await disk.clone(*options)
    await clone.change(change)
    assert (await clone.listed(base), await base.listed(clone)) == (None, None)

    snapshot = await clone.clone()  # The first snapshot after a revert.
    assert (await clone.listed(base), await snapshot.listed(base)) == (None, None)


async def test_there_is_no_list_if_a_snapshot_is_gone_or_rbd_is_killed(
    rbd: Rbd, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = await Disk.create(rbd, (0, 512, False))
    flattened, removed, base, last = [await disk.clone() for _ in range(4)]
    await rbd.run("flatten", "--no-progress", flattened.name)
    await images.remove_snapshot(
        rbd, images.Snapshot(disk.name, images.snapshot_name(removed.name))
    )
    assert await asyncio.gather(*map(last.listed, (flattened, removed, base))) == [
        None,
        None,
        set(),
    ]

    run = Rbd.run

    async def abort_diffs(tool: Rbd, *arguments: str, **options: Any) -> bytes:
        if arguments[0] == "diff":
            raise RbdError(-signal.SIGABRT, "out of memory")
        return await run(tool, *arguments, **options)

    monkeypatch.setattr(Rbd, "run", abort_diffs)
    assert await last.listed(base) is None
