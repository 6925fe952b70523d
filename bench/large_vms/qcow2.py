"""Compares qcow2's default metadata cache and clusters with a full cache and subclusters.

See docs/design/storage.md#qemus-settings.
"""

import os
import random
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from bench.large_vms._qemu import GIB, MIB, create_image
from bench.results import BenchmarkResult
from shared.storage.metadata_cache import full_cache_bytes

PAGE: Final = 4096
WRITES: Final = 1024
READS: Final = 20_000
# The storage has the bandwidth of Gigabit Ethernet, and no latency.
_THROTTLE: Final = f"throttle-group,id=link,x-bps-total={110 * MIB}"
_SUBCLUSTERS: Final = ("cluster_size=128k,extended_l2=on", "cluster_size=64k,extended_l2=on")


class _Costs(NamedTuple):
    moved_bytes: int
    cpu_s: float
    duration_s: float


def measure(data: Path) -> list[BenchmarkResult]:
    """Return the costs of random reads of a large disk, and of first writes after a snapshot."""
    return [*measure_cache(data), *measure_subclusters(data)]


def measure_cache(data: Path) -> Iterator[BenchmarkResult]:
    """Yield the metadata that a 2 TiB disk reads and writes, and the CPU time of its reads."""
    image, size, chance = data / "large", 2048 * GIB, random.Random(1)
    create_image(image, size)
    offsets = range(0, size, 32 * MIB)  # One cluster in each 4 KiB of the L2 tables.
    _run(image, [f"write -q -z {offset} 64k" for offset in offsets[::16]])
    warm_up = [f"read -q {offset} 4k" for offset in offsets]
    reads = [f"read -q {chance.choice(offsets)} 4k" for _ in range(READS)]

    def costs(options: str) -> tuple[float, float, float]:
        before, after = _run(image, warm_up, options), _run(image, warm_up + reads, options)
        create_image(data / "new", size)
        writes = _run(data / "new", _writes(range(0, 16 * WRITES, 16), flush_every=1), options)
        return (
            100 * max(0, after.moved_bytes - before.moved_bytes) / PAGE / READS,
            1e6 * after.cpu_s / (READS + len(warm_up)),
            writes.moved_bytes / WRITES / 1024,
        )

    default, full = costs(""), full_cache_bytes(size)
    figures = (("second reads", "%"), ("CPU per read", "µs"), ("flushed allocation", "KiB"))
    for name, cache in (("full cache", full), ("half cache", full // 2)):
        yield from _compare(name, figures, costs(f",cache-size={cache}"), default)


def measure_subclusters(data: Path) -> Iterator[BenchmarkResult]:
    """Yield the traffic, the duration and the overlay's length for patterns of 4 KiB writes."""
    base, top, chance = data / "base", data / "top", random.Random(1)
    create_image(base, 32 * GIB)
    _run(base, [f"write -q {number * 64}M 64M" for number in range(8)])
    pages = [chance.randrange(512 * MIB // PAGE) for _ in range(WRITES)]
    patterns = {
        "random": _writes(pages, flush_every=WRITES),
        "random, flushed": _writes(pages, flush_every=1),
        "log, flushed": _writes(range(WRITES), flush_every=1),
    }

    def costs(commands: list[str], options: str) -> tuple[float, float, float]:
        create_image(top, 32 * GIB, "-o", options)
        used = _run(
            top, commands, f",backing.driver=qcow2,{_file(base, 'backing.')}", is_limited=True
        )
        return used.moved_bytes / WRITES / PAGE, used.duration_s, top.stat().st_size / MIB

    figures = (("traffic", "times"), ("duration at 110 MiB/s", "s"), ("length", "MiB"))
    for name, commands in patterns.items():
        default = costs(commands, "cluster_size=64k")
        for options in _SUBCLUSTERS:
            yield from _compare(f"{name}, {options}", figures, costs(commands, options), default)


def _compare(
    name: str,
    figures: Sequence[tuple[str, str]],
    values: Sequence[float],
    defaults: Sequence[float],
) -> Iterator[BenchmarkResult]:
    for (figure, unit), value, floor in zip(figures, values, defaults, strict=True):
        yield BenchmarkResult(
            name=f"{name}: {figure}", value=value, unit=unit, floor_name="default", floor=floor
        )


def _writes(pages: Sequence[int], *, flush_every: int) -> list[str]:
    return [
        f"write -q {page * PAGE} 4k" + ("" if number % flush_every else "\nflush")
        for number, page in enumerate(pages, 1)
    ]


def _file(image: Path, prefix: str = "") -> str:
    """Return the options that access an image's file with the limited bandwidth."""
    options = ("driver=throttle", "throttle-group=link", f"file.filename={image}")
    return ",".join(f"{prefix}file.{option}" for option in options)


def _run(
    image: Path, commands: list[str], options: str = "", *, is_limited: bool = False
) -> _Costs:
    """Run qemu-io. A flush writes the image's metadata, but does not wait for the disk."""
    script, start_s = "\n".join([*commands, ""]).encode(), time.monotonic()
    options = f"driver=qcow2,{_file(image) if is_limited else f'file.filename={image}'}{options}"
    argv = ["qemu-io", "--object", _THROTTLE, "-t", "unsafe", "--image-opts", options]
    before = os.times()
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as process:
        assert process.stdin is not None
        process.stdin.write(script)
        process.stdin.close()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        _, read, _, written, *_ = Path(f"/proc/{process.pid}/io").read_text().split()
    assert process.returncode == 0
    cpu_s = sum(os.times()[2:4]) - sum(before[2:4])
    return _Costs(int(read) + int(written) - len(script), cpu_s, time.monotonic() - start_s)
