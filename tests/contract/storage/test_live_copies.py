"""The hypervisor and storage contract for copying the disks of a running guest."""

import uuid
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from host_agent.shell.commands.live_copies import copy_live
from host_agent.shell.commands.live_snapshots import merge_live, snapshot_live
from host_agent.shell.libvirt.hypervisor import LibvirtHypervisor
from host_agent.shell.ports.hypervisor import CopyDisks, Hypervisor
from host_agent.shell.ports.storage import Storage
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.hypervisor import SimulatedHypervisor
from host_agent.shell.simulated.storage import SimulatedStorage
from shared.images.control import Cancelled, CommandControl
from shared.images.formats.blocks import Blocks
from shared.images.image_map import QEMU_IMAGES
from shared.images.qemu_img import chain_options
from shared.protocol.messages import DomainState, ResumeDomain
from shared.protocol.storage import (
    DiskConfig,
    DiskSpec,
    MergeImages,
    StorageConfig,
)
from shared.xenapi.enums import Quiescence
from shared.xenapi.errors import OperationNotAllowed, SrBackendFailure, SrFull, VmBadPowerState
from tests.contract.hypervisors import (
    EMBEDDED,
    MEMORY,
    TEST_DRIVER,
    config,
    opened,
    running_hypervisor,
)
from tests.contract.storage import chains as halted_incarnation
from tests.contract.storage.crashed_guests import panicked
from tests.contract.storage.live_disks import copies, qemu_io, snapshots
from tests.contract.storage.srs import FILES, an_sr, calm, empty_disk, names_in, needs_qemu
from tests.contract.storage.srs import MEMORY as DISKS_IN_MEMORY

COPYING = pytest.mark.parametrize(
    ("kind", "storage_kind"),
    [
        (MEMORY, DISKS_IN_MEMORY),
        pytest.param(EMBEDDED, FILES, marks=[pytest.mark.libvirt, needs_qemu]),
    ],
)


def order(sr: StorageConfig, source: str) -> DiskSpec:
    return DiskSpec(
        storage=sr,
        name=f"{uuid.uuid4()}.qcow2",
        size=1 << 20,
        source=source,
        source_storage=sr,
    )


async def a_guest(storage: Storage, sr: StorageConfig, hypervisor: Any) -> tuple[Any, list[str]]:
    sources = [await empty_disk(storage, sr) for _ in range(2)]
    folder = sr.device_config["location"]
    disks = tuple(
        DiskConfig(device=device, source=f"{folder}/{source}", format="qcow2")
        for device, source in zip(("vda", "vdb"), sources, strict=True)
    )
    guest = config(disks=disks)
    await hypervisor.start(guest, paused=False)
    return guest, sources


def hypervisor_beside(storage: Storage, kind: str) -> AbstractAsyncContextManager[Hypervisor]:
    """A hypervisor whose guests change the disks of this storage."""
    if isinstance(storage, SimulatedStorage):
        return opened(SimulatedHypervisor(SimulatedFabric(disks=storage._disks), "a"))
    return running_hypervisor(kind)


def drafts(folder: Path) -> list[Path]:
    return list(folder.glob("sr/.*.tmp"))


@COPYING
async def test_a_live_copy_leaves_the_guest_on_its_original_disks(
    kind: str, storage_kind: str, tmp_path: Path
) -> None:
    async with (
        an_sr(storage_kind, tmp_path) as (storage, sr),
        running_hypervisor(kind) as hypervisor,
    ):
        guest, sources = await a_guest(storage, sr, hypervisor)
        spare = await empty_disk(storage, sr)
        orders = (order(sr, sources[0]), order(sr, sources[1]), order(sr, spare))
        wanted = copies(guest, *orders, devices=("vda", "vdb"))

        for _ in range(2):
            seen = await copy_live(storage, hypervisor, wanted, calm())
            assert [disk.location for disk in seen.disks] == [made.name for made in orders]

        seen = await storage.observe_disks(orders)
        assert [disk.virtual_size for disk in seen.disks] == [1 << 20] * 3
        there = sorted([*sources, spare, *(made.name for made in orders)])
        assert await names_in(storage, sr) == there
        again = await hypervisor.observe(guest.vm_uuid)
        assert again is not None
        assert again.disks is not None
        assert [disk.source.rpartition("/")[2] for disk in again.disks] == sources


