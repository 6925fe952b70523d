"""Asks the pool which hardware version a VM can get.

See docs/design/guests.md#hardware-versions.
"""

from shared.xenapi.virtual_hardware import BASELINE_HARDWARE_VERSION
from vmpool.client.errors import ApiError
from vmpool.client.pool_client import PoolClient


def latest_hardware_version(client: PoolClient) -> str:
    """Return the latest hardware version that all machines of the pool support."""
    try:
        return str(client.call("VM.get_latest_hardware_version"))
    except ApiError as error:
        if error.code != "MESSAGE_METHOD_UNKNOWN":  # The response of release 0.2.0.
            raise
        return BASELINE_HARDWARE_VERSION
