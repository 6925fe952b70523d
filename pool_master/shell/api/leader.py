"""Tracks the leader for request handlers: this master, another master, or none."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

from pool_master.core.state.pool import Pool
from pool_master.shell.api.caller import LeaderServices
from pool_master.shell.http.addresses import without_port
from shared.xenapi.errors import HostIsSlave, HostStillBooting, SessionInvalid

# How long a call waits for a leader before it fails with HOST_STILL_BOOTING.
LEADER_TIMEOUT_S: Final = 15.0
LEADER_POLL_INTERVAL_S: Final = 0.1
# How long a login waits for an unresponsive leader to be replaced. After that, the client is
# redirected to it anyway, because it may be reachable for clients only.
REDIRECT_TIMEOUT_S: Final = 8.0


async def _assume_leading(_address: str) -> bool:
    return True


class LeaderTracker:
    """This master's knowledge of the current leader, with methods that wait for a leader.

    Attributes:
        services: the leader's services, or None while this master is not the leader.
        address: returns the address of the other master that leads, or "" if none is known.
        is_leading: asks the master at an address whether it is the leader.
        followed_pool: returns the pool state as far as this master has read the event log.
        is_closed: this master is shutting down.
    """

    def __init__(self) -> None:
        self.services: LeaderServices | None = None
        self.address: Callable[[], str] = str
        self.is_leading: Callable[[str], Awaitable[bool]] = _assume_leading
        self.followed_pool: Callable[[], Pool] = Pool
        self.is_closed = False
        self._changed = asyncio.Event()

    def close(self) -> None:
        """Mark the master as shutting down, so that calls stop waiting for a leader."""
        self.is_closed = True
        self._changed.set()

    def begin(self, services: LeaderServices) -> None:
        """Record that this master is now the leader, and wake the waiting calls."""
        self.services = services
        self._changed.set()

    def end(self) -> None:
        """Record that this master no longer leads, and wake the calls that wait for changes."""
        services, self.services = self.services, None
        self._changed.clear()
        if services is not None:
            services.changes.end()

    def _is_leaderless(self) -> bool:
        """Return whether no leader is known.

        This includes a master that cannot confirm its own leadership, because another may have
        taken over.
        """
        if self.services is not None:
            return not self.services.is_current()
        return not self.address()

    async def require_services(self, timeout_s: float = LEADER_TIMEOUT_S) -> LeaderServices:
        """Return this master's leader services, waiting up to `timeout_s` for a leader.

        Raises:
            HostIsSlave: another master is the leader.
            HostStillBooting: no leader is known.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while self._is_leaderless() and not self.is_closed:
            if loop.time() >= deadline:
                raise HostStillBooting()
            # Polled, because there is no notification when another master wins or a renewal
            # succeeds.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LEADER_POLL_INTERVAL_S):
                    await (
                        asyncio.sleep(LEADER_POLL_INTERVAL_S)
                        if self.services
                        else self._changed.wait()
                    )
        if self.services is None:
            address = self.address()
            raise HostIsSlave(address) if address else HostStillBooting()
        return self.services

    async def services_for_login(
        self, requested_port: int | None = None, only_address: str = ""
    ) -> LeaderServices:
        """Return the leader services for a login, or redirect the client to a verified leader.

        The death of a leader is detected only seconds later, and a newly elected master may still
        fail to take over. Xen Orchestra follows only one redirect. After a second one, it would
        consider the pool lost or never get a session. The other master is therefore asked whether
        it leads, for up to REDIRECT_TIMEOUT_S.

        Args:
            requested_port: the port that the client has used. It is removed from the leader's
                address, because Xen Orchestra treats the address as a host name and keeps its port.
            only_address: replaces the leader's address, for a client whose next attempt at that
                address will be forwarded.

        Raises:
            HostIsSlave: another master is the leader.
            HostStillBooting: no leader is known.
        """
        deadline = asyncio.get_running_loop().time() + REDIRECT_TIMEOUT_S
        while True:
            try:
                return await self.require_services()
            except HostIsSlave as error:
                address = error.description[1]
                has_timed_out = asyncio.get_running_loop().time() >= deadline
                if has_timed_out or self.is_closed or await self.is_leading(address):
                    address = only_address or without_port(address, requested_port)
                    raise HostIsSlave(address) from error
            await asyncio.sleep(LEADER_POLL_INTERVAL_S)

    async def services_for_session(
        self, session: str, poll_deadline: float | None = None
    ) -> LeaderServices:
        """Return this master's leader services for a call that has a session.

        Args:
            poll_deadline: the event loop's time at which a long poll for events ends; None for
                other calls. A long poll waits for a leader until then, because Xen Orchestra treats
                HOST_STILL_BOOTING as the loss of the pool and retries only a minute later.

        Raises:
            SessionInvalid: another master is the leader, or `poll_deadline` has passed. Clients log
                in again only on this error, and the login then redirects them to the leader.
            HostStillBooting: no leader is known.
        """
        timeout_s = LEADER_TIMEOUT_S
        if poll_deadline is not None:
            timeout_s = poll_deadline - asyncio.get_running_loop().time()
        try:
            return await self.require_services(timeout_s)
        except HostIsSlave as error:
            raise SessionInvalid(session) from error
        except HostStillBooting as error:
            if self.is_closed or poll_deadline is None:
                raise
            raise SessionInvalid(session) from error
