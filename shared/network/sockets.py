"""TCP keepalive, and queries of the kernel's state for a connection.

A slow peer is no failed peer. A host aborts a stalled transfer after a minute only if the peer's
kernel does not respond, and otherwise keeps the disk locked for 15 minutes.
"""

import fcntl
import select
import socket
import sys
import termios

_INT_BYTES = 4
# An upper bound for the data that a peer has received but not yet read. Linux buffers up to 6 MiB.
_UNREAD_BYTES_MAX = 8 << 20
# The cap on the estimate. The kernel buffers little data for a process that reads slowly.
_DRAIN_S_MAX = 1.0
_KEEPALIVE_OPTIONS = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 20),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 10),
)


def enable_keepalive(connection: socket.socket) -> None:
    """Enable TCP keepalive, with probes every 10 s once the connection is idle for 20 s."""
    for option in _KEEPALIVE_OPTIONS:
        connection.setsockopt(*option)


def is_peer_alive(connection: socket.socket) -> bool:
    """Return whether the peer's kernel acknowledges TCP segments and probes.

    This is independent of whether the peer process gets any CPU time.

    The result is False for a closed socket.

    Nothing is sent. The peer counts as alive while TCP_INFO shows at most one unanswered
    retransmission or probe.
    """
    try:
        _state, _, retransmits, probes = connection.getsockopt(
            socket.IPPROTO_TCP, socket.TCP_INFO, 4
        )
    except OSError:  # The socket is closed.
        return False
    # One retransmission or probe may still be in flight.
    return max(retransmits, probes) <= 1


def unacknowledged_bytes(connection: socket.socket) -> int:
    """Return the number of sent bytes that the peer has not yet acknowledged.

    Megabytes may still be in flight after the last send, and only their fate reveals a dead peer.
    The peer process may not have read even the acknowledged bytes; see `estimate_drain_s`.

    Raises:
        OSError: The connection has ended, so it is unknown how much data has arrived.
    """
    result = fcntl.ioctl(connection.fileno(), termios.TIOCOUTQ, bytes(_INT_BYTES))
    poller = select.poll()
    # An empty mask reports errors and hang-ups, but not a half-close by the peer.
    poller.register(connection.fileno(), 0)
    if poller.poll(0):
        raise ConnectionResetError
    return int.from_bytes(result, sys.byteorder)


def estimate_drain_s(sent: int, seconds: float) -> float:
    """Estimate how long the peer process needs to read the data in its receive buffer.

    The estimate assumes the rate so far, which is `sent` bytes in `seconds`, and is at most one
    second.
    """
    drain_s = seconds * min(1.0, _UNREAD_BYTES_MAX / sent) if sent else 0.0
    return min(drain_s, _DRAIN_S_MAX)
