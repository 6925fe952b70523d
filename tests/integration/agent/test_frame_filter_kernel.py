"""The frame filter against the kernel, in a network namespace. Veth pairs stand in for cables."""

import asyncio
import os
import shutil
import socket
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from uuid import uuid4

import pytest
from msgspec import structs

from host_agent.config import AgentConfig
from host_agent.core.networks.filter_state import Tap
from host_agent.core.networks.frame_rules import LOCK_TABLE
from host_agent.shell.networks import enforcement, frame_filter, probes
from shared.process.background import in_background
from shared.protocol.guest_networks import GuestNic
from shared.protocol.requests.frame_filter import Attachment, FilterPolicy, SyncFrameFilter
from tests.support.lab import frames as f
from tests.support.lab.hostile_guests import router_advertisements
from tests.support.linux.network import ip, new_network_namespace
from tests.support.pool import until

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not shutil.which("nft"), reason="requires root and nftables"
)

NETNS: Final = Path("/proc/thread-self/ns/net")
OWN, MASTER, NAS, MASTER_MAC = "10.0.0.2", "10.0.0.1", "10.0.0.9", "fe:00:00:00:00:01"
POLICY: Final = FilterPolicy(
    hosts={"master": (Attachment(addresses=(f"{MASTER}/24",), macs=(MASTER_MAC,)),)},
    servers=(NAS,),
    is_complete=True,
)


def is_forwarding() -> bool:
    """Return whether both cables pass frames. The kernel handles a new carrier asynchronously."""
    links = subprocess.check_output(["ip", "-details", "link", "show", "type", "veth"], text=True)
    return (links.count("state UP"), links.count("state forwarding")) == (4, 2)


def wire(name: str) -> socket.socket:
    return f.wire_in(NETNS, name)


