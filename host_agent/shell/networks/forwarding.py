"""Allows bridged VM traffic on machines whose iptables FORWARD policy is DROP.

Docker and ufw set that policy, and with bridge-netfilter it also applies to frames that only cross
a bridge. The rules added here accept only frames that stay on one bridge of VMs. They are appended,
so existing rules take precedence.
"""

import asyncio
import shutil
from pathlib import Path
from typing import Final

import structlog

from host_agent.shell.networks.bridges import INTERFACES, host_bridges, is_internal
from shared.limits.names import is_interface_name
from shared.process.programs import run_program

# For each iptables tool, the sysctl that makes its rules apply to bridged frames.
BRIDGE_SYSCTLS: Final = Path("/proc/sys/net/bridge")
TOOLS: Final = {
    "iptables": BRIDGE_SYSCTLS / "bridge-nf-call-iptables",
    "ip6tables": BRIDGE_SYSCTLS / "bridge-nf-call-ip6tables",
}
DROP_POLICY: Final = "-P FORWARD DROP"
# Docker may be installed, or a bridge may be created, at any time.
CHECK_INTERVAL_S: Final = 15.0
COMMAND_TIMEOUT_S: Final = 10.0

log = structlog.get_logger(__name__)


async def maintain_forwarding_rules() -> None:
    """Call `add_forwarding_rules` periodically until cancelled."""
    while True:
        await asyncio.to_thread(add_forwarding_rules)
        await asyncio.sleep(CHECK_INTERVAL_S)


def add_forwarding_rules() -> None:
    """Add the missing iptables rules that accept traffic within each bridge of VMs.

    These are the internal bridges and the bridges with an uplink. iptables and ip6tables are
    handled separately. A tool gets no rules unless it filters bridged frames and its FORWARD policy
    is DROP.
    """
    bridges = [each.bridge for each in host_bridges() if each.device]
    names = [each.name for each in INTERFACES.glob("*")]
    bridges += [name for name in names if is_interface_name(name) and is_internal(name)]
    for tool, sysctl in TOOLS.items():
        filters_bridges = sysctl.exists() and int(sysctl.read_text()) and shutil.which(tool)
        if not (bridges and filters_bridges):
            continue
        rules = _run_iptables(tool, "-S", "FORWARD").splitlines()
        if DROP_POLICY not in rules:
            continue
        for bridge in bridges:
            rule = f"-A FORWARD -i {bridge} -o {bridge} -j ACCEPT"
            if rule not in rules:
                _run_iptables(tool, *rule.split())
                log.info("network.forwarding_rule_added", program=tool, bridge=bridge)


def _run_iptables(*command: str) -> str:
    """Run an iptables command, and return its output. A failure is only logged."""
    argv = [command[0], "--wait", *command[1:]]
    result = run_program(argv, timeout_s=COMMAND_TIMEOUT_S)
    if result.returncode:
        log.warning("network.command_failed", command=argv, why=result.stderr.strip())
    return result.stdout
