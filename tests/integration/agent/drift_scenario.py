"""Damages each item of a real guest's host state. test_drift.py runs this program.

The arguments are the names of rows and stories. One line of JSON is printed for each.
"""

import asyncio
import json
import os
import subprocess
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple
from unittest.mock import patch

from msgspec.structs import replace

from host_agent.core.networks.iproute import connection_change
from host_agent.shell.drift.watch import ROUNDS_TO_REPAIR, ROUNDS_TO_REPORT
from host_agent.shell.libvirt import hypervisor
from host_agent.shell.networks import enforcement, frame_filter
from host_agent.shell.networks.interfaces import parse_connection
from host_agent.shell.networks.netlink import nftables_generation
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.protocol.devices import AttachNic, ConnectNetwork, DeviceLimit, NicConfig
from shared.protocol.messages import SetDeviceLimits
from shared.protocol.requests.drift import Item, PoolBridges
from shared.protocol.requests.frame_filter import FilterReport, SyncFrameFilter
from tests.support.lab.lone_host import CREATE_BR0, DATA, LoneHost, lone_host, sh
from vmpool.machine.doctor import host_state

REPAIR_TIMEOUT_S: Final = 60.0
# In this order, they get the tap devices vnet0, vnet1 and so on.
LOCKED: Final = NicConfig(
    device="0", mac="02:00:00:00:00:00", bridge="br0", addresses=("192.0.2.9",)
)
CUT: Final = NicConfig(device="1", mac="02:00:00:00:00:01", bridge="br0", is_cut=True)
INTERNAL: Final = NicConfig(device="2", mac="02:00:00:00:00:02", bridge="xapi0", is_internal=True)
NAT: Final = NicConfig(device="3", mac="02:00:00:00:00:03", bridge="virbr0", network="nat")
UPLINKS: Final = {
    "vlan": ConnectNetwork(bridge="xapi5", device="eth0", vlan=5),
    "bond": ConnectNetwork(bridge="xapi6", device="bond0", members=("eth1", "eth2")),
}
PREPARE: Final = """
echo '<network><name>nat</name><forward/><bridge name="virbr0" stp="off"/>
<ip address="198.51.100.1" prefix="24"/></network>' >/run/nat.xml
ip link add eth1 type veth peer name eth2
ip link add other up type bridge
"""
# While /run/conflict exists, the next `ebtables -A` fails as it does beside another change of rules.
CONFLICTING_EBTABLES: Final = """
cp -a /etc/alternatives /run/alternatives; rm /run/alternatives/ebtables
cat >/run/alternatives/ebtables <<'END'
#!/bin/sh
case " $* " in *" -A "*) rm /run/conflict 2>/dev/null && {
    echo "ebtables v1.8.9 (nf_tables):  RULE_DELETE failed (No such file or directory)" >&2; exit 4
}; esac
exec ebtables-nft "$@"
END
chmod +x /run/alternatives/ebtables; mount --bind /run/alternatives /etc/alternatives
"""
# Each command succeeds if the kernel has the feature.
FEATURES: Final = {
    "vlan": "ip link add link other name trial type vlan id 9; ip link delete trial",
    "bond": "ip link add trial type bond; ip link delete trial",
    "policer": "tc qdisc add dev other ingress;"
    "tc filter add dev other ingress u32 match u32 0 0 police rate 1mbit burst 10k drop",
    "nftables": "nft list table inet vmpool",
    "cgroup": "test -e /sys/fs/cgroup/cpu/cpu.cfs_quota_us",
    "two CPUs": "test $(nproc) -gt 1",
    "br_netfilter": "grep -q 1 /proc/sys/net/bridge/bridge-nf-call-iptables",
}
QEMU: Final = "/proc/$(cat /run/libvirt/qemu/vmpool*.pid)"
CGROUP: Final = f"/sys/fs/cgroup/cpu$(grep -E '[:,]cpu[:,]' {QEMU}/cgroup | cut -d: -f3)/.."
VCPU: Final = f"$(grep -l TCG {QEMU}/task/*/comm | cut -d/ -f5)"
DNSMASQ: Final = "$(cat /run/libvirt/network/nat.pid)"
RELOADING: Final = "grep reload /proc/$(cat /run/libvirtd.pid)/task/*/comm"
EBTABLES: Final = "ebtables -t nat -L | sort"
IPTABLES: Final = "iptables-save | grep ^-A.*LIBVIRT"
POLICER: Final = "tc filter show dev vnet0 ingress | grep -o 'rate.*mtu'"


