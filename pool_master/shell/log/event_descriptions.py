"""Describes events for the audit log, with one sentence per event.

Every event type has a sentence template. An unknown event, for example from a newer server, is
shown with its type and fields. References are shown through a `NameResolver` (see entries.py).
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from msgspec import convert

from pool_master.core.schema.restart_causes import RestartCause, describe_restart
from pool_master.core.schema.units import describe_offset, format_size
from pool_master.shell.log.schedule_descriptions import describe_schedule
from shared.protocol.codec import datetime_from_us
from shared.schedules.time_zones import format_clock
from shared.xenapi.advice import describe_error
from shared.xenapi.validation import Report
from shared.xenapi.vm_keys import DELETION_PROTECTION
from shared.xenapi.wording import describe_method, describe_setting, readable

NameResolver = Callable[[str], str]
# Event types that are shown only on request.
BOOKKEEPING_EVENTS: Final = frozenset(
    {
        "HostReportsRecorded",
        "VmDowntimeChanged",
        "VmGuestAlertsChanged",
        "HostFreeMemoryReported",
        "FencingExemptionsChanged",
        "VolumesActivated",
        "VolumesDeactivated",
        "SrMetadataLocked",
        "SrMetadataUnlocked",
        "RbdClientsRecorded",
        "RbdClientsRetired",
        "HostAgentStarted",
        "ClockStatusChanged",
        "AlertNotificationStarted",
        "AlertNotificationSent",
        "VmLoadReported",
        "VmReplicationAdvanced",
        "VmSiteReplicationAdvanced",
        "SnapshotRunVmAdvanced",
        "SnapshotRunVmFinished",
        "PowerScheduleAdvanced",
        "OperationAdvanced",
        "OperationProgressed",
        "MigrationProgressed",
        "ObjectTouched",
        "TaskCreated",
        "TaskDestroyed",
    }
)
# Their sentences are built by `_describe_setting`.
_SETTING_EVENTS: Final = frozenset({"FieldSet", "MapKeySet", "MapKeyRemoved"})
_ACCESS_EVENTS: Final = frozenset(
    {"DataRead", "SecretRead", "HostLogsRead", "ActionRequested", "AccessDenied"}
)
_DENIAL_REASONS: Final = {
    "RBAC_PERMISSION_DENIED": "the role does not allow it",
    "OPERATION_BLOCKED": "the operation is blocked",
    "HANDLE_INVALID": "outside the user's scope",
    "UUID_INVALID": "outside the user's scope",
}
_PROSE_FIELDS: Final = frozenset(
    {"body", "detail", "error", "evidence", "method", "reason", "what"}
)
# A sentence lists at most this many changed keys of a map.
KEYS_LISTED_MAX: Final = 5
NULL: Final = "OpaqueRef:NULL"
VALUE_CHARACTERS_MAX: Final = 80
ERROR_CHARACTERS_MAX: Final = 200
# Created once, because json.dumps would create an encoder for each value.
_as_json: Final = json.JSONEncoder(ensure_ascii=False).encode

_SENTENCES: Final[dict[str, str]] = {
    "PoolCreated": "the pool {name_label} was created",
    "PoolRestored": "{evidence}; awaiting reports from: {hosts}",
    "LogKeyCreated": "the pool created the key with which it recognizes older state",
    "CertificateRenewed": "the API certificate was renewed",
    "ClockStepped": "the leader's clock jumped, and is now {offset}",
    "ClockStatusChanged": "the status of the leader's clock changed",
    "RecordsArchived": "the event log was archived up to record {record}",
    "MasterElected": "{master} was elected as the leader, at {address} (term {term})",
    "HostJoined": "{host} joined the pool",
    "HostForgotten": "{host} was removed from the pool",
    "HostPropertiesChanged": "{host} reported its hardware: {cpu_count} CPUs, {memory_total:size} of memory, {hypervisor}",
    "HostAgentStarted": "the agent on {host} started (epoch {epoch})",
    "HostBecameLive": "{host} is live",
    "HostFoundAfterRestore": "{host} returned to the restored pool, which had lost its record",
    "HostConfirmedAfterRestore": "{host} reported its guests after the pool was restored",
    "AlertNotificationStarted": "{channel} began sending the alerts up to event {sequence}",
    "AlertNotificationSent": "{channel} sent the alerts up to event {sequence}",
    "HostDeclaredDead": "{host} is {state}: {evidence}",
    "HostUnresponsive": "{host} is unresponsive: new work goes to other hosts",
    "HostLoadChanged": "the guests of {host} use {percent} % of its CPUs (busy: {is_busy})",
    "HostConditionBegan": "{host} has a condition: {dependency} {subject} ({failure}) {detail}",
    "HostConditionEnded": "a condition of {host} has ended: {dependency} {subject}",
    "HostResponsive": "{host} is responsive again",
    "HostBecameUnreachable": "{host} is unreachable: {evidence}",
    "HostFencingRequested": "{host} is being fenced: it gets no lease",
    "HostDeathConfirmed": "{host} is confirmed to be off: {evidence}",
    "RestartStormProtectionChanged": "restarts are on hold because too many hosts failed together; waiting for: {hosts}",
    "HostAdmitted": "{host} was admitted and can get leases (provisional: {is_provisional})",
    "HostWatchdogChanged": "the watchdog status of {host} changed (active: {has_watchdog})",
    "FenceDeviceRemoved": "the fence device of {host} is no longer configured",
    "FenceDeviceVerified": "the fence device of {host} was verified",
    "FenceDeviceFailed": "the fence device of {host} failed its checks, and is no longer trusted",
    "FencingExemptionsChanged": "guests exempt from self-fencing on {host}: added {added}; removed {removed}",
    "EvacuationCopyStarted": "an evacuation moves {ref} with its data to {destination} ({task})",
    "EvacuationForced": "{host} is shutting down, with the VMs that cannot leave it ({task})",
    "FailbackEnded": "failback to {host} ended for {vms}",
    "HostEnabled": "{host} was enabled, and accepts new VMs",
    "HostDisabled": "{host} was disabled, and accepts no new VMs",
    "HostFreeMemoryReported": "{host} has {memory_free:size} of free memory",
    "HostReportsRecorded": "the reports of {host} up to number {sequence} were processed",
    "StaleDomainFound": "{host} has a stale domain of {vm_uuid}, which must be removed",
    "StaleDomainRemoved": "{host} removed the stale domain of {vm_uuid}",
    "StaleDomainRemovalFailed": "{host} failed to remove the stale domain of {vm_uuid}: {error_info}",
    "VmCreated": "{kind} {vm} was created",
    "VmDestroyed": "{vm} was deleted",
    "VmStarted": "{vm} is {power_state} on {host}",
    "VmHalted": "{vm} is Halted: {reason}",
    "VmPaused": "{vm} is Paused",
    "VmUnpaused": "{vm} is Running again",
    "VmRebooted": "the guest in {vm} rebooted itself",
    "VmSuspended": "{vm} was suspended to disk",
    "VmMemoryImageSet": "{vm} is suspended with the memory of a checkpoint",
    "VmResumed": "{vm} was resumed on {host}",
    "VmReplicationConfigured": "{vm} is {replicated}",
    "VmReplicationAdvanced": "the replication of {vm} to another host advanced",
    "VmSiteReplicationConfigured": "{vm} is {replicated}",
    "VmSiteReplicationAdvanced": "the replication of {vm} to another pool advanced",
    "CrashdumpFailed": "{vm} crashed, and the crash dump failed: {error_info}",
    "VmLoadReported": "the VCPU utilization of {vm} is {vcpus}",
    "VmGuestInfoReported": "the guest in {vm} reported its state",
    "VmWatchdogExpired": "the guest in {vm} hung, and its watchdog reset it",
    "VmGuestAgentUnresponsive": "the guest agent in {vm} has not responded for several minutes",
    "VmUnresponsive": "the QEMU process of {vm} stopped responding",
    "VmResponsive": "the QEMU process of {vm} responded again",
    "VmFellAsleep": "the guest in {vm} fell asleep",
    "VmWokeUp": "the guest in {vm} woke up",
    "VmGuestAgentResponsive": "the guest agent in {vm} responds again",
    "VmBecameReady": "{vm} accepts connections, so VMs that depend on it can start",
    "VmPendingLimitsSet": "the pending rate limits of {vm} were updated",
    "VmPendingSizeSet": "the pending changes of {vm} were updated",
    "VmResourcesChanged": "{vm} now has {vcpus} VCPUs and {memory_actual:size} of memory",
    "VmMigrated": "{vm} now runs on {host}",
    "ConsoleLogRead": "the console log of {vm} was read",
    "ConsoleOpened": "the {console} of {vm} was opened",
    "VmPowerStateReset": "{vm} was reset to Halted: {evidence}",
    "HaEnabled": "high availability was enabled: protected VMs restart automatically",
    "HaDisabled": "high availability was disabled: VMs do not restart automatically",
    "HostBootAccepted": "{host} booted",
    "HaTimeoutSet": "the HA timeout was set to {timeout_s} s",
    "HaPaused": "high availability {pause}",
    "MachinePackagesChanged": "the package status of {name} has changed",
    "HaRestartsSuspended": "automatic restarts are temporarily suspended",
    "FailoverPlanned": "the failover plan covers {failures}{shortage}",
    "FailoverForecastRequested": "a failover forecast was requested",
    "FailoverForecastCompleted": "the failover forecast found {at_risk} at risk",
    "FailoverForecastFailed": "the failover forecast failed: {error}",
    "VmStoppedForStorageLoss": "{host} has no path to the storage of {vm}, and has killed its guest",
    "VmStopForStorageLossFailed": "{host} has not stopped {vm} for a restart after its storage loss",
    "VmDowntimeChanged": "the downtime of the protected VM {vm} was updated",
    "VmGuestAlertsChanged": "the active alerts about the guest of {vm} were updated",
    "VmRestartScheduled": "a restart of {vm} was scheduled: {cause}",
    "VmRestartMemoryReserved": "the memory reservation for the restart of {vm} changed",
    "VmRestartAttempted": "{vm} is being restarted on {host}",
    "VmRestartWaitLimited": "the restart of {vm} got a deadline after a long wait for other VMs",
    "VmRestartPostponed": "the restart of {vm} on {host} is waiting for a disk lock: {image}",
    "VmRestartEnded": "{vm} no longer needs a restart: {reason}",
    "VmRestartAbandoned": "the restart of {vm} failed, and will not be retried: {error_info}",
    "ObjectTouched": "a client injected an event on {ref}",
    "TaskCreated": "{name_label} was requested",
    "TaskUpdated": "{task} was updated",
    "TaskDestroyed": "{task} was removed",
    "OperationAccepted": "{what} of {vm} was requested{place}",
    "OperationAdvanced": "{task} advanced to step {step} on {host}",
    "OperationProgressed": "{task} is at {progress:share}",
    "MigrationProgressed": "{task} is at {progress:share}",
    "CancelRequested": "cancellation of {task} was requested",
    "TaskSucceeded": "{task} succeeded",
    "TaskFailed": "{task} failed: {error_info}",
    "EvacuationAccepted": "{host} is being evacuated, {batch_size} VMs at a time ({task})",
    "DeviceOperationAccepted": "{operation} of {device} was requested{place}",
    "VifMoved": "{vif} was moved to {network}",
    "VifPlugged": "{vif} was connected",
    "VifUnplugged": "{vif} was disconnected",
    "NetworkCreated": "the network {network} was created",
    "NetworkDestroyed": "the network {network} was deleted",
    "PifIntroduced": "{host} has the network {network} on {device}",
    "PifUplinkForgotten": "the removal of the uplink of {pif} was accepted",
    "PifUnplugged": "the bridge of the PIF {pif} was removed",
    "PifForgotten": "the PIF {pif} was removed",
    "NetworkDeletionRequested": "the network {network} is being deleted on all hosts",
    "NetworkUplinkSet": "the uplink of the network {network} was changed",
    "NetworkMadePrivate": "the network {network} was extended to all hosts",
    "HostTunnelKeyRecorded": "{host} joined the private networks with a new key",
    "SecurityGroupCreated": "the security group {group} was created",
    "SecurityGroupDestroyed": "the security group {group} was deleted",
    "BondCreated": "the bond {pif} was created from {members}",
    "VlanCreated": "VLAN {tag} was created on {tagged_PIF} as {untagged_PIF}",
    "AlertRaised": "alert: {body}",
    "AlertsResolved": "alerts were resolved",
    "AlertsDismissed": "alerts were dismissed",
    "VmGroupCreated": "the VM group {group} was created",
    "VmGroupDestroyed": "the VM group {group} was deleted",
    "VmssCreated": "the snapshot schedule {vmss} was created",
    "VmssRescheduled": "the snapshot schedule {vmss} was rescheduled",
    "VmssDestroyed": "the snapshot schedule {vmss} was deleted",
    "MoveAccepted": "a transfer of disks to {host} was requested",
    "MoveAdvanced": "{task} began its step {step}",
    "SnapshotRunAccepted": "a run of the snapshot schedule {vmss} was requested",
    "SnapshotRunVmAdvanced": "{task} advanced",
    "SnapshotRunVmFinished": "{task} finished processing {vm}",
    "ScheduledSnapshotTaken": "{snapshot} was taken by the snapshot schedule {vmss}",
    "PowerScheduleAdvanced": "the state of the scheduled starts and stops of {vm} changed",
    "BackupScheduleSet": "the backup schedule{name} was {schedule}",
    "VmBackupNeedsChanged": "the state of the backups that {vm} needs changed",
    "BackupTargetMoved": "the store of a backup schedule has moved to {target}",
    "BackupTargetScanned": "the leader's machine scanned a backup store",
    "PoolBackupStored": "the pool's state was backed up for the recovery key {key_id}",
    "BackupStoreIdentified": "the target of a backup schedule was identified as the store {store}",
    "BackupJobAccepted": "{what} was requested",
    "EjectionAccepted": "the machine {name} is being removed from the pool",
    "ValidationAccepted": "a validation of the pool was requested",
    "ValidationAttempted": "the leader's machine began {task}",
    "ValidationCompleted": "the validation ended: {counts}",
    "ValidationCleanupScheduled": "the temporary objects of a validation {fate}",
    "VmBackupsScrubbed": "the backups of a VM were scrubbed",
    "VmBackupsReported": "the backups of {name_label} are now: {backups}",
    "SubjectCreated": "the {kind} {name} was created",
    "SubjectDestroyed": "{subject} was deleted, and can no longer log in",
    "SubjectRolesSet": "the roles of {subject} are now: {roles}",
    "SubjectScopeSet": "the roles of {subject} now apply to {scope}",
    "SubjectPasswordSet": "the password of {subject} was set",
    "SubjectTotpEnrolled": "{subject} enrolled a second factor",
    "SubjectTotpReset": "the second factor of {subject} was removed",
    "SubjectRecoveryCodeUsed": "{subject} used a recovery code; {remaining} remain",
    "PasswordFileTotpEnrolled": "{user} enrolled a second factor",
    "PasswordFileTotpReset": "the second factor of {user} was removed",
    "PasswordFileRecoveryCodeUsed": "{user} used a recovery code; {remaining} remain",
    "SubjectServiceAccountSet": "{subject} is now the account of a {owner}",
    "TotpPolicySet": "a second factor is now {policy}",
    "DirectoryConfigured": "the pool's LDAP directory was set to {urls}",
    "DirectoryRemoved": "the pool's LDAP directory was removed",
    "LoginSucceeded": "logged in{times}",
    "LoginFailed": "failed to log in{times}",
    "LoginCodeRequested": "gave the correct password, and was asked for a one-time code{times}",
    "LoggedOut": "logged out{times}",
    "DataRead": "read data{of} with {method}",
    "SecretRead": "read a secret{of} with {method}",
    "HostLogsRead": "downloaded the logs{of}",
    "AuditLogRead": "read the audit log with {method}{times}",
    "ActionRequested": "requested {method}{on}",
    "AccessDenied": "was denied {method}{on}{why}{times}",
    "VtpmCreated": "a TPM was added to {vm}, effective from its next start",
    "HostPciDevicesChanged": "{host} reported changes of its PCI devices",
    "PciPassthroughSet": "the PCI device {address} of {host} is {status} for guests",
    "PciGroupCreated": "the PCI group {group} was created",
    "PciGroupDestroyed": "the PCI group {group} was deleted",
    "VusbCreated": "the USB device of {usb_group} was added to {vm}, effective from its next start",
    "VusbDestroyed": "the USB device {vusb} was removed from its VM",
    "VusbUnplugged": "the USB device {vusb} was unplugged from its guest",
    "VtpmInitialized": "the TPM {vtpm} has received its first state",
    "VtpmRollbackAccepted": "older TPM state was accepted",
    "VtpmMoved": "the state of the TPM {vtpm} was moved with the disks of its VM",
    "VtpmCopyAbandoned": "{host} removes an unused copy of the TPM state of {vm}",
    "VtpmStateStranded": "a failed migration left the state of the TPM {vtpm} on {host}",
    "VtpmStateRecovered": "the state of the TPM {vtpm} is with the disks of its VM again",
    "VtpmsSwapped": "{vm} and its replica {other} swapped their TPM states",
    "VtpmStateRetained": "{host} keeps the TPM state {vm_uuid} for a replica or a failover",
    "VtpmStateReleased": "the replica or failover no longer holds the TPM state {vm_uuid} on {host}",
    "VtpmDestroyed": "the TPM {vtpm} was deleted; {host} removes its state",
    "VmGroupsSet": "the VM groups of {vm} are now: {groups}",
    "VifCreated": "{vif} was added to {vm}",
    "VifDestroyed": "{vif} was removed from its VM",
    "SrCreated": "the SR {name_label} of type {type} was created",
    "SrForgotten": "the SR {sr} was removed from the pool",
    "SrOvercommitChanged": "the disks of {sr} may grow to {growth:size}",
    "VdiChainMeasured": "the chain of {vdi} has {depth} images",
    "SrMeasured": "{sr} has {physical_size:size}, of which {physical_utilisation:size} are used",
    "SrKeyIssued": "{host} may write to the SR {sr_uuid}",
    "SrRegistrationEnded": "{host} no longer registers a reservation key of the SR {sr_uuid}",
    "SrKeyRevoked": "{host} must be fenced from the SR {sr_uuid}: {reason}",
    "SrHostFenced": "{host} was fenced from the SR {sr_uuid}: {evidence}",
    "SrHostLeft": "{host} gave up a reservation key of the SR {sr_uuid}",
    "VolumesActivated": "{host} may activate volumes of the SR {sr_uuid}: {volumes}",
    "VolumesDeactivated": "{host} no longer uses volumes of the SR {sr_uuid}: {volumes}",
    "SrMetadataLocked": "{host} began to change the metadata of the SR {sr_uuid}",
    "SrMetadataUnlocked": "{host} no longer changes the metadata of the SR {sr_uuid}",
    "RbdClientsRecorded": "{host} may write to images of the SR {sr_uuid}: {clients}",
    "VolumeRevoked": "{host} must be fenced from the image {volume}: {reason}",
    "VolumeFenced": "{host} was fenced from the image {volume}: {evidence}",
    "RbdClientsRetired": "blocklisted RBD clients of {host} have ended: {clients}",
    "PbdCreated": "{host} was configured to use the SR {sr}",
    "PbdDestroyed": "the connection to {pbd} was removed",
    "PbdAttached": "{pbd} was connected",
    "PbdDetached": "{pbd} was disconnected",
    "PbdPlugScheduled": "{pbd} will be connected automatically",
    "PbdScanScheduled": "{pbd} will be scanned again for abandoned images",
    "PbdPathsChanged": "the paths of {pbd} changed",
    "DiskRecordsOutdated": "all disks must be verified, because the event log was rewound",
    "GuestImagesReported": "{host} has reported the images that its guests have open",
    "GuestImagesSettled": "the images of the guest {vm_uuid} no longer await verification",
    "VdiImageLost": "the disk {vdi} no longer has the image that the restored log records",
    "SrCompared": "the SR {sr} was compared with the restored log",
    "SrGenerationsAdvanced": "SRs have a new generation",
    "SrRollbackDetected": "the SR {sr} was replaced by an older copy",
    "SrRollbackEnded": "the SR {sr} has its current generation again",
    "SrRollbackAccepted": "the older copy of the SR {sr} was accepted",
    "SrWaitEnded": "the disks in other SRs no longer wait for the scan of the SR {sr}",
    "VdiChainChecked": "the base images of {vdi} were checked after the restore",
    "VdisDoubted": "a person must choose the images of some disks",
    "VdisVerified": "disks were verified after the restore",
    "VdiCreated": "the disk {vdi} was created",
    "VdiRebased": "the disk {vdi} is now based on {parent}",
    "VmRestoredInPlace": "{vm} was restored to its backup {restore_point}, and its old state is {snapshot}",
    "VmReverted": "{vm} was reverted to {snapshot}",
    "VdiReplaced": "the disk {vdi} was replaced by {by}",
    "VdiMoved": "the disk {vdi} was moved, and is now {to}",
    "VdisSwapped": "the disks {vdi} and {other} swapped their contents",
    "VdiMeasured": "the size of the disk {vdi} is {virtual_size:size}",
    "VdiDestroyed": "the disk {vdi} was deleted",
    "VdiForgotten": "the disk {vdi} was removed from the pool, but its data was not deleted",
    "CrashdumpCreated": "the memory of {vm} was dumped to the disk {vdi} after a crash",
    "VbdCreated": "{vbd} was added to {vm}",
    "VmDiskLossEnded": "{vm} continues without the data of its lost disks {userdevices}",
    "VbdDestroyed": "{vbd} was removed from its VM",
    "VbdPlugged": "{vbd} was connected as {device}",
    "VbdUnplugged": "{vbd} was disconnected",
    "VbdInserted": "the medium {vdi} was inserted into the drive {vbd}",
    "VbdEjected": "the medium was ejected from the drive {vbd}",
    "StorageOperationAccepted": "{what} was requested, on {host}",
    "StorageOperationAdvanced": "{task} advanced to step {step}",
}
# Texts for fields that the log omits when they have their default value.
_DEFAULTS: Final[dict[str, dict[str, str]]] = {
    "VmStarted": {"power_state": "Running"},
    "VmRestartAbandoned": {"error_info": ""},
    "AccessDenied": {"method": "a request"},
    "SrKeyRevoked": {"reason": "no reason was recorded"},
    "SrHostFenced": {"evidence": "no evidence was recorded"},
    "VolumeRevoked": {"reason": "no reason was recorded"},
    "VolumeFenced": {"evidence": "no evidence was recorded"},
    "HostConditionBegan": {"subject": "", "detail": ""},
    "HostConditionEnded": {"subject": ""},
    "HostLoadChanged": {"is_busy": "false"},
    "VmGroupsSet": {"groups": "none"},
    "VmBackupsReported": {"name_label": "a VM", "backups": "none"},
    "RestartStormProtectionChanged": {"hosts": "none"},
    "FencingExemptionsChanged": {"added": "none", "removed": "none"},
    "PoolRestored": {"hosts": "none", "evidence": "the pool was restored from a backup"},
    "SubjectRolesSet": {"roles": "none"},
    "SubjectScopeSet": {"scope": "the whole pool"},
}
_SIMPLE_WORDS: Final[dict[str, Callable[[dict[str, Any]], dict[str, str]]]] = {
    "SubjectServiceAccountSet": lambda x: {
        "owner": "program" if x.get("is_service_account") else "person"
    },
    "ValidationCompleted": lambda x: {"counts": convert(x["report"], Report).describe_counts()},
    "ValidationCleanupScheduled": lambda x: {
        "fate": "will be removed later" if "due" in x else "were removed"
    },
    "PciPassthroughSet": lambda x: {
        "status": "released" if x.get("is_enabled") else "no longer released"
    },
    "VmHalted": lambda x: {"reason": x["reason"].replace("_", " ")} if "reason" in x else {},
    "TotpPolicySet": lambda x: {"policy": "required" if x.get("is_required") else "optional"},
    "DirectoryConfigured": lambda x: {"urls": ", ".join(x["config"]["urls"])},
}
# The names shown for VM operations, where they differ from XenAPI's.
_OPERATIONS: Final = {
    "start_on": "start",
    "clean_shutdown": "shutdown",
    "hard_shutdown": "power-off",
    "clean_reboot": "reboot",
    "hard_reboot": "reset",
    "resume_on": "resume",
    "pool_migrate": "migration",
}
# The descriptions shown for storage and backup API methods.
_METHOD_DESCRIPTIONS: Final = {
    "SR.create": "creation of an SR",
    "SR.reattach": "attachment of an existing SR",
    "SR.scan": "a rescan of an SR",
    "PBD.plug": "attachment of an SR",
    "PBD.unplug": "detachment of an SR",
    "VDI.create": "a new disk",
    "VDI.create_for_job": "a new disk",
    "VDI.clone": "a clone of a disk",
    "VDI.copy": "a copy of a disk",
    "VDI.snapshot": "a snapshot of a disk",
    "VDI.resize": "resizing of a disk",
    "VDI.pool_migrate": "migration of a disk",
    "VDI.destroy": "deletion of a disk",
    "VM_backup.restore": "a restore from a backup",
    "VM_backup.restore_in_place": "a restore in place",
    "VM.complete_restore": "a restore in place",
    "VM_backup.run": "a backup",
    "VM_backup.pin": "pinning of a backup",
    "VM_backup.unpin": "unpinning of a backup",
    "VM_backup.delete": "deletion of backups",
    "VM_backup.check_target": "a check of a backup target",
    "VM_backup.scan": "a scan of a backup store",
    "VM_backup.back_up_pool": "a backup of the pool's state",
    "VM_backup.take_over": "a takeover of a backup store",
    "VM_backup.scrub": "a scrub of backups",
    "VM_backup.verify": "a boot test of a backup",
    "VM.snapshot": "a snapshot",
    "VM.create_working_snapshot": "a snapshot",
    "VM.checkpoint": "a checkpoint",
    "VM.clone": "a clone",
    "VM.clone_live": "a clone",
    "VM.clone_replica": "a clone",
    "VM.copy": "a full copy",
    "VM.revert": "a revert to a snapshot",
    "VM.fail_over_site": "a failover from another pool",
    "VM.provision": "provisioning of a new VM's disks",
}
# The descriptions of host reports as causes. Controllers and API methods are shown by name.
_CAUSE_DESCRIPTIONS: Final = {
    "CommandSucceeded": "the host completed a command",
    "CommandFailed": "a command failed on the host",
    "CommandProgressed": "the host reported progress",
    "DomainChanged": "the host observed a change",
    "GuestChanged": "the host observed a change in the guest",
    "HostInventory": "the host reported its inventory",
    "PolicyRequest": "the host reported on its security groups or private networks",
    "SrRequest": "the host reported its use of an SR",
    "connections to shared LUNs": "connections to storage",
}
_STYLES: Final = {
    "HostDeclaredDead": "bold red",
    "HostBecameUnreachable": "bold red",
    "HostUnresponsive": "yellow",
    "HostConditionBegan": "yellow",
    "VmRestartScheduled": "yellow",
    "VmRestartAbandoned": "bold red",
    "TaskFailed": "red",
    "VmPowerStateReset": "red",
    "StaleDomainFound": "red",
    "VmDestroyed": "yellow",
    "HostForgotten": "yellow",
    "HostDisabled": "yellow",
    "CancelRequested": "yellow",
    "VmStarted": "green",
    "VmMigrated": "green",
    "VmUnpaused": "green",
    "HostBecameLive": "green",
    "MasterElected": "bold cyan",
    "LoginFailed": "yellow",
    "AccessDenied": "yellow",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class EventSentence:
    """One event as the audit log shows it.

    Attributes:
        sequence: the event's sequence number.
        moment: its time.
        actor: the name of the user, master or host that caused it.
        address: the actor's network address, or "".
        text: the sentence that describes it.
        cause: the API method or report that led to it.
        style: the Rich style for terminals, or "".
    """

    sequence: int
    moment: datetime
    actor: str
    address: str
    text: str
    cause: str
    style: str


def sentence_of(event: Mapping[str, str]) -> EventSentence:
    """Return the display form of one entry from `event.get_log`.

    An entry without names is shown with references.
    """
    return EventSentence(
        sequence=int(event["sequence"]),
        moment=datetime.fromisoformat(event["time"]),
        actor=event.get("requester") or event.get("actor_name") or actor_name(event["actor"], str),
        address=event.get("address", ""),
        text=event.get("message") or event["text"],
        cause=describe_cause(event["cause"]),
        style=_STYLES.get(event["type"], ""),
    )


def split_actor(actor: str) -> tuple[str, str]:
    """Split KIND:NAME or NAME into the kind or "", and the name. A name may contain colons."""
    kind, colon, name = actor.partition(":")
    return (kind, name) if colon and kind in {"user", "machine", "host", "master"} else ("", actor)


def actor_name(actor: str, name_of: NameResolver) -> str:
    """Return the display name for an actor of the form KIND:NAME.

    `name_of` returns the name for a host's UUID.
    """
    kind, _, name = actor.partition(":")
    match kind:
        case "user" | "machine":
            return name
        case "master":
            return f"master {name}" if name not in {"", "master"} else "the master"
        case _:
            return name_of(name)


def requester_of(entry: Mapping[str, str]) -> str:
    """Return the user who started an entry's action, or else the name of the entry's own actor."""
    kind, name = split_actor(entry["initiator"])
    return name if kind == "user" else entry["actor_name"]


def describe_cause(cause: str) -> str:
    """Return the display text for a stored cause: a report type, a controller or an API method."""
    return _CAUSE_DESCRIPTIONS.get(cause) or readable(describe_method(cause.removeprefix("Async.")))


def describe(event_type: str, detail: dict[str, Any], name_of: NameResolver) -> str:
    """Return the sentence for an event with the fields `detail`, without a final period.

    `name_of` returns the name for a reference. If the type has no template, or a field is missing,
    the result lists the type and the fields instead.
    """
    if event_type in _SETTING_EVENTS and {"ref", "field"} <= detail.keys():
        return " ".join(_describe_setting(detail, name_of).split())
    fields = {**_DEFAULTS.get(event_type, {}), **detail}
    words = {key: _Word(_field_text(key, value, name_of)) for key, value in fields.items()}
    if event_type in {"OperationAccepted", "DeviceOperationAccepted"}:
        words["place"] = _Word(_host_phrase(detail, name_of))
    if event_type in {"VbdCreated", "VifCreated"}:
        words["vm"] = _Word(name_of(detail["config"]["VM"]))
    if event_type == "VmRestartScheduled" and detail.get("cause") in set(RestartCause):
        host, obstacle = detail.get("failed_host_name", ""), detail.get("obstacle", "")
        words["cause"] = _Word(describe_restart(RestartCause(detail["cause"]), host, obstacle))
    if event_type in _ACCESS_EVENTS:
        words |= {key: _Word(text) for key, text in _access_words(detail, name_of).items()}
    for key, text in _computed_words(event_type, detail).items():
        words[key] = _Word(readable(text, name_of) if key in _PROSE_FIELDS else text)
    template = _SENTENCES.get(event_type)
    if template is not None:
        try:
            return " ".join(template.format(**words).split())
        except KeyError:
            pass  # an event of another version: show its fields
    shown = ", ".join(f"{key} {word}" for key, word in words.items() if word)
    return " ".join(f"{event_type}: {shown}".split())


def _failover_words(detail: dict[str, Any]) -> dict[str, str]:
    """Return the phrases for the sentences about the failover plan and the failover forecast."""
    at_risk = sum(len(case[1]) for case in detail.get("summary", {}).get("risks", ()))
    failures = detail.get("plan_exists_for", 0)
    return {
        "shortage": ", fewer than configured" if "is_overcommitted" in detail else "",
        "failures": f"{failures} host failure{'' if failures == 1 else 's'}",
        "at_risk": f"{at_risk} protected VM{'' if at_risk == 1 else 's'}",
    }


def _computed_words(event_type: str, detail: dict[str, Any]) -> dict[str, str]:
    """Return the values of the template placeholders that are computed from an event's fields."""
    words: dict[str, str] = {}
    match event_type:
        case "FailoverPlanned" | "FailoverForecastCompleted":
            words = _failover_words(detail)
        case "HaPaused":
            until = datetime_from_us(detail.get("until_us", 0))
            is_on = "until_us" in detail
            words = {
                "pause": f"is paused until {format_clock(until)}"
                if is_on
                else "is no longer paused"
            }
        case "ClockStepped":
            by_us = detail.get("by_us")
            offset = describe_offset(by_us / 1_000_000) if isinstance(by_us, int) else "different"
            words = {"offset": offset}
        case "HostDeclaredDead":
            words = {"state": "unreachable" if detail.get("survivors") else "not available"}
        case "VmReplicationConfigured" | "VmSiteReplicationConfigured":
            replication = detail.get("replication") or {"state": "stopped"}
            target = f"pool {replication['pool']}" if "pool" in replication else "another host"
            every = f"every {replication['every_s']} s" if "every_s" in replication else "once"
            is_stopped = replication.get("state") == "stopped"
            words = {
                "replicated": "no longer replicated"
                if is_stopped
                else f"replicated to {target} {every}"
            }
        case "VmCreated":
            words = {"kind": "the snapshot" if "snapshot_of" in detail else ""}
        case "OperationAccepted":
            words = {"what": _OPERATIONS.get(detail["operation"], detail["operation"])}
        case "StorageOperationAccepted" | "BackupJobAccepted":
            method = detail["name_label"].removeprefix("Async.")
            words = {"what": _METHOD_DESCRIPTIONS.get(method) or describe_method(method)}
        case "TaskCreated":
            method = detail["name_label"].removeprefix("Async.")
            words = {"name_label": readable(describe_method(method))}
        case "VdiMoved" if detail["vdi"] == NULL:
            words = {"vdi": "of another pool"}
        case "ConsoleOpened":
            words = {
                "console": "graphical console" if detail["protocol"] == "rfb" else "text console"
            }
        case _:
            words = _computed_admin_words(event_type, detail)
    return words


