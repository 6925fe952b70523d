"""VLANs and bonds between the machines of an installed pool.

If this kernel lacks the drivers, the test runs under a distribution's kernel.
"""

import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.hosts import default_cache
from deploy.lab.preflight import lab_unavailable_reason
from tests.e2e.lab.pools import live
from tests.e2e.lab.uplinks import OWN_KERNEL, PACKAGES
from tests.support.lab.machines import CleanMachine, clean_machines
from tests.support.linux.machine import run_under_linux
from tests.support.pool import until

pytestmark = [
    pytest.mark.lab,
    pytest.mark.nats,
    pytest.mark.nightly,
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]
# The machine has one CPU, which is not emulated but is slow.
START_S_MAX: Final = 600.0
SECONDS_MAX: Final = 1_800
TRY: Final = "ip link add vlantest type veth && ip link add link vlantest type vlan id 5 && ip link delete vlantest"
CONNECTED: Final = "test_all_machines_connect_a_vlan_and_a_bond_and_one_that_joins_later_too"
PERSISTENT: Final = str(Path(__file__).with_name("test_persistent_uplinks.py"))
ASK: Final = "import sys; from vmpool.machine.system.bridge import neighbour_responds as f; sys.exit(not f(*sys.argv[1:]))"


def has_vlans() -> bool:
    """Return whether this kernel supports VLANs."""
    return subprocess.run(["sh", "-c", TRY], capture_output=True, check=False).returncode == 0


@pytest.mark.timeout(SECONDS_MAX + 300)
@pytest.mark.parametrize("test", [f"{__file__}::{CONNECTED}", PERSISTENT])
def test_the_uplink_tests_pass_under_a_kernel_with_vlan_and_bond_drivers(test: str) -> None:
    python = f"{OWN_KERNEL}=1 {sys.executable} -m pytest -p no:cacheprovider -m nightly"
    ended = run_under_linux(
        f"cd {Path(__file__).parents[3]} && modprobe -a 8021q bonding veth bridge && {python} {test}",
        cache=default_cache(),
        packages=PACKAGES,
        timeout_s=SECONDS_MAX,
    )
    assert ended.code == 0, ended.output
    assert " passed" in ended.output, ended.output


@pytest.mark.timeout(SECONDS_MAX)
def test_all_machines_connect_a_vlan_and_a_bond_and_one_that_joins_later_too(
    tmp_path: Path,
) -> None:
    if not has_vlans():
        pytest.skip("this kernel has no VLANs: another test runs it under User Mode Linux")
    with clean_machines(tmp_path, "uplinks", 2, CleanMachine) as machines:
        first, second = machines
        told = first.vmpool("pool", "init", "--name", first.name, "--masters", "1", "--bridge")
        first.start("pool", "run")
        until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
        until(lambda: shown(first, "br0") == [first.name], what="the first host has br0")
        first.vmpool("network", "create", "office", "--vlan", "5")
        second.vmpool("pool", "join", told.split()[-1], "--name", second.name, "--bridge")
        second.start("pool", "run")
        names = [machine.name for machine in machines]
        until(
            lambda: shown(first, "xapi0") == names,
            what="both hosts have the network xapi0",
            timeout_s=START_S_MAX,
        )

        assert_connected(machines)

        first.vmpool("network", "destroy", "office")
        for machine in machines:
            assert "xapi0" not in machine.command("ip", "link")

        second.command("ip", "link", "add", "xapi0", "type", "veth")
        failed = first.run("network", "create", "later", "--vlan", "6")
        assert f"not all hosts are connected to later: {second.name}" in failed.stderr
        second.command("ip", "link", "delete", "xapi0")
        first.vmpool("network", "plug", "later")
        assert_connected(machines)
        first.vmpool("network", "destroy", "later")

        for machine in machines:
            machine.add_interfaces("eth1", "eth2")
        bond = ("network", "create", "storage", "--bond", "eth1", "--bond", "eth2")
        until(
            lambda: first.run(*bond).returncode == 0,
            what="a host has reported its new interfaces, and the bond is created",
            timeout_s=START_S_MAX,
        )
        until(lambda: shown(first, "xapi0") == names, what="both hosts have the bonded network")
        assert_connected(machines)
        for machine in machines:
            # Disconnect the bond's active link.
            active = machine.command("cat", "/sys/class/net/bond1/bonding/active_slave").strip()
            machine.command("ip", "link", "set", active, "down")
        assert_connected(machines)


def assert_connected(machines: Sequence[CleanMachine]) -> None:
    """Ask over the new network."""
    for number, machine in enumerate(machines, 1):
        machine.command("ip", "address", "replace", f"10.5.0.{number}/24", "dev", "xapi0")
    machines[0].command(sys.executable, "-c", ASK, "10.5.0.2", "xapi0")


def shown(machine: CleanMachine, bridge: str) -> list[str]:
    """Which hosts have a network, by its bridge."""
    listed = json.loads(machine.vmpool("network", "list", "--json"))
    return next((each["hosts"] for each in listed if each["bridge"] == bridge), [])
