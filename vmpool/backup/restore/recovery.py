"""Restores all VMs of a backup store, in a way that can be repeated after any interruption.

Problem: the restore of a whole pool takes hours, and its process may be killed at any time. The
next attempt must neither create a VM twice, nor mistake an incomplete VM for a restored one.

Mechanism: the objects of each VM belong to a job, whose ID is derived from the original's UUID,
until the VM is complete. The next attempt destroys the objects of that job. A VM without a job is
complete, and the pool has recorded its origin in `VM.restored_from`.

Safety: a VM that a user has started is never destroyed, even if it still belongs to its job.
Concurrent runs of one user on one machine take turns for each VM, with a file lock. Other runs can
make each other fail, but the pool refuses a second VM for one original.
"""

import fcntl
import os
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, partial

from shared.backup.managed_state import recovery_job
from vmpool.backup.errors import BackupError
from vmpool.backup.restore.empty_vms import find_empty_vm, remove_empty_vm
from vmpool.backup.restore.verify import remove_job_objects
from vmpool.backup.restore.vm import PartialRestore
from vmpool.backup.store.description import Backup
from vmpool.backup.targets.target import BackupTarget, staging_root
from vmpool.client.api import api
from vmpool.client.lookup import pool_uuid
from vmpool.client.pool_client import PoolClient
from vmpool.client.tables import Records, read_tables


@dataclass(frozen=True)
class StoreRecovery:
    """Restores the VMs in `source` that the pool lacks.

    Attributes:
        restore_from: Restores a backup like `restore`. It receives the store, the backup and `job`.
        keeps_identity: Whether `restore_from` keeps the VM's UUID.
        force: Whether to restore the readable data of a damaged backup.
    """

    client: PoolClient
    source: BackupTarget
    restore_from: Callable[..., str]
    keeps_identity: bool
    force: bool

    @contextmanager
    def claim(self, vm: str) -> Iterator[str]:
        """Wait for other runs to finish the VM with the UUID `vm`, and exclude them from it.

        The leftovers of an interrupted restore are destroyed. The context yields the UUID under
        which the pool has the VM, or "" if it must be restored.

        Raises:
            BackupError: The pool has the VM, but with lost disks or an unwanted new identity.
        """
        staging_root().mkdir(parents=True, exist_ok=True, mode=0o700)
        path, key = staging_root() / ".restoring", f"{pool_uuid(self.client)}/{vm}"
        with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "wb") as lock:
            fcntl.lockf(lock, fcntl.LOCK_EX, 1, zlib.crc32(key.encode()))
            yield self._resume(vm)

    def _resume(self, vm: str) -> str:
        if all(x["job"] and x["restored_from"] for x in self._vms_by_origin.get(vm, {}).values()):
            # Another run may have restored the VM since the VMs were listed.
            where = f'field "restored_from" = "{vm}"'
            found = api(self.client).VM.get_all_records_where(where)
            self._vms_by_origin[vm] = {ref: {**record} for ref, record in found.items()}
        job, present, damaged = recovery_job(vm), list[str](), list[str]()
        for ref, record in self._vms_by_origin.get(vm, {}).items():
            if record["job"].get("id") == job.id:
                # The user may have started the VM since the VMs were listed.
                if api(self.client).VM.get_awaits_manual_start(ref):
                    continue
                api(self.client).VM.release_from_job(ref)
            present.append(record["uuid"])
            damaged += [record["uuid"]] * bool(record.get("lost_disks"))
        remove_job_objects(self.client, job)
        if damaged == present == [vm] and self.replaces(vm):
            return ""
        if damaged and damaged == present:
            raise BackupError(
                f"it exists as {damaged[0]}, but has lost disks. Destroy that VM first, or restore"
                " a copy by name"
            )
        if vm in present or not present:
            return vm if present else ""
        if self.keeps_identity:
            raise BackupError(
                f"it was already restored with a new identity, as {present[0]}. Destroy that VM "
                "first, or omit --keep-identity"
            )
        return present[0]

    def replaces(self, vm: str) -> bool:
        """Return whether `restore` destroys the pool's VM with this UUID, which is empty."""
        is_damaged = any(x["lost_disks"] for x in self._vms_by_origin.get(vm, {}).values())
        return self.keeps_identity and is_damaged and bool(find_empty_vm(self.client, vm))

    def restore(self, backup: Backup) -> str:
        """Restore a backup, and return the new VM's UUID. Call this inside `claim`.

        Raises:
            PartialRestore: The backup is damaged. The VM remains, and counts as restored.
        """
        if self.replaces(backup.vm):
            remove_empty_vm(self.client, backup.vm)
        restore_from = partial(self.restore_from, job=recovery_job(backup.vm))
        try:
            ref = self.source.with_local_backup(backup, restore_from, force=self.force)
        except PartialRestore as error:
            api(self.client).VM.release_from_job(error.vm)
            raise
        api(self.client).VM.release_from_job(ref)
        return api(self.client).VM.get_record(ref)["uuid"]

    @cached_property
    def _vms_by_origin(self) -> dict[str, Records]:
        """The pool's VMs by their own UUID, and also by the UUID of their original."""
        found: dict[str, Records] = {}
        tables = read_tables(self.client, {"vm": ["uuid", "restored_from", "job", "lost_disks"]})
        for ref, record in tables["vm"].items():
            for uuid in filter(None, (record["uuid"], record["restored_from"])):
                found.setdefault(uuid, {})[ref] = record
        return found
