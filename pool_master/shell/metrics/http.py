"""Serves XenServer's metrics endpoints: GET /rrd_updates, /host_rrd and /vm_rrd.

The metrics of a single VM are collected from all live hosts, because it may have run on any of
them.
"""

import asyncio
import ssl
import time
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import Response

from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.shell.api.caller import restricted_view_of
from pool_master.shell.api.dispatch import Api
from pool_master.shell.api.requester import Requester
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.http.bodies import SMALL_BODY_BYTES
from pool_master.shell.http.parameters import bool_parameter, int_parameter
from pool_master.shell.http.responses import make_response
from pool_master.shell.http.routes import XenServerRoute
from pool_master.shell.metrics.leader_only import (
    Handler,
    leader_routes,
    live_hosts,
    selected_host,
    selected_hosts,
)
from pool_master.shell.metrics.rrd import (
    Archives,
    Export,
    rrd_json,
    rrd_xml,
    xport_json,
    xport_xml,
)
from shared.limits.ranges import QUERY_SECONDS_RANGE
from shared.process.slices import in_slices
from shared.protocol.requests.metrics import ARCHIVE_ROWS, Consolidation, ReadMetrics
from shared.xenapi.errors import (
    InvalidValue,
    OperationNotAllowed,
    UuidInvalid,
)
from shared.xenapi.paths import (
    HOST_PATH,
    UPDATES_PATH,
    VM_PATH,
)

VMS_PARAMETER: Final = "vms"
# XenServer's documentation and Zabbix templates use this abbreviation.
_ABBREVIATED: Final = {"AVE": Consolidation.AVERAGE.name}
# The limit for VMs times rows in one response, which is built in memory.
VM_ROWS_MAX: Final = 120_000
# The same for hosts, which have a column for each CPU.
HOST_ROWS_MAX: Final = 17_000
SLICE_VALUES: Final = 10_000


def metrics_routes(
    api: Api, hosts: HostQueries, tls_context: ssl.SSLContext | None = None
) -> list[XenServerRoute]:
    """Return the routes for the RRD endpoints. `tls_context` verifies the leader's certificate."""
    handlers = _RrdHandlers(hosts)
    by_path = {UPDATES_PATH: handlers.updates, HOST_PATH: handlers.host, VM_PATH: handlers.vm}
    return leader_routes(
        api, tls_context, {path: partial(_as_large_read, x) for path, x in by_path.items()}
    )


async def _as_large_read(handler: Handler, requester: Requester, request: Request) -> Response:
    """Run a handler within the quota of large reads, and count its response as buffered."""
    reads = requester.api.reads
    with ExitStack() as resources:
        await reads.admit(requester.session.quota_owner, resources)
        await reads.pacer.share_of(requester.session.quota_owner).wait()
        response = await handler(requester, request)
    if len(response.body) > SMALL_BODY_BYTES:
        request.scope["state"]["body"].charge_to(requester.session.quota_owner)
        request.scope["state"]["body"].grow(len(response.body))
    return response


@dataclass(frozen=True, slots=True)
class _RrdHandlers:
    hosts: HostQueries
    # Large responses are built one at a time, which limits their memory and the loop's lag.
    _building: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def updates(self, requester: Requester, request: Request) -> Response:
        """Handle /rrd_updates, which returns the recent rows of one archive.

        VMs that are hidden from the user are omitted.
        """
        pool, query = (
            requester.services.writer.pool,
            _parse_metrics_query(request, int(time.time())),
        )
        queries = _queries_by_host(pool, request, query, _visible_vm_uuids(requester))
        host_rows = sum(each.has_host for _, each in queries) * _rows_of(query)
        if host_rows > HOST_ROWS_MAX:
            raise OperationNotAllowed(
                f"{len(queries)} hosts are too many for so long a period: specify a host"
            )
        is_large = len(queries) > 1 and (
            host_rows > HOST_ROWS_MAX // 10
            or (queries[0][1].vm_uuids != () and not request.query_params.get("vm_uuid"))
        )
        encode = xport_json if bool_parameter(request, "json") else xport_xml
        async with self._building if is_large else nullcontext():
            export = Export(
                metrics=await self.hosts.read_all_metrics(queries),
                hosts=frozenset(host.uuid for host in pool.hosts.values()),
                step_s=query.step_s,
                start_s=query.after_s + 1,
                consolidation=query.consolidation,
            )
            rows = 1 + SLICE_VALUES // (1 + len(export.metrics.columns))
            pieces = [x async for some in in_slices(encode(export), rows) for x in some]
        return _xml_or_json_response(request, b"".join(pieces))

    async def host(self, requester: Requester, request: Request) -> Response:
        """Handle /host_rrd, which returns all archives of a host."""
        query = ReadMetrics(vm_uuids=())
        hosts = selected_host(requester.services.writer.pool, request)
        return await self._archives(request, [(host, query) for host in hosts])

    async def vm(self, requester: Requester, request: Request) -> Response:
        """Handle /vm_rrd, which returns all archives of a VM, merged from all live hosts.

        Raises:
            UuidInvalid: the parameter `uuid` is not the UUID of a VM.
        """
        pool = requester.services.writer.pool
        uuid = request.query_params.get("uuid", "")
        if pool.vm_of_uuid(uuid) is None:
            raise UuidInvalid("VM", uuid)
        query = ReadMetrics(vm_uuids=(uuid,), has_host=False)
        return await self._archives(request, [(host, query) for host in live_hosts(pool)])

    async def _archives(
        self, request: Request, requests: list[tuple[Host, ReadMetrics]]
    ) -> Response:
        """Run the queries for every archive, and return the result as an RRD in XML or JSON."""
        archives: Archives = {}
        for step_s in ARCHIVE_ROWS:
            for consolidation in Consolidation:
                archives[step_s, consolidation] = await self.hosts.read_all_metrics(
                    (host, replace(query, step_s=step_s, consolidation=consolidation))
                    for host, query in requests
                )
        write = rrd_json if bool_parameter(request, "json") else rrd_xml
        async with self._building:
            return _xml_or_json_response(request, await asyncio.to_thread(write, archives))


