"""API methods that dashboards call: plugins, extensions, licenses and Secure Boot.

vmpool has no plugins, extensions or licenses, so those methods return constants.
"""

from typing import Final

from pool_master.core.rules.calls import call
from pool_master.core.rules.hardware.virtual_hardware import SECURE_BOOT_CAPABILITY
from pool_master.core.schema.datamodel import BOOL, STRING, map_of, query
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import PoolRecord
from shared.xenapi.errors import XenapiMissingPlugin

# Clients would show an error if these calls failed. The results are accurate: space that guests
# discard is freed immediately, and images that no snapshot needs are coalesced automatically.
_PLUGIN_RESULTS: Final = {
    ("updater.py", "check_update"): "[]",
    ("trim", "do_trim"): "True",
    ("coalesce-leaf", "leaf-coalesce"): "Success",
}


@call(query, returns=STRING, of="host")
def call_plugin(host: Host, plugin: str, fn: str, args: dict[str, str]) -> str:
    """Call an API plugin on this host. vmpool has no plugins, but emulates three calls.

    The updater plugin reports that there are no updates. trim and coalesce-leaf report success, because
    vmpool does their work automatically.
    """
    if (plugin, fn) not in _PLUGIN_RESULTS:
        raise XenapiMissingPlugin(plugin)
    return _PLUGIN_RESULTS[plugin, fn]


@call(query, returns=BOOL, of="host")
def has_extension(host: Host, name: str) -> bool:
    """Return whether the extension is available on the host. Always false in vmpool."""
    return False


@call(query, name="has_extension", returns=BOOL, of="pool")
def pool_has_extension(self: PoolRecord, name: str) -> bool:
    """Return whether the extension is available on the pool. Always false in vmpool."""
    return False


@call(query, returns=map_of(STRING, STRING), of="pool")
def get_license_state(self: PoolRecord) -> dict[str, str]:
    """Return the pool's license state: the edition is free, and never expires."""
    return {"edition": "free", "expiry": "never"}


@call(query, returns=STRING, of="host")
def get_sched_gran(self: Host) -> str:
    """Return the host's scheduling granularity (Xen's sched-gran), which is always `cpu`.

    Linux schedules guests on each CPU thread independently.
    """
    return "cpu"


@call(query, returns=STRING, of="pool")
def get_guest_secureboot_readiness(pool: Pool, self: PoolRecord) -> str:
    """Return `ready` if every host supports Secure Boot for guests, else `not_ready`."""
    return (
        "ready"
        if all(SECURE_BOOT_CAPABILITY in host.capabilities for host in pool.hosts.values())
        else "not_ready"
    )
