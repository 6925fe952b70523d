"""Restores a backup as a new VM, and destroys the new objects if the restore fails."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from shared.alerts import catalog
from shared.backup.managed_state import OwningJob
from shared.storage.disk_images import RAW
from shared.xenapi.chunks import CHUNKED
from shared.xenapi.enums import JobPurpose
from shared.xenapi.vm_keys import STATIC_ADDRESS_KEY, network_identity, renamed_disk
from vmpool.backup.errors import BackupError
from vmpool.backup.store.checksums import DamagedFile, verify_description
from vmpool.backup.store.damage import (
    RESTORE_ADVICE,
    Damage,
    DamagedBackup,
    abbreviate,
    damage_of,
    describe_damage,
    group_damage,
    report_damage,
)
from vmpool.backup.store.description import Backup, Disk
from vmpool.backup.store.directory import Store
from vmpool.backup.transfer.parallel import MonitorFactory, transfer_disks
from vmpool.client.alerts import create_alert
from vmpool.client.api import Fields, StringMap, api
from vmpool.client.api_records import ImportMode
from vmpool.client.disks import create_disk, restore_tpm
from vmpool.client.errors import ApiError, ClientError, undo_on_error
from vmpool.client.interfaces import disconnect_vifs
from vmpool.client.lookup import find_by_uuid, pool_uuid
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.progress import Notice, Progress
from vmpool.client.transfers import IMPORT_PATH, upload

if TYPE_CHECKING:
    from vmpool.backup.store.checked_disk import CheckedDisk

# Limits the bad ranges of one disk in an error message, which may be stored in the event log.
RANGES_LISTED_MAX: Final = 100

# A VM, its VBDs, its VIFs, and the identities of their networks.
_ImportRecords = tuple[Fields, list[Fields], list[Fields], dict[str, StringMap]]

_IMPORT_MODES: Final[dict[JobPurpose, ImportMode]] = {
    JobPurpose.BOOT_TEST: "check",
    JobPurpose.RESTORE: "restore",
    JobPurpose.VALIDATION: "validation",
}


class PartialRestore(BackupError):
    """A damaged backup was restored with `force`, so the new VM may contain bad data.

    Attributes:
        vm: The reference of the restored VM.
        bad_ranges: The byte ranges (start, exclusive end) that may be wrong, keyed by the UUID of
            the backed-up disk.
    """

    def __init__(self, message: str, vm: str, bad_ranges: dict[str, list[tuple[int, int]]]) -> None:
        super().__init__(message)
        self.vm, self.bad_ranges = vm, bad_ranges


def restore(
    client: PoolClient,
    progress: Progress,
    store: Store,
    backup: Backup,
    *,
    name: str = "",
    sr: str = "",
    network: str = "",
    job: OwningJob | None = None,
    force: bool = False,
    is_disconnected: bool = False,
    keeps_identity: bool = False,
) -> str:
    """Restore a backup as a halted VM, and return its reference. Damage raises an alert.

    If the restore fails, the new objects are destroyed, except after `PartialRestore`. If no host
    supports VTPMs, the VM is restored without its TPM, with a warning. Each disk that was excluded
    from the backup is created empty, which is reported too.

    Args:
        name: The new VM's name. The default is the original name, followed by " restored" if the
            original VM still exists.
        sr: The SR for the disks, or "" for the default.
        network: The network for all VIFs, or "" for the networks that correspond to the original
            ones.
        job: The job that owns the VM and its disks. A boot test gets only a temporary copy.
        force: Whether to restore the readable data of a damaged backup.
        is_disconnected: Whether to disconnect the VIFs.
        keeps_identity: Whether the VM keeps its UUID and MAC addresses even if it belonged to
            another pool. The user must have confirmed that the original cannot run any more.

    Raises:
        DamagedBackup: The backup is damaged, and nothing was restored.
        PartialRestore: The backup is damaged, and was restored with `force`.
        BackupError: The pool has no network that corresponds to a network of the original VM, or
            the VM cannot keep its identity.
    """
    _assert_restorable(client, backup, network=network, keeps_identity=keeps_identity)
    name = name or _default_name(client, backup)
    _announce_lost_address(client, progress, backup, job, keeps_identity=keeps_identity)
    rollback, disks = list[Callable[[], None]](), dict[str, str]()
    salvaged: list[tuple[CheckedDisk, int]] = []

    def restore_disk(disk: Disk, new_monitor: MonitorFactory) -> None:
        checked = store.checked_disk(backup, disk)
        label = renamed_disk(disk.name, backup.name, name)
        new = partial(create_disk, client, label, sr=sr, job=job)
        disks[disk.vdi], size = import_disk(client, checked, new_monitor, create=new, force=force)
        rollback.append(partial(api(client).VDI.destroy, disks[disk.vdi]))
        if checked.error:
            salvaged.append((checked, size))

    with _rollback_on_failure(client, backup, rollback):
        damage = description_damage(store, backup)
        if damage and not force:
            raise DamagedBackup(backup.name, damage, RESTORE_ADVICE)
        jobs = [(disk.size, partial(restore_disk, disk)) for disk in backup.disks]
        transfer_disks(client, progress, f"Restoring {backup.name}", jobs)
        damage += [each for checked, _ in salvaged for each in checked.diagnose()]
        empty = _create_excluded_disks(client, backup, rollback, name=name, sr=sr, job=job)
        records = _build_import_records(backup, name, network=network, disks=disks, more=empty)
        vm = _import_record(client, records, "" if keeps_identity else backup.pool_uuid, job=job)
        rollback.append(partial(_destroy_incomplete_vm, client, vm))
        if keeps_identity and find_by_uuid(client, "VM", backup.vm) != vm:
            raise _identity_in_use(backup)
        _complete_vm(client, progress, vm, backup, is_disconnected=is_disconnected)
    if damage:
        with suppress(ClientError):
            report_damage(client, backup.vm, backup.name, dict.fromkeys(damage))
        raise _partial_restore_error(vm, name, damage, salvaged)
    return vm


def _complete_vm(
    client: PoolClient, progress: Progress, vm: str, backup: Backup, *, is_disconnected: bool
) -> None:
    """Take the steps of a restore that follow the creation of the VM."""
    if any(vif.get("security_groups") for vif in backup.vifs) and not all(
        "security_groups" in api(client).VIF.get_record(x) for x in api(client).VM.get_VIFs(vm)
    ):
        is_disconnected = True
        text = "restored with its NICs disconnected: update the pool, which has no security groups"
        progress.notify(text, Notice.WARNING)
    if is_disconnected:
        disconnect_vifs(client, vm)
    _restore_tpm(client, progress, vm, backup)
    _report_missing_disks(client, progress, vm, backup)


def _create_excluded_disks(
    client: PoolClient,
    backup: Backup,
    rollback: list[Callable[[], None]],
    *,
    name: str,
    sr: str,
    job: OwningJob | None,
) -> list[Fields]:
    """Create an empty disk for each excluded disk, and return the records of their VBDs.

    `name` is the name of the new VM. The function that destroys each disk is added to `rollback`.
    """
    vbds = []
    for disk in backup.excluded_disks():
        label = renamed_disk(disk.name, backup.name, name)
        vdi = create_disk(client, label, disk.size, sr=sr, job=job)
        rollback.append(partial(api(client).VDI.destroy, vdi))
        vbds.append({**disk.vbd, "VDI": vdi})
    return vbds


def _report_missing_disks(client: PoolClient, progress: Progress, vm: str, backup: Backup) -> None:
    """Report a restored VM's empty and missing disks as an alert that clients show with the VM.

    A test VM, and a user whose role cannot create alerts, get a warning instead.
    """
    if not (backup.excluded_names or backup.lost_names):
        return
    record = api(client).VM.get_record(vm)
    text = f"{record['name_label']}:"
    if backup.excluded_names:
        text += (
            " These disks were excluded from the backup, and were created empty:"
            f" {backup.excluded_names}. The original disks were not changed."
        )
    if backup.lost_names:
        text += f" These disks were lost before the backup, and are missing: {backup.lost_names}."
    if record["job"].get("purpose", JobPurpose.RESTORE) == JobPurpose.RESTORE:
        with suppress(ApiError):
            create_alert(client, catalog.VM_IMPORTED, text, vm=record["uuid"])
            return
    progress.notify(text, Notice.WARNING)


def _identity_in_use(backup: Backup) -> BackupError:
    return BackupError(
        f"{backup.name} cannot keep its identity, because this pool already has a VM or a guest "
        f"with that identity ({backup.vm}). Destroy it first, or omit --keep-identity"
    )


def _destroy_incomplete_vm(client: PoolClient, vm: str) -> None:
    """Destroy the VM of a failed restore, which may have its original's deletion protection."""
    api(client).VM.set_blocked_operations(vm, {})
    api(client).VM.destroy(vm)


