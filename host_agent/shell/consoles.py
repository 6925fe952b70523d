"""Gives masters access to the consoles of this host's guests, and to the host console.

A guest console belongs to one incarnation and ends with it. A console that is not read for
IDLE_TIMEOUT_S is closed, so that a dead master leaves nothing open. A serial console has only one
reader: opening it again closes the previous session. Opening a console wakes a sleeping guest.
"""

import asyncio
import contextlib
from dataclasses import dataclass, field
from typing import Final

from host_agent.shell.host_console.process import HostConsole
from host_agent.shell.ports.consoles import Consoles, ConsoleStream
from host_agent.shell.ports.hypervisor import Hypervisor, HypervisorUnavailable
from shared.limits.quotas import HOST_CONSOLES
from shared.protocol.messages import DomainObservation
from shared.protocol.requests.console import (
    CHUNK_BYTES_MAX,
    READ_WAIT_S,
    CloseConsole,
    ConsoleBytes,
    ConsoleEnded,
    ConsoleMessage,
    ConsoleResponse,
    OpenConsole,
    ReadConsole,
    WriteConsole,
)
from shared.xenapi.enums import ConsoleProtocol, PowerState
from shared.xenapi.errors import OperationNotAllowed, VmBadPowerState, XenApiError

CONSOLES_MAX: Final = HOST_CONSOLES.total_max
IDLE_TIMEOUT_S: Final = 60.0
WRITE_TIMEOUT_S: Final = 20.0


@dataclass(slots=True)
class _Session:
    """An open console, with the request that opened it."""

    request: OpenConsole
    stream: ConsoleStream
    idle_timer: asyncio.TimerHandle
    read_lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def endpoint(self) -> tuple[str, ConsoleProtocol]:
        """The VM UUID and the protocol, which together identify the guest's console."""
        return self.request.vm_uuid, self.request.protocol


class ConsoleService:
    """Serves the masters' requests to open, read, write and close consoles."""

    def __init__(
        self, hypervisor: Hypervisor, consoles: Consoles, host_console: HostConsole
    ) -> None:
        self._hypervisor = hypervisor
        self._consoles = consoles
        self._host_console = host_console
        self._sessions: dict[str, _Session] = {}

    def close(self) -> None:
        """Close all consoles."""
        for console in tuple(self._sessions):
            self._close_session(console)

    async def handle_request(self, request: ConsoleMessage) -> ConsoleResponse:
        """Open, read, write or close a console, and return the response for the master.

        A successful open, write or close returns empty `ConsoleBytes`, and so does a read if no
        output arrives within READ_WAIT_S. An error, the end of the stream or an unknown console
        yields `ConsoleEnded`. An open fails if CONSOLES_MAX consoles are already open. Opening a
        guest's serial console closes any other session on it. A failed read or write closes the
        session.
        """
        if isinstance(request, OpenConsole):
            try:
                return await self._connect(request)
            except XenApiError as error:
                return ConsoleEnded(code=error.code, parameters=tuple(error.description[1:]))
        console = self._sessions.get(request.console)
        if console is None:
            return ConsoleEnded()
        match request:
            case ReadConsole():
                return await self._read(console)
            case WriteConsole():
                return await self._write(console, request.data)
            case CloseConsole():
                self._close_session(request.console)
                return ConsoleBytes()

    # --- opening

    async def _connect(self, request: OpenConsole) -> ConsoleResponse:
        if request.console in self._sessions:
            return ConsoleBytes()
        try:
            stream = await self._open_stream(request)
        except OSError as error:
            raise OperationNotAllowed(f"the console cannot be opened: {error}") from error
        if len(self._sessions) >= CONSOLES_MAX:
            stream.close()
            raise OperationNotAllowed(
                f"this host has reached its limit of {CONSOLES_MAX} open consoles"
            )
        if request.protocol is ConsoleProtocol.VT100 and request.vm_uuid:
            self._close_other_readers(request)
        self._sessions[request.console] = _Session(
            request, stream, self._start_idle_timer(request.console)
        )
        return ConsoleBytes()

    async def _open_stream(self, request: OpenConsole) -> ConsoleStream:
        if not request.vm_uuid:
            return await self._host_console.open(request.protocol)
        seen = await self._active_domain(request)
        if seen.is_asleep:
            # The console of a guest that cannot be woken is needed to repair it.
            with contextlib.suppress(XenApiError):
                await self._hypervisor.wake(seen.vm_uuid, seen.incarnation)
        return await self._consoles.open(seen, request.protocol)

    async def _active_domain(self, request: OpenConsole) -> DomainObservation:
        """Return the active domain of the requested incarnation.

        Raises:
            VmBadPowerState: that incarnation is not active.
            OperationNotAllowed: the hypervisor is unavailable.
        """
        try:
            seen = await self._hypervisor.observe(request.vm_uuid)
        except HypervisorUnavailable as error:
            raise OperationNotAllowed(f"the hypervisor is not responding: {error}") from error
        if seen is None or seen.incarnation != request.incarnation or seen.domid < 0:
            raise VmBadPowerState(
                request.vm_uuid,
                expected=(PowerState.RUNNING, PowerState.PAUSED),
                actual=PowerState.HALTED,
            )
        return seen

    def _close_other_readers(self, request: OpenConsole) -> None:
        """Close the sessions that are open on the same console of the same guest."""
        endpoint = (request.vm_uuid, request.protocol)
        for name, other in tuple(self._sessions.items()):
            if other.endpoint == endpoint:
                self._close_session(name)

    def _start_idle_timer(self, console: str) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(IDLE_TIMEOUT_S, self._close_session, console)

    def _close_session(self, console: str) -> None:
        session = self._sessions.pop(console, None)
        if session is not None:
            session.idle_timer.cancel()
            session.stream.close()

    # --- data transfer

    async def _read(self, session: _Session) -> ConsoleResponse:
        name = session.request.console
        session.idle_timer.cancel()
        session.idle_timer = self._start_idle_timer(name)
        try:
            async with asyncio.timeout(READ_WAIT_S), session.read_lock:
                data = await session.stream.read()
        except TimeoutError:
            return ConsoleBytes()
        except OSError:
            data = b""
        if not data:
            self._close_session(name)
            return ConsoleEnded()
        assert len(data) <= CHUNK_BYTES_MAX
        return ConsoleBytes(data=data)

    async def _write(self, session: _Session, data: bytes) -> ConsoleResponse:
        try:
            async with asyncio.timeout(WRITE_TIMEOUT_S):
                await session.stream.write(data)
        except OSError:  # Includes TimeoutError, if the guest accepts no input.
            self._close_session(session.request.console)
            return ConsoleEnded()
        return ConsoleBytes()
