"""Security groups: their limits, the VIFs that get them, and the hosts that may run those (I65)."""

from contextlib import suppress
from typing import Any

import pytest
from msgspec.structs import replace

from pool_master.core.api.guards.authorization import decide_authorized
from pool_master.core.networks import policy
from pool_master.core.reconciler.commands import plan_all_commands
from pool_master.core.rules.networks.security_groups import group_named
from shared.protocol.guest_networks import SECURITY_GROUPS, GuestNic
from shared.protocol.messages import FailCommand
from shared.xenapi.errors import PermissionDenied
from shared.xenapi.refs import NetworkRef
from tests.support.controllers import alerts
from tests.support.facts import (
    HOST,
    HOST_2,
    VM,
    VM_UUID,
    a_pool,
    host_described,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, bind, given
from tests.support.storage import record

MAC = "02:00:00:00:00:0a"
ABLE = ("hvm", SECURITY_GROUPS)


def add_group(example: Example, name: str, *rules: str) -> str:
    fields = {"name_label": name} | ({"rules": list(rules)} if rules else {})
    example.when_called("security_group.create", fields).then_apply()
    group = group_named(example.pool, name)
    assert group is not None
    return group.ref


def add_network(example: Example, name: str, *defaults: str) -> NetworkRef:
    shared = {"assume_network_is_shared": "true"}
    fields = {"name_label": name, "default_security_groups": list(defaults), "other_config": shared}
    example.when_called("network.create", fields).then_apply()
    return NetworkRef(*example.answer("network.get_by_name_label", name))


def add_vif(example: Example, network: str, device: str = "0", **fields: Any) -> str:
    before = {*example.pool.vifs}
    config = {"device": device, "network": network, "VM": VM, **fields}
    example.when_called("VIF.create", config).then_apply()
    return str(*{*example.pool.vifs} - before)


def groups_of(example: Example, vif: str) -> list[str]:
    return list(record(example, "VIF", vif)["security_groups"])


def a_filtered_vm() -> tuple[Example, str, str]:
    """A halted VM with a VIF that has the group "web". Only host 1 can enforce it."""
    example = given(*a_pool(), host_described(1, capabilities=ABLE), vm_created())
    group = add_group(example, "web", "in tcp 80")
    vif = add_vif(example, add_network(example, "lan"), MAC=MAC, security_groups=["web"])
    return example, group, vif


def test_a_new_group_allows_outgoing_traffic_and_stores_each_rule_once() -> None:
    example = given(*a_pool())
    group = add_group(example, "web")
    for rule in ("IN TCP 443, 80", "in tcp 80,443"):
        example.when_called("security_group.add_rules", group, rule).then_apply()
    assert record(example, "security_group", group)["rules"] == ["out any", "in tcp 80,443"]
    example.when_called("security_group.remove_rules", group, "in tcp 80").then_refused_with(
        "INVALID_VALUE"
    )
    example.when_called("security_group.remove_rules", group, "in 6 443,80").then_apply()
    assert record(example, "security_group", group)["rules"] == ["out any"]


@pytest.mark.parametrize(
    "rules",
    [
        ["in tcp 99999"],
        ["in tcp from 10.0.0.0/33"],
        [f"in tcp {port}" for port in range(1, 202)],
        [f"in tcp {port}" for port in range(1, 2_000)],
        [f"in tcp {','.join(map(str, range(1, 100, 2)))} from 10.0.0.{n}" for n in range(41)],
    ],
    ids=["port", "prefix", "201 rules", "many rules", "pairs"],
)
def test_malformed_and_oversized_rules_are_refused(rules: list[str]) -> None:
    example, group, _ = a_filtered_vm()
    example.when_called("security_group.set_rules", group, rules).then_refused_with("INVALID_VALUE")
    created = example.when_called("security_group.create", {"name_label": "x", "rules": rules})
    created.then_refused_with("INVALID_VALUE")


def test_a_vif_takes_up_to_eight_existing_groups_and_no_trunks() -> None:
    example, _, vif = a_filtered_vm()
    names = [f"group {number}" for number in range(9)]
    for name in names:
        add_group(example, name)
    for value in (names, ["unknown"]):
        example.when_called("VIF.set_security_groups", vif, value).then_refused_with(
            "INVALID_VALUE"
        )
    example.when_called("VIF.set_security_groups", vif, names[:8]).then_apply()
    example.when_called("VIF.add_trunks", vif, 5).then_refused_with("OPERATION_NOT_ALLOWED")
    example.when_called("VIF.set_security_groups", vif, []).then_apply()
    example.when_called("VIF.add_trunks", vif, 5).then_apply()
    example.when_called("VIF.set_security_groups", vif, ["web"]).then_refused_with(
        "OPERATION_NOT_ALLOWED"
    )


def test_a_group_in_use_is_not_destroyed() -> None:
    example, group, vif = a_filtered_vm()
    network = add_network(example, "dmz", "web")
    for release in (
        ("VIF.set_security_groups", vif),
        ("network.set_default_security_groups", network),
    ):
        example.when_called("security_group.destroy", group).then_refused_with(
            "OPERATION_NOT_ALLOWED"
        )
        example.when_called(*release, []).then_apply()
    example.when_called("security_group.destroy", group).then_apply()
    assert not example.pool.security_groups


def test_new_and_moved_vifs_get_the_default_groups_and_never_lose_all() -> None:
    example, _, chosen = a_filtered_vm()
    for name in ("a", "b"):
        add_group(example, name)
    first, second, plain = (add_network(example, x, *x.split()[1:]) for x in ("1 a", "2 b", "3"))
    vif = add_vif(example, first, "1")
    assert groups_of(example, vif) == ["a"]
    for network in (second, plain):
        for each in (vif, chosen):
            example.when_called("VIF.move", each, network).then_apply()
        assert (groups_of(example, vif), groups_of(example, chosen)) == (["b"], ["web"])


def test_a_filtered_vm_runs_only_on_a_host_that_enforces_groups() -> None:
    example, _, _ = a_filtered_vm()
    assert example.answer("VM.get_possible_hosts", VM) == [HOST]
    example.when_called("VM.start_on", VM, HOST_2, False, False).then_refused_with(
        "VM_INCOMPATIBLE_WITH_THIS_HOST"
    )
    example.when_called("VM.start", VM, False, False).then_apply()
    ((host, command),) = plan_all_commands(example.pool)
    assert (host, command.needs_policy) == (HOST, True)
    # The host asks before it creates the NIC.
    response = policy.policy_response(example.pool, HOST, ())
    (nic,) = response.policy.nics
    assert (nic.nic, [response.groups[x] for x in nic.groups]) == (
        GuestNic(VM_UUID, MAC),
        [("in tcp 80",)],
    )
    assert policy.policy_response(example.pool, HOST, nic.groups).groups == {}


def test_a_filtered_vm_does_not_migrate_to_a_host_without_the_capability() -> None:
    example, _, _ = a_filtered_vm()
    example.record([vm_started()])
    call: tuple[Any, ...] = ("VM.pool_migrate", VM, HOST_2, {})
    example.when_called(*call).then_refused_with("VM_INCOMPATIBLE_WITH_THIS_HOST")
    example.record([host_described(2, capabilities=ABLE)])
    example.when_called(*call).then_apply()
    assert all(policy.host_policy(example.pool, host)[0].nics for host in (HOST, HOST_2))


def test_a_guest_on_a_host_without_the_capability_gets_no_group() -> None:
    example, _, vif = a_filtered_vm()
    example.when_called("VIF.set_security_groups", vif, []).then_apply()
    example.record([vm_started(host=HOST_2)])
    example.when_called("VIF.set_security_groups", vif, ["web"]).then_refused_with(
        "VM_INCOMPATIBLE_WITH_THIS_HOST"
    )
    # The guest would get an unplugged VIF with its next reboot.
    dmz, second = (
        add_network(example, "dmz", "web"),
        add_vif(example, add_network(example, "x"), "1"),
    )
    for call in (
        ("VIF.create", {"device": "2", "network": dmz, "VM": VM}),
        ("VIF.move", second, dmz),
    ):
        example.when_called(*call).then_refused_with("VM_INCOMPATIBLE_WITH_THIS_HOST")


def test_a_host_that_has_lost_the_capability_gets_no_start_of_a_filtered_vm() -> None:
    example, _, _ = a_filtered_vm()
    example.when_called("VM.start", VM, False, False).then_apply()
    example.record([host_described(1)])
    ((_, command),) = plan_all_commands(example.pool)
    assert isinstance(command.action, FailCommand)
    assert "security groups" in command.action.reason


def test_a_starting_vm_keeps_its_vif() -> None:
    example, _, vif = a_filtered_vm()
    example.when_called("VM.start", VM, False, False).then_apply()
    example.when_called("VIF.destroy", vif).then_refused_with("OTHER_OPERATION_IN_PROGRESS")


@pytest.mark.parametrize("has_run", [False, True])
def test_a_vm_admin_gives_no_further_groups_to_a_vm_that_has_run(*, has_run: bool) -> None:
    example = given(*a_pool(capabilities=ABLE), vm_created())
    for name in ("web", "open"):
        add_group(example, name)
    web, wide = (add_network(example, name, name) for name in ("web", "open"))
    add_vif(example, web)
    example.record([vm_started()] * has_run)
    example.actor = replace(example.actor, role="vm-admin")

    def may_add(network: str) -> bool:
        values = [{"device": "1", "network": network, "VM": VM}]
        method, request = bind("VIF.create", *values)
        context = example.next_context("VIF.create")
        with suppress(PermissionDenied):
            decide_authorized(
                example.pool, context, api_method=method, request=request, values=values
            )
            return True
        return False

    assert (may_add(web), may_add(wide)) == (True, not has_run)


@pytest.mark.parametrize("name", ["", "a\x1b[", "x" * 3_000], ids=["empty", "control", "long"])
def test_a_disconnected_vif_takes_no_impossible_name(name: str) -> None:
    example, _, _ = a_filtered_vm()
    fields = {"device": "1", "network": add_network(example, "x"), "VM": VM, "disconnected": True}
    created = example.when_called("VIF.create", fields | {"security_groups": [name]})
    created.then_refused_with("INVALID_VALUE")


def test_a_changed_rule_changes_only_the_policies_of_the_hosts_that_have_the_group() -> None:
    example, group, _ = a_filtered_vm()
    example.record([vm_started()])
    before = policy.host_policy(example.pool, HOST)[1]
    example.when_called("security_group.add_rules", group, "in icmp").then_apply()
    assert policy.host_policy(example.pool, HOST)[1] not in {before, policy.EMPTY_DIGEST}
    assert policy.host_policy(example.pool, HOST_2)[1] == policy.EMPTY_DIGEST


def test_an_imported_nic_whose_group_is_missing_is_disconnected() -> None:
    example, _, vif = a_filtered_vm()
    vm, nic = record(example, "VM", VM), record(example, "VIF", vif)
    nics = [nic, nic | {"device": "1", "security_groups": ["elsewhere", "web"]}]
    networks = {nic["network"]: {"name_label": "lan"}}
    example.when_called("VM.import_record", vm, [], nics, networks, "other", "import").then_apply()
    copies = {x.config.device: x.config for x in example.pool.vifs.values() if x.ref != vif}
    assert (copies["0"].security_groups, copies["0"].disconnected) == (("web",), False)
    assert (copies["1"].security_groups, copies["1"].disconnected) == (("elsewhere", "web"), True)
    assert "lacks the security group elsewhere" in " ".join(
        x.body for x in example.pool.alerts.values()
    )


def test_a_host_raises_one_alert_per_hour_and_only_about_its_own_guests() -> None:
    example, _, _ = a_filtered_vm()
    example.record([vm_started()])

    def report(host: Any) -> int:
        context, limited = example.next_context("limit"), [GuestNic(VM_UUID, MAC)]
        example.record(
            policy.decide_limit_alerts(example.pool, context, example.host(host), limited)
        )
        return len(alerts(example, "VM_CONNECTION_LIMIT_REACHED"))

    assert [report(HOST_2), report(HOST), report(HOST)] == [0, 1, 1]
    example.after(3_601)
    assert report(HOST) == 2
