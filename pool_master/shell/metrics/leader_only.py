"""Routes for XenServer's downloads of metrics and logs, which only the leader can serve.

A standby master proxies these requests to the leader, or redirects them. As in XenServer, the
address in the request's URL selects the host that has this address, if any. The parameter
`host_uuid` selects another host, or `all`.
"""

import ssl
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from starlette.datastructures import URL
from starlette.requests import Request
from starlette.responses import Response

from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.shell.api.dispatch import Api
from pool_master.shell.api.requester import Requester, authorize_request
from pool_master.shell.http.addresses import netloc_of
from pool_master.shell.http.forward import proxy_request
from pool_master.shell.http.peers import peer_of
from pool_master.shell.http.responses import error_response, redirect_to_leader
from pool_master.shell.http.routes import XenServerRoute
from shared.xenapi.errors import HostIsSlave, UuidInvalid, XenApiError

HOST_PARAMETER: Final = "host_uuid"
ALL: Final = "all"

Handler = Callable[[Requester, Request], Awaitable[Response]]


def leader_routes(
    api: Api, tls_context: ssl.SSLContext | None, handlers: Mapping[str, Handler]
) -> list[XenServerRoute]:
    """Return GET routes that authorize a request and call the handler for its path.

    A standby master proxies the request to the leader, which it verifies with `tls_context`. If
    that fails, it redirects the client.
    """

    async def serve(request: Request) -> Response:
        path = request.scope["path"]
        try:
            async with authorize_request(
                api, request, f"http/get_{path.removeprefix('/')}"
            ) as found:
                return await handlers[path](found, request)
        except HostIsSlave as error:
            url = _leader_url(request, error.description[1], api.leader.followed_pool())
            fallback = request.url if peer_of(request.scope).only_address else url
            return await proxy_request(url, request, tls_context) or redirect_to_leader(fallback)
        except XenApiError as error:
            return error_response(error)

    return [XenServerRoute(path, serve, methods=["GET"]) for path in handlers]


def live_hosts(pool: Pool) -> list[Host]:
    """Return the hosts that the pool considers live."""
    return [host for host in pool.hosts.values() if pool.host_metrics[host.metrics].live]


def selected_hosts(pool: Pool, request: Request) -> list[Host]:
    """Return the live hosts that a request selects by `host_uuid` or by its URL's address.

    All live hosts are returned if `host_uuid` is "all", or if it is absent and no live host has the
    URL's address. A `host_uuid` that is unknown or not live gives an empty list.
    """
    name = request.query_params.get(HOST_PARAMETER, "")
    live = live_hosts(pool)
    if name == ALL:
        return live
    if name:
        return [host for host in live if host.uuid == name]
    return [host for host in live if host.address == request.url.hostname] or live


def selected_host(pool: Pool, request: Request) -> list[Host]:
    """Return a list with the one live host that a request selects; empty if there is none.

    If several hosts qualify, `pool.master` is preferred.

    Raises:
        UuidInvalid: `host_uuid` is not the UUID of a host.
    """
    name = request.query_params.get(HOST_PARAMETER, ALL)
    if name not in (ALL, "") and pool.host_of_uuid(name) is None:
        raise UuidInvalid("host", name)
    hosts = selected_hosts(pool, request)
    master_hosts = [host for host in hosts if host.ref == pool.record.master]
    return (master_hosts or hosts)[:1]


def _leader_url(request: Request, address: str, pool: Pool) -> URL:
    """Return the request's URL at the leader's address, so that it selects the same host."""
    url = request.url
    hosts = [host.uuid for host in pool.hosts.values() if host.address == url.hostname]
    if hosts and HOST_PARAMETER not in request.query_params:
        url = url.include_query_params(**{HOST_PARAMETER: hosts[0]})
    return url.replace(netloc=netloc_of(address, url.port))
