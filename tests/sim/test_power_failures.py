"""After a power failure of all hosts, the same VMs run, whenever and in whichever order they return."""

import random

import pytest

from vmpool.simulator.scenarios.player import play
from vmpool.simulator.scenarios.reader import read_scenario

SETTINGS = {
    "protected": 'ha_restart_priority = "restart"',
    "batch": 'ha_restart_priority = "best-effort"',
    "later": 'ha_restart_priority = "best-effort", order = 1, start_delay = 5',
    "auto": 'other_config = { auto_poweron = "true" }',
    "plain": "order = 0",
}
HOSTS = (1, 2, 3)
# With the HA timeout of 10 s, a host is declared dead about 25 s after the first one has returned.
OUTAGES_S = (3, 10, 22, 26, 30, 45, 70)


def power_failure(seed: int) -> str:
    """Return a scenario in which each host, and for odd seeds its master, is off for a random time."""
    rng = random.Random(seed)
    vms = {f"{kind}{host}": (kind, host) for kind in SETTINGS for host in HOSTS}
    faults = [
        f'{{ at = "25s", do = "{fault}{host}", lasts = "{outage_s}s" }}'
        for host, outage_s in zip(HOSTS, rng.choices(OUTAGES_S, k=3), strict=True)
        for fault in ("power-cut host", "kill master", "server-kill nats")[: 1 + seed % 2 * 2]
    ]
    states = ", ".join(
        f'{name} = "{"Halted" if kind == "plain" else "Running"}"'
        for name, (kind, _) in vms.items()
    )
    return "\n".join(
        [
            'title = "A power failure"',
            f"pool = {{ ha = true, tolerate = 1, masters = 3, timeout = 10, seed = {seed} }}",
            *(
                f'vms.{name} = {{ on = "host{host}", memory_mib = 128, {SETTINGS[kind]} }}'
                for name, (kind, host) in vms.items()
            ),
            'steps = [{ call = "pool.add_to_other_config pool auto_poweron true" },',
            *(f"{fault}," for fault in faults),
            f'{{ at = "100s", end = "all" }}, {{ by = "220s", {states} }}]',
        ]
    )


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(x, marks=pytest.mark.nightly) for x in range(2, 20))]
)
def test_every_vm_that_should_survive_a_host_failure_runs_again(seed: int) -> None:
    played = play(read_scenario(power_failure(seed), "power-failure"))
    assert played.is_passed, str(played)
