"""Serves XenServer's log downloads: /audit_log, /host_logs_download and /system-status."""

import ssl
from functools import partial

from starlette.requests import Request
from starlette.responses import Response

from pool_master.shell.api.dispatch import Api
from pool_master.shell.api.requester import Requester
from pool_master.shell.audit.queries import AuditLog
from pool_master.shell.audit.text import audit_text
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.http.responses import make_response, text_response
from pool_master.shell.http.routes import XenServerRoute
from pool_master.shell.metrics.leader_only import leader_routes, selected_host
from shared.protocol.requests.diagnostics import COLLECT_TIMEOUT_S, CollectLogs, LogsCollected
from shared.xenapi.errors import HostOffline
from shared.xenapi.paths import AUDIT_LOG_PATH, HOST_LOGS_PATH, SYSTEM_STATUS_PATH
from shared.xenapi.refs import NULL_HOST


def log_routes(
    api: Api, hosts: HostQueries, audit: AuditLog, tls_context: ssl.SSLContext | None = None
) -> list[XenServerRoute]:
    """Return the routes for log downloads. `tls_context` verifies the leader's certificate."""
    handlers = {
        AUDIT_LOG_PATH: partial(_serve_audit_log, audit),
        HOST_LOGS_PATH: partial(_serve_host_logs, hosts),
        SYSTEM_STATUS_PATH: partial(_serve_host_logs, hosts, is_status=True),
    }
    return leader_routes(api, tls_context, handlers)


async def _serve_audit_log(audit: AuditLog, requester: Requester, request: Request) -> Response:
    """Return the audit log as plain text, starting at the request's `since` parameter."""
    since = request.query_params.get("since", "")
    return text_response(
        await audit_text(audit, since, requester.services.changes, requester.services.writer)
    )


async def _serve_host_logs(
    hosts: HostQueries, requester: Requester, request: Request, *, is_status: bool = False
) -> Response:
    """Return a compressed tar archive of a host's logs, or of its status with `is_status`.

    The host removes secrets from the archive.

    Raises:
        HostOffline: the request selects no live host.
    """
    selected = selected_host(requester.services.writer.pool, request)
    if not selected:
        raise HostOffline(NULL_HOST)
    requester.targets = (selected[0].ref,)
    response = await hosts.query(
        selected[0], CollectLogs(is_status=is_status), LogsCollected, COLLECT_TIMEOUT_S
    )
    return make_response(
        response.archive, "application/x-bzip2" if is_status else "application/gzip"
    )
