"""Turns hosts' reports about overdue cleanups into alerts (ADR 99)."""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.pool import Pool
from shared.protocol.cleanups import CleanupChanged, CleanupKind
from shared.protocol.guest_limits import printable
from shared.xenapi.enums import MessageClass
from shared.xenapi.refs import NULL_HOST, HostRef

OVERDUE: Final = "CLEANUP_OVERDUE"
ENDED: Final = "CLEANUP_ENDED"
_ENDED_PRIORITY: Final = 4
# For each kind: the alert's priority, the step, and the consequence with advice.
_ALERTS: Final = {
    CleanupKind.THAW: (
        2,
        "thaw the file systems of {vm} after a snapshot",
        "They may still be frozen, so that the guest cannot write. The host keeps trying. Check "
        "the guest agent and its freeze hook, or restart the VM.",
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
    if not report.is_overdue and not _has_open_alert(pool, uuid, about):
        return []
    priority, template, advice = _ALERTS[cleanup.kind]
    step = template.format(vm="a deleted VM" if vm is None else vm.config.name_label)
    if report.is_overdue:
        name, text = OVERDUE, f"could not {step}: {printable(report.problem)}. {advice}"
    else:
        name, text, priority = ENDED, f"no longer needs to {step}.", _ENDED_PRIORITY
    body = f"{reporter.name_label} {text}"
    return [
        new_alert_event(
            context.command_id, name, body, priority=priority, cls=cls, obj_uuid=uuid, about=about
        )
    ]


def _has_open_alert(pool: Pool, uuid: str, about: str) -> bool:
    names = [x.name for x in pool.alerts.values() if (x.obj_uuid, x.about) == (uuid, about)]
    return names[-1:] == [OVERDUE]
