"""No request gives a guest the MAC address or the static address of another one in its network."""

import json
from base64 import b64encode
from collections.abc import Iterator
from datetime import timedelta
from typing import Any, Final

import pytest

from pool_master.core.rules.alerts import active_alerts
from pool_master.shell.transfers import cloud_init as seeds
from pool_master.shell.transfers.new_disk import read_head
from shared.alerts import catalog
from shared.xenapi.enums import Role
from shared.xenapi.refs import NULL
from tests.support.scopes import SECRET, WEB, Teams, two_teams
from tests.support.ssh_keys import SSH_KEY
from vmpool.client.addresses import known_addresses
from vmpool.simulator.clients.client import Refused

MAC: Final = "02:00:00:00:00:01"
ADDRESS: Final = {"address": "192.0.2.10/24"}
UNBOUND: Final = b"version: 2\nethernets:\n  eth0:\n    addresses: [192.0.2.10/24]\n"


@pytest.fixture
def teams() -> Iterator[Teams]:
    with two_teams() as made:
        yield made
        made.assert_well("at the end")


def nic(teams: Teams, vm: str) -> str:
    return str(teams.pool.call("VM.get_VIFs", vm)[0])


def start(teams: Teams, vm: str) -> None:
    teams.pool.call("VM.start", vm, False, False)


def refusal(teams: Teams, method: str, *values: Any) -> str:
    with pytest.raises(Refused) as refused:
        teams.pool.call(method, *values)
    return str(refused.value)


def duplicated(teams: Teams) -> int:
    teams.pool.wait(70.0)
    assert teams.api.leader.services is not None
    return len(active_alerts(teams.api.leader.services.writer.pool, catalog.VM_MAC_DUPLICATED))


def parameters(teams: Teams, template: str = NULL, network: str = "", **cloud_init: str) -> Any:
    record = {"name_label": "new", "memory_static_max": str(256 << 20)}
    disks = [{"virtual_size": str(8 << 20)}] if template == NULL else []
    nics = [{"network": network or teams.network}] if template == NULL else []
    return [template, record, disks, [], nics, {}, cloud_init]


def install(teams: Teams, template: str = NULL, network: str = "", **cloud_init: str) -> str:
    return str(teams.pool.call("VM.install", *parameters(teams, template, network, **cloud_init)))


@pytest.fixture
def twins(teams: Teams) -> Teams:
    """Return a pool in which `db` runs with the MAC address that the halted `web` has too."""
    for vm in (teams.web, teams.db):
        teams.pool.call("VIF.set_MAC", nic(teams, vm), MAC)
    start(teams, teams.db)
    return teams


def test_a_start_is_refused_until_the_other_guest_has_stopped(twins: Teams) -> None:
    anna = twins.user("anna", Role.VM_ADMIN, WEB)
    text = " ".join(anna.refusal("VM.start", twins.web, False, False))
    assert MAC in text
    assert SECRET not in text
    host = twins.pool.call("VM.get_resident_on", twins.db)
    assert MAC in refusal(twins, "VM.start_on", twins.web, host, False, False)
    twins.pool.call("VM.suspend", twins.db)
    start(twins, twins.web)
    assert MAC in refusal(twins, "VM.resume", twins.db, False, False)
    assert MAC in refusal(twins, "VM.resume_on", twins.db, host, False, False)


def test_of_two_concurrent_starts_only_one_is_accepted(twins: Teams) -> None:
    twins.pool.call("VM.hard_shutdown", twins.db)
    twins.pool.call("Async.VM.start", twins.db, False, False)
    assert MAC in refusal(twins, "VM.start", twins.web, False, False)


def test_no_change_of_a_running_guest_creates_a_duplicate(twins: Teams) -> None:
    call, vif = twins.pool.call, nic(twins, twins.web)
    call("VIF.set_disconnected", vif, True)
    start(twins, twins.web)
    assert MAC in refusal(twins, "VIF.set_disconnected", vif, False)
    call("VIF.move", vif, call("network.create", {"other_config": {}}))
    call("VIF.set_disconnected", vif, False)
    assert MAC in refusal(twins, "VIF.move", vif, twins.network)
    call("VIF.reconfigure", vif, twins.network, "")
    assert MAC in refusal(twins, "VIF.reconfigure", vif, twins.network, MAC)
    call("VIF.unplug", vif)
    # A restart after a crash would attach an unplugged VIF.
    assert MAC in refusal(twins, "VIF.set_MAC", vif, MAC)
    record = call("VIF.get_record", vif) | {"device": "5", "MAC": MAC}
    assert MAC in refusal(twins, "VIF.create", record)
    call("VIF.unplug", nic(twins, twins.db))
    assert MAC in refusal(twins, "VIF.set_MAC", vif, MAC)


