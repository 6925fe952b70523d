"""The network checks of a validation name the host with a planted fault, and only that host.

Each network has its own bridge as a switch, which stands for one VLAN of a real switch.
"""

import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

from deploy.lab.hosts import Lab
from deploy.lab.preflight import LabUnavailable
from shared.backup.managed_state import OwningJob
from shared.xenapi.enums import JobPurpose
from shared.xenapi.validation import CheckResult, Outcome
from tests.e2e.lab.marks import NIGHTLY_WITH_REAL_GUESTS
from tests.support.http import short_directory
from tests.support.lab.guests import LabPool
from tests.support.lab.networks import own_network
from tests.support.pool import running_pool, until
from vmpool.client.pool_client import open_client
from vmpool.client.settings import Target
from vmpool.validation.networks import plan_networks
from vmpool.validation.plan import Place
from vmpool.validation.runner import RevocableClient, Runner

pytestmark = NIGHTLY_WITH_REAL_GUESTS

NETWORKS: Final = ("xenbr0", "br1", "br2", "br3", "br4", "br5")
HEALTHY, NO_VLAN, SMALL_PORT, SMALL_BRIDGE, FILTERED, ISOLATED = NETWORKS
MTU: Final = 9_000


def ip(netns: str, *commands: str) -> None:
    argv = ["ip", "-netns", netns, "-batch", "-"]
    subprocess.run(argv, input="\n".join(commands), text=True, check=True)


def connect_hosts(lab: Lab, switch: str) -> None:
    """Connect all hosts to each network, and plant a fault in all networks but the first."""
    for number in range(len(NETWORKS)):
        ip(switch, f"link add name vlan{number} up type bridge")
    for index, host in enumerate(lab.hosts, 1):
        # The healthy network is last, because its new MTU makes the agent report all bridges.
        for number, bridge in reversed([*enumerate(NETWORKS)]):
            uplink, port = f"eth{number + 1}", f"port{index}{number}"
            mtu = 1_500 if (bridge, index) == (SMALL_BRIDGE, 3) else MTU
            if bridge != HEALTHY:
                ip(host.netns, f"link add name {bridge} up type bridge")
            ip(
                host.netns,
                f"link add {uplink} mtu {mtu} type veth peer name {port} netns {switch}",
                f"link set {uplink} master {bridge} up",
            )
            ip(switch, f"link set {port} mtu {MTU} master vlan{number} up")
    ip(switch, "link set port21 nomaster", "link set port12 mtu 1400")
    ip(switch, *(f"link set port{index}5 type bridge_slave isolated on" for index in (1, 3)))
    drop_forwarded(switch, "bridge", 'iifname "port34" ether type arp')
    # With br_netfilter, host2 also drops malformed packets in all other networks.
    netns = lab.hosts[1].netns
    calls = (f"net.bridge.bridge-nf-call-{tool}=1" for tool in ("iptables", "ip6tables"))
    subprocess.run(["ip", "netns", "exec", netns, "sysctl", *calls], check=True)
    drop_forwarded(netns, "inet", f'iifname "{FILTERED}"')
    drop_forwarded(netns, "inet", "ct state invalid")


def drop_forwarded(netns: str, family: str, match: str) -> None:
    chain = f"chain forward {{ type filter hook forward priority 0; {match} drop; }}"
    table = f"table {family} planted {{ {chain}; }}"
    subprocess.run(["ip", "netns", "exec", netns, "nft", table], check=True)


@contextmanager
def removing_lab(directory: Path) -> Iterator[None]:
    try:
        yield
    finally:
        with suppress(LabUnavailable):
            Lab.open(directory).down()


@contextmanager
def pool_with_faults() -> Iterator[LabPool]:
    name = own_network("frames").name
    switch = f"{name}-switch"
    subprocess.run(["ip", "netns", "add", switch], check=True)
    try:
        with (
            short_directory() as directory,
            removing_lab(directory / "pool/lab"),
            running_pool(directory, hosts=3, hypervisor="lab", name=name) as pool,
            pool.session() as api,
        ):
            stage = LabPool(pool, api)
            connect_hosts(stage.lab, switch)

            def count_jumbo_uplinks() -> int:
                pifs = api.PIF.get_all_records().values()
                return sum(pif["physical"] and int(pif["MTU"]) == MTU for pif in pifs)

            until(lambda: count_jumbo_uplinks() == 17, what="the hosts report their uplinks")
            yield stage
    finally:
        subprocess.run(["ip", "netns", "delete", switch], check=True)


def check_networks(stage: LabPool, places: list[Place], *bridges: str) -> dict[str, CheckResult]:
    """Run the checks of the networks with these bridges, or of all, and return them by bridge."""
    pool, records = stage.pool, stage.api.network.get_all_records()
    target = Target(
        servers=(pool.server,),
        user=pool.user,
        password=pool.password,
        ca_file="",
        is_insecure=False,
    )
    selected = [ref for ref, record in records.items() if record["bridge"] in bridges]
    with open_client(target) as client:
        planned = plan_networks(client, places, networks=selected)
    job = OwningJob(JobPurpose.VALIDATION, str(uuid.uuid4()))
    rows = Runner(partial(RevocableClient, target), job).run(planned, lambda *_: None)
    bridge_of = {record["name_label"]: record["bridge"] for record in records.values()}
    return {bridge_of[row.subject]: row for series in rows for row in series}


def test_each_fault_is_attributed_to_its_host_and_an_untested_host_is_no_success() -> None:
    with pool_with_faults() as stage:
        api, hosts = stage.api, sorted(stage.hosts.items())
        places = [Place(host=ref, host_name=name, sr=stage.sr, sr_name="") for name, ref in hosts]
        for network in api.network.get_all():
            api.network.set_default_locking_mode(network, "disabled")
        before = {*api.VM.get_all(), *api.VDI.get_all()}

        rows = check_networks(stage, places)

        others = "and the other hosts"
        assert {bridge: (row.outcome, row.reason) for bridge, row in rows.items()} == {
            HEALTHY: (
                Outcome.PASSED,
                "frames of 9000 bytes, ARP, IPv4 and IPv6 pass between host1, host2, host3 "
                "(all 6 ordered pairs of hosts)",
            ),
            NO_VLAN: (Outcome.FAILED, f"no frames pass between host2 {others}"),
            # Linux leaves room for a VLAN tag.
            SMALL_PORT: (
                Outcome.FAILED,
                f"only frames of up to 1404 of 9000 bytes pass between host1 {others}",
            ),
            SMALL_BRIDGE: (Outcome.FAILED, "the MTU is 1500 on host3 instead of 9000"),
            FILTERED: (
                Outcome.FAILED,
                f"no ARP frames pass between host3 {others}; "
                f"no IPv4 or IPv6 frames pass between host2 {others}",
            ),
            ISOLATED: (Outcome.FAILED, "frames of 9000 bytes do not pass between host1 and host3"),
        }
        assert "VLAN" in rows[NO_VLAN].remedy
        assert "MTU" in rows[SMALL_PORT].remedy

        places[2] = replace(places[2], sr="OpaqueRef:missing")
        rows = check_networks(stage, places, HEALTHY, SMALL_PORT)

        assert rows[HEALTHY].outcome is Outcome.SKIPPED
        assert "between host1, host2, but it was not tested on host3" in rows[HEALTHY].reason
        assert "between host1 and host2, and two hosts cannot show" in rows[SMALL_PORT].reason
        assert {*api.VM.get_all(), *api.VDI.get_all()} == before
