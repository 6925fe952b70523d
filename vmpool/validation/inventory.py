"""Reads the hosts and SRs of a pool for a validation, with one call and without any secrets."""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Final

from shared.hardware.host_facts import KernelWatchdog, Virtualization
from shared.storage.space_reserve import reserve_bytes
from shared.storage.sr_types import SrType, type_or_default
from shared.xenapi.virtual_hardware import CPU_FEATURES
from vmpool.client.output.dates import to_iso_date
from vmpool.client.output.sizes import format_size
from vmpool.client.pool_client import PoolClient
from vmpool.client.tables import read_tables

_FIELDS: Final = {
    "pool": ("default_SR", "ha_enabled", "ha_paused_until"),
    "host": (
        *("uuid", "name_label", "enabled", "is_unresponsive", "metrics", "capabilities"),
        *("software_version", "cpu_info", "bios_strings"),
        *("virtualization", "has_watchdog", "kernel_watchdog", "conditions"),
    ),
    "host_metrics": ("live", "memory_total"),
    "sr": (
        "name_label",
        "type",
        "shared",
        "physical_size",
        "physical_utilisation",
        "space_reserve",
    ),
    "pbd": ("host", "SR", "currently_attached"),
}
# An SR with less space above its reserve gets no test guest.
ROOM_BYTES_MIN: Final = 256 << 20
_INTERNAL_NETWORKS: Final = "internal-networks"


class HostState(Enum):
    """Whether a host can run a test guest, or why not."""

    READY = auto()
    DISABLED = auto()
    # Disabled and not live, as during planned maintenance.
    SHUT_DOWN = auto()
    UNRESPONSIVE = auto()
    NOT_QEMU = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class HostInfo:
    """A host, as far as a validation needs to know it.

    Attributes:
        kind: Equal for hosts with the same CPU and the same QEMU release.
        impairments: The descriptions of the host's conditions that are more than warnings.
        facts: The versions and the hardware, for the report.
    """

    ref: str
    name: str
    uuid: str = ""
    state: HostState = HostState.READY
    vendor: str = ""
    kind: tuple[str, ...] = ()
    has_internal_networks: bool = True
    has_watchdog_process: bool = True
    watchdog: KernelWatchdog = field(default_factory=KernelWatchdog)
    virtualization: Virtualization = field(default_factory=Virtualization)
    impairments: tuple[str, ...] = ()
    facts: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class SrInfo:
    """An SR, with the references of the hosts on which its PBD is plugged and unplugged."""

    ref: str
    name: str
    type: SrType
    is_shared: bool
    plugged: frozenset[str]
    unplugged: frozenset[str] = frozenset()
    is_default: bool = False
    has_room: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Inventory:
    """The hosts and the SRs of a pool, each ordered by name."""

    hosts: tuple[HostInfo, ...]
    srs: tuple[SrInfo, ...]
    is_ha_active: bool = False


def read_inventory(client: PoolClient) -> Inventory:
    """Return the pool's current hosts and SRs. No VM, disk or `device_config` is read."""
    tables = read_tables(client, _FIELDS)
    (pool,) = tables["pool"].values()
    hosts_by_sr = defaultdict[tuple[str, bool], set[str]](set)
    for pbd in tables["pbd"].values():
        hosts_by_sr[pbd["SR"], pbd["currently_attached"]].add(pbd["host"])
    hosts = (
        _host_info(ref, host, tables["host_metrics"][host["metrics"]])
        for ref, host in tables["host"].items()
    )
    srs = (
        SrInfo(
            ref=ref,
            name=sr["name_label"],
            type=type_or_default(sr["type"]),
            is_shared=sr["shared"],
            plugged=frozenset(hosts_by_sr[ref, True]),
            unplugged=frozenset(hosts_by_sr[ref, False]),
            is_default=ref == pool["default_SR"],
            has_room=_has_room(sr),
        )
        for ref, sr in tables["sr"].items()
    )
    is_paused = not to_iso_date(pool["ha_paused_until"]).startswith("1970")
    return Inventory(
        hosts=tuple(sorted(hosts, key=lambda host: host.name)),
        srs=tuple(sorted(srs, key=lambda sr: sr.name)),
        is_ha_active=pool["ha_enabled"] and not is_paused,
    )


def _has_room(sr: Mapping[str, Any]) -> bool:
    size = int(sr["physical_size"])
    free = size - int(sr["physical_utilisation"]) - reserve_bytes(size, int(sr["space_reserve"]))
    return size == 0 or free >= ROOM_BYTES_MIN


def _host_info(ref: str, host: Mapping[str, Any], metrics: Mapping[str, Any]) -> HostInfo:
    cpu, virtualization = host["cpu_info"], Virtualization.from_map(host["virtualization"])
    if not metrics["live"] or host["is_unresponsive"]:
        state = HostState.UNRESPONSIVE if host["enabled"] else HostState.SHUT_DOWN
    elif not virtualization.accelerator:
        state = HostState.NOT_QEMU
    else:
        state = HostState.READY if host["enabled"] else HostState.DISABLED
    qemu_release = host["software_version"].get("hypervisor", "").split(".")[:2]
    cpu_kind = (cpu.get(key, "") for key in ("vendor", "modelname", CPU_FEATURES))
    return HostInfo(
        ref=ref,
        name=host["name_label"],
        uuid=host["uuid"],
        state=state,
        vendor=cpu.get("vendor", ""),
        kind=(*cpu_kind, virtualization.accelerator, *qemu_release),
        has_internal_networks=_INTERNAL_NETWORKS in host["capabilities"],
        has_watchdog_process=host["has_watchdog"],
        watchdog=KernelWatchdog.from_map(host["kernel_watchdog"]),
        virtualization=virtualization,
        impairments=tuple(
            x["text"] for x in host["conditions"].values() if x["effect"] != "warning"
        ),
        facts=_facts(host, int(metrics["memory_total"])),
    )


def _facts(host: Mapping[str, Any], memory_bytes: int) -> dict[str, str]:
    """Return a host's facts for the report. Serial numbers and addresses are left out."""
    versions, cpu, bios = host["software_version"], host["cpu_info"], host["bios_strings"]

    def words(values: Mapping[str, str], *keys: str) -> str:
        return " ".join(filter(None, map(values.get, keys)))

    facts = {
        "vmpool": words(versions, "vmpool"),
        "OS": words(versions, "os"),
        "kernel": words(versions, "linux"),
        "libvirt": words(versions, "libvirt"),
        "QEMU": words(versions, "hypervisor"),
        "machine": words(bios, "system-manufacturer", "system-product-name"),
        "CPU": words(cpu, "vendor", "modelname"),
        "CPUs": words(cpu, "cpu_count"),
        "memory": format_size(memory_bytes),
        "accelerator": words(host["virtualization"], "accelerator"),
        "confinement": words(host["virtualization"], "confinement"),
    }
    return {name: value for name, value in facts.items() if value}
