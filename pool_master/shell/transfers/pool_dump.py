"""Serves GET /pool/xmldbdump, which Xen Orchestra uses to back up pool metadata.

The response has the format of `vmpool pool backup`, without the machine's configuration and keys.
"""

import asyncio
from pathlib import Path
from typing import Final

from starlette.requests import Request
from starlette.routing import Route

from pool_master.shell.api.requester import task_of_request
from pool_master.shell.log.backup_file import write_backup
from pool_master.shell.transfers.access import TransferAccess, TransferCaller
from pool_master.shell.transfers.http import Download, DownloadEndpoint
from pool_master.shell.transfers.scratch import scratch_directory
from shared.protocol.requests.transfer import CHUNK_BYTES_MAX

DUMP_PATH: Final = "/pool/xmldbdump"
METHOD: Final = "http/get_pool_xml_db_sync"


def dump_routes(access: TransferAccess, replica: Path, pool: str, master: str) -> list[Route]:
    """Return the route for GET /pool/xmldbdump.

    Args:
        replica: the path of this master's log replica.
        pool: the pool's name, which is recorded in the backup.
        master: this master's name, which is recorded in the backup.
    """
    lock = asyncio.Lock()  # Only one dump is created at a time.

    async def send_dump(caller: TransferCaller, request: Request, response: Download) -> None:
        async with caller.task(task_of_request(request)) as task, lock:
            await task.begin()
            with scratch_directory(replica.parent) as directory:
                file = directory / "pool"
                await write_backup(replica, file, pool=pool, master=master)
                with file.open("rb") as content:
                    await response.begin(file.stat().st_size)
                    while piece := await asyncio.to_thread(content.read, CHUNK_BYTES_MAX):
                        await response.send(piece)
            await response.wait_until_received()

    return [Route(DUMP_PATH, DownloadEndpoint(access, METHOD, send_dump), methods=["GET"])]
