"""The gate that keeps new work away from a host that still runs release 0.2.0.

Problem: such a host sends the current protocol version, but ignores the fields that it does not
know. For example, it answers a request for a delta with a whole image.

Mechanism: placement skips the host (`Host.takes_work`), and a call that needs it is refused
(api/guards/outdated_hosts.py). Any other command with new work is replaced by a `FailCommand`
(reconciler/commands.py). The alert HOST_OUTDATED names the host.

Safety: the host still gets leases, storage and networks, so its guests keep running. They can be
stopped, and migrated without their disks. The steps that complete or undo an operation are sent too.

See docs/design/installation.md#compatibility.
"""

from pool_master.core.log.context import Context
from pool_master.core.log.events import Event
from pool_master.core.rules.alerts import active_alert
from pool_master.core.state.alert import new_alert_event
from pool_master.core.state.pool import Pool
from shared.alerts import catalog
from shared.protocol import messages as msg
from shared.protocol import storage
from shared.protocol.version import outdated_host_error
from shared.storage.disk_images import QCOW2_DELTA_CAPABILITY
from shared.xenapi.enums import MessageClass
from shared.xenapi.refs import HostRef


def is_new_work(action: msg.HostAction | None) -> bool:
    """Return whether an action creates a domain, or reads or writes the content of disks."""
    if isinstance(action, msg.MigrateDomain):
        return bool(action.disks)
    return isinstance(
        action,
        msg.StartDomain
        | msg.RestartDomain
        | msg.ResumeDomain
        | msg.SuspendDomain
        | msg.MoveDisk
        | storage.ReleaseStorage
        | storage.InspectStorage
        | storage.CreateDisks
        | storage.CopyLiveDisks
        | storage.SnapshotLiveDisks
        | storage.MergeImages
        | storage.ResizeDisk
        | storage.ImportDisk
        | storage.ExportDisk,
    )


def outdated_alert(
    pool: Pool, ref: HostRef, inventory: msg.HostInventory, context: Context
) -> list[Event]:
    """Return the alert about an inventory of release 0.2.0, unless that alert is active."""
    host, kind = pool.hosts[ref], catalog.HOST_OUTDATED
    is_updated = QCOW2_DELTA_CAPABILITY in inventory.capabilities
    if is_updated or active_alert(pool, kind, host.uuid):
        return []
    identity, text = f"{context.command_id}/outdated", f"{outdated_host_error(host.name_label)}."
    return [new_alert_event(identity, kind, text, cls=MessageClass.HOST, obj_uuid=host.uuid)]
