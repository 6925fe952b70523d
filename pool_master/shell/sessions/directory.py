"""Verifies passwords and looks up groups in an LDAP directory or Active Directory.

Every connection uses TLS with a verified certificate before it carries a password: ldaps://
directly, ldap:// by StartTLS. Referrals are not followed, because they would send passwords to
other servers. ldap3 blocks, so it runs in a separate thread pool. An unresponsive directory
therefore does not occupy the threads that hash local passwords.
"""

import asyncio
import os
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, TypeVar
from urllib.parse import urlsplit

import structlog

from pool_master.core.api.accounts.external_auth import AD_GROUP_FILTER
from pool_master.core.state.directory import DirectoryConfig
from pool_master.shell.sessions.directory_search import DirectorySearch, Entry, escape, fill_filter
from pool_master.shell.sessions.external_users import ExternalUser
from shared.process.threads import SharedExecutor

log = structlog.get_logger(__name__)

# The timeout for all requests of one login to one server. ldap3 requires an integer.
SERVER_TIMEOUT_S: Final = 5
NAME_CHARACTERS_MAX: Final = 256
OPENLDAP_CONFIG: Final = Path("/etc/ldap/ldap.conf")
_EXECUTOR: Final = SharedExecutor(8, thread_name_prefix="directory")
# Result codes of RFC 4511.
_SUCCESS: Final = 0
_SIZE_LIMIT_EXCEEDED: Final = 4
_BUSY_OR_UNAVAILABLE: Final = (51, 52)

Result = TypeVar("Result")


class DirectoryUnavailable(Exception):
    """The directory cannot be queried now. The message is meant for administrators."""


@dataclass(frozen=True, slots=True)
class LdapDirectory:
    """A client for an LDAP directory, which tries the configured servers in order.

    Its methods raise DirectoryUnavailable if no server gives a usable response.
    """

    config: DirectoryConfig
    bind_password: str = field(default="", repr=False)

    async def authenticate(self, name: str, password: str) -> ExternalUser | None:
        """Verify a user's password, and return the user's names and groups.

        The result is None if the user or the password is wrong. An empty or malformed name or
        password is rejected without a query.
        """
        # LDAP treats a bind with an empty password as anonymous, and reports success. Some
        # servers cut a password at a NUL character.
        if not password or "\0" in password:
            return None
        if not name.strip() or not name.isprintable() or len(name) > NAME_CHARACTERS_MAX:
            return None
        return await self._query(lambda connection: connection.authenticate(name.strip(), password))

    async def check(self) -> None:
        """Test the certificate, the bind account and the search settings."""
        await self._query(_Connection.check)

    async def _query(self, query: Callable[[_Connection], Result]) -> Result:
        """Run a blocking query in a thread, on each server in turn until one responds.

        Each server has SERVER_TIMEOUT_S, and each failure is logged.

        Raises:
            DirectoryUnavailable: all servers have failed.
        """
        failures, loop = [], asyncio.get_running_loop()
        for url in self.config.urls:
            connection = _Connection(self, url)
            try:
                async with asyncio.timeout(SERVER_TIMEOUT_S):
                    return await loop.run_in_executor(_EXECUTOR, connection.run, query)
            except (TimeoutError, DirectoryUnavailable) as error:
                why = str(error) or f"no response within {SERVER_TIMEOUT_S} s"
                log.warning("directory.unavailable", url=url, why=why)
                failures.append(f"{url}: {why}")
            finally:
                connection.abort()
        raise DirectoryUnavailable("; ".join(failures))


