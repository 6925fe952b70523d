"""Checks the bridges of the host's networks, their uplinks, and libvirt's DHCP servers.

The checks read only sysfs and PID files. They send no traffic, so they cannot detect a fault beyond
the host's own links, such as a VLAN that a switch does not forward.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from host_agent.shell.networks.bridges import INTERFACES, read_attribute, uplinks_of
from host_agent.shell.ports.probes import Probe
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.process.threads import PartitionedThreads
from shared.protocol.messages import HostNetwork

DNSMASQ_PID_DIRECTORY: Final = Path("/run/libvirt/network")
_IFF_UP: Final = 0x1


class LinkChecks:
    """Checks a host's networks. The pool remembers which bridges need an uplink.

    See docs/design/host-health.md#conditions.
    """

    def __init__(
        self, interfaces: Path = INTERFACES, pid_directory: Path = DNSMASQ_PID_DIRECTORY
    ) -> None:
        self._interfaces, self._pid_directory = interfaces, pid_directory
        # Reading a link's state waits for a kernel lock, which a stuck driver may hold.
        self._thread = PartitionedThreads(1, "link-check")

    def probe(self, networks: Sequence[HostNetwork]) -> Probe:
        """Return one probe for all these networks. A network with a `device` needs an uplink."""
        return Probe(
            name="the kernel's network stack",
            dependency=Dependency.NETWORK,
            subjects=tuple(network.bridge for network in networks),
            check=lambda: self._thread.run(None, self.check, networks),
        )

    def check(self, networks: Sequence[HostNetwork]) -> list[HostCondition]:
        """Return a condition for each network that does not work. The call blocks."""
        return [
            HostCondition(
                dependency=Dependency.NETWORK, failure=Failure.FAILS, subject=x.bridge, detail=why
            )
            for x in networks
            if (why := self._link_problem(x) or self._dhcp_problem(x.libvirt_network))
        ]

    def _link_problem(self, network: HostNetwork) -> str:
        name, bridge = network.bridge, self._interfaces / network.bridge
        if not bridge.exists():
            return f"the bridge {name} does not exist"
        if not int(read_attribute(bridge / "flags") or "0", 16) & _IFF_UP:
            return f"the bridge {name} is down"
        if uplinks := uplinks_of(bridge):
            is_up = any(has_carrier(self._interfaces / x) for x in uplinks)
            return "" if is_up else f"the uplink {', '.join(uplinks)} of {name} has no carrier"
        return f"the bridge {name} has lost its uplink" if network.device else ""

    def _dhcp_problem(self, libvirt_network: str) -> str:
        """Detect a dnsmasq that has died. A network that needs none has no PID file."""
        pid = libvirt_network and read_attribute(self._pid_directory / f"{libvirt_network}.pid")
        if pid.isdigit() and not Path("/proc", pid).exists():
            return f"dnsmasq, the DHCP server of libvirt's network {libvirt_network}, has exited"
        return ""


def has_carrier(link: Path) -> bool:
    """Return whether the link with this sysfs directory is up, and so is one of its lower links.

    A bond without link monitoring has a carrier regardless of its NICs.
    """
    lower = [link.with_name(path.name.removeprefix("lower_")) for path in link.glob("lower_*")]
    is_up = read_attribute(link / "carrier") == "1"
    return is_up and (not lower or any(map(has_carrier, lower)))
