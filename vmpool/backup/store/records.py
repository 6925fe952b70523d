"""Reads the pool's VM_backup records of one VM, without a search through those of all VMs."""

import uuid

from vmpool.client.api import api
from vmpool.client.api_records import VmBackupRecord
from vmpool.client.errors import ApiError
from vmpool.client.pool_client import PoolClient


def is_leader_updated(client: PoolClient) -> bool:
    """Return whether the leader is newer than 0.3.0, after which no older master can lead again."""
    try:
        api(client).VM_backup.get_by_VM_uuid(str(uuid.UUID(int=0)))
    except ApiError as error:
        if error.code != "MESSAGE_METHOD_UNKNOWN":
            raise
        return False
    return True


def fetch_backup_records(client: PoolClient, vm: str) -> dict[str, VmBackupRecord]:
    """Return the records, by reference, of the VM with this UUID in all schedules."""
    return api(client).VM_backup.get_all_records_where(f'field "VM_uuid" = "{vm}"')
