"""API methods that configure the pool's LDAP directory or Active Directory.

See docs/design/access-control.md#users.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import Audit, StringMap, derived, secret_call
from pool_master.core.state.directory import DirectoryConfig, DirectoryType
from pool_master.core.state.pool import Pool
from shared.xenapi.enums import Role
from shared.xenapi.errors import ValueNotSupported
from shared.xenapi.refs import PoolRef

# XenServer's keys for the account that searches the directory.
BIND_USER: Final = "user"
BIND_PASSWORD: Final = "pass"  # noqa: S105 - the name of a key
CERTIFICATE: Final = "ca-certificate"
KEYS: Final = (
    *("url", CERTIFICATE, BIND_USER, BIND_PASSWORD, "base", "user-dn", "user-filter"),
    *("group-base", "group-filter", "group-attribute"),
)
SERVERS_MAX: Final = 3
VALUE_CHARACTERS_MAX: Final = 1_000
CERTIFICATE_CHARACTERS_MAX: Final = 20_000
_URL: Final = re.compile(r"ldaps?://([\w.-]+|\[[0-9a-fA-F:.]+\])(?::(\d{1,5}))?/?", re.ASCII)
_DOMAIN: Final = re.compile(r"[\w-]+(\.[\w-]+)*", re.ASCII)
# The pool's settings contain these two, and a login recognizes them (directory_search.py).
LDAP_GROUP_FILTER: Final = (
    "(|(member={})(uniqueMember={})(&(objectClass=posixGroup)(|(memberUid={})(gidNumber={}))))"
)
# Security groups only, including nested ones (LDAP_MATCHING_RULE_IN_CHAIN).
AD_GROUP_FILTER: Final = (
    "(&(groupType:1.2.840.113556.1.4.803:=2147483648)(member:1.2.840.113556.1.4.1941:={}))"
)
_LDAP_DEFAULTS: Final = {
    "user-filter": "(uid={})",
    "group-filter": LDAP_GROUP_FILTER,
    "group-attribute": "cn",
}
_AD_DEFAULTS: Final = {
    "user-filter": "(&(objectCategory=person)(objectClass=user)(sAMAccountName={}))",
    "group-filter": AD_GROUP_FILTER,
    # Unlike cn, it is unique in the domain: a group in another OU cannot take the name.
    "group-attribute": "sAMAccountName",
}


@call(
    secret_call,
    of="pool",
    name="enable_external_auth",
    audit=Audit.OWN_EVENT,
    role=Role.POOL_ADMIN,
    errors=(
        *("HANDLE_INVALID", "OPERATION_NOT_ALLOWED"),
        *("POOL_AUTH_ENABLE_FAILED", "VALUE_NOT_SUPPORTED"),
    ),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class EnableExternalAuth:
    """Let the users of an LDAP directory log in, replacing any earlier settings.

    `auth_type` is LDAP, or AD with the domain as `service_name`. The keys of `config` are url,
    ca-certificate, user, pass, base, user-dn, user-filter, group-base, group-filter and
    group-attribute. The leader tests the settings first. The password is not written to the event
    log. For AD, the pool does not join the domain, but stores `user` and `pass` to search it over
    LDAP. The other keys are the options of the command (docs/reference/accounts.md#directories).
    """

    pool: PoolRef
    config: dict[str, str] = field(repr=False)
    service_name: str
    auth_type: str


@call(
    secret_call,
    of="pool",
    name="disable_external_auth",
    audit=Audit.OWN_EVENT,
    role=Role.POOL_ADMIN,
    errors=("HANDLE_INVALID",),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class DisableExternalAuth:
    """Remove the pool's LDAP directory, and end the sessions of its users.

    `config` is ignored. Subjects keep their roles.
    """

    pool: PoolRef
    config: dict[str, str] = field(default_factory=dict, repr=False)


def directory_of(pool: Pool) -> DirectoryConfig | None:
    """Return the pool's LDAP directory settings, or None if there are none.

    The result is also None on a master that has not read the event log, and so has no pool record.
    """
    return pool.record.directory if pool.pools else None


def directory_config(request: EnableExternalAuth, password_id: str) -> DirectoryConfig:
    """Return the validated settings of a request, with the defaults of its `auth_type`.

    `password_id` identifies the stored bind password. It is used only if the request has a bind
    user.

    Raises:
        ValueNotSupported: a setting is unknown, missing or malformed.
    """
    if request.auth_type.upper() not in set(DirectoryType):
        raise ValueNotSupported("auth_type", request.auth_type[:100], "use LDAP or AD")
    auth_type = DirectoryType(request.auth_type.upper())
    requested = {key: value for key, value in request.config.items() if value}
    _validate_texts(requested, request.service_name)
    if auth_type is DirectoryType.AD:
        settings = _with_domain_defaults(requested, request.service_name)
    else:
        settings = _LDAP_DEFAULTS | requested
    _validate_settings(settings)
    return DirectoryConfig(
        auth_type=auth_type,
        service_name=request.service_name,
        urls=_parse_urls(settings["url"]),
        ca_certificate=settings.get(CERTIFICATE, ""),
        bind_dn=settings.get(BIND_USER, ""),
        bind_password_id=password_id if BIND_USER in settings else "",
        user_dn=settings.get("user-dn", ""),
        user_base=settings["base"],
        user_filter=settings["user-filter"],
        group_base=settings.get("group-base", settings["base"]),
        group_filter=settings["group-filter"],
        group_attribute=settings["group-attribute"],
    )


def _validate_texts(requested: Mapping[str, str], service_name: str) -> None:
    """Check keys, lengths and characters. Errors omit the values, which include a password.

    Raises:
        ValueNotSupported: a check fails, or the CA certificate contains a private key.
    """
    for key in requested:
        if key not in KEYS:
            raise ValueNotSupported("config", key[:100], f"the keys are {', '.join(KEYS)}")
    for key, value in (*requested.items(), ("service_name", service_name)):
        limit = CERTIFICATE_CHARACTERS_MAX if key == CERTIFICATE else VALUE_CHARACTERS_MAX
        text = "".join(value.split()) if key == CERTIFICATE else value
        if len(value) > limit or not text.isprintable():
            raise ValueNotSupported("config", key, f"use at most {limit} printable characters")
    if "PRIVATE KEY" in requested.get(CERTIFICATE, ""):
        reason = "it contains a private key: give only certificates"
        raise ValueNotSupported("config", CERTIFICATE, reason)


def _with_domain_defaults(requested: dict[str, str], domain: str) -> dict[str, str]:
    """Add the Active Directory defaults for `domain`, and qualify the bind user with it.

    A bind user that is already qualified stays unchanged.

    Raises:
        ValueNotSupported: `domain` is not a DNS name, or there is no bind user.
    """
    if not _DOMAIN.fullmatch(domain):
        raise ValueNotSupported("service_name", domain, "use the DNS name of the domain")
    if BIND_USER not in requested:
        reason = "Active Directory needs an account that may search it"
        raise ValueNotSupported("config", BIND_USER, reason)
    user = requested[BIND_USER]
    base = ",".join(f"dc={label}" for label in domain.split("."))
    is_qualified = any(character in user for character in "@\\=")
    defaults = _AD_DEFAULTS | {"url": f"ldaps://{domain}", "base": base}
    return defaults | requested | {BIND_USER: user if is_qualified else f"{user}@{domain}"}


def _validate_settings(settings: Mapping[str, str]) -> None:
    for key in ("url", "base"):
        if key not in settings:
            raise ValueNotSupported("config", key, "this key is required")
    if (BIND_USER in settings) != (BIND_PASSWORD in settings):
        raise ValueNotSupported("config", BIND_USER, "give both user and pass, or neither")
    for key in ("user-dn", "user-filter", "group-filter"):
        if "{}" not in settings.get(key, "{}"):
            raise ValueNotSupported(key, settings[key], "it must contain {} for the user")


def _parse_urls(text: str) -> tuple[str, ...]:
    urls = tuple(text.replace(",", " ").split())
    matches = [_URL.fullmatch(url) for url in urls]
    is_valid = all(match and 0 < int(match[2] or 1) < 2**16 for match in matches)
    if not (is_valid and 0 < len(urls) <= SERVERS_MAX):
        reason = (
            f"give up to {SERVERS_MAX} addresses such as ldaps://HOST, or ldap://HOST for StartTLS"
        )
        raise ValueNotSupported("config", "url", reason)
    return urls


def _configuration(pool: Pool, _record: object) -> dict[str, str]:
    """Return host.external_auth_configuration: the LDAP settings without password and CA.

    Empty settings are omitted. The result is empty if the pool has no LDAP directory.
    """
    config = pool.record.directory
    if config is None:
        return {}
    settings = {
        "url": " ".join(config.urls),
        BIND_USER: config.bind_dn,
        "base": config.user_base,
        "user-dn": config.user_dn,
        "user-filter": "" if config.user_dn else config.user_filter,
        "group-base": config.group_base,
        "group-filter": config.group_filter,
        "group-attribute": config.group_attribute,
    }
    return {key: value for key, value in settings.items() if value}


# XenAPI shows the pool's settings on every host.
EXTERNAL_AUTH_FIELDS: Final = (
    derived(
        "external_auth_type",
        str,
        "the type of the pool's external authentication, LDAP or AD; empty if it is disabled",
        lambda pool, _host: pool.record.directory.auth_type.value if pool.record.directory else "",
    ),
    derived(
        "external_auth_service_name",
        str,
        "the name of the pool's LDAP directory or Active Directory domain",
        lambda pool, _host: pool.record.directory.service_name if pool.record.directory else "",
    ),
    derived(
        "external_auth_configuration",
        StringMap,
        "the settings of the pool's LDAP directory, without the password and certificates",
        _configuration,
    ),
)
