"""Validates migration destinations, which other hosts report and the local libvirt then uses.

A libvirt URI can name a program to run on this machine, or files to open. Only a URI that names a
host and nothing else is therefore valid.
"""

import re
from typing import Final

_HOST: Final = r"([A-Za-z0-9][\w.-]*|\[[0-9A-Fa-f:.]+\])(:\d{1,5})?"
_URI: Final = re.compile(rf"qemu(\+(tls|tcp|ssh))?://([A-Za-z0-9][\w.-]*@)?{_HOST}/\w*", re.ASCII)
_ADDRESS: Final = re.compile(rf"((tcp|rdma)://)?{_HOST}|[0-9A-Fa-f:]*", re.ASCII)


def is_destination(uri: str) -> bool:
    """Return whether `uri` is the URI of a remote libvirt, without query parameters.

    It must name a host, the driver `qemu`, and no transport other than TLS, TCP or SSH.
    """
    return _URI.fullmatch(uri) is not None


def is_migration_address(address: str) -> bool:
    """Return whether `address` is a valid host address for a migration's memory stream.

    The form is `HOST[:PORT]`, optionally after `tcp://` or `rdma://`, or a bare IPv6 address. "" is
    valid, and lets libvirt choose the address.
    """
    return _ADDRESS.fullmatch(address) is not None
