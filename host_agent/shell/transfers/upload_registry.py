"""Tracks the uploads that the leader has redirected to this host before accepting them."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from msgspec.structs import replace

from host_agent.shell.streams.server import StreamServer
from host_agent.shell.streams.stream import TransferError
from host_agent.shell.transfers.pending_upload import PendingUpload
from shared.protocol.messages import CommandFailed
from shared.protocol.requests.transfer import (
    CHUNK_BYTES_MAX,
    CONNECT_TIMEOUT_S,
    OPEN_WAIT_S,
    ExpectUpload,
    FinishUpload,
    ReadUploadHeader,
    TransferBytes,
    TransferEnded,
    TransferOpened,
    TransferPending,
    TransferResponse,
)
from shared.xenapi.errors import ReportedError, XenApiError

Report = Callable[[CommandFailed], Awaitable[object]]


async def discard_report(_failed: CommandFailed) -> None:
    """Discard a report. This is the default for transfers that run without an agent."""


@dataclass(slots=True)
class _Entry:
    """A pending upload, and the event loop time by which its client must connect."""

    upload: PendingUpload
    deadline: float


class UploadRegistry:
    """The pending uploads of one host, by the name that the leader has given each.

    `report` sends the failure of an upload's task to the leader, if the upload was not assigned to
    an import in time.
    """

    def __init__(self, streams: StreamServer, report: Report) -> None:
        self._streams = streams
        self._report = report
        self._expected: dict[str, _Entry] = {}

    def get(self, name: str) -> PendingUpload | None:
        """Return the pending upload with this name, or None."""
        found = self._expected.get(name)
        return None if found is None else found.upload

    async def handle(
        self, request: ExpectUpload | ReadUploadHeader | FinishUpload
    ) -> TransferResponse:
        """Handle the leader's request to expect an upload, to read its header, or to finish it.

        A header request returns the index in chunks, or `TransferPending` if the header has not
        arrived within OPEN_WAIT_S. The response is `TransferEnded` if the upload is unknown, or if
        its client has not connected in time. The upload is then forgotten.

        An expect request registers an upload and returns its URL. A finish request removes the
        upload, and passes `request.error` or success to its waiting client. It also aborts an
        upload whose header has not been read yet.
        """
        if isinstance(request, ExpectUpload):
            return self._expect(request)
        expected = self._expected.get(request.upload_id)
        if expected is None:
            return TransferEnded()
        upload = expected.upload
        if isinstance(request, FinishUpload):
            del self._expected[request.upload_id]
            upload.result.set_result(ReportedError(*request.error) if request.error else None)
            if not upload.destination.done():
                upload.destination.set_result(None)
            if not upload.header.done():
                upload.stop()  # The leader no longer waits for the rest of the index.
            return TransferBytes()
        header = asyncio.wrap_future(upload.header)
        await asyncio.wait((header,), timeout=OPEN_WAIT_S)
        if not header.done():
            if upload.has_client or asyncio.get_running_loop().time() < expected.deadline:
                return TransferPending()
            self._forget(request.upload_id)
            return TransferEnded()
        part = header.result().index[request.offset : request.offset + CHUNK_BYTES_MAX]
        return replace(header.result(), index=part)

    def _expect(self, request: ExpectUpload) -> TransferResponse:
        """Register a pending upload and return its URL, which is "" if no server is listening.

        Without a server, nothing is registered. Otherwise, abandoned uploads are removed first.

        The URL is valid for one request, and the client has CONNECT_TIMEOUT_S to connect. If the
        leader does not respond to the upload in time, the failure of its task is reported.
        """
        if not self._streams.url:
            return TransferOpened()
        now = asyncio.get_running_loop().time()
        for name in [
            name for name, each in self._expected.items() if self._is_abandoned(each, now)
        ]:
            self._forget(name)
        upload, loop = PendingUpload(is_vm=request.is_xva), asyncio.get_running_loop()

        def end(problem: TransferError, _is_complete: bool) -> None:
            asyncio.run_coroutine_threadsafe(
                self._fail_task(request.upload_id, upload, problem), loop
            )

        upload.on_end = end
        self._expected[request.upload_id] = _Entry(upload, now + CONNECT_TIMEOUT_S)
        return TransferOpened(
            url=self._streams.offer(upload, request.alternate_target, owner=request.owner)
        )

    async def _fail_task(self, name: str, upload: PendingUpload, problem: TransferError) -> None:
        """Report to the leader that the task of an unassigned upload has failed with `problem`.

        Nothing is reported if the client has named no task.
        """
        if not upload.task:
            return
        assert isinstance(problem, XenApiError)
        code, *parameters = problem.description
        await self._report(
            CommandFailed(
                command_id=name,
                task=upload.task,
                vm_uuid="",
                incarnation=0,
                code=code,
                parameters=tuple(parameters),
            )
        )

    @staticmethod
    def _is_abandoned(expected: _Entry, now: float) -> bool:
        """Return whether the deadline has passed, and the client never connected or is gone.

        The deadline gives the leader time to read the upload's header.
        """
        upload = expected.upload
        return now > expected.deadline and (upload.has_ended or not upload.has_client)

    def _forget(self, name: str) -> None:
        self._streams.withdraw(self._expected.pop(name).upload)
