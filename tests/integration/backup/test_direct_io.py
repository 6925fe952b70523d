"""An image that is written with O_DIRECT has the same content, and its write errors are raised."""

import errno
import os
from pathlib import Path
from random import Random

import pytest

from shared.images.formats.blocks import BLOCK_BYTES
from vmpool.backup.store import direct_io
from vmpool.backup.store.direct_io import direct_sink


@pytest.fixture(autouse=True)
def small_buffers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct_io, "BUFFER_BYTES", 3 * BLOCK_BYTES)
    monkeypatch.setattr(direct_io, "_is_suitable", lambda _descriptor: True)


def write(path: Path, content: bytes) -> None:
    with path.open("xb") as file, direct_sink(file) as sink:
        for start in range(0, len(content), BLOCK_BYTES):
            if any(block := content[start : start + BLOCK_BYTES]):
                sink.write(block)
            else:
                sink.seek(len(block), os.SEEK_CUR)
        sink.truncate(len(content))


@pytest.mark.parametrize("end", [b"", b"not aligned", bytes(BLOCK_BYTES)], ids=len)
def test_the_file_has_all_blocks_and_holes_at_their_offsets(tmp_path: Path, end: bytes) -> None:
    random = Random(1)
    blocks = (
        random.randbytes(BLOCK_BYTES) if x == "x" else bytes(BLOCK_BYTES) for x in "-xxxxxxx--x-xx"
    )
    write(tmp_path / "image", content := b"".join(blocks) + end)
    assert (tmp_path / "image").read_bytes() == content


@pytest.mark.parametrize("failing_block", [0, 3, 6])
def test_a_failed_write_is_raised(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing_block: int
) -> None:
    def pwrite(_descriptor: int, data: memoryview, offset: int) -> int:
        if offset == failing_block * BLOCK_BYTES:
            raise OSError(errno.ENOSPC, "No space left on device")
        return len(data)

    monkeypatch.setattr(os, "pwrite", pwrite)
    with pytest.raises(OSError, match="No space"):
        write(tmp_path / "image", b"x" * 7 * BLOCK_BYTES)
