"""Sparse chunks of raw images."""

import os
from pathlib import Path

from vmpool.cli.disks.chunks import ChunkReader


def test_scanning_for_holes_leaves_the_file_readable_from_the_start(tmp_path: Path) -> None:
    """One without any is sent as it is."""
    content = os.urandom(100_000)
    (tmp_path / "full.raw").write_bytes(content)
    with (tmp_path / "full.raw").open("rb") as file:
        file.read(512)
        assert ChunkReader(file, len(content)).size > len(content)
        assert file.read() == content
