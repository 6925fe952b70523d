"""The text console of a simulated guest, which prints a greeting and echoes its input.

The console ends when its domain's incarnation stops running on this host. Unread output is buffered
up to a limit, and the rest is dropped, as on a serial line.
"""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

from host_agent.shell.ports.consoles import ConsoleStream, no_console_error
from host_agent.shell.qemu.console_logs import ConsoleLogs
from host_agent.shell.simulated.fabric import SimulatedFabric
from shared.protocol.messages import DomainObservation
from shared.xenapi.enums import ConsoleProtocol

UNREAD_BYTES_MAX: Final = 4_096
POLL_INTERVAL_S: Final = 0.2
NO_LOGS: Final = ConsoleLogs("")


class SimulatedConsoles:
    """Opens the consoles of the guests on one simulated host."""

    def __init__(
        self, fabric: SimulatedFabric, host_name: str, logs: ConsoleLogs = NO_LOGS
    ) -> None:
        self._logs = logs
        self._fabric = fabric
        self._host = host_name

    async def open(
        self, observation: DomainObservation, protocol: ConsoleProtocol
    ) -> ConsoleStream:
        """Open a guest's text console. Any other protocol raises an error, as there is no screen."""
        if protocol is not ConsoleProtocol.VT100:
            raise no_console_error(protocol)
        vm_uuid, domain = observation.vm_uuid, self._fabric.get(self._host, observation.vm_uuid)
        has_log = domain is not None and self._logs.prepare(vm_uuid, domain.config.vm_ref)
        log_path = self._logs.path(vm_uuid) if has_log else ""
        return SimulatedConsole(self._fabric, self._host, observation, log_path)


class SimulatedConsole:
    """A simulated guest's serial line. Its output is appended to `log_path`, unless that is ""."""

    def __init__(
        self, fabric: SimulatedFabric, host: str, observation: DomainObservation, log_path: str
    ) -> None:
        self._log_path = log_path
        self._fabric = fabric
        self._host = host
        self._observation = observation
        self._is_closed = False
        self._output = bytearray(
            f"vmpool: simulated guest {observation.vm_uuid}, incarnation {observation.incarnation},"
            f" on {host}; it repeats what you type\r\n".encode()
        )

    async def read(self) -> bytes:
        """Wait for output and return it, or return b"" once the console or its guest has ended."""
        while not self._output:
            if self._is_closed or not self._is_guest_alive():
                return b""
            await asyncio.sleep(POLL_INTERVAL_S)
        output = bytes(self._output)
        self._output.clear()
        self._append_to_log(output)
        return output

    def _append_to_log(self, output: bytes) -> None:
        if self._log_path:
            with suppress(OSError), Path(self._log_path).open("ab") as file:
                file.write(output)

    async def write(self, data: bytes) -> None:
        """Send input, which is echoed as far as the output buffer has room.

        Raises:
            BrokenPipeError: The console is closed, or the guest has stopped.
        """
        if self._is_closed or not self._is_guest_alive():
            raise BrokenPipeError("the guest has stopped")
        self._output += data.replace(b"\r", b"\r\n")[: UNREAD_BYTES_MAX - len(self._output)]

    def close(self) -> None:
        """Close the console."""
        self._is_closed = True

    def _is_guest_alive(self) -> bool:
        """Return whether the domain for which this console was opened still has its process."""
        domain = self._fabric.get(self._host, self._observation.vm_uuid)
        return (
            domain is not None
            and not self._fabric.is_dead(self._host)
            and (domain.config.incarnation, domain.domid)
            == (self._observation.incarnation, self._observation.domid)
        )
