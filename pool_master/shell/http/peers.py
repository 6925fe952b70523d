"""Identifies the client at the other end of a connection."""

import ipaddress
from dataclasses import dataclass
from typing import ClassVar, Final
from urllib.parse import urlsplit

from starlette.datastructures import Headers
from starlette.types import Receive, Scope

from shared.network.listener import client_network

# The key in the ASGI scope for a peer that is not identified by its address.
PEER: Final = "vmpool.peer"
# The header in which a machine of the pool names the client of a request that it forwards.
FORWARDED_FOR: Final = "vmpool-forwarded-for"
# The same for all further requests of a connection (forwarding.py). The server stores the first
# value under this key in the state of the ASGI scope.
FORWARDED_CONNECTION: Final = "vmpool-forwarded-connection"
# The header that authenticates either of them (client_proofs.py).
FORWARDED_PROOF: Final = "vmpool-forwarded-proof"
# The keys in that state for the authenticated client's address, and the server's `ClientProofs`.
PROVEN_CLIENT: Final = "proven_client"
CLIENT_PROOFS: Final = "client_proofs"
# The key in that state for a client that must not be referred to another address.
HAS_ONE_ADDRESS: Final = "has_one_address"


@dataclass(frozen=True, slots=True)
class LocalRoot:
    """A client on the Unix socket, which only this machine's root can open."""

    requested_port: ClassVar[None] = None
    only_address: ClassVar[str] = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Remote:
    """A client that has connected over TCP, and must log in.

    Attributes:
        is_cross_site: a browser has sent the request for another site's page, possibly without its
            user's knowledge.
        requested_port: the port in the Host header, or None if that has no port.
        is_same_machine: the source address is a loopback address, or equals the destination.
        forwarded_for: the client's IP address as a machine of the pool has signed it, or "". It
            must not affect authorization.
        is_forwarded: the whole connection is forwarded for the client `forwarded_for`, so `address`
            is that of the forwarding machine, and must grant nothing.
        only_address: the host in the Host header, if the client can use no other; otherwise "".
    """

    address: str
    is_cross_site: bool = False
    requested_port: int | None = None
    is_same_machine: bool = False
    forwarded_for: str = ""
    is_forwarded: bool = False
    only_address: str = ""

    @property
    def rate_limit_key(self) -> str:
        """The key under which this client's failed logins are counted, normally its address.

        Cross-site requests are counted separately, so that another site cannot lock out the
        browser's user. Forwarded clients are also counted separately from their forwarder, and
        from connections that claim to be forwarded without a proof.
        """
        if self.is_forwarded:
            kind = "pages" if self.is_cross_site else "clients"
            prefix = "" if self.forwarded_for else "unknown "
            return f"{prefix}{kind} via {client_network(self.address)}"
        return f"pages at {client_network(self.address)}" if self.is_cross_site else self.address


type Peer = LocalRoot | Remote


def peer_of(scope: Scope) -> Peer:
    """Return the client that has sent a request.

    This is the peer stored under PEER in the scope, as for the Unix socket, or else a `Remote` that
    is derived from the connection and the headers.
    """
    client = scope.get("client")
    headers = Headers(scope=scope)
    # Browsers send no Origin header when they load an image or follow a link.
    is_cross_site = is_cross_origin(headers) or headers.get("sec-fetch-site") in {
        "cross-site",
        "same-site",
    }
    address, server = client[0] if client else "", scope.get("server")
    is_loopback = address.startswith(("127.", "::ffff:127."))
    state = scope.get("state", {})
    is_forwarded = FORWARDED_CONNECTION in state
    return scope.get(PEER) or Remote(
        address=address,
        is_cross_site=is_cross_site,
        requested_port=_port_of(headers),
        is_same_machine=not is_forwarded and (is_loopback or bool(server and server[0] == address)),
        forwarded_for=_ip_address(state.get(PROVEN_CLIENT, "")),
        is_forwarded=is_forwarded,
        only_address=host_name_of(headers) if state.get(HAS_ONE_ADDRESS) else "",
    )


def host_name_of(headers: Headers) -> str:
    """Return the Host header without its port; "" if it is missing or malformed."""
    try:
        return urlsplit(f"//{headers.get('host', '')}").hostname or ""
    except ValueError:
        return ""


def _ip_address(header: str) -> str:
    """Return the IP address in a header's value; "" if it is empty or malformed."""
    text = header.partition("%")[0]  # An IPv6 zone can be any text.
    try:
        return str(ipaddress.ip_address(text)) if text else ""
    except ValueError:
        return ""


def _port_of(headers: Headers) -> int | None:
    """Return the port in the Host header; None if it has none or is malformed."""
    try:
        return urlsplit(f"//{headers.get('host', '')}").port
    except ValueError:  # The Host header is malformed.
        return None


def is_cross_origin(headers: Headers) -> bool:
    """Return whether the request has an Origin header that differs from its Host header.

    Only browsers send an Origin header.
    """
    origin = headers.get("origin")
    return origin is not None and origin.partition("://")[2] != headers.get("host", "")


async def wait_for_disconnect(receive: Receive) -> None:
    """Wait until the client has disconnected, discarding any further request data."""
    while (await receive())["type"] != "http.disconnect":
        pass