def _computed_admin_words(event_type: str, detail: dict[str, Any]) -> dict[str, str]:
    """Return the computed placeholder values for events about users, alerts and backup schedules."""
    if wording := _SIMPLE_WORDS.get(event_type):
        return wording(detail)
    match event_type:
        case "SubjectCreated":
            kind = "API token" if detail.get("is_token") else "user or group"
            kind = "event consumer" if detail.get("is_consumer") else kind
            return {"kind": kind, "name": detail["config"]["subject_identifier"]}
        case (
            "LoginSucceeded"
            | "LoginFailed"
            | "LoginCodeRequested"
            | "LoggedOut"
            | "AuditLogRead"
            | "AccessDenied"
        ):
            times = f", {detail['count']} times within an hour" if "count" in detail else ""
            return {"times": times}
        case "AlertRaised":
            return {"body": detail.get("body") or detail["name"]}
        case "BackupScheduleSet":
            schedule = detail.get("schedule")
            return {
                "name": f" {truncate(detail['name'])}" if detail.get("name") else "",
                "schedule": f"set: {describe_schedule(schedule)}" if schedule else "deleted",
            }
        case _:
            return {}


def _access_words(detail: dict[str, Any], name_of: NameResolver) -> dict[str, str]:
    """Return the phrases that name the object of a disclosure or denial, and a denial's reason."""
    refs = dict.fromkeys(detail.get(key, NULL) for key in ("ref", "vm"))
    names = [name_of(ref) for ref in refs if ref != NULL] or [truncate(detail.get("name", ""))]
    is_repeated = len(names) > 1 and names[0].endswith((f" of {names[1]}", f" of {names[1]})"))
    subject = names[0] if is_repeated else " of ".join(names)
    error = detail.get("error", "")
    return {
        "of": subject and f" of {subject}",
        "on": subject and f" on {subject}",
        "why": error and f": {_DENIAL_REASONS.get(error) or describe_error([error], name_of)}",
    }


