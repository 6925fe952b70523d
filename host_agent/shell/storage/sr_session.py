"""The exchange between this host and the leader about one SR on a shared LUN.

Problem: the leader must know every volume that this host may write to, although messages get lost,
the agent restarts, and LVM's processes outlive their callers.

Mechanism: one loop sends the host's complete state, and applies the response. The state is the
granted claims, the kernel's mappings, the metadata lock and the LUN's keys. The loop runs when the
state changes, while a caller waits, and every KEY_CHECK_INTERVAL_S.

Safety:
- A volume is reported as released only after its claim has ended and its mapping is gone. The lock
  is reported as released only when no LVM process can write any more (I39).
- A grant becomes part of the state before the next request is built, and a late response is never
  read.
- The host registers a key only on the leader's command, and only while it has a lease (I43).

See docs/design/leases-and-fencing.md#shared-luns.
"""

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from typing import Final

import structlog

from host_agent.shell.ports.luns import Luns
from host_agent.shell.ports.lvm import Lvm
from host_agent.shell.ports.notifier import Notifier
from shared.process.backoff import Backoff
from shared.process.event_loop import loop_time
from shared.protocol.sr_access import SrRequest, SrResponse, Verdict
from shared.protocol.storage import StorageConfig
from shared.storage.luns import SHARED_GROUP_PREFIX, Reservation
from shared.xenapi.errors import ReportedError, SrBusy, VdiInUse, XenApiError

KEY_CHECK_INTERVAL_S: Final = 10.0
# These waits cover a leader change and a slow preemption.
GRANT_TIMEOUT_S: Final = 60.0
LOCK_TIMEOUT_S: Final = 120.0
RETRY_DELAY_S: Final = 0.05
# A waiting caller is retried often enough to keep its position in the leader's queue for the lock.
WAITING_RETRY_DELAY_S_MAX: Final = 0.4
RETRY_DELAY_S_MAX: Final = 3.0
_NO_LEADER: Final = tuple(SrBusy("the pool's leader does not respond").description)
_OWN_CHANGE: Final = tuple(
    SrBusy("this host has not finished its earlier changes of the SR's metadata").description
)

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaderLink:
    """The agent's services that a session needs.

    Attributes:
        send: fills in the sender's fields of a request, and returns the leader's response or None.
        has_lease: returns whether the host has a valid lease.
    """

    send: Callable[[SrRequest], Awaitable[SrResponse | None]]
    has_lease: Callable[[], bool]


@dataclass(slots=True, eq=False)
class Waiter:
    """A caller's request for volumes or for the lock, with the last obstacle."""

    volumes: dict[str, bool] = field(default_factory=dict)
    error: tuple[str, ...] = _NO_LEADER
    may_fence: bool = True
    is_granted: bool = False
    is_decided: asyncio.Event = field(default_factory=asyncio.Event)

    def apply(self, verdict: Verdict) -> None:
        """Take the leader's verdict, and wake the caller unless it must keep waiting."""
        self.error, self.is_granted = verdict.error, not verdict.error
        if self.is_granted or verdict.is_final:
            self.is_decided.set()

    @property
    def is_waiting(self) -> bool:
        """Whether the request has been neither granted nor finally refused."""
        return not self.is_decided.is_set()


