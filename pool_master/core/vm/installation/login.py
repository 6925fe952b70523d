"""Records the user and the address that cloud-init gives a guest, so that clients can show them."""

from ipaddress import ip_interface

from pool_master.core.rules.hardware.cloud_init import CloudInit
from pool_master.core.rules.networks.vifs import vifs_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.settings.definitions import LOGIN_USER, STATIC_ADDRESS
from shared.xenapi.errors import ValueNotSupported


def first_mac(pool: Pool, vm: Vm) -> str:
    """Return the MAC address of the NIC with the lowest device number; "" without a NIC."""
    vifs = sorted(vifs_of(pool, vm.ref), key=lambda vif: int(vif.config.device))
    return vifs[0].config.MAC.lower() if vifs else ""


def login_calls(pool: Pool, vm: Vm, settings: CloudInit) -> list[tuple[str, ...]]:
    """Return the calls that update the VM's `other_config`: each a method and its last parameters.

    Raises:
        ValueNotSupported: the settings have a static address, but the VM has no NIC.
    """
    if settings.address and not first_mac(pool, vm):
        raise ValueNotSupported("cloud_init.address", settings.address, "the VM has no NIC")
    current, calls = vm.config.other_config, list[tuple[str, ...]]()
    wanted = {
        LOGIN_USER.key: settings.user or current.get(LOGIN_USER.key, ""),
        STATIC_ADDRESS.key: settings.address and str(ip_interface(settings.address).ip),
    }
    for key, value in wanted.items():
        if value != current.get(key, ""):
            calls += [("VM.remove_from_other_config", key)] if key in current else []
            calls += [("VM.add_to_other_config", key, value)] if value else []
    return calls