def _describe_setting(detail: dict[str, Any], name_of: NameResolver) -> str:
    """Return the sentence for a changed field, or for the changed keys of a map field.

    `detail` has the event's fields, and under "old" the field's previous value if that is known.
    """
    field, owner, old = detail["field"], name_of(detail["ref"]), detail.get("old")
    new = detail.get("value")
    if field.startswith("memory_") and isinstance(new, int):
        old, new = (format_size(x) if isinstance(x, int) else x for x in (old, new))
    if detail.get("object_class") == "security_group" and field == "rules" and old is not None:
        return _describe_rules(owner, old, new or [])
    if detail.get("object_class") == "pool" and field == "machines":
        return _describe_machines(old or {}, new or {})

    def change(key: str, before: Any, after: Any) -> str:
        setting = f"{describe_setting(field, truncate(key))} of {owner}"
        if (field, key) == ("blocked_operations", "destroy") and after in {
            None,
            DELETION_PROTECTION,
        }:
            return f"deletion protection was turned {'on' if after else 'off'} for {owner}"
        if field == "blocked_operations" and key:  # The value is the reason for the block.
            before, after = (x if x is None else f'"{truncate(x)}"' for x in (before, after))
        return _describe_change(setting, before, after, name_of)

    if "key" in detail:
        return change(detail["key"], old.get(detail["key"]) if isinstance(old, dict) else None, new)
    if not (isinstance(old, dict) and isinstance(new, dict)) or old == new:
        return change("", old, new)
    changed = [key for key in old | new if old.get(key) != new.get(key)]
    changes = [change(key, old.get(key), new.get(key)) for key in changed[:KEYS_LISTED_MAX]]
    if len(changed) > KEYS_LISTED_MAX:
        changes.append(f"{len(changed) - KEYS_LISTED_MAX} more keys were changed")
    return "; ".join(changes)


