"""The coordinator for SRs on shared LUNs and in Ceph, which asks the leader for every grant."""

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractAsyncContextManager
from functools import partial
from itertools import count
from typing import Final

import structlog
from msgspec.structs import replace

from host_agent.shell.ports.journal import Journal, is_start_durable
from host_agent.shell.ports.luns import Luns
from host_agent.shell.ports.lvm import Lvm
from host_agent.shell.ports.notifier import Notifier
from host_agent.shell.storage.ceph.session import CephHost, CephSession
from host_agent.shell.storage.sr_session import KEY_CHECK_INTERVAL_S, LeaderLink, Session, SrSession
from shared.messaging.bus import Bus, BusUnavailable
from shared.process.event_loop import loop_time
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.messages import ReportBatch
from shared.protocol.sr_access import SrRequest, SrResponse
from shared.protocol.storage import StorageConfig

# The timeout is short, because a request that is sent while there is no leader gets no response.
RESPONSE_TIMEOUT_S: Final = 3.0

log = structlog.get_logger(__name__)


class SrRequestSender:
    """Numbers the requests of one run of the agent, and sends them on its topic for reports."""

    def __init__(
        self, bus: Bus, topic: str, *, journal: Journal, boot_id: str, host_epoch: Callable[[], int]
    ) -> None:
        self._bus, self._topic, self._journal, self._boot_id = bus, topic, journal, boot_id
        self._host_epoch, self._serials = host_epoch, count(1)

    async def send(self, request: SrRequest) -> SrResponse | None:
        """Send a request once, and return the response, or None if there is no valid one."""
        if not is_start_durable(self._journal):
            return None  # The next agent could send other requests with the same numbers.
        state, serial, host_epoch = self._journal.state, next(self._serials), self._host_epoch()
        request = replace(request, journal=state.journal, epoch=state.epoch, serial=serial)
        data = encode(ReportBatch(reports=(), boot_id=self._boot_id, sr_request=request))
        try:
            answer = await self._bus.request(self._topic, data, timeout_s=RESPONSE_TIMEOUT_S)
            response = decode(answer, SrResponse)
        except (BusUnavailable, DecodeError) as error:
            log.info("sr.request_not_answered", sr=request.sr_uuid, why=str(error))
            return None
        # A command to register a key is void after a leader change, or the host's own fencing.
        is_current = response.term >= self._journal.state.highest_term
        return response if is_current and host_epoch == self._host_epoch() else None


class PoolCoordinator:
    """Implements `SrCoordinator`, and has one session for each SR. The agent calls `run`."""

    def __init__(self, luns: Luns, lvm: Lvm, ceph: CephHost | None = None) -> None:
        self._luns, self._lvm, self._ceph = luns, lvm, ceph
        self._ceph_sessions: dict[str, CephSession] = {}
        self._sessions: dict[str, SrSession] = {}
        self._opened = Notifier()

    async def run(self, sender: SrRequestSender, has_lease: Callable[[], bool]) -> None:
        """Run the sessions until cancelled, including those of the previous agent's SRs."""
        link, running = LeaderLink(send=sender.send, has_lease=has_lease), set[Session]()
        for storage in self._luns.connected():
            self._session(storage)
        async with asyncio.TaskGroup() as group:
            while True:
                self._sessions = {x: s for x, s in self._sessions.items() if not s.is_closed}
                self._ceph_sessions = {
                    x: s for x, s in self._ceph_sessions.items() if not s.is_closed
                }
                for session in (*self._sessions.values(), *self._ceph_sessions.values()):
                    if session not in running:
                        running.add(session)
                        task = group.create_task(session.run(link))
                        task.add_done_callback(partial(lambda s, _: running.discard(s), session))
                await self._opened.wait()

    def wake(self) -> None:
        """Contact the leader immediately, because it is new or reachable again."""
        for session in (*self._sessions.values(), *self._ceph_sessions.values()):
            session.wake()

    def ceph_session(self, storage: StorageConfig) -> CephSession | None:
        """Return the SR's session, which is opened if necessary; None unless the SR is in Ceph."""
        if self._ceph is None or not storage.kind.needs_blocklisting:
            return None
        session = self._ceph_sessions.get(storage.sr_uuid)
        if session is None or session.is_closed:
            session = self._ceph_sessions[storage.sr_uuid] = CephSession(storage, self._ceph)
            self._opened.notify()
        return session

    def refresh_ceph_sessions(self) -> None:
        """Check in the background whether guests have closed their RBD images."""
        for session in self._ceph_sessions.values():
            session.refresh()

    def has_reached_lun(self, sr_uuid: str) -> bool:
        """Return whether the SR is on a LUN whose periodic reading of the keys is up to date."""
        session = self._sessions.get(sr_uuid)
        return session is not None and loop_time() - session.reached_at <= KEY_CHECK_INTERVAL_S + 1

    def _session(self, storage: StorageConfig) -> SrSession:
        session = self._sessions.get(storage.sr_uuid)
        if session is None or session.is_closed:
            session = self._sessions[storage.sr_uuid] = SrSession(storage, self._luns, self._lvm)
            self._opened.notify()
        return session

    async def join(self, storage: StorageConfig) -> None:
        """Return when the host has a key, and no unknown key is on the LUN."""
        session = self._session(storage)
        session.storage = storage
        await session.claim({})

    async def leave(self, storage: StorageConfig) -> None:
        """Give up the host's key. A key on an unreachable LUN stays registered and valid."""
        await self._session(storage).leave()

    async def claim(self, storage: StorageConfig, volumes: Mapping[str, bool]) -> None:
        """Return when the event log records the volumes as active on this host."""
        await self._session(storage).claim(volumes)

    def claims(self) -> dict[str, tuple[str, ...]]:
        """Return the claimed volumes by the UUID of their SR."""
        return {uuid: tuple(x.claims) for uuid, x in self._sessions.items() if x.claims}

    def end_writes(self, sr_uuid: str, name: str) -> None:
        """Turn a claim into a claim for reading, and notify the leader in the background."""
        if session := self._sessions.get(sr_uuid):
            session.end_writes(name)

    async def release(self, sr_uuid: str, names: Collection[str]) -> None:
        """End the claims of the volumes, and notify the leader in the background."""
        if session := self._sessions.get(sr_uuid):
            session.release(names)

    def metadata_change(
        self, storage: StorageConfig, *, frees: Collection[str] = (), may_fence: bool = True
    ) -> AbstractAsyncContextManager[None]:
        """Hold the SR's metadata lock, which the event log records, while the block runs."""
        return self._session(storage).metadata_change(frees, may_fence=may_fence)