@COPYING
async def test_a_failed_or_cancelled_copy_leaves_nothing(
    kind: str, storage_kind: str, tmp_path: Path
) -> None:
    async with (
        an_sr(storage_kind, tmp_path) as (storage, sr),
        running_hypervisor(kind) as hypervisor,
    ):
        guest, sources = await a_guest(storage, sr, hypervisor)
        made = order(sr, sources[0])
        unwanted = CommandControl(lambda _share: None, lambda: True)
        with pytest.raises(Cancelled):
            await copy_live(storage, hypervisor, copies(guest, made), unwanted)
        wrong = copies(guest, made, devices=("vdz",))
        with pytest.raises(OperationNotAllowed):
            await copy_live(storage, hypervisor, wrong, calm())
        await hypervisor.destroy(guest.vm_uuid, 1)
        with pytest.raises(VmBadPowerState):
            await copy_live(storage, hypervisor, copies(guest, made), calm())
        assert await names_in(storage, sr) == sorted(sources)
        assert drafts(tmp_path) == []


@pytest.mark.libvirt
@needs_qemu
async def test_a_copy_holds_what_the_guest_had_written(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr), running_hypervisor(EMBEDDED) as hypervisor:
        source = await empty_disk(storage, sr)
        path = tmp_path / "sr" / source
        qemu_io(path, "write -P 7 64k 64k")
        disks = (DiskConfig(device="vda", source=str(path), format="qcow2"),)
        guest = config(disks=disks)
        await hypervisor.start(guest, paused=True)
        made = order(sr, source)

        await copy_live(storage, hypervisor, copies(guest, made), calm())

        assert "failed" not in qemu_io(path.parent / made.name, "read -P 7 64k 64k")


async def assert_refused_for_other_devices(
    storage: Storage, hypervisor: Hypervisor, merge: MergeImages
) -> None:
    """The disk may have been unplugged since the merge was accepted, and its name reused."""
    for device, error in (("vdz", OperationNotAllowed), ("vdb", SrBackendFailure)):
        with pytest.raises(error):
            await merge_live(storage, hypervisor, replace(merge, device=device), calm())


@COPYING
async def test_a_guest_continues_in_overlays_and_its_snapshots_share_the_earlier_images(
    kind: str, storage_kind: str, tmp_path: Path
) -> None:
    async with (
        an_sr(storage_kind, tmp_path) as (storage, sr),
        hypervisor_beside(storage, kind) as hypervisor,
    ):
        guest, sources = await a_guest(storage, sr, hypervisor)
        overlays, action = snapshots(sr, guest, sources)
        await storage.create_disks(overlays, calm())

        for _ in range(2):
            seen = await snapshot_live(storage, hypervisor, action, calm())
            assert [disk.backing for disk in seen.disks] == sources

        again = await hypervisor.observe(guest.vm_uuid)
        assert again is not None
        assert again.disks is not None
        assert [x.source for x in again.disks] == [x.source for x in action.overlays]
        await hypervisor.pause(guest.vm_uuid, 1)
        later, more = snapshots(sr, guest, [overlay.name for overlay in overlays])
        await storage.create_disks(later, calm())
        seen = await snapshot_live(storage, hypervisor, replace(more, quiesce=True), calm())
        assert seen.quiescence is Quiescence.UNAVAILABLE
        merge = MergeImages(
            vm_uuid=guest.vm_uuid,
            incarnation=1,
            storage=sr,
            device="vda",
            above=later[0].name,
            top=overlays[0].name,
            base=sources[0],
        )
        await storage.roll_back_disks((more.specs[0],))
        await assert_refused_for_other_devices(storage, hypervisor, merge)
        for _ in range(2):
            seen = await merge_live(storage, hypervisor, merge, calm())
            assert [disk.backing for disk in seen.disks] == [sources[0], ""]
        wrong = DiskConfig(device="vdz", source="none", format="qcow2")
        with pytest.raises(OperationNotAllowed):
            await snapshot_live(storage, hypervisor, replace(more, overlays=(wrong,)), calm())
        await hypervisor.destroy(guest.vm_uuid, 1)
        with pytest.raises(VmBadPowerState):
            await snapshot_live(storage, hypervisor, more, calm())
        assert not {x.name for x in more.specs} & {*await names_in(storage, sr)}

        # The pool has not heard of the merge where the host was lost before it could report it.
        disk = replace(more.overlays[0], layers=(overlays[0].name, sources[0]))
        again_up = replace(guest, incarnation=2, disks=(disk,))
        await hypervisor.start(again_up, paused=True)
        assert (await storage.observe_disks((later[0],))).disks[0].backing == overlays[0].name


