"""An upload that reaches this host before the leader knows its task or its content.

XenServer's tools first send an empty request without a task, only to learn where to upload. Also,
the content of an XVA archive is known only after its index has been read. The host therefore reads
the beginning of the upload and reports it to the leader, which then specifies where to write the
rest.
"""

import io
from concurrent.futures import Future
from http.server import BaseHTTPRequestHandler
from typing import Final, cast
from urllib.parse import parse_qs, urlsplit

from host_agent.shell.streams.stream import LINGER_TIMEOUT_S, Stream, respond
from host_agent.shell.streams.zero_copy import discard
from shared.protocol.requests.transfer import UNKNOWN_BYTES, UploadHeader
from shared.xenapi.errors import VdiIoError, XenApiError
from shared.xenapi.xva import XvaReader

# How long to wait for the leader, which creates the disks first, and the VM at the end.
LEADER_TIMEOUT_S: Final = 300.0


class PendingUpload(Stream):
    """A client's upload, which waits until the leader assigns it to the import of disks.

    A VM import has several steps, and the leader sets `result` to their overall outcome.

    Attributes:
        header: Resolves to the task, the length and any XVA index, which the leader needs.
        destination: Resolves to the stream that receives the rest, or to None if there is none.
        vm: The reader of the archive, if the upload is a whole VM.
        has_ended: Whether the request has ended or was refused.
    """

    method = "PUT"

    def __init__(self, *, is_vm: bool) -> None:
        super().__init__()
        self.header: Future[UploadHeader] = Future()
        self.destination: Future[Stream | None] = Future()
        self.vm: XvaReader | None = None
        self.task = ""
        self.has_ended = False
        self._is_vm = is_vm

    def run(self, request: BaseHTTPRequestHandler) -> None:
        """Read the upload's header, then hand the request to the stream that the leader assigns.

        An empty probe request without a task gets status 200 immediately. If the leader assigns no
        stream, the client gets the outcome in `result`.

        A client that uses HTTP/1.0 or announces an unknown length gets status 200 before its data
        is read. Otherwise the response to a VM upload waits for the outcome in `result`.

        Raises:
            TimeoutError: The leader has not responded within LEADER_TIMEOUT_S. The failure is also
                reported through `on_end`.
        """
        try:
            self._run(request)
        except TimeoutError:
            # The leader that redirected the client has failed, and no other master knows the task
            # that the client has named.
            self.on_end(VdiIoError("the leader changed before the import began"), False)
            raise
        finally:
            self.has_ended = True

    def refuse(self, error: XenApiError) -> None:
        """Report to the leader that the client was refused.

        The error is stored in `header`, which the leader reads, and the upload is marked as ended.
        `on_end` is not called.
        """
        self.has_ended = True
        self.header.set_result(UploadHeader(length=1, error=tuple(error.description)))

    def _run(self, request: BaseHTTPRequestHandler) -> None:
        self._sockets.append(request.connection)
        self.task = parse_qs(urlsplit(request.path).query).get("task_id", [""])[0]
        length = int(request.headers.get("Content-Length", "0"))
        if not length and not self.task:
            # This is the empty probe request, which has followed the redirect.
            self.header.set_result(UploadHeader())
            respond(request, None)
            return
        # XCP-ng Center sends no data before it has a response, and ignores any later one.
        responds_early = length >= UNKNOWN_BYTES or request.request_version == "HTTP/1.0"
        if responds_early:
            request.send_response(200)
            request.send_header("Connection", "close")
            request.end_headers()
        self._read_header(request, length)
        destination = self.destination.result(LEADER_TIMEOUT_S)
        if destination is not None:
            destination.run(request)
            if not self._is_vm:
                return  # That stream has responded to the client.
        problem = self.result.result(LEADER_TIMEOUT_S)
        if responds_early:
            discard(request.connection, LINGER_TIMEOUT_S)
        else:
            respond(request, problem)

    def _read_header(self, request: BaseHTTPRequestHandler, length: int) -> None:
        """Resolve `header` with the upload's description, or with the error from reading it.

        For a VM, this opens the archive as `vm` and reads its index.
        """
        index = b""
        try:
            if self._is_vm:
                self.vm = XvaReader(cast("io.BufferedReader", request.rfile), length)
                index = self.vm.read_ova_xml()
        except (OSError, XenApiError) as error:
            problem = (
                error
                if isinstance(error, XenApiError)
                else VdiIoError("the client has disconnected")
            )
            error_text = tuple(problem.description)
            self.header.set_result(UploadHeader(task=self.task, length=length, error=error_text))
            return
        self.header.set_result(
            UploadHeader(task=self.task, length=length, size=len(index), index=index)
        )
