"""Detects that the leader's event log was rewound, from the marks that hosts remember (I61).

Problem: a master that starts from an older image of its disk has a valid log, and cannot tell that
its end is missing. It would start VMs from outdated disks, or a second time, and delete images that
are in use.

Mechanism: each lease and each batch of commands carries a signed `LogMark` of the log's end. A host
stores the newest mark, and shows it with each lease request. If the log lacks the marked record, the
leader grants no more leases, and records that the log was rewound (core/reconciler/rewound.py).

A new leader does not act until it trusts its log: it sends no command, decides no report, and runs
no controller or job. It trusts the log after the first of these:

- A host shows a mark that it has received recently. After a normal change of leader, that is the
  first lease request. A host from an old image has no such mark, because its agent has restarted.
- All hosts have shown their marks, or the others have had the time to reconnect.

A host that has joined in the lost records kills its guests as soon as a peer has a lease, and needs
time to reach the leader. Its peers therefore get no lease while they name it, until it has shown its
mark and is taken back.

Safety:
- A mark is issued only for a record that is in the log, so a new leader has all marked records. A
  deposed leader may lack one, but the log rejects its append.
- A mark without the pool's signature is ignored, and so is one from before the last restore,
  unless that restore did not know its host.
- A host gets neither a command nor a new mark until its own mark has been checked, so a late host
  keeps its evidence. A leader that does not trust its log issues no marks.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from msgspec.structs import replace

from pool_master.core.leases.lease import LeaseTimes
from pool_master.core.log.authentication import is_authentic, is_before_restore, sign
from pool_master.core.reconciler.rewound import (
    decide_lost_mark,
    may_be_lost_host,
    needs_readmission,
)
from pool_master.shell.log.follower import Follower
from pool_master.shell.log.writer import Proposal, Writer
from shared.process.cache import evict_oldest
from shared.process.event_loop import loop_time
from shared.process.internal_errors import function_name
from shared.protocol.log_mark import LogMark
from shared.protocol.messages import LeaseRequest
from shared.settings.ha_timeout import RECONNECT_MARGIN_S
from shared.xenapi.errors import XenApiError

# Key of stored data: do not reword.
PURPOSE: Final = "log mark"
# Longer than a change of leader with a NATS election, and shorter than the restore of an image.
RECENT_MARK_AGE_S_MAX: Final = 30.0
# A machine polls the masters once a minute, and its agent can connect only after that.
LOST_HOST_TIMEOUT_S: Final = 120.0
POLL_INTERVAL_S: Final = 0.1
HOSTS_REMEMBERED_MAX: Final = 10_000

Loop = Callable[[], Awaitable[None]]


class LogMarks:
    """Issues and checks the hosts' marks during one leader's term.

    Args:
        writer: the leader's writer.
        times: the master's timing parameters.
        history: supplies the hashes of the log's records.
        has_predecessor: an earlier leader may have issued marks.

    Attributes:
        on_cleared: receives the UUID of a host as soon as it may get commands.
    """

    def __init__(
        self, writer: Writer, times: LeaseTimes, *, history: Follower, has_predecessor: bool
    ) -> None:
        self.on_cleared: Callable[[str], None] = lambda _host_uuid: None
        self._writer, self._times, self._history = writer, times, history
        self._has_predecessor = has_predecessor
        self._since = loop_time()
        self._trusted = asyncio.Event()
        self._is_behind = False
        self._is_confirmed = False
        self._issued: LogMark | None = None
        # The UUIDs of the hosts that have shown their marks, and are not ahead of the log.
        self._checked: dict[str, None] = {}
        # By host UUID: the last mark that was found in the log, and one whose record must be read.
        self._passed: dict[str, LogMark] = {}
        self._unread: dict[str, tuple[LeaseRequest, LogMark]] = {}
        self._has_unread = asyncio.Event()
        self._trust_if_due()

    @property
    def is_rewound(self) -> bool:
        """Whether the log is known to lack records, so that this term is about to end."""
        return self._is_behind or self._writer.pool.awaits_new_term

    @property
    def is_trusted(self) -> bool:
        """Whether the leader may act on its log."""
        return self._trusted.is_set() and not self.is_rewound

    def is_cleared(self, host_uuid: str) -> bool:
        """Return whether the host may get commands and marks."""
        return self.is_trusted and (host_uuid in self._checked or not self._has_predecessor)

    async def wait_until_trusted(self) -> bool:
        """Wait for the hosts' marks, at most RECONNECT_MARGIN_S, and return `is_trusted`."""
        if not self._trusted.is_set():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(RECONNECT_MARGIN_S + 2 * POLL_INTERVAL_S):
                    await self._trusted.wait()
        return self.is_trusted

    def when_trusted(self, loop: Loop) -> Loop:
        """Return a function that runs `loop` once the log is trusted."""

        async def run() -> None:
            await self._trusted.wait()
            await loop()

        run.__qualname__ = function_name(loop)  # Internal errors are reported under this name.
        return run

    async def await_hosts(self) -> None:
        """Trust the log when the silent hosts have had their time, and then return."""
        while not self._trusted.is_set():
            await asyncio.sleep(POLL_INTERVAL_S)
            self._trust_if_due()

    async def read_old_records(self) -> None:
        """Compare old marks with the log replica until cancelled, so that no lease waits for it."""
        while True:
            await self._has_unread.wait()
            self._has_unread.clear()
            unread, self._unread = self._unread, {}
            for request, mark in unread.values():
                self._compare(request, mark, await self._history.read_hash(mark.position))

    def issue(self, host_uuid: str) -> LogMark | None:
        """Return the mark of the log's end, or None if the host must keep the mark that it has."""
        if not self.is_cleared(host_uuid):
            return None
        term, tail = self._writer.term, self._writer.tail
        if self._issued is None or self._issued.position != tail.record_position:
            mark = LogMark(term=term, position=tail.record_position, hash=tail.hash, signature="")
            self._issued = replace(mark, signature=sign(self._writer.pool, PURPOSE, *_fields(mark)))
        return self._issued

    def check(self, request: LeaseRequest) -> bool:
        """Return whether the log has the record that the mark of a lease request names.

        The result is also False while an old record is being read, and once the log is known to be
        rewound. The mark of an unknown host counts too, because it may have joined in lost records.
        """
        uuid, mark = request.host, request.log_mark
        if mark is not None and not self._is_settled(request, mark):
            if mark.position > self._writer.tail.position:
                self._record_rewound(request, mark)
            elif (found := self._history.recent_hash(mark.position)) is None:
                self._unread[uuid] = request, mark
                self._has_unread.set()
            else:
                self._compare(request, mark, found)
            if self._passed.get(uuid) != mark:
                return False
        if not request.is_copy and self._writer.pool.host_of_uuid(uuid):
            is_first, self._checked[uuid] = uuid not in self._checked, None
            if is_first and self.is_trusted and self._has_predecessor:
                self.on_cleared(uuid)
            self._trust_if_due(is_confirmed=request.log_mark_age_s <= RECENT_MARK_AGE_S_MAX)
        return not self.is_rewound

    def awaits_peer(self, request: LeaseRequest) -> bool:
        """Return whether a request names a peer that may have joined in lost records.

        No host has to prove that, because the claim delays only the leases of those that hear it,
        for a limited time, and never after a normal change of leader.
        """
        pool = self._writer.pool
        is_in_doubt = bool(pool.unconfirmed_hosts) or not self._is_confirmed
        is_early = loop_time() < self._since + LOST_HOST_TIMEOUT_S
        lost = (uuid for uuid in request.waiting_peers if may_be_lost_host(pool, uuid))
        return is_in_doubt and is_early and any(lost)

    def _is_settled(self, request: LeaseRequest, mark: LogMark) -> bool:
        """Return whether the mark is known to be in the log, or would prove nothing."""
        pool = self._writer.pool
        return (
            mark in (self._issued, self._passed.get(request.host))
            or (is_before_restore(pool, mark.term) and not needs_readmission(pool, request))
            or not is_authentic(pool, mark.signature, PURPOSE, *_fields(mark))
        )

    def _compare(self, request: LeaseRequest, mark: LogMark, found: bytes | None) -> None:
        """Compare a mark with the hash of the log's record. An unreadable record proves nothing."""
        if found in {mark.hash, None}:
            self._passed[request.host] = mark
            evict_oldest(self._passed, HOSTS_REMEMBERED_MAX)
        else:
            self._record_rewound(request, mark)

    def _record_rewound(self, request: LeaseRequest, mark: LogMark) -> None:
        writer = self._writer
        self._is_behind |= not is_before_restore(writer.pool, mark.term)
        context = writer.context(f"rewound/{writer.tail.position}/{request.host}", "rewound log")
        decide = partial(decide_lost_mark, context=context, request=request)
        with contextlib.suppress(XenApiError):  # The host shows the mark again.
            self._writer.enqueue(Proposal.from_context(context, decide))

    def _trust_if_due(self, *, is_confirmed: bool = False) -> None:
        if self._trusted.is_set() or self.is_rewound:
            return
        if is_confirmed or not self._has_predecessor or not self._awaits_hosts():
            self._is_confirmed = is_confirmed
            self._trusted.set()
            for uuid in self._checked:
                self.on_cleared(uuid)

    def _awaits_hosts(self) -> bool:
        """Return whether a silent host may still show a mark in time.

        A dead host may have returned in the lost records, but must not delay restarts for long.
        """
        pool, waited_s = self._writer.pool, loop_time() - self._since
        return waited_s < RECONNECT_MARGIN_S and any(
            pool.may_run_guests(host.ref) or waited_s < self._times.first_request_timeout_s
            for host in pool.hosts.values()
            if host.has_been_live and host.uuid not in self._checked
        )


def _fields(mark: LogMark) -> tuple[int, int, bytes]:
    return mark.term, mark.position, mark.hash
