"""Repairs and lapses of host state while commands, migrations and administrators change it."""

import asyncio
from pathlib import Path
from typing import Final
from unittest.mock import AsyncMock, Mock

import pytest

from host_agent.core.networks.desired_state import Guest, Nic
from host_agent.shell.drift import network_checks, watch
from host_agent.shell.drift.checks import Finding, Owner
from host_agent.shell.drift.faults import Fault, OnLibvirt
from host_agent.shell.drift.guest_checks import check_vif_locks
from host_agent.shell.drift.snapshot import Bridge, Cache
from shared.protocol.requests.drift import Item, PoolBridges
from shared.protocol.requests.frame_filter import FilterReport, SyncFrameFilter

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
        self._watch = watch.DriftWatch(directory, Mock(command_lock=lambda _: self.lock), frames)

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
    with pytest.raises(OSError, match="no longer has vnet0"):
        run_on_libvirt(fault, connection)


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
