"""Serves GET /export and PUT /import, XenServer's transfers of whole VMs as XVAs.

A halted or suspended VM is exported with its records and disks, but without snapshots, CDs and
memory. `filename` is the name under which a browser saves the archive.

An import creates a new, halted VM with new disks in one SR (`sr_id` or `sr_uuid`, else the
pool's default). With `restore=true`, the VM keeps its MAC addresses. The result of the request's
task is the reference of the new VM. If an import fails, its objects are removed
(core/vm/interrupted_transfers.py).

GET /export_metadata and PUT /import_metadata transfer only the records, for one VM or for `all`
VMs, in any power state. The imported VMs are attached to the existing disks that have the same
UUIDs.
"""

import asyncio
import io
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from starlette.requests import Request

from pool_master.core.api.accounts.roles import HTTP_ROLES
from pool_master.core.api.guards.scoped_access import assert_granted, authorize_http_request
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.vm_operations import assert_vm_operation_allowed
from pool_master.core.rules.copying.derivation import import_alert
from pool_master.core.rules.hardware.vtpms import vtpms_of
from pool_master.core.rules.lookup import vdi_of, vm_of
from pool_master.core.rules.storage.disks import disks_of
from pool_master.core.schema.streaming import collect
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.storage.transfers import DiskTransfer, decide_export, decide_import
from pool_master.core.storage.vdi import created_vdi
from pool_master.core.vm.creation import created_vm
from pool_master.shell.api.caller import restricted_view_of, rights_of
from pool_master.shell.api.redaction import redact_in_parts
from pool_master.shell.api.requester import task_of_request
from pool_master.shell.http.bodies import BufferAccount, RequestRejected
from pool_master.shell.http.parameters import bool_parameter
from pool_master.shell.http.routes import XenServerRoute
from pool_master.shell.http.xmlrpc import value_text
from pool_master.shell.transfers.access import ClientTask, TransferAccess, TransferCaller
from pool_master.shell.transfers.compression import CompressedDownload, requested_compression
from pool_master.shell.transfers.direct_export import try_direct_export
from pool_master.shell.transfers.http import (
    TAR,
    Download,
    DownloadEndpoint,
    Upload,
    UploadEndpoint,
    parse_transfer,
    ref_from_query,
    require_delimited_body,
)
from pool_master.shell.transfers.redirects import (
    DirectUpload,
    can_redirect,
    can_redirect_upload,
    error_or_redirect,
    is_probe,
    prepare_upload,
    repeated_target,
)
from pool_master.shell.transfers.relay import content_length, relay_upload, stream_body
from pool_master.shell.transfers.xva import (
    VmExport,
    build_export,
    collect_records,
    describe_omissions,
)
from pool_master.shell.transfers.xva_index import VmImport, parse_index_async
from shared.limits.quotas import ServerBusy
from shared.xenapi.enums import ImportMode, PowerState, VmOperation
from shared.xenapi.errors import (
    DefaultSrNotFound,
    ImportFailed,
    OperationNotAllowed,
    ReportedError,
    UuidInvalid,
    ValueNotSupported,
    VdiIoError,
    XenApiError,
)
from shared.xenapi.refs import NULL, NULL_SR, NULL_TASK, NULL_VDI, SrRef, TaskRef, VdiRef, VmRef
from shared.xenapi.vm_keys import network_identity
from shared.xenapi.wording import format_size
from shared.xenapi.xva import (
    END,
    INDEX,
    INDEX_BYTES_MAX,
    PIECE_BYTES,
    XvaReader,
    piece_files,
    tar_file,
)

EXPORT_PATH: Final = "/export"
IMPORT_PATH: Final = "/import"
EXPORT_METADATA_PATH: Final = "/export_metadata"
IMPORT_METADATA_PATH: Final = "/import_metadata"
# The VM operation of each export path. These operations have no XenAPI method.
OPERATIONS: Final = {
    EXPORT_PATH: VmOperation.EXPORT,
    EXPORT_METADATA_PATH: VmOperation.METADATA_EXPORT,
}
# The directory in which XenServer puts the pieces of a disk that is exported on its own.
_DISK_DIRECTORY: Final = "vdi"
# A metadata archive contains only the index.
METADATA_BYTES_MAX: Final = INDEX_BYTES_MAX + 64 * 1024


