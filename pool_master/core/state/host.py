"""The host: its record and metrics, and the fields of XenAPI's host class."""

from datetime import datetime
from typing import Annotated, Final

from msgspec import Struct, field

from pool_master.core.schema.datamodel import (
    EMPTY_MAP,
    NO_ENTRIES,
    StringMap,
    constructor,
    inert,
    runtime,
    rw,
)
from pool_master.core.state.evacuation import Away
from shared.protocol.codec import EPOCH
from shared.protocol.machine import Machine
from shared.protocol.usb import UsbDevice
from shared.xenapi.enums import HostOperation
from shared.xenapi.refs import (
    NULL,
    NULL_SR,
    ForeignRef,
    HostCpuRef,
    HostMetricsRef,
    HostRef,
    SrRef,
    VmRef,
)


class Host(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A host.

    `journal` and `report_sequence`: the agent's reports up to this one are in the log; `epoch` counts the agent's starts;
    reports from `past_journals` are ignored. `unknown_domains` are guests that the pool did not create: shown, never
    changed. `peer_address` is where other hosts ask its agent about its lease. `lost_count` counts how often the host was
    declared lost: commands from before the last time must not run any more. It continues if the host is forgotten and joins
    again. `has_lived`: the host has been live since it joined. `well_since_us`: when it last became live, or was enabled or
    disabled (UTC, microseconds). `lost_by_silence_at`: when it was declared lost, as long as missing heartbeats are the only
    evidence. `kept_domains` are stale domains that it could not remove, by VM and
    incarnation: how often, and when it may try again (UTC, microseconds). `migrate_uri` is where other hypervisors reach
    its own. `unbound` are the VMs that it may run on when its lease ends, by uuid, or "*" for all (ha/bindings.py);
    `survivors` those of them that it may still run although it is lost. `free_interfaces` belong to no bridge or bond; their
    MAC addresses by name. `machine` is the one that speaks for it. `stops_for` is the reboot or shutdown that it was told.
    `away` are the guests that left it for maintenance and come back when it is enabled, at last at `returns_until`.

    `trusted_fence_device`, `failed_fence_device` and `miswired_fence_devices` are fingerprints of
    fence device configurations (ha/fence_devices.py).

    `is_provisional`: the host has joined while another was unresponsive (leases/first_lease.py).
    """

    ref: HostRef
    journal: str = ""
    past_journals: tuple[str, ...] = ()
    report_sequence: int = 0
    epoch: int = 0
    migrate_uri: str = ""
    hypervisor: str = ""
    unknown_domains: tuple[str, ...] = ()
    peer_address: str = ""
    boot_id: str = ""
    boot_time_s: int = 0
    machine: Machine = Machine()
    free_interfaces: StringMap = NO_ENTRIES
    usb_devices: tuple[UsbDevice, ...] = ()
    is_disabled_until_boot: bool = False
    lost_count: int = 0
    has_lived: bool = False
    is_provisional: bool = False
    well_since_us: int = 0
    lost_by_silence_at: datetime = EPOCH
    kept_domains: dict[str, tuple[int, int]] = field(default_factory=dict)
    unbound: tuple[str, ...] = ()
    survivors: tuple[VmRef, ...] = ()
    stops_for: HostOperation | None = None
    away: dict[VmRef, Away] = field(default_factory=dict)
    returns_until: datetime = EPOCH
    trusted_fence_device: str = ""
    failed_fence_device: str = ""
    miswired_fence_devices: tuple[str, ...] = ()
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    name_label: Annotated[str, rw("a human-readable name")] = ""
    name_description: Annotated[str, rw("a notes field")] = ""
    enabled: Annotated[bool, runtime("true if the host may be given new VMs")] = True
    is_silent: Annotated[
        bool, runtime("vmpool's own: not heard for long, and it may run its guests all the same")
    ] = False
    is_unresponsive: Annotated[
        bool, runtime("vmpool's own: live, but avoided for new work because it missed heartbeats")
    ] = False
    has_watchdog: Annotated[
        bool, runtime("vmpool's own: a watchdog kills its guests should its agent freeze")
    ] = True
    software_version: Annotated[StringMap, constructor("version strings")] = NO_ENTRIES
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES
    capabilities: Annotated[tuple[str, ...], constructor("what the hypervisor can do")] = ()
    cpu_info: Annotated[StringMap, runtime("details about the physical CPUs")] = NO_ENTRIES
    bios_strings: Annotated[StringMap, runtime("BIOS strings")] = NO_ENTRIES
    hostname: Annotated[str, rw("the hostname of this host")] = ""
    address: Annotated[str, rw("the address by which this host can be contacted")] = ""
    metrics: Annotated[HostMetricsRef, runtime("metrics associated with this host")] = (
        HostMetricsRef(NULL)
    )
    suspend_image_sr: Annotated[SrRef, rw("the SR for suspend images")] = NULL_SR
    crash_dump_sr: Annotated[SrRef, rw("the SR for crash dumps")] = NULL_SR
    logging: Annotated[StringMap, rw("logging configuration")] = NO_ENTRIES
    tags: Annotated[tuple[str, ...], rw("user-specified tags for categorization purposes")] = ()
    guest_VCPUs_params: Annotated[StringMap, rw("VCPU params for the guests")] = NO_ENTRIES

    @property
    def is_stopped_in_order(self) -> bool:
        """Whether the pool itself has told it to stop, so that its silence is no failure."""
        return self.stops_for is not None and not self.enabled

    @property
    def can_migrate(self) -> bool:
        """Whether guests can be live-migrated from and to it; assumed until the host has reported its hypervisor."""
        return self.migrate_uri != "" or self.hypervisor == ""


class HostMetrics(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """host_metrics: whether a host is live, and its memory. `cpu_count` is internal."""

    ref: HostMetricsRef
    host: HostRef
    cpu_count: int = 0
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    memory_total: Annotated[int, runtime("total host memory (bytes)")] = 0
    memory_free: Annotated[int, runtime("free host memory (bytes), as last reported")] = 0
    live: Annotated[bool, runtime("pool master thinks this host is live")] = False
    last_updated: Annotated[datetime, runtime("time of the last update")] = EPOCH
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


class HostCpu(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """host_cpu: one of a host's processors, all of which are described by its `cpu_info`."""

    ref: HostCpuRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    host: Annotated[HostRef, runtime("the host the CPU is in")]
    number: Annotated[int, runtime("the number of the physical CPU within the host")]
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


# The values allowed for VM.hardware_platform_version. They change nothing here; higher ones are undefined.
HARDWARE_VERSIONS: Final = (0, 1, 2)

# Clients show the licence with its end, and without one 1970.
LICENSE: Final = {
    "sku_type": "free",
    "sku_marketing_name": "vmpool",
    "expiry": "20991231T00:00:00Z",
    "restrict_zstd_export": "false",
}

INERT_HOST_FIELDS: Final = (
    inert("memory_overhead", int, 0),
    inert("API_version_vendor", str, "vmpool"),
    inert("API_version_vendor_implementation", StringMap, EMPTY_MAP),
    inert("API_version_major", int, 2),
    inert("API_version_minor", int, 21),
    inert("cpu_configuration", StringMap, EMPTY_MAP),
    inert("sched_policy", str, ""),
    inert("supported_bootloaders", tuple[str, ...], ()),
    inert("crashdumps", tuple[ForeignRef, ...], ()),
    inert("patches", tuple[ForeignRef, ...], ()),
    inert("updates", tuple[ForeignRef, ...], ()),
    inert("license_params", StringMap, LICENSE),
    inert("ha_statefiles", tuple[str, ...], ()),
    inert("ha_network_peers", tuple[str, ...], ()),
    inert("blobs", StringMap, EMPTY_MAP),
    inert("edition", str, "free"),
    inert("license_server", StringMap, EMPTY_MAP),
    inert("power_on_mode", str, ""),
    inert("power_on_config", StringMap, EMPTY_MAP),
    inert("local_cache_sr", SrRef, NULL, is_constructor=True),
    inert("chipset_info", StringMap, EMPTY_MAP),
    inert("PCIs", tuple[ForeignRef, ...], ()),
    inert("PGPUs", tuple[ForeignRef, ...], ()),
    inert("ssl_legacy", bool, False, is_constructor=True),
    inert("display", str, "disabled"),
    inert("virtual_hardware_platform_versions", tuple[int, ...], HARDWARE_VERSIONS),
    inert("updates_requiring_reboot", tuple[ForeignRef, ...], ()),
    inert("features", tuple[ForeignRef, ...], ()),
    inert("iscsi_iqn", str, "", is_constructor=True),
    inert("multipathing", bool, False, is_constructor=True),
    inert("uefi_certificates", str, "", is_constructor=True),
    inert("editions", tuple[str, ...], ("free",)),
    inert("pending_guidances", tuple[str, ...], ()),
    inert("pending_guidances_recommended", tuple[str, ...], ()),
    inert("pending_guidances_full", tuple[str, ...], ()),
    inert("tls_verification_enabled", bool, False),
    inert("last_software_update", datetime, EPOCH),
    inert("https_only", bool, False),
    inert("latest_synced_updates_applied", str, "unknown"),
    inert("numa_affinity_policy", str, "default_policy"),
    inert("last_update_hash", str, ""),
)


def is_emulating(software_version: StringMap) -> bool:
    """Return whether QEMU emulates the processor on the host with this software_version, as it has no KVM."""
    return software_version.get("accelerator") == "tcg"
