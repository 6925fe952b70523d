"""The records of the pool object and its TLS certificate, with the fields of XenAPI's classes."""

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
from pool_master.core.state.clock import ClockStatus
from pool_master.core.state.directory import DirectoryConfig
from pool_master.core.state.ha.forecast import NO_FORECAST, ForecastState
from pool_master.core.state.packages import MachinePackages
from pool_master.core.state.protection.backup import BackupScheduleState
from pool_master.core.state.validation import NO_VALIDATION, ValidationState
from shared.limits.ranges import HOST_FAILURES_RANGE
from shared.protocol.codec import EPOCH
from shared.schedules.time_zones import UTC_NAME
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

# The key of an entry of `PoolRecord.machines` that gives the machine's number of nats-servers: 0
# for a host alone, 1 for a master, and 2 for a master with the arbiter.
NATS_SERVERS_KEY: Final = "nats_servers"
# The value of the key `patch` in `PoolRecord.software_update` during a check for package updates.
PATCH_CHECK: Final = "check"


class PoolRecord(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """pool: the single object that holds pool-wide settings and state.

    Attributes:
        ha_restarts_held_until: no automatic restart begins before this time.
        conditions_settle_at: the recorded failover plan is not updated before this time, because
            more hosts may be about to report the same change of a condition.
        is_pause_ending: the end of the HA pause has been announced.
        forgotten_hosts: the host epoch of each removed host that had been live, by UUID. If such a
            host requests a lease, it must stop its guests.
        alerts_sent: the event sequence up to which each channel has sent alerts.
        alerts_due: the event sequence up to which each channel has begun to send alerts.
        summaries_sent: the day of each channel's last daily summary.
        archived_record: the position up to which all masters have archived the log.
        schedules: the backup schedules, by name.
    """

    ref: PoolRef
    ha_restarts_held_until: datetime = EPOCH
    conditions_settle_at: datetime = EPOCH
    is_pause_ending: bool = False
    # The longest HA timeout that the pool has ever had; 0 if HA was never enabled.
    ha_longest_timeout_s: int = 0
    forgotten_hosts: dict[str, int] = field(default_factory=dict)
    alerts_sent: dict[str, int] = field(default_factory=dict)
    alerts_due: dict[str, int] = field(default_factory=dict)
    summaries_sent: dict[str, str] = field(default_factory=dict)
    archived_record: int = 0
    clock: ClockStatus = ClockStatus()
    forecast: ForecastState = NO_FORECAST
    validation: ValidationState = NO_VALIDATION
    schedules: dict[str, BackupScheduleState] = field(default_factory=dict)
    directory: DirectoryConfig | None = None
    # Like `Subject.totp_enrolment`, for the enrolled users of the password files, by name.
    file_enrolments: dict[str, str] = field(default_factory=dict)
    uuid: Annotated[str, runtime("unique identifier/object reference")]
    name_label: Annotated[str, rw("short name")] = ""
    name_description: Annotated[str, rw("description")] = ""
    master: Annotated[HostRef, runtime("the host that is pool master")] = NULL_HOST
    default_SR: Annotated[SrRef, rw("default SR for VDIs")] = NULL_SR
    suspend_image_SR: Annotated[SrRef, rw("the SR for suspend images")] = NULL_SR
    crash_dump_SR: Annotated[SrRef, rw("the SR for crash dumps")] = NULL_SR
    heartbeat_SR: Annotated[
        SrRef,
        runtime(
            "vmpool extension: the SR of the storage heartbeat, unless the hosts have a shared"
            " storage_directory"
        ),
    ] = NULL_SR
    relocated_directories: Annotated[
        StringMap,
        runtime(
            "vmpool extension: the current path of each directory in the agents' configuration that"
            " SR.relocate has changed or is changing"
        ),
    ] = NO_ENTRIES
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
    migration_compression: Annotated[
        bool, rw("compress migrations that lack the option compress")
    ] = False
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
        int,
        runtime(
            "the number of further host failures that the failover plan covers; at 0, VMs "
            "may stay down after the next failure"
        ),
    ] = 0
    ha_overcommitted: Annotated[
        bool,
        runtime(
            "true if the failover plan covers fewer host failures than configured, or a "
            "protected VM fits on no host"
        ),
    ] = False
    ha_paused_until: Annotated[
        datetime,
        runtime(
            "vmpool extension: the end of the HA pause, during which hosts do not self-fence and "
            "their VMs do not fail over; 1970 if not paused"
        ),
    ] = EPOCH
    ha_awaited_hosts: Annotated[
        tuple[HostRef, ...],
        runtime(
            "vmpool extension: hosts that were lost simultaneously; the restarts of their VMs "
            "wait for them"
        ),
    ] = ()
    unconfirmed_hosts: Annotated[
        tuple[HostRef, ...],
        runtime(
            "vmpool extension: hosts that have not reported since the pool was restored from a "
            "backup; no operation starts until they have"
        ),
    ] = ()
    retention_hold: Annotated[
        str,
        runtime(
            "vmpool extension: why retention is suspended because a clock may be wrong; empty if it is not"
        ),
    ] = ""
    software_update: Annotated[
        StringMap,
        runtime(
            "vmpool extension: the target version, packages and progress of the current update, or "
            "with the key `patch`, the options and progress of pool.patch or pool.check_packages; "
            "empty if there is none"
        ),
    ] = field(default_factory=dict)
    machines: Annotated[
        dict[str, StringMap],
        runtime(
            "vmpool extension: the machines that joined with a token, which pool.eject can remove, "
            "by host UUID; each entry has the name, the number of nats-servers and, if applicable, "
            "the reason why the pool depends on the machine"
        ),
    ] = field(default_factory=dict)
    machine_shutdowns: Annotated[
        dict[str, int],
        runtime(
            "vmpool extension: the machines that have not yet confirmed pool.shutdown_machines, by "
            "UUID, each with the time at which the request expires (Unix time in seconds)"
        ),
    ] = field(default_factory=dict)
    time_zone: Annotated[str, runtime("vmpool extension: the IANA time zone of new schedules")] = (
        UTC_NAME
    )
    http_proxy: Annotated[
        StringMap,
        runtime(
            "vmpool extension: the url, user and exceptions of the proxy for requests that leave "
            "the pool, and the ID of its password; empty if there is none"
        ),
    ] = field(default_factory=dict)
    totp_required: Annotated[
        bool,
        runtime(
            "vmpool extension: whether local accounts must have a second factor, except program "
            "accounts"
        ),
    ] = False
    coordinator_bias: Annotated[bool, rw("avoid the master's host in placement; stored only")] = (
        True
    )
    backup_owner: Annotated[
        str,
        runtime(
            "vmpool extension: the ID under which a restored pool owns VM backups; empty if that is"
            " its UUID"
        ),
    ] = ""
    # Identifies the last restore of the event log. It is 0 if the log was never restored.
    restore_id: int = 0
    # The lowest term after the last restore. The lost records had lower ones.
    restore_term: int = 0
    # The secret key of core/log/authentication.py.
    log_key: str = ""
    # The packages of each machine that has reported them, by its UUID.
    packages: dict[str, MachinePackages] = field(default_factory=dict)

    @property
    def migration_defaults(self) -> StringMap:
        """The options of a migration that apply unless its caller sets them."""
        return {"compress": "true"} if self.migration_compression else {}

    @property
    def is_updating(self) -> bool:
        """Whether an update or a patch run is in progress, and not stalled on a problem."""
        is_running = bool(self.software_update) and not self.software_update.get("error")
        return is_running and not self.is_checking_packages

    @property
    def is_checking_packages(self) -> bool:
        """Whether the machines are looking for package updates, which excludes no other work."""
        return self.software_update.get("patch") == PATCH_CHECK

    @property
    def is_ha_active(self) -> bool:
        """Whether HA is enabled and not paused, so that hosts self-fence and VMs fail over."""
        return self.ha_enabled and self.ha_paused_until == EPOCH


class TlsCertificate(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The validity period and fingerprints of a TLS certificate."""

    not_before: Annotated[datetime, constructor("date after which the certificate is valid")]
    not_after: Annotated[datetime, constructor("date before which the certificate is valid")]
    fingerprint_sha256: Annotated[str, constructor("the certificate's SHA256 fingerprint")]
    fingerprint_sha1: Annotated[str, constructor("the certificate's SHA1 fingerprint")]


class Certificate(Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """Certificate: the TLS certificate of the leader's API, as last recorded in the log."""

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
    # Xen Orchestra restores a VM's TPM and uses zstd compression only with these values. vmpool has
    # no license restrictions.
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


def host_part_of(address: str) -> str:
    """Return the host name or IP address in a master's address, without port and brackets."""
    host, colon, port = address.rpartition(":")
    return (host if colon and port.isdigit() else address).strip("[]")