def _describe_machines(old: dict[str, Any], new: dict[str, Any]) -> str:
    """Name the machines that have joined or left. The other members of an entry are derived."""
    changes = [
        f"{verb} {truncate(', '.join(names))}"
        for verb, these, those in (("now has", new, old), ("no longer has", old, new))
        if (names := [x.get("name", key) for key, x in these.items() if key not in those])
    ]
    return f"the list of machines {', and '.join(changes) or 'was updated'}"


def _describe_rules(group: str, old: list[str], new: list[str]) -> str:
    """Describe only the rules that have changed, because the whole lists would be truncated."""
    added, removed = [x for x in new if x not in old], [x for x in old if x not in new]
    changes = [
        f"{verb} "
        + ", ".join(f'"{truncate(x)}"' for x in rules[:KEYS_LISTED_MAX])
        + f" and {len(rules) - KEYS_LISTED_MAX} more" * (len(rules) > KEYS_LISTED_MAX)
        for verb, rules in (("now allows", added), ("no longer has", removed))
        if rules
    ]
    return f"the security group {group} {', and '.join(changes) or 'has its rules in a new order'}"


def _describe_change(setting: str, old: Any, new: Any, name_of: NameResolver) -> str:
    """Describe one change. `old` is None if it is absent or unknown, and `new` if it was removed."""
    old_text, new_text = (_setting_text(value, name_of) for value in (old, new))
    if new is None:
        return f"{setting} was removed" + ("" if old is None else f" (it was {old_text})")
    if old == new:
        return f"{setting} was already {new_text}"
    if old in (None, "", []):
        return f"{setting} was set to {new_text}"
    return f"{setting} was changed from {old_text} to {new_text}"


