"""The NICs in an adopted VM's `platform:hardware-xml`, which hosts find by their MAC addresses."""

import re
from collections.abc import Mapping
from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.state.network import Vif
from pool_master.core.state.pool import Pool
from pool_master.core.state.with_changes import with_changes
from shared.hardware.hardware_allow_list import filter_hardware, parse_hardware
from shared.protocol.requests.found_domains import HARDWARE
from shared.xenapi.errors import OperationNotAllowed
from shared.xenapi.refs import VmRef

_MAC: Final = re.compile(r"""(<mac\s+address=["'])([0-9a-fA-F:]{17})""")
# The models that a host can plug into any guest that has just released one.
_REPLACEABLE_MODELS: Final = ("virtio", "e1000", "rtl8139")


def follow_macs(
    vm: VmRef, platform: Mapping[str, str], *, new_macs: Mapping[str, str]
) -> list[ev.Event]:
    """Return the event that lets a VM's adopted NICs keep their hardware, if one is needed.

    `new_macs` has the new MAC addresses by the old ones. The entry of a removed NIC that had a new
    address gets the old one, so that no two entries have the same. A NIC without an entry takes
    that entry over instead.
    """
    hardware = platform.get(HARDWARE, "")
    listed = {x[2].lower() for x in _MAC.finditer(hardware)}
    changes = {old.lower(): new.lower() for old, new in new_macs.items() if old.lower() in listed}
    changes = {new: old for old, new in changes.items()} | changes
    changed = _MAC.sub(lambda x: x[1] + changes.get(x[2].lower(), x[2]), hardware)
    if changed.lower() == hardware.lower():
        return []
    return [ev.MapKeySet(object_class="VM", ref=vm, field="platform", key=HARDWARE, value=changed)]


def adopted_model(pool: Pool, vif: Vif) -> str:
    """Return the model with which an adopted NIC boots, or "" for any other VIF."""
    hardware = pool.vms[vif.config.VM].config.platform.get(HARDWARE)
    if not hardware or (definition := parse_hardware(hardware)) is None:
        return ""
    for nic in filter_hardware(definition)[0].iterfind("devices/interface[mac][model]"):
        if nic.findall("mac")[0].get("address", "").lower() == vif.config.MAC.lower():
            return nic.findall("model")[0].get("type", "")
    return ""


def assert_replaceable(pool: Pool, vif: Vif, *, mac: str) -> None:
    """Raise OperationNotAllowed if an unplugged adopted NIC might not return with a new address."""
    changed = with_changes(vif, config=with_changes(vif.config, MAC=mac))
    model = adopted_model(pool, vif) or adopted_model(pool, changed)
    if model and model not in _REPLACEABLE_MODELS:
        name = pool.vms[vif.config.VM].config.name_label
        raise OperationNotAllowed(
            f"the {model} NIC of {name} cannot get another MAC address while the guest runs: shut "
            "the VM down first"
        )
