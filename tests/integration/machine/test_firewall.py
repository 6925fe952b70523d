"""VMs reach their network despite a firewall that drops forwarding, like Docker or ufw."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator

import pytest

from deploy.lab.preflight import lab_unavailable_reason
from host_agent.shell.networks.forwarding import BRIDGE_SYSCTLS

REASON = lab_unavailable_reason() or ("" if shutil.which("iptables") else "there is no iptables")
pytestmark = [
    pytest.mark.lab,
    pytest.mark.skipif(bool(REASON), reason=REASON),
    pytest.mark.skipif(
        not BRIDGE_SYSCTLS.exists(), reason="Linux shows iptables no frames on bridges"
    ),
]
# $0 is the host, whose eth0 is in a bridge, and $1 who is outside.
HOST = """
ip netns add $0
ip netns add $1
ip -netns $0 link add br0 type bridge
ip -netns $0 link add eth0 type veth peer name eth0 netns $1
ip -netns $0 link set br0 up
ip -netns $0 link set eth0 master br0 up
ip -netns $1 link set eth0 up
"""
LEAVES = "from vmpool.machine.doctor.firewall import forwards_guest_frames as test; print(test('br0', 'eth0'))"
LET_THROUGH = """
import subprocess
from host_agent.shell.networks.forwarding import TOOLS, missing_forwarding_rules
for tool in [*TOOLS] * 2:
    for command in missing_forwarding_rules(tool, lambda *x: subprocess.check_output(x, text=True)):
        subprocess.check_call(command)
"""


@pytest.fixture
def host() -> Iterator[str]:
    name, outside = f"frames{os.getpid()}", f"frames{os.getpid()}-out"
    try:
        subprocess.run(["sh", "-ec", HOST, name, outside], check=True)
        yield name
    finally:
        for each in (name, outside):
            subprocess.run(["ip", "netns", "delete", each], check=True)


def test_vms_reach_their_network_beside_a_firewall_that_drops_what_is_forwarded(host: str) -> None:
    assert on(host, sys.executable, "-c", LEAVES) == "True\n"
    on(host, "iptables", "--policy", "FORWARD", "DROP")
    assert on(host, sys.executable, "-c", LEAVES) == "False\n"
    on(host, sys.executable, "-c", LET_THROUGH)
    assert on(host, sys.executable, "-c", LEAVES) == "True\n"
    assert on(host, "iptables", "--list-rules", "FORWARD").count("\n") == 2


def on(host: str, *command: str) -> str:
    argv = ["ip", "netns", "exec", host, *command]
    return subprocess.run(argv, check=True, stdout=subprocess.PIPE, text=True).stdout
