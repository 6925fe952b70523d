"""The records of hosts, their metrics and their CPUs, with the fields of XenAPI's classes."""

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
from pool_master.core.state.evacuation import EvacuatedGuest
from shared.hardware.host_conditions import HostCondition
from shared.protocol.codec import EPOCH
from shared.protocol.machine import MachineIdentity
from shared.protocol.usb import UsbDevice
from shared.storage.disk_images import QCOW2_DELTA_CAPABILITY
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


class RecordedCondition(HostCondition, frozen=True, kw_only=True, omit_defaults=True):
    """A current condition of a host.

    Attributes:
        since_us: the pool's time at which the condition began (UTC, microseconds). A change between
            hanging and failing does not reset it.
    """

    since_us: int = 0


# The names of the images that guests have open, by the UUID of their VM and by device name.
GuestImages = dict[str, dict[str, str]]


class Host(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A host's record. The annotated attributes are API fields, and the others are internal.

    Attributes:
        journal: the ID of the agent's current command journal.
        past_journals: earlier journals, whose reports are ignored.
        report_sequence: the last report of `journal` that is in the log.
        epoch: the number of times that the agent has started.
        migrate_uri: the URI at which other hypervisors reach this host's hypervisor.
        unknown_domains: guests that the pool did not create. They are shown, but never changed.
        guest_images: the images of the guests that the host reported after a pool restore, until
            their disks are verified.
        peer_address: the address at which other hosts query the agent about its lease.
        machine: the identity of the machine that gets the host's leases.
        tunnel_key: the host's public key in the mesh of the private networks.
        tunnel_number: the number that identifies it there.
        free_interfaces: the MAC address of each NIC that is in no bridge or bond, by name.
        storage_directories: the `storage_directory` and `iso_directory` of the agent.
        forgotten_directories: those of them whose SR a user has removed from the pool.
        lost_count: the host epoch, which counts how often the host was declared dead. Commands from
            an earlier epoch must not run. The count survives removing and rejoining the host.
        has_been_live: the host has been live at least once since it joined.
        is_provisional: the host joined while another was unresponsive, and is not yet a full member
            (leases/first_lease.py).
        healthy_since_us: when the host's liveness last changed, or it was enabled or disabled (UTC,
            microseconds).
        is_busy: the guests use more of the host's CPUs than `balance-above` allows.
        busy_changed_us: when `is_busy` last changed (UTC, microseconds).
        is_overload_alerted: an alert has reported the host's overload, and none its end.
        load_outdated_until_us: until then, the load of the host's guests may be outdated, because
            of a migration for load or a change of leader (UTC, microseconds).
        presumed_dead_at: when the host was declared dead, as long as missing heartbeats are the
            only evidence; otherwise EPOCH.
        unremoved_domains: the stale domains that the host failed to remove, each with the number of
            attempts and the time of the next one (UTC, microseconds).
        unbound: the UUIDs of the VMs that are exempt from self-fencing, or "*" for all
            (ha/bindings.py).
        survivors: the exempt VMs that may still run although the host was declared dead.
        lost_guests: the incarnation of each guest that the host ran when its current boot was
            accepted. These guests ended with the previous boot, whichever report later shows that.
        pending_power_action: the reboot or shutdown that the pool has ordered, if any.
        evacuated: the guests that were evacuated for maintenance, and return when the host is
            enabled.
        failback_until: the deadline for their failback.
        trusted_fence_device: the fingerprint of the verified fence device configuration. The next
            two fields have fingerprints too (ha/fence_devices.py).
        reported_conditions: the conditions that the agent reports, oldest first. Read them through
            rules/host_conditions.py.
    """

    ref: HostRef
    journal: str = ""
    past_journals: tuple[str, ...] = ()
    report_sequence: int = 0
    epoch: int = 0
    migrate_uri: str = ""
    hypervisor: str = ""
    unknown_domains: tuple[str, ...] = ()
    guest_images: GuestImages = NO_ENTRIES
    peer_address: str = ""
    boot_id: str = ""
    boot_time_s: int = 0
    machine: MachineIdentity = MachineIdentity()
    free_interfaces: StringMap = NO_ENTRIES
    tunnel_key: str = ""
    tunnel_number: int = 0
    storage_directories: tuple[str, ...] = ()
    forgotten_directories: tuple[str, ...] = ()
    usb_devices: tuple[UsbDevice, ...] = ()
    is_disabled_until_boot: bool = False
    lost_count: int = 0
    has_been_live: bool = False
    is_provisional: bool = False
    is_silent_since_restore: bool = False
    healthy_since_us: int = 0
    is_busy: bool = False
    busy_changed_us: int = 0
    is_overload_alerted: bool = False
    load_outdated_until_us: int = 0
    presumed_dead_at: datetime = EPOCH
    unremoved_domains: dict[str, tuple[int, int]] = field(default_factory=dict)
    unbound: tuple[str, ...] = ()
    survivors: tuple[VmRef, ...] = ()
    lost_guests: dict[VmRef, int] = field(default_factory=dict)
    pending_power_action: HostOperation | None = None
    evacuated: dict[VmRef, EvacuatedGuest] = field(default_factory=dict)
    failback_until: datetime = EPOCH
    trusted_fence_device: str = ""
    failed_fence_device: str = ""
    miswired_fence_devices: tuple[str, ...] = ()
    reported_conditions: tuple[RecordedCondition, ...] = ()
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    name_label: Annotated[str, rw("a human-readable name")] = ""
    name_description: Annotated[str, rw("a notes field")] = ""
    enabled: Annotated[bool, runtime("true if the host may be given new VMs")] = True
    is_unreachable: Annotated[
        bool,
        runtime(
            "vmpool extension: unreachable; its timeout has expired, but it may still run its guests"
        ),
    ] = False
    is_unresponsive: Annotated[
        bool,
        runtime("vmpool extension: live, but avoided for new work because it missed heartbeats"),
    ] = False
    is_fencing_requested: Annotated[
        bool, runtime("vmpool extension: host.fence was called, and the host is not dead yet")
    ] = False
    has_watchdog: Annotated[
        bool, runtime("vmpool extension: a watchdog process kills the guests if the agent hangs")
    ] = True
    kernel_watchdog: Annotated[
        StringMap,
        runtime(
            "vmpool extension: the kernel watchdog's `state` (hardware, softdog, systemd, "
            "unavailable, ha_off, disabled or shared_machine), `device`, `driver` and `detail`"
        ),
    ] = NO_ENTRIES
    virtualization: Annotated[
        StringMap,
        runtime(
            "vmpool extension: the `accelerator` of new guests (kvm or tcg) with its `reason` and "
            "`detail`, and their `confinement` (apparmor, selinux or none)"
        ),
    ] = NO_ENTRIES
    memory_overhead: Annotated[
        int, runtime("the memory that is not offered to VMs: host reserve and unmanaged memory")
    ] = 0
    memory_unmanaged: Annotated[
        int,
        runtime(
            "vmpool extension: the part of `memory_overhead` that other programs and unmanaged "
            "domains use (bytes)"
        ),
    ] = 0
    software_version: Annotated[StringMap, constructor("version strings")] = NO_ENTRIES
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES
    capabilities: Annotated[tuple[str, ...], constructor("the capabilities of the hypervisor")] = ()
    iscsi_iqn: Annotated[str, constructor("the machine's own iSCSI initiator name")] = ""
    cpu_info: Annotated[StringMap, runtime("details about the physical CPUs")] = NO_ENTRIES
    bios_strings: Annotated[StringMap, runtime("BIOS strings")] = NO_ENTRIES
    hostname: Annotated[
        str, rw("the hostname that the host reports; a new value is stored only")
    ] = ""
    address: Annotated[str, rw("the address by which this host can be contacted")] = ""
    metrics: Annotated[HostMetricsRef, runtime("metrics associated with this host")] = (
        HostMetricsRef(NULL)
    )
    suspend_image_sr: Annotated[SrRef, rw("the SR for suspend images")] = NULL_SR
    crash_dump_sr: Annotated[SrRef, rw("the SR for crash dumps")] = NULL_SR
    logging: Annotated[
        StringMap, rw("syslog_destination: the syslog server; other keys are stored only")
    ] = NO_ENTRIES
    tags: Annotated[tuple[str, ...], rw("user-specified tags for categorization purposes")] = ()
    guest_VCPUs_params: Annotated[StringMap, rw("VCPU params for the guests; stored only")] = (
        NO_ENTRIES
    )

    @property
    def has_planned_stop(self) -> bool:
        """Whether the host is disabled and was ordered to stop, so its silence is no failure."""
        return self.pending_power_action is not None and not self.enabled

    @property
    def is_outdated(self) -> bool:
        """Whether the host has reported the capabilities of release 0.2.0."""
        return QCOW2_DELTA_CAPABILITY not in self.capabilities and self.hypervisor != ""

    @property
    def takes_work(self) -> bool:
        """Whether the pool may choose the host for new guests."""
        return self.enabled and not self.is_outdated

    @property
    def can_migrate(self) -> bool:
        """Whether the host supports live migration; assumed until it has reported its hypervisor."""
        return self.migrate_uri != "" or self.hypervisor == ""


class HostMetrics(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """host_metrics: a host's liveness and memory. `cpu_count` is internal."""

    ref: HostMetricsRef
    host: HostRef
    cpu_count: int = 0
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    memory_total: Annotated[int, runtime("total host memory (bytes)")] = 0
    memory_free: Annotated[int, runtime("free host memory (bytes), as last reported")] = 0
    live: Annotated[bool, runtime("true if the leader considers this host live")] = False
    last_updated: Annotated[datetime, runtime("time of the last update")] = EPOCH
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


