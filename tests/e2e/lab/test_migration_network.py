"""Migrations between real hosts take the chosen network, obey the rate limit, and never hang.

As on installed hosts, they are encrypted, and pass the destination's proxy and firewall.
"""

import json
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

import pytest

from deploy.lab.hosts import LabHost
from deploy.lab.network import GUESTS_BRIDGE
from deploy.lab.processes import command_of, signal_all
from host_agent.core.incoming_migration.ports import PORTS
from shared.settings.definitions import MIGRATION_NETWORK, MIGRATION_RATE, MIGRATION_STALL_TIMEOUT
from tests.e2e.lab.guest_disks import END_S_MAX, SIZE, fill
from tests.e2e.lab.marks import NIGHTLY_WITH_REAL_GUESTS
from tests.e2e.sdk.devices import NULL, a_disk, plugged
from tests.support.cli import vmpool
from tests.support.lab.guests import FAST_TICKS, MIB, Guest, LabPool
from tests.support.pool import refusal, until

pytestmark = NIGHTLY_WITH_REAL_GUESTS
BRIDGE: Final = "migration0"
FILLED_MIB: Final = 64


def ip(host: LabHost, *words: str) -> str:
    argv = ["ip", "-netns", host.netns, *words]
    return subprocess.run(argv, check=True, capture_output=True, text=True).stdout


def sent_mib(host: LabHost, interface: str) -> float:
    (link,) = json.loads(ip(host, "-json", "-statistics", "link", "show", interface))
    return float(link["stats64"]["tx"]["bytes"] / MIB)


@dataclass
class Hosts:
    """Two hosts whose eth1 are connected in the pool's `network`, and that each have a local SR."""

    stage: LabPool
    network: str
    refs: list[str]
    srs: list[str]

    def configure(self, *, is_default: bool = True, rate_mib: int = 0, stall_s: int = 600) -> None:
        api = self.stage.api
        settings = {
            MIGRATION_NETWORK.key: api.network.get_uuid(self.network) if is_default else "",
            MIGRATION_RATE.key: str(rate_mib),
            MIGRATION_STALL_TIMEOUT.key: str(stall_s),
        }
        api.pool.set_other_config(api.pool.get_all()[0], settings)

    @contextmanager
    def guest(self, name: str, *, disks: int = 0) -> Iterator[tuple[Guest, dict[str, str]]]:
        """Run a guest on the first host, and yield it with the `vdi_map` for the second host."""
        stage, api = self.stage, self.stage.api
        guest = stage.guest(name, PV_args=f"{FAST_TICKS} vmpool.fill={FILLED_MIB}")
        vdis = [a_disk(api, self.srs[0], virtual_size=str(SIZE)) for _ in range(disks)]
        for vdi in vdis:
            fill(stage.disks.parent / "own-host1" / api.VDI.get_location(vdi))
            plugged(api, guest.vm, vdi)
        api.VM.start_on(guest.vm, self.refs[0], False, False)
        try:
            guest.wait_for_output(r"tick 2 ")
            yield guest, dict.fromkeys(vdis, self.srs[1])
            guest.wait_for_output(rf"tick {guest.ticks()[-1] + 2} ")
            assert (ticks := guest.ticks()) == list(range(1, len(ticks) + 1))
        finally:
            api.Async.VM.hard_shutdown(guest.vm)

    @contextmanager
    def carrying(self, mib: int, *, source: int = 0) -> Iterator[None]:
        """Assert that a host sends this much over eth1 in the block, and little over eth0."""
        host = self.stage.lab.hosts[source]
        before = {name: sent_mib(host, name) for name in ("eth0", "eth1")}
        yield
        assert sent_mib(host, "eth1") - before["eth1"] > mib
        assert sent_mib(host, "eth0") - before["eth0"] < 4

    def ended(self, task: str) -> dict[str, Any]:
        api = self.stage.api
        until(
            lambda: api.task.get_status(task) not in {"pending", "cancelling"},
            what="the task ends",
            timeout_s=END_S_MAX,
        )
        return dict(api.task.get_record(task))


