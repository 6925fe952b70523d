"""The pool's own record, and the fields of XenAPI's pool class."""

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
from pool_master.core.state.backup import Scheduled
from pool_master.core.state.clock import ClockStatus
from pool_master.core.state.directory import DirectoryConfig
from shared.protocol.codec import EPOCH
from shared.protocol.ranges import HOST_FAILURES_RANGE
from shared.protocol.time_zones import UTC_NAME
from shared.xenapi.refs import (
    NULL,
    NULL_HOST,
    NULL_SR,
    CertificateRef,
    ForeignRef,
    HostRef,
    PoolRef,
    SrRef,
    VdiRef,
)


class PoolRecord(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """pool: there is exactly one. No restart begins before `ha_restarts_held_until`. `is_pause_ending`: that was announced.

    `forgotten_hosts` are hosts that were live in this pool and then removed, by uuid, with how often each was declared lost:
    if one of them asks for a lease, it must stop its guests. `alerts_sent` is the position of the log up to which each
    channel has sent alerts, `alerts_due` that of the notice which it has begun to send, and `summaries_sent` the day of its
    last daily summary. All masters have archived the log's records up to `archived_record`. `schedules` are those for
    backups, by name.
    """

    ref: PoolRef
    ha_restarts_held_until: datetime = EPOCH
    is_pause_ending: bool = False
    # The longest HA timeout that the pool has ever had; 0 if HA was never enabled.
    ha_longest_timeout_s: int = 0
    # False until the first master that reserves `memory_static_max` is elected (ADR 75).
    reserves_static_max: bool = False
    forgotten_hosts: dict[str, int] = field(default_factory=dict)
    alerts_sent: dict[str, int] = field(default_factory=dict)
    alerts_due: dict[str, int] = field(default_factory=dict)
    summaries_sent: dict[str, str] = field(default_factory=dict)
    archived_record: int = 0
    clock: ClockStatus = ClockStatus()
    schedules: dict[str, Scheduled] = field(default_factory=dict)
    directory: DirectoryConfig | None = None
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    name_label: Annotated[str, rw("short name")] = ""
    name_description: Annotated[str, rw("description")] = ""
    master: Annotated[HostRef, runtime("the host that is pool master")] = NULL_HOST
    default_SR: Annotated[SrRef, rw("default SR for VDIs")] = NULL_SR
    suspend_image_SR: Annotated[SrRef, rw("the SR for suspend images")] = NULL_SR
    crash_dump_SR: Annotated[SrRef, rw("the SR for crash dumps")] = NULL_SR
    other_config: Annotated[StringMap, rw("additional configuration")] = NO_ENTRIES
    tags: Annotated[tuple[str, ...], rw("user-specified tags for categorization purposes")] = ()
    gui_config: Annotated[StringMap, rw("gui-specific configuration")] = NO_ENTRIES
    health_check_config: Annotated[StringMap, rw("stored only")] = NO_ENTRIES
    ha_allow_overcommit: Annotated[bool, rw("allow operations that break the failover plan")] = (
        False
    )
    wlb_enabled: Annotated[bool, rw("stored only")] = False
    policy_no_vendor_device: Annotated[bool, rw("stored only")] = False
    live_patching_disabled: Annotated[bool, rw("stored only")] = False
    is_psr_pending: Annotated[bool, rw("stored only")] = False
    migration_compression: Annotated[bool, rw("compress migration streams by default")] = False
    ha_enabled: Annotated[bool, runtime("true if HA is enabled on the pool")] = False
    ha_configuration: Annotated[StringMap, runtime("the HA configuration in use")] = NO_ENTRIES
    ha_host_failures_to_tolerate: Annotated[
        int,
        runtime(
            "host failures to tolerate before the pool is declared to be overcommitted",
            range=HOST_FAILURES_RANGE,
        ),
    ] = 0
    ha_plan_exists_for: Annotated[
        int, runtime("future host failures for which there is a plan; at 0 the next one costs VMs")
    ] = 0
    ha_overcommitted: Annotated[
        bool, runtime("true if fewer host failures are tolerable than are to be tolerated")
    ] = False
    ha_paused_until: Annotated[
        datetime,
        runtime(
            "vmpool's own: until then VMs run on where the network fails, and none starts elsewhere; 1970: not paused"
        ),
    ] = EPOCH
    ha_awaited_hosts: Annotated[
        tuple[HostRef, ...],
        runtime("vmpool's own: hosts that became unreachable at once; VM restarts wait for them"),
    ] = ()
    unconfirmed_hosts: Annotated[
        tuple[HostRef, ...],
        runtime(
            "vmpool's own: the pool was restored from a backup, and begins no operation before these hosts have reported"
        ),
    ] = ()
    retention_hold: Annotated[
        str,
        runtime(
            "vmpool's own: why retention is suspended because a clock may be wrong; empty if it is not"
        ),
    ] = ""
    software_update: Annotated[
        StringMap,
        runtime(
            "vmpool's own: the version that all machines get, its packages, and how far that is; empty: none"
        ),
    ] = field(default_factory=dict)
    machines: Annotated[
        dict[str, StringMap],
        runtime(
            "vmpool's own: the machines that pool.eject can remove, as they joined by a token, by the uuids of their hosts:"
            " the name of each, and as needed why the pool cannot be without it"
        ),
    ] = field(default_factory=dict)
    time_zone: Annotated[str, runtime("vmpool's own: the IANA time zone of new schedules")] = (
        UTC_NAME
    )
    totp_required: Annotated[
        bool, runtime("vmpool's own: whether local accounts of people must have a second factor")
    ] = False
    coordinator_bias: Annotated[bool, rw("placement avoids the master's host")] = True

    @property
    def is_updating(self) -> bool:
        """Whether machines are being updated now: not while that waits for somebody who puts a problem right."""
        return bool(self.software_update) and not self.software_update.get("problem")

    @property
    def ha_guards(self) -> bool:
        """Whether hosts must stop protected VMs when they cannot reach the pool, so that these may start elsewhere."""
        return self.ha_enabled and self.ha_paused_until == EPOCH


class TlsCertificate(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """What clients check of a certificate."""

    not_before: Annotated[datetime, constructor("date after which the certificate is valid")]
    not_after: Annotated[datetime, constructor("date before which the certificate is valid")]
    fingerprint_sha256: Annotated[str, constructor("the certificate's SHA256 fingerprint")]
    fingerprint_sha1: Annotated[str, constructor("the certificate's SHA1 fingerprint")]


class Certificate(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """Certificate: the one that the leader's API showed when it was elected; it may have been renewed since."""

    ref: CertificateRef
    config: TlsCertificate
    uuid: Annotated[str, runtime("unique identifier/object reference")]


INERT_POOL_FIELDS: Final = (
    inert("ha_statefiles", tuple[str, ...], ()),
    inert("ha_cluster_stack", str, ""),
    inert("blobs", StringMap, EMPTY_MAP),
    inert("wlb_url", str, ""),
    inert("wlb_username", str, ""),
    inert("wlb_verify_cert", bool, False),
    inert("redo_log_enabled", bool, False),
    inert("redo_log_vdi", VdiRef, NULL),
    inert("vswitch_controller", str, ""),
    # Xen Orchestra restores a VM's TPM, and compresses by zstd, only if this says so. No licence restricts anything here.
    inert("restrictions", StringMap, {"restrict_vtpm": "false", "restrict_zstd_export": "false"}),
    inert("metadata_VDIs", tuple[VdiRef, ...], ()),
    inert("allowed_operations", tuple[str, ...], ()),
    inert("current_operations", StringMap, EMPTY_MAP),
    inert("guest_agent_config", StringMap, EMPTY_MAP),
    inert("igmp_snooping_enabled", bool, False),
    inert("uefi_certificates", str, "", is_constructor=True),
    inert("custom_uefi_certificates", str, "", is_constructor=True),
    inert("tls_verification_enabled", bool, False),
    inert("repositories", tuple[ForeignRef, ...], ()),
    inert("client_certificate_auth_enabled", bool, False),
    inert("client_certificate_auth_name", str, ""),
    inert("repository_proxy_url", str, ""),
    inert("repository_proxy_username", str, ""),
    inert("repository_proxy_password", ForeignRef, NULL),
    inert("local_auth_max_threads", int, 8, is_constructor=True),
    inert("ext_auth_max_threads", int, 1, is_constructor=True),
    inert("telemetry_uuid", ForeignRef, NULL),
    inert("telemetry_frequency", str, "weekly"),
    inert("telemetry_next_collection", datetime, EPOCH),
    inert("last_update_sync", datetime, EPOCH),
    inert("update_sync_frequency", str, "weekly"),
    inert("update_sync_day", int, 0),
    inert("update_sync_enabled", bool, False),
)


def machine_of(address: str) -> str:
    """Return the host part of a master's address, without port and brackets."""
    host, colon, port = address.rpartition(":")
    return (host if colon and port.isdigit() else address).strip("[]")
