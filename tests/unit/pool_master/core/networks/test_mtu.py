"""Networks follow the MTU of their bridges, and no guest gets more than a bridge carries."""

from pool_master.core.rules.networks.vifs import nics_on
from shared.protocol.messages import HostNetwork
from tests.support.controllers import active_alerts
from tests.support.facts import HOST, VM, a_pool, inventory, vm_created
from tests.support.spec import Example, given


def report(example: Example, host: int, mtu: int) -> Example:
    bridges = (HostNetwork(bridge="br0", device="eth0", mtu=mtu),)
    return example.when_host_reports(inventory(host, networks=bridges), number=host).then_apply()


def a_vm_on_two_bridges(**network: object) -> Example:
    example = given(*a_pool(2), vm_created())
    if network:
        example.when_called("network.create", {"bridge": "br0", **network}).then_apply()
    report(report(example, 1, 1500), 2, 1500)
    (ref,) = example.pool.networks
    vif = {"device": "0", "network": ref, "VM": VM, "MAC": "", "other_config": {}}
    return example.when_called("VIF.create", vif).then_apply()


def mtus(example: Example) -> tuple[int, int]:
    """Return the MTU of the network, and that of the VM's NIC on the first host."""
    (network,) = example.pool.networks.values()
    return network.config.MTU, nics_on(example.pool, example.vm(), HOST)[0].mtu


def alerts(example: Example) -> list[str]:
    return [x.body for x in active_alerts(example, "NETWORK_MTU_MISMATCH")]


def test_a_network_follows_its_smallest_bridge() -> None:
    example = a_vm_on_two_bridges()
    assert mtus(report(example, 1, 9000)) == (1500, 1500)
    assert mtus(report(example, 2, 9000)) == (9000, 9000)
    assert mtus(report(example, 2, 1400)) == (1400, 1400)
    assert [pif.MTU for pif in example.pool.pifs.values()] == [9000, 1400]


def test_hosts_that_disagree_have_one_current_alert() -> None:
    example = a_vm_on_two_bridges()
    assert alerts(example) == []
    (text,) = alerts(report(report(example, 1, 9000), 1, 8000))
    assert "host-2 has 1500" in text
    assert "host-1 has 8000" in text
    assert alerts(report(example, 2, 8000)) == []


def test_a_users_lower_mtu_survives_inventories_and_changes_of_larger_bridges() -> None:
    example = a_vm_on_two_bridges()
    example.when_called("network.set_MTU", *example.pool.networks, 1400).then_apply()
    assert mtus(report(report(example, 2, 1500), 1, 9000)) == (1400, 1400)


def test_a_managed_network_keeps_its_setting_but_its_guests_get_what_the_bridges_carry() -> None:
    assert mtus(a_vm_on_two_bridges(MTU=9000)) == (9000, 1500)
