"""Netlink queries, for which a process in each round or for each NIC would cost too much."""

import os
import socket
import struct
from collections.abc import Iterator
from typing import Final

TIMEOUT_S: Final = 10.0
_HEADER: Final = struct.Struct("=IHHII")
_TCMSG: Final = struct.Struct("=4xiIII")
REQUEST, _MULTIPART, DUMP = 0x1, 0x2, 0x300
_ERROR, _DONE = 2, 3
NETLINK_NETFILTER, _NFT_MSG_GETGEN, _NFTA_GEN_ID = 12, 10 << 8 | 16, 1
_RTM_GETTFILTER, _INGRESS = 46, 0xFFFF_0000
_TCA_KIND, _TCA_OPTIONS, _TCA_U32_POLICE, _TCA_POLICE_TBF = 1, 2, 6, 1
# The offset of `rate.rate` in `struct tc_police`.
_RATE_OFFSET: Final = 28
RATE_MAX: Final = 2**32 - 1


def nftables_generation() -> bytes:
    """Return a value that changes with each nftables transaction, or b"" without nftables."""
    try:
        (response,) = query(NETLINK_NETFILTER, _NFT_MSG_GETGEN, REQUEST, bytes(4))
    except OSError:
        return b""
    return attribute(response[4:], _NFTA_GEN_ID)


def policed_rates(index: int) -> list[int]:
    """Return the rates of an interface's ingress policers, in bytes per second up to RATE_MAX."""
    request, rates = _TCMSG.pack(index, 0, _INGRESS, 0), []
    for response in query(socket.NETLINK_ROUTE, _RTM_GETTFILTER, REQUEST | DUMP, request):
        data = response[_TCMSG.size :]
        if attribute(data, _TCA_KIND) == b"u32\0":
            for kind in (_TCA_OPTIONS, _TCA_U32_POLICE, _TCA_POLICE_TBF):
                data = attribute(data, kind)
            if data:
                rates.append(struct.unpack_from("=I", data, _RATE_OFFSET)[0])
    return rates


def query(protocol: int, kind: int, flags: int, payload: bytes) -> Iterator[bytes]:
    """Send a request, and yield the payload of each response. Raise OSError on a failure."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol) as link:
        link.settimeout(TIMEOUT_S)
        link.send(_HEADER.pack(_HEADER.size + len(payload), kind, flags, 1, 0) + payload)
        data = b""
        while data := data or link.recv(1 << 16):
            size, kind, flags, _, _ = _HEADER.unpack_from(data)
            if kind == _ERROR:
                if number := -struct.unpack_from("=i", data, _HEADER.size)[0]:
                    raise OSError(number, os.strerror(number))
                return
            if kind != _DONE:
                yield data[_HEADER.size : size]
            if kind == _DONE or not flags & _MULTIPART:
                return
            data = data[size + 3 & ~3 :]


def attribute(data: bytes, wanted: int) -> bytes:
    """Return the value of an attribute in `data`, or b"" if there is none."""
    while data:
        size, kind = struct.unpack_from("=HH", data)
        if kind & 0x3FFF == wanted:
            return data[4:size]
        data = data[max(4, size + 3 & ~3) :]
    return b""