@pytest.fixture(autouse=True)
def network(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Move this thread to a host whose br0 connects the ends `guest` and `switch`."""
    monkeypatch.setattr(probes, "ROUND_DURATION_S", 0.1)
    monkeypatch.setattr(frame_filter, "host_bridges", list)
    with ExitStack() as stack:
        try:
            stack.enter_context(new_network_namespace())
        except OSError:
            pytest.skip("requires network namespaces")
        ip("link add br0 up address 02:00:00:00:00:02 type bridge")
        ip(f"address add {OWN}/24 dev br0")
        for port, end in (("vnet0", "guest"), ("eth0", "switch")):
            ip(f"link add {port} type veth peer name {end}", f"link set {end} arp off up")
            ip(f"link set {port} master br0 up")
        until(is_forwarding, what="the kernel has activated all links")
        yield


@asynccontextmanager
async def running_filter(
    directory: Path, policy: FilterPolicy
) -> AsyncIterator[frame_filter.FrameFilter]:
    async def read_taps() -> dict[str, Tap]:
        return {"vnet0": Tap(GuestNic("vm", f.GUEST_MAC))}

    config = AgentConfig(
        pool="test",
        nats_urls=("nats://127.0.0.1:4222",),
        host_uuid=str(uuid4()),
        data_dir=str(directory),
    )
    running = frame_filter.FrameFilter(config, read_taps)
    await running.synchronize(SyncFrameFilter(policy=policy))
    tasks = [asyncio.create_task(loop()) for loop in (running.enforce, running.survey)]
    try:
        async with asyncio.timeout(30):
            while not (x := enforcement.read_status(directory)) or not x.protects_pool:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        yield running
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def apply_filter(directory: Path, policy: FilterPolicy = POLICY) -> None:
    """Run the filter until it protects the pool. Its rules stay in the kernel."""

    async def run() -> None:
        async with running_filter(directory, policy):
            pass

    asyncio.run(run())


@contextmanager
def answering(end: str, address: str) -> Iterator[None]:
    """Answer the probes for an address at one end."""
    receive: Callable[..., object] = probes._receive

    # In the prober's own thread, so that the answer does not depend on the scheduler.
    def answer_and_receive(selector: object) -> object:
        with suppress(BlockingIOError):
            while True:
                if source.recv(2048)[28:42] == bytes(10) + ip_address(address).packed:
                    reply = f.arp(address, operation=2)
                    source.send(f.frame(f.ARP, reply, to="02:00:00:00:00:02"))
        return receive(selector)

    with wire(end) as source, pytest.MonkeyPatch.context() as patch:
        source.setblocking(False)
        patch.setattr(probes, "_receive", answer_and_receive)
        yield


def claimable(end: str = "guest") -> set[str]:
    frames = {x: f.frame(f.ARP, f.arp(x)) for x in (OWN, MASTER, NAS)}
    frames[MASTER_MAC] = f.frame(f.ARP, f.arp("10.0.0.66"), source=MASTER_MAC)
    with wire(end) as guest, wire("br0") as bridge:
        return f.forwarded_frames(frames, guest.send, bridge)


def is_received(end: str, bridge: str, timeout_s: float = 20.0) -> bool:
    """Return whether a datagram from one end reaches a service of the host."""
    mac = enforcement.read_links(()).by_name[bridge].mac
    with socket.socket(type=socket.SOCK_DGRAM) as service, wire(end) as sender:
        service.bind(("", 7999))
        service.settimeout(timeout_s)
        sender.send(f.frame(f.IPV4, f.udp("10.0.0.66", OWN, 7999), to=mac))
        with suppress(TimeoutError):
            return service.recv(1) == b""
    return False


def test_a_guest_that_answers_for_a_server_gains_only_that_address(tmp_path: Path) -> None:
    with answering("guest", NAS):
        apply_filter(tmp_path)
    assert claimable() == {NAS}


@pytest.mark.parametrize(("end", "mac"), [("guest", f.GUEST_MAC), ("switch", "")])
def test_a_flood_does_not_hide_the_answer_of_a_server(
    monkeypatch: pytest.MonkeyPatch, end: str, mac: str
) -> None:
    receive: Callable[..., object] = probes._receive

    def flooded(selector: object) -> object:
        with wire(end) as attacker, wire("switch") as server:
            for _ in range(2000):
                attacker.send(f.frame(f.ARP, f.arp("10.0.0.66", operation=2)))
            server.send(f.frame(f.ARP, f.arp(NAS, operation=2)))
        return receive(selector)

    monkeypatch.setattr(probes, "_receive", flooded)
    owners = probes.find_owners({"eth0": probes.Probe("02:00:00:00:00:02", [ip_address(NAS)])})
    assert owners == {ip_address(NAS): {"eth0": mac}}


def test_a_tap_device_cannot_have_the_mac_of_a_master(tmp_path: Path) -> None:
    ip(f"link set vnet0 address {MASTER_MAC}")
    apply_filter(tmp_path)
    with wire("br0") as host, wire("switch") as switch:
        sent = f.frame(0x88B6, bytes(46), source="02:00:00:00:00:02", to=MASTER_MAC)
        host.send(sent)
        while switch.recv(2048) != sent:
            pass
    assert enforcement.read_links(()).by_name["vnet0"].mac != MASTER_MAC


def test_a_bridge_with_the_name_of_a_tap_device_keeps_working(tmp_path: Path) -> None:
    ip("link set br0 down", "link set br0 name vnet10", "link set vnet10 up")
    apply_filter(tmp_path)
    assert is_received("switch", "vnet10")


def test_guest_only_bridges_are_closed_without_nftables_for_bridges(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    load = enforcement.load_rules
    monkeypatch.setattr(enforcement, "load_rules", lambda x: load(x.replace("e bridge", "e none")))
    for name in ("all", "default"):
        Path(f"/proc/sys/net/ipv4/conf/{name}/rp_filter").write_text("0")
    ip("link add xapi0 up group 7463 type bridge", "link set vnet0 master xapi0")
    assert is_received("guest", "xapi0")
    apply_filter(tmp_path)
    assert not is_received("guest", "xapi0", timeout_s=0.3)


def test_a_new_tap_device_answers_no_arp_request_while_nft_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No rule stops a request to a link-local MAC address, and `nft` can take seconds."""
    for name in ("all", "default", "vnet0"):
        for setting in ("rp_filter", "arp_ignore"):
            Path(f"/proc/sys/net/ipv4/conf/{name}/{setting}").write_text("0")
    ip("link add xapi0 up group 7463 type bridge", "link set vnet0 master xapi0")
    load, answers = enforcement.load_rules, list[bool]()

    def is_answered(timeout_s: float) -> bool:
        with wire("guest") as guest, suppress(TimeoutError):
            guest.settimeout(timeout_s)
            guest.send(f.frame(f.ARP, f.arp("10.0.0.66", OWN), to=f.LLDP))
            while guest.recv(2048)[28:32] != ip_address(OWN).packed:
                pass
            return True
        return False

    def load_and_attack(script: str) -> str:
        problem = load(script)
        answers.append(is_answered(0.1))
        return problem

    assert is_answered(30)
    monkeypatch.setattr(enforcement, "load_rules", load_and_attack)
    apply_filter(tmp_path)
    assert set(answers) == {False}


@pytest.mark.parametrize("has_predecessor", [False, True])
def test_the_rules_of_locks_do_not_wait_for_libvirt_and_cause_no_lapse(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, has_predecessor: bool
) -> None:
    monkeypatch.setattr(frame_filter, "RETRY_DELAY_S", 0.0)
    if has_predecessor:
        apply_filter(tmp_path)
        subprocess.run(["nft", f"delete table {LOCK_TABLE}"], check=True)
    changes, listings = ["link add trial type bridge"], list[str]()

    async def read_taps() -> dict[str, Tap]:
        if changes:
            ip(changes.pop())
            raise TimeoutError
        listings.append(enforcement.list_table(LOCK_TABLE))
        return {}

    async def has_lapsed() -> bool:
        config = AgentConfig(pool="test", nats_urls=("nats://127.0.0.1",), data_dir=str(tmp_path))
        running = frame_filter.FrameFilter(config, read_taps)
        async with in_background(running.enforce), asyncio.timeout(30):
            while not listings:  # noqa: ASYNC110 - no event exists
                await asyncio.sleep(0.02)
            await running.wait_until_enforced()
        return running.take_lapse()

    assert not asyncio.run(has_lapsed())
    assert listings[0].count("chain learn_") == 2


def reaching_the_switch(frames: dict[str, bytes]) -> set[str]:
    with wire("guest") as guest, wire("switch") as switch:
        return f.forwarded_frames(frames, guest.send, switch)


def accept_advertisements(name: str) -> None:
    """Make the kernel process router advertisements on an interface."""
    for setting, value in (("disable_ipv6", 0), ("accept_ra", 2)):
        Path(f"/proc/sys/net/ipv6/conf/{name}/{setting}").write_text(str(value))


def routers_of(name: str) -> str:
    return subprocess.check_output(["ip", "-6", "route", "show", "default", "dev", name], text=True)


def test_no_router_advertisement_of_a_guest_leaves_its_host(tmp_path: Path) -> None:
    frames = router_advertisements()
    assert reaching_the_switch(frames) == set(frames)
    apply_filter(tmp_path)
    assert reaching_the_switch(frames) == set()


@pytest.mark.parametrize("is_exempt", [False, True])
def test_another_host_takes_a_guest_as_its_router_only_if_the_vif_is_exempt(
    tmp_path: Path, *, is_exempt: bool
) -> None:
    """The interface `switch` stands for the other host."""
    accept_advertisements("switch")
    exempt = (GuestNic("vm", f.GUEST_MAC),) * is_exempt
    apply_filter(tmp_path, structs.replace(POLICY, exempt=exempt))
    with wire("guest") as guest, wire("switch") as switch:
        guest.send(f.frame(f.IPV6, f.router_advertisement()))
        f.forwarded_frames({}, guest.send, switch)
    assert (f.GUEST_IPV6 in routers_of("switch")) == is_exempt


def test_the_host_accepts_the_advertisements_of_the_real_router(tmp_path: Path) -> None:
    accept_advertisements("br0")
    apply_filter(tmp_path)
    with wire("switch") as router:
        router.send(f.frame(f.IPV6, f.router_advertisement()))
    until(lambda: f.GUEST_IPV6 in routers_of("br0"), what="the host has a default route")


def test_a_guest_on_a_trunk_can_be_the_router_only_of_vlans_without_hosts(tmp_path: Path) -> None:
    in_vlan = Attachment(addresses=("10.5.0.1/24",), vlan=5)
    apply_filter(tmp_path, structs.replace(POLICY, hosts={"master": (in_vlan,)}))
    advertisement = f.frame(f.IPV6, f.router_advertisement())
    frames = {f"VLAN {tag}": f.tagged(advertisement, tag) for tag in (5, 7)}
    assert reaching_the_switch(frames) == {"VLAN 7"}


def test_a_guest_can_be_the_router_of_a_network_without_hosts(tmp_path: Path) -> None:
    ip("link add guests up type bridge", "link set vnet0 master guests")
    ip("link set eth0 master guests")
    until(is_forwarding, what="the kernel has activated all links")
    apply_filter(tmp_path)
    assert reaching_the_switch({"plain": f.frame(f.IPV6, f.router_advertisement())}) == {"plain"}


def test_a_guest_can_be_the_router_of_an_internal_network_but_not_of_its_host(
    tmp_path: Path,
) -> None:
    ip("link set eth0 down", "link set eth0 name vnet1", "link set vnet1 up")
    until(is_forwarding, what="the kernel has activated all links")
    accept_advertisements("br0")
    apply_filter(tmp_path)
    assert reaching_the_switch({"plain": f.frame(f.IPV6, f.router_advertisement())}) == {"plain"}
    assert not routers_of("br0")