@pytest.fixture(scope="module")
def hosts(stage: LabPool) -> Hosts:
    api, (first, second) = stage.api, stage.lab.hosts
    ip(first, "link", "add", "eth1", "type", "veth", "peer", "name", "eth1", "netns", second.netns)
    for host in stage.lab.hosts:
        ip(host, "link", "add", "name", BRIDGE, "up", "type", "bridge")
        ip(host, "link", "set", "eth1", "master", BRIDGE, "up")
        ip(host, "address", "add", f"192.0.2.{host.index}/24", "dev", BRIDGE)
        ip(host, "address", "add", f"198.51.100.{host.index}/24", "dev", GUESTS_BRIDGE)
        stage.pool.kill(host.name)  # A new agent reports its addresses immediately.

    def networks() -> list[str]:
        pifs = api.PIF.get_all_records().values()
        return [pif["network"] for pif in pifs if pif["IP"].startswith("192.0.2.")]

    until(lambda: len(networks()) == 2, what="the hosts report their addresses")
    names = [host.name for host in stage.lab.hosts]
    srs = [stage.create_local_sr(name) for name in names]
    return Hosts(stage, networks()[0], [stage.hosts[name] for name in names], srs)


def test_the_memory_takes_the_network_of_the_call_or_of_the_pool(hosts: Hosts) -> None:
    api, (first, second) = hosts.stage.api, hosts.refs
    hosts.configure(is_default=False)
    with hosts.guest("traveller") as (guest, _):
        with hosts.carrying(FILLED_MIB):
            api.VM.pool_migrate(guest.vm, second, {"network": hosts.network})
        with hosts.carrying(FILLED_MIB, source=1):
            api.host.evacuate(second, hosts.network)
        hosts.configure()
        with hosts.carrying(FILLED_MIB):
            api.host.enable(second)
            until(lambda: api.VM.get_resident_on(guest.vm) == second, what="the guest fails back")
        # The hosts have addresses on the guests' bridge, which does not connect them.
        networks = api.network.get_all_records()
        (isolated,) = (ref for ref in networks if networks[ref]["bridge"] == GUESTS_BRIDGE)
        error = refusal(api.VM.pool_migrate, guest.vm, first, {"network": isolated})
        assert error[0] == "VM_MIGRATE_FAILED"
        assert api.VM.get_resident_on(guest.vm) == second


def test_the_commands_select_the_network(hosts: Hosts) -> None:
    pool, uuid = hosts.stage.pool, hosts.stage.api.network.get_uuid(hosts.network)
    hosts.configure(is_default=False)
    assert "192.0.2.2" in vmpool(pool, "xe", "pif-list", "params=host-uuid,device,IP").stdout
    with hosts.guest("commanded"):
        with hosts.carrying(FILLED_MIB):
            vmpool(pool, "vm", "migrate", "commanded", "--to", "host2", "--network", BRIDGE)
        with hosts.carrying(FILLED_MIB, source=1):
            vmpool(pool, "xe", "host-evacuate", "uuid=host2", f"network-uuid={uuid}")
    hosts.stage.api.host.enable(hosts.refs[1])
    assert uuid in vmpool(pool, "pool", "set", f"{MIGRATION_NETWORK.key}={BRIDGE}", "--json").stdout