def ports(*names: str) -> str:
    """Return a command that prints the bridge, the flags and the MTU of bridge ports."""
    files = "master/flags flags mtu brport/state brport/learning brport/isolated brport/*_flood"
    return ";".join(f"cd /sys/class/net/{x} && readlink master && cat {files}" for x in names)


class Row(NamedTuple):
    """A damage, and a command whose output it changes until it is repaired."""

    item: Item
    damage: str
    probe: str
    is_lapse: bool = False
    feature: str = ""


# fmt: off
ROWS: Final = {
    "bridge recreated": Row(Item.TAP, f"ip link delete br0; {CREATE_BR0}", ports("vnet0")),
    "tap down": Row(Item.TAP, "ip link set vnet0 down", ports("vnet0")),
    "tap MTU": Row(Item.TAP, "ip link set vnet0 mtu 1300", ports("vnet0")),
    "tap moved": Row(Item.TAP, "ip link set vnet2 master br0", ports("vnet2"), is_lapse=True),
    "port disabled": Row(Item.TAP, "bridge link set dev vnet0 state 0", ports("vnet0")),
    "internal bridge deleted": Row(Item.BRIDGE, "ip link delete xapi0", ports("vnet2")),
    "internal bridge down": Row(Item.BRIDGE, "ip link set xapi0 down", ports("vnet2")),
    "NAT bridge deleted": Row(Item.BRIDGE, "ip link delete virbr0", ports("vnet3")),
    "NAT network stopped": Row(Item.BRIDGE, "virsh net-destroy nat", ports("vnet3")),
    "NAT address": Row(Item.BRIDGE, "ip address flush virbr0", "ip route show dev virbr0"),
    "NAT rules": Row(Item.LIBVIRT_FIREWALL, "iptables -t nat -F", IPTABLES, is_lapse=True),
    "dnsmasq": Row(
        Item.DNSMASQ, f"x={DNSMASQ}; kill $x; while [ -e /proc/$x ]; do :; done",
        f"cat /proc/{DNSMASQ}/comm",
    ),
    "ip_forward": Row(
        Item.IP_FORWARDING, "echo 0 >/proc/sys/net/ipv4/ip_forward",
        "cat /proc/sys/net/ipv4/ip_forward",
    ),
    "FORWARD policy": Row(
        Item.BRIDGE_FORWARDING, "iptables -P FORWARD DROP",
        "iptables -S | grep -c -e 'FORWARD ACCEPT' -e ' br0 -j ACCEPT'", feature="br_netfilter",
    ),
    "migration ports": Row(
        Item.MIGRATION_FIREWALL, "nft flush table inet vmpool", "nft list table inet vmpool"
    ),
    "frame filter": Row(
        Item.FRAME_FILTER, "nft flush chain bridge vmpool_guests from_guests",
        "nft list chain bridge vmpool_guests from_guests | grep -c goto", is_lapse=True,
    ),
    "lock bypassed": Row(
        Item.VIF_LOCK, "ebtables -t nat -I I-vnet0-mac -j RETURN",
        f"{EBTABLES}; {ports('vnet0')}", is_lapse=True,
    ),
    "lock unbound": Row(
        Item.VIF_LOCK, "virsh nwfilter-binding-delete vnet0", EBTABLES, is_lapse=True
    ),
    "ruleset flushed": Row(
        Item.VIF_LOCK, "nft flush ruleset", f"{EBTABLES}; {IPTABLES}; {ports('vnet0')}",
        is_lapse=True,
    ),
    "CPU cap": Row(
        Item.CPU_LIMIT, f"echo -1 >{CGROUP}/cpu.cfs_quota_us", f"cat {CGROUP}/cpu.cfs_quota_us",
        is_lapse=True, feature="cgroup",
    ),
    "CPU weight": Row(
        Item.CPU_LIMIT, f"echo 9 >{CGROUP}/cpu.shares", f"cat {CGROUP}/cpu.shares",
        is_lapse=True, feature="cgroup",
    ),
    "CPU mask": Row(
        Item.CPU_LIMIT, f"taskset -cp 0-999 {VCPU}", f"taskset -p {VCPU}",
        is_lapse=True, feature="two CPUs",
    ),
    "policer": Row(
        Item.NIC_LIMIT, "tc filter delete dev vnet0 ingress", POLICER,
        is_lapse=True, feature="policer",
    ),
    "VLAN bridge deleted": Row(
        Item.BRIDGE, "ip link delete xapi5", ports("eth0.5", "vnet4"), feature="vlan"
    ),
    "VLAN deleted": Row(Item.UPLINK, "ip link delete eth0.5", ports("eth0.5"), feature="vlan"),
    "VLAN down": Row(Item.UPLINK, "ip link set eth0.5 down", ports("eth0.5"), feature="vlan"),
    "VLAN MTU": Row(Item.UPLINK, "ip link set eth0.5 mtu 1300", ports("eth0.5"), feature="vlan"),
    "bond deleted": Row(Item.UPLINK, "ip link delete bond0", ports("bond0"), feature="bond"),
    "bond member": Row(
        Item.UPLINK, "ip link set eth1 nomaster", "readlink /sys/class/net/eth1/master",
        feature="bond",
    ),
}
# fmt: on


