"""Answers requests on the message bus, a limited number at a time.

If the handler returns None, no answer is sent. An exception in the handler is a defect: it is logged, and no answer is sent.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

import structlog

from shared.messaging.bus import BusUnavailable, Handler, MessageTooLarge
from shared.messaging.link import Message, Unsubscribable

# More than the requests that all consoles and transfers of a host can have open (quotas.py).
ANSWERS_AT_ONCE_MAX: Final = 1_024

log = structlog.get_logger(__name__)


class Service:
    """A running `serve`, with the tasks that answer its requests."""

    def __init__(self, handler: Handler, send: Callable[[str, bytes], Awaitable[None]]) -> None:
        self._handler = handler
        self._send = send
        self._answers: set[asyncio.Task[None]] = set()
        self._slots = asyncio.Semaphore(ANSWERS_AT_ONCE_MAX)
        self.subscription: Unsubscribable | None = None

    async def on_request(self, request: Message) -> None:
        """Start to answer a request; wait while too many are being answered."""
        await self._slots.acquire()
        answer = asyncio.create_task(self._answer(request), name=f"answer {request.subject}")
        self._answers.add(answer)
        answer.add_done_callback(self._ended)

    async def close(self) -> None:
        """Stop answering, and cancel answers in progress."""
        if self.subscription is not None:
            with contextlib.suppress(Exception):  # a closed connection has no subscriptions left
                await self.subscription.unsubscribe()
        answers = tuple(self._answers)
        for answer in answers:
            answer.cancel()
        if answers:
            await asyncio.wait(answers)

    async def _answer(self, request: Message) -> None:
        try:
            answer = self._handler(request.subject, request.data)
            if isinstance(answer, Awaitable):
                answer = await answer
            if answer is not None and request.reply:
                await self._send(request.reply, answer)
        except (BusUnavailable, MessageTooLarge) as error:
            log.info("bus.answer_not_sent", subject=request.subject, why=str(error))
        except Exception:
            # One failed answer must not end the service.
            log.exception("bus.handler_failed", subject=request.subject)

    def _ended(self, answer: asyncio.Task[None]) -> None:
        self._answers.discard(answer)
        self._slots.release()
