"""Forwards requests to restart the agent or libvirtd, or to reconfigure syslog to the host."""

from typing import Final

from pool_master.core.hosts.machine_actions import (
    HostRestartHypervisor,
    HostSyslogReconfigure,
    MachineActionRequest,
)
from pool_master.core.rules.lookup import host_of
from pool_master.core.state.pool import Pool
from pool_master.shell.hosts.queries import HostQueries
from shared.protocol.requests.diagnostics import (
    ForwardLog,
    RequestOutcome,
    RestartAgent,
    RestartHypervisor,
)
from shared.xenapi.errors import OperationNotAllowed

# The key in `host.logging` that XenServer uses for the remote syslog server.
SYSLOG_DESTINATION_KEY: Final = "syslog_destination"
# Longer than the host's limits for libvirtd's exit and for a run of systemctl together.
ACTION_TIMEOUT_S: Final = 45.0


async def run_machine_action(hosts: HostQueries, pool: Pool, request: MachineActionRequest) -> None:
    """Ask a host to restart its agent or its hypervisor, or to apply its syslog destination.

    Raises:
        HandleInvalid: the host does not exist.
        CannotContactHost: the host does not respond.
        OperationNotAllowed: the host reports an error.
    """
    host = host_of(pool, request.host)
    action: RestartAgent | RestartHypervisor | ForwardLog = RestartAgent()
    if isinstance(request, HostRestartHypervisor):
        action = RestartHypervisor()
    elif isinstance(request, HostSyslogReconfigure):
        action = ForwardLog(server=host.logging.get(SYSLOG_DESTINATION_KEY, ""))
    response = await hosts.query(host, action, RequestOutcome, ACTION_TIMEOUT_S)
    if response.error:
        raise OperationNotAllowed(response.error)
