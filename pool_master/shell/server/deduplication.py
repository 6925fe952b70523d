"""Executes a call only once when its client resends it because the response was lost.

Python's XML-RPC client, and therefore the XenAPI SDK, repeats a call on a new connection if the old
one closes before the response arrives. The retry is not marked, so it is recognized from the
connections:

- Only the last call on a connection can have lost its response. That call is remembered when the
  connection closes.
- If the next connection of the same session begins with the same call, it gets the original result,
  and waits for it if necessary. If it begins with a different state-changing call, the session's
  remembered calls are discarded.
- Identical calls on open connections are separate calls.

Safety: treating a new call as a retry would give a client one VM where it asked for two. After two
identical clone calls, a third is new if both responses arrived, but a retry if the second was lost.
The event log does not record which responses arrived. Another master therefore recognizes only
calls that cannot have been answered (api/repeated_calls.py), and after a leader change clients must
check whether the object exists (docs/reference/clients.md).

A retry must have the same body, and arrive within 60 s. If the response was already sent, the
client may have read it. The time limit is then 2 s, and applies only to clients that reuse a
connection for several calls.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from pool_master.shell.http.calls import Failure, Success
from shared.process.background import shield
from shared.xenapi.errors import HostStillBooting

# How long a retry is recognized if the connection closed before the response was sent.
UNANSWERED_RETRY_WINDOW_S: Final = 60.0
# How long a retry is recognized if the connection closed just after the response, as when a proxy
# fails. Clients retry immediately.
ANSWERED_RETRY_WINDOW_S: Final = 2.0
LOST_CALLS_MAX: Final = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class SentCall:
    """A state-changing call, identified by session and body digest, and its future result."""

    session: str
    digest: bytes
    outcome: asyncio.Future[Success | Failure]
    # A client that does not reuse connections closes each one after receiving the response, so the
    # close does not indicate a loss.
    reuses_connection: bool


@dataclass(frozen=True, slots=True)
class LostCall:
    """A call whose connection has closed, and the event loop's time until which it can match."""

    call: SentCall
    repeatable_until: float


class LostCalls:
    """The calls of one server whose responses may have been lost."""

    def __init__(self) -> None:
        self._calls: deque[LostCall] = deque(maxlen=LOST_CALLS_MAX)

    def add(self, lost: LostCall) -> None:
        """Remember a call whose response may have been lost."""
        self._calls.append(lost)

    def take(self, session: str, digest: bytes, now: float) -> SentCall | None:
        """Remove and return the unexpired call with this session and body digest.

        If there is none, discard all calls of the session and return None.
        """
        session_calls = [lost for lost in self._calls if lost.call.session == session]
        for lost in session_calls:
            if lost.call.digest == digest and now <= lost.repeatable_until:
                self._calls.remove(lost)
                return lost.call
        for lost in session_calls:
            self._calls.remove(lost)
        return None


class ConnectionCalls:
    """Tracks the last state-changing call on one connection, to deduplicate retries."""

    def __init__(self, lost: LostCalls) -> None:
        self._lost = lost
        self._requests = 0
        self._last: SentCall | None = None
        self._answered_at = 0.0

    def begin_request(self) -> None:
        """Count a new request, which shows that the client has received all earlier responses."""
        self._requests += 1
        self._last = None

    def end(self, now: float, *, was_answered: bool) -> None:
        """Remember the last call of the closed connection, if its client may retry it.

        `now` is the event loop's time. `was_answered` means that the response had been written.
        """
        last, self._last = self._last, None
        if last is None:
            return
        if not was_answered:
            self._lost.add(LostCall(last, now + UNANSWERED_RETRY_WINDOW_S))
        elif last.reuses_connection and now <= self._answered_at + ANSWERED_RETRY_WINDOW_S:
            self._lost.add(LostCall(last, now + ANSWERED_RETRY_WINDOW_S))

    async def execute_once(
        self, session: str, body: bytes, call: Callable[[], Awaitable[Success | Failure]]
    ) -> Success | Failure:
        """Execute `call` and return its result, or return the original result for a retry.

        Only the first request on a connection can be a retry.
        """
        loop = asyncio.get_running_loop()
        digest, is_first = sha256(body).digest(), self._requests == 1
        repeated = self._lost.take(session, digest, loop.time()) if is_first else None
        if repeated is not None:
            self._last = repeated
            outcome = await shield(repeated.outcome)
        else:
            sent = SentCall(
                session=session,
                digest=digest,
                outcome=loop.create_future(),
                reuses_connection=not is_first,
            )
            self._last = sent
            outcome = await self._execute(sent, call)
        self._answered_at = loop.time()
        return outcome

    @staticmethod
    async def _execute(
        sent: SentCall, call: Callable[[], Awaitable[Success | Failure]]
    ) -> Success | Failure:
        """Execute `call`, and store its result in `sent.outcome` for any retry."""
        try:
            sent.outcome.set_result(await call())
        finally:
            if not sent.outcome.done():
                # The call was cancelled because the server is shutting down.
                sent.outcome.set_result(Failure(HostStillBooting().description))
        return sent.outcome.result()
