"""Deletes a VM's repository on S3, and its entries in the catalog, once it has no data.

Safety:
- No snapshot of a backup or an image is deleted here, and no file that restic's data needs: the
  repository's key can be derived again (vm_repository.py).
- Another machine may add a backup meanwhile. The repository is then created again, and is found
  without its entry (vm_catalog.py).
- After an interruption, the next listing finds the rest, and the next call deletes it.
"""

import shutil

import msgspec

from vmpool.backup.targets.bucket import Bucket
from vmpool.backup.targets.restic import NoRepository, run_restic
from vmpool.backup.targets.s3_requests import delete_object, list_files, list_subdirectories
from vmpool.backup.targets.tags import MOVED, TAKEOVER, ResticSnapshot
from vmpool.backup.targets.vm_repository import VmRepository


def delete_if_empty(shared: Bucket, own: VmRepository, *, was_pruned: bool) -> bool:
    """Delete the repository of a VM that has no backup in `shared`, and return whether it is gone.

    `was_pruned` means that the caller has just deleted its backups. Otherwise any data in it may be
    that of lost snapshots, which `restic recover` can find.

    Raises:
        OperationError, REQUEST_ERRORS: A repository is locked or unreachable.
    """
    try:
        snapshots = _snapshots(own.name)
    except NoRepository:
        if own.vm in shared.moved:
            return False  # It was lost, which the listing reports.
        snapshots = []
    # The shared repository has each takeover too.
    if was_pruned and snapshots and all(TAKEOVER in x.tag_values for x in snapshots):
        _forget(own.name, snapshots)
        run_restic(own.name, "prune", waits=False)
    # restic writes data before its index, so these index files describe nothing.
    files = [f"{x}/{name}" for x in ("index", "keys") for name in list_files(f"{own.name}/{x}")]
    if _is_in_use(own.name):
        return False
    _forget(shared.name, [x for x in _snapshots(shared.name) if x.tag_values.get(MOVED) == own.vm])
    shared.moved.pop(own.vm, None)
    for file in ("config", *files):
        delete_object(f"{own.name}/{file}")
    if _is_in_use(own.name):
        own.initialize()
        return False
    shutil.rmtree(own.local_directory, ignore_errors=True)
    return True


def _snapshots(repository: str) -> list[ResticSnapshot]:
    listed = run_restic(repository, "snapshots", "--no-lock", waits=False)
    return msgspec.json.decode(listed, type=list[ResticSnapshot] | None) or []


def _forget(repository: str, snapshots: list[ResticSnapshot]) -> None:
    if snapshots:
        run_restic(repository, "forget", *(x.id for x in snapshots), waits=False)


def _is_in_use(repository: str) -> bool:
    """Return whether a repository has a lock, a snapshot or a pack. This needs no key."""
    packs = (f"data/{x}" for x in list_subdirectories(f"{repository}/data"))
    return any(list_files(f"{repository}/{x}") for x in ("locks", "snapshots", *packs))