def vm_routes(access: TransferAccess) -> list[XenServerRoute]:
    """Return the routes for exporting and importing VMs and their metadata."""
    download = partial(DownloadEndpoint, access, "http/get_export")
    upload = partial(UploadEndpoint, access, "http/put_import", on_error=error_or_redirect)
    return [
        *(XenServerRoute(x, download(partial(_export, x)), methods=["GET"]) for x in OPERATIONS),
        XenServerRoute(IMPORT_PATH, upload(_import), methods=["PUT"]),
        XenServerRoute(IMPORT_METADATA_PATH, upload(_import_metadata), methods=["PUT"]),
    ]


async def _export(path: str, caller: TransferCaller, request: Request, response: Download) -> None:
    """Send an XVA for GET /export, or one without disks if `path` is /export_metadata.

    The archive includes the state of the VMs' TPMs, and no references to objects that are hidden
    from the user. The client is redirected to a host if possible. Otherwise this master streams the
    archive.
    """
    async with caller.task(task_of_request(request)) as task:
        vms = _vms_to_export(path, caller, request)
        caller.requester.targets = tuple(vm.ref for vm in vms)
        vtpms = {
            vtpm: (vm.ref, await caller.call("VTPM.get_contents", vtpm))
            for vm in vms
            for vtpm in vtpms_of(caller.pool, vm)
        }
        reads = caller.requester.api.reads
        pacer = reads.pacer.share_of(caller.session.quota_owner)
        async with reads.view(caller.session.quota_owner, caller.pool) as view:
            refs = [vm_of(view, vm.ref).ref for vm in vms]
            records = await pacer.run(collect_records(view, refs, vtpms))
            if rights := restricted_view_of(caller.session, view):
                for ref, (name, record) in records.items():
                    await pacer.wait()
                    redacted = collect(redact_in_parts(rights, record))
                    records[ref] = name, await pacer.run(redacted)
        export = await asyncio.to_thread(build_export, records)
        if path == EXPORT_METADATA_PATH:
            export = replace(export, disks={})
        if not await try_direct_export(caller, request, response, export):
            await _send_archive(caller, request, response, export, task)


def _vms_to_export(path: str, caller: TransferCaller, request: Request) -> list[Vm]:
    """Return the VMs that the request selects, after checking that the caller may export them.

    This is normally the one VM in the query. If `path` is /export_metadata and `all` is true, it is
    all VMs except templates, snapshots and control domains.

    Raises:
        XenApiError: the VM does not exist, access is denied, or its state forbids the export.
    """
    pool = caller.pool
    if path == EXPORT_METADATA_PATH and bool_parameter(request, "all"):
        assert_granted(caller.session.grants, HTTP_ROLES[caller.method], f"{caller.method}/all")
        return [
            vm
            for vm in pool.vms.values()
            if not (vm.config.is_a_template or vm.is_a_snapshot or vm.is_control_domain)
        ]
    vm = vm_of(pool, VmRef(ref_from_query(pool, request, "VM", "ref")))
    if rights := rights_of(caller.session, pool):
        authorize_http_request(rights, caller.method, (x.config.VDI for x in disks_of(pool, vm)))
    assert_vm_operation_allowed(vm, OPERATIONS[path])
    return [vm]


async def send_tar(caller: TransferCaller, request: Request, response: Download) -> None:
    """Export one disk as a tar archive in the layout of an XVA, without an index.

    Raises:
        ValueNotSupported: the request specifies `part` or `base`.
    """
    async with caller.task(task_of_request(request)) as task:
        transfer = parse_transfer(caller.pool, request)
        if transfer.end or transfer.base != NULL_VDI:
            raise ValueNotSupported(
                "format",
                TAR,
                "this format always contains the whole disk, and supports neither `part` nor "
                "`base`",
            )
        export = VmExport(b"", {vdi_of(caller.pool, transfer.vdi).ref: _DISK_DIRECTORY})
        if not await try_direct_export(caller, request, response, export):
            await _send_archive(caller, request, response, export, task)


