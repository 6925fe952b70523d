"""Migrations and replication use the chosen network, or fail with the name of the host."""

import pytest

from pool_master.core.log import events as ev
from pool_master.core.migration.hand_over import incoming_permits
from pool_master.core.networks.networks import decide_bridges
from pool_master.core.reconciler.commands import plan_commands
from pool_master.core.state.network import Network
from pool_master.core.state.task import Operation
from shared.protocol.messages import HostNetwork, MigrateDomain
from shared.protocol.storage import ExportDisk
from shared.settings.definitions import MIGRATION_NETWORK, MIGRATION_RATE
from tests.support.facts import HOST, HOST_2, POOL, VM, VM_UUID, a_pool, host_ref, running
from tests.support.spec import Example, given
from tests.unit.pool_master.core.protection.host_replication.steps import go_on, ordered


def report(example: Example, number: int, **addresses: str) -> None:
    """Record that a host has exactly these bridges, with these addresses."""
    bridges = tuple(HostNetwork(bridge=name, ip=ip) for name, ip in addresses.items())
    context = example.next_context("inventory")
    example.record(decide_bridges(example.pool, host_ref(number), bridges, context))


def network(example: Example, bridge: str) -> Network:
    return next(x for x in example.pool.networks.values() if x.config.bridge == bridge)


def connected(example: Example | None = None) -> Example:
    """Two hosts with the migration network br1, and a second network br2."""
    example = example or given(*a_pool(), *running())
    for number in (1, 2):
        report(example, number, br1=f"10.1.0.{number}", br2=f"10.2.0.{number}")
    settings = {MIGRATION_NETWORK.key: network(example, "br1").uuid, MIGRATION_RATE.key: "50"}
    return example.when_called("pool.set_other_config", POOL, settings).then_apply()


def assert_takes(example: Example, subnet: str) -> None:
    ((_, command),) = plan_commands(example.pool, list(example.pool.in_flight(Operation)))
    action, destination = command.action, example.host(HOST_2)
    assert isinstance(action, MigrateDomain)
    assert (action.migrate_uri, action.rate_mib) == (f"{subnet}.2", 50)
    assert action.destination_uri == destination.migrate_uri
    assert action.tls_hostname == destination.address
    (permit,) = incoming_permits(example.pool, HOST_2, VM_UUID)
    assert (permit.source, permit.data_source) == (example.host().address, f"{subnet}.1")


@pytest.mark.parametrize(
    "call",
    [
        ("VM.pool_migrate", VM, HOST_2, {}),
        ("VM.migrate_send", VM, {"host": HOST_2}, True, {}, {}, {}),
        ("host.evacuate", HOST),
        ("host.reboot", HOST, "migrate"),
    ],
    ids=lambda call: call[0],
)
def test_a_migration_takes_the_pools_network_or_is_refused(call: tuple[str, ...]) -> None:
    assert_takes(connected().when_called(*call).then_apply(), "10.1.0")
    for number in (1, 2):
        example = connected()
        report(example, number, br1="")
        refusal = example.when_called(*call).refusal
        assert refusal is not None
        assert refusal.description[:2] == ["HOST_CANNOT_ATTACH_NETWORK", host_ref(number)]
        assert refusal.description[3].startswith(f"host-{number} has no IPv4 address")


def test_the_network_of_a_call_takes_precedence() -> None:
    other = network(connected(), "br2")
    for method, *arguments in (
        ("VM.pool_migrate", VM, HOST_2, {"network": other.ref}),
        ("VM.pool_migrate", VM, HOST_2, {"network": other.uuid}),
        ("VM.migrate_send", VM, {"host": HOST_2, "network": other.ref}, True, {}, {}, {}),
        ("host.evacuate", HOST, other.ref),
    ):
        example = connected()
        report(example, 2, br2="10.2.0.2")
        assert_takes(example.when_called(method, *arguments).then_apply(), "10.2.0")
    unknown = connected().when_called("VM.pool_migrate", VM, HOST_2, {"network": "br9"})
    unknown.then_refused("HANDLE_INVALID", "network", "br9")


def test_a_migration_keeps_its_network_when_the_setting_changes() -> None:
    example = connected().when_called("VM.pool_migrate", VM, HOST_2, {}).then_apply()
    example.when_called("pool.remove_from_other_config", POOL, MIGRATION_NETWORK.key).then_apply()
    assert_takes(example, "10.1.0")


@pytest.mark.parametrize(
    ("reports", "problem"),
    [
        ([], "has no interface on"),
        ([{"br1": "10.1.0.2"}, {}], "is not attached to"),
        ([{"br1": ""}], "has no IPv4 address on"),
        ([{"br1": "1 } flush ruleset"}], "has no IPv4 address on"),
        ([{"br1": "10.1.0.1"}], "has the same address as host-1 on"),
    ],
)
def test_a_network_that_a_host_lacks_cannot_be_set(
    reports: list[dict[str, str]], problem: str
) -> None:
    example = given(*a_pool())
    report(example, 1, br1="10.1.0.1")
    for addresses in reports:
        report(example, 2, **addresses)
    chosen = network(example, "br1")
    text = f"host-2 {problem} the migration network {chosen.config.name_label}"
    outcome = example.when_called(
        "pool.add_to_other_config", POOL, MIGRATION_NETWORK.key, chosen.uuid
    )
    outcome.then_refused("HOST_CANNOT_ATTACH_NETWORK", HOST_2, chosen.ref, text)


def test_a_network_that_does_not_exist_is_neither_set_nor_ignored() -> None:
    example, settings = given(*a_pool(), *running()), {MIGRATION_NETWORK.key: "gone"}
    error = ("INVALID_VALUE", "other_config:xo:migrationNetwork", "gone (no network has this UUID)")
    example.when_called("pool.set_other_config", POOL, settings).then_refused(*error)
    example.and_given(
        ev.FieldSet(object_class="pool", ref=POOL, field="other_config", value=settings)
    )
    example.when_called("VM.pool_migrate", VM, HOST_2, {}).then_refused(*error)


def test_replication_waits_for_a_host_that_lacks_the_network_and_names_it() -> None:
    example = connected(ordered())
    report(example, 2, br1="")
    assert not any(isinstance(action, ExportDisk) for action in go_on(example))
    replication = example.vm().replication
    assert replication is not None
    assert "host-2 has no IPv4 address" in replication.error
    report(example, 2, br1="10.1.0.2")
    assert any(isinstance(action, ExportDisk) for action in go_on(example.after(3_600)))