def _rows_of(query: ReadMetrics) -> int:
    """Return the number of rows that a query can return."""
    return min(ARCHIVE_ROWS[query.step_s], (int(time.time()) - query.after_s) // query.step_s + 1)


def _visible_vm_uuids(requester: Requester) -> tuple[str, ...] | None:
    """Return the UUIDs of the visible VMs, without templates; None if nothing is hidden."""
    pool = requester.services.writer.pool
    rights = restricted_view_of(requester.session, pool)
    if rights is None:
        return None
    guests = (vm for vm in pool.vms.values() if not vm.config.is_a_template)
    return tuple(vm.uuid for vm in guests if rights.role_for("VM", vm))


def _xml_or_json_response(request: Request, content: bytes) -> Response:
    return make_response(
        content, "application/json" if bool_parameter(request, "json") else "text/xml"
    )


def _parse_metrics_query(request: Request, now_s: int) -> ReadMetrics:
    """Return the query for the archive and the time range that a request selects.

    A negative `start` is relative to `now_s`. The archive is the coarsest one whose step is at most
    `interval`. If there is none, it is the finest one that reaches back to `start`, or else the
    coarsest of all.

    Raises:
        InvalidValue: `start`, `interval` or `cf` is invalid.
    """
    query = request.query_params
    start_s, interval_s = (
        int_parameter(request, x, QUERY_SECONDS_RANGE) for x in ("start", "interval")
    )
    start_s = start_s if start_s >= 0 else now_s + start_s
    fine_enough = [step_s for step_s in ARCHIVE_ROWS if step_s <= interval_s]
    long_enough = [
        step_s for step_s, count in ARCHIVE_ROWS.items() if now_s - step_s * count <= start_s
    ]
    step_s = fine_enough[-1] if fine_enough else (long_enough or [max(ARCHIVE_ROWS)])[0]
    cf = query.get("cf", Consolidation.AVERAGE).upper()
    cf = _ABBREVIATED.get(cf, cf)
    if cf not in Consolidation.__members__:
        raise InvalidValue("cf", cf)
    return ReadMetrics(step_s=step_s, after_s=max(0, start_s - 1), consolidation=Consolidation(cf))


def _queries_by_host(
    pool: Pool, request: Request, query: ReadMetrics, visible_vms: tuple[str, ...] | None
) -> list[tuple[Host, ReadMetrics]]:
    """Return the hosts to query for /rrd_updates, each with its query.

    With `vm_uuid`, all live hosts are queried for that VM. Otherwise the selected hosts are queried
    for their VMs, unless `vms` is false. The parameter `host` adds the host's own metrics.

    As in XenServer, an unknown or hidden VM has no metrics but causes no error, because a client
    that polls it may not know yet that it was deleted.

    Args:
        visible_vms: the UUIDs of the only VMs that may be included, or None for all VMs.

    Raises:
        OperationNotAllowed: the response would be too large.
    """
    has_host = bool_parameter(request, "host")
    if vm_uuid := request.query_params.get("vm_uuid", ""):
        vm = pool.vm_of_uuid(vm_uuid)
        if vm is None or (visible_vms is not None and vm_uuid not in visible_vms):
            return []
        return [
            (
                host,
                replace(
                    query, vm_uuids=(vm_uuid,), has_host=has_host and host.ref == vm.resident_on
                ),
            )
            for host in live_hosts(pool)
        ]
    hosts = selected_hosts(pool, request)
    if not bool_parameter(request, VMS_PARAMETER, default=True):
        return [(host, replace(query, vm_uuids=(), has_host=has_host)) for host in hosts]
    guests = sum(len(pool.residents_of(host.ref)) for host in hosts)
    guests = guests if visible_vms is None else min(guests, len(visible_vms))
    if guests * ARCHIVE_ROWS[query.step_s] > VM_ROWS_MAX:
        raise OperationNotAllowed(
            f"{guests} VMs are too many for one response: specify a host or a VM"
        )
    return [(host, replace(query, vm_uuids=visible_vms, has_host=has_host)) for host in hosts]
