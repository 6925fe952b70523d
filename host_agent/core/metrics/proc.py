"""Parses the CPU, network interface and disk counters in Linux's /proc files."""

from collections.abc import Collection
from typing import Final

from host_agent.core.metrics.disk_traffic import Traffic, traffic_counts

_SECTOR_BYTES: Final = 512


def cpu_counts(stat: str, ticks_per_s: int) -> dict[str, float]:
    """Return the busy time in seconds of `cpu0`, `cpu1`..., from the text of /proc/stat."""
    counts = {}
    for name, *ticks in (line.split() for line in stat.splitlines() if line.startswith("cpu")):
        if name != "cpu":
            user, nice, system, _idle, _waiting, *interrupts = (int(tick) for tick in ticks[:8])
            counts[name] = (user + nice + system + sum(interrupts)) / ticks_per_s
    return counts


def interface_counts(net_dev: str, interfaces: Collection[str]) -> dict[str, float]:
    """Return the byte counters `pif_NAME_rx` and `pif_NAME_tx` from /proc/net/dev.

    `net_dev` is the text of that file. Only the listed `interfaces` are included.
    """
    counts: dict[str, float] = {}
    for line in net_dev.splitlines():
        name, colon, rest = line.partition(":")
        if colon and (name := name.strip()) in interfaces:
            numbers = rest.split()
            counts |= {f"pif_{name}_rx": int(numbers[0]), f"pif_{name}_tx": int(numbers[8])}
    return counts


def disk_counts(diskstats: str, disks: Collection[str]) -> dict[str, float]:
    """Return the `traffic_counts` of each `disk_NAME` from /proc/diskstats.

    `diskstats` is the text of that file. Only the listed `disks` are included.
    """
    counts: dict[str, float] = {}
    for words in (line.split() for line in diskstats.splitlines()):
        name = words[2]
        if name in disks:
            read, write = _traffic(words[3:7]), _traffic(words[7:11])
            counts |= traffic_counts(f"disk_{name}", read=read, write=write)
    return counts


def _traffic(words: list[str]) -> Traffic:
    requests, _merged, sectors, duration_ms = map(int, words)
    return Traffic(sectors * _SECTOR_BYTES, requests, 1_000 * duration_ms)
