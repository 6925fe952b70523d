"""Requests for a host's metrics and for port probes, sent on the host's console subject."""

from enum import StrEnum
from typing import Final

from msgspec import Struct

# The number of rows in each archive, by seconds per row. The archives cover ten minutes, two hours,
# a week and a year.
ARCHIVE_ROWS: Final = {5: 120, 60: 120, 3_600: 168, 86_400: 365}
SAMPLE_INTERVAL_S: Final = min(ARCHIVE_ROWS)
# Stands for the host itself in place of a VM UUID.
HOST: Final = ""
# A column of the rows whose samples do not cover the whole period: the seconds that they cover.
# It weights the rows of a VM that has run on several hosts, and clients do not receive it.
SAMPLED_S: Final = "sampled_s"
LATENCY_SUFFIX: Final = "_latency"
# The number of addresses at which a host probes a guest's port.
ADDRESSES_MAX: Final = 8


class Consolidation(StrEnum):
    """The RRD consolidation function, which combines the samples of one row."""

    AVERAGE = "AVERAGE"
    MIN = "MIN"
    MAX = "MAX"


class ReadMetrics(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request the rows of a metrics archive, oldest first.

    Attributes:
        step_s: The seconds per row, which selects the archive.
        after_s: Only rows after this Unix time are returned.
        vm_uuids: The guests to include, or None for all.
        has_host: Include the host's own metrics.
        is_latest: Return only the last sample, with the current usage of each file system.
        only_filesystems: With `is_latest`, omit all other metrics.
    """

    step_s: int = SAMPLE_INTERVAL_S
    after_s: int = 0
    consolidation: Consolidation = Consolidation.AVERAGE
    vm_uuids: tuple[str, ...] | None = None
    has_host: bool = True
    is_latest: bool = False
    only_filesystems: bool = False


class ProbePort(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request a check of whether a guest accepts TCP connections on a port.

    Attributes:
        nics: The bridge of each of the guest's NICs, by MAC address.
        is_in_service: The guest is in production, not a test copy on an isolated network, so the
            probe must not disturb its network. The guest is then also probed at `addresses`.
    """

    nics: dict[str, str]
    port: int
    is_in_service: bool = False
    addresses: tuple[str, ...] = ()


class PortProbeResult(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to ProbePort.

    `is_internal` is False if none of the guest's networks is internal. `is_open` is then based only
    on the addresses in the request.
    """

    is_internal: bool = True
    is_open: bool = False


class Column(Struct, frozen=True, array_like=True):
    """One metric, such as `cpu0` or `memory`, of a guest or of the host."""

    vm_uuid: str
    name: str


class Row(Struct, frozen=True, array_like=True):
    """The values of all columns for the interval that ends at Unix time `at_s`; None if missing."""

    at_s: int
    values: tuple[float | None, ...]


class MetricRows(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Response to ReadMetrics. `has_more` is set if later rows did not fit into the message."""

    columns: tuple[Column, ...] = ()
    rows: tuple[Row, ...] = ()
    has_more: bool = False


def iops_name_of(name: str) -> str | None:
    """Return the name of the IOPS metric that belongs to a latency; None for any other metric."""
    if not name.endswith(LATENCY_SUFFIX):
        return None
    disk, _, direction = name.removesuffix(LATENCY_SUFFIX).rpartition("_")
    return f"{disk}_iops_{direction}"
