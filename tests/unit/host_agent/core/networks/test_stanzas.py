"""The conversion of ifupdown's stanzas for a bridge, and the lines that are refused."""

from pathlib import Path

import pytest

from host_agent.core.networks import ifupdown
from host_agent.core.networks.change import NetworkChangeError
from host_agent.core.networks.references import check_files, check_firewall
from tests.unit.host_agent.core.networks.bridge_plans import ETH0, plan

DHCP = "auto eth0\niface eth0 inet dhcp\n"


def converted(text: str) -> list[str]:
    return plan(text).kept[ifupdown.MAIN_FILE].splitlines()


def test_addresses_move_to_the_bridge_and_link_options_stay() -> None:
    text = """\
# eth0 is the uplink
auto lo eth0 eth0:1 vlan5
iface eth0 inet static
    address 192.0.2.10/24
    offload-tso off
iface eth0:1 inet dhcp
iface vlan5 inet dhcp
    vlan-raw-device eth0
"""
    assert [line for line in converted(text) if line and "pre-up" not in line] == [
        "# eth0 is the uplink",
        "auto lo eth0 br0 br0:1 vlan5",
        "iface eth0 inet manual",
        "    offload-tso off",
        "iface br0 inet static",
        "    address 192.0.2.10/24",
        "iface br0:1 inet dhcp",
        "iface vlan5 inet dhcp",
        "    vlan-raw-device eth0",
    ]
    assert "    pre-up ip link set dev eth0 mtu 9000 master br0 up" in converted(text)


def test_the_port_keeps_its_mtu_and_mac_address_for_a_vlan_that_starts_first() -> None:
    ipv4 = f"{DHCP} mtu 9000\n hwaddress ether {ETH0.mac}\n"
    lines = converted(f"{ipv4}iface eth0 inet6 static\n\tmtu 9000\n\thwaddress {ETH0.mac}\n")
    assert lines[1:5] == ["iface eth0 inet manual", "    mtu 9000", f"    hwaddress {ETH0.mac}", ""]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("ip r add default dev eth0 table eth0", "ip r add default dev br0 table eth0"),
        ("ip r add default dev eth0.5", "ip r add default dev eth0.5"),
        ("ip r add default dev veth0", "ip r add default dev veth0"),
        ("ethtool -K $IFACE tso off; arp -i eth0", "ethtool -K eth0 tso off; arp -i br0"),
        ("ifconfig eth0 txqueuelen 9", "ifconfig eth0 txqueuelen 9"),
        ("sysctl net.ipv6.conf.eth0.autoconf=0", "sysctl net.ipv6.conf.br0.autoconf=0"),
        ("echo 1 >/proc/sys/net/ipv4/conf/eth0/tag", "echo 1 >/proc/sys/net/ipv4/conf/br0/tag"),
        ("iptables -A INPUT -i eth0", "iptables -A INPUT -i br0"),
        ("/etc/eth0.sh $IFACE", "/etc/eth0.sh $IFACE"),
    ],
)
def test_a_hook_applies_ip_settings_to_the_bridge_and_link_settings_to_the_port(
    before: str, after: str
) -> None:
    assert converted(f"{DHCP} up {before}\n")[-1] == f" up {after}"


@pytest.mark.parametrize(
    "lines",
    [
        "pre-up dhclient -6 -P eth0",
        "up true \\\n true\nup ip route show dev eth0 && /etc/routes eth0",
        "up DEV=eth0; ip route add default dev $DEV",
        "up ip link add vx0 type vxlan id 4 dev eth0 || true",
        "iface gre1 inet manual\npre-up ip link add gre1 type gretap remote 192.0.2.7 dev eth0",
        "wpa-driver wired",
        "iface eth0 inet6 static inherits lan",
        "iface eth1 inet dhcp\nup ip route add default dev eth0",
        "iface br0 inet manual",
        "mapping eth*",
        "auto eth0=home",
    ],
)
def test_a_line_that_is_not_understood_is_refused_by_its_number(lines: str) -> None:
    with pytest.raises(NetworkChangeError) as refusal:
        plan(DHCP + lines)
    all_lines = (DHCP + lines).splitlines()
    assert f"/etc/network/interfaces:{len(all_lines)}: `{all_lines[-1]}`" in str(refusal.value)


def test_generated_files_cannot_remove_the_bridge_at_the_next_boot() -> None:
    assert ifupdown.CLOUD_INIT_FILE in plan(DHCP, ifupdown.INCLUDE_DIRECTORY / "50-cloud-init").kept
    assert ifupdown.CLOUD_INIT_FILE not in plan(DHCP).kept
    with pytest.raises(NetworkChangeError, match="generated at each boot"):
        plan(DHCP, Path("/run/network/interfaces.d/eth0"))


def test_a_vlan_includes_its_own_file_and_no_dormant_file() -> None:
    for text in ("source /etc/network/interfaces.d/*\n", "source-directory interfaces.d\n"):
        assert ifupdown.with_source_line(text) == text
    for text in ("", "source /etc/network/interfaces.d/*.cfg\n"):
        edited = ifupdown.with_source_line(text)
        assert edited == f"{text}\nsource /etc/network/interfaces.d/vmpool-*\n"
        assert ifupdown.with_source_line(edited) == edited


def test_a_file_with_ip_settings_for_the_interface_must_name_the_bridge_too() -> None:
    file, setting = Path("/etc/sysctl.conf"), "net.ipv6.conf.eth0.accept_ra=2\n"
    with pytest.raises(NetworkChangeError, match=r"sysctl\.conf:2"):
        check_files({file: f"# br0\n{setting}"}, "eth0", "br0")
    for text in (f"#{setting}", setting + setting.replace("eth0", "br0"), "ethtool -k eth0"):
        check_files({file: text}, "eth0", "br0")


@pytest.mark.parametrize(
    "ruleset",
    [
        'table inet a {\nchain b {\niifname "eth*" accept\n}\nchain c {\niifname "br0" accept',
        "*filter\n-A INPUT -i eth+ -j ACCEPT\n-A FORWARD -i br0 -j ACCEPT",
    ],
)
def test_a_firewall_chain_for_the_interface_must_name_the_bridge_too(ruleset: str) -> None:
    check_firewall(ruleset, "enp1s0", "br0")
    with pytest.raises(NetworkChangeError, match="would no longer match"):
        check_firewall(ruleset, "eth0", "br0")