def _setting_text(value: Any, name_of: NameResolver) -> str:
    if isinstance(value, bool):
        return "on" if value else "off"
    if isinstance(value, list) and value:  # A member, such as a tag, can contain spaces.
        return truncate(", ".join(_as_text(x, name_of) for x in value[:VALUE_CHARACTERS_MAX]))
    return (value != {} and _as_text(value, name_of)) or "empty"


def _host_phrase(detail: dict[str, Any], name_of: NameResolver) -> str:
    """Return ", on HOST" or ", from HOST to HOST" for an operation.

    The reason for a migration for load follows. The result is "" if the operation has no host, or
    if the host is itself the operation's device.
    """
    host, destination = detail.get("host", NULL), detail.get("destination", NULL)
    if host == detail.get("device"):
        return ""
    if overload := (detail.get("arguments") or {}).get("overload"):
        return f",{describe_load_move(overload, destination, name_of)}"
    if destination == host != NULL:  # The first step prepares the destination.
        return f", to {name_of(destination)}"
    if destination != NULL:
        return f", from {name_of(host)} to {name_of(destination)}"
    return f", on {name_of(host)}" if host != NULL else ""


def describe_load_move(overload: Mapping[str, Any], destination: str, name_of: NameResolver) -> str:
    """Return " from HOST to HOST" for a migration for load, followed by its reason.

    `overload` has the fields of `Overload`. That class would take too long for the CLI to import.
    """
    source, target = name_of(overload["source"]), name_of(destination)
    return (
        f" from {source} to {target} ({source} was {overload['source_percent']} % busy for "
        f"{overload['minutes']} minutes; {target} was at {overload['destination_percent']} %)"
    )