@pytest.mark.libvirt
@needs_qemu
async def test_a_guest_that_is_paused_after_a_crash_is_copied_too(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        source = await empty_disk(storage, sr)
        path = tmp_path / "sr" / source
        disks = (DiskConfig(device="vda", source=str(path), format="qcow2"),)
        async with panicked(disks=disks) as guest:
            overlays, action = snapshots(sr, guest.config, [source])
            await storage.create_disks(overlays, calm())

            seen = await snapshot_live(storage, guest.hypervisor, action, calm())

            assert [disk.backing for disk in seen.disks] == [source]
            later, more = snapshots(sr, guest.config, [overlays[0].name])
            await storage.create_disks(later, calm())
            await snapshot_live(storage, guest.hypervisor, more, calm())
            merge = MergeImages(
                vm_uuid=guest.config.vm_uuid,
                incarnation=1,
                storage=sr,
                device="vda",
                above=later[0].name,
                top=overlays[0].name,
                base=source,
            )
            await storage.roll_back_disks((*action.specs, *more.specs))
            merged = await merge_live(storage, guest.hypervisor, merge, calm())
            assert [disk.backing for disk in merged.disks] == [source, ""]


@pytest.mark.libvirt
@needs_qemu
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_guest_switches_to_the_logged_overlays_after_a_failed_checkpoint(
    tmp_path: Path, *, is_cancelled: bool
) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr), running_hypervisor(EMBEDDED) as hypervisor:
        guest, sources = await a_guest(storage, sr, hypervisor)
        overlays, action = snapshots(sr, guest, sources)
        await storage.create_disks(overlays, calm())
        memory = DiskSpec(storage=sr, name=f"{uuid.uuid4()}.raw", size=1 << 60, format="raw")
        control = CommandControl(lambda _share: None, lambda: is_cancelled)

        with pytest.raises(Cancelled if is_cancelled else SrFull):
            await snapshot_live(storage, hypervisor, replace(action, memory=memory), control)

        running = await hypervisor.observe(guest.vm_uuid)
        assert running is not None
        assert [x.source for x in running.disks or ()] == [x.source for x in action.overlays]


