"""Classes whose objects are derived from the hosts, the software and its API.

Clients list these classes when they log in.
"""

from datetime import UTC, datetime
from typing import Any

import pytest
from msgspec.structs import replace

from pool_master.core.api.classes import method_table, role_permissions
from pool_master.core.api.event_from import changes_since, parse_subscription, valid_ref_counts
from pool_master.core.apply.host import CPUS_MAX
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.access.roles import assert_role, is_allowed
from pool_master.core.state.pool_record import TlsCertificate
from shared.protocol.codec import EPOCH
from shared.protocol.messages import HostNetwork
from shared.storage.sr_types import SR_TYPES
from shared.xenapi.enums import EventOperation, Role
from shared.xenapi.errors import PermissionDenied, UuidInvalid
from tests.support.facts import (
    ALICE,
    HOST,
    HOST_2,
    VM,
    a_pool,
    host_described,
    host_uuid,
    inventory,
    master_elected,
    vm_created,
    vm_started,
)
from tests.support.spec import Example, bind, given

# What another pool's account may is in tests/fuzz/test_stolen_site_account.py.
USERS = tuple(role for role in Role if role is not Role.REPLICATOR)
CERTIFICATE = TlsCertificate(
    not_before=datetime(2026, 1, 1, tzinfo=UTC),
    not_after=datetime(2036, 1, 1, tzinfo=UTC),
    fingerprint_sha256="AA:BB",
    fingerprint_sha1="CC",
)


def shown(term: int, certificate: TlsCertificate | None) -> ev.MasterElected:
    return ev.MasterElected(
        term=term, master="master-1", address="192.0.2.12", certificate=certificate
    )


def changes(example: Example, name: str, since: int) -> list[EventOperation]:
    subscription = parse_subscription([name])
    return [change.operation for change in changes_since(example.pool, subscription, since)]


# --- processors


def test_a_host_has_an_object_for_each_cpu() -> None:
    pool = given(*a_pool(2), host_described(1, cpu_count=3, vendor="AuthenticAMD"))

    cpus = pool.answer("host_cpu.get_all_records")
    own = pool.answer("host.get_host_CPUs", HOST)
    assert [cpus[ref]["number"] for ref in own] == [0, 1, 2]
    assert {(cpus[ref]["host"], cpus[ref]["vendor"]) for ref in own} == {(HOST, "AuthenticAMD")}
    assert len(cpus) == 3 + len(pool.answer("host.get_host_CPUs", HOST_2))


def test_pool_cpu_info_covers_all_hosts_and_changes_cause_events() -> None:
    example = given(*a_pool(2))
    since = example.pool.sequence
    for number in (1, 2):
        described = host_described(number, vendor="AuthenticAMD")
        example.and_given(
            replace(
                described, cpu_info={**described.cpu_info, "cpu_count": "8", "socket_count": "2"}
            )
        )
    (pool,) = example.answer("pool.get_all_records").values()
    assert pool["cpu_info"] == {"cpu_count": "16", "socket_count": "4", "vendor": "AuthenticAMD"}
    assert changes(example, "pool", since) == [EventOperation.MOD]


def test_a_reported_vcpu_count_is_capped() -> None:
    pool = given(*a_pool(1), vm_created(), vm_started(vcpus=CPUS_MAX + 1))
    flags = pool.answer("VM_metrics.get_VCPUs_flags", pool.vm().metrics)
    assert len(flags) == CPUS_MAX


def test_added_changed_and_removed_cpus_cause_events() -> None:
    pool = given(*a_pool(1), host_described(1, cpu_count=2))
    since = pool.pool.sequence
    pool.and_given(host_described(1, cpu_count=1, vendor="other"))
    assert changes(pool, "host_cpu", since) == [EventOperation.MOD, EventOperation.DEL]

    since = pool.pool.sequence
    pool.and_given(ev.HostForgotten(host=HOST))
    assert changes(pool, "host_cpu", since) == [EventOperation.DEL]
    assert pool.answer("host_cpu.get_all") == []


# --- links


def test_the_link_of_a_pif_is_shown_and_its_loss_as_well() -> None:
    up = HostNetwork(bridge="br0", device="eth0", speed_mbps=10_000, is_full_duplex=True)
    pool = given(*a_pool(1)).when_host_reports(inventory(1, networks=(up,))).then_apply()

    def link() -> tuple[bool, int, bool]:
        (pif,) = pool.answer("PIF.get_all")
        record = pool.answer("PIF_metrics.get_record", pool.answer("PIF.get_metrics", pif))
        return record["carrier"], record["speed"], record["duplex"]

    assert link() == (True, 10_000, True)
    pool.when_host_reports(inventory(1, networks=(up,))).then()
    down = HostNetwork(bridge="br0", device="eth0", has_carrier=False)
    pool.when_host_reports(inventory(1, networks=(down,))).then_apply()
    assert link() == (False, 0, False)
    assert len(pool.answer("PIF_metrics.get_all")) == 1


def test_the_interface_with_the_hosts_address_is_for_management() -> None:
    host = given(*a_pool(1)).answer("host.get_address", HOST)
    bridges = (
        HostNetwork(bridge="br0", ip=host, netmask="255.255.255.0"),
        HostNetwork(bridge="br1"),
    )
    pool = given(*a_pool(1)).when_host_reports(inventory(1, networks=bridges)).then_apply()
    pool.when_host_reports(inventory(1, networks=bridges)).then()
    seen = pool.answer("PIF.get_all_records").values()
    assert [(pif["IP"], pif["netmask"], pif["management"]) for pif in seen] == [
        (host, "255.255.255.0", True),
        ("", "", False),
    ]
    pool.when_called("host.set_address", HOST, "192.0.2.99").then_apply()
    assert not any(pif["management"] for pif in pool.answer("PIF.get_all_records").values())


