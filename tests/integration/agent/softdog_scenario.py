"""Arms and disarms the real softdog, and finally lets it expire. Runs only in User Mode Linux."""

import asyncio
import math
import os
import signal
import sys
import tempfile
import time
from pathlib import Path

from host_agent.shell.lease.kernel_watchdog import DeviceSearch, DeviceSelector
from host_agent.shell.lease.watchdog_pipe import PipeWatchdog, Targets
from host_agent.shell.lease.watchdog_takeover import find_watchdogs
from host_agent.shell.ports.watchdog import FencingOptions
from shared.hardware.host_facts import WatchdogState
from shared.protocol.fencing_exemptions import ALL_VMS, UnboundGuests
from shared.settings.ha_timeout import TIMEOUT_S_MIN

HA_ON = FencingOptions(unbound=UnboundGuests(version=(1, 1)))
HA_OFF = FencingOptions(unbound=UnboundGuests(version=(1, 2), vms=(ALL_VMS,)))
# The orders name no timeout, so the device keeps its initial one.
EXPIRY_S = TIMEOUT_S_MIN + 2.0
STEP_TIMEOUT_S = 300.0


async def start_agent(directory: Path) -> PipeWatchdog:
    search = DeviceSearch(query_systemd_device=lambda: "")  # The machine has no systemd.
    agent = PipeWatchdog(directory, lambda _unbound: Targets(), devices=DeviceSelector(search.run))
    await agent.start()
    return agent


async def renew_until(agent: PipeWatchdog, options: FencingOptions, state: WatchdogState) -> None:
    async with asyncio.timeout(STEP_TIMEOUT_S):
        while agent.kernel_watchdog().state is not state:
            await agent.set_deadline(math.inf, options)
            await asyncio.sleep(0.2)


async def survive(step: str) -> None:
    await asyncio.sleep(EXPIRY_S)
    os.write(1, f"survived: {step}\n".encode())


async def main(directory: Path) -> None:
    agent = await start_agent(directory)
    await renew_until(agent, HA_ON, WatchdogState.SOFTDOG)
    await agent.close()
    agent = await start_agent(directory)
    await survive("restart")

    await renew_until(agent, HA_OFF, WatchdogState.HA_OFF)
    await survive("ha off")

    await renew_until(agent, HA_ON, WatchdogState.SOFTDOG)
    await agent.set_deadline(time.monotonic() + 1.0, HA_ON)
    await agent.close()
    async with asyncio.timeout(STEP_TIMEOUT_S):
        while find_watchdogs(directory):  # noqa: ASYNC110 - not a child that could be awaited
            await asyncio.sleep(0.5)
    await survive("removal")

    agent = await start_agent(directory)
    await renew_until(agent, HA_ON, WatchdogState.SOFTDOG)
    for each in find_watchdogs(directory):
        os.kill(each.pid, signal.SIGSTOP)
    await survive("hang")


if __name__ == "__main__":
    if "User Mode Linux" not in Path("/proc/cpuinfo").read_text():
        sys.exit("this scenario would reset the machine")
    asyncio.run(main(Path(tempfile.mkdtemp())))
