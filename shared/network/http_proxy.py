"""The pool's outbound HTTP proxy: the hosts that it applies to, and its use by urllib and programs.

Only requests that leave the pool are given a proxy (docs/design/api.md#the-http-proxy). Host names
and addresses are compared as they are written in the URL, because restic and apt do the same.
"""

import base64
import re
import ssl
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import Final, Self
from urllib.parse import quote, urlsplit
from urllib.request import (
    BaseHandler,
    HTTPSHandler,
    OpenerDirector,
    ProxyHandler,
    Request,
    build_opener,
)

from shared.network.outside_servers import outside_context

# These would refer to the proxy's own machine or link. apt does not understand networks.
_LOCAL_HOSTS: Final = (
    "localhost",
    "127.0.0.1",
    "127.0.0.0/8",
    "::1",
    "169.254.0.0/16",
    "fe80::/10",
)
_VARIABLE: Final = re.compile("(https?|all|no)_proxy", re.IGNORECASE)


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpProxy:
    """An HTTP proxy with its credentials.

    Attributes:
        url: http://HOST:PORT.
        exceptions: the domains, IP addresses and networks that are contacted directly. They include
            the pool's machines.
    """

    url: str
    user: str = ""
    password: str = field(default="", repr=False)
    exceptions: tuple[str, ...] = ()

    @classmethod
    def from_map(cls, values: Mapping[str, str]) -> Self | None:
        """Return the proxy that `to_map` has described, or None for an empty map."""
        if not values:
            return None
        exceptions = tuple(filter(None, values.get("exceptions", "").split(",")))
        user, password = values.get("user", ""), values.get("password", "")
        return cls(url=values["url"], user=user, password=password, exceptions=exceptions)

    def to_map(self) -> dict[str, str]:
        """Return the result of `pool.get_proxy_credentials`, which contains the password."""
        login = {"user": self.user, "password": self.password}
        return {"url": self.url, "exceptions": ",".join(self.exceptions), **login}

    def applies_to(self, host: str) -> bool:
        """Return whether requests for a host name or IP address go through the proxy."""
        return not _is_listed(host, (*_LOCAL_HOSTS, *self.exceptions))

    @property
    def headers(self) -> dict[str, str]:
        """The HTTP headers that authenticate a request. Only the proxy may receive them."""
        login = base64.b64encode(f"{self.user}:{self.password}".encode()).decode()
        return {"Proxy-Authorization": f"Basic {login}"} if self.user else {}

    @property
    def variables(self) -> dict[str, str]:
        """The environment variables that make a program use the proxy. They have the password."""
        login = f"{quote(self.user, safe='')}:{quote(self.password, safe='')}@" if self.user else ""
        values = dict.fromkeys(("http_proxy", "https_proxy"), self.url.replace("//", f"//{login}"))
        values["no_proxy"] = ",".join((*_LOCAL_HOSTS, *self.exceptions))
        return values | {name.upper(): value for name, value in values.items()}


# Returns the pool's current proxy, or None if it has none.
ProxySource = Callable[[], Awaitable[HttpProxy | None]]


async def no_proxy() -> None:
    """Return None: the `ProxySource` of a pool without a proxy."""


def without_proxy_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a program that must connect directly."""
    return {name: value for name, value in environment.items() if not _VARIABLE.fullmatch(name)}


def url_opener(
    proxy: HttpProxy | None, context: ssl.SSLContext | None = None, *handlers: BaseHandler
) -> OpenerDirector:
    """Return a urllib opener that uses `proxy`, or without one the process's proxy variables."""
    routing = _PoolProxyHandler(proxy) if proxy else _VariablesProxyHandler()
    opener = build_opener(routing, HTTPSHandler(context=context or outside_context()), *handlers)
    # Cloudflare, which serves Discord among others, blocks urllib's own name.
    opener.addheaders = [("User-Agent", "vmpool")]
    return opener


class _PoolProxyHandler(ProxyHandler):
    """Routes each request, including each redirect, regardless of the process's variables."""

    def __init__(self, proxy: HttpProxy) -> None:
        super().__init__({})
        self._proxy = proxy

    def default_open(self, request: Request) -> None:
        if self._proxy.applies_to(urlsplit(request.full_url).hostname or ""):
            request.set_proxy(urlsplit(self._proxy.url).netloc, "http")
            for name, value in self._proxy.headers.items():
                request.add_unredirected_header(name, value)


class _VariablesProxyHandler(ProxyHandler):
    """Extends urllib's use of the proxy variables to networks in no_proxy, and to local hosts."""

    proxies: dict[str, str]

    def proxy_open(self, req: Request, proxy: str, type: str) -> object:
        exceptions = (*_LOCAL_HOSTS, *self.proxies.get("no", "").split(","))
        is_direct = _is_listed(urlsplit(req.full_url).hostname or "", exceptions)
        return None if is_direct else super().proxy_open(req, proxy, type)


def _is_listed(host: str, entries: tuple[str, ...]) -> bool:
    """Return whether an address is in one of the networks, or a name in one of the domains."""
    try:
        address = ip_address(host)
    except ValueError:
        return f".{host.lower().rstrip('.')}".endswith(tuple(f".{each}" for each in entries))
    for entry in entries:
        with suppress(ValueError):
            if address in ip_network(entry):
                return True
    return False