def output(command: str) -> str:
    return subprocess.run(("sh", "-c", command), capture_output=True, text=True, check=False).stdout


def is_connected(tap: str) -> bool:
    return output(f"cat /sys/class/net/{tap}/brport/state") == "3\n"


def doctor() -> str:
    return str([*host_state.check_host_state(DATA)] or "")


class Stage(NamedTuple):
    """The host with its guest. The scenario runs the rounds, and acts as the leader."""

    host: LoneHost
    vm: str
    bridges: PoolBridges

    async def poll(self, *recorded: str) -> FilterReport:
        request = SyncFrameFilter(pool_bridges=self.bridges, recorded_lapses=recorded)
        return await self.host.watch.synchronize(request)

    async def update(self, nic: NicConfig) -> None:
        """Change a NIC. The guest runs only meanwhile, because its firmware would use the CPU."""
        await self.host.hypervisor.unpause(self.vm, 1)
        await self.host.hypervisor.change(self.vm, 1, AttachNic(nic=nic))
        await self.host.hypervisor.pause(self.vm, 1)

    async def run_rounds(self, count: int) -> None:
        for _ in range(count):
            await asyncio.gather(*map(self.host.watch.repair, await self.host.watch.compare()))
            # A reload briefly removes libvirt's rules. Two rounds within it would report a lapse.
            async with asyncio.timeout(REPAIR_TIMEOUT_S):
                while output(RELOADING):  # noqa: ASYNC110 - no event exists
                    await asyncio.sleep(0.1)

    async def unrepaired(self) -> dict[str, str]:
        await self.run_rounds(ROUNDS_TO_REPORT)
        found = (await self.poll()).unrepaired
        assert found is not None
        assert all(x.vms == (self.vm,) for x in found)
        return {x.item: x.detail for x in found}

    async def settle(self, is_done: Callable[[], bool] = lambda: True) -> set[str]:
        """Run the rounds of a repair, wait for its effect, and return the items that had lapsed."""
        await self.run_rounds(2 * ROUNDS_TO_REPAIR)  # A bridge, and then its ports.
        await self.host.frame_filter.wait_until_enforced()
        async with asyncio.timeout(REPAIR_TIMEOUT_S):
            while output(RELOADING) or not is_done() or doctor():  # noqa: ASYNC110 - no event exists
                await asyncio.sleep(0.3)
        await self.run_rounds(1)
        lapses = (await self.poll()).lapses
        report = await self.poll(*lapses)
        assert not report.unrepaired, report
        assert not report.lapses
        return {x.item for x in lapses.values() if x.vms == (self.vm,)}


