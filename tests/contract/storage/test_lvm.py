"""The storage contract for the LVM driver. test_other_kernel_lvm.py provides a device mapper."""

import asyncio
import os
import subprocess
import uuid
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from msgspec.structs import replace

from host_agent.shell.commands.live_copies import copy_live
from host_agent.shell.commands.merges import assert_no_other_users
from host_agent.shell.lease.storage_heartbeat import VolumeHeartbeatStore
from host_agent.shell.luns.machine_luns import MachineLuns
from host_agent.shell.ports.lvm import Volume
from host_agent.shell.ports.storage import MergeWrite
from host_agent.shell.storage.lvm.vtpms import LvmVtpms
from host_agent.shell.transfers.disks import DiskTransfers
from host_agent.shell.transfers.nbd_exports import nbd_exports
from shared.images.control import CommandControl
from shared.images.qemu_img import file_options
from shared.protocol.requests.nbd import ExportByNbd, NbdExported
from shared.protocol.requests.transfer import (
    ChangedBlocks,
    EndTransfer,
    ReadChangedBlocks,
    ReadTransfer,
    TransferBytes,
    TransferOpened,
    WriteTransfer,
)
from shared.protocol.storage import (
    BaseDisk,
    DiskConfig,
    ExportDisk,
    ImportDisk,
    MergeImages,
    StorageConfig,
)
from shared.tls.certificates import ensure_certificate
from shared.tls.contexts import TlsSettings
from shared.xenapi.errors import (
    DiskLocked,
    SrBackendFailure,
    VdiInUse,
    XenApiError,
)
from tests.contract.hypervisors import DAEMON, EMBEDDED, config, running_hypervisor, two_hypervisors
from tests.contract.storage.chains import READS, WRITES
from tests.contract.storage.labels import check_labels
from tests.contract.storage.live_disks import copies
from tests.contract.storage.lvm_checks import (
    check_cleanup_after_failure,
    check_idempotence,
    check_snapshot_size,
    check_snapshot_without_space,
    check_volume_in_use_elsewhere,
)
from tests.contract.storage.srs import calm, names_in, needs_qemu, new_name, opened
from tests.contract.storage.transfers import Bench, read
from tests.support.lab.lvm import needs_lvm
from tests.support.loop_volumes import LoopLvm, loop_lvm
from tests.support.volume_groups import (
    KINDS,
    LOCAL,
    LOOPS,
    MIB,
    SHARED,
    SHARED_KINDS,
    GroupHost,
    group_host,
    run,
)

pytestmark = needs_qemu
on_shared_groups = pytest.mark.parametrize("host", SHARED_KINDS, indirect=True)
FORMATS = pytest.mark.parametrize("image_format", ["qcow2", "raw"])


def only_on(kind: str) -> pytest.MarkDecorator:
    kinds = [pytest.param(kind, marks=[needs_lvm, pytest.mark.nightly])]
    return pytest.mark.parametrize("host", kinds, indirect=True)


