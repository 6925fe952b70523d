"""Restores a backup into a staging VM, which VM.complete_restore then swaps into the original.

The pool selects the disks, and deletes everything if the job's task ends before the staging VM is
complete (pool_master/core/vm/in_place).
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

from pool_master.core.schema.default_records import disk_record
from shared.backup.managed_state import RestoreEntry
from shared.xenapi.refs import derive
from shared.xenapi.vm_keys import RESTORE_REQUEST, RESTORED_DISK
from vmpool.backup.errors import BackupError
from vmpool.backup.restore.vm import description_damage, import_disk
from vmpool.backup.store.damage import RESTORE_ADVICE, DamagedBackup, report_damage
from vmpool.backup.store.description import Backup, Disk
from vmpool.backup.store.directory import Store
from vmpool.backup.transfer.parallel import MonitorFactory, transfer_disks
from vmpool.client.api import StringMap, api
from vmpool.client.disks import restore_tpm
from vmpool.client.errors import ClientError, NotFound
from vmpool.client.lookup import find_by_uuid
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.progress import Progress


def plan_in_place(
    client: PoolClient, backup: Backup, devices: Sequence[str], sr: str
) -> tuple[str, list[StringMap]]:
    """Return the reference of the backup's VM, and the result of VM.plan_restore.

    Raises:
        ClientError: The VM no longer exists, or cannot be restored in place.
    """
    if not (vm := find_by_uuid(client, "VM", backup.vm)):
        raise NotFound(f"{backup.name} is not in this pool. Restore it as a new VM")
    vbds = {vbd["VDI"]: vbd for vbd in backup.vbds}
    disks: list[Mapping[str, str]] = [
        {"uuid": x.vdi, "name": x.name} | {key: vbds[x.vdi][key] for key in ("userdevice", "mode")}
        for x in backup.disks
    ]
    entries = api(client).VM.plan_restore(vm, disks, [*devices], sr or NULL)
    if not devices:
        _assert_same_firmware(client, vm, backup)
    return vm, entries


def _assert_same_firmware(client: PoolClient, vm: str, backup: Backup) -> None:
    record = api(client).VM.get_record(vm)
    saved, current = (
        x.get("firmware") or "bios"
        for x in (backup.record.get("HVM_boot_params", {}), record["HVM_boot_params"])
    )
    lacks = "a TPM" if backup.vtpm and not record["VTPMs"] else ""
    if lacks := lacks or (f"the firmware {saved}" if saved != current else ""):
        raise BackupError(
            f"{record['name_label']} cannot be restored in place, because its backup needs {lacks}. "
            "Change the VM first, or restore its disks individually"
        )


def request_id(source: str, sr: str) -> str:
    """Return the RESTORE_REQUEST for an SR, and a schedule's name or the name of another store."""
    return derive(f"{source} {sr or NULL}", "restore")


def stage_backup(
    client: PoolClient,
    progress: Progress,
    store: Store,
    backup: Backup,
    *,
    task: str,
    source: str,
    devices: Sequence[str] = (),
    sr: str = "",
) -> str:
    """Restore a backup into a staging VM, and return its reference. Damage raises an alert.

    Args:
        task: The UUID of a task that is pending until this function has returned.
        source: The name of the schedule, or else of the store, that has the backup.
        devices: The device numbers of the disks, or none for all disks and the firmware's state.
        sr: The SR for the disks that cannot stay in their SR, or "" for the default.
    """
    vm, entries = plan_in_place(client, backup, devices, sr)
    plan = {x["uuid"]: x for x in entries if "uuid" in x and x["kind"] != RestoreEntry.SKIPPED}
    created: dict[str, str] = {}

    def restore_disk(disk: Disk, new_monitor: MonitorFactory) -> None:
        def create(size: int) -> str:
            origin = {RESTORED_DISK: disk.vdi}
            record = disk_record(disk.name, plan[disk.vdi]["SR"], size, other_config=origin)
            return api(client).VDI.create_for_restore(record, task, plan[disk.vdi]["replaces"])

        checked = store.checked_disk(backup, disk)
        created[disk.vdi], _ = import_disk(client, checked, new_monitor, create=create)

    try:
        if damage := description_damage(store, backup):
            raise DamagedBackup(backup.name, damage, RESTORE_ADVICE)  # noqa: TRY301
        jobs = [(x.size, partial(restore_disk, x)) for x in backup.disks if x.vdi in plan]
        transfer_disks(client, progress, f"Restoring {backup.name}", jobs)
    except DamagedBackup as error:
        client.disconnect()
        with suppress(ClientError):
            report_damage(client, backup.vm, backup.name, error.damage)
        raise
    saved = {vbd["VDI"]: vbd for vbd in backup.vbds}
    vbds = [saved[x] | {"VDI": created[x], "userdevice": plan[x]["userdevice"]} for x in plan]
    tpm = "" if devices else backup.vtpm or ""
    variables = {} if devices else backup.record.get("NVRAM", {})
    replaces = [x["replaces"] for x in plan.values()]
    staging = api(client).VM.stage_restore(
        vm, task, backup.made, [*devices], vbds, replaces, variables, bool(tpm)
    )
    api(client).VM.add_to_other_config(staging, RESTORE_REQUEST, request_id(source, sr))
    if tpm:
        restore_tpm(client, staging, tpm)
    return staging
