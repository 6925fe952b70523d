"""Decides a host's request for an SR in Ceph: its volumes, its clients and their fencing.

Problem: an RBD client of a dead host can write whenever it reaches the OSDs again. It then takes
the exclusive lock from the restarted guest, which hands it over on request.

Mechanism: the rule for shared LUNs decides the conflicts (rules/storage/sr_access.py). Only the
means of fencing differs. A host reports the clients of a guest before the guest runs. If a claim
conflicts with a dead host, that one volume is revoked, and the response orders the requester to
blocklist the volume's clients. The requester then reports the image's lock owners and watchers,
among which are the dead host's tools. The volume is free once no further client has turned up.

Safety:
- An order lists its addresses, which are in the log first and are never reused. An order that is
  executed late, twice or by several hosts therefore cannot hit the restarted guest.
- A result counts only for the order that it repeats, and no host gets a volume while it has an order.
- The clients of a guest that may run are never blocklisted, because a client cannot recover (I42).
- An entry stays in the record, and is renewed, until its host has closed the volume or has booted.

See docs/design/leases-and-fencing.md#ceph.
"""

from collections.abc import Iterator
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.log import sr_access_events as aev
from pool_master.core.rules.storage import sr_access as rules
from pool_master.core.state.sr_access import SrAccess
from shared.protocol.sr_access import (
    BlocklistOrder,
    BlocklistResult,
    SrRequest,
    SrResponse,
    Verdict,
    ip_of,
    merge_clients,
)
from shared.xenapi.errors import DiskLocked, SrBusy
from shared.xenapi.refs import HostRef

# The remaining lifetime of an entry whose host has closed the volume. The kernel may still send the
# last requests of a killed process.
CLOSED_CLIENT_LIFETIME_S: Final = 86_400
# The same after a new boot, which is no proof: the machine may have been replaced by its copy.
ENDED_BOOT_LIFETIME_S: Final = 365 * 86_400


