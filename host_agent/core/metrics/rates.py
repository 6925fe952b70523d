"""Derives metrics from two readings of a host's counters: CPU utilization, rates and gauges.

Metrics have XenServer's names and units: `cpu0`, `memory` (bytes), `memory_free_kib`,
`vbd_xvda_read` (bytes/s), `vbd_xvda_iops_read` (requests/s), `vbd_xvda_read_latency` (microseconds).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from shared.protocol.requests.metrics import iops_name_of

# Values by the guest's UUID (HOST for the host), and then by metric name.
MetricValues = Mapping[str, Mapping[str, float]]

CPU: Final = "cpu"


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """The raw values of a host and its guests at time `at_s`.

    `counts` are cumulative counters (seconds of CPU time, bytes). `levels` are gauges.
    `counted_at_s` has the time of each guest's counters, which can be long before `at_s` if other
    guests stall.
    """

    at_s: float
    counts: MetricValues = field(default_factory=dict)
    levels: MetricValues = field(default_factory=dict)
    counted_at_s: Mapping[str, float] = field(default_factory=dict)


def metrics_between(before: Reading | None, now: Reading) -> MetricValues:
    """Return the gauges of `now`, and the per-second rates of the counters since `before`.

    `cpu_avg` is added as the mean of the CPU rates. Without an earlier reading, only the gauges are
    returned. A counter that is new or has decreased gets no rate, and a CPU's rate is capped at 1.
    A latency is the mean duration of the requests in between, or 0 without any, as in XenServer.
    """
    found = {key: dict(levels) for key, levels in now.levels.items()}
    if before is None:
        return found
    for key, counts in now.counts.items():
        elapsed_s = now.counted_at_s.get(key, now.at_s) - before.counted_at_s.get(key, before.at_s)
        if elapsed_s <= 0:
            continue
        rates = _rates(before.counts.get(key, {}), counts, elapsed_s)
        cpus = [rate for name, rate in rates.items() if name.startswith(CPU)]
        if cpus:
            rates["cpu_avg"] = sum(cpus) / len(cpus)
        found.setdefault(key, {}).update(rates)
    return found


def _rates(
    before: Mapping[str, float], now: Mapping[str, float], elapsed_s: float
) -> dict[str, float]:
    rates = {}
    for name, count in now.items():
        # A counter that has decreased was reset by a restart of the guest. A new counter may have
        # started long ago.
        if name in before and count >= before[name]:
            rate = (count - before[name]) / elapsed_s
            rates[name] = min(rate, 1.0) if name.startswith(CPU) else rate
    for name, rate in rates.items():
        if iops_name := iops_name_of(name):
            iops = rates.get(iops_name)
            rates[name] = round(rate / iops) if iops else 0
    return rates
