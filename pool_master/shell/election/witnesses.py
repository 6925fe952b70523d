"""The messaging of the witness protocol, whose rules are in core/leases/authority.py.

Problem: a leader must keep granting leases while it cannot renew the leader key, and its successor
must know how long to wait for it to stop.

Mechanism: the other masters act as witnesses. They promise to remember until when the leader may
grant leases, and report that time to its successor. The protocol uses core NATS instead of
JetStream, because promises are needed precisely when the log store cannot be written.

Safety: a timeout counts as a refusal. It gives the leader no promise, and does not shorten the
successor's wait.
"""

import asyncio
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import structlog

from pool_master.core.leases.authority import (
    LEADER_SILENCE_TIMEOUT_S,
    Witness,
    WitnessAnswer,
    WitnessQuestion,
)
from shared.messaging.bus import Bus, BusUnavailable, serve_until_cancelled
from shared.messaging.topics import Topics
from shared.protocol.codec import DecodeError, decode, encode

log = structlog.get_logger(__name__)

REQUEST_TIMEOUT_S: Final = 0.4


class Witnesses:
    """Acts as a witness for other leaders, and sends this master's requests to other witnesses.

    `name` is this master's name, and `live_masters` returns the names of the other live masters.
    """

    def __init__(
        self,
        bus: Bus,
        topics: Topics,
        name: str,
        *,
        live_masters: Callable[[], Iterable[str]],
    ) -> None:
        self.live_masters = live_masters
        self._bus = bus
        self._topics = topics
        self._name = name
        # When another master last responded to this one.
        self.last_contact_at = -math.inf
        self._witness = Witness(asyncio.get_running_loop().time())

    async def serve(self) -> None:
        """Respond to the witness requests of leaders until cancelled."""
        await serve_until_cancelled(
            self._bus,
            self._topics.witness(self._name),
            self._handle_request,
            failure_event="witness.not_served",
        )

    def _handle_request(self, _topic: str, data: bytes) -> bytes | None:
        try:
            request = decode(data, WitnessQuestion)
        except DecodeError as error:
            log.warning("witness.undecodable", why=str(error))
            return None
        return encode(self._witness.respond(request, asyncio.get_running_loop().time()))

    def sent_before(self, process: str, beat: int) -> float:
        """Return a loop time by which the leader `process` had sent its key renewal number `beat`.

        The time is known from the leader's witness requests. The result is infinity if it is
        unknown.
        """
        return self._witness.sent_before(process, beat)

    def is_leader_active(self) -> bool:
        """Return whether a leader has sent a witness request within LEADER_SILENCE_TIMEOUT_S.

        This master's own requests count too. The result is True before the first request.
        """
        return asyncio.get_running_loop().time() < self._witness.leader_active_until

    def begin_term(self, term: int) -> None:
        """Refuse all further requests from leaders of terms before `term`."""
        self._witness.term = max(self._witness.term, term)

    def own_promise(self) -> Mapping[str, float]:
        """Return {this master's name: the loop time at which its promises to earlier leaders end}."""
        now = asyncio.get_running_loop().time()
        return {self._name: now + self._witness.remaining_promise_s(now)}

    async def fetch_earlier_promises(
        self, names: Iterable[str], request: WitnessQuestion
    ) -> dict[str, float]:
        """Ask the named witnesses when their promises to earlier leaders end.

        A witness that responds makes no further promises to older terms.

        Returns:
            The loop time for each witness, by name. Witnesses that refuse or do not respond are
            omitted.
        """
        successor_request = WitnessQuestion(
            term=request.term, authority_s=request.authority_s, is_successor=True
        )
        until: dict[str, float] = {}

        def record(name: str, response: WitnessAnswer, _asked_at: float) -> None:
            if response.left_s is not None:
                until[name] = asyncio.get_running_loop().time() + response.left_s

        await self._request_all(names, successor_request, record)
        return until

    async def request_promises(
        self,
        names: Iterable[str],
        request: WitnessQuestion,
        on_promise: Callable[[str, float], None],
    ) -> None:
        """Request promises from the named masters, and wait until all respond or time out.

        Calls `on_promise(name, requested_at)` for each promise as it arrives, with the loop time at
        which the request was sent.
        """

        def record(name: str, response: WitnessAnswer, asked_at: float) -> None:
            if response.is_promised:
                on_promise(name, asked_at)

        self._witness.leader_active_until = (
            asyncio.get_running_loop().time() + LEADER_SILENCE_TIMEOUT_S
        )
        await self._request_all(names, request, record)

    async def _request_all(
        self,
        names: Iterable[str],
        request: WitnessQuestion,
        on_response: Callable[[str, WitnessAnswer, float], None],
    ) -> None:
        """Send `request` to all named masters concurrently, and wait for all of them.

        For each response, updates `last_contact_at` and calls
        `on_response(name, response, asked_at)`. Failed requests are ignored.
        """

        async def ask(name: str) -> None:
            asked_at = asyncio.get_running_loop().time()
            try:
                data = await self._bus.request(
                    self._topics.witness(name), encode(request), timeout_s=REQUEST_TIMEOUT_S
                )
                response = decode(data, WitnessAnswer)
                self.last_contact_at = asyncio.get_running_loop().time()
                on_response(name, response, asked_at)
            except (BusUnavailable, DecodeError) as error:
                log.debug("witness.unreachable", master=name, why=str(error))

        async with asyncio.TaskGroup() as group:
            for name in names:
                group.create_task(ask(name))
