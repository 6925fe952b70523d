"""Keeps hosts away from the former location of the storage in their configuration.

An agent's `storage_directory` also holds TPM state, which it finds without a PBD. After SR.relocate,
that directory may be an outdated copy until the agent has restarted with a new configuration.

See docs/design/storage.md#relocation.
"""

from collections.abc import Iterable
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import StringMap
from pool_master.core.state.derived import cached
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Pbd
from shared.storage.drivers.directory import LOCATION
from shared.xenapi.refs import HostRef

RELOCATED_DIRECTORIES_MAX: Final = 100


@cached
def hosts_with_outdated_storage(pool: Pool) -> frozenset[HostRef]:
    """Return the hosts whose configuration names a directory that was or is being relocated."""
    relocated = pool.record.relocated_directories.keys()
    hosts = pool.hosts.values() if relocated else ()
    return frozenset(x.ref for x in hosts if not relocated.isdisjoint(x.storage_directories))


def relocated_sr_uuid(pool: Pool, host: HostRef) -> str:
    """Return the UUID of the SR whose former location is in the host's configuration, or ""."""
    srs = {x.device_config.get(LOCATION, ""): pool.srs[x.SR].uuid for x in pool.pbds.values()}
    locations = map(pool.record.relocated_directories.get, pool.hosts[host].storage_directories)
    return next((srs[x] for x in locations if x and x in srs), "")


def former_directory(pool: Pool, configured: Iterable[str], location: str) -> str:
    """Return the `configured` directory that was relocated to `location`, or ""."""
    relocated = pool.record.relocated_directories
    return next((x for x in configured if relocated.get(x) == location), "")


def outdated_configuration(pool: Pool, pbd: Pbd) -> str:
    """Return why the host's configuration keeps it from plugging a relocated SR, or ""."""
    host, config = pool.hosts[pbd.host], type_of(pool.srs[pbd.SR]).parse(pbd.device_config)
    if not (former := former_directory(pool, host.storage_directories, config.location)):
        return ""
    share = f", set storage_share to {config.share}" if config.share else ""
    return (
        f"The agent of {host.name_label} still uses the SR's former location. vmpool-machine "
        f"normally corrects that within a minute. Otherwise, replace {former} with "
        f"{config.location} in agent.toml{share}, and restart vmpool-agent"
    )


def set_relocated_directories(pool: Pool, directories: StringMap) -> list[ev.Event]:
    """Return the event that stores the newest of these entries, if that is a change."""
    record, value = pool.record, dict(list(directories.items())[-RELOCATED_DIRECTORIES_MAX:])
    if value == record.relocated_directories:
        return []
    field = "relocated_directories"
    return [ev.FieldSet(object_class="pool", ref=record.ref, field=field, value=value)]


def reuse_directory(pool: Pool, location: str) -> list[ev.Event]:
    """Return the event that lets hosts use a former location, because it has an SR again."""
    entries = pool.record.relocated_directories.items()
    return set_relocated_directories(
        pool, {old: new for old, new in entries if old != location or old == new}
    )
