"""Networks, PIFs and VIFs: bridges, a VM's interfaces, and the hosts on which it can run."""

from typing import Any

import pytest

from pool_master.core.api.classes import RECORD_BUILDERS
from pool_master.core.ha.planner import guest_of
from pool_master.core.log import events as ev
from pool_master.core.reconciler.commands import plan_all_commands, plan_commands
from pool_master.core.rules.networks.mac import generated_mac, is_valid_mac
from shared.protocol.messages import AttachNic, HostNetwork, NicConfig, StartDomain
from shared.xenapi.errors import (
    BridgeNameExists,
    DeviceAlreadyExists,
    HandleInvalid,
    InvalidDevice,
    InvalidValue,
    MacInvalid,
    MacStillExists,
    NetworkContainsPif,
    NetworkContainsVif,
    NoHostsAvailable,
    OperationNotAllowed,
    VmBadPowerState,
    VmRequiresNetwork,
)
from tests.support.facts import (
    HOST,
    HOST_2,
    OTHER_VM,
    OTHER_VM_UUID,
    VM,
    a_pool,
    domain_observation,
    inventory,
    live_host,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given, request_for
from tests.unit.pool_master.core.networks.interfaces import the_network, vif, with_vif

BRIDGE = HostNetwork(
    bridge="br0", device="eth0", mac="52:54:00:00:00:01", mtu=9000, libvirt_network="lan"
)


def a_pool_with_a_network(*more: Any) -> Example:
    """Host 1 has a bridge, host 2 has none."""
    example = given(*a_pool(hosts=2), *more)
    example.when_host_reports(inventory(1, networks=(BRIDGE,))).then_apply()
    return example


def record(example: Example, name: str, ref: str) -> dict[str, Any]:
    tables: Any = example.pool.tables
    built: dict[str, Any] = RECORD_BUILDERS[name](example.pool, tables[name][ref])
    return built


# --- what hosts have


def test_a_hosts_bridge_becomes_a_network_and_a_pif() -> None:
    example = a_pool_with_a_network()

    network = record(example, "network", the_network(example))
    assert network["name_label"] == "Pool-wide network associated with eth0"
    assert (network["bridge"], network["MTU"], network["managed"]) == ("br0", 9000, False)
    (ref,) = network["PIFs"]
    pif = record(example, "PIF", ref)
    assert (pif["device"], pif["MAC"], pif["host"]) == ("eth0", "52:54:00:00:00:01", HOST)
    assert (pif["physical"], pif["currently_attached"]) == (True, True)
    assert record(example, "host", HOST)["PIFs"] == [ref]


def test_a_bridge_without_an_uplink_gets_a_conventional_unused_device_name() -> None:
    """As XenServer has xenbr0 for eth0; but never the name of an interface that is there."""
    uplink = HostNetwork(bridge="br7", device="eth1")
    bridges = (*(HostNetwork(bridge=name) for name in ("lan", "virbr0", "xenbr0", "br1")), uplink)
    example = given(*a_pool(1)).when_host_reports(inventory(1, networks=bridges)).then_apply()
    devices = [pif.device for pif in example.pool.pifs.values()]
    assert devices == ["lan", "eth0", "xenbr0", "br1", "eth1"]


def test_the_same_bridge_of_another_host_is_the_same_network() -> None:
    example = a_pool_with_a_network()
    example.when_host_reports(inventory(2, networks=(BRIDGE,)), number=2).then_apply()

    assert len(record(example, "network", the_network(example))["PIFs"]) == 2


def test_unchanged_bridges_cause_no_events() -> None:
    example = a_pool_with_a_network()

    example.when_host_reports(inventory(1, networks=(BRIDGE,))).then()


def test_a_bridge_that_is_gone_is_unplugged_and_comes_back_as_the_same_pif() -> None:
    example = a_pool_with_a_network()
    (pif,) = example.pool.pifs
    example.when_host_reports(inventory(1)).then_apply()
    assert record(example, "PIF", pif)["currently_attached"] is False
    example.when_host_reports(inventory(1)).then()

    example.when_host_reports(inventory(1, networks=(BRIDGE,))).then_apply()

    assert list(example.pool.pifs) == [pif]
    assert record(example, "PIF", pif)["currently_attached"] is True


# --- networks


def test_a_network_without_a_bridge_gets_the_next_free_name() -> None:
    example = a_pool_with_a_network()
    for _ in range(2):
        example.when_called("network.create", {"name_label": "n"}).then_apply()

    bridges = [network.config.bridge for network in example.pool.networks.values()]
    assert bridges == ["br0", "xapi0", "xapi1"]


def test_a_bridge_name_must_be_unique_and_valid_on_linux() -> None:
    example = a_pool_with_a_network()

    example.when_called("network.create", {"bridge": "br0"}).then_refused(
        BridgeNameExists.code, "br0"
    )
    for name in (
        "b" * 16,
        "a;id>f;",
        "$(id)",
        "br0\n",
        "br 0",
        "-x",
        "..",
        "a/b",
        "br*",
        "br%d",
        "br\x85",
    ):
        example.when_called("network.create", {"bridge": name}).then_refused(
            InvalidValue.code, "bridge", name
        )


def test_a_network_that_a_host_or_a_running_vm_uses_cannot_be_destroyed() -> None:
    example = a_pool_with_a_network(vm_created())
    network = the_network(example)
    (pif,) = example.pool.pifs
    ref = with_vif(example)
    example.when_called("network.destroy", network).then_refused(NetworkContainsPif.code, pif)
    mac = example.pool.vifs[ref].config.MAC
    example.and_given(vm_started(nics=(mac,)))

    example.when_called("network.destroy", network).then_refused(NetworkContainsVif.code, ref)


def test_destroying_a_network_destroys_its_unattached_vifs() -> None:
    example = given(*a_pool(), vm_created())
    example.when_called("network.create", {"name_label": "n"}).then_apply()
    network = the_network(example)
    with_vif(example)

    example.when_called("network.destroy", network).then_apply()

    assert (list(example.pool.networks), list(example.pool.vifs)) == ([], [])
    assert record(example, "VM", VM)["VIFs"] == []


# --- VIFs


def test_a_vif_is_seen_from_its_vm_and_its_network() -> None:
    example = a_pool_with_a_network(vm_created())
    ref = with_vif(example, "3")

    assert record(example, "VM", VM)["VIFs"] == [ref]
    assert record(example, "network", the_network(example))["VIFs"] == [ref]
    shown = record(example, "VIF", ref)
    assert (shown["device"], shown["VM"], shown["currently_attached"]) == ("3", VM, False)


def test_a_mac_address_is_derived_from_the_vms_seed_as_in_xapi() -> None:
    # MD5 2 * device + 1 times, and once more for the last two octets: reckoned with openssl.
    assert generated_mac("seed", 1) == "ee:ce:60:c9:09:aa"
    # 0xfe is libvirt's own, and what xapi has instead of it is a group's.
    assert generated_mac("seed", 0) == "fa:4c:0f:30:75:c6"


def test_generated_mac_addresses_are_local_unicast_and_differ_by_device() -> None:
    made = [generated_mac(f"seed {seed}", device) for seed in range(200) for device in range(16)]

    assert len(set(made)) == len(made)
    assert all(is_valid_mac(mac) for mac in made)
    assert all(int(mac[:2], 16) & 2 for mac in made)
    assert not any(mac.startswith("fe:") for mac in made)


def test_a_vif_without_a_mac_address_gets_one_that_is_marked_as_generated() -> None:
    example = a_pool_with_a_network(vm_created())

    generated = record(example, "VIF", with_vif(example, "1"))
    given_one = record(example, "VIF", with_vif(example, "2", "02:00:00:00:00:AB"))

    assert (generated["MAC"], generated["MAC_autogenerated"]) == (generated_mac("seed", 1), True)
    assert (given_one["MAC"], given_one["MAC_autogenerated"]) == ("02:00:00:00:00:AB", False)


@pytest.mark.parametrize("mac", ["x", "02:00:00:00:00", "01:00:00:00:00:01", "02-00-00-00-00-01"])
def test_an_invalid_mac_address_is_refused(mac: str) -> None:
    example = a_pool_with_a_network(vm_created())

    example.when_called("VIF.create", vif(example, mac=mac)).then_refused(MacInvalid.code, mac)


def test_without_a_seed_an_address_must_be_given() -> None:
    example = a_pool_with_a_network(vm_created(other_config={}))

    example.when_called("VIF.create", vif(example)).then_refused(MacInvalid.code, "")


def test_a_device_number_must_be_unique_and_numeric() -> None:
    example = a_pool_with_a_network(vm_created())
    with_vif(example, "0", "02:00:00:00:00:01")

    for wrong, error in (
        (vif(example, "0"), DeviceAlreadyExists("0")),
        (vif(example, "16"), InvalidDevice("16")),
        (vif(example, "eth0"), InvalidDevice("eth0")),
        (vif(example, "1", "02:00:00:00:00:01"), MacStillExists("02:00:00:00:00:01")),
        (vif(example, "1", vm="OpaqueRef:x"), HandleInvalid("VM", "OpaqueRef:x")),
    ):
        example.when_called("VIF.create", wrong).then_refused(*error.description)
    allowed = example.answer("VM.get_allowed_VIF_devices", VM)
    assert tuple(allowed) == tuple(str(number) for number in range(1, 16))


def test_destroying_a_vm_destroys_its_vifs() -> None:
    example = a_pool_with_a_network(vm_created())
    with_vif(example)

    example.when_called("VM.destroy", VM).then_apply()

    assert list(example.pool.vifs) == []
    assert record(example, "network", the_network(example))["VIFs"] == []


def test_a_clone_has_the_same_interfaces_with_addresses_of_its_own() -> None:
    example = a_pool_with_a_network(vm_created())
    source = with_vif(example, "3", "02:00:00:00:00:0A")
    example.skip_commands(20).when_called("VM.clone", VM, "twin").then_apply()

    (twin,) = (ref for ref in example.guests if ref != VM)
    (copy,) = record(example, "VM", twin)["VIFs"]
    shown = record(example, "VIF", copy)
    seed = record(example, "VM", twin)["other_config"]["mac_seed"]
    assert (shown["device"], shown["VM"], shown["network"]) == ("3", twin, the_network(example))
    assert (shown["MAC"], shown["MAC_autogenerated"]) == (generated_mac(seed, 3), True)
    assert record(example, "VM", VM)["VIFs"] == [source]


# --- VIFs and hosts


def test_a_started_domain_has_the_vms_interfaces() -> None:
    example = a_pool_with_a_network(vm_created())
    with_vif(example, "1", "02:00:00:00:00:0B")
    with_vif(example, "0", "02:00:00:00:00:0A")

    example.when(request_for("VM.start", vm=VM, start_paused=False, force=False)).then_apply()

    ((_, command),) = plan_commands(example.pool, list(example.pool.operations))
    assert isinstance(command.action, StartDomain)
    assert command.action.config.nics == (
        NicConfig(device="0", mac="02:00:00:00:00:0a", bridge="br0", mtu=9000, network="lan"),
        NicConfig(device="1", mac="02:00:00:00:00:0b", bridge="br0", mtu=9000, network="lan"),
    )


def test_a_vm_starts_only_where_its_networks_are() -> None:
    example = a_pool_with_a_network(vm_created())
    with_vif(example)
    network = the_network(example)

    example.when(
        request_for("VM.start_on", vm=VM, host=HOST_2, start_paused=False, force=False)
    ).then_refused(VmRequiresNetwork.code, VM, network)
    assert list(example.answer("VM.get_possible_hosts", VM)) == [HOST]
    example.when_host_reports(inventory(1)).then_apply()
    example.when(request_for("VM.start", vm=VM, start_paused=False, force=False)).then_refused(
        NoHostsAvailable.code
    )


CAPABLE: dict[str, Any] = {"capabilities": ("internal-networks",)}


def two_vms_on_an_internal_network(**network: Any) -> Example:
    """Hosts 1 and 2 can make bridges, 3 cannot; no host has one."""
    hosts = [*live_host(1, **CAPABLE), *live_host(2, **CAPABLE), *live_host(3)]
    vms = (vm_created(), vm_created(OTHER_VM, OTHER_VM_UUID))
    example = given(*a_pool(0), *hosts, *vms)
    example.when_called("network.create", {"name_label": "internal", **network}).then_apply()
    with_vif(example, mac="02:00:00:00:00:0a")
    with_vif(example, mac="02:00:00:00:00:0b", vm=OTHER_VM)
    return example


def test_an_internal_network_is_created_by_the_host_on_which_its_vms_run() -> None:
    example = two_vms_on_an_internal_network()
    assert list(example.answer("VM.get_possible_hosts", VM)) == [HOST, HOST_2]

    example.when(
        request_for("VM.start_on", vm=VM, host=HOST_2, start_paused=False, force=False)
    ).then_apply()

    ((_, command),) = plan_commands(example.pool, list(example.pool.operations))
    assert isinstance(command.action, StartDomain)
    (nic,) = command.action.config.nics
    assert (nic.bridge, nic.is_internal) == ("xapi0", True)
    # The VM counts as being on that host from now on, although no guest has been observed yet.
    assert list(example.answer("VM.get_possible_hosts", OTHER_VM)) == [HOST_2]


def test_vms_on_an_internal_network_stay_together() -> None:
    example = two_vms_on_an_internal_network()
    network = the_network(example)
    example.and_given(vm_started(nics=("02:00:00:00:00:0a",)))

    example.when(
        request_for("VM.start_on", vm=OTHER_VM, host=HOST_2, start_paused=False, force=False)
    ).then_refused(VmRequiresNetwork.code, OTHER_VM, network)
    example.when_called("VM.pool_migrate", VM, HOST_2, {}).then_refused(
        VmRequiresNetwork.code, VM, network
    )
    example.when(request_for("VM.start", vm=OTHER_VM, start_paused=False, force=False)).then_apply()
    assert example.pool.vms[OTHER_VM].scheduled_to_be_resident_on == HOST


def test_an_internal_network_moves_to_the_host_where_its_vms_start_next() -> None:
    example = two_vms_on_an_internal_network()
    example.and_given(
        vm_started(nics=("02:00:00:00:00:0a",)), ev.VmHalted(vm=VM, reason="the guest powered off")
    )

    assert list(example.answer("VM.get_possible_hosts", OTHER_VM)) == [HOST, HOST_2]


def test_the_failover_plan_counts_on_an_internal_network_to_move_with_its_vms() -> None:
    example = two_vms_on_an_internal_network()
    example.and_given(vm_started(nics=("02:00:00:00:00:0a",)))

    for vm in (VM, OTHER_VM):
        assert guest_of(example.pool, example.pool.vms[vm]).may_boot_on == {HOST, HOST_2}


def test_a_network_that_the_pool_does_not_manage_waits_for_a_host_that_has_its_bridge() -> None:
    example = two_vms_on_an_internal_network(bridge="br7", managed=False)
    assert list(example.answer("VM.get_possible_hosts", VM)) == []

    example.when_host_reports(inventory(1, networks=(HostNetwork(bridge="br7"),))).then_apply()

    assert list(example.answer("VM.get_possible_hosts", VM)) == [HOST]


def test_a_network_that_is_assumed_to_be_shared_allows_every_host() -> None:
    example = a_pool_with_a_network(vm_created())
    with_vif(example)
    network = the_network(example)
    example.when_called(
        "network.add_to_other_config", network, "assume_network_is_shared", "true"
    ).then_apply()

    assert list(example.answer("VM.get_possible_hosts", VM)) == [HOST, HOST_2]


def test_no_host_creates_the_bridge_of_a_network_that_is_assumed_to_be_shared() -> None:
    example = two_vms_on_an_internal_network(other_config={"assume_network_is_shared": "true"})

    example.when(request_for("VM.start", vm=VM, start_paused=False, force=False)).then_apply()

    ((_, command),) = plan_commands(example.pool, list(example.pool.operations))
    assert isinstance(command.action, StartDomain)
    assert not command.action.config.nics[0].is_internal


def test_a_vif_is_attached_as_the_host_shows_it_until_the_vm_is_halted() -> None:
    example = a_pool_with_a_network(vm_created())
    shown = with_vif(example, "0", "02:00:00:00:00:0A")
    example.skip_commands(20).when(
        request_for("VM.start", vm=VM, start_paused=False, force=False)
    ).then_apply()
    late = with_vif(example, "1", "02:00:00:00:00:0B")

    example.when_done(21, domain_observation(nics=("02:00:00:00:00:0a",))).then_apply()
    attached = [record(example, "VIF", ref)["currently_attached"] for ref in (shown, late)]
    example.when_called("VIF.destroy", shown).then_refused(
        OperationNotAllowed.code, "VIF currently attached to a running VM"
    )
    example.skip_commands(40).when_called("VM.hard_shutdown", VM).then_apply()
    example.when_done(41).then_apply()

    assert attached == [True, False]
    assert record(example, "VIF", shown)["currently_attached"] is False
    example.when_called("VIF.destroy", shown).then_apply()


def test_a_vif_moves_to_another_network_also_while_its_guest_has_it() -> None:
    example = given(*a_pool(1), vm_created())
    bridges = (HostNetwork(bridge="br0"), HostNetwork(bridge="br1"))
    example.when_host_reports(inventory(1, networks=bridges)).then_apply()
    first, second = example.pool.networks
    wanted = {"device": "0", "network": first, "VM": VM, "MAC": "02:00:00:00:00:0a"}
    example.when_called("VIF.create", {**wanted, "other_config": {}}).then_apply()
    (vif,) = example.pool.vifs

    example.when_called("VIF.move", vif, second).then_apply()

    assert example.answer("VIF.get_network", vif) == second
    assert example.answer("network.get_VIFs", first) == []
    assert example.answer("network.get_VIFs", second) == [vif]
    gone = "OpaqueRef:none"
    example.when_called("VIF.move", vif, gone).then_refused("HANDLE_INVALID", "network", gone)
    nics = ("02:00:00:00:00:0a",)
    example.and_given(vm_started(nics=nics))
    example = example.when_called("VIF.move", vif, first).then_apply()
    ((_, command),) = plan_all_commands(example.pool)
    assert isinstance(command.action, AttachNic)
    assert (command.action.nic.mac, command.action.nic.bridge) == (*nics, "br0")
    assert example.answer("VIF.get_network", vif) == first
    absent = example.when_called("network.create", {"name_label": "", "bridge": ""}).then_apply()
    there = next(ref for ref in absent.pool.networks if ref not in {first, second})
    absent.when_called("VIF.move", vif, there).then_refused("VM_REQUIRES_NETWORK", VM, there)


def test_a_vif_of_a_suspended_vm_cannot_be_moved() -> None:
    example = given(*a_pool(1), vm_created())
    bridges = (HostNetwork(bridge="br0"), HostNetwork(bridge="br1"))
    example.when_host_reports(inventory(1, networks=bridges)).then_apply()
    first, second = example.pool.networks
    mac = "02:00:00:00:00:0a"
    wanted = {"device": "0", "network": first, "VM": VM, "MAC": mac, "other_config": {}}
    example.when_called("VIF.create", wanted).then_apply()
    (vif,) = example.pool.vifs
    example.and_given(vm_started(nics=(mac,)), ev.VmSuspended(vm=VM, image="image"))

    refusal = example.when_called("VIF.move", vif, second).refusal

    assert isinstance(refusal, VmBadPowerState)


@pytest.mark.parametrize(
    ("version", "mode", "address", "gateway", "refused"),
    [
        (4, "Static", "192.0.2.7/24", "192.0.2.1", ("VM_LACKS_FEATURE", VM)),
        (4, "Static", "192.0.2.7/24", "", ("VM_LACKS_FEATURE", VM)),
        (6, "Static", "2001:db8::7/64", "2001:db8::1", ("VM_LACKS_FEATURE", VM)),
        (4, "Static", "192.0.2.7", "", ("INVALID_CIDR_ADDRESS_SPECIFIED", "ipv4_address")),
        (4, "Static", "2001:db8::7/64", "", ("INVALID_CIDR_ADDRESS_SPECIFIED", "ipv4_address")),
        (6, "Static", "fe80::7/129", "", ("INVALID_CIDR_ADDRESS_SPECIFIED", "ipv6_address")),
        (4, "Static", "192.0.2.7/24", "there", ("INVALID_IP_ADDRESS_SPECIFIED", "ipv4_gateway")),
        (4, "DHCP", "", "", ("INVALID_VALUE", "mode", "DHCP")),
    ],
)
def test_configuring_a_guest_ip_address_is_refused(
    version: int, mode: str, address: str, gateway: str, refused: tuple[str, ...]
) -> None:
    example = a_pool_with_a_network(vm_created(other_config={"mac_seed": "seed"}))
    ref, method = with_vif(example), f"VIF.configure_ipv{version}"
    example.when_called(method, ref, mode, address, gateway).then_refused(*refused)
    example.when_called(method, ref, "None", "", "").then()
