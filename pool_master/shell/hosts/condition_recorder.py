"""Records the changes of the conditions that hosts send with their lease requests.

Each request has all conditions of its host, so a change that is not written now is written after a
later request. Nothing is queued or retried here, and a new leader needs no state from the old one.

An overtaken request is ignored. Each host may write 30 changes, and then one every 20 s, with
limited subjects and texts. An agent without guests that cannot reach libvirtd sends requests that
only add conditions, so its VMs still fail over.

See docs/design/host-health.md#conditions.
"""

import asyncio
from functools import partial
from typing import Any, Final

import structlog

from pool_master.core.hosts.conditions import decide_conditions
from pool_master.core.log.events import Actor, ActorKind, Event, HostConditionBegan
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.shell.log.writer import Proposal, Writer
from shared.protocol.guest_limits import RateLimit
from shared.protocol.messages import LeaseRequest
from shared.xenapi.errors import XenApiError

log = structlog.get_logger(__name__)

# The writes per host. A write with many events counts as several.
WRITES: Final = RateLimit(burst=30, interval_s=20.0)
_BYTES_PER_EVENT: Final = 1024
# For this long, a request supersedes those with an earlier time. The limit keeps a host whose clock
# was set back from being ignored.
REORDERING_WINDOW_S: Final = 10.0


class ConditionRecorder:
    """Writes the changes of each host's conditions during one leader's term."""

    def __init__(self, writer: Writer) -> None:
        self._writer = writer
        # By host UUID: the host's time in the newest request, and the loop time of its arrival.
        self._newest: dict[str, tuple[int, float]] = {}
        # By host UUID: the state of WRITES.
        self._full_at: dict[str, float] = {}
        self._writing: set[str] = set()

    def record(self, host: Host, request: LeaseRequest, now: float) -> None:
        """Queue the events for the conditions that have changed, without waiting for the write.

        `now` is the loop time. A request without conditions changes nothing, because a restarted
        agent has not probed its dependencies yet. An agent that only reports does not know its SRs
        and networks, so it ends no condition. Its boot may not be in the log yet.
        """
        newest_us, arrived_at = self._newest.get(host.uuid, (0, now))
        is_overtaken = request.time_us < newest_us and now < arrived_at + REORDERING_WINDOW_S
        if request.conditions is None or is_overtaken:
            return
        self._newest[host.uuid] = request.time_us, now
        full_at = self._full_at.get(host.uuid, now)
        if host.uuid in self._writing or now < WRITES.permitted_at(full_at):
            return

        def decide(pool: Pool) -> list[Event]:
            # The host may have rebooted or been declared dead while the proposal was queued.
            current = pool.hosts.get(host.ref, host)
            machine = host.machine if request.is_report_only else request.machine
            is_same_boot = current.machine.is_same_boot(machine.boot_id)
            if not is_same_boot or current.lost_count != host.lost_count:
                return []
            changes = decide_conditions(
                pool, host.ref, (*(request.conditions or ()), *request.disk_conditions)
            )
            if request.is_report_only:
                return [x for x in changes if isinstance(x, HostConditionBegan)]
            return changes

        if not (events := decide(self._writer.pool)):
            return
        byte_count = len(events) * _BYTES_PER_EVENT
        self._full_at[host.uuid] = WRITES.charge(full_at, now, byte_count=byte_count)
        command_id = f"conditions/{host.ref}/{self._writer.tail.position}"
        proposal = Proposal(decide, Actor(ActorKind.HOST, host.uuid), command_id, "lease")
        try:
            written = self._writer.enqueue(proposal)
        except XenApiError as error:
            log.warning("host_link.conditions_write_failed", host=host.uuid, why=str(error))
            return
        self._writing.add(host.uuid)
        written.add_done_callback(partial(self._on_write_done, host.uuid))

    def _on_write_done(self, host_uuid: str, written: asyncio.Future[Any]) -> None:
        self._writing.discard(host_uuid)
        if not written.cancelled() and (error := written.exception()) is not None:
            log.warning("host_link.conditions_write_failed", host=host_uuid, why=str(error))
