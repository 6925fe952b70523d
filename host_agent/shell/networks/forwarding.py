"""Allows bridged VM traffic on machines whose iptables FORWARD policy is DROP.

Docker and ufw set that policy, and with bridge-netfilter it also applies to frames that only cross
a bridge. The rules from here accept only frames that stay on one bridge of VMs. They are appended,
so existing rules take precedence.
"""

import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from host_agent.core.networks.change import Command
from host_agent.shell.networks.bridges import INTERFACES, host_bridges, is_internal
from shared.limits.names import is_interface_name

# For each iptables tool, the sysctl that makes its rules apply to bridged frames.
BRIDGE_SYSCTLS: Final = Path("/proc/sys/net/bridge")
TOOLS: Final = {
    "iptables": BRIDGE_SYSCTLS / "bridge-nf-call-iptables",
    "ip6tables": BRIDGE_SYSCTLS / "bridge-nf-call-ip6tables",
}
DROP_POLICY: Final = "-P FORWARD DROP"


def missing_forwarding_rules(output_of: Callable[..., str]) -> list[Command]:
    """Return the commands that add the missing rules to accept traffic within each bridge of VMs.

    These are the internal bridges and the bridges with an uplink. iptables and ip6tables are
    handled separately. A tool needs no rules unless it filters bridged frames and its FORWARD policy
    is DROP. `output_of(*argv)` runs a command, and raises OSError if that fails.
    """
    commands: list[Command] = []
    for tool, sysctl in TOOLS.items():
        rules = []
        # A tool that cannot list the chain does not manage it.
        with suppress(OSError):
            if int(sysctl.read_text()) and shutil.which(tool):
                rules = output_of(tool, "--wait", "-S", "FORWARD").splitlines()
        if DROP_POLICY in rules:
            wanted = (f"-A FORWARD -i {x} -o {x} -j ACCEPT" for x in _vm_bridges())
            commands += [(tool, "--wait", *rule.split()) for rule in wanted if rule not in rules]
    return commands


def _vm_bridges() -> list[str]:
    names = (each.parent.name for each in INTERFACES.glob("*/bridge"))
    internal = [name for name in names if is_interface_name(name) and is_internal(name)]
    return [each.bridge for each in host_bridges() if each.device] + internal
