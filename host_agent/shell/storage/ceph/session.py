"""The exchange between this host and the leader about one SR in Ceph.

Problem: the pool can blocklist only clients that it knows. Ceph forgets a silent watcher after 30 s,
and a client that has not written lately does not own the image's lock.

Mechanism: a process opens an image under a claim, as on a shared LUN. Before the process may write,
`record` reads the image's watchers, and waits until the leader has them in the event log. One loop
sends the host's complete state, and a second one executes the leader's orders.

Safety:
- A volume is reported as closed only when no caller holds it, and a later inventory shows no domain
  with it. Ceph's list of watchers is never taken as proof that a client has ended.
- `record` succeeds only through a request that has both the clients and a granted claim. A host
  that is declared dead before that request gets no grant, and one declared dead later is blocklisted.
- Nothing here runs in the lease's loop, and a hanging order delays no other claim.

A client's address is new for each process and image, and survives reconnections. The agent reads it
from the watchers at its own IP addresses, while:

- a guest that starts, resumes or has migrated is still paused;
- a guest is held for a disk that is plugged;
- a moved disk is still a mirror; or
- an import's qemu-nbd, through which qemu-img writes, has had no request.

See docs/design/leases-and-fencing.md#ceph.
"""

import asyncio
import math
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

import structlog

from host_agent.shell.ports.blocklist import RbdClients
from host_agent.shell.ports.notifier import Notifier
from host_agent.shell.storage.sr_session import GRANT_TIMEOUT_S, LeaderLink, Session, Waiter
from shared.process.backoff import Backoff
from shared.process.event_loop import loop_time
from shared.protocol.messages import DomainObservation
from shared.protocol.sr_access import (
    BlocklistOrder,
    BlocklistResult,
    SrRequest,
    SrResponse,
    merge_clients,
)
from shared.protocol.storage import StorageConfig
from shared.xenapi.errors import DiskLocked, SrBackendFailure, XenApiError

# Ceph cannot extend an entry, so the first one must outlast the client.
ENTRY_LIFETIME_S: Final = 10 * 365 * 86_400
# The interval of the check for entries that an administrator has removed.
RENEWAL_INTERVAL_S: Final = 600.0
LOOKUP_INTERVAL_S: Final = 60.0
RETRY_DELAY_S: Final = 1.0
RETRY_DELAY_S_MAX: Final = 30.0

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class CephHost:
    """The parts of a host that its Ceph sessions need. `inventory` is the hypervisor's."""

    clients: RbdClients
    inventory: Callable[[], Awaitable[tuple[DomainObservation, ...]]]


