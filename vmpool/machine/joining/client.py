"""The client side of the membership protocol, which server.py implements on the masters.

A machine uses it to join a pool, and then to poll the masters for the plan and for certificates.
"""

import contextlib
import http.client
import ssl
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final

import msgspec

from pool_master.shell.http.join_tokens import PORT, SIGNATURE_HEADER
from shared.protocol.machine_login import MachineLogin
from shared.tls.revocation_check import reject_revoked
from shared.tls.trust import explain_verification_error
from shared.xenapi.paths import AUTHORITY_PATH
from vmpool.client.settings import Target
from vmpool.machine.config.certificate_authority import Authority
from vmpool.machine.config.machine_files import CA_FILE, ROOT, Identity
from vmpool.machine.config.plan import (
    DeployError,
    Machine,
    Plan,
    Revoked,
    check_format,
    membership_proof,
)
from vmpool.machine.joining.messages import (
    JOIN_PATH,
    MEMBER_PATH,
    REFUSALS,
    STORAGE_PATH,
    JoinRequest,
    JoinToken,
    MemberRequest,
    MemberResponse,
    StorageRequest,
    StorageResponse,
    UnknownMachine,
)

RESPONSE_TIMEOUT_S: Final = 10.0
# The master may first have to check the token with the leader.
JOIN_TIMEOUT_S: Final = 90.0
RESPONSE_BYTES_MAX: Final = 16 * 1024 * 1024
OK: Final = 200


def join(
    token: JoinToken,
    name: str,
    address: str,
    identity: Identity,
    *,
    is_host: bool,
    service_keys: dict[str, str],
) -> MemberResponse:
    """Send a join request to the master that issued the token, and return its response.

    `service_keys` are the public TLS keys to be signed, by service name.

    Raises:
        DeployError: the master rejects the request, or its CA does not match the token.
        OSError: the master does not respond.
    """
    context = _tls_context_for(token)
    request = JoinRequest(
        secret=token.secret,
        name=name,
        address=address,
        host_key=identity.host.public,
        master_key=identity.master.public,
        service_keys=service_keys,
        is_host=is_host,
    )
    body = msgspec.json.encode(request)
    headers = {SIGNATURE_HEADER: identity.master.sign(body).decode()}
    with contextlib.closing(connection_to(token.address, context)) as connection:
        connection.timeout = JOIN_TIMEOUT_S
        response = _send_request(connection, JOIN_PATH, body, headers)
    return _parse_member_response(token.address, response)


def api_target(plan: Plan) -> Target:
    """Return the addresses and credentials with which the machine service calls the pool's API."""
    return Target(
        servers=tuple(f"https://{machine.address}" for machine in plan.master_machines),
        user="root",
        password=plan.password,
        ca_file=str(ROOT / CA_FILE),
        is_insecure=False,
        machine=MachineLogin(plan.machine_secret),
    )


def fetch_shared_storage(token: JoinToken, identity: Identity) -> str:
    """Return the shared directory or NFS share of the token's pool.

    The result is "" if the pool has none, if the token is rejected, or if the master's CA does not
    match the token.

    Raises:
        OSError: the master does not respond.
    """
    request = StorageRequest(secret=token.secret, master_key=identity.master.public)
    try:
        body = msgspec.json.encode(request)
        response = _request(token.address, STORAGE_PATH, _tls_context_for(token), body, {})
        return msgspec.json.decode(response, type=StorageResponse).folder
    except DeployError, msgspec.MsgspecError:
        return ""  # The token is invalid, which the join request will report.


def _tls_context_for(token: JoinToken) -> ssl.SSLContext:
    """Download the pool's CA certificate, and return a TLS context that trusts it.

    Raises:
        DeployError: the certificate does not match the token's fingerprint.
    """
    certificate = _request(token.address, AUTHORITY_PATH, unverified_context(), b"", {}).decode()
    try:
        matches = Authority(certificate).fingerprint == token.fingerprint
    except ValueError:
        matches = False
    if not matches:
        raise DeployError(
            f"{token.address} is not the master that created this token: the connection may have "
            "been intercepted"
        )
    return ssl.create_default_context(cadata=certificate)


class ConnectionCache:
    """Persistent HTTPS connections to masters.

    Masters are polled every few seconds, and a TLS handshake costs more than the rest of a request.
    """

    def __init__(self) -> None:
        self._connections: dict[tuple[str, str], http.client.HTTPSConnection] = {}

    def get(self, address: str, authority: str) -> http.client.HTTPSConnection:
        """Return the cached connection to a master, verified with the PEM CA `authority`.

        The connection is created if necessary, and opens on its first request.
        """
        if (address, authority) not in self._connections:
            context = ssl.create_default_context(cadata=authority)
            reject_revoked(context, ROOT / CA_FILE)
            self._connections[address, authority] = connection_to(address, context)
        return self._connections[address, authority]

    def close(self) -> None:
        """Close all connections."""
        for connection in self._connections.values():
            connection.close()


