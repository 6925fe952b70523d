"""One pass: makes the copy's disks equal to the original's disks at one moment.

Problem: changes are correct only on top of the content that their change ID describes, and any
process can die while they are written.

Mechanism: snapshot the original, send the changes, and snapshot the copy. One write of the state file
then records that snapshot with its change IDs.

Safety: nothing counts before that write, and the next pass reverts whatever a failed one has left.
The host refuses changes for a disk that differs from the snapshot, which also causes a revert.
A disk without a known base or change ID is sent in full, which first empties it.
"""

import time
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial

from shared.images.formats.blocks import BLOCK_BYTES, Blocks
from shared.images.formats.parts import DiskRange, Part
from shared.images.formats.qcow2 import Qcow2Layout
from shared.storage.disk_images import QCOW2_DELTA, RAW
from shared.xenapi.chunks import CHUNK_BYTES_MAX, CHUNKED, HEAD, LAST
from vmpool.backup.transfer.parallel import MonitorFactory, transfer_disks
from vmpool.backup.transfer.rate_limit import RateLimit
from vmpool.client.errors import ApiError, ClientError, OperationError
from vmpool.client.retry import retry_on_leader_change
from vmpool.client.transfers import EXPORT_PATH, IMPORT_PATH, StreamSink, receive, upload
from vmpool.importing.vmware.hardware import Disk
from vmpool.importing.vmware.plan import TrackedDisk
from vmpool.importing.vmware.readers import FrozenDisks
from vmpool.importing.vmware.vm_import import VmImport


@dataclass(slots=True)
class PassResult:
    """The amount of data that a pass has read, and the number of disks that it has sent in full."""

    copied_bytes: int = 0
    full_disks: int = 0
    seconds: float = 0.0


def run_pass(
    vm: VmImport, *, verifies: bool, mbit: int = 0, off_since: float | None = None
) -> PassResult:
    """Make one pass, and repeat it after a leader change. The caller then prunes older snapshots.

    Args:
        mbit: The rate limit in Mbit/s, or 0.
        off_since: A result of `Original.last_power_on`, if the original must stay off.
    """

    def attempt() -> PassResult:
        try:
            return _Pass(vm, RateLimit(None, mbit), verifies=verifies).run(off_since)
        except BaseException:
            vm.client.disconnect()  # Ctrl-C may have left a response unread.
            with suppress(ClientError):
                vm.copy.revert()
            raise

    try:
        return retry_on_leader_change(vm.client, attempt, vm.progress.notify)
    except ApiError as error:
        if error.code != "VDI_CONTENT_ID_MISMATCH":
            raise
    vm.progress.notify(f"The copy of {vm.name} has changed since the last pass, and is reverted.")
    vm.copy.mark_dirty()
    return retry_on_leader_change(vm.client, attempt, vm.progress.notify)