def test_a_replica_takes_the_migration_network(hosts: Hosts) -> None:
    api = hosts.stage.api
    hosts.configure()
    with hosts.guest("replicated", disks=1) as (guest, _), hosts.carrying(SIZE // MIB - 1):
        api.VM.replicate(guest.vm, NULL, hosts.srs[1], "3600", "0")
        until(lambda: api.VM.get_replication(guest.vm)["state"] == "ok", what="a replica exists")


@pytest.mark.parametrize(("disks", "rate_mib"), [(0, 8), (2, 24)])
def test_the_rate_limit_holds_over_memory_and_disks(
    hosts: Hosts, disks: int, rate_mib: int
) -> None:
    api, source = hosts.stage.api, hosts.stage.lab.hosts[0]
    hosts.configure(rate_mib=rate_mib, stall_s=10)
    with hosts.guest(f"limited-{disks}", disks=disks) as (guest, moves):
        before, samples, shown = sent_mib(source, "eth1"), [], []
        task = api.Async.VM.migrate_send(guest.vm, {"host": hosts.refs[1]}, True, moves, {}, {})
        while (record := api.task.get_record(task))["status"] == "pending":
            shown.append(record)
            samples.append((time.monotonic(), sent_mib(source, "eth1") - before))
            time.sleep(0.1)
        assert record["status"] == "success", record["error_info"]
    total = samples[-1][1]
    assert total > 0.9 * (FILLED_MIB + disks * SIZE // MIB)
    (began_s, first), *_, (ended_s, last) = (x for x in samples if 1 < x[1] < total - 1)
    assert (last - first) / (ended_s - began_s) == pytest.approx(rate_mib, rel=0.2)
    assert 0.5 < max(each["progress"] for each in shown) < 1
    assert any(each["name_description"].endswith("MiB remaining") for each in shown)


@contextmanager
def dropping_link(stage: LabPool) -> Iterator[None]:
    """Drop all packets that the second host receives over the migration network."""
    ip(stage.lab.hosts[1], "link", "set", "eth1", "nomaster")
    try:
        yield
    finally:
        ip(stage.lab.hosts[1], "link", "set", "eth1", "master", BRIDGE)


@contextmanager
def hanging_qemu(stage: LabPool) -> Iterator[None]:
    """Stop the QEMU processes of the second host, whose kernel keeps their connections alive."""

    def find() -> frozenset[int]:
        pids = stage.lab.processes_on(stage.lab.hosts[1])
        return frozenset(pid for pid in pids if "qemu-system" in "".join(command_of(pid)[:1]))

    signal_all(find, signal.SIGSTOP)
    try:
        yield
    finally:
        signal_all(find, signal.SIGCONT)


@pytest.mark.parametrize("disks", [0, 1])
@pytest.mark.parametrize("fault", [dropping_link, hanging_qemu])
def test_a_migration_that_hangs_is_cancelled_and_its_guest_keeps_running(
    hosts: Hosts, fault: Any, disks: int
) -> None:
    api = hosts.stage.api
    hosts.configure(rate_mib=4, stall_s=5)
    with hosts.guest(f"{fault.__name__}-{disks}", disks=disks) as (guest, moves):
        task = api.Async.VM.migrate_send(guest.vm, {"host": hosts.refs[1]}, True, moves, {}, {})
        until(lambda: int(api.task.get_remaining_bytes(task)), what="the transfer has begun")
        with fault(hosts.stage):
            error = hosts.ended(task)["error_info"]
        assert error[0] == "VM_MIGRATE_FAILED"
        assert "made no progress for 5 s" in error[-1]
        assert api.VM.get_resident_on(guest.vm) == hosts.refs[0]


def inside(host: LabHost, command: str) -> None:
    subprocess.run(["ip", "netns", "exec", host.netns, "sh", "-ec", command], check=True)


def test_a_guest_resumes_if_the_link_fails_during_its_last_pages(hosts: Hosts) -> None:
    api, source = hosts.stage.api, hosts.stage.lab.hosts[0]
    hosts.configure()
    inside(source, "tc qdisc add dev eth1 root tbf rate 16mbit burst 128kb latency 50ms")
    with hosts.guest("last-pages") as (guest, _):

        def virsh(command: str, *words: str) -> str:
            argv = ["virsh", "-c", source.migrate_uri, command, api.VM.get_uuid(guest.vm), *words]
            return subprocess.check_output(argv, text=True)

        task = api.Async.VM.pool_migrate(guest.vm, hosts.refs[1], {})
        until(lambda: int(api.task.get_remaining_bytes(task)), what="the transfer has begun")
        virsh("migrate-setmaxdowntime", "1000000")
        until(lambda: "paused" in virsh("domstate"), what="the last pages are being sent")
        with dropping_link(hosts.stage):
            assert hosts.ended(task)["error_info"][0] == "VM_MIGRATE_FAILED"
    inside(source, "tc qdisc del dev eth1 root")


def test_a_guest_continues_if_the_destination_hangs_before_its_greeting(hosts: Hosts) -> None:
    api, destination = hosts.stage.api, hosts.stage.lab.hosts[1]
    hosts.configure()
    rule = f"tcp sport {PORTS} tcp flags psh drop"
    table = f"table inet mute {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}"
    inside(destination, f"nft '{table}'")
    with hosts.guest("ungreeted", disks=1) as (guest, moves):
        task = api.Async.VM.migrate_send(guest.vm, {"host": hosts.refs[1]}, True, moves, {}, {})
        assert hosts.ended(task)["error_info"][0] == "VM_MIGRATE_FAILED"
    inside(destination, "nft delete table inet mute")
