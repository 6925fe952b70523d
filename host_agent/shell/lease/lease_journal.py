"""Persists the lease state for the next agent, without making a renewal wait for the disk.

A promise to a peer must also survive a power failure, because the peer's guests keep running on it.
Peers renew their requests several times per second and wait only briefly for a response, so only
the first promise to each peer is synced to disk. That is safe because the monotonic clock restarts
at a reboot: the stored promise then lasts for its whole length again (`restore`), which outlasts
any renewal of that length from before the reboot.
"""

import math
from dataclasses import replace
from typing import Final

import anyio
import structlog
from msgspec import structs

from host_agent.core.control.journal_state import JournalChange, TermSeen, ValueStored
from host_agent.core.control.lease import LeaseGuard
from host_agent.shell.ports.journal import Journal
from host_agent.shell.ports.notifier import Notifier
from shared.process.threads import is_resource_shortage
from shared.protocol.codec import decode, encode
from shared.protocol.fencing_exemptions import NONE_UNBOUND
from shared.protocol.log_mark import LogMark
from shared.protocol.messages import LeaseGranted

LEASE_KEY: Final = "lease"
# The boot ID with which the host last received a lease.
# Key of stored data: do not reword.
BOOT_KEY: Final = "leased_boot_id"
# Not empty if the event log is known to record that this host has no watchdog.
# Key of stored data: do not reword.
NO_WATCHDOG_KEY: Final = "no_watchdog"
# Not empty from a grant that refuses a thaw until all frozen guests have certainly been killed.
# Key of stored data: do not reword.
THAW_REFUSED_KEY: Final = "thaw_refused"
# Key of stored data: do not reword.
LOG_MARK_KEY: Final = "log_mark"
PROMISES_KEY: Final = "promises"
# The key in the promises entry for the longest remaining time. All other keys are peer UUIDs.
LONGEST_PROMISE: Final = ""
# An agent starts at least this long after a boot, which lengthens each restored promise.
BOOT_S_MIN: Final = 1.0
SYNC_RETRY_DELAY_S: Final = 0.5

log = structlog.get_logger(__name__)


