"""Answers the hosts' requests about the generations of SRs (I62).

The periodic generations of all SRs are collected, and recorded in one event. If the leader fails
first, the hosts report them again. A response is sent only when the state that it describes is in
the event log.
"""

import asyncio
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.log.events import Actor, ActorKind, Event
from pool_master.core.log.generation_events import SrGenerationsAdvanced
from pool_master.core.reconciler.generations import (
    Asker,
    Leadership,
    answer,
    decide_reading,
    may_answer,
)
from pool_master.core.state.pool import Pool
from pool_master.shell.log.writer import Proposal, Writer
from shared.protocol.codec import encode
from shared.protocol.sr_generations import GenerationRequest
from shared.xenapi.errors import InternalError, XenApiError
from shared.xenapi.refs import derive

CAUSE: Final = "GenerationRequest"
# The hosts' interval between requests, within which all of them write their periodic generations.
COLLECTION_PERIOD_S: Final = 30.0


class GenerationRequests:
    """Decides the hosts' requests during one leader's term."""

    def __init__(self, writer: Writer) -> None:
        self._writer = writer
        leader_id = derive(f"{writer.term}/{writer.now_us()}", "leader")[:8]
        self._leader = Leadership(leader_id, writer.pool.sequence)
        # By the UUID of the SR.
        self._collected: dict[str, tuple[Asker, GenerationRequest]] = {}
        self._has_collected = asyncio.Event()

    async def answer(self, host_uuid: str, request: GenerationRequest) -> bytes | None:
        """Return the encoded response to a request, or None if the host must ask again later."""
        writer, responses = self._writer, list[bytes]()
        if (host := writer.pool.host_of_uuid(host_uuid)) is None:
            return None
        asker, command_id = Asker(host.ref, self._leader), self._command_id(host_uuid)
        context = writer.context(command_id, CAUSE, Actor(ActorKind.HOST, host_uuid))

        def decide(pool: Pool) -> list[Event]:
            events = decide_reading(pool, asker, request, context)
            is_routine = [type(x) for x in events] == [SrGenerationsAdvanced]
            if is_routine and request.is_periodic and not request.is_changed:
                self._collected[request.sr_uuid], events = (asker, request), []
                self._has_collected.set()
            draft = Draft(pool, context)
            draft.add(*events)
            responses.clear()
            if may_answer(draft.pool, host.ref):
                responses.append(encode(answer(draft.pool, asker, request, context)))
            return events

        try:
            await writer.submit(Proposal.from_context(context, decide))
        except InternalError as error:
            writer.internal_errors.report(f"{host.name_label}: generation of an SR", error)
            return None
        except XenApiError:  # The writer has stopped.
            return None
        return responses[0] if responses else None

    async def record_collected(self) -> None:
        """Record the periodic generations, until cancelled."""
        while True:
            await self._has_collected.wait()
            await asyncio.sleep(COLLECTION_PERIOD_S)
            self._has_collected.clear()
            await self._record()

    async def _record(self) -> None:
        collected, self._collected = self._collected, {}
        context = self._writer.context(self._command_id("periodic"), CAUSE)

        def decide(pool: Pool) -> list[Event]:
            events = (
                x for each in collected.values() for x in decide_reading(pool, *each, context)
            )
            advances = (x.generations for x in events if isinstance(x, SrGenerationsAdvanced))
            generations = {uuid: x for each in advances for uuid, x in each.items()}
            return [SrGenerationsAdvanced(generations=generations)] if generations else []

        try:
            await self._writer.submit(Proposal.from_context(context, decide))
        except XenApiError:  # The writer has stopped or is overloaded. The hosts report them again.
            return

    def _command_id(self, source: str) -> str:
        return f"generations/{source}/{self._writer.tail.position}"