async def check_row(stage: Stage, row: Row) -> None:
    before = output(row.probe)
    sh(row.damage)
    if row.item is not Item.FRAME_FILTER:  # A pass of its own loop may be in progress.
        assert output(row.probe) != before, "the damage has no effect"
        assert "shop" in doctor() or row.item is Item.MIGRATION_FIREWALL
    lapsed = await stage.settle(lambda: output(row.probe) == before)
    assert row.item in lapsed if row.is_lapse else not lapsed, lapsed


async def a_disconnected_nic_stays_out_until_it_is_connected(stage: Stage) -> None:
    sh("ip link set vnet1 nomaster")
    assert not await stage.unrepaired()
    assert not is_connected("vnet1")
    moved = replace(CUT, is_cut=False, bridge="other")
    for nic in (moved, replace(CUT, is_cut=False)):
        await stage.update(nic)
        assert not await stage.settle(lambda: is_connected("vnet1"))
        sh("ip link set vnet1 nomaster")
    due = [await stage.host.watch.compare() for _ in range(ROUNDS_TO_REPAIR)][-1]
    await stage.update(CUT)
    await stage.host.watch.repair(*due)
    assert not is_connected("vnet1")


async def a_nic_stays_out_without_its_lock(stage: Stage) -> None:
    sh("ebtables -t nat -F PREROUTING")
    with patch.object(stage.host.hypervisor, "repair", side_effect=OSError("libvirtd is down")):
        assert "libvirtd is down" in (await stage.unrepaired())[Item.VIF_LOCK]
        assert not is_connected("vnet0")
    stage.host.restart_watch()
    assert (await stage.poll()).lapses
    assert await stage.settle(lambda: is_connected("vnet0")) == {Item.VIF_LOCK}


async def a_nic_stays_out_without_the_frame_filter(stage: Stage) -> None:
    with patch.object(enforcement, "load_rules", return_value="nft is broken"):
        sh("nft delete table bridge vmpool_guests; ip link set vnet0 nomaster")
        assert "frame filter is not in force" in (await stage.unrepaired())[Item.TAP]
        assert not is_connected("vnet0")
    assert await stage.settle(lambda: is_connected("vnet0")) == {Item.FRAME_FILTER}


async def the_machines_own_state_is_only_reported_even_after_a_restart(stage: Stage) -> None:
    sh("ip link set br0 down; ip tuntap add vnet99 mode tap")
    for _ in range(2):
        assert await stage.unrepaired() == {Item.BRIDGE: "the bridge br0 is down"}
        stage.host.restart_watch()
        await stage.poll()
        await stage.run_rounds(ROUNDS_TO_REPORT - 1)
        assert (await stage.poll()).unrepaired is None
    sh("ip link set br0 up; ip link set eth0 nomaster")
    lost = HostCondition(dependency=Dependency.NETWORK, failure=Failure.FAILS, subject="br0")
    with patch.object(stage.host.watch, "read_conditions", lambda: [lost]):
        assert "no uplink" in (await stage.unrepaired())[Item.UPLINK]
        assert not is_connected("vnet99")
        sh("ip link set eth0 master br0; ip link delete vnet99")
        assert not await stage.settle()


