"""The machines of an installed pool are upgraded from Debian 12 to 13, one at a time."""

import shutil
from functools import partial
from pathlib import Path

import pytest

from tests.e2e.lab.installed_pools import (
    INSTALL,
    are_complete,
    starts,
)
from tests.e2e.lab.mixed_pools import AGAIN_S_MAX, home_of, mixed_pool
from tests.e2e.lab.pools import START_S_MAX, is_replicated, live
from tests.support.lab.booted import HAS_SYSTEMD, BootedMachine
from tests.support.lab.roots import ROOTS
from tests.support.pool import until

pytestmark = [*ROOTS, HAS_SYSTEMD, pytest.mark.nightly]


def test_all_machines_are_upgraded_to_the_next_release_by_apt_while_a_guest_runs(
    packages: dict[str, Path], tmp_path: Path
) -> None:
    with mixed_pool(tmp_path, packages, *["bookworm"] * 3) as machines:
        first = machines[0]
        until(
            lambda: is_replicated(first),
            what="the event log has three replicas",
            timeout_s=START_S_MAX,
        )
        first.vmpool(*INSTALL, "--name", "db")
        first.vmpool("vm", "protect", "db")
        first.vmpool("ha", "enable", "--tolerate", "1")
        for machine in machines:
            if home_of("db", machines) != machine.name:
                first.vmpool("vm", "migrate", "db", "--to", machine.name)
            upgrade_to_trixie(machine, machines, packages["trixie"])
            first.vmpool("vm", "migrate", "db", "--to", machine.name)
        assert starts(machines) == {"db": 1}


def upgrade_to_trixie(machine: BootedMachine, machines: list[BootedMachine], package: Path) -> None:
    """Follow "Upgrade to the next Debian release" in docs/how-to/deploy.md."""
    machine.vmpool("host", "evacuate", machine.name)
    machine.command("sed", "-i", "s/bookworm/trixie/", "/etc/apt/sources.list")
    machine.install_packages(by="update")
    shutil.copy(package, machine.shared)
    machine.install_packages(f"/srv/{package.name}", by="full-upgrade")
    machine.shut_down()
    machine.boot()
    # If the outage was too short for the pool to notice, it still waits for the shutdown to finish.
    enable = partial(machine.run, "host", "enable", machine.name)
    until(lambda: enable().returncode == 0, what="the host can be enabled", timeout_s=AGAIN_S_MAX)
    until(lambda: live(machines) == 3, what="all hosts are live", timeout_s=START_S_MAX)
    assert "debian13" in machine.command("dpkg-query", "--show", "vmpool")
    until(
        partial(are_complete, machines),
        what="the event log has three replicas",
        timeout_s=START_S_MAX,
    )
