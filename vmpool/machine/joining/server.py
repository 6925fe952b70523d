"""The server side of the membership protocol, which runs on every master's machine.

Machines need the plan and their certificates before they can connect to NATS. This HTTPS server
admits new machines that have a join token, and serves the plan, certificates and update packages to
members.

A member signs each request with one of its NATS keys. A host that has been promoted learns of the
promotion with its host key, and then requests the secrets with its master key.

Safety:
- The plan's secrets are sent only in response to a request that is signed with a master's master
  key, or to a machine that joins as a master with a valid token.
- Signatures need no timestamp against replay, because TLS hides them from third parties.
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import structlog
from msgspec import Struct
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import FileResponse, PlainTextResponse, Response
from starlette.routing import Route

from pool_master.shell.http.join_tokens import JOINING_PATH, SIGNATURE_HEADER
from shared.messaging.nkeys import is_signed
from shared.xenapi.paths import AUTHORITY_PATH
from shared.xenapi.wording import format_size
from vmpool.client.errors import ClientError
from vmpool.client.http_proxy import fetch_proxy
from vmpool.client.pool_client import open_client
from vmpool.machine.config.plan import (
    DeployError,
    Machine,
    Plan,
    Revoked,
    admit,
    public_view,
    readmit,
    view_of,
    with_installation_failure,
    with_member_address,
    with_reported_address,
)
from vmpool.machine.config.service_keys import (
    sign_keys,
    with_certificates,
)
from vmpool.machine.joining.client import api_target
from vmpool.machine.joining.membership import new_token
from vmpool.machine.joining.messages import (
    JOIN_PATH,
    MEMBER_PATH,
    PACKAGE_PATH,
    REFUSALS,
    REVOCATIONS_PATH,
    STORAGE_PATH,
    JoinRequest,
    MemberRequest,
    MemberResponse,
    StorageRequest,
    StorageResponse,
    UnknownMachine,
)
from vmpool.machine.joining.package_reports import record_packages
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.joining.readmission import read_proof, with_returned_machine
from vmpool.machine.joining.revocation import Leave, receive_revocations

STATUS_REJECTED: Final = 403
BODY_BYTES_MAX: Final = 64 * 1024
BODY_TIMEOUT_S: Final = 30.0
# Longer than a master waits for an election, and shorter than the joining machine's JOIN_TIMEOUT_S.
LEADER_TIMEOUT_S: Final = 20.0
# Each service needs one or two a year, and one for each change of address.
CERTIFICATES_MAX: Final = 3_000


log = structlog.get_logger(__name__)


def is_creator_revoked(store: PlanStore, creator: str) -> bool:
    """Return whether the leader has revoked the join tokens of a creator.

    Raises:
        DeployError: the leader does not respond. The token is not used up.
    """
    try:
        with open_client(api_target(store.read()), response_timeout_s=LEADER_TIMEOUT_S) as client:
            return bool(client.call("pool.is_join_token_revoked", creator))
    except ClientError as error:
        log.warning("machine.token_not_checked", why=str(error))
        raise DeployError(
            "the token cannot be checked, because the pool's leader does not respond: try again,"
            " or create a token with `sudo vmpool pool token` on a master"
        ) from error


def make_app(store: PlanStore, packages: Path, leave: Leave | None = None) -> Starlette:
    """Return the HTTP application of the membership protocol.

    `packages` is the directory of update packages, whose file names are their digests. `leave` is
    called when a request proves that this machine is revoked.
    """

    async def authority(_: Request) -> Response:
        plan = await asyncio.to_thread(store.read)
        return PlainTextResponse(plan.authority.certificate)

    async def member(request: Request) -> Response:
        peer_address = request.client.host if request.client else ""
        return await _respond(
            request, partial(handle_member_request, store, peer_address=peer_address)
        )

    async def token(request: Request) -> Response:
        signature = request.headers.get(SIGNATURE_HEADER, "")
        try:
            body = await _read_body(request)
            join_token = await asyncio.to_thread(handle_token_request, store, body, signature)
        except DeployError as error:
            return PlainTextResponse(str(error), STATUS_REJECTED)
        return PlainTextResponse(join_token)

    async def package(request: Request) -> Response:
        file = packages / request.path_params["digest"]
        return FileResponse(file) if file.is_file() else PlainTextResponse("package not found", 404)

    storage = partial(_respond, handler=partial(handle_storage_request, store))
    join = partial(_respond, handler=partial(handle_join, store))
    return Starlette(
        routes=[
            Route(AUTHORITY_PATH, authority),
            Route(REVOCATIONS_PATH, partial(_exchange_crls, store, leave), methods=["GET", "POST"]),
            Route(f"{PACKAGE_PATH}/{{digest}}", package),
            Route(STORAGE_PATH, storage, methods=["POST"]),
            Route(JOIN_PATH, join, methods=["POST"]),
            Route(MEMBER_PATH, member, methods=["POST"]),
            Route(JOINING_PATH, token, methods=["POST"]),
        ]
    )


async def _respond(request: Request, handler: Callable[[bytes, str], Struct]) -> Response:
    """Call `handler` with the body and the signature, and return its result or its error."""
    signature = request.headers.get(SIGNATURE_HEADER, "")
    try:
        body = await _read_body(request)
        result = await asyncio.to_thread(handler, body, signature)
    except (DeployError, msgspec.MsgspecError) as error:
        log.warning("machine.refused", path=request.url.path, why=str(error))
        statuses = (status for status, kind in REFUSALS.items() if isinstance(error, kind))
        return PlainTextResponse(str(error), next(statuses, STATUS_REJECTED))
    return Response(msgspec.json.encode(result), media_type="application/json")


async def _exchange_crls(store: PlanStore, leave: Leave | None, request: Request) -> Response:
    """Return the pool's CRL, or accept one that may revoke this machine (revocation.py)."""
    if request.method != "POST":
        return PlainTextResponse((await asyncio.to_thread(store.read)).revocations)
    try:
        crl = await _read_body(request)
        if await asyncio.to_thread(receive_revocations, store, crl) and leave:
            await leave()
    except DeployError as error:
        return PlainTextResponse(str(error), STATUS_REJECTED)
    return Response()


