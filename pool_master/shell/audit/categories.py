"""The categories and outcomes of events, by which auditors filter the audit log.

This module has the defaults for each event type. actions.py refines the category of events whose
meaning depends on their fields: a storage operation may be an export or a resize, for example.
"""

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Final

from pool_master.shell.log.event_descriptions import BOOKKEEPING_EVENTS


class Category(StrEnum):
    """The category of an event in the audit log."""

    AUTHENTICATION = "authentication"
    AUTHORIZATION = "authorization"
    DATA_ACCESS = "data-access"
    CHANGE = "change"
    SYSTEM = "system"


class Outcome(StrEnum):
    """The outcome of an attempt. After REQUESTED, a later event records its success or failure."""

    SUCCESS = "success"
    FAILURE = "failure"
    DENIED = "denied"
    REQUESTED = "requested"


class Part(StrEnum):
    """The function of an event in its action, which is one thing that an actor did."""

    START = "start"
    STEP = "step"
    RESULT = "result"


# All event types that are not listed here, and are not bookkeeping, are changes.
_TYPES_BY_CATEGORY: Final = {
    Category.AUTHENTICATION: """
        LoginSucceeded LoginFailed LoggedOut SubjectPasswordSet SubjectTotpEnrolled SubjectTotpReset
        SubjectRecoveryCodeUsed SubjectServiceAccountSet TotpPolicySet DirectoryConfigured DirectoryRemoved
        LoginCodeRequested PasswordFileTotpEnrolled PasswordFileTotpReset PasswordFileRecoveryCodeUsed
    """,
    Category.AUTHORIZATION: """
        AccessDenied SubjectCreated SubjectDestroyed SubjectRolesSet SubjectScopeSet
    """,
    Category.DATA_ACCESS: """
        DataRead SecretRead HostLogsRead AuditLogRead ConsoleOpened ConsoleLogRead
        VmSiteReplicationConfigured
    """,
    Category.SYSTEM: """
        PoolCreated PoolRestored CertificateRenewed ClockStepped RecordsArchived MasterElected
        HostPropertiesChanged HostBecameLive HostConfirmedAfterRestore HostDeclaredDead
        HostUnresponsive HostResponsive HostBecameUnreachable HostDeathConfirmed
        RestartStormProtectionChanged HostAdmitted HostWatchdogChanged HostBootAccepted
        HostFencingRequested HostPciDevicesChanged LogKeyCreated HostFoundAfterRestore
        FenceDeviceVerified FenceDeviceFailed FailbackEnded HaRestartsSuspended FailoverPlanned
        VmStoppedForStorageLoss VmStopForStorageLossFailed
        EvacuationCopyStarted EvacuationForced HostConditionBegan HostConditionEnded
        StaleDomainFound StaleDomainRemoved StaleDomainRemovalFailed CrashdumpCreated CrashdumpFailed
        VmRebooted VmGuestInfoReported VmWatchdogExpired VmGuestAgentUnresponsive VmGuestAgentResponsive VmBecameReady
        VmFellAsleep VmWokeUp VmUnresponsive VmResponsive
        VmRestartScheduled VmRestartMemoryReserved VmRestartAttempted VmRestartWaitLimited VmRestartPostponed
        VmRestartEnded VmRestartAbandoned AlertRaised TaskUpdated StorageOperationAdvanced
        BackupTargetScanned BackupStoreIdentified VmBackupsReported VmBackupsScrubbed VmBackupNeedsChanged
        PoolBackupStored
        SrMeasured SrOvercommitChanged VdiMeasured VdiChainMeasured VdiRebased PbdScanScheduled
        DiskRecordsOutdated GuestImagesReported GuestImagesSettled VdiImageLost SrCompared
        VdiChainChecked
        VdisDoubted VdisVerified SrGenerationsAdvanced SrRollbackDetected SrRollbackEnded
        SrKeyIssued SrRegistrationEnded SrKeyRevoked SrHostFenced SrHostLeft
        FailoverForecastCompleted FailoverForecastFailed HostLoadChanged AlertsResolved
        FenceDeviceRemoved ValidationAttempted ValidationCleanupScheduled
    """,
}
_TYPES_BY_OUTCOME: Final = {
    Outcome.DENIED: "AccessDenied",
    Outcome.FAILURE: """
        LoginFailed TaskFailed HostDeclaredDead HostBecameUnreachable HostUnresponsive FenceDeviceFailed
        StaleDomainRemovalFailed CrashdumpFailed VmWatchdogExpired VmGuestAgentUnresponsive VmRestartAbandoned
        FailoverForecastFailed VmStopForStorageLossFailed HostConditionBegan
    """,
    Outcome.REQUESTED: """
        OperationAccepted DeviceOperationAccepted StorageOperationAccepted BackupJobAccepted
        EvacuationAccepted EjectionAccepted SnapshotRunAccepted CancelRequested ActionRequested
        TaskCreated ValidationAccepted LoginCodeRequested MoveAccepted
    """,
}
# The API methods that give their caller a copy of a guest's data.
COPYING_METHODS: Final = frozenset(
    {"VM.clone", "VM.clone_live", "VM.clone_replica", "VM.copy", "VDI.clone", "VDI.copy"}
)
# A denied request for one of these methods and routes has the category AUTHORIZATION. A search for
# DATA_ACCESS finds it too, so that one search shows who read data and who tried to.
_DISCLOSING_METHODS: Final = """
    http/get_export http/get_export_raw_vdi http/backup_files http/connect_console
    http/get_pool_xml_db_sync http/get_host_logs_download http/get_system-status http/get_audit_log
    VDI.get_nbd_info VTPM.get_contents VM.get_console_log VM.migrate_send
    VM_backup.run VM_backup.restore VM_backup.verify VM_backup.read_files
    pool.get_backup_secrets pool.get_site_account pool.create_join_token host.migrate_receive
    pool.get_proxy_credentials host.get_service_log
    session.begin_totp_enrolment session.create_historical event.get_log event.get_reasons event.get_proof
    event.search_log event.get_log_status
"""
DATA_ACCESS_METHODS: Final = COPYING_METHODS.union(_DISCLOSING_METHODS.split())
CATEGORIES: Final = dict.fromkeys(BOOKKEEPING_EVENTS, Category.SYSTEM) | {
    name: category for category, names in _TYPES_BY_CATEGORY.items() for name in names.split()
}
OUTCOMES: Final = {
    name: outcome for outcome, names in _TYPES_BY_OUTCOME.items() for name in names.split()
}


def category_of(event_type: str) -> Category:
    """Return the default category of an event type."""
    return CATEGORIES.get(event_type, Category.CHANGE)


def outcome_of(event_type: str) -> Outcome:
    """Return the outcome of an event type."""
    return OUTCOMES.get(event_type, Outcome.SUCCESS)


def search_categories(category: str, event_type: str, method: str) -> tuple[str, ...]:
    """Return the categories under which a filter finds an event. `method` is its cause."""
    is_attempt = (
        event_type == "AccessDenied" and method.removeprefix("Async.") in DATA_ACCESS_METHODS
    )
    return (category, Category.DATA_ACCESS) if is_attempt else (category,)


def is_selected(
    entry: Mapping[str, str], categories: Sequence[str], outcomes: Sequence[str]
) -> bool:
    """Return whether an audit log entry matches both filters. An empty filter matches any entry."""
    own = search_categories(entry["category"], entry["type"], entry["cause"])
    is_in_category = not categories or any(each in categories for each in own)
    return is_in_category and (not outcomes or entry["outcome"] in outcomes)