def fetch_plan(
    connections: ConnectionCache,
    address: str,
    plan: Plan,
    me: Machine,
    identity: Identity,
    *,
    request: MemberRequest | None = None,
    may_return: bool = False,
) -> MemberResponse:
    """Send a signed member request to a master, and return its response with the plan.

    `me` is this machine. `request` can add keys to be signed and reports; by default only the plan
    is requested. With `may_return`, a master that does not know this machine gets the proof of its
    membership.

    Raises:
        DeployError: the master rejects this machine. `Revoked` means that its keys are revoked.
        OSError: the master does not respond.
    """
    request = request or MemberRequest(uuid=me.uuid, address=me.address)
    key = identity.master if plan.is_master(me) else identity.host
    connection = connections.get(address, _usable_authority(address, plan.authority))

    def send(message: MemberRequest) -> MemberResponse:
        body = msgspec.json.encode(message)
        headers = {SIGNATURE_HEADER: key.sign(body).decode()}
        return _parse_member_response(
            address, _send_request(connection, MEMBER_PATH, body, headers)
        )

    try:
        return send(request)
    except UnknownMachine:
        if not may_return:
            raise
        return send(msgspec.structs.replace(request, membership=membership_proof(plan, me)))


def _usable_authority(address: str, known: Authority) -> str:
    """Return the CA certificate with which to verify a master: `known`, unless it has expired.

    A machine that was off for years has an expired one. It downloads the renewal without verifying
    the server, which is safe because only the CA's key can have signed a renewal. Without an
    authentic renewal, the expired certificate is returned.
    """
    if known.expires_at > datetime.now(UTC):
        return known.certificate
    offered = _request(address, AUTHORITY_PATH, unverified_context(), b"", {})
    return known.with_renewal(offered.decode(errors="replace")).certificate


def is_removed(plan: Plan, identity: Identity) -> bool:
    """Return whether this machine is revoked, according to its plan or to another master.

    The first master that responds decides. The result is False if the plan lists the machine and no
    other master responds.
    """
    me = plan.member_by_host_key(identity.host.public)
    if me is None:
        return True
    for master in plan.master_machines:
        if master.uuid != me.uuid:
            with contextlib.suppress(DeployError, OSError):
                return _reports_revoked(master, plan, me, identity)
    return False


def _reports_revoked(master: Machine, plan: Plan, me: Machine, identity: Identity) -> bool:
    connections = ConnectionCache()
    with contextlib.closing(connections):
        try:
            fetch_plan(connections, master.address, plan, me, identity)
        except Revoked:
            return True
    return False


def _parse_member_response(address: str, body: bytes) -> MemberResponse:
    try:
        response = msgspec.json.decode(body, type=MemberResponse)
    except msgspec.MsgspecError as error:
        raise DeployError(f"{address} sent an invalid response: {error}") from error
    check_format(response.plan)
    return response


def _request(
    address: str, path: str, context: ssl.SSLContext, body: bytes, headers: Mapping[str, str]
) -> bytes:
    """Send one request over a new connection, and return the response body."""
    with contextlib.closing(connection_to(address, context)) as connection:
        return _send_request(connection, path, body, headers)


def connection_to(address: str, context: ssl.SSLContext) -> http.client.HTTPSConnection:
    """Return an HTTPS connection to a master's machine service. It opens on first use."""
    return http.client.HTTPSConnection(address, PORT, timeout=RESPONSE_TIMEOUT_S, context=context)


def _send_request(
    connection: http.client.HTTPSConnection, path: str, body: bytes, headers: Mapping[str, str]
) -> bytes:
    """Send a POST, or a GET if `body` is empty, and return the response body.

    Raises:
        DeployError: the status is not 200. `Revoked` means that this machine's keys are revoked.
        OSError: the connection failed, and has been closed.
    """
    address = connection.host
    try:
        status, response = _round_trip(connection, path, body, headers)
    except http.client.HTTPException as error:
        connection.close()
        raise OSError(f"{address}:{PORT} did not send a valid HTTP response: {error!r}") from error
    except ssl.SSLCertVerificationError as error:
        connection.close()
        raise OSError(f"{address}:{PORT}: {explain_verification_error(error)}") from error
    except OSError as error:
        connection.close()
        raise OSError(
            f"no connection to {address}:{PORT} ({error.strerror or error}): check that the "
            "master is running and the port is open"
        ) from error
    if status != OK:
        refusal = REFUSALS.get(status, DeployError)
        raise refusal(f"{address}: {response.decode(errors='replace')}")
    return response


def _round_trip(
    connection: http.client.HTTPSConnection, path: str, body: bytes, headers: Mapping[str, str]
) -> tuple[int, bytes]:
    """Return the status and body of a response, retrying once if a reused connection broke.

    The body is truncated to RESPONSE_BYTES_MAX.
    """
    was_open = connection.sock is not None
    try:
        connection.request("POST" if body else "GET", path, body, dict(headers))
        response = connection.getresponse()
        return response.status, response.read(RESPONSE_BYTES_MAX)
    except ConnectionError:
        connection.close()
        if not was_open:
            raise
    # The master has restarted, or has closed the idle connection.
    return _round_trip(connection, path, body, headers)


def unverified_context() -> ssl.SSLContext:
    """Return a context for downloading the CA certificate, which the caller checks by its key."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
