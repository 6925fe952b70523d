"""Repairs and lapses of host state while commands, migrations and administrators change it."""

import asyncio
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Final
from unittest.mock import AsyncMock, Mock, patch

import pytest

from host_agent.core.networks.desired_state import Guest, Nic
from host_agent.shell.drift import guest_checks, network_checks, ports, snapshot, watch
from host_agent.shell.drift.checks import Finding, Owner, find_drift
from host_agent.shell.drift.faults import Fault, OnLibvirt, Step
from host_agent.shell.drift.guest_checks import check_vif_locks
from host_agent.shell.drift.snapshot import Bridge, Cache
from host_agent.shell.networks import forwarding
from shared.protocol.requests.drift import Item, PoolBridges
from shared.protocol.requests.frame_filter import FilterReport, SyncFrameFilter
from vmpool.machine.doctor import host_state

NIC: Final = Nic(
    tap="vnet0",
    mac="02:00:00:00:00:01",
    bridge="virbr0",
    network="nat",
    mtu=0,
    is_cut=False,
    is_isolated=False,
    binding="<filterbinding><owner><uuid>vm</uuid></owner></filterbinding>",
    limit=None,
)
GUEST: Final = Guest(
    uuid="vm", name="shop", pid=1, is_arriving=False, nics=(NIC,), scheduler={}, affinities={}
)
BRIDGE: Final = Bridge(NIC.bridge, [NIC], [GUEST.uuid])


