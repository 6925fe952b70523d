"""`vmpool doctor`: tests whether the host's firewall drops the traffic of VMs.

The test attaches a temporary port to a bridge, and sends a frame as a VM would.
"""

import os
import socket
import struct
import subprocess
import time
from contextlib import suppress
from typing import Final

from host_agent.shell.networks.bridges import INTERFACES

# Several frames are sent, because any one may be lost.
FRAMES, RECEIVE_TIMEOUT_S = 3, 0.5
COMMAND_TIMEOUT_S: Final = 10.0
ETH_P_ALL: Final = 0x0003
IPV4, UDP, DISCARD_PORT = 0x0800, 17, 9
# Unused, locally administered MAC addresses, so the bridge floods the frame to all ports.
SENDER, RECEIVER = bytes.fromhex("0276 6d70 6f6c"), bytes.fromhex("0276 6d70 6f6d")
# Source and destination, from the documentation ranges (RFC 5737) that no network uses.
ADDRESSES: Final = bytes((192, 0, 2, 1, 198, 51, 100, 1))


def forwards_guest_frames(bridge: str, device: str) -> bool:
    """Return whether a test frame that enters the bridge leaves through the uplink `device`.

    A temporary veth port is attached to the bridge for the test. The result is also True if the
    test is not possible, as on a bridge with STP.
    """
    if (INTERFACES / bridge / "bridge/stp_state").read_text().strip() != "0":
        return True  # With STP, a new port is blocked for 30 s.
    port, end = (f"try{os.getpid()}{side}" for side in "ab")
    try:
        _ip("link", "add", port, "type", "veth", "peer", "name", end)
        _ip("link", "set", end, "up")
        _ip("link", "set", port, "master", bridge, "up")
        return _is_frame_forwarded(end, device)
    except OSError, subprocess.SubprocessError:
        return True  # The test is not possible, as in a container.
    finally:
        with suppress(OSError, subprocess.SubprocessError):
            _ip("link", "delete", port)


def _is_frame_forwarded(sender: str, device: str) -> bool:
    """Send test frames from the interface `sender`, and return whether one reaches `device`."""
    packet = (socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
    with socket.socket(*packet) as uplink, socket.socket(*packet) as guest:
        uplink.bind((device, ETH_P_ALL))
        guest.bind((sender, 0))
        for _ in range(FRAMES):
            guest.send(_frame())
            deadline = time.monotonic() + RECEIVE_TIMEOUT_S
            while (remaining_s := deadline - time.monotonic()) > 0:
                uplink.settimeout(remaining_s)
                with suppress(TimeoutError):
                    if uplink.recv(64)[6:12] == SENDER:
                        return True
    return False


def _frame() -> bytes:
    """Return an Ethernet frame with an empty UDP datagram, because firewalls filter only IP."""
    header = struct.pack("!BBHHHBBH8s", 0x45, 0, 28, 0, 0, 1, UDP, 0, ADDRESSES)
    total = sum(struct.unpack("!10H", header))
    header = header[:10] + struct.pack("!H", ~(total % 0xFFFF) & 0xFFFF) + header[12:]
    message = struct.pack("!HHHH", DISCARD_PORT, DISCARD_PORT, 8, 0)
    return RECEIVER + SENDER + struct.pack("!H", IPV4) + header + message


def _ip(*arguments: str) -> None:
    argv = ["ip", *arguments]
    subprocess.run(argv, check=True, capture_output=True, timeout=COMMAND_TIMEOUT_S)
