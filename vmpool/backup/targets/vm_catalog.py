"""Records in a store's shared repository which VMs have their own, and under which names.

restic cannot list repositories, and a restore after a total loss must find all VMs. The shared
repository therefore has a snapshot with the tag MOVED for each VM and each of its names.

Release 0.3.0 reads only the shared repository, where it would take an older backup for the latest.
To that release, an entry is an unreadable backup without a sequence number, which may be the VM's
newest. It therefore refuses the restore, and prints the invalid tag, which asks for an update.

Safety:
- An entry is written after the VM's repository exists, and before its first backup with that name.
- If an entry is lost, a listing of the bucket finds the repository, and the next backup adds one.
"""

from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Final

from vmpool.backup.store.description import Backup, is_safe_name
from vmpool.backup.store.directory import README_FILE
from vmpool.backup.targets.bucket import Bucket
from vmpool.backup.targets.restic import VM_REPOSITORIES, open_restic, retry_while_locked
from vmpool.backup.targets.s3_requests import REQUEST_ERRORS, list_subdirectories
from vmpool.backup.targets.tags import MOVED, encode_tags, snapshot_options

# Python's error message has only the first 200 characters of this value.
REFUSAL: Final = (
    "this store has newer backups that vmpool 0.3.0 cannot read. Update vmpool, and do not delete"
    " this entry"
)
README: Final = f"""\
The VM whose UUID is in this snapshot's tag `{MOVED}` has its backups in a repository of its own. The
password of that repository is the encryption key of this one. To list the backups, run:

    export RESTIC_PASSWORD=$(restic cat masterkey | grep encrypt | cut -d '"' -f 4)
    unset RESTIC_PASSWORD_FILE RESTIC_PASSWORD_COMMAND
    export RESTIC_REPOSITORY=$RESTIC_REPOSITORY/{VM_REPOSITORIES}/UUID
    restic snapshots --tag vm=UUID
"""
# With equal times, all entries have the same content, and add nothing to restic's index.
_FILE_OPTIONS: Final = ("--stdin", "--stdin-filename", README_FILE, "--time=2026-01-01 00:00:00")


def add_entry(shared: Bucket, backup: Backup) -> None:
    """Record that the VM of a new backup has its own repository, unless that is known by its name.

    Release 0.3.0 would resolve the name to any other VM that has had it, so these get an entry too.
    """
    if backup.name in shared.moved.get(backup.vm, ()):
        return
    for vm in (*sorted(_shared_vms_named(shared, backup.name) - {backup.vm}), backup.vm):
        values = {MOVED: backup.vm, "name": backup.name}
        tags = encode_tags(values | {"vm": vm, "made": backup.made, "size": REFUSAL})
        retry_while_locked(shared.name, partial(_store_readme, shared.name, tags))
    shared.moved.setdefault(backup.vm, set()).add(backup.name)


def _store_readme(repository: str, tags: tuple[str, ...]) -> None:
    options = (*_FILE_OPTIONS, *snapshot_options(tags))
    with open_restic(repository, "backup", *options, writes=True) as restic:
        restic.write(README.encode())
        restic.finish()


def find_vms_named(shared: Bucket, name: str) -> set[str]:
    """Return the UUIDs of the VMs that may have a backup with this VM name, by the last listing."""
    moved = {vm for vm, names in shared.moved.items() if name in names}
    return moved | _shared_vms_named(shared, name)


def _shared_vms_named(shared: Bucket, name: str) -> set[str]:
    return {vm for vm in shared.vms if shared.has_backup_named(vm, name)}


def find_unrecorded(shared: Bucket, vms: Collection[str]) -> set[str]:
    """Return the VMs without an entry that have a directory in the bucket, as far as it is listed.

    Unless `vms` is empty, the result may be limited to the VMs with these UUIDs.
    """
    location, missing = f"{shared.name}/{VM_REPOSITORIES}", set(vms) - shared.moved.keys()
    with suppress(*REQUEST_ERRORS):
        if len(missing) == 1:
            return {
                x for x in missing if is_safe_name(x) and list_subdirectories(f"{location}/{x}")
            }
        if missing or not vms:
            return {*filter(is_safe_name, list_subdirectories(location))} - shared.moved.keys()
    return set()
