"""The destinations of a log export: a file, a syslog server or a CloudEvents receiver.

When `write` returns, the lines count as delivered. Syslog has no acknowledgements, so messages in
flight are lost if the connection breaks. The receiver can detect this as a gap in the sequence
numbers.
"""

import fcntl
import os
import socket
import stat
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol
from urllib.parse import urlsplit

from pool_master.shell.http.post import post
from shared.network.outside_servers import outside_context
from shared.process.files import fsync_path, make_private, open_private
from vmpool.cli.log.formats import Format
from vmpool.client.errors import UsageError

SOCKET_TIMEOUT_S: Final = 10.0
SYSLOG_PORT: Final = 601
SYSLOG_TLS_PORT: Final = 6514
STDOUT: Final = "-"


class Destination(Protocol):
    """A sink for exported lines."""

    def write(self, lines: Sequence[bytes]) -> None:
        """Deliver lines, which are given without line terminators.

        Raises:
            OSError: Some or all lines were not delivered.
        """
        ...

    def close(self) -> None:
        """Close the file or connection."""
        ...


def open_destination(target: str, export_format: Format, *, append: bool) -> Destination:
    """Return the destination for `target`, which is a path, a URL, or "-" for stdout.

    tcp:// and tls:// name a syslog server, and http:// and https:// a CloudEvents receiver. A file
    accepts any format and is opened immediately. It is overwritten unless `append` is true. Only
    its owner can read a new or overwritten file.

    Raises:
        UsageError: The URL scheme does not support this format.
        OSError: The file cannot be opened.
    """
    scheme = target.partition("://")[0] if "://" in target else ""
    match scheme, export_format:
        case ("", _) if target == STDOUT:
            if append and (path := _file_of_standard_output()):
                return FileDestination(path, append=True)
            return StandardOutput()
        case ("", _):
            return FileDestination(target, append=append)
        case ("tcp" | "tls", Format.SYSLOG):
            return SyslogServer(target)
        case ("https" | "http", Format.CLOUDEVENTS):
            return CloudEventsReceiver(target)
        case _:
            raise UsageError(
                f"cannot send {export_format} to {scheme}://. Use tcp:// or tls:// for syslog, and "
                "https:// for cloudevents"
            )


def _file_of_standard_output() -> str:
    """Return the file to which standard output is appended (>>), if it can be reopened; else ""."""
    path = os.path.realpath("/proc/self/fd/1")
    is_appended = stat.S_ISREG(os.fstat(1).st_mode) and fcntl.fcntl(1, fcntl.F_GETFL) & os.O_APPEND
    return path if is_appended and os.access(path, os.R_OK | os.W_OK) else ""


class StandardOutput:
    """A destination that writes to standard output."""

    def write(self, lines: Sequence[bytes]) -> None:
        """Write and flush the lines."""
        sys.stdout.buffer.writelines(line + b"\n" for line in lines)
        sys.stdout.buffer.flush()

    def close(self) -> None:
        """Leave standard output open."""


class FileDestination:
    """A destination that writes to a file."""

    def __init__(self, target: str, *, append: bool) -> None:
        if not append and Path(target).is_file():
            make_private(Path(target).resolve())
        self._file = open(target, "ab" if append else "wb", buffering=0, opener=open_private)  # noqa: SIM115 - closed by `close`
        self.path = Path(target).absolute()
        self.inode = os.fstat(self._file.fileno()).st_ino
        # The number of bytes that a failed write has left in the file.
        self._leftover = 0
        with suppress(OSError):  # The directory may not be readable.
            fsync_path(self.path.parent)

    @property
    def size(self) -> int:
        """The size of the file, without the rest of a failed write."""
        return os.fstat(self._file.fileno()).st_size - self._leftover

    def write(self, lines: Sequence[bytes]) -> None:
        """Write the lines, and sync them to disk.

        After an error, such as a full disk, the file has its previous length. If the file is
        append-only, a retry with the same lines continues where this call has failed.
        """
        size, data = self.size, memoryview(join_lines(lines))
        try:
            while self._leftover < len(data):
                self._leftover += self._file.write(data[self._leftover :])
            os.fsync(self._file.fileno())
        except OSError:
            with suppress(OSError):
                self._file.truncate(size)
                self._file.seek(size)
                self._leftover = 0
            raise
        self._leftover = 0

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def join_lines(lines: Sequence[bytes]) -> bytes:
    """Return the lines as a file contains them."""
    return b"".join(line + b"\n" for line in lines)


class SyslogServer:
    """A syslog destination over TCP (RFC 6587) or TLS (RFC 5425), with octet counting."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        self._host = parts.hostname or ""
        self._is_tls = parts.scheme == "tls"
        self._port = parts.port or (SYSLOG_TLS_PORT if self._is_tls else SYSLOG_PORT)
        self._connection: socket.socket | None = None

    def write(self, lines: Sequence[bytes]) -> None:
        """Send the lines, each prefixed with its length, and connect first if necessary.

        On an `OSError`, the connection is closed and the error is re-raised. The next call
        reconnects.
        """
        try:
            if self._connection is None:
                self._connection = self._connect()
            self._connection.sendall(b"".join(b"%d %s" % (len(line), line) for line in lines))
        except OSError:
            self.close()
            raise

    def _connect(self) -> socket.socket:
        connection = socket.create_connection((self._host, self._port), SOCKET_TIMEOUT_S)
        if not self._is_tls:
            return connection
        return outside_context().wrap_socket(connection, server_hostname=self._host)

    def close(self) -> None:
        """Close the connection."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None


class CloudEventsReceiver:
    """A destination that posts batches of CloudEvents over HTTP."""

    def __init__(self, url: str) -> None:
        self._url = url

    def write(self, lines: Sequence[bytes]) -> None:
        """Post the events as one batch. A response other than 2xx is an error."""
        body = b"[" + b",".join(lines) + b"]"
        content_type = "application/cloudevents-batch+json; charset=utf-8"
        post(self._url, body, {"Content-Type": content_type})

    def close(self) -> None:
        """Do nothing, because no connection stays open between batches."""
