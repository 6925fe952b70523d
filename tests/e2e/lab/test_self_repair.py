"""Transient faults on one of three installed machines lose no change, and self-heal."""

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import Final, cast

import pytest

from tests.e2e.lab.installed_pools import are_complete, installs, pool_with_guests, running
from tests.e2e.lab.pools import (
    client_of,
    creates,
    leader_of,
    live,
    verify_log,
    vms_being_created_anywhere,
)
from tests.support.lab.booted import BOOTED, MachineWithDisk
from tests.support.lab.clocks import MachineWithClock
from tests.support.pool import until
from vmpool.client.errors import ClientError

pytestmark = BOOTED
# Longer than a lease, and than any election.
FAULT_S: Final = 30.0
REPAIR_S_MAX: Final = 60.0
DAY_S: Final = 86_400


class Machine(MachineWithClock, MachineWithDisk):
    """A machine with a disk and a clock of its own."""


@pytest.fixture(scope="module")
def machines(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Machine]]:
    folder = tmp_path_factory.mktemp("repair")
    with pool_with_guests(folder, "repair", installs(package), Machine) as made:
        yield cast("list[Machine]", made)


@contextmanager
def full_disk(machine: Machine) -> Iterator[None]:
    filler = "/var/tmp/filler"
    # fallocate takes the available space even when it fails, and cat fills the remaining blocks.
    filling = f"fallocate --length 1T {filler}; cat /dev/zero >>{filler}.rest; true"
    machine.command("sh", "-c", filling)
    try:
        yield
    finally:
        machine.command("rm", filler, f"{filler}.rest")


@contextmanager
def stopped_nats_server(machine: Machine) -> Iterator[None]:
    machine.command("systemctl", "kill", "--signal=STOP", "vmpool-nats")
    try:
        yield
    finally:
        machine.command("systemctl", "kill", "--signal=CONT", "vmpool-nats")


@contextmanager
def lost_direction(hook: str, machine: Machine) -> Iterator[None]:
    """Drop all packets that the machine receives (`input`) or sends (`output`)."""
    rule = f"{hook[0]}ifname br0 drop"
    machine.command(
        "nft",
        f"table inet lost {{ chain lost {{ type filter hook {hook} priority 0; {rule}; }}; }}",
    )
    try:
        yield
    finally:
        machine.command("nft", "delete table inet lost")


@contextmanager
def clock_jump(ahead_s: int, machine: Machine) -> Iterator[None]:
    machine.set_clock(ahead_s)
    try:
        yield
    finally:
        machine.set_clock(0)


FAULTS: Final[dict[str, Callable[[Machine], AbstractContextManager[None]]]] = {
    "full disk": full_disk,
    "stopped nats-server": stopped_nats_server,
    "inbound loss": partial(lost_direction, "input"),
    "outbound loss": partial(lost_direction, "output"),
    "clock jumps ahead": partial(clock_jump, DAY_S),
    "clock jumps back": partial(clock_jump, -DAY_S),
}
# The leader's machine also has an agent and a nats-server. Only a one-way link has another effect on
# a standby, which may then try to take over from a healthy leader.
CASES: Final = [
    *((fault, "leader") for fault in FAULTS),
    *((fault, "elsewhere") for fault in ("inbound loss", "outbound loss")),
]


@pytest.mark.parametrize(("fault", "place"), CASES)
def test_no_change_is_lost_and_the_pool_recovers_within_a_minute(
    machines: list[Machine], fault: str, place: str, record_property: Callable[[str, int], None]
) -> None:
    leader = leader_of(machines)
    victim = next(each for each in machines if (each is leader) == (place == "leader"))
    others = [each for each in machines if each is not victim]
    with vms_being_created_anywhere(others) as created:
        with FAULTS[fault](victim):
            # Fixed delay: the duration of the fault.
            time.sleep(FAULT_S)
            assert creates(others, "meanwhile"), "the other two do not go on"
        ended_at = time.monotonic()
        until(partial(is_healthy, machines), what="the pool is healthy", timeout_s=REPAIR_S_MAX)
        record_property("repair_s", round(time.monotonic() - ended_at))
    with client_of(machines) as client:
        vms = client.call("VM.get_all_records")
        # The next fault must find no VMs with these names.
        made = {ref: vm["name_label"] for ref, vm in vms.items() if vm["name_label"] in created}
        assert {*made.values()} == {*created}
        for ref in made:
            client.call("VM.destroy", ref)
    verify_log(victim)


def is_healthy(machines: list[Machine]) -> bool:
    """Return whether all hosts are live, all masters have the log, and each guest runs once."""
    try:
        with client_of(machines) as client:
            vms = len(running(client))
        is_whole = live(machines) == len(machines) and are_complete(machines)
    except ClientError:  # There is no leader.
        return False
    guests = [name for each in machines for name in each.command("virsh", "list", "--name").split()]
    assert len(guests) == len({*guests}), "a guest runs twice"
    return is_whole and vms == len(guests) == len(machines)
