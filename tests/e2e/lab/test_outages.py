"""No guest is lost in an outage that is shorter than the HA timeout, or that affects the whole
network.

CI runs a short form with simulated guests and the minimum timeout. `make test-slow` runs all
cases on machines that are installed from the package, with QEMU guests and default settings. With
`-s`, each case prints how long the hosts needed after the outage to hold leases again.
"""

import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.preflight import lab_unavailable_reason
from host_agent.shell.lease.watchdog_guests import is_frozen
from shared.settings.ha_timeout import TIMEOUT_S_DEFAULT, TIMEOUT_S_MIN
from tests.e2e.lab.installed_pools import installs, pool_with_guests
from tests.e2e.lab.pools import client_of
from tests.support.lab.booted import HAS_SYSTEMD, BootedMachine
from tests.support.lab.machines import CleanMachine
from tests.support.lab.outages import (
    METRICS_ENVIRONMENT,
    Outage,
    blocked_port,
    frozen_storage,
    link_down,
    own_file_system,
    packet_loss,
    stall,
    wait_for_leases,
)
from tests.support.lab.protected import protected_pool, simulated_guests, wait_for_leader
from tests.support.pool import until

pytestmark = [
    pytest.mark.lab,
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]

# Longer than a lease plus the time to self-fence, so that guests survive only by the HA timeout.
SHORT_OUTAGE_S: Final = 7
# The connections to NATS survive the first outage. The second is just below the HA timeout.
BRIEF_S: Final = 5
LONG_S: Final = 55
# With the minimum timeout, guests are frozen after 21 s and a host is declared dead after 24 s.
FREEZING_OUTAGE_S: Final = 26
PACKET_LOSS_PERCENT: Final = 30
# Longer than the HA timeout: leases must be renewed during the packet loss.
PACKET_LOSS_S: Final = 120
SWITCH_OUTAGE_S: Final = 300


@pytest.mark.nats
def test_guests_survive_outages_with_the_minimum_timeout(tmp_path: Path) -> None:
    cases = ((blocked_port, "follower"), (stall, "leader"), (link_down, "leader"))
    with protected_pool(tmp_path, "outage", masters=3, timeout_s=TIMEOUT_S_MIN) as machines:
        guests = simulated_guests(machines)
        assert len(guests) == len(machines)
        for outage, role in cases:
            run_outage(machines, outage([machine_with_role(machines, role)]), SHORT_OUTAGE_S)
            assert simulated_guests(machines) == guests, f"{outage.__name__} on the {role}"
        with link_down(machines):
            # Fixed delay: the duration of the fault.
            time.sleep(FREEZING_OUTAGE_S)
            until(lambda: not simulated_guests(machines), what="all guests are frozen")
        wait_for_leases(machines)
        assert simulated_guests(machines) == guests
        assert count_hosts_declared_dead(machines) == 0


class MonitoredBootedMachine(BootedMachine):
    """A machine with default settings, except that its agent serves metrics."""

    def prepare(self) -> None:
        """Mount its root, and add a drop-in for the agent's unit."""
        super().prepare()
        drop_in = self.directory / "etc/systemd/system/vmpool-agent.service.d/metrics.conf"
        drop_in.parent.mkdir(parents=True)
        lines = [f"Environment={name}={value}\n" for name, value in METRICS_ENVIRONMENT.items()]
        drop_in.write_text("".join(["[Service]\n", *lines]))


@pytest.fixture(scope="module")
def machines(
    package: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[BootedMachine]]:
    """Three installed machines with a protected QEMU guest each, and storage that can be frozen."""
    folder = tmp_path_factory.mktemp("outages")
    with (
        own_file_system(folder / "shared"),
        pool_with_guests(folder, "outages", installs(package), MonitoredBootedMachine) as pool,
    ):
        yield pool