class Rounds:
    """A watch whose checks find one fault of one guest."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.lock, self._monkeypatch = asyncio.Lock(), monkeypatch
        frames = Mock(take_lapse=bool, synchronize=AsyncMock(return_value=FilterReport()))
        self._watch = watch.DriftWatch(directory, Mock(repair_lock=lambda _: self.lock), frames)

    async def report_after(self, faults: list[Fault], rounds: int) -> FilterReport:
        found = [Finding(Owner(GUEST.uuid), Item.TAP, [GUEST.uuid], [x]) for x in faults]
        self._monkeypatch.setattr(watch, "find_drift", lambda _: found)
        for _ in range(rounds):
            await self._watch.compare()
        return await self._watch.synchronize(SyncFrameFilter(pool_bridges=PoolBridges()))

    async def lapses_after(self, fault: Fault) -> list[str]:
        report = await self.report_after([fault], watch.ROUNDS_TO_REPAIR)
        return [x.detail for x in report.lapses.values()]


async def test_a_lapse_is_reported_although_its_item_had_another_fault_before(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rounds = Rounds(tmp_path, monkeypatch)
    assert await rounds.lapses_after(Fault("down")) == []
    assert await rounds.lapses_after(Fault("moved", is_lapse=True)) == ["moved"]


async def test_a_slow_command_is_no_lapse(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rounds, moved = Rounds(tmp_path, monkeypatch), Fault("moved", is_lapse=True)
    async with rounds.lock:
        assert await rounds.lapses_after(moved) == []
    assert await rounds.lapses_after(moved) == ["moved"]


def a_host(**links: object) -> Mock:
    """Return a snapshot without VIF locks and without active libvirt networks."""
    host = Mock(links=links, cache=Cache(), chains={}, pool_bridges=PoolBridges())
    host.is_locked.return_value, host.network.return_value = False, None
    return host


def run_on_libvirt(fault: Fault, connection: Mock) -> None:
    (step,) = (x for x in fault.steps if isinstance(x, OnLibvirt))
    step.action(connection)


def test_the_lock_of_a_guest_that_has_left_is_not_bound_again() -> None:
    (fault,) = check_vif_locks(a_host(vnet0={}), GUEST)
    connection = Mock(listAllNWFilterBindings=list)
    connection.lookupByUUIDString().XMLDesc.return_value = "<domain/>"
    connection.lookupByUUIDString().controlInfo.return_value = (0, 0, 0)
    with pytest.raises(OSError, match="no longer has vnet0"):
        run_on_libvirt(fault, connection)


def test_a_limit_that_libvirt_cannot_set_now_does_not_hold_up_the_other_repairs() -> None:
    guest = replace(GUEST, nics=(replace(NIC, limit=(1, 1)),), has_job=True)
    with patch.object(guest_checks, "policed_rates", return_value=[]):
        (fault,) = guest_checks.check_nic_limits(a_host(vnet0={"ifindex": 1}), guest)
    with pytest.raises(OSError, match="busy"):
        run_on_libvirt(fault, Mock())


def repair_of_port(cache: Cache, **tap: object) -> list[Step]:
    """Return the steps for a port of a bridge that filters VLANs. The port is in VLAN 5."""
    host = snapshot.Snapshot(cache=cache)
    filtering = {"info_data": {"vlan_filtering": 1, "vlan_default_pvid": 1}}
    host.links = {
        "vnet0": {"mtu": 1500, "flags": [], **tap},
        "virbr0": {"flags": ["UP"], "linkinfo": filtering},
    }
    host._vlans = {"vnet0": [{"vlan": 5, "flags": ["PVID", "Egress Untagged"]}]}
    guest = replace(GUEST, nics=(replace(NIC, binding=""),))
    return [step for fault in ports.check_taps(host, guest) for step in fault.steps]


def test_a_port_with_its_own_vlans_is_never_replaced_by_a_plain_one() -> None:
    cache = Cache()
    assert "nomaster" not in str(repair_of_port(cache, master="virbr0"))
    check, *_ = repair_of_port(cache)
    assert callable(check)
    with pytest.raises(OSError, match="own VLANs"):
        check()


def test_a_lost_port_that_was_never_seen_is_added_only_on_a_host_without_hooks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ports, "HOOK_DIRECTORY", tmp_path)
    check, *_ = repair_of_port(Cache())
    assert callable(check)
    (tmp_path / "qemu.d").mkdir()
    check()
    (tmp_path / "qemu.d/isolate").touch()
    with pytest.raises(OSError, match="hook"):
        check()


def a_connection(bridge: str) -> Mock:
    """Return a connection whose active network has this bridge, and must keep running."""
    network = Mock(bridgeName=lambda: bridge, destroy=lambda: pytest.fail("the network is in use"))
    return Mock(networkLookupByName=lambda _: network)


def test_a_network_that_has_got_another_bridge_is_not_restarted() -> None:
    (fault,) = network_checks.check_bridge(a_host(), BRIDGE)
    with pytest.raises(OSError, match="virbr1"):
        run_on_libvirt(fault, a_connection("virbr1"))


def test_a_network_that_has_returned_since_the_check_is_not_restarted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (fault,) = network_checks.check_bridge(a_host(), BRIDGE)
    monkeypatch.setattr(network_checks, "INTERFACES", tmp_path)
    (tmp_path / BRIDGE.name).mkdir()
    run_on_libvirt(fault, a_connection(BRIDGE.name))


def test_a_bridge_that_has_outlasted_its_libvirt_network_belongs_to_the_machine() -> None:
    (fault,) = network_checks.check_bridge(a_host(virbr0={"flags": []}), BRIDGE)
    assert not fault.steps


async def test_the_vms_of_a_dead_uplink_are_named_in_the_round_after_its_condition(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rounds, host = Rounds(tmp_path, monkeypatch), a_host(virbr0={"flags": ["UP"]})
    await rounds.report_after([], 0)
    assert (await rounds.report_after([], watch.ROUNDS_TO_REPORT)).unrepaired == ()
    host.degraded_bridges = {BRIDGE.name}
    report = await rounds.report_after([*network_checks.check_uplink(host, BRIDGE)], 1)
    assert [x.vms for x in report.unrepaired or ()] == [(GUEST.uuid,)]


@pytest.mark.parametrize("status", [b"<domstatus", b"\xff"])
def test_a_running_guest_with_a_damaged_status_file_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: bytes
) -> None:
    monkeypatch.setattr(snapshot, "DOMAIN_DIRECTORY", tmp_path)
    monkeypatch.setattr(host_state, "RETRY_DELAY_S", 0.0)
    (tmp_path / "shop.xml").write_bytes(status)
    argv, pipe = ("sh", "-c", "echo; read x", "-uuid", "vm"), subprocess.PIPE
    with subprocess.Popen(argv, stdin=pipe, stdout=pipe) as qemu:
        assert qemu.stdout
        qemu.stdout.readline()
        (tmp_path / "shop.pid").write_text(str(qemu.pid))
        assert [x.vms for x in find_drift(snapshot.Snapshot()) if x.vms] == [("vm",)]
        assert "affects shop" in str([*host_state.check_host_state(tmp_path)])
    assert not [*host_state.check_host_state(tmp_path)]


def test_a_damaged_status_file_of_a_network_is_a_fault_of_its_guests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot, "NETWORK_DIRECTORY", tmp_path)
    (tmp_path / "nat.xml").write_text("<networkstatus")
    host = snapshot.Snapshot()
    host.guests, host.links = [GUEST], {}
    assert Item.DNSMASQ in {x.item for x in find_drift(host, Owner(bridge=BRIDGE.name))}


@pytest.mark.parametrize(
    ("error", "nft_policy", "is_reported"),
    [
        ("timed out", "accept", True),
        ("Table does not exist", "", False),
        ("table `filter' is incompatible, use 'nft' tool", "accept", False),
        ("table `filter' is incompatible, use 'nft' tool", "drop", True),
    ],
)
def test_an_unknown_forward_policy_is_a_fault(
    tmp_path: Path, error: str, nft_policy: str, *, is_reported: bool
) -> None:
    def firewall(tool: str, *_: str) -> str:
        if tool != "nft":
            raise OSError(error)
        return f"type filter hook forward priority filter; policy {nft_policy};"

    (sysctl := tmp_path / "bridge-nf-call").write_text("1")
    with patch.dict(forwarding.TOOLS, iptables=sysctl), patch.object(shutil, "which", str):
        faults = [*network_checks.check_bridge_forwarding(Mock(firewall=firewall))]
    assert bool(faults) == is_reported
