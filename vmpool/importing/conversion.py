"""Converts the guest of a halted VM, so that it boots with virtio and keeps its network (I58).

Problem: the changes span several disks and the VM's settings, and the client, a host or the leader
can die between any two of them.

Mechanism (docs/design/storage.md#imports-from-other-hypervisors):

1. Block the VM, and take a snapshot.
2. Convert the guest on local overlays of the snapshot (overlays.py). The VM is still unchanged.
3. Record the snapshot in the block. Upload the overlays, and set the device types.
4. Remove the block.

Safety: the block is the only state. It is written in one call, and survives a revert. If it names a
snapshot, the VM may be partly converted, and is reverted before the block is removed. The exception
is a VM that a user has unblocked and started, because a revert would lose its new data. A new run
takes the block over, and a run that has lost the block changes nothing more.
"""

import os
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import IO, Any, Final, TypeVar

from shared.storage.disk_images import QCOW2_DELTA
from shared.xenapi.start_blocks import (
    ConversionBlock,
    decode_start_block,
    find_conversion_block,
    with_conversion_block,
)
from vmpool.client.disks import disks_of, snapshots_of
from vmpool.client.errors import ApiError, ClientError, OperationError
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.progress import Notice, Progress, transfer_progress
from vmpool.client.retry import retry_on_leader_change
from vmpool.client.tasks import run_task
from vmpool.client.transfers import IMPORT_PATH, upload
from vmpool.importing.options import ConversionOptions, converter_request
from vmpool.importing.overlays import ConvertedGuest, SourceDisk, check_tools, converted_overlays
from vmpool.importing.snapshot_reader import export_snapshot

SNAPSHOT_NAME: Final = "before-conversion"
# The wait for the operations that a failed run has left on the VM and its disks.
IDLE_TIMEOUT_S: Final = 180.0
POLL_INTERVAL_S: Final = 0.2
_NOTES_MAX: Final = 32
T = TypeVar("T")


def convert_vm(
    client: PoolClient, progress: Progress, vm: str, options: ConversionOptions, snapshot: str = ""
) -> str:
    """Convert a halted VM's guest, and return the snapshot of its previous state.

    An interrupted earlier conversion is undone first. After an error, the VM is unchanged, or it
    stays blocked until the next call. `progress` is told which. The user's own blocks remain.
    If the caller has a `snapshot` of the VM's current state, no other one is taken.

    Raises:
        UsageError: An option is invalid.
        OperationError: The VM or its guest cannot be converted, or a program is missing.
        ApiError, Unreachable: A step in the pool has failed.
    """
    run = _Conversion(client, progress, vm)
    run.check_halted()
    run.recover()
    request = converter_request(client, vm, options)
    run.check_disks()
    check_tools()
    try:
        return run.convert(request, options, snapshot)
    except BaseException as error:
        client.disconnect()  # Ctrl-C may have left a response unread.
        run.undo()
        if isinstance(error, OperationError):
            raise OperationError(f"{run.name} cannot be converted: {error}") from error
        raise


def await_idle(client: PoolClient, vm: str) -> None:
    """Wait for the VM's operations, and cancel unfinished uploads, whose disks a revert leaks."""
    deadline = time.monotonic() + IDLE_TIMEOUT_S
    while True:
        disks = (client.call("VDI.get_record", x) for x in disks_of(client, vm))
        uploads = [task for x in disks if x["missing"] for task in x["current_operations"]]
        if not uploads and not client.call("VM.get_current_operations", vm):
            return
        if time.monotonic() > deadline:
            raise OperationError(
                f"{client.call('VM.get_name_label', vm)} is busy: see `vmpool task list`"
            )
        for task in uploads:
            with suppress(ApiError):
                client.call("task.cancel", task)
        time.sleep(POLL_INTERVAL_S)


class _Superseded(OperationError):
    def __init__(self) -> None:
        super().__init__("another conversion has taken it over, or its block was removed")


