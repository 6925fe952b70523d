"""Answers the hosts' requests for SRs on shared LUNs.

Problem: a request states all volumes that its host has mapped. A delayed request would therefore
release a volume that the host has claimed since.

Mechanism: a request names its leader's term, and has a serial number. The leader discards a request
that is not newer than the last one from the same run of the agent. The core ignores requests for
other terms and from other runs, so the serial numbers need not be in the event log.

Safety: the writer decides requests in their order of arrival, and the response is sent only after
the events are in the log.

See docs/design/leases-and-fencing.md#shared-luns.
"""

from collections import defaultdict
from typing import Final

from pool_master.core.log.events import Actor, ActorKind, Event
from pool_master.core.state.pool import Pool
from pool_master.core.storage.sr_access import decide_sr_request
from pool_master.shell.log.writer import Proposal, Writer
from shared.process.event_loop import loop_time
from shared.protocol.codec import encode
from shared.protocol.sr_access import SrRequest, SrResponse
from shared.xenapi.errors import InternalError, SrBackendFailure
from shared.xenapi.refs import HostRef

CAUSE: Final = "SrRequest"
# A host that has not asked again for this long loses its position in the queue for a lock.
QUEUE_TIMEOUT_S: Final = 2.0
# The number of SRs per host for which the leader remembers a serial number in one term.
SRS_PER_HOST_MAX: Final = 1_000


class SrRequests:
    """Decides the hosts' requests for SRs during one leader's term."""

    def __init__(self, writer: Writer) -> None:
        self._writer = writer
        # By host and SR: the agent's journal and epoch, and the last serial number.
        self._last = defaultdict[HostRef, dict[str, tuple[str, int, int]]](dict)
        # By SR: the hosts that wait for the metadata lock, in order, with their last request's time.
        self._queues: dict[str, dict[HostRef, float]] = {}

    async def answer(self, host_uuid: str, boot_id: str, request: SrRequest) -> bytes | None:
        """Return the encoded response to a request, or None if the request is discarded.

        Raises:
            XenApiError: the writer has stopped.
        """
        host = self._writer.pool.host_of_uuid(host_uuid)
        if host is None or not request.is_within_limits:
            return None
        if (request.journal, request.epoch) != (host.journal, host.epoch):
            return encode(SrResponse(term=self._writer.term))
        if not self._is_newest(host.ref, request):
            return None
        responses: list[SrResponse] = []
        command_id = f"sr/{host_uuid}/{request.journal}/{request.epoch}/{request.serial}"
        context = self._writer.context(command_id, CAUSE, Actor(ActorKind.HOST, host_uuid))

        def decide(pool: Pool) -> list[Event]:
            # The old boot's request must not release the volumes of the next one, or vice versa.
            if not pool.hosts.get(host.ref, host).machine.is_same_boot(boot_id):
                responses.append(SrResponse(term=pool.term))
                return []
            has_turn = self._has_turn(host.ref, request.sr_uuid)
            events, response = decide_sr_request(
                pool, host.ref, request, context, has_turn=has_turn
            )
            self._update_queue(host.ref, request.sr_uuid, response)
            responses.append(response)
            return events

        try:
            await self._writer.submit(Proposal.from_context(context, decide))
        except InternalError as error:
            self._writer.internal_errors.report(f"{host.name_label}: access to an SR", error)
            return None
        return encode(responses[-1])

    def _is_newest(self, host: HostRef, request: SrRequest) -> bool:
        """Remember the request's serial number, unless a later request has arrived first."""
        known = self._last[host]
        journal, epoch, serial = known.get(request.sr_uuid, ("", 0, 0))
        if (journal, epoch) == (request.journal, request.epoch) and request.serial <= serial:
            return False
        if request.sr_uuid not in known and len(known) >= SRS_PER_HOST_MAX:
            return False
        known[request.sr_uuid] = request.journal, request.epoch, request.serial
        return True

    def _has_turn(self, host: HostRef, sr_uuid: str) -> bool:
        """Return whether no other host has waited longer for the SR's metadata lock."""
        now, queue = loop_time(), self._queues.get(sr_uuid, {})
        return next((x for x, at in queue.items() if now < at + QUEUE_TIMEOUT_S), host) == host

    def _update_queue(self, host: HostRef, sr_uuid: str, response: SrResponse) -> None:
        """Queue a host that waits only for the lock, and not for the release of a volume."""
        queue = self._queues.pop(sr_uuid, {})
        if response.lock is not None and response.lock.error[:1] == (SrBackendFailure.code,):
            queue[host] = loop_time()
        else:
            queue.pop(host, None)
        if queue:
            self._queues[sr_uuid] = queue
