"""Sends each host the list of its unbound guests, which are exempt from self-fencing.

The list in the event log always includes the host's list. core/ha/bindings.py has the rules and the
safety argument.
"""

import asyncio
from typing import Any

import structlog

from pool_master.core.ha.bindings import decide_unbound, unbound_list_to_send
from pool_master.core.log import events as ev
from pool_master.core.log.events import Actor, ActorKind
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.shell.log.writer import Proposal, Writer
from shared.protocol.fencing_exemptions import UnboundGuests
from shared.protocol.messages import LeaseRequest
from shared.xenapi.errors import XenApiError

log = structlog.get_logger(__name__)


class UnboundLists:
    """Tracks the unbound guest lists that this leader has sent, and the hosts' confirmations."""

    def __init__(self, writer: Writer) -> None:
        self._writer = writer
        self._sent: dict[str, UnboundGuests] = {}
        self._changing: dict[str, None] = {}
        self._confirmed_versions: dict[str, tuple[int, int]] = {}

    def list_for_lease(
        self, host: Host, request: LeaseRequest, *, may_bind: bool
    ) -> UnboundGuests | None:
        """Return the list of guests exempt from self-fencing, to be sent with the host's lease.

        The result is None if the host already has the latest list. This also records the version
        that `request` confirms, and queues any update of the list in the event log.

        Without `may_bind`, the list is that of the event log. The host needs a list even then,
        because its own is longer after it was declared dead, and can be after a power failure.
        """
        self._confirmed_versions[host.uuid] = request.unbound_known
        pool = self._writer.pool
        sent = self._sent.get(host.uuid)
        # While the list in the log is being changed, a new list could include a VM that is being
        # removed from it.
        if host.uuid not in self._changing:
            is_returning = 0 <= request.host_epoch < host.lost_count
            bindable = unbound_list_to_send(pool, host, is_returning=is_returning)
            vms = bindable if may_bind else host.unbound
            if sent is None or sent.vms != vms:
                # `may_bind` changes the list without an event.
                number = pool.sequence if sent is None else max(pool.sequence, sent.version[1] + 1)
                version = self._writer.term, number
                sent = self._sent[host.uuid] = UnboundGuests(version=version, vms=vms)
            self._update_log(host, request, sent)
        return None if sent is None or sent.version == request.unbound_known else sent

    def are_confirmed(self) -> bool:
        """Return whether every reachable host has confirmed its current list.

        Hosts that have not yet been considered for a list by this leader are ignored.
        """
        pool = self._writer.pool
        return all(
            self._is_confirmed(pool, host)
            for host in pool.hosts.values()
            if pool.is_reachable(host.ref)
        )

    def _is_confirmed(self, pool: Pool, host: Host) -> bool:
        sent, confirmed_version = self._sent.get(host.uuid), self._confirmed_versions.get(host.uuid)
        if confirmed_version is None:
            return True  # The host has not requested a list from this leader yet.
        is_current = sent is not None and sent.vms == unbound_list_to_send(pool, host)
        return is_current and sent is not None and sent.version == confirmed_version

    def _update_log(self, host: Host, request: LeaseRequest, sent: UnboundGuests) -> None:
        """Queue the event that updates the host's recorded list of unbound guests.

        `sent` is the latest list for the host, which counts as confirmed if `request` has its
        version. Nothing is queued if the record needs no change, or if the request has an outdated
        host epoch. The host gets no new list until the write has ended, and a failure is only
        logged.
        """
        if request.host_epoch < host.lost_count:
            return  # The host has yet to stop the guests that may have restarted elsewhere.
        confirmed = sent.vms if sent.version == request.unbound_known else None

        def decide(pool: Pool) -> list[ev.Event]:
            return decide_unbound(pool, host.ref, confirmed)

        if not decide(self._writer.pool):
            return
        identity = f"unbound/{host.ref}/{self._writer.tail.position}"
        proposal = Proposal(decide, Actor(ActorKind.HOST, host.uuid), identity, "lease")
        try:
            written = self._writer.enqueue(proposal)
        except XenApiError as error:
            log.warning("host_link.unbound_write_failed", host=host.uuid, why=str(error))
            return
        self._changing[host.uuid] = None
        written.add_done_callback(lambda future: self._on_write_done(host.uuid, future))

    def _on_write_done(self, host_uuid: str, written: asyncio.Future[Any]) -> None:
        del self._changing[host_uuid]
        if not written.cancelled() and (error := written.exception()) is not None:
            log.warning("host_link.unbound_write_failed", host=host_uuid, why=str(error))
