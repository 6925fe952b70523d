"""The machines of a pool change their addresses, as with DHCP or after a relocation."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pytest

from tests.e2e.lab.marks import NEEDS_MACHINES
from tests.e2e.lab.pools import START_S_MAX, client_of, creates, is_replicated, joins, live
from tests.support.lab.machines import CleanMachine, clean_machines
from tests.support.pool import until
from vmpool.client.errors import ClientError
from vmpool.machine.config.plan import NO_ADDRESS_SUFFIX
from vmpool.machine.joining.plan_store import PLAN

pytestmark = NEEDS_MACHINES


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_a_pool_continues_with_the_new_addresses_of_its_machines(tmp_path: Path) -> None:
    with clean_machines(tmp_path, "moves", 4, CleanMachine) as machines:
        first, second, _, fourth = machines
        first.vmpool("pool", "init", "--name", first.name)
        first.start("pool", "run")
        until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)

        move(first, to=[11])
        until(lambda: live([first]) == 1, what="the host is live at its new address")
        until(lambda: finds(first, first), what="the machine has a certificate for its new address")

        for machine in machines[1:]:
            joins(first, machine)
        until(
            lambda: is_replicated(first),
            what="the event log has three replicas",
            timeout_s=START_S_MAX,
        )
        until(lambda: live([first]) == 4, what="all hosts are live", timeout_s=START_S_MAX)
        move(second, fourth, to=[12, 14])
        until(lambda: addresses(first) == known(machines), what="the pool knows both new addresses")

        # A router that has lost its DHCP leases gives each machine the previous address of another.
        move(*machines, to=[12, 3, 14, 11])
        for machine in machines[1:]:
            until(partial(finds, machine, first), what="n1 is found")
        until(lambda: addresses(first) == known(machines), what="the pool knows all")
        assert creates([first], "after")


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_a_master_returns_from_another_network_and_takes_no_address_of_another_machine(
    tmp_path: Path,
) -> None:
    with clean_machines(tmp_path, "back", 2, CleanMachine) as machines:
        first, second = machines
        first.vmpool("pool", "init", "--name", first.name)
        first.start("pool", "run")
        until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
        joins(first, second)
        until(lambda: live([first]) == 2, what="both hosts are live", timeout_s=START_S_MAX)

        second.add_interfaces("eth1")
        own = second.address
        move(second, to=[21], interface="eth1")
        until(
            lambda: addresses(first) == known(machines),
            what="the pool knows the address in the other network",
        )
        second.address = own
        second.command("ip", "address", "add", f"{own}/24", "dev", "eth0")
        until(
            lambda: addresses(first) == known(machines),
            what="the pool knows the address in the original network",
        )

        second.command("ip", "address", "flush", "dev", "eth1")
        move(second, to=[1])
        until(
            lambda: "machine.address_taken" in output(second),
            what="the machine detects the address conflict",
        )
        move(second, to=[22])
        until(
            lambda: addresses(first) == known(machines),
            what="the pool knows the machine's unique address",
        )
        assert NO_ADDRESS_SUFFIX not in (first.directory / PLAN).read_text()


def output(machine: CleanMachine) -> str:
    """Return the output of the machine's processes."""
    return (machine.directory / "output").read_text()


def finds(machine: CleanMachine, master: CleanMachine) -> bool:
    """Tell a machine where a master is now; return whether that answers."""
    return machine.run("pool", "find", master.address).returncode == 0


def move(*machines: CleanMachine, to: Sequence[int], interface: str = "eth0") -> None:
    """Give machines other addresses in the same network, by their last numbers."""
    for machine in machines:
        machine.command("ip", "address", "flush", "dev", "eth0", "scope", "global")
    for machine, number in zip(machines, to, strict=True):
        machine.address = str(machine.network.subnet[number])
        machine.command("ip", "address", "add", f"{machine.address}/24", "dev", interface)
        machine.command("ip", "route", "add", "default", "via", machine.network.gateway)


def known(machines: Sequence[CleanMachine]) -> dict[str, str]:
    """The addresses that the machines have, by their names."""
    return {machine.name: machine.address for machine in machines}


def addresses(machine: CleanMachine) -> dict[str, str]:
    """The addresses that the pool has of its live hosts; none while no master leads."""
    try:
        with client_of([machine]) as client:
            hosts = client.call("host.get_all_records")
            metrics = client.call("host_metrics.get_all_records")
    except ClientError:
        return {}
    live = [each for each in hosts.values() if metrics[each["metrics"]]["live"]]
    return {each["name_label"]: each["address"] for each in live}
