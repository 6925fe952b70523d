"""The counters of a disk, and their metric names, which are those of XenServer's VBDs."""

from typing import Final, NamedTuple

_LATENCY_SUFFIX: Final = "_latency"


class Traffic(NamedTuple):
    """The reads or the writes that a disk has completed. `duration_us` is the sum over all of them."""

    byte_count: int
    request_count: int
    duration_us: float


def traffic_counts(disk: str, *, read: Traffic, write: Traffic) -> dict[str, float]:
    """Return the counters `DISK_read`, `DISK_iops_read` and `DISK_read_latency`, and those of writes."""
    counts: dict[str, float] = {}
    for direction, traffic in (("read", read), ("write", write)):
        counts[f"{disk}_{direction}"] = traffic.byte_count
        counts[f"{disk}_iops_{direction}"] = traffic.request_count
        counts[f"{disk}_{direction}{_LATENCY_SUFFIX}"] = traffic.duration_us
    return counts


def iops_name_of(name: str) -> str | None:
    """Return the name of the IOPS metric that belongs to a latency; None for any other metric."""
    if not name.endswith(_LATENCY_SUFFIX):
        return None
    disk, _, direction = name.removesuffix(_LATENCY_SUFFIX).rpartition("_")
    return f"{disk}_iops_{direction}"
