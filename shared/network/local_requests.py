"""Distinguishes a local program's HTTP request from one that a web page makes in a browser.

A browser on this machine connects from the loopback address on behalf of any page that it shows, so
that address alone proves nothing. A page has two ways to send a request here:

- It names this server in the URL. The browser then adds `Origin` or `Sec-Fetch-Site`.
- It lets its own DNS name resolve to the loopback address (DNS rebinding). Over plain HTTP the
  browser adds neither header, but `Host` has the page's name. Over HTTPS the browser rejects this
  server's certificate for that name, and it always adds `Sec-Fetch-Site`.

A page cannot set or remove any of these headers.
"""

import socket
from collections.abc import Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

HOSTS_FILE: Final = Path("/etc/hosts")
_HOSTS_CHARACTERS_MAX: Final = 64 * 1024


def may_come_from_web_page(headers: Mapping[str, str], *, is_encrypted: bool) -> bool:
    """Return whether a script or form on a web page may have made this HTTP request.

    That is the case if the Origin or Sec-Fetch-Site header shows it, or if the request came without
    TLS (`is_encrypted`) and its Host header permits DNS rebinding. Header names are in lower case.
    """
    # The value is "none" if the user has typed the URL.
    if "origin" in headers or headers.get("sec-fetch-site", "none") != "none":
        return True
    return not is_encrypted and not _is_independent_of_dns(headers.get("host", ""))


def _is_independent_of_dns(host: str) -> bool:
    """Return whether a Host header is empty, an IP address, or a name that this machine defines.

    These names are "localhost", the machine's host name and the entries of /etc/hosts. A port is
    ignored, and a malformed header gives False.
    """
    try:
        name = (urlsplit(f"//{host}").hostname or "").removesuffix(".")
    except ValueError:
        return False
    try:
        ip_address(name)
    except ValueError:
        return name in {"", "localhost", socket.gethostname().lower()} or name in _static_names()
    return True


def _static_names() -> list[str]:
    try:
        with HOSTS_FILE.open(encoding="utf-8", errors="replace") as file:
            lines = file.readlines(_HOSTS_CHARACTERS_MAX)
    except OSError:
        return []
    return [name for line in lines for name in line.partition("#")[0].lower().split()[1:]]
