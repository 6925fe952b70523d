"""Handlers for the API methods that read a host's latest metrics, time or certificate."""

import re
from datetime import datetime
from typing import Any, Final

from pool_master.core.hosts.data_sources import (
    GetServerLocaltime,
    GetServertime,
    MetricsRequest,
    QueryHostDataSource,
    QueryVmDataSource,
    data_source_record,
    resolve_metrics_target,
)
from pool_master.core.hosts.membership import GetServerCertificate
from pool_master.core.hosts.metric_definitions import GUEST_METRICS, HOST_METRICS
from pool_master.core.rules.lookup import host_of
from pool_master.core.rules.networks.vifs import probed_bridges
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.vm.time_zones import local_time
from pool_master.shell.hosts.queries import HostQueries
from shared.protocol.certificate import CertificateResponse, GetCertificate
from shared.protocol.requests.metrics import PortProbeResult, ProbePort, ReadMetrics
from shared.xenapi.errors import InvalidValue

# The name of a VM's data source whose value is 1 while the guest accepts TCP connections on the
# port.
PORT_DATA_SOURCE: Final = re.compile(r"tcp_port_(\d{1,5})")

PORT_MAX: Final = 65_535


async def fetch_server_certificate(
    hosts: HostQueries, pool: Pool, request: GetServerCertificate
) -> str:
    """Query a host for the TLS certificate that it presents to clients, in PEM format.

    Raises:
        HandleInvalid: the host does not exist.
        CannotContactHost: the host does not respond.
    """
    response = await hosts.query(host_of(pool, request.host), GetCertificate(), CertificateResponse)
    return response.certificate


async def handle_metrics_call(
    hosts: HostQueries, pool: Pool, request: MetricsRequest, now: datetime
) -> list[dict[str, Any]] | float | datetime:
    """Execute `get_data_sources`, `query_data_source` or a query for the server's time.

    For a VM, the data source `tcp_port_N` probes TCP port N of the guest: 1.0 means open.

    Returns:
        The records of all data sources, the latest value of one data source, or `now` (in the
        pool's time zone for `get_server_localtime`).

    Raises:
        InvalidValue: the data source is unknown or has no sample yet, or the port cannot be probed.
        XenApiError: the object does not exist or is not running, or its host does not respond.
    """
    if isinstance(request, GetServertime):
        host_of(pool, request.host)
        return local_time(pool, now) if isinstance(request, GetServerLocaltime) else now
    host, vm = resolve_metrics_target(pool, request)
    if isinstance(request, QueryVmDataSource) and (
        port := PORT_DATA_SOURCE.fullmatch(request.data_source)
    ):
        if int(port[1]) > PORT_MAX:
            raise InvalidValue("data_source", request.data_source)
        return await _probe_port(hosts, host, probed_bridges(pool, request.self), int(port[1]))
    query = ReadMetrics(
        vm_uuids=() if vm is None else (vm.uuid,), has_host=vm is None, is_latest=True
    )
    metrics = await hosts.read_metrics(host, query)
    latest = metrics.rows[-1].values if metrics.rows else ()
    values = {
        column.name: value
        for column, value in zip(metrics.columns, latest, strict=True)
        if value is not None
    }
    if isinstance(request, QueryVmDataSource | QueryHostDataSource):
        if request.data_source not in values:
            raise InvalidValue("data_source", request.data_source)
        return values[request.data_source]
    definitions = HOST_METRICS if vm is None else GUEST_METRICS
    return [data_source_record(name, values[name], definitions) for name in sorted(values)]


async def _probe_port(hosts: HostQueries, host: Host, nics: dict[str, str], port: int) -> float:
    """Return 1.0 if the guest accepts connections on a TCP port, otherwise 0.0.

    `nics` maps the guest's MAC addresses to bridges.

    Raises:
        InvalidValue: the guest is not on an internal network.
    """
    result = await hosts.query(host, ProbePort(nics=nics, port=port), PortProbeResult)
    if not result.is_internal:
        raise InvalidValue("data_source", "ports can be probed only on internal networks")
    return float(result.is_open)
