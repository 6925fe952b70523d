"""Handles a pool operator's requests to restart the agent and to forward the system log."""

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

import structlog

from host_agent.shell.power import SYSTEMCTL, run_command
from shared.limits.names import is_server
from shared.process.files import remove_durably, write_atomically
from shared.protocol.requests.diagnostics import ForwardLog, RequestOutcome, RestartAgent

# Long enough for the response to be sent first.
RESTART_DELAY_S: Final = 1.0
RSYSLOG: Final = "rsyslogd"
RSYSLOG_RULES: Final = Path("/etc/rsyslog.d/60-vmpool.conf")

log = structlog.get_logger(__name__)


class MachineRequests:
    """The handlers for agent restarts and syslog forwarding.

    Args:
        stop: terminates the agent.
        rules: the rsyslog file to write. None disables forwarding, for a machine that runs several
            hosts.
    """

    def __init__(self, stop: Callable[[], None], rules: Path | None = RSYSLOG_RULES) -> None:
        self._stop, self._rules = stop, rules

    async def restart(self, _request: RestartAgent) -> RequestOutcome:
        """Stop the agent after RESTART_DELAY_S, so that its supervisor restarts it."""
        log.warning("agent.restarting", why="requested through the API")
        asyncio.get_running_loop().call_later(RESTART_DELAY_S, self._stop)
        return RequestOutcome()

    async def forward_log(self, request: ForwardLog) -> RequestOutcome:
        """Configure rsyslog to forward all messages to a server over UDP, as XenServer does.

        An empty `request.server` turns forwarding off. In both cases rsyslog is restarted. An
        invalid server, unavailable forwarding or a failed restart is returned as `error`.

        Raises:
            OSError: the rules file cannot be written or removed.
        """
        if self._rules is None:
            return RequestOutcome(
                error="syslog forwarding is unavailable because this host shares its machine"
            )
        if request.server and not is_server(request.server):
            return RequestOutcome(
                error=f"syslog_destination: {request.server} is not a valid server address"
            )
        if shutil.which(RSYSLOG) is None:
            return RequestOutcome(error="rsyslog is not installed on the host")
        if request.server:
            rules = f"# Written by vmpool: host.logging.\n*.* @{_netloc(request.server)}\n"
            await asyncio.to_thread(write_atomically, self._rules, rules.encode())
        else:
            await asyncio.to_thread(remove_durably, self._rules)
        status, output = await run_command([SYSTEMCTL, "restart", "rsyslog"])
        return RequestOutcome(error=output if status else "")


def _netloc(server: str) -> str:
    return f"[{server}]" if server.count(":") > 1 and not server.startswith("[") else server
