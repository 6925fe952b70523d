"""Chooses the SR of the storage heartbeat, if the hosts' configuration has none.

The choice cannot cause split brain. A host relies on the heartbeat only if every peer has
acknowledged one of its own requests there, so hosts that use different SRs merely get no promises.

The pool chooses the SR that is in use, or the first shared SR that all live hosts have plugged. The
choice lasts until that SR is removed, or `vmpool pool storage` is run. Lease grants carry it.

See docs/design/storage.md#relocation.
"""

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.storage.disks import hosts_with_sr
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Sr
from shared.protocol.storage import CEPH_HEARTBEAT_CAPABILITY, HEARTBEAT_SR_CAPABILITY
from shared.xenapi.refs import NULL_SR, SrRef


def decide_heartbeat_sr(pool: Pool, _context: Context) -> list[ev.Event]:
    """Return the event that changes `pool.heartbeat_SR`, if that is due."""
    if not pool.srs or (chosen := _choose(pool)) == pool.record.heartbeat_SR:
        return []
    return [
        ev.FieldSet(object_class="pool", ref=pool.record.ref, field="heartbeat_SR", value=chosen)
    ]


def _choose(pool: Pool) -> SrRef:
    """Return the SR for the heartbeat. Ceph has it only while no other storage can.

    On other storage, it also shows that the locks of frozen guests can still be trusted.
    """
    srs = [sr for sr in pool.srs.values() if _is_suitable(pool, sr)]
    in_ceph = [sr for sr in srs if type_of(sr).needs_blocklisting]
    chosen = _choose_among(pool, [sr for sr in srs if sr not in in_ceph], HEARTBEAT_SR_CAPABILITY)
    return chosen if chosen != NULL_SR else _choose_among(pool, in_ceph, CEPH_HEARTBEAT_CAPABILITY)


def _choose_among(pool: Pool, suitable: list[Sr], capability: str) -> SrRef:
    """Return the current SR for as long as it is suitable, or else the first suitable SR."""
    hosts = [host for host in pool.hosts.values() if host.has_been_live]
    is_supported = [capability in host.capabilities for host in hosts]
    if not any(is_supported):
        return NULL_SR
    if any(sr.ref == pool.record.heartbeat_SR for sr in suitable):
        return pool.record.heartbeat_SR
    live = {host.ref for host in hosts if pool.is_reachable(host.ref)}
    if not live or not all(is_supported):
        return NULL_SR
    # Until now, the hosts have used the plugged LUN with the lowest UUID.
    luns = [sr for sr in suitable if type_of(sr).needs_fencing and hosts_with_sr(pool, sr.ref)]
    candidates = sorted(luns, key=lambda sr: sr.uuid)[:1] or suitable
    return next((sr.ref for sr in candidates if live <= hosts_with_sr(pool, sr.ref)), NULL_SR)


def _is_suitable(pool: Pool, sr: Sr) -> bool:
    has_pbds = bool(pool.linked_refs("SR.PBDs", sr.ref))
    return sr.shared and has_pbds and type_of(sr).can_hold_heartbeat
