"""The HTTP protocol of a server that forwards some connections (http/forwarding.py).

The parser stops after the header of such a request, whose original bytes then enter a tunnel. If
the connection is not forwarded after all, the bytes are parsed again.
"""

import asyncio
from collections.abc import Callable
from typing import cast

import httptools
import uvicorn
from starlette.datastructures import Headers
from starlette.types import Scope

from pool_master.shell.http.forwarding import Forward, Forwarder, Outcome
from pool_master.shell.http.peers import (
    CLIENT_PROOFS,
    FORWARDED_CONNECTION,
    FORWARDED_FOR,
    FORWARDED_PROOF,
    HAS_ONE_ADDRESS,
    PROVEN_CLIENT,
)
from pool_master.shell.http.tunnel import Tunnel
from pool_master.shell.server.protocol import BoundedHttpProtocol, Connections


class _StopParser(Exception):
    """The request is forwarded, so its body must not be parsed."""


class ForwardingHttpProtocol(BoundedHttpProtocol):
    """One HTTP connection, which `forwarder` may take over at the start of any request."""

    def __init__(
        self, config: uvicorn.Config, connections: Connections, forwarder: Forwarder
    ) -> None:
        super().__init__(config, connections)
        self._forwarder = forwarder
        self.app_state[CLIENT_PROOFS] = forwarder.proofs
        self._is_between_requests = True
        # The bytes since the start of the request, until its header ends. A pipelined request has
        # none, and is not forwarded.
        self._received: list[bytes] = []
        self._forwarding: asyncio.Task[None] | None = None
        self._is_spliced = False
        self.on_forwarded: Callable[[], None] = lambda: None
        # Set while a request is parsed for the second time.
        self._outcome: Outcome | None = None

    def data_received(self, data: bytes) -> None:  # type: ignore[override]
        """Keep the bytes of a request's header, and pass the data on."""
        if self._is_between_requests and self._is_idle():
            self._received = [data]
        elif self._received:
            self._received.append(data)
        super().data_received(data)

    def on_message_begin(self) -> None:
        """Record that a request has begun."""
        self._is_between_requests = False
        super().on_message_begin()

    def on_message_complete(self) -> None:
        """Record that the request has ended."""
        self._is_between_requests = True
        super().on_message_complete()

    def on_headers_complete(self) -> None:
        """Start forwarding the connection, or pass the request to the application."""
        received, self._received = self._received, []
        state = self.scope["state"]
        if PROVEN_CLIENT not in state:  # Only the first request can name a client.
            state[PROVEN_CLIENT] = self.app_state[PROVEN_CLIENT] = self._proven_client()
        state[HAS_ONE_ADDRESS] = self._outcome is not Outcome.REDIRECT and (
            FORWARDED_CONNECTION in state
            or self._forwarder.has_one_address(Headers(raw=self.headers))
        )
        if state[HAS_ONE_ADDRESS] and received and self.client and self._outcome is None:
            path = self.url.partition(b"?")[0].decode("latin-1")
            if forward := self._forwarder.route(cast("Scope", self.scope), path):
                self._tunnel = Tunnel(
                    self.transport, self.flow, b"".join(received), on_begin=self._on_spliced
                )
                self._forwarding = self.loop.create_task(self._forward(forward, self._tunnel))
                self.tasks.add(self._forwarding)
                self._forwarding.add_done_callback(self.tasks.discard)
                raise _StopParser
        super().on_headers_complete()

    def _proven_client(self) -> str:
        headers, sender = Headers(raw=self.headers), self.client[0] if self.client else ""
        client = headers.get(FORWARDED_CONNECTION, headers.get(FORWARDED_FOR, ""))
        proof = headers.get(FORWARDED_PROOF, "")
        is_valid = self._forwarder.proofs.is_valid(proof, client=client, sender=sender)
        return client if is_valid else ""

    def _reject_malformed(self, error: httptools.HttpParserError) -> None:
        if self._forwarding is None:
            super()._reject_malformed(error)
        else:
            self._restart_parser()

    async def _forward(self, forward: Forward, tunnel: Tunnel) -> None:
        self._unset_keepalive_if_required()
        outcome = Outcome.CLOSE
        try:
            outcome = await forward(tunnel)
        finally:
            self._tunnel = self._forwarding = None
            if not self.transport.is_closing():
                self.flow.resume_reading()
            if outcome is Outcome.CLOSE and not tunnel.has_ended:
                # After a second close, asyncio's TLS transport cannot be aborted.
                if not self.transport.is_closing():
                    self.transport.close()
                self._restart_idle_timer()  # Aborts the connection unless the client reads.
        if outcome is not Outcome.CLOSE:
            self._outcome = outcome
            self.data_received(tunnel.take_unread())
            self._outcome = None

    def _on_spliced(self) -> None:
        self._is_spliced = True
        self.on_forwarded()

    def _is_tunnel_active(self) -> bool:
        # The other server evicts idle connections, but its close does not reach a stalled client.
        return self._forwarding is None or (self._is_spliced and not self.flow.write_paused)

    def shutdown(self) -> None:
        """Close the connection for a graceful shutdown; immediately if it is forwarded."""
        if self._forwarding is not None:
            self._forwarding.cancel()
        super().shutdown()
