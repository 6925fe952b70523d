"""Fair queueing of password checks, which are slow by design.

Each client network has one position in the queue, however many logins it sends, so a flood of
attempts mainly delays its own sender. Users who have logged in from their address before have a
separate queue, and never wait for unknown clients. The number of waiters per network is limited,
and so is the number of networks.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final

from shared.network.listener import client_network

WAITERS_PER_ADDRESS_MAX: Final = 50
ADDRESSES_MAX: Final = 200


class QueueFull(Exception):
    """Too many logins are already waiting."""


@dataclass(slots=True)
class _Slot:
    """The logins from one client network: their number, and the lock that serializes them."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    count: int = 0


class LoginQueue:
    """Serializes password checks, taking client networks in turn."""

    def __init__(self) -> None:
        self._slots: dict[str, _Slot] = {}
        self._unknown_lock, self._known_lock = asyncio.Lock(), asyncio.Lock()

    @asynccontextmanager
    async def enter(self, address: str, *, is_known: bool) -> AsyncIterator[asyncio.Lock]:
        """Wait for this address's slot, and yield the lock to hold during the password check.

        `is_known` selects the queue for users who have logged in from this address before.

        Raises:
            QueueFull: the address has too many waiters, or it is unknown and too many addresses
                wait.
        """
        network = f"{is_known} {client_network(address)}"
        if not is_known and network not in self._slots and len(self._slots) >= ADDRESSES_MAX:
            raise QueueFull
        slot = self._slots.setdefault(network, _Slot())
        if slot.count >= WAITERS_PER_ADDRESS_MAX:
            raise QueueFull
        slot.count += 1
        try:
            async with slot.lock:
                yield self._known_lock if is_known else self._unknown_lock
        finally:
            slot.count -= 1
            if not slot.count:
                del self._slots[network]
