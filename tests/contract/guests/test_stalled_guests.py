"""A guest whose QEMU waits for its storage does not delay guests on other SRs.

See docs/design/host-health.md#stalled-storage.
"""

import asyncio
import os
import signal
import threading
import uuid
from contextlib import aclosing
from pathlib import Path
from typing import Any, cast

import libvirt
import pytest

from host_agent.shell.libvirt import live_xml, meter
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.libvirt.jobs import monitor_wait_s
from host_agent.shell.libvirt.settings import DOMAIN_LOCK_TIMEOUT_S, LibvirtSettings
from host_agent.shell.libvirt.taps import list_taps
from host_agent.shell.qemu.processes import find_guests
from host_agent.shell.qemu.status_files import read_saved_xml
from shared.protocol.fencing_exemptions import NONE_UNBOUND
from shared.protocol.messages import DomainChange
from shared.protocol.storage import DiskConfig
from tests.contract.hypervisors import (
    EMBEDDED,
    WAIT_S_MAX,
    config,
    embedded_root_folder,
    opened,
    running_hypervisor,
)
from tests.support.thread_shortage import thread_shortage

pytestmark = pytest.mark.libvirt


async def start_guest(hypervisor: LibvirtHypervisor, sr: Path) -> str:
    disk = sr / f"{uuid.uuid4()}.raw"
    disk.parent.mkdir(exist_ok=True)
    disk.write_bytes(bytes(1 << 20))
    guest = config(disks=(DiskConfig(device="vda", source=str(disk)),))
    await hypervisor.start(guest, paused=True)
    return guest.vm_uuid


async def test_calls_metrics_and_events_of_other_guests_continue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(meter, "_STATS_TIMEOUT_S", 1.0)
    async with running_hypervisor(EMBEDDED) as hypervisor, asyncio.timeout(WAIT_S_MAX):
        assert isinstance(hypervisor, LibvirtHypervisor)
        stalled, healthy = [await start_guest(hypervisor, tmp_path / name) for name in "ab"]
        pids, metrics = find_guests(), meter.LibvirtMeter(hypervisor)
        calls = list[asyncio.Task[Any]]()
        os.kill(pids[stalled], signal.SIGSTOP)
        release = threading.Event()
        try:
            # The statistics call occupies the guest's monitor from now on.
            while healthy not in (await metrics.read()).counts:
                pass
            while not await hypervisor.on_libvirt(
                lambda link: monitor_wait_s(link.lookupByUUIDString(stalled)) is not None
            ):
                await metrics.read()
            queries = [
                hypervisor.query_domain(stalled, 1, lambda _: release.wait()) for _ in range(20)
            ]
            calls += map(asyncio.create_task, queries)
            # This call holds the VM's lock while it waits for a thread.
            calls.append(asyncio.create_task(hypervisor.unpause(stalled, 1)))
            await hypervisor.unpause(healthy, 1)
            assert {stalled, healthy} <= {x.vm_uuid for x in await hypervisor.inventory()}
            os.kill(pids[healthy], signal.SIGKILL)
            async with aclosing(cast("Any", hypervisor.events())) as events:
                assert (await anext(events)).observation.vm_uuid == healthy
            assert not any(call.done() for call in calls)
        finally:
            os.kill(pids[stalled], signal.SIGCONT)
            release.set()
            await asyncio.gather(*calls, return_exceptions=True)


