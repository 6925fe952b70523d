"""Serves PUT /import_file, which detects a file's type and imports it accordingly.

It is meant for clients that cannot inspect the file themselves, such as browsers. A disk image in
any supported format or an ISO image becomes a disk, and an OVA or XVA becomes a VM. The new
references are the result of the request's task.

The parameter `name` is the file name. With `url` and an empty body, the leader downloads the file
from that URL. The leader streams the data to a host and stores nothing. If the leader changes, the
import fails and its objects are removed. With `iso=refuse`, an ISO image is refused before anything
is created. With `installation`, a disk belongs to that task of VM.install. With `sha256`, the file
must be a disk image with that checksum.
"""

import re
import tarfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import PurePath
from typing import Final
from urllib.parse import parse_qsl, unquote, urlsplit

from starlette.requests import Request

from pool_master.core.storage.vdi import created_vdi
from pool_master.core.vm.interrupted_transfers import active_task
from pool_master.shell.api.requester import task_of_request
from pool_master.shell.http.outbound import external_address_filter, machines_of, open_download
from pool_master.shell.http.responses import LengthMissing
from pool_master.shell.http.routes import XenServerRoute
from pool_master.shell.http.xmlrpc import value_text
from pool_master.shell.transfers.access import TransferAccess, TransferCaller
from pool_master.shell.transfers.checksums import VerifiedFile
from pool_master.shell.transfers.http import UploadEndpoint
from pool_master.shell.transfers.installation import imported_disk_context
from pool_master.shell.transfers.new_disk import import_new_disk
from pool_master.shell.transfers.ova import OvaImport
from pool_master.shell.transfers.redirects import prepare_upload
from pool_master.shell.transfers.relay import stream_body
from pool_master.shell.transfers.streamed_file import StreamedFile
from pool_master.shell.transfers.vms import relay_vm, sr_from_query
from shared.storage.disk_images import ImageError
from shared.storage.image_files import assert_not_iso
from shared.xenapi.compression import decompress_head, detect_compression
from shared.xenapi.errors import ImportFailed, InvalidValue
from shared.xenapi.installation import INSTALLATION_PARAMETER
from shared.xenapi.paths import FILE_PATH, OVF_PROPERTIES_HEADER
from shared.xenapi.refs import SrRef, TaskRef
from shared.xenapi.xva import INDEX

_HEAD_BYTES: Final = 64 * 1024
_NAME_CHARACTERS_MAX: Final = 200


def file_routes(access: TransferAccess) -> list[XenServerRoute]:
    """Return the route for PUT /import_file."""
    serve = UploadEndpoint(access, "http/put_import", _import)
    return [XenServerRoute(FILE_PATH, serve, methods=["PUT"])]


async def _import(caller: TransferCaller, request: Request) -> None:
    sr = sr_from_query(caller.pool, request)
    checksum = request.query_params.get("sha256")
    if checksum is not None and not re.fullmatch(r"[0-9a-fA-F]{64}", checksum):
        raise InvalidValue("sha256", f"{checksum[:80]} (expected 64 hexadecimal digits)")
    async with _open_source(caller, request) as source:
        file = VerifiedFile(source, checksum.lower(), caller.access.sources) if checksum else source
        await _import_file(caller, request, file, sr)


@asynccontextmanager
async def _open_source(caller: TransferCaller, request: Request) -> AsyncIterator[StreamedFile]:
    """Yield the file to import, from the request's `url` parameter or else from its body.

    Its name is the parameter `name`, the last part of the URL's path, or "imported".

    Raises:
        ImportFailed: the URL is not permitted or cannot be downloaded.
        LengthMissing: there is neither a URL nor a positive Content-Length.
    """
    url, name = (request.query_params.get(each, "") for each in ("url", "name"))
    name = name or unquote(PurePath(urlsplit(url).path).name) or "imported"
    name = name[-_NAME_CHARACTERS_MAX:]  # Keep the extension, which indicates the type.
    if url:
        address_filter = await external_address_filter(
            machines_of(caller.pool, caller.access.api.master_addresses())
        )
        proxy = await caller.access.api.proxy()
        async with open_download(url, address_filter, proxy=proxy) as (length, content):
            yield StreamedFile(name, length, content)
        return
    length = int(request.headers.get("content-length", "0"))
    if not length:
        raise LengthMissing(
            "send the file with a Content-Length header, or specify its address as `url`"
        )
    yield StreamedFile(name, length, stream_body(request.receive))


async def _import_file(
    caller: TransferCaller, request: Request, file: StreamedFile, sr: str
) -> None:
    """Import an XVA, an uncompressed OVA or a disk image, depending on the first bytes.

    The new references become the result of the request's task.
    """
    head = await file.peek(_HEAD_BYTES)
    content = decompress_head(head, _HEAD_BYTES)
    if request.query_params.get("iso") == "refuse":
        try:
            assert_not_iso(file.name, content)
        except ImageError as error:
            raise ImportFailed(str(error)) from error
    first_member = _first_tar_member(content)
    if first_member and isinstance(file, VerifiedFile):
        raise ImportFailed(f"{file.name} is an archive, and sha256 applies only to disk images")
    is_ova = first_member not in {"", INDEX} and not detect_compression(head)
    properties = dict(parse_qsl(request.headers.get(OVF_PROPERTIES_HEADER, ""), True))
    if properties and not is_ova:
        raise ImportFailed(f"{file.name} is not an uncompressed OVA: omit the OVF properties")
    if first_member == INDEX and "keep_macs" in request.query_params:
        raise ImportFailed(
            f"{file.name} is an XVA, which keeps its MAC addresses only with "
            "`vmpool xe vm-import filename=FILE preserve=true`"
        )
    if first_member == INDEX:
        upload = await prepare_upload(caller, SrRef(sr), is_xva=True)
        await relay_vm(caller, request, upload, file.read_chunks(file.length), file.length)
        return
    async with caller.task(task_of_request(request)) as task:
        if is_ova:
            keeps_macs = request.query_params.get("keep_macs") == "true"
            ova = OvaImport(caller, task, file, sr, keeps_macs, properties)
            task.result = value_text(await ova.run())
            return
        installation = TaskRef(request.query_params.get(INSTALLATION_PARAMETER, ""))
        context = (
            imported_disk_context(caller, installation) if installation else caller.new_context()
        )
        await task.begin(created_vdi(context))
        vdi = await import_new_disk(caller, file, name=file.name, sr=sr, context=context, task=task)
        if isinstance(file, VerifiedFile):
            await file.assert_verified()
        if installation:  # If it has failed meanwhile, this task must remove the disk.
            active_task(caller.pool, installation)
        task.result = value_text(vdi)


def _first_tar_member(content: bytes) -> str:
    """Return the name of the first member of a tar archive, or "" if `content` starts none."""
    try:
        return tarfile.TarInfo.frombuf(content[: tarfile.BLOCKSIZE], "utf-8", "replace").name
    except tarfile.HeaderError:
        return ""
