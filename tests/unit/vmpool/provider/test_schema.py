"""The provider reads the states that other versions have written."""

from vmpool.provider.network import NETWORK
from vmpool.provider.schema import changed, plan_values, upgrade_state
from vmpool.provider.vm import VM


def test_a_nested_object_gets_exactly_the_attributes_of_this_version() -> None:
    nic = {"network": "lan", "mac": "02:00:00:00:00:01"}
    stored = {"nics": {"0": nic | {"retired": 1}}, "cloud_init": {"user": "anna"}, "retired": 1}
    state = upgrade_state(VM.attributes, stored)
    assert state.keys() == VM.attributes.keys()
    assert state["nics"] == {"0": nic | {"security_groups": None}}
    assert (state["cloud_init"]["user"], state["cloud_init"]["password"]) == ("anna", None)


def test_a_stored_null_is_kept() -> None:
    stored = dict.fromkeys(VM.attributes)
    assert upgrade_state(VM.attributes, stored) == stored


def test_a_network_of_release_0_3_0_is_not_replaced_without_a_refresh() -> None:
    stored = {"id": "1", "pool": "2", "name": "shop", "description": "", "mtu": 1500}
    state = upgrade_state(NETWORK.attributes, stored | {"vlan": -1, "parent": ""})
    assert changed(state, plan_values(NETWORK.attributes, state, {"name": "shop"})) == {}
