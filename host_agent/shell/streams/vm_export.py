"""Streams a whole VM from this host's disks to a client, as one XVA archive."""

import os
import pickle
import subprocess
import time
from collections.abc import Mapping
from contextlib import suppress
from http.server import BaseHTTPRequestHandler

from host_agent.shell.streams import packing
from host_agent.shell.streams.stream import RESULT_TIMEOUT_S, ExportStream, Stream
from host_agent.shell.streams.zero_copy import ClientGoneError, await_receipt, send, send_pipe
from shared.images.nbd import PIECE_BYTES
from shared.process.descriptors import memfd_create
from shared.process.launcher_client import spawn
from shared.process.own_python import PYTHON_COMMAND
from shared.xenapi.errors import VdiIoError


class VmExportStream(Stream):
    """Sends a VM as an XVA archive, which a separate process packs.

    `index` is the VM's description (ova.xml). `disks` maps each disk's directory name in the
    archive to its export.
    """

    def __init__(
        self, index: bytes, disks: Mapping[str, ExportStream], *, compression: str
    ) -> None:
        super().__init__()
        self._index = index
        self._disks = dict(disks)
        self._compression = compression
        self._process: subprocess.Popen[bytes] | None = None
        self._trailer = b""

    def run(self, request: BaseHTTPRequestHandler) -> None:
        """Send the archive, withholding its trailer until the commands of all disks succeed.

        The call blocks for up to RESULT_TIMEOUT_S until `result` is set. If a command has failed,
        the trailer is never sent.
        """
        super().run(request)
        if self._trailer and self.result.result(RESULT_TIMEOUT_S) is None:
            with suppress(ClientGoneError):
                send(request.connection, self._trailer)

    def transfer(self, request: BaseHTTPRequestHandler) -> None:
        """Send the response headers and the archive, except for its trailer.

        A separate process packs the archive. The response is chunked unless the client uses
        HTTP/1.0. The call returns once the client has had time to read the data, and leaves the
        trailer for `run`.
        """
        # HTTP/1.0 clients read until the connection is closed.
        is_chunked = request.request_version != "HTTP/1.0"
        request.send_response(200)
        request.send_header("Content-Type", "application/octet-stream")
        if is_chunked:
            request.send_header("Transfer-Encoding", "chunked")
        request.send_header("Connection", "close")
        request.end_headers()
        progress = memfd_create("progress")
        try:
            job = packing.PackingJob(
                self._index, self._disks, self._compression, is_chunked, progress
            )
            started_at = self._run_packer(request, job)
            await_receipt(request.connection, self.transferred_bytes, started_at)
        finally:
            os.close(progress)
        self._trailer = job.trailer()

    def _run_packer(self, request: BaseHTTPRequestHandler, job: packing.PackingJob) -> float:
        """Run the packing process, send its output, and return the time of the first data.

        The result is a `time.monotonic()` value, and is the current time if there was no output.
        `transferred_bytes` follows the progress.

        Raises:
            ClientGoneError: The client has disconnected, or the export was stopped.
            VdiIoError: The packing process has failed.
        """
        with spawn(
            [*PYTHON_COMMAND, "-m", packing.__name__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            pass_fds=(job.progress,),
        ) as process:
            assert process.stdin is not None
            assert process.stdout is not None
            assert process.stderr is not None
            self._process = process
            buffer, started_at = bytearray(PIECE_BYTES), 0.0
            try:
                if self.is_stopped:
                    raise ClientGoneError
                with process.stdin as stdin:
                    pickle.dump(job, stdin)
                while send_pipe(request.connection, process.stdout.fileno(), buffer):
                    started_at = started_at or time.monotonic()
                    self.transferred_bytes = job.packed_bytes
                stderr = process.stderr.read().decode(errors="replace").strip()
                if code := process.wait():
                    raise VdiIoError(
                        stderr[-500:] or f"the XVA packing process exited with code {code}"
                    )
            finally:
                process.kill()
        return started_at or time.monotonic()

    def stop(self) -> None:
        """Abort the export, and kill the packing process, which may be blocked on a disk."""
        super().stop()
        if self._process is not None:
            self._process.kill()
