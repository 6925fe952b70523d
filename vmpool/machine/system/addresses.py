"""Detects changes of this machine's address, for example by DHCP or a move to another LAN.

These rules apply:

- Only an address that was once assigned to this machine can be lost. Any other address in the plan
  belongs to a router that forwards the traffic (NAT).
- An address that another machine also uses is not adopted, because the two would displace each
  other in the plan.
- If the machine has several of its past pool addresses, the oldest is preferred. The machine is
  reached through another network only while its cable is unplugged.
"""

import socket
import struct
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import structlog

from host_agent.shell import machine
from host_agent.shell.networks.bridges import INTERFACES
from host_agent.shell.networks.interfaces import find_interface_by_address
from shared.process.files import write_atomically
from vmpool.machine.config.machine_files import LOCAL, ROOT
from vmpool.machine.config.plan import NO_ADDRESS_SUFFIX, DeployError

# Used only to look up the source address of the default route; nothing is sent to it. RFC 5737
# reserves it for documentation.
ROUTE_PROBE_ADDRESS: Final = "192.0.2.1"
# Lists all pool addresses that were ever assigned to this machine.
ADDRESS_HISTORY: Final = LOCAL / "addresses"
# An interface may lose its address temporarily, for example while its cable is unplugged.
GRACE_PERIOD_S: Final = 30.0
# ARP replies are immediate, because the kernel sends them.
ARP_TIMEOUT_S: Final = 1.0
ARP: Final = 0x0806
BROADCAST_MAC: Final = b"\xff" * 6
# An ARP packet (RFC 826): hardware type, protocol, both address lengths and operation, followed by
# the sender's and the target's addresses.
_MESSAGE: Final = struct.Struct("!HHBBH6s4s6s4s")
_REQUEST: Final = (1, 0x0800, 6, 4, 1)

log = structlog.get_logger(__name__)


class AddressTracker:
    """Detects when this machine's address differs from the one in the plan."""

    def __init__(self, root: Path = ROOT) -> None:
        self._file = root / ADDRESS_HISTORY
        self._history = {*self._file.read_text().split()} if self._file.exists() else set[str]()
        self._changed_since: float | None = None
        self._conflicting = ""

    def is_lost(self, known: str) -> bool:
        """Return whether this machine has lost `known`, its address in the plan.

        That is the case if the address was once assigned to this machine and no longer is, or if it
        is a placeholder. An address that is currently assigned is recorded in the history file.
        """
        if not is_local_address(known):
            return known in self._history or known.endswith(NO_ADDRESS_SUFFIX)
        self._record(known)
        return False

    def current(self, known: str, earlier: Sequence[str] = ()) -> str:
        """Return the address that the pool should use for this machine.

        `known` is the address in the plan, and `earlier` are the previous ones, oldest first. The
        result is `known` until a change has lasted for GRACE_PERIOD_S, and there is a new address
        that no other machine uses.

        The oldest `earlier` address that is assigned to this machine is preferred, even if `known`
        is still assigned. Otherwise a lost address is replaced by the source address of the default
        route. The new address is recorded in the history file.
        """
        first = next((each for each in [*earlier, known] if is_local_address(each)), known)
        if first == known and not self.is_lost(known):
            self._changed_since = None
            return known
        self._changed_since = self._changed_since or time.monotonic()
        if time.monotonic() - self._changed_since < GRACE_PERIOD_S:
            return known
        try:
            address = first if first != known else address_towards(ROUTE_PROBE_ADDRESS)
        except DeployError:
            return known
        if has_address_conflict(address):
            if address != self._conflicting:
                log.warning("machine.address_taken", address=address)
            self._conflicting = address
            return known
        self._record(address)
        return address

    def _record(self, address: str) -> None:
        if address not in self._history:
            self._history.add(address)
            write_atomically(self._file, "\n".join(sorted(self._history)).encode())


def is_local_address(address: str) -> bool:
    """Return whether an IP address is assigned to this machine.

    The result is False for a host name, which is not resolved.
    """
    try:
        (family, _, _, _, socket_address), *_ = socket.getaddrinfo(
            address, 0, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST
        )
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind(socket_address)
    except OSError:
        return False
    return True


def has_address_conflict(address: str) -> bool:
    """Return whether another machine answers an ARP probe for a local address (RFC 5227).

    The result is False if the probe cannot be sent.
    """
    # Ignore replies from this machine, because Linux answers on every interface for all local
    # addresses.
    local_macs = {file.read_text().strip() for file in INTERFACES.glob("*/address")}
    try:
        wanted = socket.inet_aton(address)
        with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, 0) as link:
            link.bind((find_interface_by_address(address), ARP))
            source_mac = link.getsockname()[4]
            probe = _MESSAGE.pack(*_REQUEST, source_mac, bytes(4), bytes(6), wanted)
            link.sendto(probe, (link.getsockname()[0], ARP, 0, 0, BROADCAST_MAC))
            deadline = time.monotonic() + ARP_TIMEOUT_S
            while (remaining_s := deadline - time.monotonic()) > 0:
                link.settimeout(remaining_s)
                *_, sender_mac, sender_address, _, _ = _MESSAGE.unpack(link.recv(_MESSAGE.size))
                if sender_address == wanted and sender_mac.hex(":") not in local_macs:
                    return True
    except OSError, struct.error:
        pass
    return False


def address_towards(other: str) -> str:
    """Return the local IPv4 address that this machine uses to reach `other`.

    Raises:
        DeployError: there is no IPv4 route to `other`.
    """
    try:
        return machine.source_address_for(other)
    except OSError as error:
        raise DeployError(
            f"no IPv4 address was found ({error.strerror}): specify one with --address. The "
            "machines of a pool communicate only over IPv4; their VMs can use IPv6"
        ) from error
