"""Handlers for the API methods that run diagnostics on the hosts' machines."""

import asyncio
from typing import Any, Final

from pool_master.core.hosts.doctor import (
    GetFindings,
    GetHostFindings,
    GetPackageStatus,
    GetServiceLog,
    findings_of,
    log_text,
    package_status_record,
)
from pool_master.core.hosts.ha_probes import ReadStorageHeartbeat
from pool_master.core.rules.lookup import host_of
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.shell.hosts.queries import HostQueries
from shared.protocol.requests.diagnostics import (
    DIAGNOSTICS_TIMEOUT_S,
    SERVICES,
    DiagnosticsResult,
    HeartbeatRead,
    PackageStatus,
    ReadHeartbeat,
    ReadPackageStatus,
    ReadServiceLog,
    RunDiagnostics,
    ServiceLog,
)
from shared.xenapi.errors import CannotContactHost, FeatureRestricted, InvalidValue

# Each query starts a process on its host, but none on the master.
_CONCURRENT_QUERIES_MAX: Final = 20
_UNRESPONSIVE_FINDING: Final = {
    "level": "error",
    "text": "this host does not respond",
    "advice": "run `vmpool doctor` on the machine itself",
}

Findings = list[dict[str, str]]


async def handle_findings_call(
    hosts: HostQueries, pool: Pool, request: GetFindings | GetHostFindings
) -> Any:
    """Run diagnostics, and return one host's findings or all findings by host reference.

    In the result for all hosts, a host that does not respond has a finding that reports this.

    Raises:
        HandleInvalid: the requested host does not exist.
        CannotContactHost: the requested host does not respond.
    """
    if isinstance(request, GetHostFindings):
        return await _run_diagnostics(hosts, host_of(pool, request.host))
    limiter = asyncio.Semaphore(_CONCURRENT_QUERIES_MAX)

    async def query_host(host: Host) -> Findings:
        try:
            async with limiter:
                return await _run_diagnostics(hosts, host)
        except CannotContactHost:
            return [_UNRESPONSIVE_FINDING]

    refs = [*pool.hosts]
    return dict(zip(refs, await asyncio.gather(*map(query_host, pool.hosts.values())), strict=True))


async def _run_diagnostics(hosts: HostQueries, host: Host) -> Findings:
    return findings_of(
        await hosts.query(host, RunDiagnostics(), DiagnosticsResult, DIAGNOSTICS_TIMEOUT_S)
    )


async def fetch_package_status(
    hosts: HostQueries, pool: Pool, request: GetPackageStatus
) -> dict[str, Any]:
    """Return a host's pending package updates, and its reasons for a reboot.

    Raises:
        HandleInvalid: the host does not exist.
        CannotContactHost: the host does not respond.
        OperationNotAllowed: the host has failed to find out.
    """
    host = host_of(pool, request.host)
    status = await hosts.query(host, ReadPackageStatus(), PackageStatus, DIAGNOSTICS_TIMEOUT_S)
    return package_status_record(host, status)


async def fetch_service_log(hosts: HostQueries, pool: Pool, request: GetServiceLog) -> str:
    """Return the end of a service's log on a host.

    Raises:
        HandleInvalid: the host does not exist.
        InvalidValue: the service is unknown.
        CannotContactHost: the host does not respond.
        OperationNotAllowed: the host cannot read the log.
    """
    host = host_of(pool, request.host)
    if request.service not in SERVICES:
        raise InvalidValue("service", f"use one of {', '.join(SERVICES)}")
    query = ReadServiceLog(service=request.service)
    return log_text(host, await hosts.query(host, query, ServiceLog, DIAGNOSTICS_TIMEOUT_S))


async def read_storage_heartbeat(
    hosts: HostQueries, pool: Pool, request: ReadStorageHeartbeat
) -> str:
    """Return the ID of a peer's storage heartbeat as a host reads it; "" if there is none.

    Raises:
        HandleInvalid: one of the hosts does not exist.
        CannotContactHost: the reading host does not respond.
        FeatureRestricted: the reading host has no storage for heartbeats.
    """
    query = ReadHeartbeat(host_uuid=host_of(pool, request.peer).uuid)
    found = await hosts.query(host_of(pool, request.host), query, HeartbeatRead)
    # A host learns of a new heartbeat SR only after some seconds.
    if not found.has_storage and pool.record.heartbeat_SR not in pool.srs:
        raise FeatureRestricted("storage heartbeat")
    return found.heartbeat_id