class CephDecision:
    """Adds the events for one request to a draft, and builds the response."""

    def __init__(self, draft: Draft, host: HostRef, request: SrRequest) -> None:
        self._draft, self._pool, self._host, self._request = draft, draft.pool, host, request

    @property
    def _own(self) -> SrAccess:
        """The requester's record, which is not stored while it is empty."""
        sr_uuid, boot_id = self._request.sr_uuid, self._pool.hosts[self._host].machine.boot_id
        empty = SrAccess(sr_uuid=sr_uuid, host=self._host, boot_id=boot_id, is_in_ceph=True)
        return rules.access_of(self._pool, sr_uuid, self._host) or empty

    @property
    def _records(self) -> tuple[SrAccess, ...]:
        return self._pool.sr_access.get(self._request.sr_uuid, ())

    def respond(self) -> SrResponse:
        """Decide the request, and return the response."""
        pool = self._pool
        if not pool.is_reachable(self._host):
            error = SrBusy(f"{self._name(self._host)} is not live")
            return SrResponse(term=pool.term, access=Verdict(error=tuple(error.description)))
        self._record_state()
        self._record_retirements()
        for result in self._request.blocklisted:
            self._record_result(result)
        for access in filter(self._is_abandoned, self._records):
            for volume in access.volumes:
                self._revoke(access, volume, "its boot has ended")
        claims = tuple(self._claim(volumes) for volumes in self._request.claims)
        return SrResponse(
            term=pool.term,
            access=Verdict(),
            claims=claims,
            blocklist=tuple(self._orders()),
            renew=tuple(client for access in self._records for client in access.blocklisted),
            retire=self._retirements(),
        )

    def _name(self, host: HostRef) -> str:
        record = self._pool.hosts.get(host)
        return "a removed host" if record is None else record.name_label

    # --- the requester's own state

    def _record_state(self) -> None:
        """Record the volumes that the host has closed, and the clients that the log does not know."""
        own, request = self._own, self._request
        if released := tuple(name for name in own.volumes if name not in request.active):
            self._draft.add(own.event(aev.VolumesDeactivated, volumes=released))
        found = {}
        for name, clients in request.clients.items():
            # A watcher may belong to the other end of a migration, or to the restarted guest.
            recorded = own.clients.get(name, ())
            known = {client for x in self._records for client in x.clients.get(name, ())}
            new = {x for x in clients if x not in known and x not in own.blocklisted}
            if new and name in request.active:
                current = tuple(x for x in clients if x in new or x in recorded)
                found[name] = merge_clients(recorded, current)
        if found:
            self._draft.add(own.event(aev.RbdClientsRecorded, clients=found))

    def _retirements(self) -> dict[str, int]:
        """Return the remaining lifetime of each entry whose client the requester knows as ended."""
        lifetimes = {}
        for access in (x for x in self._records if x.host == self._host):
            for client, volume in access.blocklisted.items():
                if volume in access.orders:
                    continue
                if not rules.is_current_boot(self._pool, access):
                    lifetimes[client] = ENDED_BOOT_LIFETIME_S
                elif volume not in self._request.active:
                    lifetimes[client] = CLOSED_CLIENT_LIFETIME_S
        return lifetimes

    def _record_retirements(self) -> None:
        for access in (x for x in self._records if x.host == self._host):
            if clients := tuple(x for x in self._request.retired if x in access.blocklisted):
                self._draft.add(access.event(aev.RbdClientsRetired, clients=clients))

    # --- fencing

    def _is_abandoned(self, access: SrAccess) -> bool:
        """Return whether the record belongs to an earlier boot of the requester, or to no host."""
        is_ours = access.host == self._host or access.host not in self._pool.hosts
        return is_ours and not rules.is_current_boot(self._pool, access)

    def _orders(self) -> Iterator[BlocklistOrder]:
        """Yield the orders for the volumes that the requester waits for, or has abandoned."""
        wanted = {name for volumes in self._request.claims for name in volumes}
        for access in self._records:
            is_abandoned = self._is_abandoned(access)
            yield from (x for x in access.orders.values() if is_abandoned or x.volume in wanted)

    def _revoke(self, holder: SrAccess, volume: str, reason: str) -> None:
        """Order the blocklisting of the volume's recorded clients, unless it has an order."""
        if volume not in holder.orders:
            self._order(holder, volume, holder.clients.get(volume, ()), reason)

    def _order(self, holder: SrAccess, volume: str, clients: tuple[str, ...], reason: str) -> None:
        fields = {"volume": volume, "clients": clients, "serial": self._pool.sequence}
        self._draft.add(holder.event(aev.VolumeRevoked, reason=reason, **fields))

    def _record_result(self, result: BlocklistResult) -> None:
        """Free a volume whose clients are blocklisted, or order the blocklisting of further ones."""
        order = result.order
        for holder in (x for x in self._records if x.orders.get(order.volume) == order):
            if more := self._further_clients(holder, result):
                reason = "the image has clients that the host has not reported"
                self._order(holder, order.volume, (*order.clients, *more), reason)
            else:
                evidence = f"{self._name(self._host)} confirms that the OSDs reject its clients"
                self._draft.add(
                    holder.event(aev.VolumeFenced, volume=order.volume, evidence=evidence)
                )

    def _further_clients(self, holder: SrAccess, result: BlocklistResult) -> tuple[str, ...]:
        """Return the image's lock owners, and its watchers at the holder's addresses.

        While another host's guest uses the volume, an unknown client may be that guest's.
        """
        order, others = result.order, [x for x in self._records if x is not holder]
        writers = (x for x in others if order.volume in x.volumes)
        if any(rules.is_needed(self._pool, x, order.volume) for x in writers):
            return ()
        spared = {*order.clients, *(c for x in others for c in x.clients.get(order.volume, ()))}
        owners = [client for client in result.owners if client not in spared]
        recorded = (client for clients in holder.clients.values() for client in clients)
        ips = {ip_of(client) for client in (*recorded, *order.clients, *owners)}
        watchers = [x for x in result.watchers if ip_of(x) in ips and x not in spared]
        return tuple(dict.fromkeys((*owners, *watchers)))

    # --- grants

    def _claim(self, volumes: dict[str, bool]) -> Verdict:
        """Grant all of the volumes or none. Only writers are recorded, because readers do no harm."""
        own = self._own
        conflicts = rules.claim_conflicts(self._pool, own, volumes)
        # No volume is revoked for a request that fencing cannot satisfy (I42).
        if needed := next((x for x in conflicts if x.is_needed), None):
            return self._refuse(needed, "a guest or an operation on {} uses the image")
        fenceable = [x for x in conflicts if rules.may_fence(self._pool, x)]
        for conflict in fenceable:
            reason = f"{self._name(self._host)} waits for the volume"
            self._revoke(conflict.holder, conflict.volume, reason)
        # A holder that has returned in the meantime waits for its own order too.
        ordered = (rules.Conflict(x, y) for x in self._records for y in volumes if y in x.orders)
        if first := next(ordered, None):
            return self._refuse(first, "the RBD clients of {} have not been blocklisted yet")
        if conflicts:
            return self._refuse(conflicts[0], "{} has not closed the image yet")
        if new := {x: () for x, writes in volumes.items() if writes and x not in own.volumes}:
            self._draft.add(own.event(aev.RbdClientsRecorded, clients=new))
        return Verdict()

    def _refuse(self, conflict: rules.Conflict, template: str) -> Verdict:
        error = DiskLocked(conflict.volume, template.format(self._name(conflict.holder.host)))
        return Verdict(error=tuple(error.description))
