"""JSON-RPC sessions, the HTTP connections that carry them, and their error messages.

This module is slow to import, so it is imported only when a command contacts a server.
"""

import http.client
import socket
import ssl
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import orjson

from shared.tls.pem_files import read_pem_file
from shared.tls.revocation_check import reject_revoked
from shared.tls.trust import (
    RENEWABLE_ERRORS,
    STRICT_MODE_ERRORS,
    VALIDITY_PERIOD_ERRORS,
    explain_verification_error,
    request_pool_certificate,
)
from shared.xenapi.paths import AUTHORITY_PATH, ONE_ADDRESS_HEADER
from shared.xenapi.wording import format_size
from vmpool.client.errors import ApiError, NoResponse, OperationError, Unreachable
from vmpool.client.settings import Target

CONNECT_TIMEOUT_S: Final = 5.0
# Longer than the master's own timeout for the host's response.
CONSOLE_TIMEOUT_S: Final = 30.0
# A host that is busy with its guests can be slow to complete a transfer's TLS handshake.
HANDSHAKE_TIMEOUT_S: Final = 30.0
# A host may convert a whole disk before it responds.
TRANSFER_TIMEOUT_S: Final = 4 * 3_600.0
ERROR_BODY_BYTES_MAX: Final = 4_096
CA_BYTES_MAX: Final = 64 * 1024
# Renewed CA certificates, by a target's `ca_file` and `authority`. They are cached because the
# transfer ports of hosts do not offer them.
_RENEWALS: Final[dict[tuple[str, str], str]] = {}
# A response may take hours, so the response timeout cannot detect a failed site. TCP keepalive
# closes the connection if the peer's kernel is silent for this long.
DEAD_PEER_TIMEOUT_MS: Final = 180_000
KEEPALIVE_OPTIONS: Final = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 30),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 10),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEAD_PEER_TIMEOUT_MS),
)


