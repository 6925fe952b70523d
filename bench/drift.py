"""Measures what the checks of the guests' host state cost an idle host.

Usage, as root: python -m bench.drift [--guests 100] [--seconds 60] [--repair]

The guests are paused QEMU processes with a locked VIF and a CPU mask, in private namespaces. The
CPU time includes the frame filter's loop, all child processes and libvirtd. The program fails if
that exceeds CORE_SHARE_MAX, or if the host reports anything from which the leader derives an event.
With --repair, it also fails if a repair of all guests takes longer than REPAIR_S_MAX.

See docs/design/host-health.md#drift.
"""

import argparse
import asyncio
import os
import sys
import time
from pathlib import Path
from typing import Final

from host_agent.shell.drift.checks import find_drift
from host_agent.shell.drift.snapshot import Snapshot
from shared.protocol.devices import NicConfig
from shared.protocol.requests.frame_filter import SyncFrameFilter
from tests.support.lab.lone_host import CREATE_BR0, LoneHost, isolated_argv, lone_host, sh

CORE_SHARE_MAX: Final = 0.02
REPAIR_S_MAX: Final = 30
POLL_INTERVAL_S: Final = 2
WARM_UP_S: Final = 6
REPAIR_TIMEOUT_S: Final = 600
DAMAGES: Final = {
    "a recreated bridge": f"ip link delete br0; {CREATE_BR0}",
    "a flushed ruleset": "nft flush ruleset",
}


def cpu_seconds() -> float:
    """Return the CPU time of this process and of libvirtd, with their finished children."""
    stat = Path("/proc", Path("/run/libvirtd.pid").read_text().strip(), "stat").read_text()
    return sum(os.times()[:4]) + sum(map(int, stat.split()[13:17])) / os.sysconf("SC_CLK_TCK")


async def start_guests(host: LoneHost, numbers: range) -> None:
    """Start one guest for each number, one after another."""
    for number in numbers:
        mac = f"02:00:00:00:{number.to_bytes(2).hex(':')}"
        nic = NicConfig(device="0", mac=mac, bridge="br0", addresses=("192.0.2.9",))
        await host.start_guest(f"guest{number}", nic, vcpus_params={"mask": "0"})


async def measure_repairs() -> float:
    """Print the time until all guests work again after each damage, and return the longest."""
    durations_s = []
    for name, command in DAMAGES.items():
        began_at = time.monotonic()
        sh(command)
        async with asyncio.timeout(REPAIR_TIMEOUT_S):
            while await asyncio.to_thread(find_drift, Snapshot()):  # noqa: ASYNC110 - no event exists
                await asyncio.sleep(POLL_INTERVAL_S)
        durations_s.append(time.monotonic() - began_at)
        print(f"repair of {name}: {durations_s[-1]:.0f} s", flush=True)
    return max(durations_s)


async def measure(options: argparse.Namespace) -> bool:
    """Print the results, and return whether they are within the limits."""
    async with lone_host() as host:
        await asyncio.gather(*(start_guests(host, range(x, options.guests, 2)) for x in (0, 1)))
        watching = asyncio.create_task(host.watch.run())
        await asyncio.sleep(WARM_UP_S)
        began_at, used_s, reported = time.monotonic(), cpu_seconds(), 0
        for _ in range(options.seconds // POLL_INTERVAL_S):
            report = await host.watch.synchronize(SyncFrameFilter())
            reported += len(report.unrepaired or ()) + len(report.lapses)
            await asyncio.sleep(POLL_INTERVAL_S)
        share = (cpu_seconds() - used_s) / (time.monotonic() - began_at)
        print(
            f"{len(Snapshot().guests)} guests: {share:.2%} of a core, {reported} faults", flush=True
        )
        is_prompt = not options.repair or await measure_repairs() <= REPAIR_S_MAX
        return watching.cancel() and share <= CORE_SHARE_MAX and not reported and is_prompt


def main() -> None:
    """Restart in private namespaces, and measure."""
    parser = argparse.ArgumentParser(prog="python -m bench.drift", description=__doc__)
    parser.add_argument("--guests", type=int, default=100)
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--repair", action="store_true", help="also measure two repairs")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.isolated:
        argv = isolated_argv("bench.drift", "--isolated", *sys.argv[1:])
        os.execvp(argv[0], argv)
    sys.exit(0 if asyncio.run(measure(options)) else 1)


if __name__ == "__main__":
    main()
