"""Records the drift that hosts report in their responses to the frame filter poll.

See docs/design/host-health.md#drift.
"""

from typing import Final

from pool_master.core.log.events import Actor, ActorKind, Event
from pool_master.core.networks.drift import decide_lapses, decide_unrepaired, describe_drift
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.shell.log.writer import Proposal, Writer
from shared.process.event_loop import loop_time
from shared.protocol.codec import encode
from shared.protocol.guest_limits import RateLimit
from shared.protocol.requests.frame_filter import FilterReport

# The writes per host.
WRITES: Final = RateLimit(burst=30, interval_s=20.0)


class DriftRecorder:
    """Writes the changes of each host's drift during one leader's term."""

    def __init__(self, writer: Writer) -> None:
        self._writer = writer
        # By host UUID. An alert that a user has dismissed returns only if its text changes.
        self._recorded: dict[str, dict[str, str] | None] = {}
        self._full_at: dict[str, float] = {}

    async def record(self, host: Host, report: FilterReport) -> bool:
        """Update the host's alerts. Return False if the rate limit has postponed that."""
        writer, now, unrepaired = self._writer, loop_time(), report.unrepaired
        texts = None if unrepaired is None else describe_drift(writer.pool, host, unrepaired)
        if texts == self._recorded.get(host.uuid) and not report.lapses:
            return True
        full_at = self._full_at.get(host.uuid, now)
        if now < WRITES.permitted_at(full_at):
            return False
        command_id = f"drift/{host.ref}/{writer.tail.position}"
        context = writer.context(command_id, "FilterReport", Actor(ActorKind.HOST, host.uuid))

        def decide(pool: Pool) -> list[Event]:
            changes = [] if texts is None else decide_unrepaired(pool, context, host, texts)
            return changes + decide_lapses(pool, context, host, report.lapses)

        if events := decide(writer.pool):
            size = sum(len(encode(x)) for x in events)
            self._full_at[host.uuid] = WRITES.charge(full_at, now, byte_count=size)
            await writer.submit(Proposal.from_context(context, decide))
        self._recorded[host.uuid] = texts
        return True