async def no_repair_lifts_the_restrictions_of_a_port(stage: Stage) -> None:
    before = output(ports("vnet0"))
    sh("bridge link set dev vnet0 isolated on flood off")
    restricted = output(ports("vnet0"))
    assert not await stage.settle()
    assert output(ports("vnet0")) == restricted
    for damage in ("ip link set vnet0 mtu 1300", f"ip link delete br0; {CREATE_BR0}"):
        sh(damage)
        stage.host.restart_watch()
        await stage.poll()
        assert not await stage.settle(lambda: is_connected("vnet0"))
        assert output(ports("vnet0")) == restricted
    sh("bridge link set dev vnet0 isolated off flood on")
    await stage.run_rounds(1)
    sh("ip link set vnet0 nomaster")
    assert not await stage.settle(lambda: output(ports("vnet0")) == before)


async def no_repair_waits_for_a_long_command(stage: Stage) -> None:
    """The dump holds the VM's lock, as a suspend to slow storage does."""
    entered, release = threading.Event(), threading.Event()

    def slow_dump(*_: object) -> None:
        entered.set()
        release.wait()

    with patch.object(hypervisor, "dump", slow_dump):
        command = asyncio.create_task(stage.host.hypervisor.dump(stage.vm, 1, DATA / "core"))
        try:
            await asyncio.to_thread(entered.wait, REPAIR_TIMEOUT_S)
            sh("ebtables -t nat -F PREROUTING; ip link set vnet0 nomaster")
            async with asyncio.timeout(2 * REPAIR_TIMEOUT_S):
                assert await stage.settle(lambda: is_connected("vnet0")) == {Item.VIF_LOCK}
            assert not command.done()
        finally:
            release.set()
            await command


async def a_hanging_libvirtd_delays_no_reconnection(stage: Stage) -> None:
    sh("kill -STOP $(cat /run/libvirtd.pid); ip link set vnet0 nomaster")
    try:
        await stage.settle(lambda: is_connected("vnet0"))
    finally:
        sh("kill -CONT $(cat /run/libvirtd.pid)")


async def an_additional_address_in_a_lock_is_removed(stage: Stage) -> None:
    sh("ebtables -t nat -I I-vnet0-ipv4-ip -p IPv4 --ip-src 192.0.2.66 -j RETURN")
    assert await stage.settle(lambda: "192.0.2.66" not in output(EBTABLES)) == {Item.VIF_LOCK}


async def every_kind_of_lock_is_restored_without_libvirt(stage: Stage) -> None:
    unlocked = replace(LOCKED, addresses=())
    trunks = (replace(unlocked, vlans=x) for x in ((10, 11), (0, 10)))
    for nic in (replace(LOCKED, addresses=("fd00::5",)), *trunks, LOCKED):
        await stage.update(nic)
        assert not await stage.settle()
        with patch.object(stage.host.hypervisor, "repair", side_effect=OSError("libvirtd is down")):
            flush = Row(Item.VIF_LOCK, "nft delete table bridge nat", EBTABLES, is_lapse=True)
            await check_row(stage, flush)
    await stage.update(unlocked)
    assert "vnet0" not in output(EBTABLES)
    await stage.update(LOCKED)


async def a_damaged_status_file_is_reported_until_a_pause_replaces_it(stage: Stage) -> None:
    sh("truncate --size 100 /run/libvirt/qemu/vmpool*.xml")
    assert "status file" in (await stage.unrepaired())[Item.TAP]
    await stage.host.hypervisor.unpause(stage.vm, 1)
    await stage.host.hypervisor.pause(stage.vm, 1)
    assert not await stage.settle()


async def a_conflict_of_ebtables_does_not_fail_a_locked_nic(stage: Stage) -> None:
    sh(CONFLICTING_EBTABLES)
    changed = replace(LOCKED, addresses=("192.0.2.71",))
    added = replace(LOCKED, device="6", mac="02:00:00:00:00:06", addresses=("192.0.2.72",))
    booted = replace(LOCKED, mac="02:00:00:00:00:07", addresses=("192.0.2.73",))
    for nic in (changed, added, booted):
        sh("touch /run/conflict")
        await (stage.host.start_guest("second", nic) if nic is booted else stage.update(nic))
        sh("test ! -e /run/conflict")
        assert nic.addresses[0] in output(EBTABLES)


