"""The rate limits that follow from the QoS fields of VIFs and VBDs.

A limit is protected unless a user below LIMIT_ROLE has set it. Only that role can change or bypass
a protected limit (I37).

See docs/design/guests.md#rate-limits.
"""

from collections.abc import Mapping
from typing import Final

from pool_master.core.state.network import VifConfig
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import VbdConfig
from pool_master.core.state.with_changes import with_changes
from shared.hardware.key_rules import VBD_QOS_PARAMETERS
from shared.protocol.devices import NO_LIMIT, DeviceLimit, DeviceLimits
from shared.xenapi.enums import Role
from shared.xenapi.refs import VbdRef, VifRef, VmRef
from shared.xenapi.virtual_hardware import IOPS, KBPS, RATE_LIMIT

LIMIT_ROLE: Final = Role.POOL_OPERATOR


def limit_of(config: VifConfig | VbdConfig) -> DeviceLimit:
    """Return a device's rate limit. Clients set the type and the parameters in any order."""
    if config.qos_algorithm_type != RATE_LIMIT:
        return NO_LIMIT

    def number(key: str) -> int:
        # Another pool may have sent any text.
        closest, _ = VBD_QOS_PARAMETERS[key].check(config.qos_algorithm_params.get(key, ""))
        return int(closest or 0)

    iops = number(IOPS) if isinstance(config, VbdConfig) else 0
    return DeviceLimit(kib_per_s=number(KBPS), iops=iops)


def protected_limit(config: VifConfig | VbdConfig) -> DeviceLimit:
    """Return a device's rate limit if only LIMIT_ROLE may change it, and otherwise NO_LIMIT."""
    return NO_LIMIT if config.qos_self_imposed else limit_of(config)


def with_limit_of[Config: (VifConfig, VbdConfig)](config: Config, other: Config) -> Config:
    """Return `config` with the rate limit of another device."""
    return with_changes(
        config,
        qos_algorithm_type=other.qos_algorithm_type,
        qos_algorithm_params=other.qos_algorithm_params,
        qos_self_imposed=other.qos_self_imposed,
    )


def without_limit[Config: (VifConfig, VbdConfig)](config: Config) -> Config:
    """Return `config` with the default QoS settings."""
    return with_changes(
        config, qos_algorithm_type="", qos_algorithm_params={}, qos_self_imposed=False
    )


def attached_limits(pool: Pool, vm: VmRef) -> DeviceLimits:
    """Return the limit of each device of a running or suspended guest, including NO_LIMIT."""
    vifs = (pool.vifs[VifRef(ref)] for ref in pool.linked_refs("VM.VIFs", vm))
    vbds = (pool.vbds[VbdRef(ref)] for ref in pool.linked_refs("VM.VBDs", vm))
    nics = {x.config.MAC.lower(): limit_of(x.config) for x in vifs if x.currently_attached}
    return nics | {x.device: limit_of(x.config) for x in vbds if x.currently_attached}


def boot_limits(pool: Pool, vm: VmRef, drive_names: Mapping[VbdRef, str]) -> DeviceLimits:
    """Return the limits of a VM's limited devices, for a domain whose drives get these names."""
    vifs = (pool.vifs[VifRef(ref)].config for ref in pool.linked_refs("VM.VIFs", vm))
    nics = {vif.MAC.lower(): limit_of(vif) for vif in vifs}
    drives = {name: limit_of(pool.vbds[ref].config) for ref, name in drive_names.items()}
    return without_unlimited(nics | drives)


def without_unlimited(limits: DeviceLimits) -> DeviceLimits:
    """Return the entries of `limits` other than NO_LIMIT."""
    return {name: limit for name, limit in limits.items() if limit}
