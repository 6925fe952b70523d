"""Reads during a live merge are correct, and a killed merge is repaired.

QEMU ends a merge by naming the lower image in the header of the image above. Only then does it
write the location of the merged data in the lower image. These tests stop QEMU between the two
steps.
"""

import json
import shutil
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from host_agent.shell.images.merges import roll_back_unrecorded_merges
from host_agent.shell.storage.files import FileStorage
from shared.images.formats.blocks import Blocks
from shared.images.image_map import QEMU_IMAGES
from shared.protocol.storage import DiskConfig, StorageConfig
from tests.contract.storage.srs import calm, needs_qemu
from tests.support.pool import until

pytestmark = [
    needs_qemu,
    pytest.mark.skipif(
        shutil.which("qemu-storage-daemon") is None, reason="there is no qemu-storage-daemon"
    ),
]
MIB = 1 << 20
DATA = b"\7" * MIB


def qemu_img(*arguments: str) -> None:
    subprocess.run(["qemu-img", *arguments], check=True)


def name_below(above: Path, below: Path) -> None:
    """Change only the header, as QEMU does at the end of a merge."""
    qemu_img("rebase", "-u", "-f", "qcow2", "-F", "qcow2", "-b", below.name, str(above))


@pytest.fixture
def chain(tmp_path: Path) -> list[Path]:
    """A disk on three images, of which the one in the middle holds data; the lowest is the last."""
    images = [tmp_path / f"{uuid.uuid4()}.qcow2" for _ in range(4)]
    backing: list[str] = []
    for image in reversed(images):
        qemu_img("create", "-q", "-f", "qcow2", *backing, str(image), "4M")
        backing = ["-F", "qcow2", "-b", image.name]
    write = ["qemu-io", "-f", "qcow2", "-c", f"write -P 7 0 {MIB}", str(images[2])]
    subprocess.run(write, check=True, capture_output=True)
    return images


@contextmanager
def merging(chain: list[Path]) -> Iterator[None]:
    """Let QEMU merge the image with data into the lowest, up to the moment before it changes a header; then kill it."""
    argv = ["qemu-storage-daemon", "--chardev", "stdio,id=qmp", "--monitor", "chardev=qmp"]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as qemu:

        def call(command: str, **arguments: Any) -> Any:
            assert qemu.stdin is not None
            assert qemu.stdout is not None
            qemu.stdin.write(json.dumps({"execute": command, "arguments": arguments}) + "\n")
            qemu.stdin.flush()
            while "return" not in (answer := json.loads(qemu.stdout.readline())):
                assert "error" not in answer, answer
            return answer["return"]

        try:
            call("qmp_capabilities")
            names = [f"image{number}" for number in range(len(chain))]
            for number in reversed(range(len(chain))):
                file = {"driver": "file", "filename": str(chain[number])}
                below = [*names, None][number + 1]
                node = {"node-name": names[number], "read-only": number > 0, "backing": below}
                call("blockdev-add", driver="qcow2", file=file, **node)
            ends = {"top-node": names[2], "base-node": names[3]}
            job = {"job-id": "merge", "device": names[0], "auto-finalize": False}
            call("block-commit", **job, **ends)
            until(
                lambda: call("query-jobs")[0]["status"] == "pending",
                what="the block job has copied all data",
            )
            yield
        finally:
            qemu.kill()


def read(image: Path) -> bytes:
    raw = image.with_suffix(".content")
    qemu_img("convert", "-O", "raw", str(image), str(raw))
    return raw.read_bytes()[:MIB]


async def test_an_export_during_a_merge_is_complete(chain: list[Path]) -> None:
    storage = FileStorage()
    place = {"location": str(chain[0].parent)}
    sr = StorageConfig(sr_uuid="sr", type="file", device_config=place)
    await storage.attach(sr, is_new=True)
    above, *below = (image.name for image in chain[1:])
    with merging(chain):
        found = await storage.image_options(sr, above, "qcow2", tuple(below))
        async with QEMU_IMAGES.open_image(found, writes=False) as image:
            assert await image.read(0, MIB) == DATA
        blocks = Blocks(4 * MIB)
        layers = await QEMU_IMAGES.layers_above(found, below[1])
        await QEMU_IMAGES.add_blocks(blocks, found, layers, calm())
        assert (layers, len(blocks)) == (2, 16)


async def test_a_disk_opens_although_a_listed_layer_has_since_been_merged(
    chain: list[Path],
) -> None:
    storage = FileStorage()
    place = {"location": str(chain[0].parent)}
    sr = StorageConfig(sr_uuid="sr", type="file", device_config=place)
    await storage.attach(sr, is_new=True)
    live, above, top, base = chain
    qemu_img("commit", "-q", "-d", "-b", str(base), str(top))
    name_below(above, base)
    top.unlink()
    layers = tuple(image.name for image in (above, top, base))
    found = await storage.image_options(sr, live.name, "qcow2", layers)
    async with QEMU_IMAGES.open_image(found, writes=False) as image:
        assert await image.read(0, MIB) == DATA

    base.unlink()
    with pytest.raises(FileNotFoundError, match=base.name):
        await storage.image_options(sr, live.name, "qcow2", layers)


def test_a_disk_has_all_its_data_after_its_guest_was_killed_in_a_merge(chain: list[Path]) -> None:
    live, above, top, base = chain
    with merging(chain):
        pass
    # As QEMU does it before the rest is written.
    name_below(above, base)
    assert read(live) != DATA

    layers = tuple(image.name for image in (above, top, base))
    roll_back_unrecorded_merges(
        [DiskConfig(device="vda", source=str(live), format="qcow2", layers=layers)]
    )
    assert read(live) == DATA


def test_a_recorded_merge_is_not_rolled_back(chain: list[Path]) -> None:
    live, above, _, base = chain
    name_below(above, base)
    before = above.read_bytes()
    disk = DiskConfig(device="vda", source=str(live), layers=(above.name, base.name))
    roll_back_unrecorded_merges([disk])
    assert above.read_bytes() == before
