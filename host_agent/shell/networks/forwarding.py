"""Allows bridged VM traffic on machines whose iptables FORWARD policy is DROP.

Docker and ufw set that policy, and with bridge-netfilter it also applies to frames that only cross
a bridge. The rules from here accept only frames that stay on one bridge of VMs. They are appended,
so existing rules take precedence.
"""

import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

from host_agent.core.networks.change import Command
from host_agent.shell.networks.bridges import INTERFACES, host_bridges, is_internal, read_attribute
from shared.limits.names import is_interface_name

# For each iptables tool, the sysctl that makes its rules apply to bridged frames.
BRIDGE_SYSCTLS: Final = Path("/proc/sys/net/bridge")
TOOLS: Final = {
    "iptables": BRIDGE_SYSCTLS / "bridge-nf-call-iptables",
    "ip6tables": BRIDGE_SYSCTLS / "bridge-nf-call-ip6tables",
}
DROP_POLICY: Final = "-P FORWARD DROP"
_NFT_DROP_POLICY: Final = re.compile("hook forward .* policy drop")
# The errors of a tool whose table, or whose IP version, the kernel does not have.
_NO_TABLE: Final = ("does not exist", "not supported")


def missing_forwarding_rules(tool: str, output_of: Callable[..., str]) -> list[Command]:
    """Return the commands that add the missing rules to accept traffic within each bridge of VMs.

    These are the internal bridges and the bridges with an uplink. `tool` is one of the TOOLS. It
    needs no rules unless it filters bridged frames and its FORWARD policy is DROP.
    `output_of(*argv)` runs a command, and raises OSError if that fails.

    Raises:
        OSError: The rules cannot be listed, and the policy may be DROP.
    """
    if read_attribute(TOOLS[tool]) != "1" or not shutil.which(tool):
        return []
    try:
        rules = output_of(tool, "--wait", "-S", "FORWARD").splitlines()
    except OSError as error:
        if any(text in str(error) for text in _NO_TABLE):
            return []
        # iptables cannot list a table that has rules from nft.
        table = f"list table {tool.removesuffix('tables')} filter"
        if "incompatible" in str(error) and not _NFT_DROP_POLICY.search(output_of("nft", table)):
            return []
        raise
    if DROP_POLICY not in rules:
        return []
    wanted = (f"-A FORWARD -i {x} -o {x} -j ACCEPT" for x in _vm_bridges())
    return [(tool, "--wait", *rule.split()) for rule in wanted if rule not in rules]


def _vm_bridges() -> list[str]:
    names = (each.parent.name for each in INTERFACES.glob("*/bridge"))
    internal = [name for name in names if is_interface_name(name) and is_internal(name)]
    return [each.bridge for each in host_bridges() if each.device] + internal
