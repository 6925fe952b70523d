"""Routes the masters' requests that are not commands, such as console requests.

Each request type has one handler. Requests are answered directly, without the command queues. A
request of an unknown type, for example from a newer master, gets no response.

A clone of the host's disk receives the same requests, and a master accepts the first response. The
clone could supply outdated TPM state, or confirm a write that the host has not made. A machine
therefore ignores all requests until a leader has accepted its boot as the host.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import reduce
from operator import or_
from typing import Any, Final, get_args, get_type_hints

import structlog

from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from shared.messaging.bus import Bus, serve_until_cancelled
from shared.protocol.codec import DecodeError, decode, encode
from shared.xenapi.errors import XenApiError

# Handles the request types with which its first parameter is annotated.
RequestHandler = Callable[[Any], Awaitable[object]]

log = structlog.get_logger(__name__)


@asynccontextmanager
async def serving_requests(bus: Bus, topic: str, router: RequestRouter) -> AsyncIterator[None]:
    """Serve the masters' requests on `topic` while the block runs.

    The block does not wait for the subscription, which is retried until the bus is connected.
    """
    dispatch = router.dispatch
    serving = asyncio.create_task(
        serve_until_cancelled(bus, topic, dispatch, failure_event="requests.subscription_failed")
    )
    try:
        await asyncio.sleep(0)  # A connected bus subscribes before the block sends anything.
        yield
    finally:
        serving.cancel()
        await asyncio.wait([serving])


class RequestRouter:
    """Decodes each request, and dispatches it to the handler for its type.

    Args:
        may_answer: returns whether a leader has accepted this boot of the machine as the host.
    """

    def __init__(
        self, *handlers: RequestHandler, may_answer: Callable[[], bool] = lambda: True
    ) -> None:
        self._may_answer = may_answer
        self._handlers: Final = {
            kind: handler for handler in handlers for kind in _request_types(handler)
        }
        self._request_type: Any = reduce(or_, self._handlers)

    async def dispatch(self, topic: str, data: bytes) -> bytes | None:
        """Pass a request to its handler, and return the encoded response.

        The result is None if the machine may be a clone. It is also None, with a logged
        warning, if the request cannot be decoded or the handler raises XenApiError or
        HypervisorUnavailable. Other errors propagate.
        """
        if not self._may_answer():
            return None
        try:
            request: Any = decode(data, self._request_type)
            return encode(await self._handlers[type(request)](request))
        except (DecodeError, HypervisorUnavailable, XenApiError) as error:
            log.warning("request.not_answered", topic=topic, why=str(error))
            return None


def _request_types(handler: RequestHandler) -> tuple[type, ...]:
    annotation, *_ = get_type_hints(handler).values()
    return get_args(annotation) or (annotation,)
