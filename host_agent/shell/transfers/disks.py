"""Executes the import and export commands of disks.

A command opens a transfer. A client then transfers the data directly over HTTP, or the master
relays it over NATS. Exports, raw imports and qcow2 deltas for a disposable disk access the disk
directly. All other imports go through a staging file, which is validated before the disk is changed.

A disk is written only while the command runs and the host has not lost its lease. A transfer does
not survive a restart of the agent, and fails. A direct client may use the disk as soon as it has
its complete response. That response is withheld until the master confirms that it has the command's
result, or for at most 10 s after the command has succeeded.

See docs/design/storage.md#transfers.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from pathlib import Path
from typing import Final

import anyio
import structlog
from msgspec.structs import replace

from host_agent.shell.ports.cleanups import Cleanups
from host_agent.shell.ports.images import Images, ReceivedFiles
from host_agent.shell.ports.notifier import Notifier
from host_agent.shell.ports.storage import ImageWrite, Storage
from host_agent.shell.storage import iso_uploads
from host_agent.shell.streams.server import StreamServer
from host_agent.shell.streams.stream import (
    ExportStream,
    FileTarget,
    ImportStream,
    Stream,
    TransferError,
    WritingStream,
)
from host_agent.shell.streams.vm_export import VmExportStream
from host_agent.shell.streams.vm_import import DiskImport, VmImportStream
from host_agent.shell.streams.zero_copy import STALL_TIMEOUT_S
from host_agent.shell.transfers.changed_blocks import ChangedBlocksCache
from host_agent.shell.transfers.exported_images import (
    ExportedImage,
    activate_for_reading,
    backing_files,
    build_layout,
)
from host_agent.shell.transfers.staging_files import StagingFiles
from host_agent.shell.transfers.streamed_deltas import StreamedDelta
from host_agent.shell.transfers.transfer import StreamProgress, Transfer
from host_agent.shell.transfers.upload_registry import Report, UploadRegistry, discard_report
from shared.images.control import NO_SPACE_ERRORS, Cancelled, CommandControl, sr_full_error
from shared.images.formats.stored import StoredData
from shared.images.image_map import QEMU_IMAGES, top_files
from shared.images.nbd import retry_during_merges
from shared.images.options import ImageOptions
from shared.process.threads import in_sr_thread
from shared.protocol.cleanups import Cleanup, CleanupKind
from shared.protocol.requests.transfer import (
    CHUNK_BYTES_MAX,
    CONNECT_TIMEOUT_S,
    IDLE_TIMEOUT_S,
    OPEN_WAIT_S,
    AcceptUpload,
    EndTransfer,
    ExpectUpload,
    FetchTransfer,
    FinishUpload,
    OfferVmExport,
    OpenTransfer,
    ReadChangedBlocks,
    ReadTransfer,
    ReadUploadHeader,
    TransferBytes,
    TransferEnded,
    TransferOpened,
    TransferPending,
    TransferRequest,
    TransferResponse,
    WriteTransfer,
    is_zero,
)
from shared.protocol.storage import DiskSpec, ExportDisk, ImportDisk, StorageObservation
from shared.storage.disk_images import QCOW2, QCOW2_DELTA, RAW, VHD
from shared.xenapi.errors import ReportedError, SrBackendFailure, VdiIoError, XenApiError
from shared.xenapi.wording import format_size

_POLL_INTERVAL_S: Final = 1.0
# How long a client's response is withheld if no master confirms that it has the result, for example
# during a leader change.
_CONFIRMATION_TIMEOUT_S: Final = 10.0

log = structlog.get_logger(__name__)


class DiskUntouched(ReportedError):
    """The import has failed before the disk was changed."""


class DiskTransfers:
    """Runs the disk imports and exports of one host.

    `directory` holds the staging files of SRs that have no directory of their own, and `host` is
    the host's UUID, which their names contain. `report` sends the failure of an unassigned upload
    to the leader. The attribute `streams` is the server for clients that transfer their data
    directly. `lease_left_s` returns the seconds for which the host's lease still allows writes.
    """

    def __init__(
        self,
        storage: Storage,
        directory: Path,
        host: str = "",
        *,
        images: Images = QEMU_IMAGES,
        files: ReceivedFiles | None = None,
        report: Report = discard_report,
        lease_left_s: Callable[[], float] = lambda: math.inf,
        cleanups: Cleanups | None = None,
    ) -> None:
        self._cleanups = cleanups or Cleanups()
        self._lease_left_s = lease_left_s
        self.streams = StreamServer()
        self._uploads = UploadRegistry(self.streams, report)
        self._storage = storage
        self._images = images
        self._files = files or StagingFiles(directory, host, cleanups=self._cleanups)
        self._open: dict[str, Transfer] = {}
        # The streams whose clients wait for the command's result, by transfer name.
        self._waiting: dict[str, Stream] = {}
        self._opened = Notifier()
        self._blocks = ChangedBlocksCache(storage, images)

    # --- the commands

    async def run(
        self,
        name: str,
        action: ImportDisk | ExportDisk,
        control: CommandControl,
        check: Callable[[], int],
    ) -> StorageObservation | None:
        """Execute an import or export command, and wait until its transfer has finished.

        An ISO upload gets its final name on success. If an import fails after the disk was changed,
        the disk is emptied, unless it is a thick volume, and an ISO upload's draft is deleted.

        A direct client gets an error immediately. After a success, its response is completed when
        the master confirms the result, or after 10 s.

        Args:
            name: The name by which the master's requests refer to the transfer.
            check: Raises if the disk must no longer be accessed. Otherwise it returns the term of
                the newest master that has sent the command.

        Returns:
            The state of the disk after an import, or None after an export.

        Raises:
            DiskUntouched: An import has failed, and the disk has its old content.
            XenApiError: Any other failure.
        """
        problem: TransferError = _interrupted_error()
        try:
            observation = await self._run(name, action, control, check)
        except (OSError, XenApiError) as error:
            problem = error
            raise
        else:
            problem = None
            return observation
        finally:
            if problem is not None:
                self._release_client(name, problem)
            elif name in self._waiting:
                loop = asyncio.get_running_loop()
                loop.call_later(_CONFIRMATION_TIMEOUT_S, self._release_client, name, None)

    def transferred_bytes(self, name: str) -> int:
        """Return the data that an open transfer has moved, or 0 if none has this name."""
        return transfer.transferred_bytes if (transfer := self._open.get(name)) else 0

    def _release_client(self, name: str, problem: TransferError) -> None:
        """Give a transfer's outcome to its stream, which then completes the client's response.

        A stream that carries several transfers gets its outcome at the first error, or once all of
        them have been released. An unknown name is ignored.
        """
        if (stream := self._waiting.pop(name, None)) is None or stream.result.done():
            return
        # A stream with several disks waits for all of them, or for the first error.
        if problem is not None or stream not in self._waiting.values():
            stream.result.set_result(problem)

    async def _run(
        self,
        name: str,
        action: ImportDisk | ExportDisk,
        control: CommandControl,
        check: Callable[[], int],
    ) -> StorageObservation | None:
        if isinstance(action, ExportDisk):
            async with activate_for_reading(self._storage, action, action.base):
                await self._export(name, action, control, check)
            return None
        async with AsyncExitStack() as hold:
            if action.storage.kind.needs_activation:
                try:
                    volumes = {action.location: True}
                    await hold.enter_async_context(
                        self._storage.activate(action.storage, volumes, is_exclusive=True)
                    )
                except XenApiError as error:
                    raise DiskUntouched(*error.description) from error
            return await self._import(name, action, control, check)

    async def _import(
        self, name: str, action: ImportDisk, control: CommandControl, check: Callable[[], int]
    ) -> StorageObservation:
        disk = DiskSpec(
            storage=action.storage, name=action.location, size=action.size, format=action.format
        )
        uuid = ""
        try:
            if action.storage.kind.has_isos:
                await self._import_raw(name, disk, control, check)
                check()
                return await iso_uploads.commit(disk)
            if action.content == RAW:
                await self._import_raw(name, disk, control, check)
            elif action.content == QCOW2_DELTA and action.is_disposable:
                uuid = await self._import_streamed(name, disk, action, control, check)
            else:
                uuid = await self._import_file(name, disk, action, control, check)
        except DiskUntouched:
            raise
        except (OSError, XenApiError) as error:
            observation = await self._discard_partial_import(disk, check)
            if (
                observation is not None
                and isinstance(error, OSError)
                and error.errno in NO_SPACE_ERRORS
            ):
                raise sr_full_error(
                    disk.size, observation.physical_size - observation.physical_utilisation
                ) from error
            raise
        observation = await self._storage.observe_disks((disk,))
        return replace(
            observation, disks=tuple(replace(each, content=uuid) for each in observation.disks)
        )

    async def _import_raw(
        self, name: str, disk: DiskSpec, control: CommandControl, check: Callable[[], int]
    ) -> None:
        """Empty a disk, and write a raw upload directly to it under a space claim.

        The disk is emptied before any data arrives. The call waits until the transfer `name` is
        complete, and then flushes the disk.
        """
        options, control = await self._empty(disk, control)
        claim: AbstractAsyncContextManager[CommandControl]
        if disk.storage.kind.has_isos:
            claim = iso_uploads.guard_upload(disk, control)
        else:
            write = ImageWrite(location=disk.name, size_max=disk.size)
            claim = self._storage.claim_space(disk.storage, write, control)
        async with claim as guarded, self._images.open_image(options, writes=True) as image:
            path = image.path
            stream = ImportStream(lambda x: x.open_image(path), disk.size, space=guarded.space)
            await self._supervise(name, Transfer(image, disk.size, guarded, check, stream))
            await image.flush()

    async def _import_streamed(
        self,
        name: str,
        disk: DiskSpec,
        action: ImportDisk,
        control: CommandControl,
        check: Callable[[], int],
    ) -> str:
        """Write a qcow2 delta to the disk while it arrives, flush it, and return its content ID.

        A disk without a content ID is emptied first, and accepts only a whole disk.
        """
        if action.holds:
            options = await self._storage.image_options(disk.storage, disk.name, disk.format)
        else:
            options, control = await self._empty(disk, control)
        write = ImageWrite(location=disk.name, size_max=disk.size)
        claim = self._storage.claim_space(disk.storage, write, control)
        async with claim as guarded, self._images.open_image(options, writes=True) as image:
            delta = StreamedDelta(action, image, guarded.space)
            transfer = Transfer(delta, 0, guarded, check, delta.stream)
            await self._supervise(name, transfer)
            return await delta.finish(transfer.length, guarded, check)

    async def _empty(
        self, disk: DiskSpec, control: CommandControl
    ) -> tuple[ImageOptions, CommandControl]:
        """Empty a disk, and return its options and the control for writing its new content.

        If the disk has data, emptying it is the first half of the progress.
        """
        if disk.storage.kind.has_isos:
            return await iso_uploads.empty(disk), control
        rest = control

        def on_progress(share: float) -> None:
            nonlocal rest
            rest = control.part(1, 2)
            control.on_progress(share / 2)

        emptying = CommandControl(on_progress, control.is_cancelled, space=control.space)
        options = await self._storage.empty(disk, emptying)
        return options, rest

    async def _discard_partial_import(
        self, disk: DiskSpec, check: Callable[[], int]
    ) -> StorageObservation | None:
        """Release the space of a failed import, and return the resulting observation.

        The result is None if the storage is thick-provisioned, or if the cleanup has failed. The
        disk is emptied, which discards all of its content. For an ISO upload, the draft is deleted.
        A thick volume is left as it is.
        """
        if disk.storage.kind.is_thick:
            return None  # Zeroing a thick volume would take long, and release nothing.
        try:
            check()
            if disk.storage.kind.has_isos:
                return await iso_uploads.delete(disk.storage, disk.name, is_incomplete=True)
            await self._storage.empty(disk, CommandControl(lambda _share: None, lambda: False))
            return await self._storage.observe_disks((disk,))
        except (OSError, XenApiError) as error:
            cleanup = Cleanup(kind=CleanupKind.DISCARD_IMPORT, sr_uuid=disk.storage.sr_uuid)
            self._cleanups.give_up(cleanup, f"{disk.name}: {error}")
            return None

    async def _export(
        self, name: str, action: ExportDisk, control: CommandControl, check: Callable[[], int]
    ) -> None:
        async with AsyncExitStack() as stack:
            content, stream = await retry_during_merges(
                backing_files(action), lambda: self._open_export(stack, action, control)
            )
            transfer = Transfer(
                content, content.size, control, check, stream, content.size, content.hole
            )
            try:
                await self._supervise(name, transfer)
            except VdiIoError:
                # Xen Orchestra closes these exports after their index, and reads the data over NBD.
                is_closed = transfer.ended.is_set() and transfer.error is None
                if is_closed and action.content in {VHD, QCOW2}:
                    raise Cancelled from None
                raise

    async def _open_export(
        self, stack: AsyncExitStack, action: ExportDisk, control: CommandControl
    ) -> tuple[ExportedImage, ExportStream]:
        """Open a disk for export until `stack` is closed, and return its image and its stream."""
        options = await self._storage.image_options(
            action.storage, action.location, action.format, action.layers
        )
        stored = StoredData()
        async with AsyncExitStack() as opening:
            image = await opening.enter_async_context(
                self._images.open_image(options, writes=False)
            )
            layout = await build_layout(
                self._storage,
                options,
                image.size,
                action,
                control,
                images=self._images,
                stored=stored,
            )
            stack.push_async_exit(opening.pop_all())
        files = top_files(options, stored.files)
        stream = ExportStream(image.path, image.size, layout, stored, files)
        return ExportedImage(image, layout), stream

    async def _import_file(
        self,
        name: str,
        disk: DiskSpec,
        action: ImportDisk,
        control: CommandControl,
        check: Callable[[], int],
    ) -> str:
        """Receive an image into a staging file, validate it, and then write it to `disk`.

        A full image replaces the disk's content, and a difference is applied on top of it.
        `name` identifies the transfer, and `check` raises if the disk must no longer be accessed.

        Space is claimed in the SR before the disk is changed. The staging file is deleted in any
        case.

        Returns:
            The image's UUID, or "" if it has none.

        Raises:
            DiskUntouched: The import has failed before the disk was changed.
        """
        directory = await self._storage.staging_directory(disk.storage)
        async with AsyncExitStack() as stack:
            staging = self._files.create(directory, reserve=disk.storage.space_reserve)
            file = await stack.enter_async_context(staging)
            try:
                stream = ImportStream(
                    lambda _: FileTarget(file.path), space=file.space, image_format=action.content
                )
                stream.disk_bytes = disk.size
                transfer = Transfer(file, 0, control.part(0, 2), check, stream)
                await self._supervise(name, transfer)
                if file.space is not None:
                    await in_sr_thread(file.space.directory, file.space.release)
                image = await file.image(action, transfer.length)
                target = await self._storage.image_options(disk.storage, disk.name, disk.format)
                needed = await image.estimate(target, control)
                write = ImageWrite(
                    location=disk.name, size=needed, is_total=not image.is_difference
                )
                control = await stack.enter_async_context(
                    self._storage.claim_space(disk.storage, write, control)
                )
                check()
            except XenApiError as error:
                raise DiskUntouched(*error.description) from error
            except OSError as error:
                reason = f"{file.path.parent.parent}: {error.strerror}"
                failure = SrBackendFailure(str(error.errno or ""), "", reason)
                raise DiskUntouched(*failure.description) from error
            control = control.part(1, 2)
            if not image.is_difference:
                target, control = await self._empty(disk, control)
            await image.apply(target, control)
            return image.uuid

    async def _supervise(self, name: str, transfer: Transfer) -> None:
        """Make a transfer available, and wait until all of its data has been transferred.

        Meanwhile, renew the stream's write permit, report progress and enforce the timeouts. A
        newer leader interrupts a relayed transfer and a VM import. An error that the stream or a
        relayed request has recorded is raised here, as is an error from `transfer.check`.

        The transfer times out if no client connects within CONNECT_TIMEOUT_S, if it is idle for
        IDLE_TIMEOUT_S (STALL_TIMEOUT_S with a connected client), or if it falls below the minimum
        rate. In the end, its URLs are withdrawn, an unfinished stream is stopped, and running
        relayed requests are awaited.

        Raises:
            VdiIoError: The transfer was interrupted or has timed out.
            Cancelled: The command was cancelled.
        """
        transfer.last_active_at, term = anyio.current_time(), transfer.check()
        self._open[name] = transfer
        self._opened.notify()
        progress = StreamProgress(STALL_TIMEOUT_S)
        try:
            while not transfer.ended.is_set():
                transfer.control.check()
                newest_term = transfer.check()
                if isinstance(transfer.stream, WritingStream):
                    transfer.stream.permit(self._lease_left_s())
                if transfer.stream.transferred_bytes > transfer.transferred_bytes:
                    transfer.last_active_at = anyio.current_time()
                    self._add_progress(
                        transfer, transfer.stream.transferred_bytes - transfer.transferred_bytes
                    )
                has_client = transfer.stream.has_client
                awaits_client = name in self._waiting and not (
                    has_client or transfer.transferred_bytes
                )
                idle_timeout_s = CONNECT_TIMEOUT_S if awaits_client else IDLE_TIMEOUT_S
                idle_s = anyio.current_time() - transfer.last_active_at
                is_slow = transfer.stream.is_connected and idle_s <= STALL_TIMEOUT_S
                is_below_minimum_rate = not progress.is_sufficient(
                    transfer.stream, anyio.current_time()
                )
                if is_below_minimum_rate or (idle_s > idle_timeout_s and not is_slow):
                    break
                needs_master = isinstance(transfer.stream, VmImportStream)
                if newest_term > term and (needs_master or not (has_client or awaits_client)):
                    break  # The previous leader was relaying the data, or had to create the VM.
                with anyio.move_on_after(_POLL_INTERVAL_S):
                    await transfer.ended.wait()
        finally:
            del self._open[name]
            self.streams.withdraw(transfer.stream)
            if not transfer.ended.is_set():
                transfer.stream.stop()
            # Wait for running requests. They could otherwise write to the content's descriptor
            # after it has been closed and reused for another file.
            while transfer.active_requests:
                await transfer.request_finished.wait()
        if transfer.error is not None:
            raise transfer.error
        if not transfer.is_complete:
            raise _interrupted_error()

    # --- the master's requests

    async def handle(self, request: TransferRequest) -> TransferResponse:
        """Dispatch a master's request about a disk transfer by its type, and return the response.

        Requests open a transfer, relay its data, read changed blocks, offer a VM export or manage
        an upload.
        """
        match request:
            case OpenTransfer() | FetchTransfer():
                return await self._handle_open(request)
            case ReadChangedBlocks():
                return await self._blocks.handle(request)
            case OfferVmExport():
                return self._offer_vm(request)
            case AcceptUpload():
                return self._accept_upload(request)
            case ExpectUpload() | ReadUploadHeader() | FinishUpload():
                return await self._uploads.handle(request)
            case _:
                return await self._handle_relayed(request)

    async def _handle_relayed(
        self, request: ReadTransfer | WriteTransfer | EndTransfer
    ) -> TransferResponse:
        """Handle a read, write or end request of a transfer that the master relays.

        The response is `TransferEnded` if the transfer is unknown or has ended, or if the request
        fails, which also fails the transfer. An end request for a transfer that is no longer open
        confirms its result, and releases the waiting client.
        """
        transfer = self._open.get(request.transfer)
        if isinstance(request, EndTransfer) and transfer is None:
            self._release_client(request.transfer, None)
        if transfer is None or transfer.ended.is_set():
            return TransferEnded()
        transfer.last_active_at = anyio.current_time()
        transfer.active_requests += 1
        try:
            return await self._relay(transfer, request)
        except (OSError, XenApiError) as error:
            log.warning("transfer.failed", transfer=request.transfer, why=str(error))
            transfer.error = error
            transfer.ended.set()
            return TransferEnded()
        finally:
            transfer.active_requests -= 1
            transfer.request_finished.notify()

    async def _handle_open(self, request: OpenTransfer | FetchTransfer) -> TransferResponse:
        """Open a transfer and return its size and any direct URL, or start its download.

        The response is `TransferPending` if the transfer's command has not opened it within
        OPEN_WAIT_S.

        A URL is offered only if `request.is_direct` and the stream server is listening, and is ""
        otherwise. `request.length` becomes the transfer's length, unless that is already known.
        The master repeats the request to keep an idle transfer open.
        """
        if request.transfer not in self._open:
            await self._opened.wait(timeout_s=OPEN_WAIT_S)
        transfer = self._open.get(request.transfer)
        if transfer is None:
            return TransferPending()
        if isinstance(request, FetchTransfer):
            return self._start_fetch(request, transfer.stream)
        transfer.length = transfer.length or request.length
        transfer.last_active_at = anyio.current_time()
        url = ""
        if request.is_direct and self.streams.url:
            url = self._offer([request.transfer], transfer.stream, owner=request.owner)
        return TransferOpened(size=transfer.size, url=url)

    def _start_fetch(self, request: FetchTransfer, stream: Stream) -> TransferResponse:
        """Start downloading an import's content from `request.url`, unless already started.

        The response is an empty `TransferBytes`, or `TransferPending` if the download has not
        started and `request.url` is "".

        The download runs in a thread, and is limited to `request.bytes_per_s` unless that is 0.
        """
        if request.transfer in self._waiting:
            # An earlier request, possibly from another leader, has started the download.
            return TransferBytes()
        if not request.url:
            return TransferPending()
        assert isinstance(stream, ImportStream), (
            "the master requests a fetch only for the import of one disk"
        )
        stream.bytes_per_s_max = request.bytes_per_s
        self._attach_stream([request.transfer], stream)
        self.streams.fetch(stream, request.url, request.address)
        return TransferBytes()

    def _offer_vm(self, request: OfferVmExport) -> TransferResponse:
        """Combine the open exports of a VM's disks into one XVA stream, and return its URL.

        If the request names no disks, the URL is only the server's base URL. It is "" if no server
        is listening. The response is `TransferEnded` if one of the exports is not open. A repeated
        request gets a new URL for the same stream.
        """
        if not request.directories or not self.streams.url:
            return TransferOpened(url=self.streams.url)
        if not request.directories.keys() <= self._open.keys():
            return TransferEnded()
        offered = self._open[next(iter(request.directories))].stream
        if isinstance(offered, VmExportStream):  # The previous response was lost.
            return TransferOpened(
                url=self.streams.offer(offered, request.alternate_target, owner=request.owner)
            )
        disks, size = (
            dict[str, ExportStream](),
            sum(self._open[x].size for x in request.directories),
        )
        for name, directory in request.directories.items():
            transfer = self._open[name]
            assert isinstance(transfer.stream, ExportStream), (
                "the master offers a VM only for exports"
            )
            disks[directory] = transfer.stream
            transfer.length = size  # Each transfer reports the overall progress.
        stream = VmExportStream(request.index, disks, compression=request.compression)
        url = self._offer(
            [*request.directories],
            stream,
            alias_target=request.alternate_target,
            owner=request.owner,
        )
        return TransferOpened(url=url)

    def _accept_upload(self, request: AcceptUpload) -> TransferResponse:
        """Connect a client's pending upload to the open imports that receive its data.

        The response is an empty `TransferBytes` on success, even if repeated, and `TransferEnded`
        if the upload or an import is unknown.

        A VM upload gets one `VmImportStream` for all of its disks, and a disk upload uses the
        stream of its import. That stream becomes the upload's `destination`.
        """
        upload, names = self._uploads.get(request.upload_id), [*request.transfers.values()]
        if upload is None or not {*names} <= self._open.keys():
            return TransferEnded()
        if upload.destination.done():  # The previous response was lost.
            return TransferBytes()
        disks, size = dict[str, DiskImport](), sum(self._open[name].size for name in names)
        for directory, name in request.transfers.items():
            transfer = self._open[name]
            assert isinstance(transfer.stream, ImportStream), "uploads go only to imports"
            disks[directory] = DiskImport(transfer.stream, transfer.size)
            transfer.length = transfer.length or size
        destination: WritingStream = (
            disks[""].stream if upload.vm is None else VmImportStream(upload.vm, disks)
        )
        self._attach_stream(names, destination)
        upload.destination.set_result(destination)
        return TransferBytes()

    def _offer(
        self, names: Sequence[str], stream: Stream, *, owner: str, alias_target: str = ""
    ) -> str:
        """Attach `stream` to the named transfers, and return a single-use URL for a client."""
        self._attach_stream(names, stream)
        return self.streams.offer(stream, alias_target, owner=owner)

    def _attach_stream(self, names: Sequence[str], stream: Stream) -> None:
        """Make `stream` carry the named transfers, so that they end when it ends.

        This replaces their previous streams, restarts their idle timeouts, and registers the stream
        as waiting for their results.
        """
        loop, transfers = asyncio.get_running_loop(), [self._open[name] for name in names]

        def end(problem: TransferError, is_complete: bool) -> None:
            for transfer in transfers:
                transfer.error, transfer.is_complete = problem, is_complete
                transfer.length = stream.transferred_bytes
                transfer.ended.set()

        def end_from_thread(problem: TransferError, is_complete: bool) -> None:
            with suppress(RuntimeError):  # The event loop has been closed.
                loop.call_soon_threadsafe(end, problem, is_complete)

        stream.on_end = end_from_thread
        for name, transfer in zip(names, transfers, strict=True):
            transfer.stream, transfer.last_active_at = stream, anyio.current_time()
            self._waiting[name] = stream

    async def _relay(
        self, transfer: Transfer, request: ReadTransfer | WriteTransfer | EndTransfer
    ) -> TransferResponse:
        """Read a chunk, write a chunk or end the transfer, as the master requests.

        A read covers at most CHUNK_BYTES_MAX bytes, and returns empty `data` if all of them are
        zero.

        A read also reports the length of the hole at its offset. A write first calls
        `transfer.check` and checks the space claim. Reads and writes update the progress.

        Raises:
            VdiIoError: a write extends beyond the end of the disk.
        """
        match request:
            case ReadTransfer(offset=offset, length=length):
                data = await transfer.content.read(offset, min(length, CHUNK_BYTES_MAX))
                self._add_progress(transfer, len(data))
                return TransferBytes(
                    data=b"" if is_zero(data) else data, hole=transfer.hole(offset)
                )
            case WriteTransfer(offset=offset, data=data):
                transfer.check()
                if 0 < transfer.size < offset + len(data):
                    size = format_size(transfer.size)
                    raise VdiIoError(f"the content is larger than the disk: {size}")
                await transfer.check_space(offset, data)
                transfer.check()  # The space check may have waited for slow storage.
                await transfer.content.write(offset, data)
                self._add_progress(transfer, offset + len(data) - transfer.transferred_bytes)
            case EndTransfer(is_complete=is_complete, length=length):
                transfer.is_complete = is_complete
                transfer.length = length
                transfer.ended.set()
        return TransferBytes()

    @staticmethod
    def _add_progress(transfer: Transfer, byte_count: int) -> None:
        transfer.transferred_bytes += max(byte_count, 0)
        if transfer.length:
            transfer.control.on_progress(min(transfer.transferred_bytes / transfer.length, 1.0))


def _interrupted_error() -> VdiIoError:
    return VdiIoError("the transfer was interrupted")