def _restore_tpm(client: PoolClient, progress: Progress, vm: str, backup: Backup) -> None:
    """Give the restored VM the backup's TPM, if any, or warn if no host supports VTPMs."""
    if backup.vtpm is not None and not restore_tpm(client, vm, backup.vtpm):
        # The disks are still useful. A guest with encrypted disks asks for its recovery key.
        progress.notify(
            "restored without its TPM: no host in this pool supports VTPMs", Notice.WARNING
        )


@contextmanager
def _rollback_on_failure(
    client: PoolClient, backup: Backup, rollback: list[Callable[[], None]]
) -> Iterator[None]:
    """On an exception, destroy the created objects, and raise an alert about any damage.

    `rollback` has a function that destroys each object. Errors of the rollback are ignored, and the
    original exception is re-raised.
    """
    try:
        yield
    except BaseException as error:
        client.disconnect()
        for destroy in reversed(rollback):
            with suppress(ClientError):
                destroy()
        if isinstance(error, DamagedBackup):
            with suppress(ClientError):
                report_damage(client, backup.vm, backup.name, error.damage)
        raise


def description_damage(store: Store, backup: Backup) -> list[Damage]:
    """Return the damage of a backup's description or manifest, if any."""
    try:
        verify_description(store.path(backup), backup)
    except DamagedFile as error:
        return group_damage([(backup.made, damage_of(error.path, error.reason))])
    return []


