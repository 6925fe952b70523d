"""A NIC of an adopted VM keeps its entry in `platform:hardware-xml` when its MAC address changes."""

from typing import Final

import pytest

from pool_master.core.log import events as ev
from pool_master.core.reconciler.commands import plan_all_commands
from shared.protocol.messages import AttachNic
from shared.protocol.requests.found_domains import HARDWARE
from shared.xenapi.errors import OperationNotAllowed
from tests.support.facts import VM, domain_observation
from tests.support.rewound_pool import RewoundPool
from tests.support.spec import Example
from tests.unit.pool_master.core.devices.vifs import MAC, a_vm_with_a_vif, answered, plugged, record

NEW: Final = "02:00:00:00:00:b2"


def hardware(mac: str, model: str = "e1000") -> str:
    nic = f'<interface type="bridge"><mac address="{mac}" /><model type="{model}" /></interface>'
    return f"<domain><devices>{nic}</devices></domain>"


def adopt(example: Example, model: str = "e1000", *, mac: str = MAC) -> None:
    value = hardware(mac, model)
    example.record(
        [ev.MapKeySet(object_class="VM", ref=VM, field="platform", key=HARDWARE, value=value)]
    )


def test_an_unplugged_nic_keeps_its_entry() -> None:
    example, vif = a_vm_with_a_vif()
    adopt(example)
    example.when_called("VIF.set_MAC", vif, NEW).then_apply()
    assert example.vm().config.platform[HARDWARE] == hardware(NEW)


def test_a_nic_without_an_entry_gets_the_entry_of_its_new_address() -> None:
    example, vif = a_vm_with_a_vif()
    adopt(example, mac=NEW)
    example.when_called("VIF.set_MAC", vif, NEW).then_apply()
    assert example.vm().config.platform[HARDWARE] == hardware(NEW)


def test_a_plugged_nic_returns_with_its_model() -> None:
    example, vif = plugged()
    adopt(example)
    network = record(example, vif)["network"]
    example.skip_commands(200).when_called("VIF.reconfigure", vif, network, NEW).then_apply()
    answered(example, domain_observation())

    ((_, command),) = plan_all_commands(example.pool)
    assert isinstance(command.action, AttachNic)
    assert (command.action.nic.mac, command.action.nic.model) == (NEW, "e1000")
    assert example.vm().config.platform[HARDWARE] == hardware(NEW)


@pytest.mark.parametrize("mac", [MAC, NEW])
def test_a_nic_that_might_not_return_is_not_unplugged_for_a_new_address(mac: str) -> None:
    example, vif = plugged()
    adopt(example, "e1000e", mac=mac)
    changed = example.when_called("VIF.reconfigure", vif, record(example, vif)["network"], NEW)
    assert isinstance(changed.refusal, OperationNotAllowed)


def test_the_nic_of_a_clone_has_the_entry_of_its_original() -> None:
    pool = RewoundPool()
    example = pool.call("network.create", {"name_label": "lan", "other_config": {}}).example
    (network,) = example.pool.networks
    pool.call("VIF.create", {"device": "0", "network": network, "VM": VM, "MAC": MAC})
    adopt(example)
    pool.call("VM.clone", VM, "clone")
    (copy,) = (x.config for x in example.pool.vifs.values() if x.config.VM != VM)
    assert example.vm(copy.VM).config.platform[HARDWARE] == hardware(copy.MAC)