@pytest.fixture(params=KINDS)
async def host(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[GroupHost]:
    async with group_host(request.param, tmp_path_factory.mktemp("volumes")) as created:
        yield created


async def leave_old_data(host: GroupHost, size: int) -> None:
    """Fill the next free extents with the byte 7, as a disk without discard support would."""
    if isinstance(host.lvm, LoopLvm):
        host.lvm.has_old_data = True
        return
    volume, group = Volume(name="old", size=size), await host.groups.group(host.sr)
    await host.lvm.create(group, volume)
    await host.lvm.activate(group, ["old"])
    run("qemu-io", "-t", "none", "-f", "raw", "-c", f"write -P 7 0 {size}", group.path("old"))
    assert await host.lvm.deactivate(group.name, "old")
    await host.lvm.remove(group, "old")


@FORMATS
async def test_every_operation_is_idempotent(host: GroupHost, image_format: str) -> None:
    await check_idempotence(host, image_format)


async def test_the_group_keeps_its_generation_and_its_marks(host: GroupHost) -> None:
    await check_labels(host.storage, host.sr)


async def test_the_measured_space_is_that_of_a_scan(host: GroupHost) -> None:
    await host.create("raw", 8 * MIB)
    scanned = await host.storage.scan(host.sr)
    size, free, _ = await host.storage.measure(host.sr)
    assert (size, size - free) == (scanned.physical_size, scanned.physical_utilisation)


@only_on(LOCAL)
async def test_a_check_fails_while_a_device_of_the_group_is_read_only(host: GroupHost) -> None:
    device = host.sr.device_config["device"]
    await host.storage.check(host.sr)
    run("blockdev", "--setro", device)
    try:
        with pytest.raises(SrBackendFailure, match="read-only"):
            await host.storage.check(host.sr)
    finally:
        run("blockdev", "--setrw", device)
    await host.storage.check(host.sr)


@FORMATS
async def test_no_disk_exposes_the_earlier_data_of_its_extents(
    host: GroupHost, image_format: str
) -> None:
    await leave_old_data(host, 64 * MIB)
    name = await host.create(image_format, 8 * MIB)
    await host.io(name, "write -P 1 4k 4k", "read -P 0 0 4k", "read -P 0 8k 8184k")
    await host.storage.resize(host.sr, name, image_format=image_format, size=16 * MIB)
    await host.io(name, "read -P 0 8M 8M")
    staged = host.spec(image_format, 7 * MIB)
    await host.storage.stage(staged)
    assert await names_in(host.storage, host.sr) == [name]
    await host.storage.commit_staged(staged)
    await host.io(staged.name, f"read -P 0 0 {8 if image_format == 'raw' else 7}M")


async def test_emptying_a_raw_volume_reports_its_progress(host: GroupHost) -> None:
    disk, shares = host.spec("raw"), list[float]()
    await host.storage.create_disks((disk,), calm())
    async with host.storage.activate(host.sr, {disk.name: True}):
        await host.storage.empty(disk, CommandControl(shares.append, lambda: False))
    assert shares == [1.0]


async def test_an_interrupted_resize_is_zeroed_before_the_disk_is_read(host: GroupHost) -> None:
    await leave_old_data(host, 16 * MIB)
    name, group = await host.create("raw", 8 * MIB), await host.groups.group(host.sr)
    await host.lvm.set_tag(group, [name], f"vmpool.had.{8 * MIB}", is_set=True)
    await host.lvm.resize(group, name, 16 * MIB)

    assert (await host.storage.scan(host.sr)).disks[0].virtual_size == 8 * MIB
    await host.io(name, "read -P 0 0 16M")
    assert (await host.storage.scan(host.sr)).disks[0].virtual_size == 16 * MIB


async def test_a_snapshot_occupies_only_what_the_disk_holds(host: GroupHost) -> None:
    await check_snapshot_size(host)


async def test_a_snapshot_that_does_not_fit_names_its_size_and_leaves_nothing(
    host: GroupHost,
) -> None:
    await check_snapshot_without_space(host)


async def test_nothing_is_left_after_a_failure_or_a_cancellation(host: GroupHost) -> None:
    await check_cleanup_after_failure(host)


@pytest.mark.nightly
async def test_copies_go_from_files_to_reused_volumes_and_back(
    host: GroupHost, tmp_path: Path
) -> None:
    files = StorageConfig(sr_uuid="f", type="file", device_config={"location": str(tmp_path)})
    await host.storage.attach(files, is_new=True)
    name = await host.create(storage=files)
    run("qemu-io", "-c", "write -P 3 1M 1M", tmp_path / name)
    await leave_old_data(host, 64 * MIB)
    name = await host.create(source=name, source_storage=files)
    name = await host.create("raw", source=await host.create(base=name))
    name = await host.create("raw", source=name, storage=files)
    assert (tmp_path / name).read_bytes() == bytes(MIB) + b"\3" * MIB + bytes(14 * MIB)


@pytest.mark.parametrize("is_pull", [False, True])
async def test_a_chain_of_shrunk_volumes_is_merged(host: GroupHost, is_pull: bool) -> None:
    names = [await host.create()]
    for commands in WRITES:
        if commands is not WRITES[0]:
            names.append(await host.create(base=names[-1], replaces_base=True))
        await host.io(names[-1], *commands)
        if commands is WRITES[1]:
            await host.io(names[-1], "write -P 4 8M 6M")
    base, top, above = names
    siblings = () if is_pull else (await host.create(base=top, is_read_only=True),)
    leaf = await host.create(base=above, replaces_base=True)
    merge = MergeImages(
        vm_uuid="", incarnation=0, storage=host.sr, device="", above=above, top=top, base=base
    )
    merge = replace(merge, siblings=siblings, is_pull=is_pull)
    for _ in range(2):
        await assert_no_other_users(host.storage, merge)
        write = MergeWrite(above=above, source=top, target=merge.target)
        async with host.storage.claim_space(host.sr, write, calm()):
            seen = await host.storage.merge(host.sr, merge, calm(), lambda: 600.0)
        assert seen.disks[0].backing == base
    await host.storage.delete(host.sr, top)

    await host.io(leaf, *READS, "read -P 4 8M 6M")
    for sibling in siblings:
        await host.io(sibling, "read -P 4 8M 6M")
    assert (await host.sizes())[merge.target] == (12 if is_pull else 8)


@pytest.mark.nightly
@FORMATS
async def test_an_import_is_exported_unchanged(
    host: GroupHost, image_format: str, tmp_path: Path
) -> None:
    await leave_old_data(host, 16 * MIB)
    name, data = await host.create(image_format, 4 * MIB), os.urandom(100_000)
    await host.io(name, "write -P 1 0 4M")
    transfers = DiskTransfers(host.storage, tmp_path)
    upload = ImportDisk(storage=host.sr, location=name, format=image_format, size=4 * MIB)
    download = ExportDisk(storage=host.sr, location=name, format=image_format, size=4 * MIB)
    for action in (upload, download):
        running = asyncio.create_task(transfers.run("one", action, calm(), lambda: 1))
        assert isinstance(await opened(transfers), TransferOpened)
        if action is upload:
            await transfers.handle(WriteTransfer(transfer="one", offset=0, data=data))
        else:
            read = await transfers.handle(ReadTransfer(transfer="one", offset=0, length=200_000))
            assert isinstance(read, TransferBytes)
            assert read.data == data + bytes(100_000)
        await transfers.handle(EndTransfer(transfer="one", is_complete=True))
        await running


@pytest.mark.nightly
async def test_a_chain_is_exported_in_every_format(host: GroupHost, tmp_path: Path) -> None:
    base = await host.create()
    await host.io(base, "write -P 1 0 1M")
    top = await host.create(base=base, replaces_base=True)
    await host.io(top, "write -P 2 512k 1M")
    bench = Bench(tmp_path, 16 * MIB)
    bench.storage, bench.sr = host.storage, host.sr
    for content, driver in (("vhd", "vpc"), ("qcow2", "qcow2"), ("raw", "raw")):
        async with host.storage.activate(host.sr, {top: False}):
            image = file_options(await bench.export(top, content), driver).arguments
        reads = ("-c", "read -P 1 0 512k", "-c", "read -P 2 512k 1M", "-c", "read -P 0 2M 14M")
        assert "failed" not in run("qemu-io", "-r", *reads, "--image-opts", image)


@pytest.mark.nightly
async def test_the_changes_between_snapshots_are_listed_and_read_over_nbd(
    host: GroupHost, tmp_path: Path
) -> None:
    await leave_old_data(host, 64 * MIB)
    low = await host.create()
    await host.io(low, "write -P 1 0 128k")
    high = await host.create(base=low, replaces_base=True)
    await host.io(high, "write -P 2 64k 64k", "write -P 3 512k 4k")
    old, new = [await host.create(base=x, is_read_only=True) for x in (low, high)]
    base = BaseDisk(storage=host.sr, location=old, format="qcow2", uuid=old, layers=(low,))
    disk = ExportDisk(storage=host.sr, location=new, format="qcow2", size=16 * MIB)
    disk = replace(disk, layers=(high, low))

    request = ReadChangedBlocks(export=replace(disk, base=base, common=low))
    changed = await DiskTransfers(host.storage, tmp_path).handle(request)
    assert changed == ChangedBlocks(size=32, data=b"\x40\x80" + bytes(30))

    files = ensure_certificate(tmp_path, ["127.0.0.1"])
    tls = TlsSettings(certificate=str(files.certificate), key=str(files.key))
    with nbd_exports(host.storage, listen="127.0.0.1", port=0, tls=tls, accepts_plain=True) as nbd:
        exported = await nbd.handle(ExportByNbd(disk=disk, session="session"))
        assert isinstance(exported, NbdExported)
        assert host.claims() == {}
        assert await read(exported.port, exported.name, tmp_path / "copy") == ""
        while host.claims():  # The end of the connection deactivates the volumes.
            await asyncio.to_thread(run, "true")
    expected = (b"\1" * (64 << 10) + b"\2" * (64 << 10)).ljust(512 << 10, b"\0") + b"\3" * 4096
    assert (tmp_path / "copy").read_bytes() == expected.ljust(16 * MIB, b"\0")


@pytest.mark.nightly
@pytest.mark.libvirt
@FORMATS
async def test_the_volume_of_a_running_guest_is_copied_to_a_reused_volume(
    host: GroupHost, image_format: str
) -> None:
    await leave_old_data(host, 64 * MIB)
    name = await host.create(image_format)
    await host.io(name, "write -P 7 1M 1M")
    disk = DiskConfig(device="vda", source=str(host.path(name)), format=image_format)
    guest, copy = config(disks=(disk,)), host.spec(image_format, source=name)
    async with running_hypervisor(EMBEDDED) as hypervisor:
        async with host.storage.activate(host.sr, {name: True}):
            await hypervisor.start(guest, paused=True)
        await copy_live(host.storage, hypervisor, copies(guest, copy), calm())
        with pytest.raises(VdiInUse):
            await host.storage.delete(host.sr, name)
        await hypervisor.destroy(guest.vm_uuid, 1)
    await host.io(copy.name, "read -P 0 0 1M", "read -P 7 1M 1M", "read -P 0 2M 14M")


@pytest.mark.nightly
@pytest.mark.lab
@pytest.mark.libvirt
@pytest.mark.nightly
@pytest.mark.parametrize("host", [LOOPS], indirect=True)
async def test_a_migration_that_skips_holes_exposes_no_data_of_reused_volumes(
    host: GroupHost, tmp_path: Path
) -> None:
    await leave_old_data(host, 64 * MIB)
    formats = {"vda": ("qcow2", "qcow2"), "vdb": ("raw", "raw"), "vdc": ("qcow2", "raw")}
    sources, targets = [], []
    for device, (old, new) in formats.items():
        run("qemu-img", "create", "-f", old, tmp_path / device, 16 * MIB)
        run("qemu-io", "-f", old, "-c", "write -P 3 1M 4k", tmp_path / device)
        sources.append(DiskConfig(device=device, source=str(tmp_path / device), format=old))
        volume = host.path(await host.create(new))
        targets.append(DiskConfig(device=device, source=str(volume), format=new))
    guest = config(disks=tuple(sources))
    async with (
        host.storage.activate(host.sr, {x.location: True for x in targets}),
        two_hypervisors(DAEMON) as (source, destination, action),
    ):
        await source.start(guest, paused=False)
        sparse = replace(action, disks=tuple(targets), above=dict.fromkeys(formats, ""))
        await source.migrate(guest.vm_uuid, 1, sparse)
        assert await destination.settle_incoming(guest.vm_uuid, 1)
    for disk in targets:
        await host.io(disk.location, "read -P 0 0 1M", "read -P 3 1M 4k", "read -P 0 1028k 15356k")


async def test_an_open_volume_is_not_deleted_shrunk_or_given_to_a_second_writer(
    host: GroupHost,
) -> None:
    name = await host.create()
    async with host.storage.activate(host.sr, {name: True}):
        guest = host.path(name).open("rb")
    with guest:
        host.restart_agent()
        assert await host.storage.deactivate_idle() == host.sr.kind.needs_fencing
        async with host.storage.activate(host.sr, {name: False}):
            await host.create(base=name, replaces_base=True)
        with pytest.raises(VdiInUse):
            await host.storage.delete(host.sr, name)
        with pytest.raises(DiskLocked):
            async with host.storage.activate(host.sr, {name: True}, is_exclusive=True):
                pass
        with pytest.raises(DiskLocked):
            await host.storage.resize(host.sr, name, image_format="qcow2", size=32 * MIB)
        merge = MergeWrite(above=name, source=name, target=name, exclusive=(name,))
        with pytest.raises(DiskLocked):
            async with host.storage.claim_space(host.sr, merge, calm()):
                pass
        assert (await host.sizes())[name] == 20

        await host.storage.extend(host.sr, name, image_format="qcow2", size=0)
        assert guest.seek(0, os.SEEK_END) == (20 + 256) * MIB
        await host.storage.shrink(host.sr, name)  # The guest has switched to its overlay.
        assert guest.seek(0, os.SEEK_END) == 4 * MIB
        assert not any(host.claims().values())
    assert name in await names_in(host.storage, host.sr)


@on_shared_groups
async def test_a_volume_is_active_only_while_it_is_claimed_and_used(host: GroupHost) -> None:
    base = await host.create()
    top = await host.create(base=base)
    assert await names_in(host.storage, host.sr) == sorted([base, top])
    assert (await host.groups.active_volumes(host.sr), host.claims()) == ([], {})
    async with host.storage.activate(host.sr, {top: True, new_name(): False}):
        async with host.storage.activate(host.sr, {base: False}):
            pass
        assert await host.storage.deactivate_idle()
        assert sorted(await host.groups.active_volumes(host.sr)) == sorted([base, top])
        assert host.claims() == {top: True, base: False}
        with pytest.raises(SrBackendFailure, match="still in use"):
            await host.storage.detach(host.sr, is_final=False)
    assert (await host.groups.active_volumes(host.sr), host.claims()) == ([], {})


@on_shared_groups
async def test_a_volume_that_another_host_uses_is_not_changed(host: GroupHost) -> None:
    await check_volume_in_use_elsewhere(host)


@on_shared_groups
async def test_a_scan_removes_only_the_drafts_that_no_host_is_filling(host: GroupHost) -> None:
    abandoned, elsewhere, resumed, here = (host.spec() for _ in range(4))
    for spec in (abandoned, elsewhere, resumed):
        volume = Volume(name=spec.name, size=MIB, tags=("vmpool.draft",))
        await host.lvm.create(await host.groups.group(host.sr), volume)
    host.coordinator.used_elsewhere.add(elsewhere.name)
    await host.storage.stage(here)
    await host.storage.create_disks((resumed,), calm())

    seen = await host.storage.scan(host.sr)
    assert [disk.location for disk in seen.disks] == [resumed.name]
    assert sorted(seen.drafts) == sorted([elsewhere.name, here.name])
    assert await host.sizes() == {elsewhere.name: 4, resumed.name: 20, here.name: 20}
    await host.storage.roll_back_disks((here,))


@on_shared_groups
async def test_a_draft_whose_discard_outlasts_a_scan_is_removed_by_the_next(
    host: GroupHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    draft = Volume(name=host.spec().name, size=MIB, tags=("vmpool.draft",))
    await host.lvm.create(await host.groups.group(host.sr), draft)

    async def time_out(*_: object) -> None:
        raise TimeoutError

    monkeypatch.setattr(host.lvm, "discard", time_out)
    assert (await host.storage.scan(host.sr)).drafts == (draft.name,)
    assert (await host.storage.scan(host.sr)).drafts == ()
    assert await host.sizes() == {}


@on_shared_groups
async def test_a_deletion_succeeds_if_a_scan_removes_the_draft_first(host: GroupHost) -> None:
    name, group = await host.create(), await host.groups.group(host.sr)
    host.coordinator.before_grant = lambda: host.lvm.remove(group, name)
    await host.storage.delete(host.sr, name)
    assert await host.sizes() == {}


@on_shared_groups
async def test_a_scan_does_not_discard_a_disk_that_has_replaced_a_draft(host: GroupHost) -> None:
    name, group = await host.create("raw"), await host.groups.group(host.sr)
    await host.io(name, "write -P 7 0 1M")
    await host.lvm.set_tag(group, [name], "vmpool.draft", is_set=True)
    # Another host completes the disk while the scan waits for its claim.
    host.coordinator.before_grant = lambda: host.lvm.set_tag(
        group, [name], "vmpool.draft", is_set=False
    )

    assert await names_in(host.storage, host.sr) == [name]
    await host.io(name, "read -P 7 0 1M")


@on_shared_groups
@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_reader_omits_a_merged_image_that_is_deleted_before_its_claim(
    host: GroupHost, is_removed: bool
) -> None:
    base, group = await host.create(), await host.groups.group(host.sr)
    merged, top = await host.create(base=base), await host.create(base=base)

    async def delete() -> None:
        await host.lvm.set_tag(group, [merged], "vmpool.draft", is_set=True)
        if is_removed:
            await host.lvm.remove(group, merged)

    host.coordinator.before_grant = delete
    async with host.storage.activate(host.sr, dict.fromkeys((top, merged, base), False)):
        assert host.claims() == {top: False, base: False}
        # A volume is active while it is being discarded.
        async with host.groups.hold(host.sr, {} if is_removed else {merged: True}):
            options = await host.storage.image_options(host.sr, top, "qcow2", (merged, base))
    assert [x.name for x in options.files] == [top, base]


@on_shared_groups
async def test_a_volume_is_not_discarded_under_a_reader_of_the_same_host(host: GroupHost) -> None:
    name = await host.create("raw")
    await host.io(name, "write -P 7 0 1M")
    async with AsyncExitStack() as reader:
        hold = host.groups.hold(host.sr, {name: False})
        host.coordinator.before_grant = lambda: reader.enter_async_context(hold)
        await host.storage.delete(host.sr, name)
        assert "failed" not in run("qemu-io", "-rf", "raw", "-c", "read -P 7 0 1M", host.path(name))
    assert (await names_in(host.storage, host.sr), await host.sizes()) == ([], {})


async def test_a_damaged_image_hides_no_other_and_is_never_shrunk(host: GroupHost) -> None:
    healthy, headless, corrupt = [await host.create() for _ in range(3)]
    await host.io(corrupt, "write -P 7 0 8M")
    # The reference counts of the second image are in its third cluster.
    for name, damage in ((headless, "write -z 0 4k"), (corrupt, "write -z 128k 64k")):
        async with host.storage.activate(host.sr, {name: True}):
            run("qemu-io", "-t", "none", "-f", "raw", "-c", damage, host.path(name))
        await host.storage.shrink(host.sr, name)

    assert set((await host.sizes()).values()) == {20}
    assert await names_in(host.storage, host.sr) == sorted([healthy, corrupt])
    assert (await host.storage.scan(host.sr)).skipped == (headless,)


async def test_another_sr_is_not_mistaken_for_the_requested_one(host: GroupHost) -> None:
    other = replace(host.sr, sr_uuid=str(uuid.uuid4()))
    name = await host.create()
    await host.storage.detach(host.sr, is_final=False)
    for is_new in (True, False):
        with pytest.raises(XenApiError):
            await host.storage.attach(other, is_new=is_new)
    await host.storage.detach(other, is_final=True)
    await host.storage.attach(host.sr, is_new=False)
    assert await names_in(host.storage, host.sr) == [name]


def backing_file(host: GroupHost) -> Path:
    return Path(run("losetup", "--noheadings", "--output", "BACK-FILE", host.device).strip())


@only_on(SHARED)
async def test_a_scan_finds_that_the_lun_has_grown(host: GroupHost) -> None:
    before = (await host.storage.scan(host.sr)).physical_size
    os.truncate(backing_file(host), 2 << 30)
    assert (await host.storage.scan(host.sr)).physical_size == before + (1 << 30)
    await host.io(await host.create(size=1536 * MIB), "write 1535M 1M")


@only_on(SHARED)
async def test_a_deleted_disk_is_discarded(host: GroupHost) -> None:
    name = await host.create()
    await host.io(name, "write -P 7 0 16M")
    before = backing_file(host).stat().st_blocks * 512
    await host.storage.delete(host.sr, name)
    assert backing_file(host).stat().st_blocks * 512 < before - 15 * MIB


@only_on(SHARED)
async def test_the_machines_lvm_and_the_sr_do_not_affect_each_other(
    host: GroupHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, group = await host.create(), await host.groups.group(host.sr)
    run("vgchange", "--activate", "y")
    assert await host.groups.active_volumes(host.sr) == []

    settings = 'devices { global_filter=["r|.*|"] }\nactivation { volume_list=["root"] }\n'
    (tmp_path / "lvm.conf").write_text(settings)
    monkeypatch.setenv("LVM_SYSTEM_DIR", str(tmp_path))
    assert group.name not in run("vgs")
    await host.io(name, "write 0 1M")
    await host.storage.delete(host.sr, name)


@only_on(SHARED)
async def test_a_cancelled_change_counts_as_running_until_its_process_has_exited(
    host: GroupHost,
) -> None:
    group = await host.groups.group(host.sr)
    lock = f"/run/vmpool/lvm/{group.name}/V_{group.name}"
    argv = ["flock", lock, "sh", "-c", "echo; read _"]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as blocker:  # noqa: ASYNC220
        assert blocker.stdout is not None
        blocker.stdout.readline()
        creation = asyncio.create_task(host.lvm.create(group, Volume(name="late", size=MIB)))
        await asyncio.sleep(0)  # The task starts its process.
        creation.cancel()
        await asyncio.wait([creation])
        assert await host.lvm.is_changing(group.name)
    while await host.lvm.is_changing(group.name):
        await asyncio.to_thread(run, "true")
    assert await host.sizes() == {"late": 4}


@only_on(LOCAL)
async def test_only_the_disks_of_a_local_group_are_listed_and_activated(host: GroupHost) -> None:
    group, disk, draft = host.sr.device_config["vg"], new_name("raw"), host.spec("raw", 4 * MIB)
    run("vgchange", "--setautoactivation", "n", group)
    for name in (disk, "root"):
        run("lvcreate", "--size", "4m", "--name", name, group)
    run("lvcreate", "--size", "4m", "--addtag", "vmpool.draft", "--name", draft.name, group)
    for name in (disk, draft.name):
        await asyncio.to_thread(host.path(name).write_bytes, b"\7" * MIB)
    run("vgchange", "--activate", "n", group)

    await host.storage.create_disks((draft,), calm())

    assert await names_in(host.storage, host.sr) == sorted([disk, draft.name])
    assert host.path(disk).read_bytes()[:MIB] == b"\7" * MIB
    assert host.path(draft.name).read_bytes() == bytes(4 * MIB)
    assert not host.path("root").exists()
    assert sorted(await host.sizes()) == sorted([disk, draft.name, "root"])


async def test_a_local_sr_is_usable_although_a_volume_has_lost_its_disk(tmp_path: Path) -> None:
    sr = StorageConfig(sr_uuid="sr", type="lvm", device_config={"vg": f"test-{os.getpid()}"})
    with loop_lvm(tmp_path) as lvm:
        host, lost = GroupHost(sr, lvm, MachineLuns()), new_name("raw")
        await lvm.create_group(await host.groups.group(sr), [])
        await host.storage.attach(sr, is_new=True)
        lvm.volumes[lost] = Volume(name=lost, size=MIB)
        await host.io(await host.create("raw", MIB), "write 0 4k")
        with pytest.raises(SrBackendFailure, match="cannot activate"):
            await host.io(lost, "read 0 4k")


@only_on(LOCAL)
async def test_a_volume_that_cannot_be_activated_hides_no_other(host: GroupHost) -> None:
    blocked, healthy = sorted([await host.create(), await host.create()])
    group = host.sr.device_config["vg"]
    run("vgchange", "--activate", "n", group)
    mapping = "-".join(name.replace("-", "--") for name in (group, blocked))
    run("dmsetup", "create", "--notable", mapping)
    try:
        seen = await host.storage.scan(host.sr)
        assert ([x.location for x in seen.disks], seen.skipped) == ([healthy], (blocked,))
        await host.io(healthy, "write 0 1M")
        with pytest.raises(SrBackendFailure, match="lvchange"):
            await host.io(blocked, "read 0 1M")
    finally:
        run("dmsetup", "remove", mapping)


@only_on(LOCAL)
async def test_the_machines_archive_of_metadata_is_not_pruned(host: GroupHost) -> None:
    group, archive = host.sr.device_config["vg"], Path("/etc/lvm/archive")
    versions = {archive / f"{group}_{number:05}-1.vg" for number in range(1_000, 1_110)}
    for version in versions:
        version.touch()
        os.utime(version, (0, version.stat().st_mtime - 86_400))
    # Earlier tests have changed a group of the same name with the machine's LVM settings.
    before = set(archive.glob(f"{group}_*"))  # noqa: ASYNC240
    try:
        await host.create()
        assert set(archive.glob(f"{group}_*")) == before  # noqa: ASYNC240
    finally:
        for version in versions:
            version.unlink(missing_ok=True)


@on_shared_groups
async def test_the_heartbeat_volume_stays_active_after_a_restart(host: GroupHost) -> None:
    host.restart_agent()
    assert not await host.storage.deactivate_idle()
    a, b = (VolumeHeartbeatStore(Path("/dev"), name) for name in "ab")
    await a.exchange(b"of a", ["b"])
    assert await b.exchange(b"of b", ["a"]) == {"a": b"of a"}


@on_shared_groups
async def test_tpm_state_is_stored_in_a_volume_that_is_claimed(host: GroupHost) -> None:
    sr, vm_uuid = host.sr, str(uuid.uuid4())
    vtpms, name = LvmVtpms(host.groups), f"tpm-{vm_uuid}"
    await vtpms.start()
    await leave_old_data(host, 4 * MIB)
    assert await asyncio.to_thread(vtpms.latest, sr, vm_uuid) == (0, b"")
    for contents in (b"first", b"second"):
        await asyncio.to_thread(vtpms.write, sr, vm_uuid, (2, contents))
    assert host.claims() == {name: True}
    await asyncio.to_thread(vtpms.release, vm_uuid)
    assert await asyncio.to_thread(vtpms.latest, sr, vm_uuid) == (2, b"second")
    assert (host.claims(), (await host.storage.scan(host.sr)).disks) == ({}, ())

    async with host.groups.hold(host.sr, {name: True}):
        run("blkdiscard", "-zf", host.path(name))
    with pytest.raises(OSError, match="is damaged"):
        await asyncio.to_thread(vtpms.latest, sr, vm_uuid)
    await asyncio.to_thread(vtpms.remove, sr, vm_uuid)
    assert await host.sizes() == {}
