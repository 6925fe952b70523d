"""The XenAPI client, which logs in to the pool's leader and follows leader changes.

A XenAPI error is raised as `ApiError`, and a connection failure as `Unreachable`. The client
follows a standby master's HOST_IS_SLAVE redirect to the leader. It asks the standby to forward its
connections instead if it was given only one server, or if it cannot reach the leader
(docs/design/access-control.md#certificates-and-forwarding).
"""

import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from threading import RLock
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from shared.xenapi.paths import HOST_TRANSFER_PATH
from vmpool.client.errors import (
    ApiError,
    ClientError,
    NoResponse,
    Unreachable,
    is_leader_unavailable,
)
from vmpool.client.second_factor import needs_code
from vmpool.client.settings import Target
from vmpool.client.tables import read_tables

if TYPE_CHECKING:
    import http.client
    import socket

    from vmpool.client.connections import Session

API_VERSION: Final = "2.21"
ORIGINATOR: Final = "vmpool-client"
# Longer than the longest time for which a server queues a call.
RESPONSE_TIMEOUT_S: Final = 7_300.0
# The time by which a busy server may exceed the timeout that a call has requested.
RESPONSE_MARGIN_S: Final = 10.0
REFERENCE_PREFIX: Final = "OpaqueRef:"
# The field and the form of an object's name in a message, by class.
_NAME_FIELDS: Final = {
    **dict.fromkeys(
        ("vm", "host", "sr", "vdi", "network", "task", "pci_group"), ("name_label", "{}")
    ),
    "vbd": ("userdevice", "drive {}"),
    "vif": ("device", "network interface {}"),
    "pif": ("device", "{}"),
}
NULL: Final = "OpaqueRef:NULL"
# During a leader change, a master may redirect to one that is no longer the leader.
REDIRECTS_MAX: Final = 3
LEADER_WAIT_TIMEOUT_S: Final = 60.0
LEADER_RETRY_DELAY_S: Final = 0.5
_GETTER_PREFIXES: Final = ("get_", "ha_get_")


