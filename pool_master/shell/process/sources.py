"""Replaceable sources of wall-clock time, random IDs and threads.

The simulator replaces them, so that a run can be reproduced from its seed.
"""

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class Sources:
    """A clock, an ID generator, and a way to compute without blocking the event loop.

    Attributes:
        now: returns the UTC time.
        new_id: returns a new UUID.
        compute: calls a function in a thread, and returns its result.
    """

    now: Callable[[], datetime] = lambda: datetime.now(UTC)
    new_id: Callable[[], str] = lambda: str(uuid.uuid4())
    compute: Callable[[Callable[[], bytes]], Awaitable[bytes]] = asyncio.to_thread


REAL_SOURCES = Sources()
