"""Witnesses: masters that remember until when a leader may grant leases to hosts, and tell its successor.

With their promises a leader can go on while it cannot renew its key, and a successor knows how long to wait.
core/leases/authority.py decides; this module sends questions and answers. It uses core NATS, not JetStream, because promises
are needed exactly when the store cannot be written. No answer in time counts as a refusal.

While nobody leads, they also answer hosts in a leader's place: all but one together let them keep their guests (holds.py).
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Final

import anyio
import structlog

from pool_master.core.leases.authority import Witness, WitnessAnswer, WitnessQuestion
from pool_master.core.leases.holds import (
    HOLD_S,
    MASTERS_MIN,
    QUIET_S,
    KnownHolds,
    Told,
    is_held,
)
from shared.messaging.bus import Bus, BusUnavailable, serve_until_cancelled
from shared.messaging.topics import Topics, host_of
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.messages import LeaseHeld, LeaseRequest

log = structlog.get_logger(__name__)

ANSWER_S_MAX: Final = 0.4
LOOK_S: Final = 0.5


class Witnesses:
    """This master as a witness, and its questions to others.

    `known` returns the names of the other living masters, `listed` those of all others.
    """

    def __init__(
        self,
        bus: Bus,
        topics: Topics,
        name: str,
        *,
        known: Callable[[], Iterable[str]],
        listed: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        self.known = known
        self._listed = listed
        self._bus = bus
        self._topics = topics
        self._name = name
        # Since when this master has answered hosts in a leader's place; infinity while it does not.
        self.hosts_heard_since = math.inf
        self._witness = Witness(asyncio.get_running_loop().time())
        self._holds = KnownHolds(self._witness.holds)

    async def serve(self) -> None:
        """Answer leaders' questions until cancelled."""
        await serve_until_cancelled(
            self._bus,
            self._topics.witness(self._name),
            self._answer,
            complaint="witness.not_served",
        )

    def _answer(self, _topic: str, data: bytes) -> bytes | None:
        try:
            question = decode(data, WitnessQuestion)
        except DecodeError as error:
            log.warning("witness.undecodable", why=str(error))
            return None
        return encode(self._witness.answer(question, asyncio.get_running_loop().time()))

    def sent_before(self, process: str, beat: int) -> float:
        """Return a time before which a leader has sent this renewal of its key; infinity if that is not known."""
        return self._witness.sent_before(process, beat)

    def hears_leader(self) -> bool:
        """Return whether a leader has just asked this master; also before the first one has."""
        return asyncio.get_running_loop().time() < self._witness.holds.quiet_until

    async def hold_hosts(self) -> None:
        """Answer hosts that ask for leases while no leader does, until cancelled."""
        clock, holds = asyncio.get_running_loop().time, self._witness.holds
        while True:
            # Not later than that: a short lease ends soon after.
            left_s = holds.quiet_until - clock()
            await asyncio.sleep(left_s if 0 < left_s < LOOK_S else LOOK_S)
            if clock() < holds.quiet_until:
                continue
            try:
                served = await self._bus.serve(self._topics.every_lease, self._hold)
            except BusUnavailable as error:
                log.info("witness.hosts_not_answered", why=str(error))
                continue
            try:
                if len([*self._listed()]) + 1 >= MASTERS_MIN:
                    self.hosts_heard_since = clock()
                while clock() >= holds.quiet_until:  # noqa: ASYNC110 - a question to this master ends it
                    await asyncio.sleep(LOOK_S)
            finally:
                self.hosts_heard_since = math.inf
                await served.close()

    async def _hold(self, topic: str, request: bytes) -> bytes | None:
        """Let a host keep its guests if all masters but one agree."""
        with contextlib.suppress(DecodeError):
            if decode(request, LeaseRequest).is_copy:
                return None
        host, others, now = (
            host_of(topic),
            list(self._listed()),
            asyncio.get_running_loop().time(),
        )
        if len(others) + 1 < MASTERS_MIN or not self._witness.holds.agree(host, now):
            return None
        agreed = [self._name]
        question = WitnessQuestion(term=0, authority_s=0.0, held_host=host)

        def note(name: str, _asked_at: float) -> None:
            agreed.append(name)
            if is_held(len(agreed), len(others) + 1):
                asking.cancel()  # The host cannot wait for the master that is lost.

        with anyio.CancelScope() as asking:
            await self.ask(others, question, note)
        is_agreed = is_held(len(agreed), len(others) + 1)
        return encode(LeaseHeld(hold_s=HOLD_S)) if is_agreed else None

    def kept_until(self, host_uuid: str, now: float) -> float:
        """Return until when a host may keep its guests by the masters' word; infinity while this leader does not know."""
        return self._holds.kept_until(host_uuid, now, self._listed())

    def can_hold_hosts(self) -> bool:
        """Return whether the masters could let hosts keep their guests if this one, or any other, were lost now."""
        return self._holds.can_outlast(asyncio.get_running_loop().time(), self._listed())

    def heard_at(self) -> float:
        """Return when another master has last answered this leader."""
        return self._holds.heard_at

    def begin(self, term: int) -> None:
        """Witness no leader of a term before `term` any more."""
        self._witness.term = max(self._witness.term, term)

    def own_promise(self) -> Mapping[str, float]:
        """Return until when this master has promised to witness earlier leaders, by its name."""
        now = asyncio.get_running_loop().time()
        return {self._name: now + self._witness.left_s(now)}

    async def promised_before(
        self, names: Iterable[str], question: WitnessQuestion
    ) -> dict[str, float]:
        """Return until when the others have promised to witness earlier leaders; those that do not answer are missing."""
        asked = WitnessQuestion(
            term=question.term, authority_s=question.authority_s, is_successor=True
        )
        until: dict[str, float] = {}

        def note(name: str, answer: WitnessAnswer, _asked_at: float) -> None:
            if answer.left_s is not None:
                until[name] = asyncio.get_running_loop().time() + answer.left_s

        await self._ask_all(names, asked, note)
        return until

    async def ask(
        self,
        names: Iterable[str],
        question: WitnessQuestion,
        promised: Callable[[str, float], None],
    ) -> None:
        """Ask for promises; call `promised(name, asked_at)` for each as it arrives."""

        def note(name: str, answer: WitnessAnswer, asked_at: float) -> None:
            if answer.is_promised:
                promised(name, asked_at)

        if question.term:
            self._witness.holds.quiet_until = asyncio.get_running_loop().time() + QUIET_S

        await self._ask_all(names, question, note)

    async def _ask_all(
        self,
        names: Iterable[str],
        question: WitnessQuestion,
        note: Callable[[str, WitnessAnswer, float], None],
    ) -> None:
        async def ask(name: str) -> None:
            asked_at = asyncio.get_running_loop().time()
            try:
                data = await self._bus.request(
                    self._topics.witness(name), encode(question), timeout_s=ANSWER_S_MAX
                )
                answer = decode(data, WitnessAnswer)
                if answer.held is not None:
                    heard_at = asyncio.get_running_loop().time()
                    self._holds.told[name] = Told(asked_at, heard_at, answer.held)
                note(name, answer, asked_at)
            except (BusUnavailable, DecodeError) as error:
                log.debug("witness.unreachable", master=name, why=str(error))

        async with asyncio.TaskGroup() as group:
            for name in names:
                group.create_task(ask(name))
