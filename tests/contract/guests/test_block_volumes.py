"""A real guest on block volumes, driven by the agent's command handlers and the LVM driver.

The guest writes numbered records throughout, and stops if it sees an I/O error.
"""

import asyncio
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import pytest
from msgspec.structs import replace

from host_agent.shell.commands.pending_command import PendingCommand
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.ports.hypervisor import MirrorDisk
from host_agent.shell.reports import disk_error_watch
from host_agent.shell.reports.disk_error_watch import DiskErrorWatch
from host_agent.shell.storage.guest_volumes import activate_disks
from shared.protocol.messages import (
    AttachDisk,
    CommandFailed,
    CommandSucceeded,
    CommitResume,
    DestroyDomain,
    HostAction,
    MoveDisk,
    ResumeDomain,
    StartDomain,
    SuspendDomain,
    UnpauseDomain,
)
from shared.protocol.storage import (
    CopyLiveDisks,
    CreateDisks,
    DeleteDisk,
    DiskConfig,
    DiskSpec,
    MergeImages,
    ResizeDisk,
    SnapshotLiveDisks,
    StorageConfig,
)
from shared.storage.drivers.directory import LOCATION
from shared.storage.sr_types import FILE, LVM_HBA
from shared.xenapi.errors import DiskLocked
from tests.contract.hypervisors import EMBEDDED, WAIT_S_MAX, config, running_hypervisor
from tests.contract.storage.srs import calm
from tests.support.agents import command
from tests.support.commands import runner_on
from tests.support.counting_guest import count_records, install, wait_for_writes
from tests.support.loop_volumes import EXTENT_BYTES, LoopLvm, loop_lvm, loop_storage

pytestmark = [pytest.mark.libvirt, pytest.mark.nightly]

SIZE: Final = 512 << 20


class VolumeHost:
    """A host with an SR on a LUN, and one guest whose disk is `disk`."""

    def __init__(self, hypervisor: LibvirtHypervisor, lvm: LoopLvm) -> None:
        self.hypervisor, self.lvm, self.guest = hypervisor, lvm, config()
        self.sr = StorageConfig(sr_uuid=str(uuid.uuid4()), type=LVM_HBA, shared=True)
        self.storage = loop_storage(lvm, self.sr)
        self.disk = DiskConfig(device="vda", source="")
        self.size = SIZE

    async def attempt(
        self, action: HostAction, *, is_resumed: bool = False
    ) -> CommandSucceeded | CommandFailed:
        sent = command("1", action, vm_uuid=self.guest.vm_uuid, incarnation=self.guest.incarnation)
        pending = PendingCommand(command=sent, arrived_at=0.0, is_resumed=is_resumed)
        return await runner_on(self.hypervisor, self.storage).run(pending)

    async def run(self, action: HostAction, *, is_resumed: bool = False) -> None:
        outcome = await self.attempt(action, is_resumed=is_resumed)
        assert isinstance(outcome, CommandSucceeded), outcome

    def spec(self, sr: StorageConfig | None = None, *, base: str = "") -> DiskSpec:
        spec = DiskSpec(storage=sr or self.sr, name=f"{uuid.uuid4()}.qcow2", size=self.size)
        return replace(spec, source=base, base=base, source_storage=self.sr) if base else spec

    async def new_disk(self, spec: DiskSpec, layers: tuple[str, ...] = ()) -> DiskConfig:
        await self.run(CreateDisks(specs=(spec,)))
        sr = spec.storage if spec.storage.kind.needs_activation else None
        source = f"{spec.storage.location}/{spec.name}"
        return DiskConfig(device="vda", source=source, format="qcow2", layers=layers, storage=sr)

    def start(self) -> StartDomain:
        return StartDomain(config=replace(self.guest, disks=(self.disk,)))

    async def snapshot(self) -> str:
        """Switch the guest to an overlay, and return the name of its previous image."""
        base = self.disk.location
        overlay = replace(self.spec(base=base), is_live=True)
        self.disk = await self.new_disk(overlay, (base, *self.disk.layers))
        orders = (replace(self.spec(base=base), is_read_only=True),)
        vm_uuid, incarnation = self.guest.vm_uuid, self.guest.incarnation
        await self.run(
            SnapshotLiveDisks(
                vm_uuid=vm_uuid, incarnation=incarnation, overlays=(self.disk,), specs=orders
            )
        )
        await self.run(DeleteDisk(storage=self.sr, location=orders[0].name))
        return base

    async def merge(self, *, is_pull: bool) -> None:
        """Merge the image below the active one, and delete it."""
        top, *below = self.disk.layers
        merge = MergeImages(
            vm_uuid=self.guest.vm_uuid,
            incarnation=self.guest.incarnation,
            storage=self.sr,
            device="vda",
            above=self.disk.location,
            top=top,
            base=below[0] if below else "",
            is_pull=is_pull,
        )
        await self.run(merge)
        await self.run(DeleteDisk(storage=self.sr, location=top))
        self.disk = replace(self.disk, layers=tuple(below))

    async def writes(self, count: int = 3) -> int:
        return await wait_for_writes(self.hypervisor, self.guest, count)

    async def active(self) -> set[str]:
        """Sweep the idle volumes, and return the names of the others."""
        await self.storage.deactivate_idle()
        return set(self.lvm.devices)

    async def records(self, disk: DiskConfig) -> int:
        async with activate_disks(self.storage, [disk]):
            return count_records(Path(disk.source), self.lvm.directory)