class HostCpu(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """host_cpu: one of a host's CPUs. The host's `cpu_info` describes all of them."""

    ref: HostCpuRef
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    host: Annotated[HostRef, runtime("the host the CPU is in")]
    number: Annotated[int, runtime("the number of the physical CPU within the host")]
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES


# The valid values of VM.hardware_platform_version. They have no effect, and higher values are
# undefined.
HARDWARE_VERSIONS: Final = (0, 1, 2)

# Clients display the license's expiry date, and would show 1970 if there were none.
LICENSE: Final = {
    "sku_type": "free",
    "sku_marketing_name": "vmpool",
    "expiry": "20991231T00:00:00Z",
    "restrict_zstd_export": "false",
}

INERT_HOST_FIELDS: Final = (
    inert("API_version_vendor", str, "vmpool"),
    inert("API_version_vendor_implementation", StringMap, EMPTY_MAP),
    inert("API_version_major", int, 2),
    inert("API_version_minor", int, 21),
    inert("cpu_configuration", StringMap, EMPTY_MAP),
    inert("sched_policy", str, ""),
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
    inert("PGPUs", tuple[ForeignRef, ...], ()),
    inert("ssl_legacy", bool, False, is_constructor=True),
    inert("display", str, "disabled"),
    inert("virtual_hardware_platform_versions", tuple[int, ...], HARDWARE_VERSIONS),
    inert("updates_requiring_reboot", tuple[ForeignRef, ...], ()),
    inert("features", tuple[ForeignRef, ...], ()),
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
    """Return whether the host with this `software_version` lacks KVM, so QEMU emulates the CPU."""
    return software_version.get("accelerator") == "tcg"
