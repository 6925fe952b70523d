"""Site replication with dying masters and wrong clocks, and failover to an old replica."""

from collections.abc import Iterator, Sequence
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from shared.backup.resume_point import NO_RESUME_POINT
from shared.settings.definitions import SITE_REPLICATION_RATE
from tests.e2e.lab.pools import client_of
from tests.e2e.lab.site_leaders import leader_of
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.clocks import MachineWithClock
from tests.support.lab.recorder import FILLED
from tests.support.lab.sites import Sites, state_of, two_sites
from tests.support.pool import until
from vmpool.backup.site.clocks import pool_time
from vmpool.backup.site.replication import replica_timestamp, replicas_of, stored_resume_points
from vmpool.client.errors import ClientError

pytestmark = BOOTED
HOUR_S: Final = 3_600
COPIES_S_MAX: Final = 400.0
KEPT: Final = 3


@pytest.fixture(scope="module")
def sites(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sites]:
    folder = tmp_path_factory.mktemp("sites")
    with two_sites(folder, package, MachineWithClock, masters=3) as sites:
        yield sites


def test_the_initial_replication_resumes_when_masters_die(sites: Sites) -> None:
    """First that of the VM's pool, then that of the other one; and then the machine of the next leader loses its power."""
    home, attic, guest = sites.home, sites.attic, sites.guest
    home.vmpool("vm", "start", "web")
    guest.wait_for_run(0)
    limit_copies(sites.masters, mbit=4)
    ordered = ("--to", f"pool:{attic.name}", "--every", "10s", "--keep", str(KEPT))
    home.vmpool("vm", "replicate", "web", *ordered)
    held = gets_more(attic, 0)
    kill_leader(sites.masters)
    while held < 2 * FILLED // 3:
        held = gets_more(attic, held)
    received = attic.bytes_received()
    kill_leader([attic])
    gets_more(attic, held)
    lost = cut_power_of_leader(sites)
    limit_copies(sites.masters, mbit=0)
    until(lambda: copies(attic), what="the replica is complete", timeout_s=COPIES_S_MAX)
    assert attic.bytes_received() - received < FILLED, "the transfer restarted from scratch"
    lost.boot()


def test_the_displayed_age_of_replicas_is_correct_despite_wrong_clocks(sites: Sites) -> None:
    """Those of the second site are hours ahead, and then the first one's are, for a while."""
    for ahead_s, machines in (
        (5 * HOUR_S, [sites.attic]),
        (9 * HOUR_S, sites.masters),
        (0, sites.masters),
    ):
        for machine in machines:
            assert isinstance(machine, MachineWithClock)
            machine.set_clock(ahead_s)
        gets_copies(sites.attic, 2)  # The first may have been begun, and dated, before.
        assert 0 <= age_of_last(sites.attic) < COPIES_S_MAX
    # The second site has suspended retention, because its clock jumped and stayed ahead.
    sites.attic.vmpool("pool", "confirm-time")
    until(lambda: len(copies(sites.attic)) <= KEPT + 1, what="retention resumes")


def test_a_guest_fails_over_to_an_old_replica_and_its_latest_data_is_retained(sites: Sites) -> None:
    attic, guest = sites.attic, sites.guest
    gets_copies(attic, KEPT)
    # From now on, no new replica displaces the oldest one.
    seldom = ("--to", f"pool:{attic.name}", "--every", "24h", "--keep", str(KEPT), "--wait")
    sites.home.vmpool("vm", "replicate", "web", *seldom)
    until(lambda: len(copies(attic)) == KEPT, what="the other pool has deleted the oldest")
    made = copies(attic)[-1]
    last = max(guest.runs[-1].printed_at)
    there, _ = sites.fail_over(attic, "--restore-point", made)
    assert there.found_at_boot["vda"] < last
    assert state_of(sites.home) == "Halted"


def copies(machine: BootedMachine) -> list[str]:
    """Return of when the complete replicas are that a pool has, the newest first."""
    with client_of([machine]) as client:
        (vm,) = client.call("VM.get_by_name_label", "web")
        return [replica_timestamp(copy) for copy in replicas_of(client, vm)]


def gets_copies(machine: BootedMachine, count: int) -> None:
    """Wait until a pool has got so many more."""
    for _ in range(count):
        has_more = partial(has_newer, machine, copies(machine)[0])
        until(has_more, what="the recovery site receives a replica", timeout_s=COPIES_S_MAX)


def has_newer(machine: BootedMachine, last: str) -> bool:
    return copies(machine)[0] != last


def age_of_last(machine: BootedMachine) -> float:
    """Return how old a pool shows its last replica to be (seconds)."""
    with client_of([machine]) as client:
        return (pool_time(client) - datetime.fromisoformat(copies(machine)[0])).total_seconds()


def gets_more(machine: BootedMachine, held: int) -> int:
    """Wait until a pool has more of the disk that is copied for the first time, and return how much (bytes)."""
    until(
        lambda: parts(machine) > held,
        what="the recovery site receives more parts",
        timeout_s=COPIES_S_MAX,
    )
    return parts(machine)


def parts(machine: BootedMachine) -> int:
    """Return how much of the disk it has (bytes)."""
    try:
        with client_of([machine]) as client:
            (vm,) = client.call("VM.get_by_name_label", "web")
            return stored_resume_points(client, vm).get("0", NO_RESUME_POINT).offset
    except ClientError, ValueError:  # There is no master or no replica yet.
        return 0


def limit_copies(machines: Sequence[BootedMachine], *, mbit: int) -> None:
    with client_of(machines) as client:
        (pool,) = client.call("pool.get_all")
        client.set_other_config_key("pool", pool, SITE_REPLICATION_RATE.key, str(mbit))


def kill_leader(machines: Sequence[BootedMachine]) -> None:
    leader_of(machines).command(
        "systemctl", "kill", "--kill-who=main", "--signal=KILL", "vmpool-master"
    )


def cut_power_of_leader(sites: Sites) -> BootedMachine:
    """Cut the power of the machine that leads the first pool, which is not to be that of the guest, and return it."""
    while (leader := leader_of(sites.masters)) is sites.home:
        kill_leader(sites.masters)
    leader.stop()
    return leader
