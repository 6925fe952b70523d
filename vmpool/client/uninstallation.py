"""Deletes a VM with its snapshots and disks, which the pool selects (I53).

Jobs use `destroy_with_disks` instead. It keeps a VM whose disk remains, so the next run retries.

See docs/design/api.md#whole-vms-in-one-call.
"""

import re
from collections.abc import Container, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from vmpool.client.alerts import describe_error
from vmpool.client.errors import ApiError, NotFound, OperationError, ignore_deleted
from vmpool.client.pool_client import PoolClient
from vmpool.client.progress import Progress
from vmpool.client.tasks import follow_task, run_task

# A VM and its snapshots, each with the disks that are deleted with it.
DisksByVm = Mapping[str, list[str]]
# How often a deletion without a confirmation is tried while jobs add snapshots to the VM.
ATTEMPTS_MAX: Final = 3
# A leader with release 0.3.0 refuses more than 500 objects with these words.
_OLD_LIMIT: Final = "objects, and one call deletes at most"
_REFERENCE: Final = re.compile(r"OpaqueRef:[\w-]+")


class ListedObject(NamedTuple):
    """A VM, snapshot or disk in a confirmation. `class_name` is "VM" or "VDI"."""

    class_name: str
    uuid: str
    name: str


def uninstall(client: PoolClient, progress: Progress, vm: str, confirmed: DisksByVm | None) -> None:
    """Delete a VM, template or snapshot with its snapshots and disks, and wait for the disks.

    An object that the pool deletes meanwhile, such as an expired snapshot, is not an error. The
    snapshots of a very large VM are deleted in the background.

    Args:
        confirmed: The `uninstalled_objects` that the user has confirmed, or None if the user has
            waived the confirmation.

    Raises:
        ApiError: The pool has refused the deletion.
        OperationError: The VM is gone, but some disks remain. The message names each of them.
    """
    objects = dict(confirmed or uninstalled_objects(client, vm))
    remaining = []
    for attempt in range(1, ATTEMPTS_MAX + 1):
        try:
            with ignore_deleted(vm):
                remaining = _uninstall(client, progress, vm, objects)
            break
        except ApiError as error:
            if _OLD_LIMIT in error.description[-1]:
                raise ApiError(
                    ["MESSAGE_METHOD_UNKNOWN", "the deletion of so many objects"]
                ) from error
            if confirmed or error.code != "OPERATION_NOT_ALLOWED" or attempt == ATTEMPTS_MAX:
                raise
            previous, objects = objects, dict(uninstalled_objects(client, vm))
            if objects == previous:
                raise
    if remaining:
        raise OperationError(
            f"the VM was destroyed, but these disks remain: {'; '.join(remaining)}. Delete them"
            " with `vmpool vdi destroy UUID`."
        )


def uninstalled_objects(client: PoolClient, vm: str) -> DisksByVm:
    """Return the VM and the snapshots that `uninstall` deletes, each with its disks."""
    objects: DisksByVm = client.call("VM.get_uninstalled_objects", vm)
    return objects


def list_objects(client: PoolClient, objects: DisksByVm) -> Iterator[ListedObject]:
    """Yield each VM and snapshot, followed by its disks, without those that are gone by now."""
    for vm, disks in objects.items():
        for class_name, ref in (("VM", vm), *(("VDI", disk) for disk in disks)):
            with ignore_deleted(ref):
                record = client.call(f"{class_name}.get_record", ref)
                yield ListedObject(class_name, record["uuid"], record["name_label"])


def assert_destroyable(
    client: PoolClient, vms: Iterable[str], *, tolerated: Container[str] = ()
) -> None:
    """Raise the error that `VM.destroy` would raise for one of the VMs, unless it is tolerated."""
    for vm in vms:
        try:
            client.call("VM.assert_operation_valid", vm, "destroy")
        except ApiError as error:
            if error.code != "HANDLE_INVALID" and error.code not in tolerated:
                raise


def wait_for_deletion(client: PoolClient, progress: Progress, vdi: str) -> None:
    """Wait for the deletion that `VBD.uninstall` has started. Raises a ClientError if it fails."""
    with ignore_deleted(vdi):
        record = client.call("VDI.get_record", vdi)
        for task in record["current_operations"]:
            follow_task(client, progress, "VDI.destroy", task, label="Deleting the disk")
        client.call("VDI.get_uuid", vdi)
        raise OperationError(
            f"the disk {record['name_label']} was detached, but its deletion has failed: run"
            f" `vmpool vdi destroy {record['uuid']}`"
        )


def _uninstall(client: PoolClient, progress: Progress, vm: str, objects: DisksByVm) -> list[str]:
    """Call `VM.uninstall`, wait for the deletions, and describe each disk that remains."""
    label = f"Destroying {client.call('VM.get_name_label', vm)}"
    result = run_task(client, progress, "VM.uninstall", vm, objects, label=label).result
    refs, remaining = _REFERENCE.findall(result), []
    for disk, task in zip(refs[::2], refs[1::2], strict=True):
        reason = "its deletion has failed or was not started"
        try:
            # The pool keeps a limited number of finished tasks.
            with suppress(NotFound):
                follow_task(client, progress, "VDI.destroy", task, label=f"{label}: disks")
                continue
        except ApiError as error:
            reason = describe_error(client, error).rstrip(".")
        with ignore_deleted(disk):
            record = client.call("VDI.get_record", disk)
            remaining.append(f"{record['name_label']} ({record['uuid']}): {reason}")
    return remaining
