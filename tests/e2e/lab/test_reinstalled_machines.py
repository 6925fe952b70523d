"""A machine is renamed, and another is reinstalled, as docs/how-to/runbook/reinstall.md describes.

The tests share one pool and run in order.
"""

from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.e2e.lab.installed_pools import (
    are_complete,
    have_started,
    installs,
    pool_with_guests,
    starts,
)
from tests.e2e.lab.pools import START_S_MAX, live
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.pool import until

pytestmark = BOOTED


@pytest.fixture(scope="module")
def machines(
    package: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[BootedMachine]]:
    directory = tmp_path_factory.mktemp("rejoin")
    with pool_with_guests(directory, "rejoin", installs(package)) as machines:
        yield machines


def wait_until_complete(machines: list[BootedMachine]) -> None:
    until(lambda: live(machines) == 3, what="all hosts are live", timeout_s=START_S_MAX)
    until(partial(are_complete, machines), what="all masters have the log", timeout_s=START_S_MAX)


def host_labels(machine: BootedMachine) -> list[str]:
    return sorted(machine.vmpool("host-list", "params=name-label", "--minimal").strip().split(","))


def test_a_machine_keeps_its_membership_and_its_guest_under_another_host_name(
    machines: list[BootedMachine],
) -> None:
    first, second, _ = machines
    second.command("sh", "-ec", "hostname oak; sed -i s/n2/oak/ /etc/hostname /etc/hosts")
    for target in (first, second):
        second.vmpool("vm", "migrate", "of-n2", "--to", target.name)
    uuid = first.vmpool("host-list", "name-label=n2", "--minimal").strip()
    first.vmpool("host-param-set", f"uuid={uuid}", "name-label=oak")

    first.vmpool("host", "evacuate", "oak")
    second.shut_down()
    second.boot()
    enable = partial(first.run, "host", "enable", "oak")
    until(lambda: enable().returncode == 0, what="the host is enabled", timeout_s=START_S_MAX)
    wait_until_complete(machines)
    first.vmpool("vm", "migrate", "of-n2", "--to", "oak")

    assert host_labels(first) == ["n1", "n3", "oak"]
    assert first.vmpool("host-param-get", f"uuid={uuid}", "param-name=hostname").strip() == "oak"
    assert starts(machines) == {"of-n1": 1, "of-n2": 1, "of-n3": 1}


def test_a_reinstalled_machine_joins_with_its_former_name_and_address(
    machines: list[BootedMachine], package: Path
) -> None:
    """It is the machine that created the pool, and it fails without an evacuation."""
    first, second, _ = machines
    first.stop()
    first.reinstall()
    first.boot()
    first.install(package)
    expected = {"of-n1": 2, "of-n2": 1, "of-n3": 1}
    until(
        partial(have_started, machines[1:], expected),
        what="the protected guest has restarted",
        timeout_s=START_S_MAX,
    )
    refused = first.run("pool", "join", second.vmpool("pool", "token").split()[-1], "--bridge")
    assert "`vmpool host remove n1 --dead reinstalled`" in refused.stderr

    second.vmpool("host", "remove", "n1", "--dead", "reinstalled")
    first.vmpool("pool", "join", second.vmpool("pool", "token").split()[-1], "--bridge")
    wait_until_complete(machines)
    until(
        lambda: first.run("vm", "migrate", "of-n1", "--to", "n1").returncode == 0,
        what="the host has the pool's storage and network",
        timeout_s=START_S_MAX,
    )
    assert host_labels(first) == ["n1", "n3", "oak"]
    assert starts(machines) == expected

    # The pool tolerates the failure of a master again.
    second.stop()
    until(
        partial(have_started, [first, machines[2]], expected | {"of-n2": 2}),
        what="the other masters have restarted the guest",
        timeout_s=START_S_MAX,
    )
