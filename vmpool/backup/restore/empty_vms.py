"""Replaces the VMs of which only a record remains, as in a restored pool whose storage is lost.

A VM is empty if it has lost all its disks, and a user has also removed their SRs from the pool.
Neither it nor its snapshots have any data then, so its backup may take its place and its identity.
"""

from vmpool.backup.targets.view import StoreView
from vmpool.client.api import api
from vmpool.client.errors import ignore_deleted
from vmpool.client.pool_client import PoolClient
from vmpool.client.uninstallation import assert_destroyable, uninstalled_objects


def find_empty_vm(client: PoolClient, uuid: str) -> list[str]:
    """Return the references of the snapshots and of the VM with this UUID, if it is empty."""
    for ref, vm in api(client).VM.get_all_records_where(f'field "uuid" = "{uuid}"').items():
        drives = map(api(client).VBD.get_record, vm["VBDs"])
        if vm["lost_disks"] and all(drive["type"] != "Disk" for drive in drives):
            objects = uninstalled_objects(client, ref)
            return [] if any(objects.values()) else sorted(objects, key=lambda x: x == ref)
    return []


def remove_empty_vm(client: PoolClient, uuid: str) -> None:
    """Destroy the VM with this UUID and its snapshots, if it is empty.

    Raises:
        ApiError: One of them cannot be destroyed, as with deletion protection. None is destroyed.
    """
    assert_destroyable(client, refs := find_empty_vm(client, uuid))
    for ref in refs:
        with ignore_deleted(ref):
            api(client).VM.destroy(ref)


def without_empty_backups(view: StoreView, vm: str) -> StoreView:
    """Return the view of one VM, without the backups that were made while it was empty."""
    items = view.items[vm]
    with_data = [x for x in items if not x.backup or x.backup.disks or not x.backup.lost_disks()]
    return view.restricted_to(with_data or items)
