"""Derives the SRs that SR.relocate changes, and their new `device_config`."""

from pathlib import PurePosixPath

from pool_master.core.rules.names import sr_name
from pool_master.core.rules.storage.sr_types import type_of
from pool_master.core.schema.datamodel import StringMap
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Pbd, Sr
from shared.storage.drivers.device_config import DeviceConfig
from shared.storage.drivers.directory import LOCATION, mount_point_of, share_config
from shared.storage.luns import CLEAR_KEYS, ERASE, SCSI_ID
from shared.xenapi.errors import (
    InvalidValue,
    OperationNotAllowed,
    SrHasNoPbds,
    SrOperationNotSupported,
)
from shared.xenapi.refs import PbdRef, SrRef


def new_device_configs(pool: Pool, sr: Sr, given: StringMap) -> dict[SrRef, StringMap]:
    """Return the new `device_config` of the SR, and of the SRs that move with it.

    Raises:
        XenApiError: the SR has no address, or `given` is not a possible location for it.
    """
    if not pbds_of(pool, sr.ref):
        raise SrHasNoPbds(sr.ref)
    kind, old = type_of(sr), current_config(pool, sr.ref)
    if not (kind.is_directory or old.servers):
        raise SrOperationNotSupported(sr.ref)
    new = kind.parse(given, sr.uuid)
    # With a share, `location` may still name the SR's directory below the old mount point.
    (kind.parse({**given, LOCATION: new.share}) if new.share else new).validate()
    for key in (SCSI_ID, ERASE, CLEAR_KEYS):
        if key in given and given[key] != old.values.get(key):
            raise InvalidValue(f"device_config:{key}", "only the address of a LUN can change")
    configs = _directory_configs(pool, sr, new) if kind.is_directory else {sr.ref: given}
    for ref, config in configs.items():
        type_of(pool.srs[ref]).parse(config).validate()
    _assert_other_location(pool, sr, configs[sr.ref])
    return configs


def _assert_other_location(pool: Pool, sr: Sr, config: StringMap) -> None:
    """Refuse the current location, at which a host could keep its mount of the old server."""
    kind, old = type_of(sr), current_config(pool, sr.ref)
    is_same_path = kind.is_directory and kind.parse(config).location == old.location
    if is_same_path or all(pbd.device_config == config for pbd in pbds_of(pool, sr.ref)):
        advice = (
            "if the server's name has a new IP address, give that IP address"
            if old.servers
            else "mount the new storage at another path, and give that path"
        )
        raise OperationNotAllowed(f"{sr_name(pool, sr)} already has this location; {advice}")


def _directory_configs(pool: Pool, sr: Sr, new: DeviceConfig) -> dict[SrRef, StringMap]:
    """Return the new `device_config` of each SR that has the same root as `sr`."""
    old_root, subdirectory = split_location(pool, sr.ref)
    if not sr.shared and is_configured(pool, sr.ref):
        raise OperationNotAllowed(
            f"the directory of {sr_name(pool, sr)} is set in its host's agent.toml; change it there, "
            "restart vmpool-agent, and repeat this call"
        )
    directory = new.location.rstrip("/")
    if not new.share and not directory.endswith(subdirectory):
        reason = f"give the directory of {sr_name(pool, sr)}, which must end with {subdirectory}"
        raise InvalidValue(f"device_config:{LOCATION}", reason)
    others = [x.ref for x in pool.srs.values() if x.shared and type_of(x).is_directory]
    configs = {}
    for ref in (sr.ref, *(x for x in others if sr.shared and pbds_of(pool, x))):
        root, below = split_location(pool, ref)
        if root != old_root:
            continue
        if new.share and below:
            configs[ref] = share_config(new.share, mount_point_of(new.share) + below)
        else:
            configs[ref] = {LOCATION: new.share or directory.removesuffix(subdirectory) + below}
    return configs


def split_location(pool: Pool, sr: SrRef) -> tuple[str, str]:
    """Return the share or directory that moves as a whole, and the SR's path below it, or ""."""
    config = current_config(pool, sr)
    if config.share:
        return config.share, config.location.partition(mount_point_of(config.share))[2]
    path = PurePosixPath(config.location)
    return (str(path.parent), f"/{path.name}") if is_configured(pool, sr) else (str(path), "")


def is_configured(pool: Pool, sr: SrRef) -> bool:
    """Return whether the SR is the `storage_directory` or `iso_directory` of one of its hosts."""
    location = current_config(pool, sr).location
    return any(location in pool.hosts[x.host].storage_directories for x in pbds_of(pool, sr))


def current_config(pool: Pool, sr: SrRef) -> DeviceConfig:
    """Return the `device_config` of the SR's first PBD, which is empty without a PBD."""
    values = next((pbd.device_config for pbd in pbds_of(pool, sr)), {})
    return type_of(pool.srs[sr]).parse(values, pool.srs[sr].uuid)


def pbds_of(pool: Pool, sr: SrRef) -> list[Pbd]:
    """Return the PBDs of an SR."""
    return [pool.pbds[PbdRef(ref)] for ref in pool.linked_refs("SR.PBDs", sr)]