async def _read_body(request: Request) -> bytes:
    """Read a request body, with limits because the client is not yet authenticated.

    Raises:
        DeployError: the body is too large, or arrives too slowly.
    """
    body = b""
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            async for part in request.stream():
                body += part
                if len(body) > BODY_BYTES_MAX:
                    limit = format_size(BODY_BYTES_MAX)
                    raise DeployError(f"the request exceeds the limit of {limit}")
    except TimeoutError as error:
        raise DeployError(f"the request was not received within {BODY_TIMEOUT_S:.0f} s") from error
    return body


def handle_join(store: PlanStore, body: bytes, signature: str) -> MemberResponse:
    """Admit the machine in a `JoinRequest`, and return its plan and certificates.

    The token is consumed. A machine whose `signature` proves its master key may repeat an
    interrupted join, even with the same token. A new master receives the pool's secrets.

    Raises:
        DeployError: the token is invalid, revoked or cannot be checked with the leader, or the plan
            does not admit the machine.
    """
    request = msgspec.json.decode(body, type=JoinRequest)
    if (creator := store.creator_of(request.secret)) and is_creator_revoked(store, creator):
        raise DeployError(
            "the token was revoked, because its creator's account has changed or its login has"
            " expired: create another token, for example with `sudo vmpool pool token` on a master"
        )
    machine = Machine(
        name=request.name,
        address=request.address,
        host_key=request.host_key,
        master_key=request.master_key,
        is_host=request.is_host,
    )
    # A machine whose join was interrupted still has its keys, and retries with the same or another
    # token.
    proven_key = request.master_key if _has_signed(body, signature, request.master_key) else ""
    change = partial(readmit if proven_key else admit, machine=machine)
    plan = store.redeem(request.secret, change, by=proven_key)
    uuid = next(each.uuid for each in plan.members if each.name == machine.name)
    log.info("machine.joined", name=machine.name, address=machine.address, uuid=uuid)
    return _build_response(store, uuid, request, view_of)


def handle_token_request(store: PlanStore, body: bytes, signature: str) -> str:
    """Create a join token for a master that has received an API request for one.

    The body's text after the first line describes the token's creator.

    Raises:
        DeployError: no master has signed the body, or this machine may not create tokens.
    """
    if not any(
        _has_signed(body, signature, each.master_key) for each in store.read().master_machines
    ):
        raise DeployError("only masters may request a token")
    return new_token(store, body.partition(b"\n")[2].decode(errors="replace"))


def handle_storage_request(store: PlanStore, body: bytes, _signature: str) -> StorageResponse:
    """Return the pool's shared storage to a machine with a token, before it joins.

    Raises:
        DeployError: the token is invalid.
    """
    request = msgspec.json.decode(body, type=StorageRequest)
    if not store.is_valid(request.secret, by=request.master_key):
        raise DeployError("the token is unknown, used, or older than an hour")
    plan = store.read()
    return StorageResponse(folder=plan.share or plan.shared_directory)


