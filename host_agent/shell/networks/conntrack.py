"""Reads, writes and deletes the tracked connections of filtered NICs, over netlink.

Debian 12's program `conntrack` stores a wrong mark in a new entry, and cannot delete in a zone.
"""

import socket
import struct
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from host_agent.core.networks.group_rules import ACCEPTOR, OPENER, mark_of
from host_agent.shell.networks.netlink import DUMP, NETLINK_NETFILTER, REQUEST, attribute, query
from shared.network.security_rules import TCP, UDP
from shared.protocol.guest_networks import Connection

_SIZE: Final = Path("/proc/sys/net/netfilter/nf_conntrack_max")
_BUCKETS: Final = _SIZE.with_name("nf_conntrack_buckets")
_ENTRIES_PER_BUCKET: Final = 4
# From linux/netfilter/nfnetlink_conntrack.h.
_NEW, _GET, _DELETE = 0x100, 0x101, 0x102
_ACK, _CREATE, _NESTED = 0x4, 0x400, 0x8000
_ORIGINAL, _REPLY, _STATUS, _PROTOCOL_INFO, _TIMEOUT, _MARK, _ZONE, _MARK_MASK = (
    1,
    2,
    3,
    4,
    7,
    8,
    18,
    21,
)
# The entry has seen a reply, is assured, and is confirmed.
_ESTABLISHED: Final = 0b1110
# The window of a copied connection is unknown, so the kernel must not check it.
_BE_LIBERAL: Final = bytes((0x08, 0x08))
# From SYN_SENT to LAST_ACK.
_OPEN_TCP_STATES: Final = range(1, 7)


def ensure_table_size(entries: int) -> None:
    """Raise the size of the kernel's table to `entries`, unless it is larger."""
    if int(_SIZE.read_text()) < entries:
        # The kernel refuses a new entry if its bucket is too long.
        if int(_BUCKETS.read_text()) < entries // _ENTRIES_PER_BUCKET:
            _BUCKETS.write_text(str(entries // _ENTRIES_PER_BUCKET))
        _SIZE.write_text(str(entries))


def can_resize_table() -> bool:
    """Return whether `ensure_table_size` can work. It cannot in a container."""
    with suppress(OSError):
        return bool(_SIZE.write_text(_SIZE.read_text()))
    return False


def read_connections(number: int, mac: str) -> Iterator[Connection]:
    """Yield the open TCP and UDP connections of the NIC with this number."""
    for half in (OPENER, ACCEPTOR):
        for entry in _entries(number, half):
            addresses, ports = (_nested(entry[4:], _ORIGINAL, part) for part in (1, 2))
            protocol, first = attribute(ports, 1)[0], 1 if entry[0] == socket.AF_INET else 3
            state = int.from_bytes(_nested(entry[4:], _PROTOCOL_INFO, 1, 1))
            if protocol == UDP or (protocol == TCP and state in _OPEN_TCP_STATES):
                yield Connection(
                    mac=mac,
                    is_incoming=half == ACCEPTOR,
                    source=str(ip_address(attribute(addresses, first))),
                    source_port=int.from_bytes(attribute(ports, 2)),
                    destination=str(ip_address(attribute(addresses, first + 1))),
                    destination_port=int.from_bytes(attribute(ports, 3)),
                    tcp_state=state,
                    timeout_s=int.from_bytes(attribute(entry[4:], _TIMEOUT)),
                )


def write_connection(connection: Connection, number: int, zone: int) -> None:
    """Record a connection as one of the NIC with this number. Another NIC keeps its part in it.

    Raises:
        OSError, ValueError, struct.error: The kernel refuses the entry, or it is malformed.
    """
    protocol = TCP if connection.tcp_state else UDP
    source = ip_address(connection.source).packed, connection.source_port
    destination = ip_address(connection.destination).packed, connection.destination_port
    header = bytes((socket.AF_INET if len(source[0]) == 4 else socket.AF_INET6, 0, 0, 0))
    original, in_zone = _tuple(protocol, source, destination), _pack(_ZONE, struct.pack("!H", zone))
    key = header + _pack(_ORIGINAL | _NESTED, original) + in_zone
    with suppress(FileNotFoundError):
        # A packet that has arrived before this copy can make the wrong side the opener.
        # Only an acknowledgement ends this response, which the kernel marks as one of several.
        (found,) = query(NETLINK_NETFILTER, _GET, REQUEST | _ACK, key)
        if attribute(found[4:], _ORIGINAL) != original:
            _send(_DELETE, key)
    half = ACCEPTOR if connection.is_incoming else OPENER
    numbers = (_STATUS, _ESTABLISHED), (_TIMEOUT, connection.timeout_s)
    entry = key + _pack(_REPLY | _NESTED, _tuple(protocol, destination, source))
    entry += b"".join(_pack(kind, struct.pack("!I", x)) for kind, x in numbers) + _mark(
        number, half
    )
    if protocol == TCP:
        state = (
            _pack(1, bytes([connection.tcp_state])) + _pack(4, _BE_LIBERAL) + _pack(5, _BE_LIBERAL)
        )
        entry += _pack(_PROTOCOL_INFO | _NESTED, _pack(1 | _NESTED, state))
    _send(_NEW, entry, _CREATE)


def delete_connections(numbers: Iterable[int], *, remaining: Collection[int]) -> None:
    """Delete the entries of the NICs with these numbers, unless a `remaining` NIC shares them."""
    for entry in [
        x for number in numbers for half in (OPENER, ACCEPTOR) for x in _entries(number, half)
    ]:
        if not any(x in remaining for x in struct.unpack("!HH", attribute(entry[4:], _MARK))):
            key = _pack(_ORIGINAL | _NESTED, attribute(entry[4:], _ORIGINAL))
            zone = _pack(_ZONE, attribute(entry[4:], _ZONE) or bytes(2))
            with suppress(FileNotFoundError):
                _send(_DELETE, entry[:4] + key + zone)


def _entries(number: int, half: int) -> Iterator[bytes]:
    return query(NETLINK_NETFILTER, _GET, REQUEST | DUMP, bytes(4) + _mark(number, half))


def _send(kind: int, payload: bytes, flags: int = 0) -> None:
    list(query(NETLINK_NETFILTER, kind, REQUEST | _ACK | flags, payload))


def _mark(number: int, half: int) -> bytes:
    return _pack(_MARK, mark_of(number, half).to_bytes(4)) + _pack(_MARK_MASK, half.to_bytes(4))


def _tuple(protocol: int, source: tuple[bytes, int], destination: tuple[bytes, int]) -> bytes:
    first = 1 if len(source[0]) == 4 else 3
    addresses = _pack(first, source[0]) + _pack(first + 1, destination[0])
    ports = _pack(2, struct.pack("!H", source[1])) + _pack(3, struct.pack("!H", destination[1]))
    return _pack(1 | _NESTED, addresses) + _pack(2 | _NESTED, _pack(1, bytes([protocol])) + ports)


def _pack(kind: int, value: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def _nested(data: bytes, *path: int) -> bytes:
    for kind in path:
        data = attribute(data, kind)
    return data