@pytest.mark.nightly
@pytest.mark.timeout(3600)  # The first test also builds the package and installs the machines.
@pytest.mark.skipif(shutil.which("debootstrap") is None, reason="needs debootstrap")
@HAS_SYSTEMD
class TestQemuGuestsSurvive:
    """All cases with default settings, which take about 15 minutes."""

    @pytest.mark.parametrize(
        ("outage", "role", "seconds"),
        [
            (blocked_port, "follower", BRIEF_S),
            (blocked_port, "leader", LONG_S),
            (link_down, "follower", LONG_S),
            (link_down, "leader", BRIEF_S),
            (stall, "follower", BRIEF_S),
            (stall, "leader", LONG_S),
        ],
    )
    def test_an_outage_of_one_machine(
        self, machines: list[BootedMachine], outage: Outage, role: str, seconds: int
    ) -> None:
        with no_guest_restarts(machines):
            run_outage(machines, outage([machine_with_role(machines, role)]), seconds)

    def test_packet_loss(self, machines: list[BootedMachine]) -> None:
        """The other hosts' renewals also cross the leader's link, until another master leads."""
        with no_guest_restarts(machines):
            victim = machine_with_role(machines, "leader")
            loss = packet_loss(machines, victim, percent=PACKET_LOSS_PERCENT)
            run_outage(machines, loss, PACKET_LOSS_S)

    @pytest.mark.parametrize("seconds", [LONG_S, SWITCH_OUTAGE_S])
    def test_an_outage_of_the_switch_and_the_storage(
        self, machines: list[BootedMachine], seconds: int
    ) -> None:
        """After the HA timeout the guests are frozen, and they resume afterwards."""

        @contextmanager
        def outage() -> Iterator[None]:
            with frozen_storage(machines[0].shared), link_down(machines):
                yield
                assert {*frozen_states(machines)} == {seconds > TIMEOUT_S_DEFAULT}

        with no_guest_restarts(machines):
            run_outage(machines, outage(), seconds)

    def test_the_frozen_guest_of_an_isolated_host_does_not_block_its_restart(
        self, machines: list[BootedMachine]
    ) -> None:
        """The host learns of the failover from the storage heartbeat. This test must be the last one."""
        wait_for_leases(machines)
        victim = machine_with_role(machines, "follower")
        others = [machine for machine in machines if machine is not victim]
        with link_down([victim]):
            until(
                lambda: (
                    sum(map(len, qemu_pids(others).values())) == len(machines)
                    and not qemu_pids([victim])[victim.name]
                ),
                what="the guest is killed and restarted",
                timeout_s=3 * TIMEOUT_S_DEFAULT,
            )


def run_outage(
    machines: Sequence[CleanMachine], outage: AbstractContextManager[None], seconds: float
) -> None:
    """Apply an outage for `seconds`, and wait until all hosts hold leases again."""
    with outage:
        # Fixed delay: the duration of the fault.
        time.sleep(seconds)
    reconnect_s = wait_for_leases(machines)
    print(f"all hosts held leases {reconnect_s:.1f} s after the outage")  # noqa: T201


@contextmanager
def no_guest_restarts(machines: Sequence[CleanMachine]) -> Iterator[None]:
    """Assert that the block ends with the same QEMU processes, and no host is declared dead."""
    wait_for_leases(machines)
    before, declared_dead = qemu_pids(machines), count_hosts_declared_dead(machines)
    assert all(before.values()), f"each machine needs a guest: {before}"
    yield
    assert qemu_pids(machines) == before
    assert not any(frozen_states(machines))
    assert count_hosts_declared_dead(machines) == declared_dead


def qemu_pids(machines: Sequence[CleanMachine]) -> dict[str, list[int]]:
    """Return the process IDs of the guests, by machine name."""
    return {machine.name: machine.pids("\0-name\0guest=") for machine in machines}


def frozen_states(machines: Sequence[CleanMachine]) -> list[bool]:
    """Return for each guest whether it is frozen."""
    return [is_frozen(pid) for pids in qemu_pids(machines).values() for pid in pids]


def machine_with_role(machines: Sequence[CleanMachine], role: str) -> CleanMachine:
    """Return the leader's machine, or a follower's."""
    leader = wait_for_leader(machines)
    return leader if role == "leader" else next(x for x in machines if x is not leader)


def count_hosts_declared_dead(machines: Sequence[CleanMachine]) -> int:
    """Return how often the pool has declared a host dead."""
    wait_for_leader(machines)
    with client_of(machines) as client:
        return len(client.call("event.get_log", {"type": "HostDeclaredDead"}))
