"""The counters of a disk, and their metric names, which are those of XenServer's VBDs."""

from typing import NamedTuple

from shared.protocol.requests.metrics import LATENCY_SUFFIX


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
        counts[f"{disk}_{direction}{LATENCY_SUFFIX}"] = traffic.duration_us
    return counts