class CephSession(Session):
    """This host's open volumes and their clients in one SR.

    Attributes:
        is_detached: the session ends as soon as the leader knows that no volume is open.
    """

    def __init__(self, storage: StorageConfig, host: CephHost) -> None:
        super().__init__(storage)
        self._host, self.is_detached = host, False
        self._holds = Counter[str]()
        # The volumes that a domain may have open, or None before the first inventory.
        self._opened: frozenset[str] | None = None
        # The volumes whose holds have ended since the last inventory began.
        self._unheld = set[str]()
        self._is_opened_outdated = True
        self._clients: dict[str, tuple[str, ...]] = {}
        self._wanted_lookups: list[tuple[Collection[str], asyncio.Future[None]]] = []
        self._lookup_lock = asyncio.Lock()
        self._response, self._response_changed = SrResponse(term=0), Notifier()
        self._results: dict[BlocklistOrder, BlocklistResult] = {}
        self._retired: tuple[str, ...] = ()
        # The reason why the last attempt to execute the orders has failed, or "".
        self._failure = ""
        self._renew_at = self._looked_up_at = -math.inf
        self._renewed = frozenset[str]()

    # --- the callers

    @asynccontextmanager
    async def activate(self, volumes: Mapping[str, bool]) -> AsyncIterator[None]:
        """Wait until no other host can write to the volumes, and hold them while the block runs."""
        async with self._holding([name for name, writes in volumes.items() if writes]):
            await self._claim(volumes)
            yield

    async def record(self, volumes: Collection[str]) -> None:
        """Return when the event log has the clients that have these images open on this host.

        Raises:
            XenApiError: Ceph or the leader does not respond, or another host may write to an image.
        """
        async with self._holding(volumes):
            await self._look_up(volumes)
            await self._claim(dict.fromkeys(volumes, True))

    def refresh(self) -> None:
        """Check in the background whether domains have closed their volumes."""
        if self._opened or self._unheld:
            self._is_opened_outdated = True
            self.wake()

    @asynccontextmanager
    async def _holding(self, volumes: Collection[str]) -> AsyncIterator[None]:
        self._holds += Counter(volumes)
        try:
            yield
        finally:
            self._holds -= Counter(volumes)
            self._unheld.update(volumes)
            self.refresh()

    async def _claim(self, volumes: Mapping[str, bool]) -> None:
        waiter = Waiter(dict(volumes))
        self._claimants.append(waiter)
        try:
            await self._wait(waiter, GRANT_TIMEOUT_S)
        except XenApiError as error:
            ordered = [x.volume for x in self._response.blocklist if x.volume in volumes]
            if ordered and self._failure:
                why = f"its old RBD clients cannot be blocklisted: {self._failure}"
                raise DiskLocked(ordered[0], why) from error
            raise
        finally:
            self._claimants.remove(waiter)

    async def _look_up(self, volumes: Collection[str]) -> None:
        """Add the images' current clients to the state. Concurrent calls share one query."""
        mine = (volumes, asyncio.get_running_loop().create_future())
        self._wanted_lookups.append(mine)
        try:
            async with self._lookup_lock:
                if not mine[1].done():
                    await self._query(list(self._wanted_lookups))
            mine[1].result()
        finally:
            self._wanted_lookups.remove(mine)

    async def _query(self, batch: list[tuple[Collection[str], asyncio.Future[None]]]) -> None:
        batch = [each for each in batch if not each[1].done()]
        names = dict.fromkeys(name for volumes, _ in batch for name in volumes)
        try:
            found = await self._host.clients.watchers(self.storage, names)
        except (XenApiError, OSError) as error:
            for _, result in batch:
                result.set_exception(error)
            return
        for volumes, result in batch:
            for name in volumes:
                self._add_clients(name, found[name].local)
            if missing := [name for name in volumes if not found[name].local]:
                why = (
                    f"Ceph lists no client of the open image {missing[0]} at an address of this "
                    "host; check `ceph status` and `rbd status`"
                )
                result.set_exception(SrBackendFailure("", "", why))
            else:
                result.set_result(None)

    def _add_clients(self, volume: str, clients: tuple[str, ...]) -> None:
        if merged := merge_clients(self._clients.get(volume, ()), clients):
            self._clients[volume] = merged

    # --- the exchange with the leader

    async def run(self, link: LeaderLink) -> None:
        """Exchange the state with the leader, and obey it, until the session is closed."""
        async with asyncio.TaskGroup() as group:
            obeying = group.create_task(self._obey())
            await super().run(link)
            obeying.cancel()

    async def _exchange(self, link: LeaderLink) -> bool:
        if self._is_opened_outdated:
            await self._check_domains()
        if self._opened is None:
            return False
        active = dict.fromkeys(sorted({*self._holds, *self._unheld, *self._opened}), True)
        self._clients = {name: x for name, x in self._clients.items() if name in active}
        claimants = self._waiters()
        request = SrRequest(
            sr_uuid=self.storage.sr_uuid,
            term=self._term,
            active=active,
            claims=tuple(waiter.volumes for waiter in claimants),
            clients=dict(self._clients),
            blocklisted=tuple(self._results.values()),
            retired=self._retired,
        )
        if (response := await link.send(request)) is None:
            return False
        self._is_dirty |= response.term != self._term
        self._term = response.term
        if response.access is None:
            return False
        verdicts = [response.access] * len(claimants) if response.access.error else response.claims
        for waiter, verdict in zip(claimants, verdicts, strict=False):
            waiter.apply(verdict)
        if not response.access.error:
            self._accept(request, response)
        is_idle = not (active or self._holds or self._claimants)
        self.is_closed = is_idle and (self.is_detached or response.is_unknown)
        return not (response.access.error or self._is_opened_outdated or self._waiters())

    def _accept(self, request: SrRequest, response: SrResponse) -> None:
        """Forget the results that the leader has received, and pass its orders to `_obey`."""
        for result in request.blocklisted:
            self._results.pop(result.order, None)
        self._retired = tuple(x for x in self._retired if x in response.retire)
        self._response = response
        self._response_changed.notify()

    async def _check_domains(self) -> None:
        """Find out which volumes the domains have open. After a failure, all remain open."""
        self._is_opened_outdated, unheld = False, frozenset(self._unheld - self._holds.keys())
        self._unheld -= unheld
        try:
            domains = await self._host.inventory()
        except (XenApiError, OSError) as error:
            log.warning("sr.domains_not_read", sr=self.storage.sr_uuid, why=str(error))
            self._is_opened_outdated, self._unheld = True, self._unheld | unheld
            return
        paths = (disk.source.rpartition("/") for x in domains for disk in x.disks or ())
        self._opened = frozenset(name for pool, _, name in paths if pool == self.storage.location)

    # --- the leader's orders

    async def _obey(self) -> None:
        backoff = Backoff(initial_s=RETRY_DELAY_S, max_s=RETRY_DELAY_S_MAX)
        while True:
            response = self._response
            try:
                await self._execute_orders()
                await self._maintain_entries()
                await self._find_unrecorded_clients()
            except (XenApiError, OSError) as error:
                log.warning("sr.blocklist_failed", sr=self.storage.sr_uuid, why=str(error))
                await asyncio.sleep(backoff.next_delay_s())
                continue
            backoff = Backoff(initial_s=RETRY_DELAY_S, max_s=RETRY_DELAY_S_MAX)
            if response is self._response:
                await self._response_changed.wait(timeout_s=max(0, self._renew_at - loop_time()))

    async def _execute_orders(self) -> None:
        if not (orders := [x for x in self._response.blocklist if x not in self._results]):
            return
        clients, lifetime_s = self._host.clients, ENTRY_LIFETIME_S
        try:
            results = await clients.blocklist(self.storage, orders, lifetime_s=lifetime_s)
        except (XenApiError, OSError) as error:
            self._failure = error.parameters[-1] if isinstance(error, XenApiError) else str(error)
            raise
        fenced = [client for order in orders for client in order.clients]
        log.warning("sr.clients_blocklisted", sr=self.storage.sr_uuid, clients=fenced)
        self._failure = ""
        self._results |= {result.order: result for result in results}
        self.wake()

    async def _maintain_entries(self) -> None:
        """Shorten the entries of ended clients, and restore those of the others when they expire.

        A client has an entry for only an hour if librbd has broken its lock before the pool did.
        """
        response, clients = self._response, self._host.clients
        if ended := {x: s for x, s in response.retire.items() if x not in self._retired}:
            await clients.retire(self.storage, ended)
            self._retired += tuple(ended)
            self.wake()
        kept = [client for client in response.renew if client not in response.retire]
        if not kept:
            self._renew_at = math.inf
        elif loop_time() >= self._renew_at or not self._renewed.issuperset(kept):
            left_s = await clients.renew(self.storage, kept, lifetime_s=ENTRY_LIFETIME_S)
            self._renew_at = loop_time() + min(max(left_s, RETRY_DELAY_S), RENEWAL_INTERVAL_S)
        self._renewed = frozenset(kept)

    async def _find_unrecorded_clients(self) -> None:
        """Find the clients of an earlier agent's guests, which a restored log would not know."""
        names = sorted((self._opened or frozenset()) - {*self._clients, *self._holds})
        if names and loop_time() >= self._looked_up_at + LOOKUP_INTERVAL_S:
            self._looked_up_at = loop_time()
            for name, found in (await self._host.clients.watchers(self.storage, names)).items():
                self._add_clients(name, found.local)
            self.wake()
