"""The metrics of hosts and guests, with their units and Prometheus names."""

import re
from dataclasses import dataclass
from typing import Final

from shared.protocol.filesystems import FULLEST, SIZE_PREFIX, USED_PREFIX


@dataclass(frozen=True, slots=True, kw_only=True)
class MetricDefinition:
    """The definition of one data source, or of a family such as cpu0, cpu1 and so on.

    Attributes:
        name: matches the data source names. Its named groups become Prometheus labels.
        doc: the description for users.
        units: the units of the data source.
        metric: the name of the Prometheus metric.
        scale: the factor that converts a data source's value to the Prometheus value.
    """

    name: re.Pattern[str]
    doc: str
    units: str
    metric: str
    scale: float = 1.0


def _define(name: str, doc: str, units: str, metric: str, scale: float = 1.0) -> MetricDefinition:
    return MetricDefinition(name=re.compile(name), doc=doc, units=units, metric=metric, scale=scale)


FRACTION: Final = "(fraction)"
_RATE: Final = "B/s"


def _define_disk(name: str, metric: str) -> tuple[MetricDefinition, ...]:
    """Return the definitions for disks whose data sources and metrics have these prefixes."""
    disk, direction = rf"{name}_(?P<device>.+)", "(?P<direction>read|write)"
    return (
        _define(
            rf"{disk}(?<!_iops)_{direction}",
            "Disk throughput in bytes per second",
            _RATE,
            f"{metric}_bytes_per_second",
        ),
        _define(
            rf"{disk}_iops_{direction}",
            "Disk requests per second (IOPS)",
            "requests/s",
            f"{metric}_requests_per_second",
        ),
        _define(
            rf"{disk}_{direction}_latency",
            "Average duration of a disk request; 0 while there are no requests",
            "μs",
            f"{metric}_latency_seconds",
            1e-6,
        ),
    )


GUEST_METRICS: Final = (
    _define(
        r"cpu_avg", "Average utilization of all vCPUs, 0 to 1", FRACTION, "vmpool_vm_cpu_ratio"
    ),
    _define(r"cpu(?P<cpu>\d+)", "Utilization of a vCPU, 0 to 1", FRACTION, "vmpool_vm_vcpu_ratio"),
    _define(r"memory", "Memory of the VM", "B", "vmpool_vm_memory_bytes"),
    _define(
        r"memory_internal_free",
        "Free memory in the guest, if its balloon driver reports it",
        "KiB",
        "vmpool_vm_memory_free_bytes",
        1024,
    ),
    _define(
        r"memory_used",
        "Memory that the guest uses, without its page cache, if its balloon driver reports it",
        "B",
        "vmpool_vm_memory_used_bytes",
    ),
    _define(
        FULLEST,
        "Usage of the guest's fullest file system, 0 to 1, if its guest agent reports it",
        FRACTION,
        "vmpool_vm_fullest_filesystem_ratio",
    ),
    _define(
        rf"{USED_PREFIX}(?P<mountpoint>.+)",
        "Used space of a file system in the guest",
        "B",
        "vmpool_vm_filesystem_used_bytes",
    ),
    _define(
        rf"{SIZE_PREFIX}(?P<mountpoint>.+)",
        "Size of a file system in the guest, without the free space that is reserved for root",
        "B",
        "vmpool_vm_filesystem_size_bytes",
    ),
    *_define_disk("vbd", "vmpool_vm_disk"),
    _define(
        r"vif_(?P<device>\d+)_(?P<direction>rx|tx)",
        "Bytes per second received (rx) or sent (tx) by a network interface",
        _RATE,
        "vmpool_vm_network_bytes_per_second",
    ),
)
HOST_METRICS: Final = (
    _define(
        r"cpu_avg", "Average utilization of all CPUs, 0 to 1", FRACTION, "vmpool_host_cpu_ratio"
    ),
    _define(r"cpu(?P<cpu>\d+)", "Utilization of a CPU, 0 to 1", FRACTION, "vmpool_host_core_ratio"),
    _define(
        r"loadavg",
        "Load average of the last minute",
        "(number)",
        "vmpool_host_load",
    ),
    _define(
        r"memory_total_kib", "Memory of the host", "KiB", "vmpool_host_memory_total_bytes", 1024
    ),
    _define(
        r"memory_free_kib",
        "Memory available for VMs",
        "KiB",
        "vmpool_host_memory_free_bytes",
        1024,
    ),
    _define(
        r"pif_(?P<device>.+)_(?P<direction>rx|tx)",
        "Bytes per second received (rx) or sent (tx) by a network interface",
        _RATE,
        "vmpool_host_network_bytes_per_second",
    ),
    *_define_disk("disk", "vmpool_host_disk"),
)


def find_metric_definition(
    name: str, definitions: tuple[MetricDefinition, ...]
) -> tuple[MetricDefinition, dict[str, str]] | None:
    """Return the definition that matches a data source name, and the name's labels.

    The result is None for an unknown name, such as one that a newer host reports.
    """
    for definition in definitions:
        if found := definition.name.fullmatch(name):
            return definition, found.groupdict()
    return None
