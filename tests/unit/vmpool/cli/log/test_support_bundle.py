"""The host logs that clients download fit into one response from that host."""

import random
import tarfile
from pathlib import Path

from vmpool.cli.log.support_bundle import _write_limited_archive

KIB = 1 << 10


def test_long_logs_are_truncated_to_their_newest_lines(tmp_path: Path) -> None:
    noise = random.Random(1)
    lines = [f"{number} {noise.randbytes(50).hex()}\n" for number in range(20_000)]
    target = tmp_path / "logs.tar.gz"
    _write_limited_archive(
        target, [("long.log", "".join(lines)), ("short.log", "hello\n")], 200 * KIB
    )
    assert 50 * KIB < target.stat().st_size <= 200 * KIB
    with tarfile.open(target) as archive:
        long, short = (archive.extractfile(x).read().decode() for x in archive)  # type: ignore[union-attr]
    told, *kept = long.splitlines(keepends=True)
    assert told == "[only the last 256 KiB: the archive would be too large]\n"
    assert kept == lines[-len(kept) :]
    assert short == "hello\n"