async def test_hung_guests_are_found_and_do_not_hide_the_others_on_their_sr(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(meter, "_STATS_TIMEOUT_S", 1.0)
    async with running_hypervisor(EMBEDDED) as hypervisor, asyncio.timeout(WAIT_S_MAX):
        assert isinstance(hypervisor, LibvirtHypervisor)
        healthy, *hung = [await start_guest(hypervisor, tmp_path / "sr") for _ in range(3)]
        pids, metrics = find_guests(), meter.LibvirtMeter(hypervisor)
        try:
            for vm_uuid in hung:
                os.kill(pids[vm_uuid], signal.SIGSTOP)
            while healthy not in (await metrics.read()).counts:
                pass
            restarted = LibvirtHypervisor(hypervisor._settings)
            while restarted.monitor_waits_s().keys() != {(x, 1) for x in hung}:
                await restarted.inventory()
            await restarted.close()
        finally:
            for vm_uuid in hung:
                os.kill(pids[vm_uuid], signal.SIGCONT)
        while not {*hung} <= (await metrics.read()).counts.keys():
            pass
        await hypervisor.inventory()
        assert not any(hypervisor.monitor_waits_s().values())


async def test_a_hung_guest_is_observed_without_a_request_for_its_xml(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Since libvirt 11, that request waits for 30 s."""
    monkeypatch.setattr(meter, "_STATS_TIMEOUT_S", 1.0)
    monkeypatch.setattr(live_xml, "XML_WAITS_FOR_CALLS", True)
    (disk := tmp_path / "disk.raw").write_bytes(bytes(1 << 20))
    cd_drive = DiskConfig(device="hdc", source="", is_cdrom=True)
    guest = config(disks=(DiskConfig(device="vda", source=str(disk)), cd_drive), vcpus_max=2)
    settings = LibvirtSettings(
        uri=f"qemu:///embed?root={embedded_root_folder()}", accelerator="tcg"
    )
    async with opened(hypervisor := LibvirtHypervisor(settings)), asyncio.timeout(WAIT_S_MAX):
        await hypervisor.start(guest, paused=True)
        before, metrics = await hypervisor.inventory(), meter.LibvirtMeter(hypervisor)
        os.kill(pid := find_guests()[guest.vm_uuid], signal.SIGSTOP)
        try:
            while guest.vm_uuid in (await metrics.read()).counts:
                pass
            with monkeypatch.context() as patch:
                patch.delattr(libvirt.virDomain, "XMLDesc")
                assert await hypervisor.inventory() == before
                assert await hypervisor.on_libvirt(list_taps) == {}
            assert guest.vm_uuid in read_saved_xml(settings.uri)  # As `vmpool doctor` reads it.
        finally:
            os.kill(pid, signal.SIGCONT)


@pytest.mark.nightly
async def test_a_guest_that_hangs_during_a_job_delays_only_one_inventory(tmp_path: Path) -> None:
    async with running_hypervisor(EMBEDDED) as hypervisor, asyncio.timeout(2 * WAIT_S_MAX + 60):
        assert isinstance(hypervisor, LibvirtHypervisor)
        vm_uuid = await start_guest(hypervisor, tmp_path / "sr")
        os.kill(pid := find_guests()[vm_uuid], signal.SIGSTOP)
        dump = asyncio.create_task(hypervisor.dump(vm_uuid, 1, tmp_path / "core"))
        try:
            while not any(hypervisor.monitor_waits_s().values()):
                await hypervisor.inventory()
            async with asyncio.timeout(DOMAIN_LOCK_TIMEOUT_S - 1):
                await hypervisor.inventory()
            assert hypervisor.monitor_waits_s() == {(vm_uuid, 1): DOMAIN_LOCK_TIMEOUT_S}
        finally:
            os.kill(pid, signal.SIGCONT)
            await dump
        await hypervisor.inventory()
        assert not hypervisor.monitor_waits_s()


async def test_an_agent_can_fence_guests_before_libvirt_has_responded(tmp_path: Path) -> None:
    async with running_hypervisor(EMBEDDED) as previous:
        assert isinstance(previous, LibvirtHypervisor)
        vm_uuid = await start_guest(previous, tmp_path / "sr")
        hypervisor = LibvirtHypervisor(previous._settings)

        assert await hypervisor.has_guest_processes()
        assert await hypervisor.freeze_guests(NONE_UNBOUND) == (vm_uuid,)
        assert await hypervisor.thaw_guests() == (vm_uuid,)
        assert await hypervisor.destroy_all_fast() == (vm_uuid,)

        async with opened(hypervisor):
            assert [seen.ended for seen in await hypervisor.inventory()] == [DomainChange.FENCED]


@pytest.mark.parametrize("is_thawed", [False, True], ids=["frozen", "thawed"])
async def test_a_kill_before_libvirt_has_responded_is_a_crash_only_after_a_thaw(
    tmp_path: Path, *, is_thawed: bool
) -> None:
    """The watchdog kills frozen guests if the agent hangs."""
    async with running_hypervisor(EMBEDDED) as previous:
        assert isinstance(previous, LibvirtHypervisor)
        vm_uuid = await start_guest(previous, tmp_path / "sr")
        hypervisor = LibvirtHypervisor(previous._settings)
        await hypervisor.freeze_guests(NONE_UNBOUND)
        if is_thawed:
            await hypervisor.thaw_guests()

        os.kill(find_guests(previous._settings.uri)[vm_uuid], signal.SIGKILL)
        async with asyncio.timeout(WAIT_S_MAX):
            while any(seen.domid >= 0 for seen in await previous.inventory()):  # noqa: ASYNC110
                await asyncio.sleep(0.1)

        async with opened(hypervisor):
            (seen,) = await hypervisor.inventory()
        assert (seen.ended is DomainChange.FENCED) is not is_thawed


async def test_guests_are_fenced_without_a_thread_for_libvirt(tmp_path: Path) -> None:
    async with running_hypervisor(EMBEDDED) as hypervisor:
        assert isinstance(hypervisor, LibvirtHypervisor)
        vm_uuid = await start_guest(hypervisor, tmp_path / "sr")
        assert await hypervisor.frozen_guests() == ()  # As at each start of the agent.
        hypervisor._call_threads.reset()
        with thread_shortage():
            assert await hypervisor.destroy_all_fast() == (vm_uuid,)
