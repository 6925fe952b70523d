"""Restarts the hypervisor's daemon when it hangs or is down, or on request.

Problem: while libvirtd does not work, the host executes no command and notices no change of a
guest. systemd restarts only a libvirtd that has exited, and gives up after a few attempts.

Mechanism: once the hypervisor has a condition, the daemon is observed in rounds. It is restarted if
it was idle without responding, or down, in ROUNDS_TO_RESTART consecutive rounds.

Safety: a daemon that is merely slow responds eventually, uses the CPU or waits for I/O, and is left
alone. So is a daemon that may be waiting for stalled storage or for frozen guests. Its successor
could not reconnect to those guests, and libvirt kills a guest to which it fails to reconnect.

The restart comes 60 s after the condition began, and at most three times an hour. The agent first
deletes the state of domains without a process, which the next libvirtd could never destroy. It
touches only the libvirtd of its own network namespace, and by default only as an installed agent. A
restart aborts migrations and suspends safely, and QEMU continues block jobs. A libvirtd that spins,
or waits for a hung helper, needs `vmpool host recover`.

See docs/design/host-health.md#a-hung-libvirtd.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

import anyio
import structlog

from host_agent.shell.ports.daemon import DaemonState, HypervisorDaemon
from host_agent.shell.ports.hypervisor import Hypervisor
from shared.hardware.host_conditions import Dependency
from shared.protocol.requests.diagnostics import RequestOutcome, RestartHypervisor
from shared.xenapi.errors import OperationNotAllowed

ROUND_INTERVAL_S: Final = 5.0
ROUNDS_TO_RESTART: Final = 12
# The most automatic restarts in any period of RESTART_WINDOW_S.
RESTARTS_MAX: Final = 3
RESTART_WINDOW_S: Final = 3_600.0

log = structlog.get_logger(__name__)


class DaemonSupervisor:
    """Supervises the daemon of one host.

    Args:
        daemon: None if the hypervisor has no daemon that this agent may restart.
        is_impaired: returns whether a dependency of the host hangs or fails.
    """

    def __init__(
        self,
        daemon: HypervisorDaemon | None,
        hypervisor: Hypervisor,
        *,
        is_impaired: Callable[[Dependency], bool],
    ) -> None:
        self._daemon, self._hypervisor, self._is_impaired = daemon, hypervisor, is_impaired
        self._restarted_at = deque[float](maxlen=RESTARTS_MAX)
        self._restarting = anyio.Lock()
        self._rounds = 0

    async def run(self) -> None:
        """Restart the daemon whenever that is due, until cancelled."""
        began_at = anyio.current_time()
        while self._daemon is not None:
            # Observing a hung daemon takes a part of the round.
            await anyio.sleep_until(began_at + ROUND_INTERVAL_S)
            began_at = anyio.current_time()
            self._rounds = self._rounds + 1 if await self._needs_restart(self._daemon) else 0
            now, restarts = anyio.current_time(), self._restarted_at
            is_permitted = len(restarts) < RESTARTS_MAX or now - restarts[0] >= RESTART_WINDOW_S
            if self._rounds >= ROUNDS_TO_RESTART and is_permitted:
                restarts.append(now)
                await self._restart(self._daemon, "it hangs or is down")
        await anyio.sleep_forever()

    async def _needs_restart(self, daemon: HypervisorDaemon) -> bool:
        if not self._is_impaired(Dependency.HYPERVISOR):
            return False
        state = await daemon.observe()
        if state is not DaemonState.IDLE:
            return state is DaemonState.DOWN
        return not await self._could_lose_guests()

    async def _could_lose_guests(self) -> bool:
        """Return whether a new daemon might fail to reconnect to a guest, and kill it."""
        return self._is_impaired(Dependency.STORAGE) or bool(await self._hypervisor.frozen_guests())

    async def restart(self, _request: RestartHypervisor) -> RequestOutcome:
        """Restart the daemon on an operator's request, unless killing it could cost guests."""
        if self._daemon is None:
            return RequestOutcome(
                error="the agent cannot restart this hypervisor (see libvirtd_start_command)"
            )
        if await self._could_lose_guests() and await self._daemon.observe() is not DaemonState.DOWN:
            return RequestOutcome(
                error="an SR does not work or guests are frozen, so a new libvirtd could kill "
                "running guests; restore the host's storage and network first"
            )
        if self._restarting.locked():
            return RequestOutcome(error="a restart of the hypervisor is already in progress")
        return await self._restart(self._daemon, "requested through the API")

    async def _restart(self, daemon: HypervisorDaemon, why: str) -> RequestOutcome:
        async with self._restarting:
            log.warning("hypervisor.restarting", why=why)
            try:
                await daemon.restart()
            except OperationNotAllowed as error:
                log.warning("hypervisor.restart_failed", why=error.parameters[0])
                return RequestOutcome(error=error.parameters[0])
            finally:
                self._rounds = 0
        return RequestOutcome()
