"""Measures how a backup's image is hashed, written and flushed, with and without O_DIRECT."""

import os
import time
from pathlib import Path
from typing import Final
from unittest.mock import patch

from bench.results import BenchmarkResult, median_pair
from shared.images.formats.blocks import BLOCK_BYTES, Blocks
from shared.images.formats.qcow2 import Qcow2Layout
from vmpool.backup.store import direct_io
from vmpool.backup.store.recording import record_checksums

SIZE: Final = 512 << 20
ROUNDS: Final = 5


def measure_stream(data: Path) -> list[BenchmarkResult]:
    """Write the same image alternately in both ways, to the file system of `data`."""
    data.mkdir()
    rounds = []
    for _ in range(ROUNDS):
        direct = _write_image(data / "direct.qcow2")
        with patch.object(direct_io, "FILE_SYSTEMS", ()):
            rounds.append([*zip(direct, _write_image(data / "cached.qcow2"), strict=True)])
    results = []
    for row, name in enumerate(("writing 512 MiB", "writing 512 MiB, CPU")):
        value, baseline = median_pair([each[row] for each in rounds])
        results.append(
            BenchmarkResult(
                name=name, value=value, unit="s", floor_name="page cache", floor=baseline
            )
        )
    return results


def _write_image(image: Path) -> tuple[float, float]:
    """Write and delete an image, and return the elapsed and the CPU seconds of the writing."""
    (blocks := Blocks(SIZE)).add(0, SIZE)
    layout, block = Qcow2Layout(blocks, Blocks(SIZE)), os.urandom(BLOCK_BYTES)
    began, cpu_s = time.monotonic(), time.process_time()
    with record_checksums(image, None, {}) as sink:
        for cluster in layout.parts(0, layout.metadata_bytes):
            assert isinstance(cluster, bytes)
            sink.write(cluster)
        for _ in range(SIZE // BLOCK_BYTES):
            sink.write(block)
        sink.truncate(layout.size)
    times = time.monotonic() - began, time.process_time() - cpu_s
    image.unlink()
    return times
