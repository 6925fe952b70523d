"""API methods for the pool's outbound HTTP proxy, whose password never enters the event log."""

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from typing import Final

from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import STRING, Audit, map_of, secret_call
from shared.limits.names import is_dns_name
from shared.xenapi.enums import Role
from shared.xenapi.errors import InvalidValue
from shared.xenapi.refs import PoolRef

# The key of `pool.http_proxy` that identifies the password in the secret store.
PASSWORD_ID: Final = "password_id"  # noqa: S105 - a key, not a password
EXCEPTIONS_MAX: Final = 200
LOGIN_CHARACTERS_MAX: Final = 255
_KEYS: Final = ("url", "user", "password", "exceptions")
_URL: Final = re.compile(r"http://(?:([^:]+)|\[([0-9a-f.]*:[0-9a-f:.]+)\]):([0-9]{1,5})")
_PORTS: Final = range(1, 65_536)


@call(
    secret_call,
    name="set_http_proxy",
    audit=Audit.OWN_EVENT,
    role=Role.POOL_ADMIN,
    errors=("HANDLE_INVALID", "INVALID_VALUE", "OPERATION_NOT_ALLOWED"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class SetHttpProxy:
    """vmpool extension: set the proxy for HTTP and HTTPS requests that leave the pool.

    The keys are url (http://HOST:PORT), user, password and exceptions (comma-separated domains, IP
    addresses and networks). Omitted keys keep their values, and an empty url removes the proxy.
    Another url or user needs the password again. The masters store it outside the event log.
    Webhooks use the proxy too. See docs/how-to/configure-hosts.md#http-proxy.
    """

    self: PoolRef
    value: dict[str, str]


@call(
    secret_call,
    name="get_proxy_credentials",
    audit=Audit.SECRET,
    role=Role.POOL_ADMIN,
    returns=map_of(STRING, STRING),
    errors=("OPERATION_NOT_ALLOWED",),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetProxyCredentials:
    """vmpool extension: return the HTTP proxy with its password, for backup jobs and updates.

    The exceptions include the pool's machines. The result is empty if the pool has no proxy.
    """


def changed_proxy(
    current: Mapping[str, str], changes: Mapping[str, str], *, password_id: str
) -> dict[str, str]:
    """Return `pool.http_proxy` after the changes. A new password gets the ID `password_id`.

    Raises:
        InvalidValue: a change is invalid. The error omits the value, which may contain a password.
    """
    if any(key not in _KEYS for key in changes):
        raise InvalidValue("value", f"the valid keys are {', '.join(_KEYS)}")
    if changes.get("url") == "":
        return {}
    url, user, password, exceptions = ({**current, **changes}.get(key, "") for key in _KEYS)
    url = _normalize_url(url)
    for key, text in (("user", user), ("password", password)):
        if len(text) > LOGIN_CHARACTERS_MAX or not text.isprintable():
            raise InvalidValue(key, f"use at most {LOGIN_CHARACTERS_MAX} printable characters")
    if ":" in user or (password and not user):
        raise InvalidValue("user", "give a user name without a colon, and the password separately")
    if user and not password and (url, user) != (current.get("url"), current.get("user")):
        raise InvalidValue("password", "give the user and the password for this proxy, or no user")
    entries = exceptions.lower().replace(",", " ").split()
    if len(entries) > EXCEPTIONS_MAX:
        raise InvalidValue("exceptions", f"give at most {EXCEPTIONS_MAX} entries")
    normalized = (_normalize_exception(x, number) for number, x in enumerate(entries, 1))
    proxy = {"url": url, "user": user, "exceptions": ",".join(dict.fromkeys(normalized))}
    return proxy | (
        {PASSWORD_ID: password_id if password else current[PASSWORD_ID]} if user else {}
    )


def _normalize_url(url: str) -> str:
    found = _URL.fullmatch(url.strip().lower().removesuffix("/"))
    if found and int(found[3]) in _PORTS:
        host = found[1] or found[2]
        if is_dns_name(host) or _is_address(host):
            return found[0]
    raise InvalidValue("url", "use the form http://HOST:PORT, without a user name or password")


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return "%" not in text


def _normalize_exception(entry: str, number: int) -> str:
    if is_dns_name(domain := entry.removeprefix("*.").strip(".")):
        return domain
    if _is_address(entry.partition("/")[0]):
        with suppress(ValueError):
            return str(ip_network(entry, strict=False) if "/" in entry else ip_address(entry))
    raise InvalidValue(
        "exceptions", f"entry {number} is not a domain, an IP address or a network like 10.0.0.0/8"
    )