@asynccontextmanager
async def running_guest(directory: Path) -> AsyncIterator[VolumeHost]:
    with loop_lvm(directory) as lvm:
        async with running_hypervisor(EMBEDDED) as hypervisor, asyncio.timeout(WAIT_S_MAX):
            assert isinstance(hypervisor, LibvirtHypervisor)
            host = VolumeHost(hypervisor, lvm)
            host.disk = await host.new_disk(host.spec())
            async with activate_disks(host.storage, [host.disk]):
                install(Path(host.disk.source), directory)
            assert await host.active() == set()
            await host.run(host.start())
            await host.writes()
            yield host


async def test_snapshots_and_merges_keep_every_write_and_only_the_chain_active(
    tmp_path: Path,
) -> None:
    async with running_guest(tmp_path) as host:
        lowest = await host.snapshot()
        shrunk = host.lvm.volumes[lowest].size
        assert shrunk < SIZE // 4
        await host.writes(2 * EXTENT_BYTES >> 16)  # The commit needs more than the base's slack.
        middle = await host.snapshot()
        assert await host.active() == {lowest, middle, host.disk.location}

        await host.merge(is_pull=False)
        assert shrunk < host.lvm.volumes[lowest].size < SIZE // 2
        await host.merge(is_pull=True)
        written = await host.writes()

        host.storage = loop_storage(host.lvm, host.sr)  # The agent restarts.
        assert await host.active() == {host.disk.location}
        await host.run(DestroyDomain())
        assert await host.active() == set()
        assert await host.records(host.disk) >= written


async def test_a_guest_sees_no_error_when_its_volume_is_full_or_rejects_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_error_watch, "RETRY_INTERVAL_S", 0.1)
    monkeypatch.setattr(disk_error_watch, "RETRY_INTERVAL_S_MIN", 0.0)
    async with running_guest(tmp_path) as host, asyncio.TaskGroup() as tasks:
        name, events = host.disk.location, host.hypervisor.events()
        full_size = host.lvm.volumes[name].size
        host.lvm.set_failing(name, is_failing=True)
        assert (await anext(events)).observation.disk_error == "vda: I/O error"
        await host.hypervisor.retry_io(host.guest.vm_uuid, 1)  # The write fails again.
        (stalled,) = await host.hypervisor.stalled_guests()
        assert stalled.full_disks == ()

        # QEMU still reports the first error when the volume fills up later.
        host.lvm.set_failing(name, is_failing=False)
        assert host.lvm.group is not None
        await host.lvm.resize(host.lvm.group, name, (await host.writes(0) << 16) + EXTENT_BYTES)
        small = host.lvm.volumes[name].size
        watch = tasks.create_task(DiskErrorWatch(host.hypervisor, host.storage).run())
        while (extended := host.lvm.volumes[name].size) == small:
            await anext(events)
        assert small < extended < full_size
        await host.writes()
        watch.cancel()

        written = await host.writes()
        await host.run(DestroyDomain())
        assert host.lvm.volumes[name].size == extended
        assert await host.records(host.disk) >= written