def handle_member_request(
    store: PlanStore, body: bytes, signature: str, *, peer_address: str = ""
) -> MemberResponse:
    """Record the reports in a `MemberRequest`, and return the plan and any new certificates.

    `peer_address` is the source address of the connection. A new address is accepted only if it
    equals the source address. The plan includes the secrets only if a master has signed the request
    with its master key.

    Raises:
        Revoked: the machine's keys are revoked.
        DeployError: the machine is unknown or has reached CERTIFICATES_MAX, or the signature is
            invalid.
    """
    request = msgspec.json.decode(body, type=MemberRequest)
    plan = _readmit(store, request, body, signature) if request.membership else store.read()
    machine = plan.member(request.uuid)

    if machine is None:
        if any(each.uuid == request.uuid for each in plan.machines):
            raise Revoked("this machine's keys are revoked: it is no longer in the pool")
        raise UnknownMachine("this machine is not in the pool")
    is_master = plan.is_master(machine) and _has_signed(body, signature, machine.master_key)
    if not (is_master or _has_signed(body, signature, machine.host_key)):
        raise DeployError("the request is not signed with this machine's keys")
    # The member will get a certificate for this address, so it must connect from it. The returned
    # plan shows whether the address was accepted.
    if peer_address and request.address == peer_address != machine.address:
        if is_master:
            store.change(
                lambda plan: with_member_address(plan, request.uuid, peer_address, is_certain=True)
            )
        else:
            store.change(
                lambda plan: with_reported_address(plan, request.uuid, peer_address, time.time())
            )
        log.info("machine.address_reported", name=machine.name, address=peer_address)
    if failed := request.failed:
        store.change(lambda plan: with_installation_failure(plan, failed, request.uuid))
    response = _build_response(store, request.uuid, request, view_of if is_master else public_view)
    if request.needs_proxy:
        response.proxy = _proxy_for_update(plan, machine)
    if request.packages:
        response.has_recorded_packages = record_packages(plan, machine, request.packages)
    return response


def _readmit(store: PlanStore, request: MemberRequest, body: bytes, signature: str) -> Plan:
    """Add the machine in the request's proof to the plan again, and return the plan."""
    membership = read_proof(store.read(), request.membership)
    machine = membership.machine
    if not any(_has_signed(body, signature, x) for x in (machine.host_key, machine.master_key)):
        raise DeployError("the request is not signed with this machine's keys")
    plan = store.change(partial(with_returned_machine, membership=membership))
    log.info("machine.readmitted", name=machine.name, address=machine.address, uuid=machine.uuid)
    return plan


def _proxy_for_update(plan: Plan, machine: Machine) -> dict[str, str]:
    """Return the pool's HTTP proxy with its password, or {} if the pool has none.

    Raises:
        DeployError: the machine is not being updated, or the leader does not respond.
    """
    if machine.uuid not in plan.installation.machines or not plan.installation.is_active(
        time.time()
    ):
        raise DeployError("no installation is requested of this machine")
    try:
        with open_client(api_target(plan), response_timeout_s=LEADER_TIMEOUT_S) as client:
            proxy = fetch_proxy(client)
    except ClientError as error:
        raise DeployError(f"the pool's HTTP proxy is unknown: {error}") from error
    return proxy.to_map() if proxy else {}


def _has_signed(body: bytes, signature: str, key: str) -> bool:
    return key != "" and is_signed(body, signature.encode(), key)


def _build_response(
    store: PlanStore,
    uuid: str,
    request: JoinRequest | MemberRequest,
    view: Callable[[Plan, Machine], Plan],
) -> MemberResponse:
    """Sign any public keys in the request of the member `uuid`, and return the response to it.

    The serial numbers are stored in the plan. The response has the new certificates, and the part
    of the plan that `view` selects for the member.
    """
    if request.service_keys:
        plan, certificates = certify_services(store, uuid, request.service_keys)
    else:
        plan, certificates = store.read(), {}
    return MemberResponse(
        uuid=uuid, plan=view(plan, _member(plan, uuid)), service_certificates=certificates
    )


def certify_services(
    store: PlanStore, uuid: str, keys: Mapping[str, str], *, now: datetime | None = None
) -> tuple[Plan, dict[str, str]]:
    """Sign the public keys of a member's services, and record the serial numbers.

    Returns:
        The updated plan, and the certificates by service name.

    Raises:
        DeployError: the machine is not a member, or has reached CERTIFICATES_MAX.
    """
    plan = store.read()
    signed = sign_keys(plan, _member_within_quota(plan, uuid), keys, now=now)
    return store.change(lambda plan: with_certificates(plan, _member(plan, uuid), signed)), signed


def _member_within_quota(plan: Plan, uuid: str) -> Machine:
    """Return a member; raise DeployError if it has been issued CERTIFICATES_MAX certificates."""
    machine = _member(plan, uuid)
    if len(machine.serials) >= CERTIFICATES_MAX:
        # Its key has probably been stolen. The limit exists because every master's plan stores all
        # serial numbers for a later revocation.
        raise DeployError(
            "this machine has been issued too many certificates: revoke it, and join it again"
        )
    return machine


def _member(plan: Plan, uuid: str) -> Machine:
    machine = plan.member(uuid)
    if machine is None:
        raise DeployError("this machine's keys have just been revoked")
    return machine