class PoolClient:
    """A session with the pool's leader, which logs in on demand.

    Threads may share a client for `call` and `connection`, which a lock serializes.

    Attributes:
        repeats_reads: Whether a getter waits for the next leader, instead of failing with the last.
    """

    def __init__(self, target: Target, *, response_timeout_s: float = RESPONSE_TIMEOUT_S) -> None:
        self._target = target
        self.repeats_reads = False
        # The target as it is used for connections.
        is_forwarded = len(target.servers) == 1 and not (target.is_fixed or target.machine)
        self._route = replace(target, is_forwarded=is_forwarded)
        self._unreachable_hosts: set[str] = set()
        self._response_timeout_s = response_timeout_s
        self._session: Any = None
        self._lock = RLock()
        self.server = target.servers[0]

    @property
    def target(self) -> Target:
        """The addresses and credentials with which this client logs in."""
        return self._target

    @property
    def session_ref(self) -> str:
        """The reference of the current session, or "" while there is none."""
        session = self._session
        return "" if session is None else str(session.handle)

    def extends_leader_wait(self, _overdue_s: float, /) -> bool:
        """Return whether a wait for the leader continues this long after LEADER_WAIT_TIMEOUT_S."""
        return False

    def login(self) -> None:
        """Log in at the first server that responds, following its redirect to the leader.

        A server that has no leader yet is skipped. A fixed target does not follow redirects. The
        user may be prompted for a one-time code.

        Raises:
            ApiError: The login was rejected, or the pool has no leader yet.
            Unreachable: No server responds.
        """
        failures: list[Unreachable] = []
        booting: ApiError | None = None
        for server in self._target.servers:
            try:
                self._login_following_redirects(server)
            except Unreachable as failure:
                failures.append(failure)
            except ApiError as refusal:
                if refusal.code != "HOST_STILL_BOOTING":
                    raise
                booting = refusal  # Only this server may be isolated, so try the others.
            else:
                return
        if booting:
            raise booting
        reasons = "; ".join(str(failure) for failure in failures)
        is_unresponsive = all(isinstance(failure, NoResponse) for failure in failures)
        remedy = f": {self._target.remedy}" if is_unresponsive and self._target.remedy else ""
        raise Unreachable(f"{reasons}{remedy}")

    def call(self, method: str, *parameters: Any) -> Any:
        """Call an API method, and return its result.

        If the session has expired or the leader has changed, log in again and retry once. A fixed
        target does not follow a leader change. An `Async.` call is also repeated if the leader
        fails before it responds, and still starts only one task. So is a getter, with
        `repeats_reads`.

        Raises:
            ApiError: The pool returned an error.
            Unreachable: The connection failed. The call may or may not have been executed.
        """
        with self._lock:
            if method.startswith("Async."):
                if self._session is None:
                    self.login()  # Nothing has been sent yet, so a failure need not be waited out.
                return self._call_next_leader(method, parameters, os.urandom(16).hex())
            if self.repeats_reads and method.partition(".")[2].startswith(_GETTER_PREFIXES):
                return self._call_next_leader(method, parameters)
            return self._call(method, parameters)

    def _call_next_leader(self, method: str, parameters: Iterable[Any], key: str = "") -> Any:
        """Send a call until a leader responds, always with the same idempotency `key`.

        The last error is raised if there is no leader for LEADER_WAIT_TIMEOUT_S.
        """
        deadline = 0.0
        while True:
            try:
                return self._call(method, parameters, key)
            except ClientError as error:
                deadline = deadline or time.monotonic() + LEADER_WAIT_TIMEOUT_S
                is_final = self._target.is_fixed or not is_leader_unavailable(error)
                if is_final:
                    raise
                overdue_s = time.monotonic() - deadline
                if overdue_s > 0 and not self.extends_leader_wait(overdue_s):
                    self.repeats_reads = False  # A cleanup must not wait again.
                    raise
            self.disconnect()
            time.sleep(LEADER_RETRY_DELAY_S)

    def _call(self, method: str, parameters: Iterable[Any], key: str = "") -> Any:
        if self._session is None:
            self.login()
        try:
            return self._request(method, parameters, key)
        except ApiError as refusal:
            match refusal.code:
                case "SESSION_INVALID":
                    # The leader may have changed, in which case the login is redirected.
                    self._login_following_redirects(self.server)
                case "HOST_IS_SLAVE" if not self._target.is_fixed:
                    self._follow_redirects(self.server, refusal)
                case _:
                    raise
            return self._request(method, parameters, key)

    def set_other_config_key(self, class_name: str, ref: str, key: str, value: str) -> None:
        """Set a key in an object's other_config, or remove the key if `value` is "".

        This takes two calls, and is for the steps of an update, which may meet a leader of 0.3.0.
        Commands use `Changes`.

        Raises:
            ApiError: The pool rejected the value. The old value has been restored.
        """
        old = self.call(f"{class_name}.get_other_config", ref).get(key) if value else None
        if old == value:
            return
        self.call(f"{class_name}.remove_from_other_config", ref, key)
        try:
            if value:
                self.call(f"{class_name}.add_to_other_config", ref, key, value)
        except ApiError:
            if old is not None:
                self.call(f"{class_name}.add_to_other_config", ref, key, old)
            raise

    def next_events(self, classes: list[str], token: str, seconds: float) -> Any:
        """Call `event.from`, which waits up to `seconds` for events, and return its result.

        A rewound log or a change of the user's grants invalidates `token`. The result then has all
        objects, as for the empty token, and the key "is_reset".

        Raises:
            ApiError: The pool returned an error.
            Unreachable: The connection failed, or the response is more than RESPONSE_MARGIN_S
                overdue.
        """
        if self._session is not None:
            self._session.set_timeout(seconds + RESPONSE_MARGIN_S)
        try:
            return self.call("event.from", classes, token, seconds)
        except ApiError as error:
            if error.code != "EVENTS_LOST" or not token:
                raise
            return self.next_events(classes, "", seconds) | {"is_reset": True}
        finally:
            if self._session is not None:
                self._session.set_timeout(self._response_timeout_s)

    def open_console_socket(self, location: str) -> socket.socket:
        """Return a socket that is connected to the console at `location`, using this session.

        Raises:
            OperationError: The master rejected the request.
            Unreachable: The connection failed.
        """
        from vmpool.client.connections import open_console

        if self._session is None:
            self.login()
        with _translate_errors(self.server):
            return open_console(self._route, self.server, location, self._session.handle)

    def connection(self) -> tuple[http.client.HTTPConnection, str]:
        """Return a new connection to the leader for a transfer, and the session reference to send."""
        from vmpool.client.connections import open_connection

        with self._lock:
            if self._session is None:
                self.login()
            return open_connection(self._route, self.server), self._session.handle

    def host_connection(self, server: str) -> tuple[http.client.HTTPConnection, str]:
        """Return a connection for a transfer that was redirected to `server`, and a path prefix.

        If that host is unreachable or untrusted, the connection is to the API, which forwards
        requests with this prefix to the host. Otherwise the prefix is "".
        """
        from vmpool.client.connections import CONNECT_TIMEOUT_S, open_connection

        connection = open_connection(self._target, server)
        if self._target.machine or self.server.startswith("unix:"):
            return connection, ""  # The client has the same routes as a master.
        if server not in self._unreachable_hosts:
            connection.timeout = CONNECT_TIMEOUT_S
            with suppress(OSError):
                connection.connect()
                return connection, ""
            connection.close()
            self._unreachable_hosts.add(server)
        forwarded = replace(self._target, is_forwarded=True)
        return open_connection(forwarded, self.server), HOST_TRANSFER_PATH

    def translate_errors(self) -> AbstractContextManager[None]:
        """Return a context manager that converts connection errors to `Unreachable`."""
        return _translate_errors(self.server)

    def call_with_password(self, method: str, *parameters: Any) -> Any:
        """Call an API method with the user's password inserted as its first parameter.

        If the pool requires a one-time code, the call is repeated with a code appended to the
        password.
        """
        return self._with_password(lambda password: self.call(method, password, *parameters))[0]

    def _with_password(self, send: Callable[[str], Any]) -> tuple[Any, bool]:
        """Call `send` with the password, and again with a one-time code if the pool requires it.

        Returns:
            The result, and whether a code was used.
        """
        target = self._target
        try:
            return send(target.password), False
        except ApiError as refusal:
            if target.second_factor is None or not needs_code(refusal):
                raise
            return send(target.password + target.second_factor.next_code(target.user)), True

    def disconnect(self) -> None:
        """Close the connection without logging out. The next call logs in again."""
        session, self._session = self._session, None
        if session is not None:
            session.close()

    def logout(self) -> None:
        """Log out, ignoring errors, and close the connection.

        A session that used a one-time code stays valid until `SecondFactor.close`.
        """
        session, self._session = self._session, None
        if session is not None:
            factor = self._target.second_factor
            if factor is None or session.handle not in factor.sessions.values():
                with suppress(ClientError), _translate_errors(self.server):
                    session.call("session.logout", ())
            session.close()

    def _request(self, method: str, parameters: Iterable[Any], key: str) -> Any:
        try:
            with _translate_errors(self.server):
                return self._session.call(method, tuple(parameters), key=key)
        except Unreachable:
            self.disconnect()
            raise

    def _login_following_redirects(self, server: str) -> None:
        try:
            self._login_at(server)
        except ApiError as refusal:
            if refusal.code != "HOST_IS_SLAVE" or self._target.is_fixed:
                raise
            self._follow_redirects(server, refusal)

    def _follow_redirects(self, standby: str, redirect: ApiError) -> None:
        """Log in at the leader that `standby` has named, or else through that standby."""
        for _ in range(REDIRECTS_MAX):
            server = leader_url(standby, _first_parameter(redirect))
            try:
                self._login_at(server)
            except ApiError as refusal:
                if refusal.code != "HOST_IS_SLAVE":
                    raise
                standby, redirect = server, refusal
                continue
            except Unreachable as failure:
                self._login_through(standby, failure)
            return
        raise redirect

    def _login_through(self, standby: str, failure: Unreachable) -> None:
        """Ask a standby to forward the login, and raise the leader's `failure` if it cannot."""
        if self._target.machine or self._route.is_forwarded:
            raise failure
        self._route = replace(self._target, is_forwarded=True)
        try:
            self._login_at(standby)
        except ApiError as refusal:
            if refusal.code == "HOST_IS_SLAVE":
                raise failure from None
            raise

    def _login_at(self, server: str) -> None:
        from vmpool.client.connections import open_session

        session = open_session(self._route, server, self._response_timeout_s)
        try:
            with _translate_errors(server):
                self._authenticate(session, server)
                if self._target.at:
                    # Switch to a session that shows the pool's state at that time.
                    session.login("session.create_historical", (session.handle, self._target.at))
        except ClientError:
            session.close()
            raise
        self.disconnect()
        self._session, self.server = session, server

    def _authenticate(self, session: Session, server: str) -> None:
        """Log `session` in at `server` with the password, and a one-time code if required.

        A code is valid only once, so a session that needed one is cached, and reused while it is
        valid.
        """
        user, factor = self._target.user, self._target.second_factor
        if factor and (handle := factor.sessions.get((server, user))):
            session.handle = handle
            try:
                session.call("session.get_uuid", (handle,))
            except ApiError as refusal:
                if refusal.code != "SESSION_INVALID":
                    raise
            else:
                return

        def log_in(password: str) -> None:
            originator = self._target.machine.originator if self._target.machine else ORIGINATOR
            session.login("session.login_with_password", (user, password, API_VERSION, originator))

        if self._with_password(log_in)[1] and factor:
            factor.sessions[server, user] = session.handle
            factor.logouts.append(partial(_log_out, self._route, server, session.handle))


