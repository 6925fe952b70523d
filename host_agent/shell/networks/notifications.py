"""Wakes the loops of the filters when the kernel's interfaces or rules change."""

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

# Netlink protocols and their multicast groups: links and addresses; changes of nftables.
_NOTIFICATIONS: Final = ((socket.NETLINK_ROUTE, 0x1 | 0x10 | 0x100), (12, 1 << 6))


async def wait_for(event: asyncio.Event, timeout_s: float) -> None:
    """Wait until the event is set, or the time is over."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()


@contextmanager
def kernel_notifications(notify: Callable[[], None]) -> Iterator[None]:
    """Call `notify` during the block when an interface, an address or nftables changes.

    The netlink messages themselves are discarded. A netlink socket that cannot be opened is skipped
    silently.
    """
    loop, sockets = asyncio.get_running_loop(), []

    def drain(source: socket.socket) -> None:
        with suppress(OSError):  # The queue has overflowed, which also means a change.
            source.recv(1)
        notify()

    try:
        for protocol, groups in _NOTIFICATIONS:
            with suppress(OSError):  # Without notifications, changes are found by polling.
                sockets.append(socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol))
                sockets[-1].setblocking(False)
                sockets[-1].bind((0, groups))
                loop.add_reader(sockets[-1], drain, sockets[-1])
        yield
    finally:
        for source in sockets:
            loop.remove_reader(source)
            source.close()