def _field_text(key: str, value: Any, name_of: NameResolver) -> str:
    """Format a field of an event. Its errors and reasons are reworded, but names are not."""
    if key == "error_info" and isinstance(value, list):
        return truncate(describe_error(value, name_of), ERROR_CHARACTERS_MAX)
    if key in _PROSE_FIELDS and isinstance(value, str):
        return truncate(readable(describe_method(value) if key == "method" else value, name_of))
    return _as_text(value, name_of)


def _as_text(value: Any, name_of: NameResolver) -> str:
    """Format a field's value, with names for references, and truncate it to VALUE_CHARACTERS_MAX."""
    if isinstance(value, str):
        is_ref = value.startswith("OpaqueRef:") and len(value) <= VALUE_CHARACTERS_MAX
        return name_of(value) if is_ref else truncate(value)
    if isinstance(value, list):
        return truncate(" ".join(_as_text(x, name_of) for x in value[:VALUE_CHARACTERS_MAX]))
    return truncate(_as_json(value))


def truncate(text: str, characters_max: int = VALUE_CHARACTERS_MAX) -> str:
    """Return the text, shortened to `characters_max` with an ellipsis if it is longer."""
    return text if len(text) <= characters_max else text[: characters_max - 1] + "…"


class _Word(str):
    """A field's text, which supports the formats `size` (bytes) and `share` (percent)."""

    __slots__ = ()

    def __format__(self, spec: str) -> str:
        match spec:
            case "size":
                return format_size(int(self)) if self.isdecimal() else str(self)
            case "share":
                return f"{float(self):.0%}" if self.replace(".", "", 1).isdecimal() else str(self)
            case _:
                return str(self)