def _log_out(target: Target, server: str, handle: str) -> None:
    from vmpool.client.connections import open_session

    with suppress(ClientError), closing(open_session(target, server, RESPONSE_MARGIN_S)) as session:
        session.handle = handle
        with _translate_errors(server):
            session.call("session.logout", ())


def leader_url(server: str, address: str) -> str:
    """Return the leader's URL, given the `address` in a HOST_IS_SLAVE error from `server`.

    The scheme and the port default to those of `server`. An address that is already a URL is
    returned unchanged. After a unix: server, the scheme is http.
    """
    if "://" in address:
        return address
    parts = urlsplit(server)
    is_bare_ipv6 = address.count(":") > 1 and not address.startswith("[")
    host = f"[{address}]" if is_bare_ipv6 else address
    has_port = ":" in host.rpartition("]")[2]
    port = f":{parts.port}" if parts.port and not has_port else ""
    scheme = parts.scheme if parts.scheme in {"http", "https"} else "http"
    return f"{scheme}://{host}{port}"


@contextmanager
def open_client(
    target: Target, *, response_timeout_s: float = RESPONSE_TIMEOUT_S
) -> Iterator[PoolClient]:
    """Yield a logged-in client, and log out afterwards.

    If the block raises an `ApiError`, the names of its references are looked up first.
    """
    client = PoolClient(target, response_timeout_s=response_timeout_s)
    try:
        client.login()
        yield client
    except ApiError as refusal:
        client.repeats_reads = False
        add_names(client, refusal)
        raise
    finally:
        client.logout()