async def test_a_disk_grows_is_copied_and_moves_to_a_file_and_back(tmp_path: Path) -> None:
    async with running_guest(tmp_path) as host:
        vm_uuid, first = host.guest.vm_uuid, host.disk
        host.size = 2 * SIZE
        resize = ResizeDisk(storage=host.sr, location=first.location, format="qcow2", size=2 * SIZE)
        await host.run(replace(resize, vm_uuid=vm_uuid, incarnation=1, device="vda"))
        assert host.lvm.volumes[first.location].size > 2 * SIZE

        copy = replace(host.spec(), source=first.location, source_storage=host.sr)
        action = CopyLiveDisks(
            vm_uuid=vm_uuid, incarnation=1, specs=(copy,), device_names={copy.name: "vda"}
        )
        await host.run(action, is_resumed=True)
        assert await host.records(replace(first, source=f"{host.sr.location}/{copy.name}"))

        location = {LOCATION: str(tmp_path / "files")}
        files = StorageConfig(sr_uuid=str(uuid.uuid4()), type=FILE, device_config=location)
        await host.storage.attach(files, is_new=True)
        for sr in (files, host.sr):
            spec, old = host.spec(sr), host.disk
            host.disk = await host.new_disk(spec)
            estimate = replace(spec, source=old.location, source_storage=old.storage or files)
            await host.run(MoveDisk(disk=host.disk, copy=estimate))
            await host.run(UnpauseDomain())
            assert await host.active() == ({spec.name} if sr is host.sr else set())
        written = await host.writes()
        await host.run(DestroyDomain())
        assert await host.records(host.disk) >= written


async def test_a_failed_move_closes_the_volume_of_an_earlier_mirror(tmp_path: Path) -> None:
    async with running_guest(tmp_path) as host:
        target = await host.new_disk(host.spec())
        async with activate_disks(host.storage, [target]):
            await host.hypervisor.run_disk_job(
                host.guest.vm_uuid, 1, MirrorDisk(disk=target), calm()
            )
        missing = replace(target, source=f"{host.sr.location}/{host.spec().name}")
        outcome = await host.attempt(MoveDisk(disk=missing), is_resumed=True)
        assert isinstance(outcome, CommandFailed)
        assert await host.active() == {host.disk.location}
        await host.writes()


async def test_a_resume_and_a_hot_plug_activate_their_volumes(tmp_path: Path) -> None:
    async with running_guest(tmp_path) as host:
        base = await host.snapshot()
        await host.run(SuspendDomain(image="memory"))
        assert await host.active() == set()
        host.guest = replace(host.guest, incarnation=2)
        await host.run(ResumeDomain(image="memory", disks=(host.disk,)))
        await host.run(CommitResume(image="memory", start_paused=False))
        await host.writes()

        second = replace(await host.new_disk(host.spec()), device="vdb")
        await host.run(AttachDisk(disk=second))
        await host.run(AttachDisk(disk=second), is_resumed=True)
        assert await host.active() == {base, host.disk.location, second.location}


async def test_a_guest_does_not_start_while_a_process_still_has_its_volume_open(
    tmp_path: Path,
) -> None:
    async with running_guest(tmp_path) as host:
        await host.run(host.start(), is_resumed=True)  # The guest's own process is no obstacle.
        with Path(host.disk.source).open("rb"):  # noqa: ASYNC230 - a local loop device
            await host.run(DestroyDomain())
            assert await host.active() == {host.disk.location}
            host.guest = replace(host.guest, incarnation=2)
            outcome = await host.attempt(host.start())
            assert isinstance(outcome, CommandFailed)
            assert outcome.code == DiskLocked.code
        await host.run(host.start())
