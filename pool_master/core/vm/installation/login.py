"""Records the user and the addresses that cloud-init gives a guest, and refuses unusable ones."""

from ipaddress import ip_interface
from typing import Any

from pool_master.core.rules.hardware.cloud_init import CloudInit
from pool_master.core.rules.hardware.guest_yaml import NicAddress, nic_addresses
from pool_master.core.rules.networks.address_conflicts import assigned_address, seed_addresses
from pool_master.core.rules.networks.vifs import vifs_of
from pool_master.core.schema.default_records import OWNER, SEED_VBD
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm, platform_has
from shared.settings.definitions import LOGIN_USER, STATIC_ADDRESS
from shared.xenapi.errors import InvalidValue, ValueNotSupported
from shared.xenapi.vm_keys import CLOUD_INIT, NO_ADDRESSES, format_address_entries


def first_mac(pool: Pool, vm: Vm) -> str:
    """Return the MAC address of the NIC with the lowest device number; "" without a NIC."""
    vifs = sorted(vifs_of(pool, vm.ref), key=lambda vif: int(vif.config.device))
    return vifs[0].config.MAC.lower() if vifs else ""


def _addresses(pool: Pool, vm: Vm, settings: CloudInit) -> list[NicAddress]:
    given = [
        NicAddress(str(ip_interface(x).ip), 0, is_bound=True) for x in settings.address.split()
    ]
    macs = [vif.config.MAC for vif in vifs_of(pool, vm.ref)]
    return given or nic_addresses(settings.network_config, macs)


def seed_vbd(pool: Pool, vm: Vm, settings: CloudInit) -> dict[str, Any]:
    """Return the record of a seed disk's VBD. Its mark lists the addresses that clones get too."""
    unbound = (x for x in _addresses(pool, vm, settings) if not x.is_bound)
    mark = format_address_entries((x.address, x.position) for x in unbound)
    return SEED_VBD | {"other_config": {OWNER: "", CLOUD_INIT: mark or NO_ADDRESSES}}


def login_calls(pool: Pool, vm: Vm, settings: CloudInit | None) -> list[tuple[str, ...]]:
    """Return the calls that update the VM's `other_config`: each a method and its last parameters.

    Without `settings`, the VM keeps its template's seed disk.

    Raises:
        XenApiError: the guest cannot use the settings, or another VM has one of its addresses.
    """
    if settings is None:
        addresses = seed_addresses(pool, vm)
    else:
        _assert_usable(pool, vm, settings)
        addresses = [(x.address, x.position) for x in _addresses(pool, vm, settings)]
    if not vm.config.is_a_template and (taken := assigned_address(pool, vm, addresses)):
        reason = "another VM in this network has it: choose another address"
        raise InvalidValue("cloud_init.address", f"{taken} ({reason})")
    if settings is None and not addresses:
        return []
    current, calls = vm.config.other_config, list[tuple[str, ...]]()
    wanted = {
        LOGIN_USER.key: (settings and settings.user) or current.get(LOGIN_USER.key, ""),
        STATIC_ADDRESS.key: format_address_entries(addresses),
    }
    for key, value in wanted.items():
        if value != current.get(key, ""):
            calls += [("VM.remove_from_other_config", key)] if key in current else []
            calls += [("VM.add_to_other_config", key, value)] if value else []
    return calls


def _assert_usable(pool: Pool, vm: Vm, settings: CloudInit) -> None:
    if settings.address and not first_mac(pool, vm):
        raise ValueNotSupported("cloud_init.address", settings.address, "the VM has no NIC")
    # Cloudbase-Init reads no vendor data.
    if platform_has(vm.config, "viridian") and (settings.user or settings.password):
        reason = "a Windows guest ignores the user and the password: set them in the user data"
        raise ValueNotSupported("cloud_init.user", settings.user, reason)
