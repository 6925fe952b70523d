"""Serves GET /backup_files, which lists or downloads the files in a VM's backup.

A job on this master's machine reads the files, and uploads them with PUT to the same path. The
master streams that upload to the waiting client. It stores no content, and logs only the path.

Query parameters of GET:

- `backup`: a VM_backup.
- `restore_point`: one of its restore points.
- `path`: a file or directory in the restore point.
- `download`: "true" to download the path instead of listing it. A directory is sent as a tar
  archive.
"""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from starlette.requests import Request

from pool_master.shell.api.requester import task_of_request
from pool_master.shell.http.routes import XenServerRoute
from pool_master.shell.log.changes import while_running
from pool_master.shell.transfers.access import TransferAccess, TransferCaller
from pool_master.shell.transfers.http import Download, DownloadEndpoint, UploadEndpoint
from pool_master.shell.transfers.relay import content_length, stream_body
from shared.xenapi.errors import HandleInvalid, VdiIoError
from shared.xenapi.paths import BACKUP_FILES_PATH
from shared.xenapi.refs import TaskRef

METHOD: Final = "http/backup_files"


@dataclass(frozen=True, slots=True)
class _JobUpload:
    """The data that a job uploads for a waiting client.

    `is_sent` is set when the client has been sent all data, or has disconnected.
    """

    name: str
    size: int
    content: AsyncIterator[bytes]
    is_sent: asyncio.Event = field(default_factory=asyncio.Event)


# The uploads that clients are waiting for, by the task that reads the backup.
_PendingUploads = dict[str, asyncio.Future[_JobUpload]]


def backup_file_routes(access: TransferAccess) -> list[XenServerRoute]:
    """Return the routes for GET and PUT /backup_files.

    A client requests files from a backup with GET. A job reads them and uploads them with PUT, and
    the master streams that upload to the waiting client.
    """
    pending: _PendingUploads = {}

    async def receive_upload(caller: TransferCaller, request: Request) -> None:
        """Pass the job's upload to the waiting client, and wait until it is forwarded."""
        job_task = request.query_params.get("job", "")
        waiter = pending.pop(job_task, None)
        if waiter is None or waiter.done():
            raise HandleInvalid("task", job_task)
        async with caller.task(task_of_request(request)):
            name = request.query_params.get("name", "")
            upload = _JobUpload(name, content_length(request), stream_body(request.receive))
            waiter.set_result(upload)
            await upload.is_sent.wait()

    download = partial(_serve_download, pending)
    return [
        XenServerRoute(
            BACKUP_FILES_PATH, DownloadEndpoint(access, METHOD, download), methods=["GET"]
        ),
        XenServerRoute(
            BACKUP_FILES_PATH, UploadEndpoint(access, METHOD, receive_upload), methods=["PUT"]
        ),
    ]


async def _serve_download(
    pending: _PendingUploads, caller: TransferCaller, request: Request, response: Download
) -> None:
    """Start a job that reads the requested path, and stream its upload to the client."""
    query = request.query_params
    backup, restore_point, path = (
        query.get(name, "") for name in ("backup", "restore_point", "path")
    )
    is_download = query.get("download") == "true"
    caller.requester.targets = (backup,)
    task = await caller.call("Async.VM_backup.read_files", backup, restore_point, path, is_download)
    upload = await _wait_for_upload(pending, caller, task)
    try:
        await response.begin(upload.size, name=upload.name if is_download else "")
        async for piece in upload.content:
            caller.grant.assert_valid(caller.session)
            await response.send(piece)
    finally:
        upload.is_sent.set()


async def _wait_for_upload(
    pending: _PendingUploads, caller: TransferCaller, task: TaskRef
) -> _JobUpload:
    """Wait until the job of `task` starts its upload.

    Raises:
        XenApiError: the job ended without an upload.
    """
    upload = pending[task] = asyncio.Future[_JobUpload]()
    try:
        async with while_running(task, caller.services.writer, caller.services.changes):
            return await upload
    except TimeoutError:
        await caller.wait_for_success(task)  # Raises the job's error.
        raise VdiIoError("the job that reads the backup sent no data") from None
    finally:
        pending.pop(task, None)
