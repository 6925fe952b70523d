"""Prevents masters from starting while the event log is lost or is being restored.

Problem: a master that starts during a restore would take a partial or empty log for the whole
history.

Mechanism: a marker key in NATS is set before the first record is restored, and cleared after the
last one. Masters wait while it is set. If a restore of the whole log fails, it is rolled back. A
restore of only the log's end cannot be rolled back, and must be repeated.

Safety: a restore that is killed or cannot be rolled back leaves the marker set. Masters then wait
until the restore is repeated, which first removes a partly restored whole log.
"""

import asyncio
from types import TracebackType
from typing import Final, Self

import structlog

from pool_master.shell.log.stream import EventLog, LogUnavailable
from shared.messaging.bus import BusUnavailable, KeyValue
from shared.messaging.nats_bus import NatsBus, NatsKeyValue
from shared.messaging.topics import Topics

REQUEST_TIMEOUT_S: Final = 5.0
STREAM_SETUP_TIMEOUT_S: Final = 30.0
POLL_INTERVAL_S: Final = 1.0
# The marker's values. A restore of the whole log can be rolled back; a restore of its missing end
# can only be completed.
RESTORING_WHOLE_LOG: Final = b"whole"
RESTORING_LOG_END: Final = b"end"
NOT_RESTORING: Final = b""

log = structlog.get_logger(__name__)


def restore_marker_key(bus: NatsBus, topics: Topics) -> NatsKeyValue:
    """Return the NATS key that marks a restore in progress."""
    return NatsKeyValue(bus, topics.leader_bucket, "restoring")


async def wait_for_complete_log(event_log: EventLog, key: KeyValue, *, is_expected: bool) -> bool:
    """Wait until no restore is in progress and, if `is_expected`, the log is not empty.

    Also waits while NATS is unavailable. There is no timeout, and each new reason to wait is
    logged.

    Returns:
        True if no wait was necessary. Otherwise, anything that was read from the log before this
        call may be incomplete.
    """
    logged_reason = ""
    while reason := await _reason_to_wait(event_log, key, is_expected=is_expected):
        if reason != logged_reason:
            log.error("master.waiting_for_log", why=reason)
            logged_reason = reason
        await asyncio.sleep(POLL_INTERVAL_S)
    return not logged_reason


async def _reason_to_wait(event_log: EventLog, key: KeyValue, *, is_expected: bool) -> str:
    """Return why a master must not use the event log yet, or "" if it may."""
    try:
        marker = await key.get(timeout_s=REQUEST_TIMEOUT_S)
        if marker and marker[1] != NOT_RESTORING:
            return "the event log is being restored; if the restore was interrupted, run it again"
        if is_expected and await event_log.last() is None:
            return (
                "the pool's event log is lost; run `vmpool doctor` for instructions to restore it"
            )
    except (BusUnavailable, LogUnavailable) as error:
        return str(error)
    return ""


class RestoreGuard:
    """A context manager that marks the event log as incomplete from `begin` until the block ends.

    `replicas` is the number of stream replicas with which the log is recreated. `is_resumed` means
    that an earlier restore of the log's end was interrupted.
    """

    is_resumed = False

    def __init__(self, bus: NatsBus, topics: Topics, replicas: int) -> None:
        self._bus = bus
        self._topics = topics
        self._replicas = replicas
        self._key = restore_marker_key(bus, topics)
        self._marker = NOT_RESTORING

    async def __aenter__(self) -> Self:
        """Empty the event log if an earlier restore of the whole log was interrupted."""
        marker = await self._key.get(timeout_s=REQUEST_TIMEOUT_S)
        if marker and marker[1] == RESTORING_WHOLE_LOG:
            await self._empty_log()
        self.is_resumed = marker is not None and marker[1] == RESTORING_LOG_END
        return self

    async def begin(self, event_log: EventLog, *, after: int = 0) -> None:
        """Set the marker, so that masters wait.

        If the log is empty and `after` is not 0, the stream is recreated to begin after that
        position, up to which the records are archived.
        """
        is_whole = await event_log.last() is None
        self._marker = RESTORING_WHOLE_LOG if is_whole else RESTORING_LOG_END
        await self._set_marker(self._marker)
        if is_whole and after:
            await self._bus.begin_log_after(self._topics, after, self._replicas)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        """Clear the marker after success, or after rolling back a failed restore of the whole log.

        After a failed restore of the log's end, the marker stays set.
        """
        if self._marker == NOT_RESTORING or (
            error is not None and self._marker == RESTORING_LOG_END
        ):
            return
        if error is not None:
            await self._empty_log()
        await self._set_marker(NOT_RESTORING)

    async def _set_marker(self, value: bytes) -> None:
        current = await self._key.get(timeout_s=REQUEST_TIMEOUT_S)
        await self._key.put(
            value, revision=current[0] if current else 0, timeout_s=REQUEST_TIMEOUT_S
        )

    async def _empty_log(self) -> None:
        await self._bus.delete_log(self._topics)
        await self._bus.ensure_streams(
            self._topics, self._replicas, timeout_s=STREAM_SETUP_TIMEOUT_S
        )