class _Conversion:
    """One run for one VM."""

    def __init__(self, client: PoolClient, progress: Progress, vm: str) -> None:
        self._client, self._progress, self._vm = client, progress, vm
        self._id = os.urandom(4).hex()
        self.name = self._call("VM.get_name_label", vm)

    def check_halted(self) -> None:
        """Raise an `OperationError` unless the VM is an ordinary, halted VM."""
        vm = self._call("VM.get_record", self._vm)
        if vm["is_a_template"]:
            raise OperationError(f"{self.name} is a template or a snapshot: convert a VM instead")
        if (state := vm["power_state"].lower()) != "halted":
            advice = "shut it down" if state == "running" else "let it run, and then shut it down"
            raise OperationError(f"{self.name} is {state} (VM_BAD_POWER_STATE): first {advice}")
        for reason in filter(decode_start_block, vm["blocked_operations"].values()):
            raise ApiError(["OPERATION_BLOCKED", self._vm, reason])

    def check_disks(self) -> None:
        """Raise an `OperationError` unless the VM has disks that can be written and reverted."""
        if "reverting" in self._call("VM.get_blocked_operations", self._vm):
            raise OperationError(
                f"{self.name} could not be reverted after a failure (OPERATION_BLOCKED): first "
                "remove reverting from its blocked-operations"
            )
        if not (disks := disks_of(self._client, self._vm, writable_only=True)):
            raise OperationError(f"{self.name} has no writable disk: attach the system's disk")
        for ref in disks:
            if len((disk := self._call("VDI.get_record", ref))["VBDs"]) > 1:
                raise OperationError(
                    f"{self.name} shares {disk['name_label']} with another VM: detach that disk "
                    "until the conversion has ended"
                )

    def convert(self, request: dict[str, Any], options: ConversionOptions, snapshot: str) -> str:
        """Perform all steps, and return the snapshot."""
        block = ConversionBlock(run=self._id, last_start=self._last_start())
        self._set_block(block, expected=None)
        self._await_idle()
        snapshot = snapshot or self._take_snapshot()
        saved = disks_of(self._client, snapshot, writable_only=True)
        disks = dict(map(self._source, saved))
        with ExitStack() as stack:
            with self._progress.track_task(f"Converting {self.name}") as meter:
                overlays = converted_overlays(
                    [*disks.values()], request, drivers=options.drivers, meter=meter
                )
                guest = stack.enter_context(overlays)
            self._check_unchanged(block, [*disks])
            self.check_disks()
            writing = replace(block, snapshot=self._call("VM.get_uuid", snapshot))
            self._set_block(writing, expected=block)
            for number, (vdi, overlay) in enumerate(zip(disks, guest.overlays, strict=True), 1):
                is_written = self._upload(vdi, overlay, f"Writing disk {number} of {self.name}")
                self._check_unchanged(writing, [*disks])
                if not is_written:
                    # VM.revert would also delete what someone else has written to this disk.
                    self._revert_disks(saved[: number - 1])
                    self._set_block(block, expected=writing)
                    raise OperationError(f"its disk {number} has changed: repeat the command")
        platform = self._call("VM.get_platform", self._vm) | guest.device_types
        self._call("VM.set_platform", self._vm, platform)
        self._set_block(None, expected=writing)
        self._report(guest)
        return snapshot

    def _take_snapshot(self) -> str:
        """Take a snapshot with a name that no other snapshot of the VM has."""
        taken = [x["name_label"] for x in snapshots_of(self._client, self._vm)]
        names = (SNAPSHOT_NAME, *(f"{SNAPSHOT_NAME}-{x + 2}" for x in range(len(taken))))
        name = next(x for x in names if x not in taken)
        call, label = ("VM.snapshot", self._vm, name, (), True), f"Taking a snapshot of {self.name}"
        snapshot = run_task(self._client, self._progress, *call, label=label).value
        self._progress.notify(f"The snapshot {name} stays until you delete it.")
        return snapshot

    def _source(self, saved: str) -> tuple[str, SourceDisk]:
        """Export a snapshot's disk. Return the VM's corresponding disk, and the export."""
        record = self._call("VDI.get_record", saved)
        # The pool can compare the contents only of disks that share a backing image.
        is_twin = record["parent"] == self._call("VDI.get_parent", record["snapshot_of"]) != NULL
        return record["snapshot_of"], SourceDisk(
            export=self._retry(partial(export_snapshot, self._client, saved)),
            size=int(record["virtual_size"]),
            base=record["uuid"] if is_twin else "",
        )

    def _check_unchanged(self, block: ConversionBlock, disks: list[str]) -> None:
        if self._block() != block:
            raise _Superseded
        self.check_halted()
        current = disks_of(self._client, self._vm, writable_only=True)
        if self._last_start() != block.last_start or current != disks:
            raise OperationError("it has run, or its disks have changed: repeat the command")

    def _upload(self, vdi: str, overlay: IO[bytes], label: str) -> bool:
        """Write an overlay. Return False if the disk no longer has the snapshot's content."""
        size = overlay.seek(0, os.SEEK_END)
        overlay.seek(0)
        send = partial(upload, self._client, IMPORT_PATH, overlay)
        try:
            with transfer_progress(self._progress, label) as meter:
                send(meter, size=size, vdi=vdi, format=QCOW2_DELTA)
        except ApiError as error:
            if error.code != "VDI_CONTENT_ID_MISMATCH":
                raise
            return False
        return True

    def _revert_disks(self, saved: list[str]) -> None:
        for number, disk in enumerate(saved, 1):
            label = f"Reverting disk {number} of {self.name}"
            run_task(self._client, self._progress, "VDI.revert", disk, label=label)

    def _report(self, guest: ConvertedGuest) -> None:
        for kind, prefix in (("warning", "virt-v2v: "), ("note", "")):
            for text in guest.messages.get(kind, [])[:_NOTES_MAX]:
                self._progress.notify(prefix + text)
        self._progress.notify(
            "{name} is converted, and uses {disk_type} disks and {nic_type} NICs. At its first boot, "
            "the guest tries to install the QEMU guest agent, and may reboot.".format(
                name=self.name, **guest.device_types
            )
        )

    # --- recovery

    def recover(self) -> None:
        """Take over the block of an earlier run, if there is one, and undo that run."""
        if block := self._block():
            self._progress.notify(f"An earlier conversion of {self.name} has not finished.")
            self._roll_back(block)

    def undo(self) -> None:
        """Undo this run after a failure, and report the VM's state."""
        try:
            if (block := self._block()) and block.run == self._id:
                self._roll_back(block)
        except ClientError as error:
            self._progress.notify(
                f"{self.name} stays blocked, because the conversion cannot be undone now ({error}). "
                "Run `vmpool vm convert` for it again.",
                Notice.WARNING,
            )

    def _roll_back(self, found: ConversionBlock) -> None:
        """Revert the VM if it may be partly converted, and remove the block."""
        snapshots = {x["uuid"]: x["ref"] for x in snapshots_of(self._client, self._vm)}
        snapshot = snapshots.get(found.snapshot)
        if found.snapshot and not snapshot and self._block("start"):
            raise OperationError(
                f"{self.name} may be partly converted, and its snapshot is gone. Restore or import "
                "it again. To keep it as it is, run `vmpool vm-param-remove "
                f"uuid={self._call('VM.get_uuid', self._vm)} param-name=blocked-operations "
                "param-key=start`, and repeat the conversion"
            )
        # This also renews any entry that a user has removed, so the VM cannot start from now on.
        self._set_block(block := replace(found, run=self._id), expected=found)
        outcome = "was not changed"
        if found.snapshot:
            self._await_idle()
            outcome = "is not reverted, because it has run since, or its snapshot is gone"
            if snapshot and self._last_start() == block.last_start:
                label = f"Reverting {self.name}"
                run_task(self._client, self._progress, "VM.revert", snapshot, label=label)
                outcome = "is back in its state before the conversion"
        self._set_block(None, expected=block)
        self._progress.notify(f"{self.name} {outcome}.")

    def _await_idle(self) -> None:
        self._retry(partial(await_idle, self._client, self._vm))

    # --- the pool's state

    def _block(self, operation: str = "") -> ConversionBlock | None:
        """Return the conversion's block on this operation, or by default on any."""
        blocked = self._call("VM.get_blocked_operations", self._vm)
        return find_conversion_block(x for key, x in blocked.items() if operation in {"", key})

    def _set_block(self, new: ConversionBlock | None, *, expected: ConversionBlock | None) -> None:
        def attempt() -> None:
            blocked = self._client.call("VM.get_blocked_operations", self._vm)
            if find_conversion_block(blocked.values()) not in {expected, new}:
                raise _Superseded
            self._client.call(
                "VM.set_blocked_operations", self._vm, with_conversion_block(blocked, new)
            )

        self._retry(attempt)

    def _last_start(self) -> str:
        # Unlike start_time, this also changes when a checkpoint is resumed.
        metrics = self._call("VM.get_metrics", self._vm)
        time_of_start = self._call("VM_metrics.get_last_updated", metrics)
        return "".join(filter(str.isdecimal, str(time_of_start)))

    def _call(self, method: str, *parameters: Any) -> Any:
        """Make a call that is safe to repeat after a leader change."""
        return self._retry(partial(self._client.call, method, *parameters))

    def _retry(self, operation: Callable[[], T]) -> T:
        return retry_on_leader_change(self._client, operation, self._progress.notify)
