"""The differences between two sets of addresses and routes that count as a loss."""

from typing import Any

import pytest

from host_agent.core.networks.ip_state import IPV6, Entry, lost_entries, parse_state

DEFAULT = "default via fe80::1 dev eth0"


def routes(*lines: str) -> list[Entry]:
    return parse_state(IPV6, [], routes="\n".join(lines), rules="")


def test_a_route_that_is_learned_again_is_not_lost() -> None:
    before = routes("default nhid 7 via fe80::1 dev eth0 proto ra metric 1002 expires 9sec")
    assert lost_entries(before, routes(f"{DEFAULT} proto ra metric 1004 expires 1800sec")) == []


@pytest.mark.parametrize("difference", ["table 7", "src 2001:db8::7"])
def test_a_route_with_another_effect_is_no_replacement(difference: str) -> None:
    before = routes(f"{DEFAULT} {difference}")
    assert lost_entries(before, routes(DEFAULT)) == before


def test_a_default_route_is_lost_if_another_uplink_becomes_preferred() -> None:
    other = "default via fe80::2 dev eth1 metric 101"
    before = routes(f"{DEFAULT} metric 100", other)
    assert lost_entries(before, routes(f"{DEFAULT} metric 425", other)) == before[:1]


def test_addresses_that_the_machine_replaces_anyway_are_not_required() -> None:
    addresses: list[dict[str, Any]] = [
        {"local": "2001:db8::7", "temporary": True},
        {"local": "2001:db8:1::7", "deprecated": True, "dynamic": True},
        {"local": "fe80::1:2:3:4"},
        {"local": "fe80::2"},
    ]
    link = {"ifname": "eth0", "addr_info": [{"prefixlen": 64, **each} for each in addresses]}
    state = parse_state(IPV6, [link], routes="2001:db8:1::/64 dev eth0 proto ra", rules="")
    assert [entry.identity for entry in state] == ["IPv6 address fe80::2/64 dev eth0"]