# --- the certificate


def test_the_certificate_is_the_one_that_the_leader_shows() -> None:
    pool = given(*a_pool(2), shown(2, CERTIFICATE))
    (ref,) = pool.answer("Certificate.get_all")
    record = pool.answer("Certificate.get_record", ref)
    assert (record["fingerprint_sha256"], record["host"], record["type"]) == (
        "AA:BB",
        pool.pool.record.master,
        "host",
    )
    assert pool.answer("host.get_certificates", record["host"]) == [ref]

    since = pool.pool.sequence
    pool.and_given(shown(3, CERTIFICATE))
    assert changes(pool, "Certificate", since) == []
    pool.and_given(shown(4, None))
    assert changes(pool, "Certificate", since) == [EventOperation.DEL]
    assert pool.answer("Certificate.get_all") == []


# --- types of SRs


def test_every_type_of_sr_is_listed_with_what_it_needs() -> None:
    pool = given(*a_pool(1), master_elected(2))
    listed = pool.answer("SM.get_all_records").values()
    assert [sm["type"] for sm in listed] == list(SR_TYPES)
    (iso,) = (sm for sm in listed if sm["type"] == "iso")
    assert "VDI_CREATE" in iso["features"]
    assert "VDI_RESIZE" not in iso["features"]
    assert all(sm["configuration"] and sm["name_description"] for sm in listed)


# --- roles


def test_a_role_has_a_permission_for_each_method_that_it_may_call() -> None:
    pool = given(*a_pool(1))
    roles = pool.answer("role.get_all_records")
    named = {record["name_label"]: ref for ref, record in roles.items() if record["subroles"]}
    assert list(named) == [role.value for role in Role]

    for name, (_, message) in method_table().items():
        holders = pool.answer("role.get_by_permission_name_label", name.lower())
        able = [role for role in Role if is_allowed(role, message.role, name)]
        assert holders == [named[role] for role in able]
    names = pool.answer("role.get_permissions_name_label", named[Role.VM_OPERATOR])
    assert tuple(names) == role_permissions(Role.VM_OPERATOR)
    assert "http/connect_console" in names
    assert "vm.destroy" not in names


def test_roles_are_found_and_cause_no_events() -> None:
    pool = given(*a_pool(1))
    (ref,) = pool.answer("role.get_by_name_label", "pool-admin")
    uuid = pool.answer("role.get_uuid", ref)
    assert pool.answer("role.get_by_uuid", uuid) == ref
    assert changes(pool, "role", -1) == []
    assert valid_ref_counts(pool.pool)["role"] == 0
    with pytest.raises(UuidInvalid):
        pool.answer("role.get_by_uuid", "none")


def may(role: Role, method: str, *arguments: Any) -> bool:
    """Whether the API lets a user with this role do that, by the message's least role and by what it decides."""
    message, request = bind(method, *arguments)
    assert message.decide is not None
    actor = replace(ALICE, role=role.value)
    pool = given(*a_pool(1), vm_created(other_config={"folder": "/a", "allowed-hosts": "x"})).pool
    context = Context(command_id="c", now=EPOCH, actor=actor, label=method)
    try:
        assert_role(role, message.least_role, method)
        assert message.decide(pool, request, context)
    except PermissionDenied:
        return False
    return True


@pytest.mark.parametrize(
    ("least", "method", "arguments"),
    [
        (Role.VM_OPERATOR, "VM.add_tags", ["office"]),
        (Role.VM_OPERATOR, "VM.set_tags", [["office"]]),
        (Role.VM_OPERATOR, "host.add_tags", ["office"]),
        (Role.VM_OPERATOR, "VM.add_to_other_config", ["XenCenter.CustomFields.owner", "anna"]),
        (Role.VM_OPERATOR, "VM.remove_from_other_config", ["folder"]),
        (Role.VM_OPERATOR, "VM.set_other_config", [{"folder": "/b", "allowed-hosts": "x"}]),
        (Role.VM_ADMIN, "VM.add_to_other_config", ["auto_poweron", "true"]),
        (Role.VM_ADMIN, "VM.set_other_config", [{"folder": "/b", "allowed-hosts": "x", "y": "z"}]),
        (Role.VM_POWER_ADMIN, "VM.set_other_config", [{"folder": "/b"}]),
        (Role.VM_POWER_ADMIN, "VM.add_to_other_config", ["preferred-hosts", host_uuid(1)]),
        (Role.VM_POWER_ADMIN, "VM.remove_from_other_config", ["allowed-hosts"]),
        (Role.VM_POWER_ADMIN, "VM.set_affinity", [HOST]),
        (Role.POOL_OPERATOR, "host.add_to_other_config", ["allowed-hosts", "x"]),
    ],
)
def test_single_fields_and_keys_need_roles_of_their_own(
    least: Role, method: str, arguments: list[Any]
) -> None:
    ref = HOST if method.startswith("host.") else VM
    able = [role for role in USERS if may(role, method, ref, *arguments)]
    assert able == [role for role in USERS if role.includes(least)]


def test_clients_can_see_that_a_role_may_set_single_keys() -> None:
    assert "vm.add_to_other_config/key:folder" in role_permissions(Role.VM_OPERATOR)
    assert "vm.add_to_other_config" not in role_permissions(Role.VM_OPERATOR)
