"""Keeps guests within the MTU of their bridges, and stops guests from lowering it.

Problem: a Linux bridge takes the smallest MTU of its ports, and libvirt gives a guest's tap device
the guest's MTU. That MTU is part of the guest's ABI, so a resume or a migration cannot change it.

Mechanism: the kernel stops adjusting a bridge once its MTU has been changed explicitly. Before a
tap device with a smaller MTU joins a bridge, the bridge's MTU is changed and restored.

Internal bridges are exempt. The host sends nothing on them, and forwarding depends only on the MTUs
of the ports.

Raising the bridge's MTU after the tap device has joined would fail if the agent died. A pinned
bridge no longer follows its uplink, and the agent reports the smaller of the two.

See docs/design/guests.md#clocks-mtu-and-sleep.
"""

import socket
import struct
import threading
from collections.abc import Callable, Iterable, Mapping
from fcntl import ioctl
from typing import Final

import anyio
import structlog

from host_agent.core.domains.nic_mtu import smallest_mtus, with_mtu_limits
from host_agent.shell.networks.bridges import INTERFACES, host_bridges
from shared.limits.ranges import MTU_RANGE

POLL_INTERVAL_S: Final = 3.0
# The ioctl request that sets an interface's MTU (netdevice(7)).
_SIOCSIFMTU: Final = 0x8922
# Hides the temporary MTU of `_pin` from the other threads of this module.
_lock = threading.Lock()

log = structlog.get_logger(__name__)


def usable_mtus() -> dict[str, int]:
    """Return the largest MTU that each of the host's bridges carries, by the bridge's name."""
    with _lock:
        return {each.bridge: each.mtu for each in host_bridges()}


def limit_to_bridges(xml: str) -> str:
    """Return the XML of a domain that boots, with no MTU that its bridge cannot carry."""
    return with_mtu_limits(xml, usable_mtus()) if smallest_mtus(xml) else xml


def protect_bridges(xml: str, allowed: Iterable[str] | None = None) -> None:
    """Pin the MTU of each bridge that an interface in this domain XML would lower.

    For untrusted XML, `allowed` names the only bridges that may be changed.
    """
    mtus = smallest_mtus(xml)
    pin_bridges(mtus if allowed is None else {x: mtus[x] for x in allowed if x in mtus})


def pin_bridges(port_mtus: Mapping[str, int]) -> None:
    """Pin the MTU of each of these bridges that a new port with the given MTU would lower.

    A failure is only logged, because the guest must run nevertheless.
    """
    with _lock:
        for bridge in (each.bridge for each in host_bridges() if each.bridge in port_mtus):
            try:
                mtu = int((INTERFACES / bridge / "mtu").read_text())
                if port_mtus[bridge] < mtu:
                    _pin(bridge, mtu)
            except OSError as error:
                log.warning("bridge.mtu_not_pinned", bridge=bridge, why=str(error))


def _pin(bridge: str, mtu: int) -> None:
    # The kernel ignores a request for the current MTU.
    other = mtu + 1 if mtu < MTU_RANGE.maximum else mtu - 1
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for each in (other, mtu):
            ioctl(sock, _SIOCSIFMTU, struct.pack("16si20x", bridge.encode(), each))


def _read_links() -> dict[str, tuple[int, str]]:
    with _lock:
        return {each.bridge: (each.mtu, each.device) for each in host_bridges()}


async def watch_mtus(on_change: Callable[[], None]) -> None:
    """Call `on_change` whenever a bridge vanishes or changes its MTU or uplink, until cancelled."""
    known = await anyio.to_thread.run_sync(_read_links)
    while True:
        await anyio.sleep(POLL_INTERVAL_S)
        current = await anyio.to_thread.run_sync(_read_links)
        if any(current.get(bridge) != link for bridge, link in known.items()):
            on_change()
        known = current