def _build_import_records(
    backup: Backup, name: str, *, network: str, disks: dict[str, str], more: Sequence[Fields] = ()
) -> _ImportRecords:
    """Return the records of the VM, its VBDs, VIFs and networks for `VM.import_record`.

    A VBD whose disk is not in `disks` gets a null VDI.

    Args:
        name: The name of the new VM.
        network: The network for all VIFs, or "" to retain the original networks.
        disks: The reference of the new VDI for each backed-up disk, by the disk's UUID.
        more: The records of further VBDs.
    """
    record = {**backup.record, "uuid": backup.vm, "name_label": name}
    vbds = [{**vbd, "VDI": disks.get(vbd["VDI"], NULL)} for vbd in backup.vbds]
    vifs = [{**vif, "network": network or vif["network"]} for vif in backup.vifs]
    # The pool would also map a chosen network, if it is one of the original networks.
    mapped = {} if network else backup.networks
    return record, [*vbds, *more], vifs, {ref: network_identity(old) for ref, old in mapped.items()}


def _partial_restore_error(
    vm: str, name: str, damage: list[Damage], salvaged: list[tuple[CheckedDisk, int]]
) -> PartialRestore:
    """Return the error that lists the damage and the bad byte ranges of a forced restore.

    `salvaged` contains each damaged disk with its size in bytes.
    """
    bad = {checked.disk.vdi: checked.bad_ranges(size) for checked, size in salvaged}
    lines = [f"{name} was restored with errors: {describe_damage(dict.fromkeys(damage))}."]
    for checked, _ in salvaged:
        ranges = (f"{start}-{end - 1}" for start, end in bad[checked.disk.vdi])
        kind = "Unverified" if checked.is_unverified else "Bad"
        listed = abbreviate(ranges, limit=RANGES_LISTED_MAX) or "none"
        lines.append(
            f"{kind} byte ranges of disk {checked.disk.name or checked.disk.vdi}: {listed}."
        )
    return PartialRestore(" ".join([*lines, "Check the VM before you use it."]), vm, bad)


