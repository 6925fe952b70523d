"""Restores all VMs of a backup store, in a way that can be repeated after any interruption.

Problem: the restore of a whole pool takes hours, and its process may be killed at any time. The
next attempt must neither create a VM twice, nor mistake an incomplete VM for a restored one.

Mechanism: the objects of each VM belong to a job, whose ID is derived from the original's UUID,
until the VM is complete. The next attempt destroys the objects of that job. A VM without a job is
complete, and the pool has recorded its origin in `VM.restored_from`.

Safety: a VM that a user has started is never destroyed, even if it still belongs to its job.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, partial

from shared.backup.managed_state import OwningJob
from shared.xenapi.enums import JobPurpose
from shared.xenapi.refs import derive
from vmpool.backup.errors import BackupError
from vmpool.backup.restore.verify import remove_job_objects
from vmpool.backup.restore.vm import PartialRestore
from vmpool.backup.store.description import Backup
from vmpool.backup.store.listing import Listing
from vmpool.backup.targets.target import BackupTarget
from vmpool.client.api import api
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

    def resume(self, vm: str) -> str:
        """Clean up after an interrupted restore of the VM with the UUID `vm`.

        Returns:
            The UUID under which the pool has the VM, or "" if it must be restored.

        Raises:
            BackupError: The VM should keep its identity, but was restored with a new one.
        """
        job, present = restore_job(vm), list[str]()
        for ref, record in self._vms_by_origin.get(vm, {}).items():
            if record["job"].get("id") == job.id:
                # The user may have started the VM since the VMs were listed.
                if api(self.client).VM.get_awaits_manual_start(ref):
                    continue
                api(self.client).VM.release_from_job(ref)
            present.append(record["uuid"])
        remove_job_objects(self.client, job)
        if vm in present or not present:
            return vm if present else ""
        if self.keeps_identity:
            raise BackupError(
                f"it was already restored with a new identity, as {present[0]}. Destroy that VM "
                "first, or omit --keep-identity"
            )
        return present[0]

    def restore(self, backup: Backup) -> str:
        """Restore a backup, and return the new VM's UUID. Call `resume` first.

        Raises:
            PartialRestore: The backup is damaged. The VM remains, and counts as restored.
        """
        restore_from = partial(self.restore_from, job=restore_job(backup.vm))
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
        tables = read_tables(self.client, {"vm": ["uuid", "restored_from", "job"]})
        for ref, record in tables["vm"].items():
            for uuid in filter(None, (record["uuid"], record["restored_from"])):
                found.setdefault(uuid, {})[ref] = record
        return found


def restore_job(vm: str) -> OwningJob:
    """Return the job that owns the incomplete objects in the restore of the VM with this UUID."""
    return OwningJob(JobPurpose.RESTORE, derive(vm, "recovery"))


def listings_by_vm(listing: Listing) -> dict[str, Listing]:
    """Split a listing by the VMs' UUIDs. The VMs with the most recent backups come first.

    A store also has the last backups of destroyed VMs. They must not take the space or the MAC
    addresses that current VMs need.
    """
    groups = sorted(listing.by_vm().items(), key=lambda group: group[1][-1].made, reverse=True)
    return {
        vm: Listing(tuple(items), tuple(x for x in listing.strays if x.vm == vm))
        for vm, items in groups
    }
