"""Runs a read-only nbdkit for one disk, and the proxy through which its curl plugin reads.

That plugin cannot pin a certificate or renew a session, and does not check that a response has the
requested range. It therefore sends its requests to a private socket, and `Session.fetch` does that.

The proxy allows four connections. Only the `vddk` plugin gets the password. Behind a vCenter, each
ESXi host would need its own, so a plan can name the host instead. Only a snapshot shows whether a
server serves a running VM's disks, so `plan` announces a cold import for `curl`. A plan's VMs are
processed in turn.
"""

import json
import os
import socket
import subprocess
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from threading import Event, Thread
from typing import Any, Final
from urllib.parse import quote

from shared.images.formats.blocks import Blocks
from shared.images.formats.parts import FileRange, Part, coalesce_parts
from shared.images.nbd import PIECE_BYTES, BlockingNbdClient
from shared.process.descriptors import memfd_create
from shared.untrusted.sandbox import start_sandboxed
from vmpool.client.errors import OperationError
from vmpool.importing.vmware.hardware import Disk
from vmpool.importing.vmware.session import poll

START_TIMEOUT_S: Final = 60.0
# Longer than the retries of a session, and shorter than a host's wait for an upload.
READ_TIMEOUT_S: Final = 600.0
MAP_TIMEOUT_S: Final = 3_600.0
EXIT_TIMEOUT_S: Final = 10.0
_LOG_BYTES_MAX: Final = 400
# Takes a range as FIRST-LAST, the size of the file, and an event that ends the retries.
Fetch = Callable[[str, int, Event], bytes]


class Nbdkit:
    """A reader for one disk. `stack` ends its process and removes its files."""

    def __init__(self, stack: ExitStack, disk: Disk) -> None:
        self._stack, self._disk = stack, disk
        self._directory = Path(stack.enter_context(TemporaryDirectory(prefix="vmpool-")))
        self._log = stack.enter_context(TemporaryFile())  # noqa: SIM115 - `stack` closes it
        self._failures: list[OperationError] = []
        self._has_ended = Event()

    def start(self, *plugin: str, password: str | None = None) -> None:
        """Start nbdkit with a plugin and its parameters, and connect to it."""
        path = str(self._directory / "nbd")
        argv = ["nbdkit", "--readonly", "--exit-with-parent", "--unix", path, *plugin]
        with open(memfd_create("password"), "wb") as secret:
            if password is not None:
                os.pwrite(secret.fileno(), password.encode(), 0)
                argv.append(f"password=-{secret.fileno()}")
            process = subprocess.Popen(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=self._log,
                stderr=self._log,
                pass_fds=[secret.fileno()],
                env={"PATH": os.environ.get("PATH", os.defpath)},  # without proxies and passwords
                start_new_session=True,
            )
        self._stack.callback(self._stop, process)
        try:
            self._client = self._stack.enter_context(closing(_connect(process, path)))
        except OSError as error:
            raise self._error(error) from None
        if self._client.size != self._disk.size:
            raise OperationError(
                f"{self._disk.file} does not have the size that VMware reports: check its files"
            )

    def start_curl(self, fetch: Fetch) -> None:
        """Start nbdkit's curl plugin behind the proxy."""
        listener = self._stack.enter_context(socket.socket(socket.AF_UNIX))
        listener.bind(path := str(self._directory / "http"))
        listener.listen()
        self._stack.callback(listener.shutdown, socket.SHUT_RDWR)
        handler = _proxy_handler(
            lambda x: fetch(x, self._disk.size, self._has_ended), self._disk.size, self._failures
        )

        def serve(connection: socket.socket) -> None:
            with connection, suppress(OSError):
                handler(connection, "", None)

        def accept() -> None:
            with suppress(OSError):
                while True:
                    Thread(target=serve, args=[listener.accept()[0]], daemon=True).start()

        Thread(target=accept, daemon=True).start()
        self.start("curl", "url=http://localhost/", f"unix-socket-path={path}")

    def read(self, parts: Iterable[Part]) -> Iterator[memoryview]:
        """Yield the content of the parts. Each buffer is valid until the next one is requested."""
        try:
            for piece in self._client.read(coalesce_parts(parts, self._disk.size, PIECE_BYTES)):
                assert not isinstance(piece, FileRange)
                yield memoryview(piece)
        except OSError as error:
            raise self._error(error) from None

    def allocated_blocks(self) -> Blocks:
        """Return the blocks that the plugin does not know to be zeros; all if it cannot tell.

        The reader cannot be used afterwards.
        """
        blocks, url = (
            Blocks(self._disk.size),
            f"nbd+unix:///?socket={quote(str(self._directory))}/nbd",
        )
        argv = ["qemu-img", "map", "--output=json", "-f", "raw", url]
        self._client.close()  # nbdkit may serve one connection at a time.
        extents = [(0, self._disk.size)]
        with (
            suppress(OSError, subprocess.TimeoutExpired),
            start_sandboxed(argv, (), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process,
        ):
            try:
                output, _ = process.communicate(timeout=MAP_TIMEOUT_S)
            finally:
                process.kill()
            if process.returncode == 0:
                extents = [(x["start"], x["length"]) for x in json.loads(output) if not x["zero"]]
        for extent in extents:
            blocks.add(*extent)
        return blocks

    def _error(self, error: OSError) -> OperationError:
        log = (
            os.pread(self._log.fileno(), _LOG_BYTES_MAX, 0)
            .decode(errors="replace")
            .partition("\n")[0]
        )
        reason = log or ("nbdkit has exited" if isinstance(error, ConnectionError) else error)
        text = (
            self._failures[0]
            if self._failures
            else f"{reason}: check its datastore, and repeat the command"
        )
        return OperationError(f"{self._disk.label} cannot be read: {text}")

    def _stop(self, process: subprocess.Popen[bytes]) -> None:
        """End nbdkit. SIGTERM comes first, so that VDDK releases its lock on the disk."""
        self._has_ended.set()
        for send_signal in (process.terminate, process.kill):
            send_signal()
            with suppress(subprocess.TimeoutExpired):
                process.wait(EXIT_TIMEOUT_S)


def _connect(process: subprocess.Popen[bytes], path: str) -> BlockingNbdClient:
    for _ in poll(START_TIMEOUT_S):
        with suppress(FileNotFoundError, ConnectionRefusedError):
            return BlockingNbdClient(path, READ_TIMEOUT_S)
        if process.poll() is not None:
            break
    raise OSError("nbdkit has not started")


def _proxy_handler(fetch: Callable[[str], bytes], size: int, failures: list[OperationError]) -> Any:
    class Proxy(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_HEAD(self) -> None:
            self._respond(HTTPStatus.OK, size)

        def do_GET(self) -> None:
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            last = min(last, size - 1)  # nbdkit requests one byte too many.
            try:
                data = b"" if failures else fetch(f"{first}-{last}")
            except OperationError as error:
                data = b""
                failures.append(error)
            if len(data) == last + 1 - first:
                self._respond(HTTPStatus.PARTIAL_CONTENT, len(data))
                self.wfile.write(data)
            else:
                failures.append(
                    OperationError("VMware's response has the wrong length: check the disk's files")
                )
                self._respond(HTTPStatus.BAD_GATEWAY, 0)

        def _respond(self, status: HTTPStatus, length: int) -> None:
            self.send_response_only(status)
            self.send_header("Accept-Ranges", "bytes")
            self.send_header("Content-Length", str(length))
            self.end_headers()

    return Proxy
