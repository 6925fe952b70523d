"""Recognizes the pool's routine work, which the audit log collapses unless it has failed."""

from typing import Final

from pool_master.core.log import events as ev

SEED_READING: Final = "reading of a seed disk"
# The controllers and periodic jobs whose actions recur without a change that users care about.
_LEADER_CAUSES: Final = (
    SEED_READING,
    *("replica", "disk chain merges", "working snapshots", "scheduled snapshots", "storage"),
    *("memory ballooning", "resolution of alerts", "old replicas of other pools' VMs"),
)
# Parts of the methods that job workers call for scheduled backups, site replication and the daily
# check for package updates.
_WORKER_METHODS: Final = (
    "backup",
    "replica",
    "_packages",
    "working_snapshot",
    "session.",
    "task.",
    "VDI.",
    "http/",
)
# Actions of these types are too small to be counted.
MINOR_TYPES: Final = frozenset(
    {
        *("AuditLogRead", "TaskSucceeded", "TaskUpdated", "StorageOperationAdvanced"),
        *("VmGuestInfoReported", "HostPropertiesChanged", "HostLoadChanged", "VmBackupsReported"),
        *("BackupTargetScanned", "SrMeasured", "SrGenerationsAdvanced", "VdiMeasured"),
        *("VdiChainMeasured", "VdiRebased", "AlertsResolved", "RecordsArchived"),
        "VmBackupNeedsChanged",
    }
)


def is_routine(start: ev.RecordedEvent) -> bool:
    """Return whether the action that begins with this event is routine work."""
    if type(start.event).__name__ in MINOR_TYPES:
        return True
    if start.actor.label.startswith("machine:"):
        return any(part in start.cause for part in _WORKER_METHODS)
    is_periodic = start.actor.kind is ev.ActorKind.MASTER and start.cause in _LEADER_CAUSES
    return is_periodic or is_replication(start)


def is_replication(start: ev.RecordedEvent) -> bool:
    """Return whether the leader begins a step of a replication to another host with this event."""
    return start.actor.kind is ev.ActorKind.MASTER and start.cause.startswith("replica")
