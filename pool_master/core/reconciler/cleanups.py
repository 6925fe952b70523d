"""Turns hosts' reports about overdue cleanups into alerts.

See docs/design/api.md#cleanups.
"""

from datetime import timedelta
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.alerts import active_alert
from pool_master.core.rules.names import sr_name
from pool_master.core.state.alert import Alert, new_alert_event
from pool_master.core.state.pool import Pool
from shared.alerts import catalog
from shared.alerts.alert_type import CRITICAL, WARNING
from shared.protocol.cleanups import CleanupChanged, CleanupKind
from shared.protocol.guest_limits import printable
from shared.xenapi.enums import MessageClass
from shared.xenapi.refs import NULL_HOST, HostRef, SrRef

# A periodic job can cause the same failure every minute.
_REPEAT_INTERVAL: Final = timedelta(hours=1)
# For each kind: the alert's priority, the step, and the consequence with advice.
_ALERTS: Final = {
    CleanupKind.THAW: (
        CRITICAL,
        "thaw the file systems of {vm} after a snapshot",
        "They may still be frozen, so that the guest cannot write. The host keeps trying. Check "
        "the guest agent and its freeze hook, or restart the VM.",
    ),
    CleanupKind.RESUME: (
        CRITICAL,
        "resume {vm} after a snapshot",
        "The guest may still be paused, although it is shown as running. The host keeps trying. "
        "Check libvirt and the VM's storage, or restart the VM.",
    ),
    CleanupKind.SWITCH_DISKS: (
        CRITICAL,
        "switch {vm} to its new disk images after a snapshot or a move",
        "Its merges and migrations will fail. Shut the VM down and start it again.",
    ),
    CleanupKind.ABORT_MIRROR: (
        WARNING,
        "stop copying a disk of {vm} after a failed move",
        "The copy may keep its space until the VM is shut down.",
    ),
    CleanupKind.REVOKE_ACCESS: (
        WARNING,
        "restore the AppArmor profile of {vm} after a merge or a copy",
        "Its snapshots, hot-plugs and migrations may fail. The host keeps trying. Check that the "
        "host's /etc is writable and has free space.",
    ),
    CleanupKind.SAVE_VTPM: (
        CRITICAL,
        "save the TPM state of {vm}",
        "Another host would start the VM with older state. The host keeps trying. Check the "
        "storage.",
    ),
    CleanupKind.RELEASE_VOLUMES: (
        WARNING,
        "release its unused volumes on shared LUNs",
        "Other hosts cannot use them. The host keeps trying. Check its paths to the storage.",
    ),
    CleanupKind.END_WRITES: (
        WARNING,
        "give up its write access to a snapshot's volume in {sr}",
        "Other hosts may be unable to read the snapshot until its VM is shut down or migrated.",
    ),
    CleanupKind.DISCONNECT_SR: (
        WARNING,
        "disconnect from {sr}",
        "The share or LUN is still connected. Plug and unplug the SR again, or reboot the host.",
    ),
    CleanupKind.DISCARD_IMPORT: (
        WARNING,
        "discard the data of a failed import in {sr}",
        "If the disk still exists, delete it or import it again.",
    ),
    CleanupKind.DELETE_STAGING: (
        WARNING,
        "delete the temporary files of an import",
        "They still occupy space. Delete their directory.",
    ),
    CleanupKind.MIGRATION_FIREWALL: (
        WARNING,
        "update the firewall of its migration ports",
        "The ports may be open to other machines. The host keeps trying. Check that nftables "
        "works.",
    ),
}


def decide_cleanup_alert(
    pool: Pool, host: HostRef, report: CleanupChanged, context: Context
) -> list[ev.Event]:
    """Return the alert that a cleanup is overdue, or that an overdue cleanup has ended.

    The alert belongs to the reporting host. A thaw moves with its guest, so its alert belongs to
    the VM, and reports of the VM's former hosts are ignored.
    """
    cleanup, reporter = report.cleanup, pool.hosts[host]
    vm = pool.vm_of_uuid(cleanup.vm_uuid)
    cls, uuid = MessageClass.HOST, reporter.uuid
    if cleanup.kind is CleanupKind.THAW:
        if vm is None or vm.resident_on not in {host, NULL_HOST}:
            return []
        cls, uuid = MessageClass.VM, vm.uuid
    about = printable(f"{cleanup.kind} {cleanup.vm_uuid or cleanup.sr_uuid}".strip())
    if not _is_news(report, active_alert(pool, catalog.CLEANUP_OVERDUE, uuid, about), context):
        return []
    sr = pool.srs.get(SrRef(pool.uuids.get(("SR", cleanup.sr_uuid), "")))
    priority, template, advice = _ALERTS[cleanup.kind]
    step = template.format(
        vm="a deleted VM" if vm is None else vm.config.name_label,
        sr="an SR" if sr is None else sr_name(pool, sr),
    )
    if report.is_overdue:
        alert_type, text = (
            catalog.CLEANUP_OVERDUE,
            f"could not {step}: {printable(report.error)}. {advice}",
        )
    else:
        alert_type, text = catalog.CLEANUP_ENDED, f"no longer needs to {step}."
        priority = alert_type.priority
    body = f"{reporter.name_label} {text}"
    return [
        new_alert_event(
            context.command_id,
            alert_type,
            body,
            priority=priority,
            cls=cls,
            obj_uuid=uuid,
            about=about,
        )
    ]


def _is_news(report: CleanupChanged, open_alert: Alert | None, context: Context) -> bool:
    if open_alert is None:
        return report.is_overdue
    return not report.is_overdue or abs(context.now - open_alert.timestamp) >= _REPEAT_INTERVAL