class _Connection:
    """One connection to one LDAP server. All methods except `abort` block."""

    def __init__(self, directory: LdapDirectory, url: str) -> None:
        self._config = directory.config
        self._bind_password = directory.bind_password
        self._url = urlsplit(url)
        self._ldap: Any = None
        self._socket: ssl.SSLSocket | None = None
        self._is_aborted = False

    def run(self, query: Callable[[_Connection], Result]) -> Result:
        """Connect, return the result of the query, and disconnect.

        Raises:
            DirectoryUnavailable: a network, TLS or LDAP error has occurred.
        """
        import ldap3  # noqa: PLC0415 - slow to import, and most pools have no directory
        from ldap3.core.exceptions import LDAPException  # noqa: PLC0415
        from pyasn1.error import PyAsn1Error  # noqa: PLC0415

        try:
            self._open(ldap3)
            return query(self)
        # ldap3 raises the last two for a response that is not LDAP.
        except (LDAPException, PyAsn1Error, OSError, ValueError, LookupError) as error:
            raise DirectoryUnavailable(str(error) or type(error).__name__) from error
        finally:
            if self._ldap is not None and self._ldap.socket is not None:
                self._ldap.socket.close()

    def abort(self) -> None:
        """Make the thread's socket operations fail, so that a slow server cannot block it."""
        self._is_aborted = True
        if stream := self._socket or (self._ldap and self._ldap.socket):
            with suppress(OSError):
                # Not SSLSocket.shutdown, which would switch the socket back to plain text.
                socket.socket.shutdown(stream, socket.SHUT_RDWR)

    def _open(self, ldap3: Any) -> None:
        """Connect to the server, and establish TLS with a verified certificate."""
        is_ldaps = self._url.scheme == "ldaps"
        tls = ldap3.Tls(validate=ssl.CERT_REQUIRED)
        # ldap3 matches host names itself, and cannot match IP addresses from Python 3.12 on.
        tls.wrap_socket = self._wrap_socket
        server = ldap3.Server(
            self._url.hostname,
            port=self._url.port or (636 if is_ldaps else 389),
            use_ssl=is_ldaps,
            tls=tls,
            get_info=ldap3.NONE,
            connect_timeout=SERVER_TIMEOUT_S / 2,  # leaves time for a second address of the name
        )
        # ldap3 calls this for each address that it has tried, and leaves a failed socket open.
        server.update_availability = self._close_failed_socket
        self._ldap = ldap3.Connection(
            server,
            auto_referrals=False,
            auto_range=False,
            check_names=False,
            read_only=True,
            receive_timeout=SERVER_TIMEOUT_S,
        )
        self._ldap.open(read_server_info=False)
        if not is_ldaps and not self._ldap.start_tls(read_server_info=False):
            raise DirectoryUnavailable("the server refuses StartTLS")

    def _close_failed_socket(self, _address: object, is_connected: object) -> None:
        if not is_connected and self._ldap.socket is not None:
            self._ldap.socket.close()

    def _wrap_socket(self, connection: Any, **_options: bool) -> None:
        connection.socket = self._socket = _tls_context(self._config.ca_certificate).wrap_socket(
            connection.socket, server_hostname=self._url.hostname, do_handshake_on_connect=False
        )
        try:
            if self._is_aborted:
                raise TimeoutError
            self._socket.do_handshake()
        except OSError:
            self._socket.close()
            raise

    def authenticate(self, name: str, password: str) -> ExternalUser | None:
        """Verify a password by binding as its user. Return None if the user or it is wrong."""
        search = DirectorySearch(self._config, self)
        self._bind_service_account()
        dn = search.find_user(name)
        if dn is None or not self._bind(dn, password):
            return None
        # Either account may be the only one that can read an attribute, such as tokenGroups.
        attributes = search.read_user(dn).attributes
        if self._config.bind_dn:
            self._bind_service_account()
            attributes = {**attributes, **search.read_user(dn).attributes}
        return search.describe(Entry(dn, attributes), name)

    def check(self) -> None:
        """Test the group filter's syntax, the bind account and the searches; raise on a failure.

        Searches that may need a user's credentials are skipped if there is no bind account.
        """
        from ldap3.operation.search import parse_filter  # noqa: PLC0415

        config = self._config
        parse_filter(config.group_filter, None, False, False, None, False)
        # Without a bind account, only a user may be allowed to search for groups.
        if config.bind_dn or not config.user_dn:
            self._bind_service_account()
            query = config.user_filter.replace("{}", escape("vmpool"))
            self.search(config.user_base, query, limit=1)
        if config.bind_dn and config.group_filter == AD_GROUP_FILTER:
            self.search(config.group_base, "(sAMAccountName=vmpool)", limit=1)
        elif config.bind_dn:
            query = fill_filter(config.group_filter, lambda _: [config.user_base])
            self.search(config.group_base, query, limit=1)

    def _bind_service_account(self) -> None:
        dn = self._config.bind_dn
        if dn and not self._bind(dn, self._bind_password):
            raise DirectoryUnavailable(f"the server rejects the account {dn} or its password")

    def _bind(self, dn: str, password: str) -> bool:
        """Authenticate as `dn`, and return whether the server has accepted the password.

        Raises:
            DirectoryUnavailable: the server reports that it is busy or unavailable.
        """
        ldap = self._ldap
        # Pass bytes, because ldap3 would normalize a string, possibly to an empty password.
        ldap.authentication, ldap.user = "SIMPLE", dn
        ldap.password = password.encode(errors="replace")
        ldap.bind(read_server_info=False)
        if ldap.result["result"] in _BUSY_OR_UNAVAILABLE:
            raise DirectoryUnavailable(ldap.result["description"])
        return bool(ldap.result["result"] == _SUCCESS)

    def search(self, base: str, query: str, *attributes: str, limit: int) -> list[Entry]:
        """Return up to `limit` entries below `base` that match a filter.

        Raises:
            DirectoryUnavailable: the server reports an error.
        """
        self._ldap.search(
            base, query, attributes=[*attributes], size_limit=limit, time_limit=SERVER_TIMEOUT_S
        )
        if self._ldap.result["result"] not in {_SUCCESS, _SIZE_LIMIT_EXCEEDED}:
            why = self._ldap.result["description"]
            raise DirectoryUnavailable(f"the search below {base} failed: {why}")
        return self._entries()

    def read(self, dn: str, *attributes: str) -> Entry:
        """Return one entry, without the attributes that cannot be read."""
        from ldap3.core.exceptions import LDAPInvalidDnError  # noqa: PLC0415

        with suppress(LDAPInvalidDnError):  # `user_dn` may give a principal name.
            self._ldap.search(dn, "(objectClass=*)", "BASE", attributes=[*attributes])
            if self._ldap.result["result"] in _BUSY_OR_UNAVAILABLE:
                raise DirectoryUnavailable(self._ldap.result["description"])
            return next(iter(self._entries()), Entry(dn, {}))
        return Entry(dn, {})

    def _entries(self) -> list[Entry]:
        return [
            Entry(x["dn"], {name.lower(): y for name, y in x["raw_attributes"].items() if y})
            for x in self._ldap.response or ()
            if x["type"] == "searchResEntry"
        ]


