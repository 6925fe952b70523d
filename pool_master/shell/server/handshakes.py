"""Keeps a burst of TLS handshakes from stalling the leader's event loop.

Problem: a handshake takes milliseconds of CPU time on the event loop, and needs no login. A few
hundred that arrive together would delay the renewals of the leader key and of the leases.

Mechanism: a connection waits for its client's first bytes, and then for a turn. One handshake
begins in each iteration of the loop.

Safety: a silent client holds no turn, so it cannot lock out others (I30). Clients can still hold
back the rest of their handshakes, and send them all at once. Handshakes therefore fail once they
have used CPU_S_MAX in one iteration.

See docs/design/event-log.md#short-steps.
"""

import asyncio
import socket
import ssl
import time
from typing import Final

from shared.process.slices import Pacer

CPU_S_MAX: Final = 0.1


class Handshakes:
    """Paces and limits the TLS handshakes of one server."""

    def __init__(self) -> None:
        self._pacer = Pacer()
        self._used_s = 0.0

    async def wait_for_turn(self, connection: socket.socket, timeout_s: float) -> None:
        """Wait until the handshake of an accepted connection may begin.

        Raises:
            TimeoutError: the client has sent nothing for `timeout_s`.
        """
        loop, is_readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(connection, is_readable.set)
        try:
            async with asyncio.timeout(timeout_s):
                await is_readable.wait()
        finally:
            loop.remove_reader(connection)
        await self._pacer.wait()

    def limit(self, context: ssl.SSLContext) -> None:
        """Make the handshakes with `context` count against CPU_S_MAX."""
        handshakes = self

        class LimitedSslObject(ssl.SSLObject):
            def do_handshake(self) -> None:
                if handshakes._used_s >= CPU_S_MAX:
                    raise ssl.SSLError("too many handshakes at once")
                began_s = time.thread_time()
                try:
                    super().do_handshake()
                finally:
                    handshakes._charge(time.thread_time() - began_s)

        context.sslobject_class = LimitedSslObject

    def _charge(self, cpu_s: float) -> None:
        if not self._used_s:
            asyncio.get_running_loop().call_soon(self._reset)
        self._used_s += cpu_s

    def _reset(self) -> None:
        self._used_s = 0.0