def test_a_halted_duplicate_is_not_handed_to_high_availability(twins: Teams) -> None:
    assert MAC in refusal(twins, "VM.set_ha_always_run", twins.web, True)


def test_a_vm_that_awaits_a_start_is_not_reverted_to_the_address_of_a_running_one(
    twins: Teams, monkeypatch: pytest.MonkeyPatch
) -> None:
    snapshot = twins.pool.call("VM.snapshot", twins.web, "before")
    twins.pool.call("VIF.set_MAC", nic(twins, twins.web), "")
    with monkeypatch.context() as patch:
        for module in ("vm.reverting", "rules.networks.address_conflicts"):
            patch.setattr(f"pool_master.core.{module}.awaits_start", lambda *_: True)
        assert MAC in refusal(twins, "VM.revert", snapshot)
    twins.pool.call("VM.revert", snapshot)


def test_existing_duplicates_keep_working_with_an_alert(
    twins: Teams, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("pool_master.core.vm.boot.conflict_error", lambda *_: None)
        start(twins, twins.web)
    assert duplicated(twins) == 2
    call = twins.pool.call
    call("VM.hard_reboot", twins.web)
    (other, *_) = twins.pool.records("host").keys() - {call("VM.get_resident_on", twins.web)}
    call("VM.pool_migrate", twins.web, other, {})
    call("VIF.reconfigure", nic(twins, twins.web), twins.network, "")
    assert duplicated(twins) == 0


@pytest.mark.parametrize("given", [ADDRESS, {"network_config": b64encode(UNBOUND).decode()}])
def test_an_assigned_address_is_refused_in_its_network(teams: Teams, given: dict[str, str]) -> None:
    first = install(teams, address="2001:db8::10/64, 192.0.2.10/24")
    teams.pool.call("VM.snapshot", first, "before")
    assert "192.0.2.10" in refusal(teams, "VM.install", *parameters(teams, **given))
    other = install(teams, NULL, teams.pool.call("network.create", {"other_config": {}}), **given)
    assert teams.pool.call("VM.get_other_config", other)["static-address"] == "192.0.2.10"
    teams.pool.call("VM.destroy", first)
    install(teams, **given)


def test_a_copy_does_not_start_with_the_address_of_its_original(teams: Teams) -> None:
    original = install(teams, network_config=b64encode(UNBOUND).decode())
    copy = teams.pool.call("VM.clone", original, "copy")
    assert "192.0.2.10" in refusal(teams, "VM.start", copy, False, False)
    start(teams, original)
    teams.pool.call("VIF.set_disconnected", nic(teams, copy), True)
    start(teams, copy)


@pytest.mark.parametrize(
    "interfaces",
    [
        "ethernets: {eth0: {dhcp4: true}, eth1: {addresses: [192.0.2.10/24]}}",
        "bonds: {b: {interfaces: [eth1]}}\nvlans: {v: {id: 5, link: b, addresses: [192.0.2.10/24]}}",
    ],
)
def test_a_copy_does_not_take_the_address_of_a_later_nic(teams: Teams, interfaces: str) -> None:
    call, data = teams.pool.call, b64encode(f"version: 2\n{interfaces}\n".encode()).decode()
    values = parameters(teams, network_config=data)
    values[4].append({"network": call("network.create", {"other_config": {}})})
    original = call("VM.install", *values)
    assert call("VM.get_other_config", original)["static-address"] == "192.0.2.10@1"
    assert known_addresses(call("VM.get_record", original), {}) == ()
    assert "192.0.2.10" in refusal(teams, "VM.install", *values)
    install(teams, **ADDRESS)  # The network of the first NIC does not have the address.
    copy = call("VM.clone", original, "copy")
    assert "NIC 1" in refusal(teams, "VM.start", copy, False, False)
    start(teams, original)
    (second,) = (x for x in call("VM.get_VIFs", copy) if call("VIF.get_device", x) == "1")
    call("VIF.set_disconnected", second, True)
    start(teams, copy)
    assert "192.0.2.10" in refusal(teams, "VIF.set_disconnected", second, False)


def test_a_template_with_a_static_address_gives_only_one_vm(teams: Teams) -> None:
    template = install(teams, network_config=b64encode(UNBOUND).decode())
    teams.pool.call("VM.set_is_a_template", template, True)
    install(teams, template)
    assert "192.0.2.10" in refusal(teams, "VM.install", *parameters(teams, template))


def test_a_new_mac_address_does_not_silently_cost_the_static_address(teams: Teams) -> None:
    vif = nic(teams, vm := install(teams, **ADDRESS))
    assert "192.0.2.10" in refusal(teams, "VIF.set_MAC", vif, MAC)
    assert "static-address=" in refusal(teams, "VIF.reconfigure", vif, teams.network, MAC)
    teams.pool.call("VM.remove_from_other_config", vm, "static-address")
    teams.pool.call("VIF.set_MAC", vif, MAC)


def test_an_address_alone_keeps_the_login_of_the_template(
    teams: Teams, monkeypatch: pytest.MonkeyPatch
) -> None:
    built, build = list[dict[str, bytes]](), seeds.build_seed_image

    def record(files: dict[str, bytes]) -> bytes:
        built.append(files)
        return build(files)

    async def read_seed(*values: Any) -> bytes:
        await read_head(*values)  # A simulated disk reads as zeros.
        return build(built[0])

    monkeypatch.setattr(seeds, "build_seed_image", record)
    monkeypatch.setattr("pool_master.shell.transfers.installation.read_head", read_seed)
    script = b64encode(b"#!/bin/sh\n").decode()
    login = {"user": "anna", "ssh_keys": SSH_KEY, "password": "secret", "user_data": script}
    template = install(teams, NULL, "", **login, address="192.0.2.9/24")
    teams.pool.call("VM.set_is_a_template", template, True)
    install(teams, template, **ADDRESS)
    install(teams, template, password="other")
    old, addressed, relogged = built
    assert json.loads(addressed["meta-data"])["public-keys"] == [SSH_KEY]
    assert [addressed[x] for x in ("vendor-data", "user-data")] == [
        old[x] for x in ("vendor-data", "user-data")
    ]
    assert b"192.0.2.10" in addressed["network-config"]
    assert b'"anna"' in relogged["vendor-data"]
    assert b"ssh-ed25519" not in relogged["meta-data"]
    assert "network-config" not in relogged


def test_a_windows_guest_is_not_promised_a_user(teams: Teams) -> None:
    values = parameters(teams, user="anna")
    values[1]["platform"] = {"viridian": "true"}
    assert "Windows" in refusal(teams, "VM.install", *values)


def test_a_nic_does_not_move_to_a_network_in_which_its_address_is_assigned(teams: Teams) -> None:
    first = install(teams, **ADDRESS)
    vif = nic(
        teams,
        install(teams, NULL, teams.pool.call("network.create", {"other_config": {}}), **ADDRESS),
    )
    assert "192.0.2.10" in refusal(teams, "VIF.move", vif, teams.network)
    teams.pool.call("VM.remove_from_other_config", first, "static-address")
    teams.pool.call("VIF.move", vif, teams.network)


def test_a_restored_vm_does_not_start_while_its_successor_runs_with_its_address(
    teams: Teams,
) -> None:
    call, old = teams.pool.call, install(teams, **ADDRESS)
    records: Any = call("VM.get_record", old), [], [call("VIF.get_record", nic(teams, old))]
    call("VM.destroy", old)
    start(teams, successor := install(teams, **ADDRESS))
    pool = call("pool.get_uuid", *call("pool.get_all"))
    restored = call("VM.import_record", *records, {}, pool, "restore", "")
    assert "192.0.2.10" in refusal(teams, "VM.start", restored, False, False)
    call("VM.hard_shutdown", successor)
    start(teams, restored)


def test_a_scheduled_start_does_not_create_a_duplicate(twins: Teams) -> None:
    call = twins.pool.call
    now = call("host.get_servertime", call("VM.get_resident_on", twins.db))
    due = now + timedelta(minutes=2)
    call("VM.add_to_other_config", twins.web, "start-at", f"{due:%H:%M}")
    twins.pool.wait(150.0)
    assert call("VM.get_power_state", twins.web) == "Halted"
    assert any(MAC in x["body"] for x in call("message.get_all_records").values())
