"""The request-reply protocol that carries guest consoles between the master and a host.

The master sends all requests. At most one read and one write are outstanding per console, each of
limited size, so neither side needs large buffers. If a response is lost, the console is closed and
the request is not retried, because data could be duplicated or lost.

Reads and writes have at most 64 KiB, which gives tens of MiB/s. After a migration, the old location
returns HTTP 404.
"""

from typing import Final

from msgspec import Struct

from shared.xenapi.enums import ConsoleProtocol

# The maximum payload of a request or response, far below the message size limit of the bus.
CHUNK_BYTES_MAX: Final = 64 * 1024
# The time that a host has to open a console. Its own console needs a new process, which starts
# slowly under CPU load.
OPEN_TIMEOUT_S: Final = 30.0
# How long a host waits for output before it answers a read with no data.
READ_WAIT_S: Final = 5.0


class OpenConsole(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Connect to a console of a running domain, or to the host's console if `vm_uuid` is "".

    `console` is an ID that the master chooses and uses in later requests.
    """

    console: str
    vm_uuid: str
    incarnation: int
    protocol: ConsoleProtocol


class ReadConsole(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Request the console's next output. The response is empty after READ_WAIT_S without any."""

    console: str


class WriteConsole(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Send input to the console. The host responds once the bytes are written."""

    console: str
    data: bytes


class CloseConsole(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """Close the console."""

    console: str


class ConsoleBytes(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The response to a successful request. After a read, `data` is the output."""

    data: bytes = b""


class ConsoleEnded(Struct, frozen=True, kw_only=True, omit_defaults=True, tag=True):
    """The console is closed or, if `code` has a XenAPI error, could not be opened."""

    code: str = ""
    parameters: tuple[str, ...] = ()


ConsoleMessage = OpenConsole | ReadConsole | WriteConsole | CloseConsole
ConsoleResponse = ConsoleBytes | ConsoleEnded
