"""What the kernel knows of a connection."""

import fcntl
import select
import socket
import sys
import termios

_INT_BYTES = 4
# What a machine may hold of a connection that its program has not read: Linux keeps up to 6 MiB.
_UNREAD_BYTES_MAX = 8 << 20
# It holds little for a program that reads slowly.
_READING_S_MAX = 1.0
_ASKED = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 20),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 10),
)


def keep_asking(connection: socket.socket) -> None:
    """Let the kernel ask the other machine whether it is there, while nothing else is sent."""
    for option in _ASKED:
        connection.setsockopt(*option)


def is_answered(connection: socket.socket) -> bool:
    """Return whether the other machine answers the kernel, which it does however little time its program gets."""
    try:
        _state, _, repeated, asked = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4)
    except OSError:  # It is closed.
        return False
    # One may be on its way.
    return max(repeated, asked) <= 1


def unreceived(connection: socket.socket) -> int:
    """Return how many of the bytes that were sent the other machine has not confirmed to have.

    Megabytes may be on their way when a program has sent its last, and only from these it hears that the other end is dead.
    What that machine has, its program may still not have read: see `reading_s`.

    Raises:
        OSError: the connection has ended, and nobody knows what of these has arrived.
    """
    answer = fcntl.ioctl(connection.fileno(), termios.TIOCOUTQ, bytes(_INT_BYTES))
    ended = select.poll()
    # Errors and hang-ups, but not that it has nothing more to say.
    ended.register(connection.fileno(), 0)
    if ended.poll(0):
        raise ConnectionResetError
    return int.from_bytes(answer, sys.byteorder)


def reading_s(sent: int, seconds: float) -> float:
    """Return how long a program may need for what only its machine has, if it took `seconds` for all that was sent."""
    left_s = seconds * min(1.0, _UNREAD_BYTES_MAX / sent) if sent else 0.0
    return min(left_s, _READING_S_MAX)
