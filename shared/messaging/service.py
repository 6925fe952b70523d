"""Dispatches requests from the message bus to a handler, with a concurrency limit.

If the handler returns None, no response is sent. An exception in the handler is an internal error,
which is logged without sending a response.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

import structlog

from shared.messaging.bus import BusUnavailable, Handler, MessageTooLarge
from shared.messaging.link import Message, Unsubscribable

# More than the requests that all consoles and transfers of a host can have outstanding (quotas.py).
CONCURRENT_HANDLERS_MAX: Final = 1_024

log = structlog.get_logger(__name__)


class Service:
    """An active `Bus.serve` subscription, with the tasks that handle its requests."""

    def __init__(self, handler: Handler, send: Callable[[str, bytes], Awaitable[None]]) -> None:
        self._handler = handler
        self._send = send
        self._tasks: set[asyncio.Task[None]] = set()
        self._slots = asyncio.Semaphore(CONCURRENT_HANDLERS_MAX)
        self._is_closed = False
        self.subscription: Unsubscribable | None = None

    async def on_request(self, request: Message) -> None:
        """Start a task that handles a request, first waiting for a slot if the limit is reached."""
        await self._slots.acquire()
        if self._is_closed:
            self._slots.release()
            return
        task = asyncio.create_task(self._respond(request), name=f"respond to {request.subject}")
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    async def close(self) -> None:
        """Unsubscribe, and cancel the handlers that are still running. No other handler starts."""
        self._is_closed = True
        if self.subscription is not None:
            with contextlib.suppress(Exception):  # a closed connection has no subscriptions left
                await self.subscription.unsubscribe()
        tasks = tuple(self._tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def _respond(self, request: Message) -> None:
        try:
            response = self._handler(request.subject, request.data)
            if isinstance(response, Awaitable):
                response = await response
            if response is not None and request.reply:
                await self._send(request.reply, response)
        except (BusUnavailable, MessageTooLarge) as error:
            log.info("bus.response_not_sent", subject=request.subject, why=str(error))
        except Exception:
            # One failed handler must not stop the service.
            log.exception("bus.handler_failed", subject=request.subject)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self._slots.release()
