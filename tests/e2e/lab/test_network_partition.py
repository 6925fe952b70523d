"""Partitioned machines that still share storage keep their protected guests running."""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from shared.settings.ha_timeout import RECONNECT_MARGIN_S, TIMEOUT_S_DEFAULT
from tests.e2e.lab.installed_pools import installs, pool_with_guests
from tests.e2e.lab.pools import START_S_MAX, leader_of, live
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.pool import until

pytestmark = BOOTED
# Longer than the HA timeout, so that only the storage heartbeats keep the guests running.
OUTAGE_S: Final = TIMEOUT_S_DEFAULT + RECONNECT_MARGIN_S + 20


def test_protected_guests_survive_a_network_partition_between_hosts(
    package: Path, tmp_path: Path
) -> None:
    with pool_with_guests(tmp_path, "cut", installs(package)) as machines:
        began = processes_of_guests(machines)
        for is_leader in (False, True):
            leader = leader_of(machines)
            restarted = next(x for x in machines if (x is leader) == is_leader)
            restarted.command("systemctl", "restart", "vmpool-master")
            until(lambda: live(machines) == 3, what="there is a leader", timeout_s=START_S_MAX)

            for machine in machines:
                machine.set_cable(is_plugged=False)
            # Fixed delay: the duration of the fault.
            time.sleep(OUTAGE_S)
            for machine in machines:
                machine.set_cable(is_plugged=True)
            until(
                lambda: live(machines) == 3,
                what="all three hosts are live again",
                timeout_s=START_S_MAX,
            )
            assert processes_of_guests(machines) == began


def processes_of_guests(machines: Sequence[BootedMachine]) -> list[str]:
    """Return the PIDs of the guests on each machine. They change when a guest is restarted."""
    return [machine.command("pgrep", "qemu-system") for machine in machines]