async def _send_archive(
    caller: TransferCaller,
    request: Request,
    response: Download,
    export: VmExport,
    task: ClientTask,
) -> None:
    """Stream the index and disks of `export` to the client as an XVA, compressed if requested.

    The progress is reported to `task`. The last chunk is sent only by a later `response.end`.

    Raises:
        OperationNotAllowed: the archive needs chunked encoding, which the client cannot read.
    """
    compression, disks = requested_compression(request), export.disks
    first = tar_file(INDEX, export.index) if export.index else b""
    size = None if disks or compression else len(first) + len(END)
    if size is None and repeated_target(request):
        # XCP-ng Center would mistake the lengths in chunked encoding for content.
        raise OperationNotAllowed(
            "no single host can send this export, and the master needs chunked encoding for "
            "it: use an HTTP/1.1 client"
        )
    await task.begin()
    await response.begin(size, name=request.query_params.get("filename", ""))
    body = CompressedDownload(response, compression) if compression else response
    await body.send(first)
    for number, (vdi, directory) in enumerate(disks.items()):
        part = task.part(number, len(disks))
        await _send_disk(caller, body, VdiRef(vdi), directory, part)
    await body.send(END)
    if isinstance(body, CompressedDownload):
        await body.finish()
    await response.wait_until_received()


async def _send_disk(
    caller: TransferCaller,
    response: Download | CompressedDownload,
    vdi: VdiRef,
    directory: str,
    task: ClientTask,
) -> None:
    """Read a disk from its host, send it as tar members of an XVA, and report progress to `task`.

    `directory` is the disk's directory in the archive.
    """
    async with caller.transfer(decide_export, DiskTransfer(vdi=vdi)) as disk:
        size = await disk.open()
        last = (size - 1) // PIECE_BYTES
        async with aclosing(disk.read_chunks(size, PIECE_BYTES)) as contents:
            async for offset, data in contents:
                number = offset // PIECE_BYTES
                # Use a thread, so that computing the checksum does not block the event loop.
                files = await asyncio.to_thread(
                    piece_files, directory, number, data, is_last=number == last
                )
                if files:
                    await response.send(files)
                await task.report_progress((number + 1) / (last + 1))


async def _import(caller: TransferCaller, request: Upload) -> None:
    """Handle PUT /import by redirecting the client or relaying its XVA to a host.

    A probe that cannot be redirected imports nothing. After a redirect, errors reach the client
    through the host, and are not raised.
    """
    _check_body(request)
    sr, target = SrRef(sr_from_query(caller.pool, request)), repeated_target(request)
    upload = await prepare_upload(caller, sr, is_xva=True, extra_target=target)
    waits_for_response = (
        target and upload is not None and can_redirect(caller.pool, request, upload.url)
    )
    if upload is not None and (
        waits_for_response or can_redirect_upload(caller.pool, request, upload.url)
    ):
        await request.redirect(upload.url)
        with suppress(XenApiError):
            await _receive_vm(caller, request, upload)
    elif not is_probe(request):
        await relay_vm(
            caller, request, upload, stream_body(request.receive), content_length(request)
        )


def _check_body(request: Request) -> None:
    """Reject an import whose body has no determinable end, or is empty and not a probe."""
    require_delimited_body(request)
    if request.headers.get("content-length") == "0" and not is_probe(request):
        raise ImportFailed("the request has no content")


async def _import_metadata(caller: TransferCaller, request: Request) -> None:
    """Handle PUT /import_metadata by creating the VMs in the uploaded index.

    Their references become the result of the request's task. An empty probe does nothing.

    Raises:
        ImportFailed: the body is invalid or exceeds METADATA_BYTES_MAX, or a disk is missing.
    """
    _check_body(request)
    if not content_length(request):
        return
    async with caller.task(task_of_request(request)) as task:
        data = bytearray()
        body_account: BufferAccount = request.scope["state"]["body"]
        body_account.charge_to(caller.owner)
        async for piece in stream_body(request.receive):
            data += piece
            _charge_body(body_account, len(piece))
            if len(data) > METADATA_BYTES_MAX:
                limit = format_size(METADATA_BYTES_MAX)
                raise ImportFailed(f"the metadata exceeds the limit of {limit}")
        index = await asyncio.to_thread(
            lambda: XvaReader(io.BytesIO(data), len(data)).read_ova_xml()
        )
        vms = await _XvaImporter(caller, task).import_metadata(
            request, await parse_index_async(index)
        )
        task.result = value_text(vms)


