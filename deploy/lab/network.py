"""Creates a lab's network: one bridge, and a namespace with a veth pair for each host.

All names and addresses are derived from the lab's name. Several labs can therefore run at the same
time, and the remains of a crashed lab can be found. The bridge's alias is the lab's data directory.
"""

import ipaddress
import json
import zlib
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from deploy.lab.preflight import LabFailed, LabUnavailable
from shared.process.programs import run_program

# The guest bridge on each host. It has no uplink, and the pool shows it as one network.
GUESTS_BRIDGE: Final = "xenbr0"

LIBVIRT_PORT: Final = "16509"
_DEFAULT_NAME: Final = "vmpool"
_NETNS_DIRECTORY: Final = Path("/run/netns")
_SYS_NET: Final = Path("/sys/class/net")
_BROAD_ROUTE_BITS: Final = 16
_COMMAND_TIMEOUT_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class LabNetwork:
    """The names and addresses that derive from a lab's name."""

    name: str

    @property
    def number(self) -> int:
        """The lab's number: 0 for the default name, otherwise 1 to 254."""
        return 0 if self.name == _DEFAULT_NAME else zlib.crc32(self.name.encode()) % 254 + 1

    @property
    def subnet(self) -> ipaddress.IPv4Network:
        """The lab's subnet."""
        return ipaddress.IPv4Network(f"10.77.{self.number}.0/24")

    @property
    def gateway(self) -> str:
        """The machine's address on the bridge."""
        return str(self.subnet[254])

    @property
    def bridge(self) -> str:
        """The bridge that connects all hosts."""
        return f"vmlab{self.number}"

    def address(self, index: int) -> str:
        """Return the address of host `index`."""
        return str(self.subnet[index])

    def netns(self, index: int) -> str:
        """Return the name of host `index`'s network namespace."""
        return f"{self.name}-host{index}"

    def netns_path(self, index: int) -> Path:
        """Return the path of host `index`'s network namespace, in /run/netns."""
        return _NETNS_DIRECTORY / self.netns(index)

    def cable(self, index: int) -> str:
        """Return the name of the bridge's end of host `index`'s veth pair.

        The host's end is eth0.
        """
        return f"{self.bridge}h{index}"


def bridge_owner(network: LabNetwork) -> str | None:
    """Return the data directory of the lab that owns the bridge, or None without a bridge."""
    try:
        return (_SYS_NET / network.bridge / "ifalias").read_text().rstrip("\n")
    except OSError:
        return None


def assert_subnet_free(network: LabNetwork) -> None:
    """Raise LabUnavailable if another interface has a route into the lab's subnet.

    Routes through the lab's own bridge, and routes with a prefix length of 16 or less, do not
    count.
    """
    for route in json.loads(_ip("-json", "-4", "route", "show", "table", "all")):
        device, destination = route.get("dev"), route["dst"].replace("default", "0.0.0.0/0")
        routed = ipaddress.IPv4Network(destination, strict=False)
        # Broad routes, like a VPN's 10.0.0.0/8, are no conflict: the lab's subnet is more specific.
        if device == network.bridge or routed.prefixlen <= _BROAD_ROUTE_BITS:
            continue
        if network.subnet.overlaps(routed):
            raise LabUnavailable(
                f"The lab {network.name!r} needs the subnet {network.subnet}, but {device} "
                f"already uses {routed}: give the lab another name."
            )


def connect_bridge(network: LabNetwork, owner: Path) -> None:
    """Create the bridge if necessary, and give the machine its address on it.

    Also blocks users other than root from connecting to the hosts' libvirt.

    Args:
        owner: the lab's data directory, which is stored as the bridge's alias.
    """
    if bridge_owner(network) is None:
        _ip("link", "add", "name", network.bridge, "type", "bridge")
        _ip("link", "set", network.bridge, "alias", str(owner))
    _ip("address", "replace", f"{network.gateway}/24", "dev", network.bridge)
    _delete_root_only_rules(network)
    _ip("rule", "add", *_root_only_rule(network))
    _ip("link", "set", network.bridge, "up")


def add_machine_addresses(network: LabNetwork, count: int) -> list[str]:
    """Give the machine `count` addresses on the bridge, from the gateway's down, and return them."""
    addresses = [str(ipaddress.IPv4Address(network.gateway) - index) for index in range(count)]
    for address in addresses[1:]:
        _ip("address", "replace", f"{address}/24", "dev", network.bridge)
    return addresses


def connect_host(network: LabNetwork, index: int) -> None:
    """Create a network namespace for host `index`, and connect it to the bridge.

    An existing namespace is replaced. The host gets its address and a default route on eth0.
    """
    netns, cable = network.netns(index), network.cable(index)
    disconnect_host(network, index)
    _ip("netns", "add", netns)
    _ip("link", "add", cable, "type", "veth", "peer", "name", "eth0", "netns", netns)
    _ip("-netns", netns, "link", "set", "lo", "up")
    _ip("-netns", netns, "address", "add", f"{network.address(index)}/24", "dev", "eth0")
    _ip("-netns", netns, "link", "set", "eth0", "up")
    _ip("-netns", netns, "route", "add", "default", "via", network.gateway)
    _ip("link", "set", cable, "master", network.bridge, "up")


def add_guest_bridge(network: LabNetwork, index: int) -> None:
    """Create the bridge for a host's guests."""
    netns = network.netns(index)
    _ip("-netns", netns, "link", "add", "name", GUESTS_BRIDGE, "type", "bridge")
    _ip("-netns", netns, "link", "set", GUESTS_BRIDGE, "up")


def set_cable(network: LabNetwork, index: int, *, state: str) -> None:
    """Set a host's link to the state "down" or "up". The host keeps its address."""
    _ip("link", "set", network.cable(index), state)


def disconnect_host(network: LabNetwork, index: int) -> None:
    """Remove a host's veth pair and namespace, if they exist."""
    _remove_link(network.cable(index))
    _remove(network.netns_path(index), "netns", "delete", network.netns(index))


def disconnect_bridge(network: LabNetwork) -> None:
    """Remove the bridge, if it exists, and the routing rule that restricts libvirt to root."""
    _remove_link(network.bridge)
    _delete_root_only_rules(network)


def _root_only_rule(network: LabNetwork) -> tuple[str, ...]:
    """Return the `ip rule` arguments that block non-root users from the hosts' libvirt.

    The rule is needed because libvirt in the lab requires no authentication.
    """
    match = ("to", str(network.subnet), "ipproto", "tcp", "dport", LIBVIRT_PORT)
    return (*match, "uidrange", "1-4294967294", "prohibit")


def _delete_root_only_rules(network: LabNetwork) -> None:
    with suppress(LabFailed):  # No such rule is left.
        while True:
            _ip("rule", "delete", *_root_only_rule(network))


def _remove_link(link: str) -> None:
    _remove(_SYS_NET / link, "link", "delete", link)


def _remove(path: Path, *arguments: str) -> None:
    """Run `ip` with `arguments` to remove an object, if its `path` exists.

    A failure is ignored if the object has disappeared meanwhile, as it does with its last process.
    """
    if not path.exists():
        return
    try:
        _ip(*arguments)
    except LabFailed:
        if path.exists():
            raise


def _ip(*arguments: str) -> str:
    """Run `ip` and return its standard output, or raise LabFailed if it fails."""
    argv = ["ip", *arguments]
    result = run_program(argv, timeout_s=_COMMAND_TIMEOUT_S)
    if result.returncode:
        raise LabFailed(f"{' '.join(argv)}: {result.stderr.strip()}")
    return result.stdout
