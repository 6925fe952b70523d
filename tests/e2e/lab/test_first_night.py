"""An administrator's first evening and night with three installed machines.

The only manual steps are those in the how-to guide. Guests on surviving machines keep running, and
guests of a dead machine are restarted.
"""

import shutil
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from shared.settings.ha_timeout import TIMEOUT_S_DEFAULT
from tests.e2e.lab.installed_pools import (
    are_complete,
    guests_of,
    have_started,
    installs,
    is_at,
    pool_with_guests,
    starts,
    versions,
)
from tests.e2e.lab.pools import START_S_MAX, client_of, live, verify_log, vms_being_created
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.next_version import NEXT_VERSION
from tests.support.pool import until

pytestmark = BOOTED

# Holds APT's download lock, as unattended upgrades do for a few minutes each night.
DOWNLOADING = (
    "import fcntl, time; file = open('/var/cache/apt/archives/lock', 'w'); "
    "fcntl.lockf(file, fcntl.LOCK_EX); time.sleep(3600)"
)


@pytest.fixture(scope="module")
def machines(
    package: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[BootedMachine]]:
    """A pool as after the how-to, for all tests here."""
    with pool_with_guests(tmp_path_factory.mktemp("night"), "night", installs(package)) as made:
        yield made


def test_all_machines_are_updated_under_load_after_snapshots_and_backups(
    machines: list[BootedMachine], next_package: Path
) -> None:
    first = machines[0]
    for machine in machines:
        first.vmpool("vm", "snapshot", f"of-{machine.name}", "before")
    first.vmpool("backup", "run", "--to", "/srv/backups", "--new")
    shutil.copy(next_package, first.shared)
    for machine in machines:
        machine.command("systemd-run", "python3", "-c", DOWNLOADING)
    began = starts(machines)
    with vms_being_created(*machines) as created:
        first.vmpool("pool", "update", f"/srv/{next_package.name}")
    assert versions(machines) == {NEXT_VERSION}
    with client_of(machines) as client:
        vms = {vm["name_label"] for vm in client.call("VM.get_all_records").values()}
    assert {*created} <= vms
    assert starts(machines) == began, "a guest was restarted"
    assert all(is_at(machines, machine) for machine in machines)
    verify_log(first)


def test_the_first_machine_may_lose_power_and_only_its_guests_are_restarted(
    machines: list[BootedMachine],
) -> None:
    """test_forecast.py cuts the power of leaders and standbys in turn."""
    first, *others = machines
    here = guests_of(machines, first)
    assert here
    began = starts(machines)
    first.stop()
    until(
        partial(have_started, others, began | {name: began[name] + 1 for name in here}),
        what=f"the guests of {first.name} run again",
        timeout_s=START_S_MAX,
    )
    first.boot()
    until(lambda: live(machines) == 3, what="all hosts are live", timeout_s=START_S_MAX)
    until(
        partial(are_complete, machines),
        what="the event log has three replicas",
        timeout_s=START_S_MAX,
    )
    first.vmpool("host", "enable", first.name)
    for name in here:
        first.vmpool("vm", "migrate", name, "--to", first.name)


def test_two_machines_are_shut_down_in_order_and_all_guests_continue_on_the_third(
    machines: list[BootedMachine],
) -> None:
    """No leader can be elected then.

    The guests have migrated to the last machine, which keeps running them.
    """
    began, (last, *others) = starts(machines), machines
    for machine in others:
        machine.shut_down()
    # Fixed delay: the duration of the fault.
    time.sleep(2 * TIMEOUT_S_DEFAULT)
    assert len(last.command("virsh", "list", "--name").split()) == len(machines)
    for machine in others:
        machine.boot()
    until(lambda: live(machines) == 3, what="all hosts are live", timeout_s=START_S_MAX)
    until(
        partial(have_started, machines, began),
        what="the same guests have started",
        timeout_s=START_S_MAX,
    )
