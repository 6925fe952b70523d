"""Converts the guest of a halted VM, so that it boots with virtio and keeps its network (I58).

Problem: the changes span several disks and the VM's settings, and the client, a host or the leader
can die between any two of them.

Mechanism (docs/design/storage.md#imports-from-other-hypervisors):

1. Let the pool clone each writable disk, and take a snapshot.
2. Convert the guest on local overlays of the snapshot (overlays.py).
3. Upload the overlays into the clones.
4. Let the pool swap the clones in and set the device types, in one call.

Safety: the VM is unchanged until the last call, which the pool refuses if the VM's disks have changed
since step 1. The pool also deletes the clones, so nothing needs to be undone.

The device types come from virt-v2v's messages. If those change, the guest gets SATA and e1000, and
the release check notices.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import IO, Any, Final, TypeVar

from shared.storage.disk_images import QCOW2_DELTA
from shared.xenapi.start_blocks import (
    decode_start_block,
    find_conversion_block,
    with_conversion_block,
)
from vmpool.client.disks import disks_of, snapshots_of
from vmpool.client.errors import ApiError, ClientError, OperationError, ignore_deleted
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.progress import Progress, transfer_progress
from vmpool.client.retry import retry_on_leader_change
from vmpool.client.tasks import run_task
from vmpool.client.transfers import IMPORT_PATH, upload
from vmpool.importing.options import ConversionOptions, converter_request
from vmpool.importing.overlays import ConvertedGuest, SourceDisk, check_tools, converted_overlays
from vmpool.importing.snapshot_reader import export_snapshot

SNAPSHOT_NAME: Final = "before-conversion"
_NOTES_MAX: Final = 32
T = TypeVar("T")


def convert_vm(
    client: PoolClient, progress: Progress, vm: str, options: ConversionOptions, snapshot: str = ""
) -> str:
    """Convert a halted VM's guest, and return the snapshot of its previous state.

    After an error, the VM is unchanged, unless the response to the last call was lost.
    If the caller has a `snapshot` of the VM's current state, no other one is taken.

    Raises:
        UsageError: An option is invalid.
        OperationError: The VM or its guest cannot be converted, or a program is missing.
        ApiError, Unreachable: A step in the pool has failed.
    """
    run = _Conversion(client, progress, vm)
    run.check_halted()
    run.check_old_block()
    request = converter_request(client, vm, options)
    run.check_disks()
    check_tools()
    try:
        return run.convert(request, options, snapshot)
    except OperationError as error:
        raise OperationError(f"{run.name} cannot be converted: {error}") from error
    finally:
        run.discard_clones()


class _Conversion:
    """One run for one VM."""

    def __init__(self, client: PoolClient, progress: Progress, vm: str) -> None:
        self._client, self._progress, self._vm = client, progress, vm
        self._clones: list[str] = []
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

    def check_old_block(self) -> None:
        """Raise an `OperationError` if release 0.3.0 may have left the VM partly converted."""
        blocked = self._call("VM.get_blocked_operations", self._vm)
        if (block := find_conversion_block([blocked.get("start", "")])) and block.snapshot:
            raise OperationError(
                f"{self.name} may be partly converted. Run `vmpool vm revert {block.snapshot}`, which "
                "also undoes later changes, and repeat the conversion. If that snapshot is gone, "
                "restore or import the VM again. To keep the VM as it is, run `vmpool "
                f"vm-param-remove uuid={self._call('VM.get_uuid', self._vm)} "
                "param-name=blocked-operations param-key=start`"
            )

    def check_disks(self) -> None:
        """Raise an `OperationError` unless the VM has a writable disk."""
        if not disks_of(self._client, self._vm, writable_only=True):
            raise OperationError(f"{self.name} has no writable disk: attach the system's disk")

    def convert(self, request: dict[str, Any], options: ConversionOptions, snapshot: str) -> str:
        """Perform all steps, and return the snapshot."""
        clones = {x: self._clone(x) for x in disks_of(self._client, self._vm, writable_only=True)}
        self._remove_old_block()
        snapshot = snapshot or self._take_snapshot()
        saved = [
            self._call("VDI.get_record", x) | {"ref": x}
            for x in disks_of(self._client, snapshot, writable_only=True)
        ]
        if {disk["snapshot_of"] for disk in saved} != clones.keys():
            raise OperationError("its disks have changed: repeat the command")
        targets = [clones[disk["snapshot_of"]] for disk in saved]
        with ExitStack() as stack:
            with self._progress.track_task(f"Converting {self.name}") as meter:
                sources = [*map(self._source, saved, targets, strict=False)]
                overlays = converted_overlays(
                    sources, request, drivers=options.drivers, meter=meter
                )
                guest = stack.enter_context(overlays)
            for number, (vdi, overlay) in enumerate(zip(targets, guest.overlays, strict=True), 1):
                self._upload(vdi, overlay, f"Writing disk {number} of {self.name}")
        types = (guest.device_types[key] for key in ("disk_type", "nic_type"))
        arguments, label = (self._vm, targets, *types), f"Completing {self.name}"
        run_task(self._client, self._progress, "VM.complete_conversion", *arguments, label=label)
        self._clones.clear()
        self._report(guest)
        return snapshot

    def discard_clones(self) -> None:
        """Delete the clones of a failed run, which would stay until the VM's disks change."""
        if self._clones:
            self._client.disconnect()  # Ctrl-C may have left a response unread.
        for clone in self._clones:
            with suppress(ClientError):
                self._client.call("Async.VDI.destroy", clone)

    def _clone(self, disk: str) -> str:
        call, label = ("VDI.clone_for_conversion", disk), f"Cloning a disk of {self.name}"
        self._clones.append(run_task(self._client, self._progress, *call, label=label).value)
        return self._clones[-1]

    def _remove_old_block(self) -> None:
        blocked = self._call("VM.get_blocked_operations", self._vm)
        if find_conversion_block(blocked.values()):
            self._call("VM.set_blocked_operations", self._vm, with_conversion_block(blocked, None))

    def _take_snapshot(self) -> str:
        """Take a snapshot with a name that no other snapshot of the VM has."""
        taken = [x["name_label"] for x in snapshots_of(self._client, self._vm)]
        names = (SNAPSHOT_NAME, *(f"{SNAPSHOT_NAME}-{x + 2}" for x in range(len(taken))))
        name = next(x for x in names if x not in taken)
        call, label = ("VM.snapshot", self._vm, name, (), True), f"Taking a snapshot of {self.name}"
        snapshot = run_task(self._client, self._progress, *call, label=label).value
        self._progress.notify(f"The snapshot {name} stays until you delete it.")
        return snapshot

    def _source(self, saved: dict[str, Any], clone: str) -> SourceDisk:
        """Export the snapshot's disk with this record, whose overlay will be written to `clone`."""
        # The pool can compare the contents only of disks that share a backing image.
        with self._needing(clone):
            is_twin = saved["parent"] == self._call("VDI.get_parent", clone) != NULL
        return SourceDisk(
            export=self._retry(partial(export_snapshot, self._client, saved["ref"])),
            size=int(saved["virtual_size"]),
            base=saved["uuid"] if is_twin else "",
        )

    def _upload(self, clone: str, overlay: IO[bytes], label: str) -> None:
        size = overlay.seek(0, os.SEEK_END)
        overlay.seek(0)
        send = partial(upload, self._client, IMPORT_PATH, overlay)
        with self._needing(clone), transfer_progress(self._progress, label) as meter:
            send(meter, size=size, vdi=clone, format=QCOW2_DELTA)

    @contextmanager
    def _needing(self, clone: str) -> Iterator[None]:
        """Explain an error of the block that is due to the pool's deletion of the clone."""
        try:
            yield
        except ApiError as error:
            with ignore_deleted(clone):
                if "destroy" not in self._call("VDI.get_current_operations", clone).values():
                    raise
            raise OperationError(
                "it has run, its disks have changed, or another conversion has begun: repeat the "
                "command"
            ) from error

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

    def _call(self, method: str, *parameters: Any) -> Any:
        """Make a call that is safe to repeat after a leader change."""
        return self._retry(partial(self._client.call, method, *parameters))

    def _retry(self, operation: Callable[[], T]) -> T:
        return retry_on_leader_change(self._client, operation, self._progress.notify)
