"""cloud-init data that a guest could not use is refused, and other data passes."""

import gzip
import json
from typing import Any

import pytest

from pool_master.core.rules.hardware.cloud_init import CloudInit, seed_files, validate_cloud_init
from pool_master.core.rules.hardware.guest_yaml import nic_addresses
from pool_master.core.rules.hardware.inherited_seeds import inherit_seed
from shared.xenapi.errors import InvalidValue

MAC = "02:00:00:00:00:01"
BAD = b"password: hunter2\npackages: [git\nusers:\n\t- name: anna\n"


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"user_data": b"#cloud-config\n" + BAD}, "invalid YAML in line 4"),
        ({"user_data": b"#cloud-config\n- hunter2\n"}, "no mapping"),
        ({"user_data": b"#cloud-config\npassword: !hunter2\n"}, "a tag in line 2"),
        ({"user_data": b"#cloud-config\npassword: *hunter2\n"}, "invalid YAML in line 2"),
        ({"user_data": b"#cloud-config\npassword: hunter2\xff\n"}, "not UTF-8"),
        ({"user_data": b"#cloud-config\na: " + b"[" * 500_000}, ""),
        ({"user_data": b"#cloud-config\na: " + b"[" * 99 + b"]" * 99}, "levels deep"),
        ({"network_config": BAD}, "invalid YAML in line 3"),
        ({"network_config": b"ethernets: {}"}, "version: 2"),
        ({"user": "www-data"}, "system account"),
        ({"address": "192.0.2.9/24", "gateway": "2001:db8::1"}, "another address"),
        ({"address": "192.0.2.9/24", "gateway": "192.0.2.1 192.0.2.2"}, "several gateways"),
    ],
)
def test_the_refusal_names_the_cause_and_no_secret(settings: dict[str, Any], cause: str) -> None:
    with pytest.raises(InvalidValue) as refused:
        validate_cloud_init(CloudInit(**settings))
    assert cause in refused.value.parameters[1]
    assert "hunter2" not in repr(refused.value.description)


@pytest.mark.parametrize(
    "data",
    [
        b"#cloud-config\n",
        b"#cloud-config\r\nwrite_files:\r\n- content: !!binary aGk=\r\n",
        b"#cloud-config-archive\n- type: text/x-shellscript\n",
        b"#!/bin/sh\n" + BAD,
        b"## template: jinja\n#cloud-config\n{% if x %}\n" + BAD,
        gzip.compress(b"#cloud-config\n" + BAD, mtime=0),
    ],
)
def test_other_user_data_passes_unchanged(data: bytes) -> None:
    validate_cloud_init(settings := CloudInit(user_data=data))
    assert seed_files(settings, "i", "h")["user-data"] == data


def first_nic_addresses(data: bytes, mac: str) -> tuple[str, ...]:
    return tuple(x.address for x in nic_addresses(data, [mac]) if x.position == 0)


@pytest.mark.parametrize(
    ("text", "positions"),
    [
        ("ethernets: {eth1: {A}}", [1]),
        ("ethernets: {ens10: {A}, ens9: {}, ens8: {}}", [2]),
        ("ethernets: {ens4: {A}, ens3: {}}", [1, 2]),
        ("ethernets: {a: {match: {name: eth2}, A}}", [2]),
        ("ethernets: {a: {match: {name: 'en*'}, A}}", [0, 1, 2]),
        ("ethernets: {lo: {A}}", []),
        ("bonds: {b: {interfaces: [eth1, eth2]}}, vlans: {v: {link: b, A}}", [1, 2]),
        ("bridges: {a: {interfaces: [b, eth1], A}, b: {interfaces: [a]}}", [1]),
        ("ethernets: {a: {match: {macaddress: m1}}}, vlans: {v: {link: a, A}}", [-1]),
        ("config: [{type: vlan, name: v, vlan_link: eth1, S}]", [1]),
        ("config: [{type: bond, name: b, bond_interfaces: [eth0, eth2], S}]", [0, 2]),
    ],
)
def test_an_address_belongs_to_each_nic_that_may_carry_it(text: str, positions: list[int]) -> None:
    """A negative position stands for a NIC that the guest finds by its MAC address."""
    text = text.replace("A", "addresses: [192.0.2.7/24]")
    text = text.replace("S", "subnets: [{address: 192.0.2.7/24}]")
    data = f"{{version: {1 if 'config' in text else 2}, {text}}}".encode()
    assert nic_addresses(data, ["m0", "m1", "m2"]) == [
        ("192.0.2.7", abs(n), n < 0) for n in positions
    ]
    assert (
        not inherit_seed(CloudInit(), {"network-config": data})[0].network_config or not positions
    )


def test_each_address_and_gateway_reaches_the_guest() -> None:
    settings = CloudInit(address="192.0.2.10/32 2001:db8::10/64", gateway="198.51.100.1 fe80::1")
    validate_cloud_init(settings)
    data = seed_files(settings, "i", "h", mac=MAC)["network-config"]
    assert json.loads(data)["ethernets"]["eth0"]["routes"] == [
        {"to": "0.0.0.0/0", "via": "198.51.100.1", "on-link": True},
        {"to": "::/0", "via": "fe80::1"},
    ]
    assert first_nic_addresses(data, MAC) == ("192.0.2.10", "2001:db8::10")
    assert first_nic_addresses(data, "02:00:00:00:00:02") == ()


def test_the_addresses_of_version_1_are_found() -> None:
    nic = {"type": "physical", "subnets": [{"type": "static", "address": "192.0.2.7/24"}]}
    data = json.dumps({"network": {"version": 1, "config": [nic]}}).encode()
    assert first_nic_addresses(data, MAC) == ("192.0.2.7",)


def test_a_user_may_have_the_name_of_a_group() -> None:
    vendor = seed_files(CloudInit(user="admin"), "i", "h", identifies_by_mac=False)["vendor-data"]
    assert json.loads(vendor.partition(b"\n")[2])["user"]["primary_group"] == "admin"


@pytest.mark.parametrize("first", ["{addresses: [192.0.2.7/24]}", "{dhcp4: true}"])
def test_the_addresses_of_several_nics_are_not_inherited(first: str) -> None:
    text = f"version: 2\nethernets:\n  eth1: {{addresses: [198.51.100.7/24]}}\n  eth0: {first}\n"
    assert not inherit_seed(CloudInit(), {"network-config": text.encode()})[0].network_config
    assert first_nic_addresses(text.encode(), MAC) == (("192.0.2.7",) if "/" in first else ())


@pytest.mark.parametrize(
    ("start", "encoding"), [("", "utf-8-sig"), ("", "utf-16"), ("---\n", "ascii")]
)
def test_a_cloud_config_that_the_guest_would_not_recognize_is_refused(
    start: str, encoding: str
) -> None:
    with pytest.raises(InvalidValue) as refused:
        validate_cloud_init(CloudInit(user_data=f"{start}#cloud-config\n".encode(encoding)))
    assert "byte order mark" in refused.value.description[-1]
