"""Finds, creates and destroys the disks, TPMs and snapshots of VMs.

Disk contents are transferred by `transfers.py`, which is slow to import.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

from pool_master.core.schema.default_records import disk_record
from shared.process.retry import retry
from vmpool.client.api import api
from vmpool.client.api_records import VmRecord
from vmpool.client.errors import ApiError, ignore_deleted, undo_on_error
from vmpool.client.pool_client import NULL, PoolClient

if TYPE_CHECKING:
    from shared.backup.managed_state import OwningJob

# How long a deletion waits for another deletion of the same object.
DELETION_TIMEOUT_S: Final = 600.0
POLL_INTERVAL_S: Final = 0.2


class SnapshotRecord(VmRecord):
    """The record of a snapshot, with its reference."""

    ref: str


def disks_of(client: PoolClient, vm: str, *, writable_only: bool = False) -> list[str]:
    """Return the VDI references of a VM's disks in device order, without CD drives.

    With `writable_only`, read-only disks are omitted too.
    """
    return [str(x["VDI"]) for x in disk_vbds(client, vm) if x["mode"] == "RW" or not writable_only]


def disk_vbds(client: PoolClient, vm: str) -> list[dict[str, Any]]:
    """Return the VBD records of a VM's disks in device order, without CD drives."""
    devices = [client.call("VBD.get_record", vbd) for vbd in client.call("VM.get_VBDs", vm)]
    disks = (device for device in devices if device["type"] == "Disk" and not device["empty"])
    return sorted(disks, key=lambda device: int(device["userdevice"]))


def existing_vms(client: PoolClient, refs: Iterable[str]) -> dict[str, VmRecord]:
    """Return the records of those VMs or snapshots that still exist, by reference."""
    found = {}
    for ref in refs:
        with ignore_deleted():
            found[ref] = api(client).VM.get_record(ref)
    return found


def default_sr(client: PoolClient) -> str:
    """Return the reference of the pool's default SR.

    Raises:
        ApiError: DEFAULT_SR_NOT_FOUND, if the pool has no default SR.
    """
    (pool,) = client.call("pool.get_all")
    sr = str(client.call("pool.get_default_SR", pool))
    if sr == NULL:
        raise ApiError(["DEFAULT_SR_NOT_FOUND", sr])
    return sr


def snapshots_of(client: PoolClient, vm: str) -> list[SnapshotRecord]:
    """Return the records of a VM's snapshots, newest first, each with its reference as `ref`."""
    snapshots = existing_vms(client, api(client).VM.get_snapshots(vm))
    found: list[SnapshotRecord] = [{**record, "ref": ref} for ref, record in snapshots.items()]
    return found[::-1]  # The pool lists them in order of creation; their dates may be wrong.


def create_disk(
    client: PoolClient,
    name: str,
    size: int,
    *,
    sr: str = "",
    other_config: Mapping[str, str] | None = None,
    job: OwningJob | None = None,
) -> str:
    """Create an empty disk of `size` bytes, and return its reference.

    Args:
        sr: The SR's reference, or "" for the pool's default SR.
        job: The job that owns the disk.
    """
    record = disk_record(
        name, sr or default_sr(client), size, other_config=dict(other_config or {})
    )
    if job is not None:
        return str(client.call("VDI.create_for_job", record, job.purpose.value, job.id))
    return str(client.call("VDI.create", record))


@contextmanager
def provisional_disk(
    client: PoolClient,
    name: str,
    size: int,
    *,
    sr: str,
    other_config: Mapping[str, str] | None = None,
    job: OwningJob | None = None,
) -> Iterator[str]:
    """Create an empty disk, yield its reference, and destroy it only if the block fails.

    `size` is in bytes. `sr` is the SR's reference, or "" for the pool's default SR.
    """
    vdi = create_disk(client, name, size, sr=sr, other_config=other_config, job=job)
    with undo_on_error(client.call, "VDI.destroy", vdi):
        yield vdi


def restore_tpm(client: PoolClient, vm: str, contents: str) -> bool:
    """Give a halted VM a TPM if it has none, and load a saved TPM state into it.

    Args:
        contents: The state for `VTPM.set_contents`, or "" to leave the state unchanged.

    Returns:
        False if no host supports TPMs, otherwise True.
    """
    try:
        vtpms = client.call("VM.get_VTPMs", vm) or [client.call("VTPM.create", vm, False)]
        if contents:
            client.call("VTPM.set_contents", vtpms[0], contents)
    except ApiError as refusal:
        if refusal.code != "FEATURE_RESTRICTED":
            raise
        return False
    return True


def destroy_with_disks(
    client: PoolClient, vms: list[str], *, cancels_exports: bool = False
) -> None:
    """Destroy halted VMs or snapshots together with their disks.

    The disks are destroyed first, because they could not be found again without their VM. Shared
    disks, ISOs and disks that users have attached to a snapshot or to a job's VM remain. A disk's
    deletion waits for its exports, unless the call `cancels_exports`.

    Raises:
        ApiError: The first failure, for example for a disk on a failed host. The remaining VMs are
            still destroyed.
    """
    refusals = []
    for vm in vms:
        try:
            _destroy_with_disks(client, vm, cancels_exports=cancels_exports)
        except ApiError as refusal:
            refusals.append(refusal)
    if refusals:
        raise refusals[0]


def _destroy_with_disks(client: PoolClient, vm: str, *, cancels_exports: bool) -> None:
    with ignore_deleted(vm):
        for vdi in client.call("VM.get_own_disks", vm):
            if cancels_exports:
                _cancel_exports(client, vdi)
            ensure_destroyed(client.call, "VDI", vdi)
        client.call("VM.destroy", vm)


def retry_after_export(client: PoolClient, attempt: Callable[[], None]) -> None:
    """Call `attempt`. While an earlier export of a disk blocks it, cancel that and try again."""

    def cancel(error: ApiError) -> None:
        if error.code != "OTHER_OPERATION_IN_PROGRESS" or error.description[3:4] != ["copy"]:
            raise error
        _cancel_exports(client, error.description[2])

    retry(
        attempt, (ApiError,), timeout_s=DELETION_TIMEOUT_S, delay_s=POLL_INTERVAL_S, on_error=cancel
    )


def _cancel_exports(client: PoolClient, vdi: str) -> None:
    with suppress(ApiError):  # The disk or the task is gone, or the deletion waits after all.
        for task, operation in client.call("VDI.get_current_operations", vdi).items():
            if operation == "copy":
                client.call("task.cancel", task)


def ensure_destroyed(call: Callable[[str, str], object], class_name: str, ref: str) -> None:
    """Destroy a VM or VDI that the pool, or another client, may be deleting at the same time.

    An object that no longer exists is not an error. If another deletion is running, the call is
    retried for up to DELETION_TIMEOUT_S.

    Args:
        call: Runs an API method with one parameter, and waits for its end.

    Raises:
        ApiError: The pool has refused the deletion, or the deletion has failed.
    """
    with ignore_deleted(ref):
        retry(
            lambda: call(f"{class_name}.destroy", ref),
            (ApiError,),
            timeout_s=DELETION_TIMEOUT_S,
            delay_s=POLL_INTERVAL_S,
            on_error=_raise_unless_being_deleted,
        )


def _raise_unless_being_deleted(error: ApiError) -> None:
    if error.code != "OTHER_OPERATION_IN_PROGRESS" or error.description[3:4] != ["destroy"]:
        raise error