class Session:
    """A XenAPI session over one JSON-RPC connection.

    `handle` is the session's reference. It is empty until `login` has succeeded.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._request_ids = count(1)
        self.handle = ""

    def login(self, method: str, parameters: Sequence[Any]) -> None:
        """Call an API method that returns a session reference, and store that in `handle`."""
        self.handle = str(self._invoke(method, parameters))

    def call(self, method: str, parameters: Sequence[Any], *, key: str = "") -> Any:
        """Call an API method in this session, and return its result.

        Integers are returned as numbers, and dates as strings in XenAPI's format. `key` is the
        idempotency key of an `Async.` call.

        Raises:
            ApiError: The pool returned an error.
            OSError, HTTPException: The connection failed. The call may or may not have been
                executed.
        """
        return self._invoke(method, (self.handle, *parameters), key)

    def set_timeout(self, response_timeout_s: float) -> None:
        """Set the response timeout for all subsequent calls."""
        self._connection.response_timeout_s = response_timeout_s
        if self._connection.sock is not None:
            self._connection.sock.settimeout(response_timeout_s)

    def close(self) -> None:
        """Close the connection without logging out."""
        self._connection.close()

    def _invoke(self, method: str, parameters: Sequence[Any], key: str = "") -> Any:
        """Call a method with exactly these parameters, without adding the session reference."""
        encoded = encode_parameter(parameters)
        call = {
            "jsonrpc": "2.0",
            "method": method,
            "params": encoded,
            "id": next(self._request_ids),
        }
        headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
        response = self._post_with_retry(orjson.dumps(call), headers)
        if (error := response.get("error")) is not None:
            raise ApiError(
                [str(word) for word in (error["message"], *error.get("data", ()))], method
            )
        return response["result"]

    def _post_with_retry(self, body: bytes, headers: dict[str, str]) -> dict[str, Any]:
        """Send a request. Retry once if the server has closed a reused connection."""
        is_new = self._connection.sock is None
        try:
            return self._post(body, headers)
        except (
            http.client.RemoteDisconnected,
            ConnectionResetError,
            BrokenPipeError,
            ssl.SSLEOFError,
        ):
            # The server closes idle connections. The retry is safe, because the server executes a
            # duplicate request only once.
            self._connection.close()
            if is_new:
                raise
        return self._post(body, headers)

    def _post(self, body: bytes, headers: dict[str, str]) -> dict[str, Any]:
        self._connection.request("POST", "/jsonrpc", body, headers)
        response = self._connection.getresponse()
        content = response.read()
        if response.status == http.client.REQUEST_ENTITY_TOO_LARGE:
            raise OperationError(f"the input is too large for the pool ({format_size(len(body))})")
        if response.status != http.client.OK:
            raise http.client.HTTPException(f"HTTP {response.status}: {response.reason}")
        decoded: dict[str, Any] = orjson.loads(content)
        return decoded


def encode_parameter(value: Any) -> Any:
    """Return a call parameter with all integers and map keys converted to strings.

    XenAPI accepts an integer as a string everywhere, and its maps contain only strings. Booleans
    are unchanged, and tuples become lists.
    """
    if isinstance(value, int) and not isinstance(value, bool):
        return str(value)
    if isinstance(value, dict):
        return {str(key): encode_parameter(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [encode_parameter(item) for item in value]
    return value


def open_session(target: Target, server: str, response_timeout_s: float) -> Session:
    """Return a new session for a server. It is neither connected nor logged in yet.

    Raises:
        OperationError: The URL has no host name, or the target's CA file cannot be read.
    """
    return Session(_connection_to(target, server, response_timeout_s))


def open_console(target: Target, server: str, location: str, session: str) -> socket.socket:
    """Send an HTTP CONNECT for a console, and return the connected socket without a timeout.

    Args:
        server: The URL of the master to connect to.
        location: The console's URL. Only its path and query are used.
        session: The session reference that authorizes the request.

    Raises:
        OperationError: The server rejected the request.
        OSError: The connection failed.
    """
    connection = _connection_to(target, server, CONSOLE_TIMEOUT_S)
    connection.connect()
    url = urlsplit(location)
    forwarding = f"{ONE_ADDRESS_HEADER}: true\r\n" if target.is_forwarded else ""
    connection.sock.sendall(
        f"CONNECT {url.path}?{url.query} HTTP/1.1\r\nHost: {connection.host}\r\n"
        f"{forwarding}Cookie: session_id={session}\r\n\r\n".encode()
    )
    head = bytearray()
    # Read byte by byte, because the data after the header belongs to the console stream.
    while not head.endswith(b"\r\n\r\n") and (byte := connection.sock.recv(1)):
        head += byte
    if head.split(maxsplit=2)[1:2] != [b"200"]:
        refusal = connection.sock.recv(ERROR_BODY_BYTES_MAX).decode(errors="replace").strip()
        connection.close()
        raise OperationError(refusal or f"{server} does not provide consoles")
    connection.sock.settimeout(None)
    return connection.sock


def open_connection(target: Target, server: str) -> http.client.HTTPConnection:
    """Return an HTTP connection with the long timeouts that data transfers need.

    The connection is not opened yet.

    Raises:
        OperationError: The URL has no host name, or the target's CA file cannot be read.
    """
    connection = _connection_to(target, server, TRANSFER_TIMEOUT_S)
    connection.timeout = HANDSHAKE_TIMEOUT_S
    return connection


def _connection_to(target: Target, server: str, response_timeout_s: float) -> Connection:
    """Return an unopened connection to an http, https or unix: server URL.

    Raises:
        OperationError: The URL has no host name, or the target's CA file cannot be read.
    """
    if server.startswith("unix:"):
        path = server.removeprefix("unix:").removeprefix("//")
        return _UnixConnection(path, response_timeout_s)
    parts = urlsplit(server)
    if not parts.hostname:
        raise OperationError(f"the server URL {server} has no host name")
    connection = (
        _SecureConnection(parts.hostname, parts.port or 443, target, response_timeout_s)
        if parts.scheme == "https"
        else _Connection(parts.hostname, parts.port or 80, response_timeout_s)
    )
    connection.is_forwarded = target.is_forwarded
    return connection


def _tls_context(target: Target) -> ssl.SSLContext:
    """Return a TLS context that trusts the target's CAs, or any server with --insecure.

    Without a CA in the target, the system's CAs are trusted. With a CA file, revoked server
    certificates are rejected (see `reject_revoked`).

    Raises:
        OperationError: The CA file cannot be read.
    """
    if target.is_insecure:
        # The user has explicitly passed --insecure.
        return ssl._create_unverified_context()  # noqa: S323
    try:
        if target.ca_file:
            read_pem_file(Path(target.ca_file))  # OpenSSL has no size limit, and names no cause.
        # If a CA is given, the system's CAs are not loaded here. See
        # `_SecureConnection._connect_verified`.
        context = ssl.create_default_context(
            cafile=target.ca_file or None, cadata=target.authority or None
        )
    except OSError as error:
        is_damaged = isinstance(error, ssl.SSLError)
        reason = "a certificate in it is incomplete or damaged" if is_damaged else error.strerror
        raise OperationError(f"cannot read --ca-file {target.ca_file}: {reason}") from error
    return reject_revoked(context, target.ca_file) if target.ca_file else context


@contextmanager
def translate_connection_errors(server: str) -> Iterator[None]:
    """Convert TLS, socket and protocol errors in the block to `Unreachable` or `NoResponse`.

    `LookupError` and `TypeError` count as protocol errors, because a malformed response causes
    them.
    """
    try:
        yield
    except ssl.SSLCertVerificationError as error:
        if error.verify_code in {*VALIDITY_PERIOD_ERRORS, *STRICT_MODE_ERRORS}:
            raise Unreachable(f"{server}: {explain_verification_error(error)}") from error
        raise Unreachable(
            f"{server} has an untrusted certificate ({error.verify_message}): specify its CA with "
            "--ca-file (/etc/vmpool/cacert.pem on the pool's machines), or skip the check with "
            "--insecure"
        ) from error
    except TimeoutError as error:
        raise NoResponse(f"{server} does not respond in time") from error
    except OSError as error:
        raise NoResponse(f"{server} does not respond ({error.strerror or error})") from error
    except (http.client.HTTPException, orjson.JSONDecodeError, LookupError, TypeError) as error:
        text = str(error) or type(error).__name__
        raise Unreachable(f"{server} does not respond like a XenAPI server: {text}") from error


class _Forwardable(http.client.HTTPConnection):
    """An HTTP connection whose requests ask to be forwarded to the leader if `is_forwarded`."""

    is_forwarded = False

    def putrequest(self, *arguments: Any, **options: Any) -> None:
        super().putrequest(*arguments, **options)
        if self.is_forwarded:
            self.putheader(ONE_ADDRESS_HEADER, "true")


class _Connection(_Forwardable):
    """An HTTP connection with a short connect timeout and a separate response timeout."""

    def __init__(self, host: str, port: int, response_timeout_s: float) -> None:
        super().__init__(host, port, timeout=CONNECT_TIMEOUT_S)
        self.response_timeout_s = response_timeout_s

    def connect(self) -> None:
        super().connect()
        _configure_socket(self.sock, self.response_timeout_s)


class _SecureConnection(http.client.HTTPSConnection, _Forwardable):
    """An HTTPS connection with a short connect timeout and a separate response timeout.

    It also accepts a renewed certificate of a CA that the target trusts.
    """

    def __init__(self, host: str, port: int, target: Target, response_timeout_s: float) -> None:
        self._target, self._tls = target, _tls_context(target)
        super().__init__(host, port, timeout=CONNECT_TIMEOUT_S, context=self._tls)
        self.response_timeout_s = response_timeout_s

    def connect(self) -> None:
        try:
            self._connect_verified()
        except ssl.SSLCertVerificationError as error:
            if error.verify_code not in RENEWABLE_ERRORS or not (
                renewals := self._fetch_ca_renewals()
            ):
                raise
            self._tls.load_verify_locations(cadata=renewals)
            self._connect_verified()
        _configure_socket(self.sock, self.response_timeout_s)

    def _connect_verified(self) -> None:
        """Connect with the pool's certificate if it is trusted, or else with an administrator's."""
        has_ca = bool(self._target.ca_file or self._target.authority)
        request_pool_certificate(self._tls, is_wanted=has_ca)
        try:
            super().connect()
        except ssl.SSLCertVerificationError as error:
            # The system's CAs are trusted too. They are loaded only on demand, because that takes a
            # fifth of a command's run time, and only a certificate that an administrator has
            # installed needs them.
            self._tls.load_default_certs()
            request_pool_certificate(self._tls, is_wanted=False)
            try:
                super().connect()
            except ssl.SSLCertVerificationError:
                if error.verify_code in RENEWABLE_ERRORS:
                    raise error from None
                raise

    def _fetch_ca_renewals(self) -> str:
        """Return the renewals (PEM) of the target's CA certificates that a server has offered.

        The download is not authenticated, and sends no credentials. A renewal is accepted only if
        the key that the target already trusts has signed it. The result is cached for the process,
        and the cache is used if this server offers no renewal. The result is "" if the target has
        no CA, or if no renewal is known.
        """
        from shared.tls.certificates import find_renewals

        ca_file, authority = key = self._target.ca_file, self._target.authority
        if not (ca_file or authority):
            return ""
        unverified = ssl._create_unverified_context()  # noqa: S323
        server = http.client.HTTPSConnection(
            self.host, self.port, timeout=CONNECT_TIMEOUT_S, context=unverified
        )
        with suppress(OSError, ValueError, http.client.HTTPException), closing(server):
            trusted = (Path(ca_file).read_bytes() if ca_file else b"") + authority.encode()
            server.request("GET", AUTHORITY_PATH)
            with server.getresponse() as response:
                if found := find_renewals(trusted, response.read(CA_BYTES_MAX)):
                    _RENEWALS[key] = found
        return _RENEWALS.get(key, "")


def _configure_socket(connection: socket.socket, response_timeout_s: float) -> None:
    """Set the response timeout, and enable TCP keepalive to detect a dead peer."""
    connection.settimeout(response_timeout_s)
    for option in KEEPALIVE_OPTIONS:
        connection.setsockopt(*option)


class _UnixConnection(http.client.HTTPConnection):
    """An HTTP connection over a Unix socket, with separate connect and response timeouts."""

    def __init__(self, path: str, response_timeout_s: float) -> None:
        super().__init__("localhost", timeout=CONNECT_TIMEOUT_S)
        self._path = path
        self.response_timeout_s = response_timeout_s

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(CONNECT_TIMEOUT_S)
        self.sock.connect(self._path)
        self.sock.settimeout(self.response_timeout_s)


Connection = _Connection | _SecureConnection | _UnixConnection