def add_names(client: PoolClient, refusal: ApiError) -> None:
    """Look up the names of the references in an error, and store them in its `names`.

    Errors are ignored. One query covers all classes, because the audit log would record a scoped
    user's query for the wrong class as a denial.
    """
    from shared.xenapi.wording import references_in

    if not (refs := references_in(" ".join(refusal.description))):
        return
    fields = {name: [field] for name, (field, _) in _NAME_FIELDS.items()}
    with suppress(ClientError):
        tables = client.call("event.get_tables", fields, refs)["tables"]
        for name, (field, form) in _NAME_FIELDS.items():
            rows = zip(tables[name]["ref"], tables[name][field], strict=True)
            refusal.names |= {ref: form.format(value) for ref, value in rows if value}
        if tables["sr"]["ref"]:
            refusal.names |= read_sr_names(client)


def name_of(client: PoolClient, ref: str) -> str:
    """Return the name of the VM, host, SR, network, task or PCI group with this reference, or "".

    The result is also "" if the lookup fails.
    """
    for class_name in ("VM", "host", "SR", "network", "task", "PCI_group"):
        with suppress(ClientError):
            return str(client.call(f"{class_name}.get_name_label", ref))
    return ""


def read_sr_names(client: PoolClient) -> dict[str, str]:
    """Return the name of each SR by reference. A local SR that shares its name is "NAME on HOST"."""
    srs = read_tables(client, {"sr": ("name_label", "shared")})["sr"]
    names = {ref: str(sr["name_label"]) for ref, sr in srs.items()}
    counts = Counter(names.values())
    if ambiguous := {ref for ref, sr in srs.items() if counts[names[ref]] > 1 and not sr["shared"]}:
        tables = read_tables(client, {"host": ["name_label"], "pbd": ("SR", "host")})
        for pbd in tables["pbd"].values():
            if pbd["SR"] in ambiguous and (host := tables["host"].get(pbd["host"])):
                names[pbd["SR"]] = f"{srs[pbd['SR']]['name_label']} on {host['name_label']}"
    return names


def _first_parameter(refusal: ApiError) -> str:
    return refusal.description[1] if len(refusal.description) > 1 else ""


def _translate_errors(server: str) -> AbstractContextManager[None]:
    from vmpool.client.connections import translate_connection_errors

    return translate_connection_errors(server)
