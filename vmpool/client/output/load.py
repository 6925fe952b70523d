"""Converts metrics to the rows of `vmpool top` and the sparklines of `vmpool vm show`."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from shared.protocol.filesystems import FULLEST, filesystems_in
from vmpool.client.output.sizes import format_size

BLOCKS: Final = "▁▂▃▄▅▆▇█"
CHART_COLUMNS: Final = 40
SORT_KEYS: Final = ("cpu", "memory", "disk", "network", "name")
# The names of the metrics in bytes per second.
_DISK_RATE: Final = re.compile(r"(vbd|disk)_.+(?<!_iops)_(read|write)")
_NETWORK_RATE: Final = re.compile(r"(vif|pif)_.+_(rx|tx)")

# The samples of one host or VM by metric name, oldest first.
Series = Mapping[str, Sequence[float]]


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadRow:
    """The current resource usage of a host or VM.

    `kind` is "host" or "vm". `cpu` ranges from 0 to 1, `memory` is in bytes, and `disk` and
    `network` are in bytes per second. For a VM, `memory` is the assigned memory, `memory_used` is
    the part that the guest uses, and `filesystem_usage` is the usage of its fullest file system
    from 0 to 1. The last two are None if they are unknown.
    """

    kind: str
    uuid: str
    name: str
    host: str
    cpu: float
    memory: float
    disk: float
    network: float
    memory_used: float | None = None
    filesystem_usage: float | None = None


def series_of(response: Mapping[str, Any]) -> dict[tuple[str, str], dict[str, list[float]]]:
    """Return the samples of an /rrd_updates response by (kind, UUID) and metric name.

    The kind is "vm" or "host". Samples are ordered oldest first, and gaps are omitted.
    """
    series: dict[tuple[str, str], dict[str, list[float]]] = {}
    for index, column in enumerate(response["meta"]["legend"]):
        _, kind, uuid, name = column.split(":", 3)
        values = (row["values"][index] for row in reversed(response["data"]))
        series.setdefault((kind, uuid), {})[name] = [
            value for value in values if not isinstance(value, str)
        ]
    return series


def load_rows(
    response: Mapping[str, Any], names: Mapping[str, tuple[str, str]], *, by: str
) -> list[LoadRow]:
    """Return a usage row for each host and then each VM in an /rrd_updates response.

    Args:
        names: The name and the host name of each object, by UUID. An object that is missing here is
            named by its UUID.
        by: One of SORT_KEYS. Names are sorted in ascending order, and usage in descending order.
            VMs whose used memory is unknown come last, by their assigned memory.
    """
    rows = [_row(kind, uuid, series, names) for (kind, uuid), series in series_of(response).items()]
    if by == "name":
        rows.sort(key=lambda row: (row.kind, row.name.casefold(), row.uuid))
    else:
        rows.sort(key=lambda row: (row.kind, -getattr(row, by), row.name.casefold(), row.uuid))
    if by == "memory":
        rows.sort(key=lambda row: (row.kind, -(row.memory_used or 0)))
    return rows


def _row(kind: str, uuid: str, series: Series, names: Mapping[str, tuple[str, str]]) -> LoadRow:
    name, host = names.get(uuid, (uuid, ""))
    memory = latest_sample(series, "memory")
    if kind == "host":
        memory = 1024 * (
            latest_sample(series, "memory_total_kib") - latest_sample(series, "memory_free_kib")
        )
    return LoadRow(
        kind=kind,
        uuid=uuid,
        name=name,
        host=host,
        cpu=latest_sample(series, "cpu_avg"),
        memory=memory,
        memory_used=memory if kind == "host" else _latest_or_none(series, "memory_used"),
        filesystem_usage=_latest_or_none(series, FULLEST),
        disk=sum(latest_sample(series, name) for name in series if _DISK_RATE.fullmatch(name)),
        network=sum(
            latest_sample(series, name) for name in series if _NETWORK_RATE.fullmatch(name)
        ),
    )


def latest_sample(series: Series, name: str) -> float:
    """Return the latest sample of a metric, or 0 if there is none."""
    values = series.get(name, ())
    return values[-1] if values else 0.0


def _latest_or_none(series: Series, name: str) -> float | None:
    return latest_sample(series, name) if series.get(name) else None


def guest_usage(series: Series, latest: Mapping[str, float]) -> list[tuple[str, str]]:
    """Return (label, text) rows for the memory and the file systems that a running guest uses.

    The values come from the `latest` sample. The older ones in `series` give only the sparkline.
    """
    memory = "unknown (no data from the balloon driver)"
    if (used := latest.get("memory_used")) is not None:
        size = latest.get("memory", used)
        history = sparkline(series.get("memory_used", ()), highest=size)
        memory = f"{history} {format_size(round(used))} of {format_size(round(size))}".lstrip()
    filesystems = [
        f"{x.mount_point}  {format_size(x.used)} of {format_size(x.size)} ({x.percent}%)"
        for x in sorted(filesystems_in(latest))
    ] or ["unknown (no data from the guest agent)"]
    return [("memory used", memory), *(("file system", text) for text in filesystems)]


def sum_series(series: Series, pattern: re.Pattern[str]) -> list[float]:
    """Return the sample-by-sample sum of all metrics whose names match `pattern`.

    The result is as long as the shortest of these metrics.
    """
    return [
        sum(each)
        for each in zip(*(x for name, x in series.items() if pattern.fullmatch(name)), strict=False)
    ]


def charts(series: Series) -> list[tuple[str, str]]:
    """Return (label, sparkline with the latest value) for a VM's CPU, disks and network.

    The result is empty if `series` is. Disks and network are omitted if they have no samples.
    """
    if not series:
        return []
    cpu = series.get("cpu_avg", ())
    lines = [("CPU", f"{sparkline(cpu, highest=1.0)} {latest_sample(series, 'cpu_avg'):.0%}")]
    for name, pattern in (("disks", _DISK_RATE), ("network", _NETWORK_RATE)):
        if rates := sum_series(series, pattern):
            lines.append((name, f"{sparkline(rates)} {format_size(round(rates[-1]))}/s"))
    return lines


def sparkline(values: Iterable[float], *, highest: float = 0.0) -> str:
    """Return a sparkline of at most CHART_COLUMNS characters, averaging adjacent values.

    The scale ranges from 0 to `highest`, or to the highest average if `highest` is 0.
    """
    found = list(values)
    size = -(-len(found) // CHART_COLUMNS) or 1
    means = [
        sum(part) / len(part)
        for at in range(0, len(found), size)
        if (part := found[at : at + size])
    ]
    top = highest or max(means, default=0.0) or 1.0
    return "".join(BLOCKS[min(len(BLOCKS) - 1, int(mean / top * len(BLOCKS)))] for mean in means)