# A story may leave another guest or NIC behind only if it is the last one.
STORIES: Final[dict[str, Callable[[Stage], Awaitable[None]]]] = {
    story.__name__: story
    for story in (
        a_disconnected_nic_stays_out_until_it_is_connected,
        a_nic_stays_out_without_its_lock,
        a_nic_stays_out_without_the_frame_filter,
        the_machines_own_state_is_only_reported_even_after_a_restart,
        no_repair_lifts_the_restrictions_of_a_port,
        no_repair_waits_for_a_long_command,
        a_hanging_libvirtd_delays_no_reconnection,
        an_additional_address_in_a_lock_is_removed,
        every_kind_of_lock_is_restored_without_libvirt,
        a_damaged_status_file_is_reported_until_a_pause_replaces_it,
        a_conflict_of_ebtables_does_not_fail_a_locked_nic,
    )
}


async def prepare(host: LoneHost, features: set[str]) -> Stage:
    nics, uplinks = [LOCKED, CUT, INTERNAL, NAT], [y for x, y in UPLINKS.items() if x in features]
    if "nftables" in features:
        sh("virsh 'net-define /run/nat.xml; net-start nat'")
    else:  # User Mode Linux, which runs only the rows that need no firewall.
        nics[0], nics[-1] = replace(LOCKED, addresses=()), replace(NAT, bridge="br0", network="")
        host.watch.load_migration_firewall = None
        patch.object(enforcement, "load_rules", return_value="").start()
        await host.frame_filter.wait_until_enforced()
    for number, uplink in enumerate(uplinks, len(nics)):
        sh(";".join(map(" ".join, connection_change(parse_connection(uplink)).begin)))
        mac = f"02:00:00:00:00:0{number}"
        nics.append(NicConfig(device=str(number), mac=mac, bridge=uplink.bridge))
    params = {"weight": "512", "cap": "90"} if "cgroup" in features else {}
    vm = await host.start_guest(
        "shop", *nics, vcpus_params=params | {"mask": str(min(os.sched_getaffinity(0)))}
    )
    if "policer" in features:
        limits = {LOCKED.mac: DeviceLimit(kib_per_s=1000)}
        await host.hypervisor.unpause(vm, 1)
        await host.hypervisor.change(vm, 1, SetDeviceLimits(limits=limits))
        await host.hypervisor.pause(vm, 1)
    stage = Stage(host, vm, PoolBridges(internal=(INTERNAL.bridge,), connections=tuple(uplinks)))
    await stage.poll()
    assert not doctor(), doctor()
    assert not await stage.unrepaired()
    assert not await stage.settle()
    generation = nftables_generation()
    doctor()
    assert nftables_generation() == generation, "the checks invalidate their own cache"
    return stage


async def main(names: list[str]) -> None:
    async with lone_host() as host:
        sh(PREPARE)
        features = {"", *(x for x, test in FEATURES.items() if output(f"set -e; {test}; echo"))}
        stage = await prepare(host, features)
        for name in names:
            result = "ok"
            try:
                if name in STORIES:
                    await STORIES[name](stage)
                elif ROWS[name].feature in features:
                    await check_row(stage, ROWS[name])
                else:
                    result = "unsupported"
            except AssertionError, KeyError, OSError, subprocess.CalledProcessError:
                result = traceback.format_exc() + doctor()
            sys.stdout.write(json.dumps([name, result]) + "\n")
            sys.stdout.flush()
            if result not in {"ok", "unsupported"} and doctor():
                return


if __name__ == "__main__":
    with (
        patch.object(host_state, "RETRY_DELAY_S", 0.0),
        patch.object(frame_filter, "DEBOUNCE_DELAY_S", 0.1),
    ):
        asyncio.run(main(sys.argv[1:]))
