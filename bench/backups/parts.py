"""The parts of the backup benchmark."""

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from bench.backups.ceph import measure_ceph_backups
from bench.backups.compressed import measure_compression
from bench.backups.directory import measure_directory_backups
from bench.backups.growth import measure_growth
from bench.backups.masters import measure_masters
from bench.backups.peers import measure_peers
from bench.backups.recovery import measure_recovery
from bench.backups.s3 import measure_s3_backups
from bench.backups.s3_growth import measure_s3_growth
from bench.backups.stream import measure_stream
from bench.results import BenchmarkResult

PARTS: Final = {
    "directory": measure_directory_backups,
    "peers": measure_peers,
    "ceph": measure_ceph_backups,
    "compressed": measure_compression,
    "s3": measure_s3_backups,
    "recovery": measure_recovery,
    "stream": measure_stream,
    "masters": measure_masters,
    "growth": measure_growth,
    "independence": measure_s3_growth,
}


def measure_backups(data: Path, parts: Iterable[str] = PARTS) -> list[BenchmarkResult]:
    """Run the named parts, each in its own subdirectory of `data`."""
    # The names are short, because the paths of Unix sockets are limited.
    return [result for part in parts for result in PARTS[part](data / part[:2])]