class LeaseJournal:
    """The lease's entries in the agent's journal. The `record_` methods do not wait; `run` flushes.

    `durable` is the newest state whose peers and guest list would survive a restart of the agent.
    `log_mark` is the newest mark of the event log that the host has received.
    """

    def __init__(self, journal: Journal, initial: LeaseGuard, boot_id: str) -> None:
        self._journal, self._boot_id = journal, boot_id
        self.durable = self._recorded = initial
        stored = journal.state.lease_values.get(LOG_MARK_KEY)
        self.log_mark = decode(bytes.fromhex(stored), LogMark) if stored else None
        self._is_dirty, self._dirtied = False, Notifier()
        # By peer, how long a promise would last after a reboot: according to the newest entry, and
        # to the shortest entry since the start of the latest sync and of the last completed sync.
        self._recorded_s: dict[str, float] = {}
        self._syncing_s: dict[str, float] = {}
        self._synced_s: dict[str, float] = {}
        self._next_sync: anyio.Event | None = None

    def restore(self, now: float) -> LeaseGuard:
        """Return the initial state with the previous agent's last grant and promises.

        The state also becomes `durable`. The grant's settings are restored, but not the lease
        itself. Each promise is capped at the longest time that remained when it was stored.
        """
        guard, values = self.durable, self._journal.state.lease_values
        if stored := values.get(LEASE_KEY):
            grant = decode(bytes.fromhex(stored), LeaseGranted)
            guard = replace(
                guard,
                lease_s=grant.lease_s,
                fence_s=grant.fence_s,
                grace_s=grant.extra_s,
                others={uuid: to for uuid, to in grant.peers.items() if uuid != guard.host},
                host_epoch=grant.host_epoch,
                unbound=grant.unbound or NONE_UNBOUND,
            )
        if stored := values.get(PROMISES_KEY):
            promises = decode(bytes.fromhex(stored), dict[str, float])
            # A reboot resets the clock, but no promise can have more time left than when it was
            # stored.
            longest_s = promises.pop(LONGEST_PROMISE)
            capped = {asker: min(until, now + longest_s) for asker, until in promises.items()}
            guard = replace(guard, promises=capped)
        self.durable = self._recorded = guard
        return guard

    @property
    def has_rebooted(self) -> bool:
        """Whether the machine has booted since its last lease. False if it never had one."""
        return self._journal.state.lease_values.get(BOOT_KEY, self._boot_id) != self._boot_id

    @property
    def has_leased_boot(self) -> bool:
        """Whether this boot of the machine has had a lease."""
        return LEASE_KEY in self._journal.state.lease_values and not self.has_rebooted

    @property
    def had_no_watchdog(self) -> bool:
        """Whether the host received its last lease without a watchdog."""
        return bool(self._journal.state.lease_values.get(NO_WATCHDOG_KEY))

    def record_watchdog(self, *, is_enabled: bool) -> None:
        """Record whether the host has a watchdog."""
        self._record_value(NO_WATCHDOG_KEY, "" if is_enabled else "yes")

    @property
    def is_thaw_refused(self) -> bool:
        """Whether a grant has refused a thaw, and a frozen guest may be left."""
        return bool(self._journal.state.lease_values.get(THAW_REFUSED_KEY))

    def record_thaw_refusal(self, *, is_refused: bool) -> None:
        """Record whether the frozen guests must be killed, whatever later grants allow."""
        self._record_value(THAW_REFUSED_KEY, "yes" if is_refused else "")

    def record_term(self, term: int) -> None:
        """Record a leader's term, if it is the highest one so far."""
        if term > self._journal.state.highest_term:
            self._write_behind(TermSeen(term=term))

    def record_log_mark(self, mark: LogMark | None) -> None:
        """Record a leader's mark, if it is the newest one so far."""
        if mark is not None and mark.is_after(self.log_mark):
            self.log_mark = mark
            self._write_behind(ValueStored(name=LOG_MARK_KEY, value=encode(mark).hex()))

    def record_grant(self, grant: LeaseGranted, guard: LeaseGuard) -> bool:
        """Journal a lease grant, without a flush, if its persistent settings have changed.

        `guard` is the lease state after the grant. The result is True if they have changed, and
        False for a plain renewal. The machine's boot ID is recorded in both cases.
        """
        before, self._recorded = self._recorded, guard
        self._record_value(BOOT_KEY, self._boot_id)
        is_changed = _stored_fields(guard) != _stored_fields(before)
        if is_changed:
            stored = structs.replace(
                grant,
                peers=dict(guard.others or {}),
                keeps_peers=False,
                wants_inventory=False,
                arrivals=(),
                dead_hosts={},
                log_mark=None,
                unbound=guard.unbound,
            )
            self._write_behind(ValueStored(name=LEASE_KEY, value=encode(stored).hex()))
        return is_changed

    def record_promises(self, guard: LeaseGuard, now: float) -> None:
        """Journal the host's promises to its peers, without a flush.

        The longest remaining time is stored with them, so that `restore` can cap them after a
        reboot.
        """
        longest_s = max(0.0, guard.promised_until - now)
        stored = encode({**guard.promises, LONGEST_PROMISE: longest_s})
        self._write_behind(ValueStored(name=PROMISES_KEY, value=stored.hex()))
        self._recorded_s = dict.fromkeys(guard.promises, longest_s)
        # After a power failure, the journal may end with any entry since the last sync.
        for lengths in (self._syncing_s, self._synced_s):
            for peer, length_s in lengths.items():
                lengths[peer] = min(length_s, self._recorded_s.get(peer, -math.inf))

    async def sync_promise(self, peer: str, promise_s: float) -> None:
        """Wait until the recorded promise to `peer`, of `promise_s` seconds, survives a power failure.

        `run` performs the sync, so it completes even if the caller is cancelled.
        """
        if promise_s <= self._synced_s.get(peer, -math.inf) + BOOT_S_MIN:
            return
        synced = self._next_sync = self._next_sync or anyio.Event()
        self._write_behind()
        await synced.wait()

    async def run(self) -> None:
        """Flush the journal after each recorded change and advance `durable`, until cancelled.

        The journal is also synced to disk if `sync_promise` has requested that. Without a thread or
        a file descriptor, the sync is repeated later, and the promise is not given until then.
        """
        while True:
            if not self._is_dirty:
                await self._dirtied.wait()
            self._is_dirty = False
            await self._flush()
            if self._next_sync is not None:
                await self._sync(self._next_sync)

    async def _flush(self) -> None:
        recorded = self._recorded
        await self._journal.write()
        self.durable = recorded

    async def _sync(self, synced: anyio.Event) -> None:
        self._next_sync, self._syncing_s = None, dict(self._recorded_s)
        while True:
            try:
                await self._journal.sync()
                break
            except (OSError, RuntimeError) as error:
                # After any other error, the kernel may have discarded the data.
                if not is_resource_shortage(error):
                    raise
                log.warning("lease.sync_postponed", why=str(error))
            await anyio.sleep(SYNC_RETRY_DELAY_S)
            await self._flush()
        self._synced_s = self._syncing_s
        synced.set()

    def _record_value(self, name: str, value: str) -> None:
        if self._journal.state.lease_values.get(name, "") != value:
            self._write_behind(ValueStored(name=name, value=value))

    def _write_behind(self, *changes: JournalChange) -> None:
        self._journal.write_behind(*changes)
        self._is_dirty = True
        self._dirtied.notify()


def _stored_fields(guard: LeaseGuard) -> tuple[object, ...]:
    return (
        guard.others,
        guard.lease_s,
        guard.fence_s,
        guard.grace_s,
        guard.host_epoch,
        # The version makes the next agent ignore the list of a former leader.
        guard.unbound,
    )
