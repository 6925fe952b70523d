"""Connects hosts to the SRs on shared LUNs, and records their paths.

A host must connect when it joins, when its agent starts, and when an SR is created. The SAN may be
unavailable at that moment, for example after a power failure. The PBD therefore records that a
plug is due, and the plug is retried with backoff until it succeeds or a user unplugs the PBD.
SRs of all types are plugged in this way after SR.relocate and SR.reattach.
"""

from dataclasses import replace
from datetime import timedelta
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.storage_operations import sr_operation_error
from pool_master.core.rules.storage.disks import pbd_of
from pool_master.core.rules.storage.luns import attachments, lun_access_error, same_initiators
from pool_master.core.rules.storage.relocated import outdated_configuration
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageTask
from pool_master.core.storage.operations import accept_storage
from pool_master.core.storage.pbd import schedule_plug
from shared.protocol.codec import EPOCH
from shared.protocol.messages import HostInventory
from shared.xenapi.enums import StorageOperation
from shared.xenapi.refs import HostRef

# The limits on a host's report, which is untrusted.
PATHS_MAX: Final = 32
PATH_NAME_CHARACTERS_MAX: Final = 64
# The time in which the machine service normally gives an agent the new location of its storage.
RECONFIGURATION_GRACE_PERIOD: Final = timedelta(minutes=3)


def decide_luns(
    pool: Pool, host: HostRef, inventory: HostInventory, context: Context
) -> list[ev.Event]:
    """Return the events for the shared LUNs in a host's inventory.

    An agent's first inventory schedules a plug of each SR. Every inventory updates the paths.
    """
    has_booted = pool.hosts[host].boot_id != inventory.boot_id
    events: list[ev.Event] = []
    for sr in pool.srs.values():
        if type_of(sr).transport is None:
            continue
        pbd = pbd_of(pool, sr.ref, host)
        if pbd is not None and pbd.currently_attached:
            reported = inventory.lun_paths.get(sr.uuid, ())[:PATHS_MAX]
            paths = {path.name[:PATH_NAME_CHARACTERS_MAX]: path.is_up for path in reported}
            if has_booted:
                events.append(sev.PbdDetached(pbd=pbd.ref))
            elif sr.uuid in inventory.lun_paths and paths != pbd.paths:
                events.append(sev.PbdPathsChanged(pbd=pbd.ref, paths=paths))
        if inventory.is_first or (has_booted and pbd is not None and pbd.currently_attached):
            sr_context = replace(context, command_id=f"{context.command_id}/{sr.uuid}")
            events += schedule_plug(pool, host, sr, sr_context)
    return events


def decide_plugs(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that start the plugs that are due, or record what prevents them."""
    due = [pbd for pbd in pool.pbds.values() if EPOCH != pbd.plug_due <= context.now]
    running = {(x.host, x.sr) for x in attachments(pool)} if due else set()
    events: list[ev.Event] = []
    for pbd in due:
        if (pbd.host, pbd.SR) in running or not pool.is_reachable(pbd.host):
            continue
        host, sr = pool.hosts[pbd.host], pool.srs[pbd.SR]
        if error := lun_access_error(pool, host, type_of(sr)):
            if error.reason != pbd.plug_obstacle:
                events.append(sev.PbdPlugScheduled(pbd=pbd.ref, obstacle=error.reason))
        elif reason := outdated_configuration(pool, pbd):
            is_overdue = context.now >= pbd.plug_due + RECONFIGURATION_GRACE_PERIOD
            if is_overdue and reason != pbd.plug_obstacle:
                events.append(sev.PbdPlugScheduled(pbd=pbd.ref, obstacle=reason))
        elif sr_operation_error(pool, sr, StorageOperation.PLUG) is None:
            plug = replace(context, command_id=f"{context.command_id}/{pbd.uuid}", label="PBD.plug")
            events.append(accept_storage(plug, StorageTask.ATTACH, host=host.ref, sr=sr.ref))
            if same_initiators(pool, host):
                break  # The other hosts must see this plug before they are checked.
    return events