class Session(ABC):
    """The loop that exchanges one SR's state with the leader, and the callers that wait for it.

    Attributes:
        is_closed: the host has left the SR, or the pool does not know the SR and nothing is held.
    """

    def __init__(self, storage: StorageConfig) -> None:
        self.storage, self.is_closed, self._term = storage, False, 0
        self._claimants: list[Waiter] = []
        self._is_dirty, self._changed = False, Notifier()

    def wake(self) -> None:
        """Make the loop send a request immediately."""
        self._is_dirty = True
        self._changed.notify()

    async def _wait(self, waiter: Waiter, timeout_s: float) -> None:
        """Wait for a decision, and raise the last obstacle unless it is a grant."""
        self.wake()
        try:
            async with asyncio.timeout(timeout_s):
                await waiter.is_decided.wait()
        except TimeoutError:
            pass
        except asyncio.CancelledError:
            self.wake()  # The log may have a grant that must be released.
            raise
        if not waiter.is_granted:
            self.wake()
            raise ReportedError(*waiter.error)

    async def run(self, link: LeaderLink) -> None:
        """Exchange the state with the leader until the session is closed."""
        backoff = Backoff(initial_s=RETRY_DELAY_S, max_s=RETRY_DELAY_S_MAX)
        while not self.is_closed:
            self._is_dirty = False
            is_settled = await self._exchange(link)
            if is_settled or self._is_dirty:
                backoff = Backoff(initial_s=RETRY_DELAY_S, max_s=RETRY_DELAY_S_MAX)
            delay_s = KEY_CHECK_INTERVAL_S if is_settled else backoff.next_delay_s()
            if self._waiters():
                delay_s = min(delay_s, WAITING_RETRY_DELAY_S_MAX)
            if not (self._is_dirty or self.is_closed):
                await self._changed.wait(timeout_s=delay_s)

    def _waiters(self) -> list[Waiter]:
        return [waiter for waiter in self._claimants if waiter.is_waiting]

    @abstractmethod
    async def _exchange(self, link: LeaderLink) -> bool:
        """Send the state and obey the response; return whether nothing is left to do."""


