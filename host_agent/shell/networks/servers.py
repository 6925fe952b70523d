"""Finds the storage servers that this host uses, and resolves the names of servers."""

import re
import socket
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from host_agent.core.networks.segments import Ip

# Each entry is a directory, a glob for its files, and a pattern that finds server addresses.
_SOURCES: Final = (
    ("/proc/self", "mounts", r"(?m)^\S+ \S+ (?:nfs4?|cifs|smb3|ceph) \S*,(?:mon_)?addr=([^ ,]+)"),
    ("/sys/class/iscsi_connection", "*/address", r"(\S+)"),
    ("/sys/class/nvme", "*/address", r"\btraddr=([^,\s]+)"),
)


def storage_servers() -> list[str]:
    """Return the addresses behind the host's NFS, SMB, CephFS, iSCSI and NVMe-oF connections."""
    found: list[str] = []
    for directory, files, pattern in _SOURCES:
        for file in Path(directory).glob(files):
            with suppress(OSError):  # The connection has been closed.
                found += re.findall(pattern, file.read_text(errors="replace"))
    # CephFS lists its monitors as ADDRESS:PORT/ADDRESS:PORT.
    parts = (part for text in found for part in text.split("/"))
    hosts = (re.sub(r"^\[(.*)\].*$|^([\d.]+):\d+$", r"\1\2", part) for part in parts)
    return [str(address) for address in parse_addresses(hosts)]


def parse_addresses(texts: Iterable[str]) -> list[Ip]:
    """Return the texts that parse as IP addresses, except loopback, unspecified and multicast."""
    found: list[Ip] = []
    for text in texts:
        with suppress(ValueError):
            found.append(ip_address(text.partition("%")[0]))
    return [x for x in found if not (x.is_loopback or x.is_unspecified or x.is_multicast)]


def resolve(name: str) -> list[str]:
    """Return the sorted addresses of a host name, or [] if the lookup fails.

    Loopback, unspecified and multicast addresses are omitted. This call can block.
    """
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return []
    return sorted({str(ip) for ip in parse_addresses(str(each[4][0]) for each in found)})