@COPYING
async def test_a_guest_returns_to_a_checkpoint_with_the_disks_that_it_had_then(
    kind: str, storage_kind: str, tmp_path: Path
) -> None:
    async with (
        an_sr(storage_kind, tmp_path) as (storage, sr),
        running_hypervisor(kind) as hypervisor,
    ):
        guest, sources = await a_guest(storage, sr, hypervisor)
        overlays, action = snapshots(sr, guest, sources)
        await storage.create_disks(overlays, calm())
        memory = DiskSpec(storage=sr, name=f"{uuid.uuid4()}.raw", size=1 << 20, format="raw")
        action = replace(action, memory=memory)

        for _ in range(2):
            seen = await snapshot_live(storage, hypervisor, action, calm())
            there = [order.name for order in (*action.specs, memory)]
            assert [disk.location for disk in seen.disks] == there

        running = await hypervisor.observe(guest.vm_uuid)
        assert running is not None
        assert running.state is DomainState.RUNNING
        assert [x.source for x in running.disks or ()] == [x.source for x in action.overlays]

        copy = replace(memory, name=f"{uuid.uuid4()}.raw", source=memory.name, source_storage=sr)
        await storage.create_disks((replace(copy, source_format="raw"),), calm())
        await storage.delete(sr, memory.name)
        place = await storage.find(sr, copy.name)
        assert place is not None
        await hypervisor.destroy(guest.vm_uuid, 1)
        folder = sr.device_config["location"]
        disks = tuple(
            replace(disk, source=f"{folder}/{order.name}")
            for disk, order in zip(guest.disks, action.specs, strict=True)
        )
        back = await hypervisor.resume(guest.vm_uuid, 2, place, ResumeDomain(image="", disks=disks))
        assert back.state is DomainState.PAUSED
        assert [x.source for x in back.disks or ()] == [disk.source for disk in disks]
        assert (await hypervisor.unpause(guest.vm_uuid, 2)).state is DomainState.RUNNING


@pytest.mark.libvirt
async def test_a_hypervisor_that_cannot_copy_reports_that(tmp_path: Path) -> None:
    async with running_hypervisor(TEST_DRIVER) as hypervisor:
        disk = DiskConfig(device="vda", source=str(tmp_path / "disk"))
        guest = config(disks=(disk,))
        await hypervisor.start(guest, paused=False)
        with pytest.raises(OperationNotAllowed):
            await hypervisor.run_disk_job(guest.vm_uuid, 1, CopyDisks(targets=(disk,)), calm())


@pytest.mark.libvirt
def test_aborting_a_copy_that_has_just_ended_succeeds() -> None:
    import libvirt

    from host_agent.shell.libvirt.disk_copy_jobs import abort_copies

    class Domain:
        """Its job ends between a look at it and the next call."""

        def __init__(self) -> None:
            self.job = {
                "type": libvirt.VIR_DOMAIN_JOB_BOUNDED,
                "operation": libvirt.VIR_DOMAIN_JOB_OPERATION_BACKUP,
            }

        def jobStats(self) -> dict[str, int]:
            return self.job

        def abortJob(self) -> None:
            self.job = {"type": libvirt.VIR_DOMAIN_JOB_NONE}
            error = libvirt.libvirtError("no job is active on the domain")
            error.err = (libvirt.VIR_ERR_OPERATION_INVALID,)
            raise error

    domain = Domain()
    abort_copies(domain)
    assert domain.job["type"] == libvirt.VIR_DOMAIN_JOB_NONE


@pytest.mark.libvirt
@needs_qemu
async def test_trimmed_blocks_are_freed_and_no_longer_read_from_the_snapshot(
    tmp_path: Path,
) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr), running_hypervisor(EMBEDDED) as hypervisor:
        import libvirt_qemu

        sources = [await empty_disk(storage, sr)]
        path = tmp_path / "sr" / sources[0]
        qemu_io(path, "write -P 7 0 512k")
        disks = (DiskConfig(device="vda", source=str(path), format="qcow2"),)
        guest = config(disks=disks)
        assert isinstance(hypervisor, LibvirtHypervisor)
        await hypervisor.start(guest, paused=True)

        def trim(place: str) -> Any:
            # As the guest's driver would.
            said = f'qemu-io -d /machine/peripheral/virtio-disk0/virtio-backend "discard {place}"'
            return lambda domain: libvirt_qemu.qemuMonitorCommand(domain, said, 1)

        await hypervisor.query_domain(guest.vm_uuid, 1, trim("0 256k"))
        overlays, action = snapshots(sr, guest, sources)
        await storage.create_disks(overlays, calm())
        await snapshot_live(storage, hypervisor, action, calm())
        await hypervisor.query_domain(guest.vm_uuid, 1, trim("256k 128k"))

        later, more = snapshots(sr, guest, [overlays[0].name])
        await storage.create_disks(later, calm())
        await snapshot_live(storage, hypervisor, more, calm())
        overlay, changed = tmp_path / "sr" / overlays[0].name, Blocks(1 << 20)
        await QEMU_IMAGES.add_blocks(changed, chain_options([overlay, path]), 1, calm())
        assert [*changed.runs()] == [(4, 6)], "changed block tracking has what was trimmed"

        merge = MergeImages(
            vm_uuid=guest.vm_uuid,
            incarnation=1,
            storage=sr,
            device="vda",
            above=later[0].name,
            top=overlays[0].name,
            base=sources[0],
        )
        await storage.roll_back_disks((*action.specs, *more.specs))
        await merge_live(storage, hypervisor, merge, calm())
        await hypervisor.destroy(guest.vm_uuid, 1)
        held = Blocks(1 << 20)
        await QEMU_IMAGES.add_blocks(held, chain_options([path]), None, calm())
        assert [*held.runs()] == [(6, 8)]