def _charge_body(body_account: BufferAccount, byte_count: int) -> None:
    """Count more bytes against the quota for request bodies, or raise ServerBusy."""
    try:
        body_account.grow(byte_count)
    except RequestRejected as error:
        raise ServerBusy(str(error)) from error


async def relay_vm(
    caller: TransferCaller,
    request: Request,
    upload: DirectUpload | None,
    content: AsyncIterator[bytes],
    length: int,
) -> None:
    """Relay an XVA to the host that expects it, and create its VM.

    `content` is the archive, and `length` its size in bytes. The VM's reference becomes the result
    of the request's task.

    Raises:
        XenApiError: `upload` is None because no host can receive the VM, or the import failed.
    """
    if upload is None:
        raise VdiIoError("no host can receive a VM for this SR")
    async with relay_upload(content, length, upload.url, caller.access.host_tls):
        await _receive_vm(caller, request, upload)


async def _receive_vm(caller: TransferCaller, request: Request, upload: DirectUpload) -> None:
    """Create the VM whose XVA a host receives, and send the result through that host.

    Only the archive's first VM is imported. The client may specify its task only in its request to
    the host. Nothing is imported if that request is a probe.

    Raises:
        XenApiError: the import failed.
    """
    ref, header = task_of_request(request), None
    try:
        if ref == NULL_TASK:
            header = await upload.read_header()
            if header is not None and not header.length:
                return  # The request to the host was a probe too.
            ref = TaskRef(header.task if header is not None and header.task else NULL_TASK)
        async with caller.task(ref) as task:
            header = header or await upload.read_header()
            if header is None:
                raise VdiIoError("the client did not send the VM to the host")
            if header.error:
                raise ReportedError(*header.error)
            importer, vm_import = (
                _XvaImporter(caller, task),
                (await parse_index_async(header.index))[0],
            )
            task.result = value_text(await importer.import_vm(request, vm_import, upload))
    except XenApiError as error:
        await upload.respond(error)
        raise
    await upload.respond()


