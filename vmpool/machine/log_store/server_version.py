"""Checks that this machine's nats-server is a version whose files vmpool can parse.

The file format is private to nats-server. Another version's intact files could look damaged, and a
repair would then discard them. Both the running server and the installed binary must be supported:
they differ between an update and the next restart, and a repair restarts the server.
"""

import json
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from pool_master.shell.process.nats_server import (
    SUPPORTED_VERSIONS,
    binary_version,
    format_version,
    is_supported,
    parse_version,
)
from vmpool.machine.config.nats_config import CLIENT_PORT

GREETING_TIMEOUT_S: Final = 3.0
GREETING_BYTES_MAX: Final = 1 << 16
UNKNOWN: Final = (0,)


class ServerVersion:
    """Checks the version of the bundled nats-server, and of the one that runs at `address`."""

    def __init__(self, address: str = "", port: int = CLIENT_PORT) -> None:
        self._address = address
        self._port = port
        self._binary = Path(sys.prefix) / "bin" / "nats-server"
        self._file_identity = (0, 0)
        self._installed: tuple[int, ...] = UNKNOWN

    def check(self) -> str:
        """Return why the server's files must not be read or repaired, or "" if they may be.

        The running server and the installed binary must both be supported. If only one of them is
        found, it decides. If neither is, the version counts as unsupported.
        """
        greeting = read_greeting(self._address, self._port) if self._address else None
        versions = [] if greeting is None else [parse_version(str(greeting.get("version")))]
        with suppress(OSError):  # The administrator may run a binary from another directory.
            versions.append(self._read_installed())
        for version in versions or [UNKNOWN]:
            if not is_supported(version):
                name = "unknown" if version == UNKNOWN else format_version(version)
                return f"the version of nats-server is {name}, and only {SUPPORTED_VERSIONS} is supported"
        return ""

    def _read_installed(self) -> tuple[int, ...]:
        status = self._binary.stat()
        identity = (status.st_ino, status.st_ctime_ns)
        if identity != self._file_identity or self._installed == UNKNOWN:
            self._installed, self._file_identity = binary_version(self._binary), identity
        return self._installed


def read_greeting(address: str, port: int) -> dict[str, Any] | None:
    """Return the INFO message that a nats-server sends before TLS, or None if there is none."""
    try:
        with (
            socket.create_connection((address, port), timeout=GREETING_TIMEOUT_S) as connection,
            connection.makefile("rb") as stream,
        ):
            kind, _, body = stream.readline(GREETING_BYTES_MAX).partition(b" ")
        greeting = json.loads(body)
    except OSError, ValueError:
        return None
    return greeting if kind == b"INFO" and isinstance(greeting, dict) else None