@COPYING
@pytest.mark.parametrize("is_pull", [False, True])
async def test_a_guest_merges_its_chain_into_one_image(
    kind: str, storage_kind: str, is_pull: bool, tmp_path: Path
) -> None:
    async with (
        an_sr(storage_kind, tmp_path) as (storage, sr),
        hypervisor_beside(storage, kind) as hypervisor,
    ):
        merge = await halted_incarnation.a_chain(storage, sr, has_data=storage_kind == FILES)
        siblings = () if is_pull else (await halted_incarnation.overlay(storage, sr, merge.top),)
        path = Path(sr.device_config["location"], merge.above)
        guest = config(disks=(DiskConfig(device="vda", source=str(path), format="qcow2"),))
        await hypervisor.start(guest, paused=False)
        merge = replace(merge, vm_uuid=guest.vm_uuid, incarnation=1, device="vda", is_pull=is_pull)

        last = replace(merge, top=merge.base, base="", is_pull=True)
        for each in (replace(merge, siblings=siblings), last):
            for _ in range(2):
                await merge_live(storage, hypervisor, each, calm())
            await storage.delete(sr, each.top)
            for sibling in each.siblings:
                assert merge.base in {
                    x.backing for x in (await storage.scan(sr)).disks if x.location == sibling
                }
                await storage.delete(sr, sibling)

        await hypervisor.destroy(guest.vm_uuid, 1)
        assert await names_in(storage, sr) == [merge.above]
        if storage_kind == FILES:
            halted_incarnation.qemu_io(path, *halted_incarnation.READS)


@COPYING
@pytest.mark.parametrize("has_pulled", [False, True])
async def test_a_pull_into_a_backing_image_succeeds_only_if_it_has_already_finished(
    kind: str, storage_kind: str, has_pulled: bool, tmp_path: Path
) -> None:
    async with (
        an_sr(storage_kind, tmp_path) as (storage, sr),
        hypervisor_beside(storage, kind) as hypervisor,
    ):
        pull = await halted_incarnation.a_chain(storage, sr, has_data=storage_kind == FILES)
        path = Path(sr.device_config["location"], pull.above)
        guest = config(disks=(DiskConfig(device="vda", source=str(path), format="qcow2"),))
        await hypervisor.start(guest, paused=False)
        pull = replace(pull, vm_uuid=guest.vm_uuid, incarnation=1, device="vda", is_pull=True)
        if has_pulled:
            await merge_live(storage, hypervisor, pull, calm())
        overlays, action = snapshots(sr, guest, [pull.above])
        await storage.create_disks(overlays, calm())
        await snapshot_live(storage, hypervisor, action, calm())

        if has_pulled:
            await merge_live(storage, hypervisor, pull, calm())
            await storage.delete(sr, pull.top)
        else:
            with pytest.raises(OperationNotAllowed):
                await merge_live(storage, hypervisor, pull, calm())

        await hypervisor.destroy(guest.vm_uuid, 1)
        if storage_kind == FILES:
            halted_incarnation.qemu_io(path.with_name(overlays[0].name), *halted_incarnation.READS)
