"""An example plan that moves a NIC into a bridge."""

from pathlib import Path

from host_agent.core.networks import ifupdown
from host_agent.core.networks.change import Change, Interface
from host_agent.core.networks.references import split_lines
from host_agent.core.networks.stanzas import parse_stanzas
from shared.limits.names import InterfaceName

BR0 = InterfaceName("br0")
ETH0 = Interface(name=InterfaceName("eth0"), mac="52:54:00:00:00:01", mtu=9000)


def plan(text: str, file: Path = ifupdown.MAIN_FILE) -> Change:
    stanzas = parse_stanzas(split_lines(file, text))
    return ifupdown.bridge_change(ETH0, BR0, ifupdown.Configuration(stanzas=stanzas))