def _tls_context(ca_certificate: str) -> ssl.SSLContext:
    """Return a TLS context that trusts `ca_certificate`.

    If that is empty, it trusts the CAs in OpenLDAP's client settings, or else those of the system.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # Lets an administrator pin an intermediate CA or the server's own certificate.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if ca_certificate:
        context.load_verify_locations(cadata=ca_certificate.encode("ascii", "ignore").decode())
        return context
    file, directory = _openldap_setting("TLS_CACERT"), _openldap_setting("TLS_CACERTDIR")
    files = [Path(file)] if file else []
    files += sorted(Path(directory).glob("*")) if directory else []
    for path in files:
        with suppress(OSError):  # A certificate that is not loaded is not trusted.
            context.load_verify_locations(cafile=path)
    if not (file or directory):
        context.load_default_certs()
    return context


def _openldap_setting(name: str) -> str:
    """Return the OpenLDAP client setting `name`, or "" if it is not set.

    The environment variable `LDAP<name>` takes precedence over the file OPENLDAP_CONFIG.
    """
    value = ""
    with suppress(OSError):
        for line in OPENLDAP_CONFIG.read_text(errors="replace").splitlines():
            words = line.split(maxsplit=1)
            if len(words) == 2 and words[0].upper() == name:
                value = words[1].strip()
    return os.environ.get(f"LDAP{name}", value)