class SrSession(Session):
    """This host's claims, lock and key in one SR.

    Attributes:
        claims: the granted volumes that the driver has not released, each with its write access.
        reached_at: the loop's time at which the LUN last responded to a reading of its keys.
    """

    def __init__(self, storage: StorageConfig, luns: Luns, lvm: Lvm) -> None:
        super().__init__(storage)
        self._luns, self._lvm = luns, lvm
        self.claims: dict[str, bool] = {}
        self._group = SHARED_GROUP_PREFIX + storage.sr_uuid
        # The volumes that the kernel may have mapped, whether or not they are claimed.
        self._mapped: dict[str, bool] = {}
        self._is_mapped_outdated = True
        # The callers that wait for the metadata lock, in order. At most one is granted.
        self._lockers: list[Waiter] = []
        self._leaver: Waiter | None = None
        # An LVM process may outlive its caller, or the previous agent.
        self._may_be_changing = True
        self._frees: tuple[str, ...] = ()
        self._key = 0
        self._lun: Reservation | None = None
        self._preempted: tuple[int, ...] = ()
        self._logged: dict[str, str] = {}
        self._last_commands: tuple[object, ...] = ()
        self._checked_at = self.reached_at = -math.inf

    # --- the callers

    async def claim(self, volumes: Mapping[str, bool]) -> None:
        """Wait for the leader's grant of the volumes. Without any, wait for access to the SR."""
        waiter = Waiter(dict(volumes))
        self._claimants.append(waiter)
        try:
            await self._wait(waiter, GRANT_TIMEOUT_S)
            self.claims = _merged(self.claims, waiter.volumes)
        finally:
            self._claimants.remove(waiter)

    def end_writes(self, name: str) -> None:
        """Turn the volume's claim, if it has one, into a claim for reading."""
        if name in self.claims:
            self.claims[name] = False
        self._is_mapped_outdated = True
        self.wake()

    def release(self, names: Collection[str]) -> None:
        """End the claims of these volumes. The leader is told once their mappings are gone."""
        self._mapped |= {name: self.claims.pop(name) for name in names if name in self.claims}
        self._is_mapped_outdated = True
        self.wake()

    @asynccontextmanager
    async def metadata_change(
        self, frees: Collection[str], *, may_fence: bool = True
    ) -> AsyncIterator[None]:
        """Hold the SR's metadata lock during the block, and until LVM's process has exited."""
        error = _OWN_CHANGE if self._lockers or self._may_be_changing else _NO_LEADER
        waiter = Waiter(dict.fromkeys(frees, True), error, may_fence)
        self._lockers.append(waiter)
        try:
            await self._wait(waiter, LOCK_TIMEOUT_S)
            yield
        finally:
            self._may_be_changing |= waiter.is_granted
            self._lockers.remove(waiter)
            self.wake()

    async def leave(self) -> None:
        """Unregister the key, unless the leader needs it to retain the reservation."""
        self._leaver = Waiter()
        self._checked_at = -math.inf
        try:
            await self._wait(self._leaver, GRANT_TIMEOUT_S)
        finally:
            self._leaver = None

    # --- the loop

    def _waiters(self) -> list[Waiter]:
        waiters = (*self._claimants, *self._lockers, self._leaver)
        return [waiter for waiter in waiters if waiter is not None and waiter.is_waiting]

    async def _exchange(self, link: LeaderLink) -> bool:
        """Send the state and obey the response; return whether nothing is left to do."""
        is_check_due = self._lun is None or loop_time() >= self._checked_at + KEY_CHECK_INTERVAL_S
        if is_check_due:
            await self._check_keys(link)
        needs_mappings = is_check_due or self._is_mapped_outdated or self._may_be_changing
        if needs_mappings and not await self._check_kernel():
            return False
        claimants = [waiter for waiter in self._claimants if waiter.is_waiting]
        locker, leaver = self._next_locker(), self._leaver
        request = self._request(claimants, locker)
        response = await link.send(request)
        if response is None:
            return False
        if response.term != self._term:
            # After a restore of the log, only a new reading shows the hosts that it does not know.
            self._term, self._checked_at = response.term, -math.inf
            self._is_dirty = True
        if response.access is None:
            return False
        if leaver is not None:
            await self._finish_leaving(leaver, request, response)
            return False
        for waiter, verdict in zip(claimants, response.claims, strict=False):
            waiter.apply(verdict)
        self._apply_lock_verdict(locker, response)
        for waiter in self._waiters() if response.access.error else ():
            waiter.apply(response.access)
        await self._obey(link, request, response)
        self.is_closed = response.is_unknown and self._is_idle()
        is_pending = self._may_be_changing or self._is_mapped_outdated or self._waiters()
        return not (response.access.error or response.revoked or is_pending)

    def _is_idle(self) -> bool:
        return not (self.claims or self._mapped or self._holds_lock() or self._waiters())

    def _holds_lock(self) -> bool:
        return self._may_be_changing or any(waiter.is_granted for waiter in self._lockers)

    def _next_locker(self) -> Waiter | None:
        waiting = (waiter for waiter in self._lockers if waiter.is_waiting)
        return None if self._holds_lock() else next(waiting, None)

    def _apply_lock_verdict(self, locker: Waiter | None, response: SrResponse) -> None:
        if locker is not None and locker in self._lockers and response.lock is not None:
            locker.apply(response.lock)
            self._frees = tuple(locker.volumes)
            # A change that waits for another host's volume must not delay the other changes.
            if response.lock.error[:1] == (VdiInUse.code,):
                self._lockers.remove(locker)
                self._lockers.append(locker)
        # These callers may hold the stale claims that keep a fenced host from getting a key.
        if response.access is not None and any(name in self.claims for name in response.stale):
            for waiter in [waiter for waiter in self._lockers if waiter.is_waiting]:
                waiter.apply(Verdict(error=response.access.error, is_final=True))

    def _request(self, claimants: list[Waiter], wanted: Waiter | None) -> SrRequest:
        granted = (waiter.volumes for waiter in self._claimants if waiter.is_granted)
        holds_lock = self._holds_lock()
        return SrRequest(
            sr_uuid=self.storage.sr_uuid,
            term=self._term,
            key=self._key,
            lun=self._lun,
            preempted=self._preempted,
            active=_merged(self._mapped, self.claims, *granted),
            claims=tuple(waiter.volumes for waiter in claimants),
            holds_lock=holds_lock,
            wants_lock=wanted is not None,
            frees=tuple(wanted.volumes) if wanted else self._frees if holds_lock else (),
            may_fence=wanted is None or wanted.may_fence,
            is_leaving=self._leaver is not None,
        )

    async def _check_kernel(self) -> bool:
        """Find out which volumes are mapped, and whether an LVM process is still running.

        While such a process runs, it may still map a volume, so no volume counts as released. The
        result is False if the kernel's state could not be read.
        """
        before, was_changing = frozenset(self._mapped), self._may_be_changing
        self._is_mapped_outdated = False
        try:
            is_changing = await self._lvm.is_changing(self._group)
            active = [x for x in await self._lvm.list_active() if x.group == self._group]
        except (XenApiError, OSError) as error:
            log.warning("sr.mappings_not_read", sr=self.storage.sr_uuid, why=str(error))
            self._is_mapped_outdated = True
            return False
        if was_changing:
            self._may_be_changing = is_changing
        kept = {x: writes for x, writes in self._mapped.items() if is_changing or x not in before}
        self._mapped = kept | {volume.name: volume.is_writable for volume in active}
        self._is_mapped_outdated |= is_changing
        return True

    # --- keys

    async def _check_keys(self, link: LeaderLink) -> None:
        """Read the LUN's keys, after registering this host's key on the paths that lack it."""
        self._checked_at, self._lun = loop_time(), None
        with self._logging_errors("sr.paths_not_registered"):
            if self._key and link.has_lease():
                await self._luns.register_paths(self.storage, self._key)
        with self._logging_errors("sr.keys_not_read"):
            self._lun = await self._luns.reservation(self.storage)
            self.reached_at = loop_time()

    async def _obey(self, link: LeaderLink, request: SrRequest, response: SrResponse) -> None:
        """Register and preempt keys as the leader commands, and then read the keys again."""
        lun, key = request.lun, response.key
        self._preempted = ()
        self._is_mapped_outdated |= bool(response.stale)
        if response.access is not None and response.access.error:
            self._checked_at = -math.inf
        if lun is None or not key or not link.has_lease():
            return
        # A revoked key may be gone while the array still aborts its commands. Only a preemption
        # that has returned is proof, so it is sent for an absent key too.
        victims = tuple(dict.fromkeys((*response.revoked, *response.preempt)))
        if key in lun.keys:
            self._key = key
        if key in lun.keys and not victims:
            return
        self._checked_at = -math.inf
        with self._logging_errors("sr.keys_not_changed"):
            if key not in lun.keys:
                await self._luns.register(self.storage, key)
                log.info("sr.key_registered", sr=self.storage.sr_uuid, key=f"{key:#x}")
            for victim in victims:
                await self._preempt(key, victim)
            self._is_dirty |= self._is_new(response)

    async def _preempt(self, own: int, victim: int) -> None:
        started_at = loop_time()
        await self._luns.preempt(self.storage, own, victim)
        self._preempted += (victim,)
        took_s = round(loop_time() - started_at, 2)
        log.warning("sr.key_preempted", sr=self.storage.sr_uuid, key=f"{victim:#x}", took_s=took_s)

    def _is_new(self, response: SrResponse) -> bool:
        """Return whether these commands differ from the last ones, so that a failure cannot spin."""
        commands = response.key, response.preempt, response.revoked
        is_new, self._last_commands = commands != self._last_commands, commands
        return is_new

    async def _finish_leaving(
        self, leaver: Waiter, request: SrRequest, response: SrResponse
    ) -> None:
        """Unregister the key if the leader allows that, and close the session once it is gone."""
        assert response.access is not None
        self._is_mapped_outdated = True
        if response.access.error:
            leaver.apply(response.access)
        elif response.key or request.lun is None or self._key not in request.lun.keys:
            self.is_closed = True
            leaver.apply(response.access)
        else:
            self._checked_at = -math.inf
            try:
                await self._luns.unregister(self.storage, self._key)
            except XenApiError as error:
                leaver.apply(Verdict(error=tuple(error.description)))

    @contextmanager
    def _logging_errors(self, event: str) -> Iterator[None]:
        """Suppress a failure of the storage, and log it unless it repeats the previous one."""
        try:
            yield
        except (XenApiError, OSError) as error:
            if self._logged.get(event) != str(error):
                log.warning(event, sr=self.storage.sr_uuid, why=str(error))
            self._logged[event] = str(error)
        else:
            self._logged.pop(event, None)


def _merged(*claims: Mapping[str, bool]) -> dict[str, bool]:
    """Combine claims. A volume is writable if it is writable in any of them."""
    merged: dict[str, bool] = {}
    for each in claims:
        merged |= {name: writes or merged.get(name, False) for name, writes in each.items()}
    return merged
