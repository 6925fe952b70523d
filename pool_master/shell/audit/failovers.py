"""Finds past failovers in a log replica, and replays one of them into a timeline.

No event marks the beginning or the end of a failover. One scan of the replica's index finds the
events that show a host failure. Such events belong to the same failover if they are close in time.

The replay starts from the last usable savepoint before the failover.
"""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.ha_events import HostBecameUnreachable, VmStoppedForStorageLoss
from pool_master.core.recovery.timeline import (
    SECOND_US,
    FailoverTimeline,
    TimelineBuilder,
)
from pool_master.core.state.ha.forecast import ForecastState
from pool_master.shell.audit.past_state import PoolHistory
from pool_master.shell.log.follower import SLICE_EVENTS, decode_events
from pool_master.shell.log.replica import (
    POSITION_MAX,
    READ_RECORDS_MAX,
    AuditQuery,
    LogReplica,
    LogReplicaDamaged,
    RecordMatch,
)
from shared.protocol.codec import tag_of
from shared.protocol.messages import HostInventory

# Signs of a failure that are further apart belong to different failovers.
GAP_MAX_US: Final = 120 * SECOND_US
# The detection precedes the first of them by at most the longest HA timeout, with a margin.
LEAD_IN_US: Final = 900 * SECOND_US
# The time after the last restart in which a guest's first response still counts.
BOOT_WAIT_US: Final = 600 * SECOND_US
# The longest replay after the last sign of the failure, if restarts are still pending.
FOLLOW_UP_MAX_US: Final = 3_600 * SECOND_US
MATCHES_MAX: Final = 200_000

_SILENT: Final = HostBecameUnreachable.__name__
_ALIVE: Final = ev.HostBecameLive.__name__
# The event types to find, each with the cause that it must have, or "".
_SEARCHED: Final = {
    _SILENT: "",
    _ALIVE: "",
    ev.HostDeclaredDead.__name__: "",
    ev.VmPowerStateReset.__name__: "",
    VmStoppedForStorageLoss.__name__: "",
    ev.VmHalted.__name__: tag_of(HostInventory),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class PastFailover:
    """The location of a failover in the event log.

    Attributes:
        first: the first record that shows the failure. Its `sequence` identifies the failover.
        last: the last such record.
        stopped_vms: the number of VMs that these records reset or halt.
        after_position: the last such record of the previous host failure; 0 for none.
        before_position: the first such record of the next one.
    """

    first: RecordMatch
    last: RecordMatch
    stopped_vms: int
    after_position: int
    before_position: int


async def past_failovers(
    replica: LogReplica, *, until_us: int = 0, until_sequence: int = 0, since_us: int = 0
) -> AsyncIterator[PastFailover]:
    """Yield the failovers in the replica, newest first.

    A host that was stopped without guests, as in a planned reboot, is not a failover. A nonzero
    `until_us` or `until_sequence` skips the failovers that began after that time or event.
    Events before `since_us` are ignored.

    Raises:
        LogReplicaError: the replica or its archive cannot be read.
        DecodeError: a record is damaged, or was written by a newer version.
    """
    groups = _group(await replica.find_records(_SEARCHED, limit=MATCHES_MAX, since_us=since_us))
    for index, group in reversed([*enumerate(groups)]):
        if 0 < until_us < group[0].time_us or 0 < until_sequence < group[0].sequence:
            continue
        stopped, has_stranded_vms = 0, False
        for position in dict.fromkeys(match.position for match in group):
            async for events in _read(replica, position - 1, limit=1):
                stopped += sum(_stops_vm(x.event) for x in events)
                has_stranded_vms |= any(_strands_vms(x.event) for x in events)
        if stopped or has_stranded_vms:
            following = groups[index + 1 : index + 2]
            yield PastFailover(
                first=group[0],
                last=group[-1],
                stopped_vms=stopped,
                after_position=groups[index - 1][-1].position if index else 0,
                before_position=following[0][0].position if following else POSITION_MAX,
            )


def _group(matches: list[RecordMatch]) -> list[list[RecordMatch]]:
    """Group the signs of failures by time.

    An unreachable host keeps its group open until a host returns or is declared dead, because an
    operator may take hours to do that.
    """
    groups: list[list[RecordMatch]] = []
    is_open = False
    for match in matches:
        if match.type != _ALIVE:
            is_near = groups and abs(match.time_us - groups[-1][-1].time_us) <= GAP_MAX_US
            if not (is_open or is_near):
                groups.append([])
            groups[-1].append(match)
        is_open = match.type == _SILENT
    return groups


def _stops_vm(event: ev.Event) -> bool:
    return isinstance(event, ev.VmPowerStateReset | VmStoppedForStorageLoss) or (
        isinstance(event, ev.VmHalted) and event.cause.is_host_failure
    )


def _strands_vms(event: ev.Event) -> bool:
    return isinstance(event, HostBecameUnreachable) or (
        isinstance(event, ev.HostDeclaredDead) and bool(event.survivors)
    )


async def replay_failover(
    replica: LogReplica, failover: PastFailover
) -> tuple[FailoverTimeline, ForecastState]:
    """Return the timeline of a failover, and the state of the daily forecast before it.

    The timeline includes a later failure if restarts were still pending when it happened.

    Raises:
        LogReplicaError: the replica or its archive cannot be read.
        DecodeError: a record is damaged, or was written by a newer version.
    """
    start = await _start_position(replica, failover)
    builder = TimelineBuilder(await PoolHistory(replica).query_at(start, lambda pool: pool))
    position, forecast, ended_us = start, ForecastState(), 0
    async for events in _read(replica, start, limit=POSITION_MAX):
        position += 1
        if position == failover.first.position:
            forecast = builder.pool.record.forecast
        if position > failover.last.position and events:
            now_us = builder.time_of(events[0])
            is_quiet = now_us > max(ended_us, builder.last_restart_us) + BOOT_WAIT_US
            is_over = is_quiet or position >= failover.before_position
            if now_us > ended_us + FOLLOW_UP_MAX_US or (
                is_over and not builder.has_pending_restarts
            ):
                break
        for recorded in events:
            builder.add(recorded)
            if recorded.sequence % SLICE_EVENTS == 0:
                await asyncio.sleep(0)  # The leader replays too.
        if position == failover.last.position:
            ended_us = builder.now_us
    return builder.timeline(), forecast


async def _start_position(replica: LogReplica, failover: PastFailover) -> int:
    """Return the position of the last record before the events that a failover's replay needs."""
    query = AuditQuery(
        until_us=failover.first.time_us - LEAD_IN_US,
        before_sequence=failover.first.sequence,
        limit=1,
    )
    earlier = [row.position for row in await replica.find_events(query)]
    return min(max(0, *earlier, failover.after_position), failover.first.position - 1)


async def _read(
    replica: LogReplica, after: int, *, limit: int
) -> AsyncIterator[list[ev.RecordedEvent]]:
    """Yield the events of each record after position `after`, for at most `limit` records."""
    while limit and (
        records := await replica.records(after=after, limit=min(limit, READ_RECORDS_MAX))
    ):
        for record in records:
            after, limit = after + 1, limit - 1
            if record.position != after:
                raise LogReplicaDamaged(f"the log replica and its archive lack record {after}")
            yield decode_events(record.data)
