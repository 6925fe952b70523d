"""The master's side of a console connection, which uses NATS requests to the host.

Once a console is open, any error closes it, and the viewer must reconnect.
"""

from typing import Final

from pool_master.core.devices.console import ConsoleTarget
from shared.messaging.bus import Bus, BusUnavailable
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.requests.console import (
    OPEN_TIMEOUT_S,
    CloseConsole,
    ConsoleBytes,
    ConsoleEnded,
    ConsoleMessage,
    ConsoleResponse,
    OpenConsole,
    ReadConsole,
    WriteConsole,
)
from shared.xenapi.errors import CannotContactHost, ReportedError

# Longer than the time for which a host lets a read or write block.
RESPONSE_TIMEOUT_S: Final = 30.0


class HostConsole:
    """A connection to one console on a host. `name` identifies the connection to the host."""

    def __init__(self, bus: Bus, topic: str, name: str) -> None:
        self._bus = bus
        self._topic = topic
        self._name = name

    async def open(self, target: ConsoleTarget) -> None:
        """Ask the host to connect to the console.

        Raises:
            CannotContactHost: the host does not respond.
            ReportedError: the host rejects the request.
        """
        vm = target.vm
        request = OpenConsole(
            console=self._name,
            vm_uuid="" if vm.is_control_domain else vm.uuid,
            incarnation=vm.incarnation,
            protocol=target.console.protocol,
        )
        try:
            response = await self._request(request, OPEN_TIMEOUT_S)
        except BusUnavailable as error:
            raise CannotContactHost(vm.resident_on) from error
        if isinstance(response, ConsoleEnded):
            raise ReportedError(response.code or "OPERATION_NOT_ALLOWED", *response.parameters)

    async def read(self) -> bytes:
        """Wait for the guest's next output.

        Return b"" when the console has closed or the host does not respond.
        """
        while isinstance(
            response := await self._request_or_end(ReadConsole(console=self._name)), ConsoleBytes
        ):
            if response.data:
                return response.data
        return b""

    async def write(self, data: bytes) -> None:
        """Send input to the guest.

        Raises:
            BrokenPipeError: the console has closed, or the host does not respond.
        """
        response = await self._request_or_end(WriteConsole(console=self._name, data=data))
        if isinstance(response, ConsoleEnded):
            raise BrokenPipeError("the console has closed")

    async def close(self) -> None:
        """Ask the host to close the console."""
        await self._request_or_end(CloseConsole(console=self._name))

    async def _request_or_end(self, request: ConsoleMessage) -> ConsoleResponse:
        """Send a request to the host. Return `ConsoleEnded` if the host does not respond."""
        try:
            return await self._request(request, RESPONSE_TIMEOUT_S)
        except BusUnavailable:
            return ConsoleEnded()

    async def _request(self, request: ConsoleMessage, timeout_s: float) -> ConsoleResponse:
        """Send a request to the host. Return `ConsoleEnded` if the response is malformed."""
        data = encode(request)
        data = await self._bus.request(self._topic, data, timeout_s=timeout_s)
        try:
            response: ConsoleResponse = decode(data, ConsoleResponse)  # type: ignore[arg-type]
        except DecodeError:
            return ConsoleEnded()
        return response
