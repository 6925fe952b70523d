"""The port matrix: a firewall blocks each port in each direction, and on each machine."""

import re
import time
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from typing import Final

import pytest

from shared.settings.ha_timeout import TIMEOUT_S_MIN
from tests.e2e.lab.installed_pools import are_complete, installs, pool_with_guests
from tests.e2e.lab.pools import START_S_MAX, live
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.pool import until

pytestmark = [*BOOTED, pytest.mark.timeout(3_600)]
ROUTE_PORT: Final = "6222"
# The ports of deploy.md that a running guest may depend on. No lease needs the last three.
PORTS: Final = (ROUTE_PORT, "4222", "7463, 443, 7464")
DIRECTIONS: Final = (("input",), ("output",), ("input", "output"))
# The effect of a lost route depends on who has opened it, so that port has all combinations. The
# other ports have each direction and each machine once.
CELLS: Final = [
    (PORTS[port], DIRECTIONS[direction], machine)
    for port, direction, machine in product(range(3), repeat=3)
    if PORTS[port] == ROUTE_PORT or machine == (port + direction) % 3
]
# Longer than a master waits for the log store, before it changes its server.
STABLE_S: Final = 13.0


def firewall(ports: str, hooks: Sequence[str]) -> str:
    """Return the rules that drop the connections to `ports` of this machine, or of the others."""
    chains = (
        f"chain {hook}s {{ type filter hook {hook} priority 0; "
        f'{hook[0]}ifname != "lo" tcp dport {{ {ports} }} drop; }}\n'
        for hook in hooks
    )
    return f"table inet blocked {{\n{''.join(chains)}}}\n"


def lease_states(machines: Sequence[BootedMachine]) -> list[list[str]]:
    logs = (x.command("journalctl", "--unit=vmpool-agent", "--output=cat") for x in machines)
    lines = ([x for x in log.splitlines() if "lease.changed" in x] for log in logs)
    return [re.findall(r'"status": "(\w+)', "\n".join(each)) for each in lines]


def wait_for_stable_leases(machines: Sequence[BootedMachine]) -> None:
    def are_stable() -> bool:
        before = lease_states(machines)
        is_valid = all(states[-1] == "Valid" for states in before)
        # Fixed delay: nothing must happen in this time.
        time.sleep(STABLE_S * is_valid)
        return is_valid and lease_states(machines) == before

    until(are_stable, what="all hosts keep their leases", timeout_s=START_S_MAX)


def test_no_blocked_port_stops_a_guest(package: Path, tmp_path: Path) -> None:
    with pool_with_guests(tmp_path, "ports", installs(package)) as machines:
        machines[0].vmpool("ha", "enable", "--tolerate=1", f"--timeout={TIMEOUT_S_MIN}")
        guests = [x.pids("guest=") for x in machines]
        for ports, hooks, index in CELLS:
            machine = machines[index]
            cell = f"{ports} of {machine.name}, {' and '.join(hooks)}"
            machine.command("nft", firewall(ports, hooks))
            wait_for_stable_leases(machines)
            machine.command("nft", "delete table inet blocked")
            until(
                lambda: live(machines) == 3 and are_complete(machines),
                what=f"the pool has recovered from {cell}",
                timeout_s=START_S_MAX,
            )
            assert not any("MustFence" in x for x in lease_states(machines)), cell
            assert [x.pids("guest=") for x in machines] == guests, cell
