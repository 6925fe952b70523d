"""Opens the host console by starting one process per viewer (see program.py)."""

import asyncio
import shlex
import socket
import sys
from functools import partial
from typing import Final

from host_agent.shell.ports.consoles import ConsoleStream
from host_agent.shell.qemu.consoles import SocketConsole
from shared.process.background import start_process, wait_for_exit
from shared.process.launcher_client import spawn
from shared.protocol.requests.console import CHUNK_BYTES_MAX, OPEN_TIMEOUT_S
from shared.xenapi.enums import ConsoleProtocol
from shared.xenapi.errors import OperationNotAllowed

_MODULE: Final = "host_agent.shell.host_console.program"
# The fraction of the master's timeout that the start of the process may take.
_TIMEOUT_FRACTION: Final = 0.9


class HostConsole:
    """Opens login sessions on this host, for XenAPI's host console.

    Args:
        command: the login command line. "" disables the console.
        host: the name that a VNC viewer shows for the screen.
    """

    def __init__(self, command: str, host: str) -> None:
        self._command = shlex.split(command)
        self._host = host

    async def open(self, protocol: ConsoleProtocol) -> ConsoleStream:
        """Start a console process with a login for a new viewer, and return a stream to it.

        The session ends when the stream is closed.

        Raises:
            OperationNotAllowed: the host console is disabled.
            OSError: the process could not be started, or did not fork in time (TimeoutError).
        """
        if not self._command:
            raise OperationNotAllowed(
                "the host console is disabled: console_command is empty in the agent's "
                "configuration"
            )
        agent_end, child_end = socket.socketpair()
        with child_end:
            arguments = ("-P", "-m", _MODULE, protocol, self._host, *self._command)
            process = await start_process(
                partial(spawn, (sys.executable, *arguments), stdin=child_end, stdout=child_end)
            )
        async with asyncio.timeout(_TIMEOUT_FRACTION * OPEN_TIMEOUT_S):
            await wait_for_exit(process)  # The process forks, and its child serves the viewer.
        return SocketConsole(*await asyncio.open_connection(sock=agent_end, limit=CHUNK_BYTES_MAX))
