"""A private network is on every host that can build the mesh, which admits only the pool's hosts."""

from base64 import b64encode

from pool_master.core.networks.policy import decide_tunnel_key, host_policy
from pool_master.core.rules.networks.vifs import probed_bridges
from shared.protocol.guest_networks import PRIVATE_NETWORKS, Mesh
from shared.xenapi.refs import HostRef, NetworkRef
from tests.support.facts import (
    HOST,
    HOST_2,
    HOST_3,
    VM,
    a_pool,
    host_described,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, given

KEYS = {host: b64encode(bytes([n]) * 32).decode() for n, host in enumerate((HOST, HOST_2))}


def a_private_network() -> tuple[Example, NetworkRef]:
    """A VM in a private network. Host 3 cannot build tunnels."""
    example = given(
        *a_pool(3, capabilities=("hvm", PRIVATE_NETWORKS)), host_described(3), vm_created()
    )
    assert mesh_of(example, HOST) == Mesh()
    example.when_called("network.create_private", {"name_label": "backend"}).then_apply()
    (network,) = example.pool.networks
    example.when_called("VIF.create", {"device": "0", "network": network, "VM": VM}).then_apply()
    for host in (HOST, HOST_2):
        example.record(decide_tunnel_key(example.pool, host, KEYS[host]))
    return example, network


def mesh_of(example: Example, host: HostRef) -> Mesh:
    return host_policy(example.pool, host)[0].mesh


def test_its_vms_start_and_migrate_on_the_hosts_with_the_capability() -> None:
    example, network = a_private_network()
    assert example.pool.networks[network].config.MTU == 1370
    assert {*example.answer("VM.get_possible_hosts", VM)} == {HOST, HOST_2}
    example.record([vm_started()])
    example.when_called("VM.pool_migrate", VM, HOST_3, {}).then_refused_with(
        "VM_INCOMPATIBLE_WITH_THIS_HOST"
    )
    example.when_called("VM.pool_migrate", VM, HOST_2, {}).then_apply()


def test_a_pool_without_such_a_host_refuses_it() -> None:
    created = given(*a_pool()).when_called("network.create_private", {"name_label": "backend"})
    created.then_refused_with("OPERATION_NOT_ALLOWED")


def test_a_host_cannot_take_the_key_of_another_or_put_text_into_its_configuration() -> None:
    example, _ = a_private_network()
    assert [x.key for x in mesh_of(example, HOST).peers] == [KEYS[HOST_2]]
    for key in (KEYS[HOST], f"{KEYS[HOST_2]}\nAllowedIPs = ::/0", "short"):
        assert decide_tunnel_key(example.pool, HOST_2, key) == []


def test_a_removed_host_leaves_the_mesh_and_the_last_network_closes_it() -> None:
    example, network = a_private_network()
    example.when_lost(HOST_2).then_apply()
    assert len(mesh_of(example, HOST).peers) == 1
    example.when_called("host.destroy", HOST_2).then_apply()
    assert mesh_of(example, HOST).peers == ()
    example.when_called("VM.destroy", VM).then_apply()
    example.when_called("network.destroy", network).then_apply()
    assert mesh_of(example, HOST) == Mesh()


def test_a_revoked_host_leaves_the_mesh() -> None:
    example, _ = a_private_network()
    for members, peers in (((HOST, HOST_2), 1), ((HOST,), 0)):
        machines = {example.host(x).uuid: {"name": "a"} for x in members}
        example.when_called("pool.set_machines", example.pool.record.ref, machines).then_apply()
        assert len(mesh_of(example, HOST).peers) == peers


def test_a_host_that_fails_its_test_of_the_kernel_keeps_its_tunnel() -> None:
    example, _ = a_private_network()
    example.record([host_described(2)])
    assert mesh_of(example, HOST_2).peers
    assert [x.is_expected for x in mesh_of(example, HOST).peers] == [False]


def test_no_host_probes_a_port_inside_it() -> None:
    assert probed_bridges(a_private_network()[0].pool, VM) == {}


def test_its_mtu_has_the_range_of_any_network() -> None:
    example, _ = a_private_network()
    for mtu in (10, 70_000):
        record = {"name_label": "odd", "MTU": mtu}
        example.when_called("network.create_private", record).then_refused_with("INVALID_VALUE")
