"""Redirects clients to the host that has their disks.

This includes imports whose task and content the leader learns only from the host, after the client
has connected there.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from pool_master.config import is_loopback
from pool_master.core.rules.lookup import host_of
from pool_master.core.rules.storage.sr_types import assert_holds_vm_disks
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import host_part_of
from pool_master.core.storage.operations import host_for_srs
from pool_master.shell.api.requester import task_of_request
from pool_master.shell.hosts.host_disk import HostDisk, TransferBroken, send_transfer_request
from pool_master.shell.http.addresses import url_at_leader
from pool_master.shell.http.peers import peer_of
from pool_master.shell.http.responses import error_response, text_response
from pool_master.shell.transfers.access import TransferCaller
from shared.limits.names import is_url
from shared.protocol.requests.transfer import (
    UNKNOWN_BYTES,
    USER_AGENT,
    AcceptUpload,
    ExpectUpload,
    FinishUpload,
    ReadUploadHeader,
    TransferOpened,
    TransferResponse,
    UploadHeader,
    UploadRequest,
)
from shared.xenapi.errors import HostIsSlave, VdiIoError, XenApiError
from shared.xenapi.paths import ONE_ADDRESS_HEADER
from shared.xenapi.refs import NULL_TASK, HostRef, SrRef
from shared.xenapi.xva import INDEX_BYTES_MAX

# The time for the client to connect to the host and to send the XVA index.
HEADER_TIMEOUT_S: Final = 3_600.0
# The only headers that XCP-ng Center sends.
_XCP_CENTER_HEADERS: Final = frozenset({"host", "content-length"})
# User agents that are known to follow a redirect exactly. Xen Orchestra does not identify itself.
_REDIRECTABLE_AGENTS: Final = (USER_AGENT, "curl/")
REDIRECT_BODY: Final = "Another server handles this request. Follow the redirect.\n"


def redirect_response(url: str) -> Response:
    """Return a 302 response that redirects to `url` and closes the connection."""
    response = text_response(REDIRECT_BODY, status=302, close_connection=True)
    response.headers["Location"] = url
    return response


def error_or_redirect(request: Request, error: XenApiError) -> Response:
    """Return the response for a failed request. A standby master redirects to the leader.

    The redirect is needed because XCP-ng Center sends a VM to the host that has the SR, even if
    that machine is not the leader.
    """
    if isinstance(error, HostIsSlave):
        return redirect_response(str(url_at_leader(request, error.description[1])))
    return error_response(error)


def can_redirect(pool: Pool, request: Request, url: str) -> bool:
    """Return whether the client can be redirected to the host's `url`, which may be "".

    The URL must be valid, use the request's scheme, and not be a loopback address unless the client
    is local. It must also not be an address that Xen Orchestra would replace with the leader's,
    unless the client is known to follow redirects exactly.

    Of the clients that can use only one address, only vmpool's own is redirected. It presents the
    URL to the API if it cannot connect to the host (forwarding.py).

    A browser is never redirected, because it may not trust the host's certificate.
    """
    agent = request.headers.get("user-agent", "")
    if "sec-fetch-dest" in request.headers:  # Only browsers send this header.
        return False
    is_own_client = agent.startswith(USER_AGENT) and ONE_ADDRESS_HEADER in request.headers
    if peer_of(request.scope).only_address and not is_own_client:
        return False
    target, client = urlsplit(url), request.client
    is_local = client is None or is_loopback(client.host)
    is_reachable = is_local or not is_loopback(target.hostname or "")
    # The URL comes from a host, and might contain characters that are not allowed in a header.
    is_valid = is_url(url) and target.scheme == request.url.scheme
    follows_exactly = agent.startswith(_REDIRECTABLE_AGENTS)
    return (
        is_valid
        and is_reachable
        and (follows_exactly or not _is_mistaken_for_leader(pool, target.hostname))
    )


def _is_mistaken_for_leader(pool: Pool, address: str | None) -> bool:
    """Return whether Xen Orchestra would connect to the leader instead of to `address`.

    It does so for the address of the host in `pool.master`. If the leader's machine is not a host,
    that field names a different machine. Loopback addresses are exempt, because in a trial pool
    they all belong to one machine.
    """
    master = pool.hosts.get(pool.record.master)
    if master is None or address != master.address or is_loopback(master.address):
        return False
    return host_part_of(pool.master_address) not in {master.address, master.hostname}


def repeated_target(request: Request) -> str:
    """Return the path and query that XCP-ng Center will request again after a redirect.

    XCP-ng Center sends its original request to the new server unchanged, and sends a body only
    after a response. The host can accept this target as a credential, because it contains the
    session reference. The result is "" for other clients, which request the URL in the redirect.
    """
    is_center = request.scope["http_version"] == "1.0" and {*request.headers} <= _XCP_CENTER_HEADERS
    if not is_center or "session_id" not in request.query_params:
        return ""
    return f"{request.scope['raw_path'].decode()}?{request.scope['query_string'].decode()}"


@dataclass(slots=True)
class DirectUpload:
    """An import that a host receives at `url`, from a redirected client or the relay.

    The leader reads the upload's task, length and XVA index from the host. `name` is the upload's
    ID on the host.
    """

    caller: TransferCaller
    host: HostRef
    name: str
    url: str = ""

    async def read_header(self) -> UploadHeader | None:
        """Wait for the upload's header, and return it with the complete XVA index, if any.

        Returns:
            None if the client does not send the header in time, or the host has ended the upload or
            does not respond.

        Raises:
            VdiIoError: the host reports an index that is too large, or sends an empty part of it.
        """
        header, index = UploadHeader(size=1), b""
        try:
            async with asyncio.timeout(HEADER_TIMEOUT_S):
                while len(index) < header.size:
                    response = await self._request(
                        ReadUploadHeader(upload_id=self.name, offset=len(index))
                    )
                    if isinstance(response, UploadHeader):
                        header, index = response, index + response.index
                        _check_index(header)
        except TransferBroken, TimeoutError:
            return None
        return replace(header, index=index)

    async def write_to(self, disks: dict[str, HostDisk]) -> None:
        """Hand these open disk transfers over to the host, which fills them from the upload.

        The keys are the disks' directories in the XVA, or "" for the upload of a single disk.
        """
        transfers = {directory: disk.name for directory, disk in disks.items()}
        await self._request(AcceptUpload(upload_id=self.name, transfers=transfers))
        for disk in disks.values():
            disk.is_handed_over = True

    async def respond(self, error: XenApiError | None = None) -> None:
        """Make the host send the final response to the client: `error`, or else success."""
        text = () if error is None else tuple(error.description)
        with suppress(TransferBroken):
            await self._request(FinishUpload(upload_id=self.name, error=text))

    async def _request(self, request: UploadRequest) -> TransferResponse:
        topic = self.caller.access.topics.requests(host_of(self.caller.pool, self.host).uuid)
        return await send_transfer_request(self.caller.access.bus, topic, request)


def _check_index(header: UploadHeader) -> None:
    if header.size > INDEX_BYTES_MAX or (header.size and not header.index):
        raise VdiIoError("the host cannot read the index of the uploaded XVA")


def is_probe(request: Request) -> bool:
    """Return whether the request only probes where to send an import.

    A probe has no task and no body. If Xen Orchestra does not know the size of the VM, its probe
    announces the huge placeholder length of the real upload instead of 0.
    """
    length = int(request.headers.get("content-length", "1"))
    return task_of_request(request) == NULL_TASK and (not length or length >= UNKNOWN_BYTES)


def can_redirect_upload(pool: Pool, request: Request, url: str) -> bool:
    """Return whether an upload can be redirected to `url` before its body is sent.

    The request must be a probe or wait for "100 Continue", and must not use chunked encoding.
    """
    if "transfer-encoding" in request.headers:
        return False  # Hosts require a Content-Length.
    waits_for_response = is_probe(request) or request.headers.get("expect") == "100-continue"
    return waits_for_response and can_redirect(pool, request, url)


async def prepare_upload(
    caller: TransferCaller, sr: SrRef, *, is_xva: bool, extra_target: str = ""
) -> DirectUpload | None:
    """Register an upload with a host that can access `sr`. Return None if no host accepts it.

    Args:
        is_xva: the upload is a whole VM rather than the content of one disk.
        extra_target: another URL path and query at which the host accepts the upload, or "". XCP-ng
            Center needs it, because it repeats its original request after a redirect.

    Raises:
        SrOperationNotSupported: the upload is a VM, and the SR cannot contain VM disks.
    """
    if is_xva:
        assert_holds_vm_disks(caller.pool, sr)
    host = host_for_srs(caller.pool, [sr], caller.new_context())
    if host is None:
        return None
    upload = DirectUpload(caller, host, caller.new_context().command_id)
    try:
        response = await upload._request(
            ExpectUpload(
                upload_id=upload.name,
                is_xva=is_xva,
                alternate_target=extra_target,
                owner=caller.owner,
            )
        )
    except TransferBroken:
        return None
    assert isinstance(response, TransferOpened), response
    upload.url = response.url
    return upload if upload.url else None
