"""Reads and writes the markers of site replication in the fields of a VM.

The replication policies are in the event log, like those for replication between hosts.
"""

from typing import Any

from shared.xenapi.vm_keys import REPLICA_OF, SITE_TIMESTAMP
from vmpool.client.pool_client import PoolClient


def describe_replica_source(other_config: dict[str, str]) -> str:
    """Return one line with a replica's source pool and timestamp, or "" for any other VM."""
    if not (source := other_config.get(REPLICA_OF)):
        return ""
    return f"a replica from pool {source}, as of {other_config.get(SITE_TIMESTAMP, 'never')}"


def set_other_config_keys(client: PoolClient, vm: str, values: dict[str, str]) -> None:
    """Set the given keys in a VM's `other_config`. An empty value removes its key."""
    current: dict[str, Any] = client.call("VM.get_other_config", vm)
    for key, value in values.items():
        if current.get(key, "") == value:
            continue
        if key in current:
            client.call("VM.remove_from_other_config", vm, key)
        if value:
            client.call("VM.add_to_other_config", vm, key, value)