@dataclass(slots=True)
class _XvaImporter:
    """Creates the objects of one XVA or metadata import."""

    caller: TransferCaller
    task: ClientTask

    async def import_vm(
        self, request: Request, vm_import: VmImport, upload: DirectUpload
    ) -> list[str]:
        """Create the disks, let the host fill them, and create the VM.

        Returns:
            A list with the reference of the new VM.
        """
        sr, vm_context = sr_from_query(self.caller.pool, request), self.caller.new_context()
        disks = dict[str, str]()
        disk_contexts = {name: self.caller.new_context() for name in vm_import.vdis}
        await self.task.begin(created_vm(vm_context), *map(created_vdi, disk_contexts.values()))
        for name, context in disk_contexts.items():
            record = {**vm_import.vdis[name], "SR": sr, "read_only": False, "sm_config": {}}
            disks[name] = await self.caller.call(
                "VDI.create", record, command_id=context.command_id
            )
        await self._fill_disks(upload, disks)
        return [await self._create_vm(request, vm_import, disks, vm_context)]

    async def import_metadata(self, request: Request, vms: Sequence[VmImport]) -> list[str]:
        """Create VMs that use existing disks, matched by UUID, and return their references.

        Raises:
            ImportFailed: a disk does not exist, and the request does not specify `force=true`.
        """
        uuids, refs = self.caller.pool.uuids, []
        contexts = [self.caller.new_context() for _ in vms]
        await self.task.begin(*map(created_vm, contexts))
        for vm_import, context in zip(vms, contexts, strict=True):
            disks = {
                name: str(found)
                for name, vdi in vm_import.vdis.items()
                if (found := uuids.get(("VDI", vdi.get("uuid", ""))))
            }
            missing = [vdi.get("uuid") for name, vdi in vm_import.vdis.items() if name not in disks]
            if missing and not bool_parameter(request, "force"):
                raise ImportFailed(
                    f"{vm_import.vm.get('name_label')} has disks that do not exist in this pool: "
                    f"{missing}"
                )
            refs.append(await self._create_vm(request, vm_import, disks, context))
        return refs

    async def _create_vm(
        self, request: Request, vm_import: VmImport, disks: dict[str, str], context: Context
    ) -> str:
        """Create an imported VM with its VBDs, VIFs and TPM, and return its reference.

        `disks` maps IDs in the archive to VDI references. VBDs of other disks are dropped, and CD
        drives are left empty. `context` determines the VM's reference. With `restore=true` in the
        request, the VM keeps its MAC addresses.
        """
        call, is_restored = self.caller.call, bool_parameter(request, "restore")
        # An exported snapshot arrives as a template. A template cannot be given a TPM, so the flag
        # is set afterwards.
        becomes_template = vm_import.vtpm is not None and bool(vm_import.vm.get("is_a_template"))
        record = {
            "uuid": "",
            **vm_import.vm,
            **({"is_a_template": False} if becomes_template else {}),
        }
        record["power_state"] = (
            PowerState.SUSPENDED if vm_import.was_suspended else PowerState.HALTED
        )
        vbds = [
            {**vbd, "VDI": NULL, "empty": True}
            if vbd.get("type") == "CD"
            else {**vbd, "VDI": disks[vbd["VDI"]]}
            for vbd in vm_import.vbds.values()
            if vbd.get("type") == "CD" or vbd.get("VDI") in disks
        ]
        networks = {name: network_identity(network) for name, network in vm_import.networks.items()}
        mode = ImportMode.PRESERVE if is_restored else ImportMode.IMPORT
        vifs = [*vm_import.vifs.values()]
        arguments = "VM.import_record", record, vbds, vifs, networks, "", mode
        vm = str(await call(*arguments, command_id=context.command_id))
        if vm_import.vtpm is not None:
            await call("VTPM.set_contents", await call("VTPM.create", vm, False), vm_import.vtpm)
        if becomes_template:
            await call("VM.set_is_a_template", vm, True)
        if notes := describe_omissions(vm_import.vm):
            new = vm_of(self.caller.pool, VmRef(vm))
            alert = partial(import_alert, new.uuid, new.config.name_label, notes)
            await self.caller.submit(lambda _pool, context: [*alert(context.command_id)])
        return vm

    async def _fill_disks(self, upload: DirectUpload, disks: dict[str, str]) -> None:
        """Let the host write the uploaded XVA to `disks`, and wait until all transfers succeed.

        `disks` maps each disk's directory in the archive to its VDI reference. If one transfer
        fails, all are aborted.
        """
        if not disks:
            return
        async with AsyncExitStack() as stack:
            host_disks = {}
            for name, vdi in disks.items():
                transfer = DiskTransfer(vdi=VdiRef(vdi), host=upload.host)
                opening = self.caller.transfer(decide_import, transfer)
                host_disks[name] = await stack.enter_async_context(opening)
            await asyncio.gather(
                *(disk.open(others=host_disks.values()) for disk in host_disks.values())
            )
            await upload.write_to(host_disks)
        try:
            for disk in host_disks.values():
                await self.caller.wait_for_success(disk.task, self.task.report_progress)
        except BaseException:
            for disk in host_disks.values():
                await disk.end(is_complete=False)
            raise


def sr_from_query(pool: Pool, request: Request) -> str:
    """Return the SR in the parameter `sr_uuid` or `sr_id`, else the pool's default SR.

    Raises:
        UuidInvalid: no SR has the specified UUID.
        DefaultSrNotFound: the request specifies no SR, and the pool has no default.
    """
    query = request.query_params
    if uuid := query.get("sr_uuid", ""):
        if ("SR", uuid) not in pool.uuids:
            raise UuidInvalid("SR", uuid)
        return str(pool.uuids["SR", uuid])
    sr = query.get("sr_id", "") or pool.record.default_SR
    if sr == NULL_SR:
        raise DefaultSrNotFound(sr)
    return str(sr)