def _import_record(
    client: PoolClient, records: _ImportRecords, pool: str, *, job: OwningJob | None
) -> str:
    """Call `VM.import_record`, and return the new VM's reference.

    `pool` is the UUID of the original's pool, or "" for this pool. A VM can replace its original
    only in the original's pool.
    """
    pool = pool or pool_uuid(client)
    mode = _IMPORT_MODES[job.purpose] if job else "restore"
    if job and job.purpose is JobPurpose.BOOT_TEST:
        # In its isolated network, security groups would only block the probe.
        for vif in records[2]:
            vif.pop("security_groups", None)
    return api(client).VM.import_record(*records, pool, mode, job.id if job else "")


def _announce_lost_address(
    client: PoolClient,
    progress: Progress,
    backup: Backup,
    job: OwningJob | None,
    *,
    keeps_identity: bool,
) -> None:
    """Warn before the transfers if the VM becomes a copy, which gets no static address."""
    address = backup.record.get("other_config", {}).get(STATIC_ADDRESS_KEY)
    if not address or keeps_identity or (job and job.purpose is not JobPurpose.RESTORE):
        return
    if backup.pool_uuid != pool_uuid(client) or find_by_uuid(client, "VM", backup.vm):
        text = f"the copy of {backup.name} gets new MAC addresses, and not the address {address}"
        progress.notify(text, Notice.WARNING)


def _default_name(client: PoolClient, backup: Backup) -> str:
    return f"{backup.name} restored" if find_by_uuid(client, "VM", backup.vm) else backup.name


def _assert_restorable(
    client: PoolClient, backup: Backup, *, network: str, keeps_identity: bool
) -> None:
    """Raise `BackupError` for problems that would otherwise appear after hours of transfers."""
    if keeps_identity and find_by_uuid(client, "VM", backup.vm):
        raise _identity_in_use(backup)
    used = set() if network else {vif["network"] for vif in backup.vifs}
    wanted = (network_identity(old) for ref, old in backup.networks.items() if ref in used)
    missing = [x for x in wanted if api(client).network.get_counterpart(x) == NULL]
    if names := ", ".join(x.get("name_label", "") for x in missing):
        raise BackupError(
            f"the pool has no network {names}, or several. Create it first, or choose a network "
            "with --network"
        )


def import_disk(
    client: PoolClient,
    disk: CheckedDisk,
    new_monitor: MonitorFactory,
    *,
    create: Callable[[int], str],
    force: bool = False,
) -> tuple[str, int]:
    """Create a VDI from a backed-up disk, and return its reference and its size in bytes.

    `create` returns a new VDI of the given size, which is destroyed if the import fails. With
    `force`, bad blocks are recorded in `disk` instead of aborting the import.
    """
    with disk.salvage() if force else disk.content() as content:
        size = content.disk_size or disk.disk.size
        vdi = create(size)
        with undo_on_error(api(client).VDI.destroy, vdi):
            query = {"vdi": vdi, "format": RAW, CHUNKED: "true"}
            length, on_transfer = None if content.is_estimate else content.size, new_monitor()

            def on_progress(sent: int, _length: int) -> None:
                on_transfer(sent, max(sent, content.size))

            upload(client, IMPORT_PATH, content.file, on_progress, size=length, **query)
    return vdi, size