class _Pass:
    def __init__(self, vm: VmImport, rate_limit: RateLimit, *, verifies: bool) -> None:
        self._vm, self._verifies, self._result = vm, verifies, PassResult()
        self._transfer = partial(transfer_disks, vm.client, vm.progress, rate_limit=rate_limit)

    def run(self, off_since: float | None) -> PassResult:
        vm, started_at, status = self._vm, time.monotonic(), self._vm.original.status()
        is_reverted = vm.copy.revert()
        vm.prepare_copy(status)
        self._content_ids = (
            dict.fromkeys(vm.copy.bases(), "") if is_reverted else vm.copy.content_ids()
        )
        is_tracked = status.config.changeTrackingEnabled and not vm.plan.read_only
        if not is_tracked and off_since is None:
            off_since = vm.original.last_power_on()
        if off_since is not None:
            vm.original.assert_off_since(off_since)
        self._is_trusted = vm.trusts_tracking(status)
        vm.state.tracked_disks = [x.identity for x in status.disks] if self._is_trusted else []
        vm.state.is_in_pass = True
        vm.copy.mark_dirty()
        with vm.original.snapshot() if is_tracked else nullcontext() as snapshot:
            self._source = source = FrozenDisks(vm.session, vm.original, snapshot)
            self._copy_disks()
            source.assert_unchanged()
            if off_since is not None:
                vm.original.assert_off_since(off_since)
            vm.copy.commit(
                [TrackedDisk(x.identity, x.change_id if is_tracked else "") for x in source.disks]
            )
        vm.state.is_in_pass = False
        self._result.seconds = seconds = round(time.monotonic() - started_at, 2)
        if self._result.full_disks:
            vm.state.full_pass_s = seconds
        else:
            vm.state.delta_pass_s = seconds
        vm.states.save()
        return self._result

    def _copy_disks(self) -> None:
        vm, disks, jobs = self._vm, self._source.disks, []
        pairs = [*zip(disks, vm.copy.provide_disks(disks, vm.sr), strict=True)]
        change_ids = vm.copy.change_ids(disks)
        for number, (disk, vdi) in enumerate(pairs):
            is_trusted = self._is_trusted and disk.tracking_id not in vm.state.bad_tracking
            since = change_ids.get(number, "") if is_trusted and number in self._content_ids else ""
            changes = self._source.changed_blocks(disk, since)
            if changes is None and vm.state.snapshot:
                vm.progress.notify(
                    f"{vm.name}: the changes of {disk.label} are unknown, so it is copied in full."
                )
            blocks = self._source.data_blocks(disk) if changes is None else changes
            size = min(disk.size, len(blocks) * BLOCK_BYTES)
            self._result.copied_bytes += size
            self._result.full_disks += changes is None
            # Even an empty delta is sent, so that the host checks its base.
            base = None if changes is None else self._content_ids[number]
            jobs.append((size, partial(self._send, disk, vdi, blocks, base)))
        self._transfer(f"Copying {vm.name}", jobs)
        if self._verifies:
            self._transfer(
                f"Verifying {vm.name}",
                [(x.size, partial(self._verify, x, vdi)) for x, vdi in pairs],
            )

    def _send(
        self, disk: Disk, vdi: str, blocks: Blocks, base: str | None, monitor: MonitorFactory
    ) -> None:
        """Stream blocks into a VDI: as a full disk if `base` is None, or else as a delta."""
        if base is None:
            parts, query = _chunks(blocks), {"format": RAW, CHUNKED: "true"}
            size = sum(len(x) if isinstance(x, bytes) else x.length for x in _chunks(blocks))
        else:
            layout = Qcow2Layout(blocks, parent=base)
            parts, query, size = layout.parts(0, layout.size), {"format": QCOW2_DELTA}, layout.size
        with self._source.open(disk) as reader:
            self._vm.copy.assert_writable()
            upload(
                self._vm.client,
                IMPORT_PATH,
                _Stream(reader.read(parts)),
                monitor(),
                size=size,
                vdi=vdi,
                **query,
            )

    def _verify(self, disk: Disk, vdi: str, monitor: MonitorFactory) -> None:
        """Compare every byte, without relying on change tracking or on the allocation."""
        vm = self._vm
        with self._source.open(disk) as reader:
            size = max(disk.size, int(vm.client.call("VDI.get_virtual_size", vdi)))
            comparison = _Comparison(reader.read([DiskRange(0, size)]))
            receive(vm.client, EXPORT_PATH, StreamSink(comparison), monitor(), vdi=vdi)
            if comparison.differs or comparison.read(1):
                vm.state.bad_tracking += [x.tracking_id for x in self._source.disks]
                vm.state.disks = [TrackedDisk(x.identity, "") for x in vm.state.disks]
                vm.states.save()
                raise OperationError(
                    f"the copy of {disk.label} differs from the original: reset the VM's change "
                    "tracking, and repeat the command, which then copies all data"
                )


def _chunks(blocks: Blocks) -> Iterator[Part]:
    """Yield the blocks in XenServer's chunked format."""
    for first, last in blocks.runs():
        end = min(last * BLOCK_BYTES, blocks.size)
        for start in range(first * BLOCK_BYTES, end, CHUNK_BYTES_MAX):
            chunk = DiskRange(start, min(CHUNK_BYTES_MAX, end - start))
            yield from (HEAD.pack(*chunk), chunk)
    yield LAST


class _Stream:
    """A `Source` that passes a reader's buffers on without copying them."""

    def __init__(self, pieces: Iterator[memoryview]) -> None:
        self._pieces, self._rest = pieces, memoryview(b"")

    def read(self, size: int, /) -> memoryview:
        piece = self._rest or next(self._pieces, self._rest)
        self._rest = piece[size:]
        return piece[:size]


class _Comparison(_Stream):
    """Compares the data that is written to it with a reader's data."""

    differs = False

    def write(self, data: bytes | memoryview, /) -> None:
        while data and not self.differs:
            expected = bytes(self.read(len(data)))
            self.differs = not expected or not expected.startswith(data[: len(expected)])
            data = data[len(expected) :]
