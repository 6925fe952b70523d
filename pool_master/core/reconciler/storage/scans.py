"""Scans an SR after a storage operation was interrupted by the loss of a host or lease.

The operation may have finished without reporting its result, so the SR's contents are unknown. The
same host scans the SR when it is back. The scan is an ordinary `SR.scan`, and a scan by a user
counts too. A failed scan is retried indefinitely at long intervals, because the storage may recover
later than its host.

A scan blocks all other operations on its SR. No automatic scan therefore starts on an unresponsive
host, and any scan in progress there is reassigned to a responsive host. That is safe because a scan
only reads, and the first host's result is then ignored.
"""

from dataclasses import replace

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.log.storage_events import StorageOperationAdvanced
from pool_master.core.rules.allowed.storage_operations import sr_operation_error
from pool_master.core.rules.host_conditions import is_stalled, storage_usage
from pool_master.core.rules.image_candidates import UNCOMPARED_SRS, scan_hosts
from pool_master.core.rules.storage.disks import hosts_with_access
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord, StorageTask
from pool_master.core.storage.operations import accept_storage, begin_storage, pick_host
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import StorageOperation


def has_pending_scans(pool: Pool) -> bool:
    """Return whether an automatic SR scan is pending on any host, now or at a later time."""
    is_due = any(pbd.scan_due != EPOCH for pbd in pool.pbds.values())
    return is_due or UNCOMPARED_SRS.total(pool) > 0


def decide_scans(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the event that starts the next due scan, if any; at most one per call.

    A scan waits until its PBD is plugged, its host can work on the SR, and the SR allows a scan.
    """
    for pbd in pool.pbds.values():
        is_due = pbd.scan_due != EPOCH and pbd.scan_due <= context.now
        if not is_due or not pbd.currently_attached or not pool.is_reachable(pbd.host):
            continue
        if is_stalled(pool, pbd.host, storage_usage(pool, [pbd.SR])):
            continue
        if sr_operation_error(pool, pool.srs[pbd.SR], StorageOperation.SCAN) is None:
            scan_context = replace(context, label="SR.scan")
            return [accept_storage(scan_context, StorageTask.SCAN, host=pbd.host, sr=pbd.SR)]
    return []


def decide_comparisons(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that start the due scans of a restored pool (storage/comparison.py)."""
    return [
        begin_storage(
            f"{context.command_id}/{sr.uuid}",
            "SR.scan",
            StorageTask.SCAN,
            host=pick_host(pool, hosts, [sr.ref], context),
            sr=sr.ref,
        )
        for sr in UNCOMPARED_SRS.find(pool)
        if sr.comparison and sr.comparison.due <= context.now
        if not sr_operation_error(pool, sr, StorageOperation.SCAN)
        if (hosts := scan_hosts(pool, sr))
    ]


def reassign_scans(pool: Pool, _context: Context) -> list[ev.Event]:
    """Return the events that move scans off the hosts on which they are stalled.

    This includes scans that users started. A scan stays where it is if it would stall on all
    hosts with access to the SR.
    """
    events: list[ev.Event] = []
    for scan in pool.in_flight(StorageOperationRecord).values():
        usage = storage_usage(pool, [scan.sr])
        if scan.kind is not StorageTask.SCAN or not is_stalled(pool, scan.host, usage):
            continue
        hosts = hosts_with_access(pool, [scan.sr])
        if hosts and not is_stalled(pool, hosts[0], usage):
            step, host = scan.step + 1, hosts[0]
            events.append(
                StorageOperationAdvanced(task=scan.task, step=step, vdi=scan.vdi, host=host)
            )
    return events
