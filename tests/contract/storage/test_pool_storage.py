"""The storage contract and backend-specific behaviour for a real Ceph behind a real libvirtd."""

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from deploy.lab.preflight import lab_unavailable_reason
from host_agent.shell.ports.storage import MemoryWrite
from host_agent.shell.storage import volumes as pool_storage
from host_agent.shell.storage.ceph_vtpms import CephVtpms
from host_agent.shell.transfers.imported_images import apply_difference, load_difference
from shared.images.control import Cancelled, CommandControl
from shared.images.options import ImageOptions
from shared.images.qemu_img import file_options, run, zeroes_options
from shared.protocol.messages import AttachDisk
from shared.protocol.storage import DiskConfig, ImportDisk
from shared.storage.disk_images import QCOW2, RAW, VHD
from shared.storage.sr_types import type_named
from shared.xenapi.errors import (
    SrBackendFailure,
    SrFull,
    SrNotEmpty,
    SrOperationNotSupported,
    VdiInUse,
    VdiMissing,
)
from tests.contract.hypervisors import config
from tests.contract.storage.ceph_hosts import SIZE, a_host, content, sr_at, written
from tests.contract.storage.labels import check_labels
from tests.contract.storage.locations import Place, a_ceph
from tests.contract.storage.srs import calm, names_in, needs_qemu
from tests.contract.storage.transfers import Bench
from tests.support.lab.ceph import needs_ceph

pytestmark = [needs_qemu, needs_ceph, pytest.mark.libvirt, pytest.mark.lab]


@pytest.fixture(scope="module")
def place() -> Iterator[Place]:
    if reason := lab_unavailable_reason():
        pytest.skip(reason)
    with a_ceph() as place:
        yield place


@contextlib.asynccontextmanager
async def held(image: ImageOptions, folder: Path) -> AsyncIterator[None]:
    """Hold the image open in a reader that reads half of it, and then too slowly to finish."""
    await written(image, folder, 7)
    is_open = asyncio.Event()
    # It says 0 % before it opens anything.
    control = CommandControl(lambda share: is_open.set() if share else None, lambda: False)
    arguments = ("convert", "-p", "-n", "-r", "1k", "--image-opts", "--target-image-opts")
    images = (image, zeroes_options(SIZE))
    writing = asyncio.create_task(run((*arguments, *images), control=control, key=image.key))
    await is_open.wait()
    try:
        yield
    finally:
        writing.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await writing


async def test_the_pool_keeps_its_generation_and_its_marks(place: Place, tmp_path: Path) -> None:
    async with a_host(place, tmp_path) as host:
        await check_labels(host.storage, host.sr)


async def test_every_operation_is_idempotent(place: Place, tmp_path: Path) -> None:
    async with a_host(place, tmp_path) as host:
        await host.storage.attach(host.sr, is_new=True)
        orders = (host.order(), host.order())
        for _ in range(2):
            seen = await host.storage.create_disks(orders, calm())
            assert [disk.virtual_size for disk in seen.disks] == [SIZE, SIZE]
            assert {disk.format for disk in seen.disks} == {"raw"}
        for _ in range(2):
            seen = await host.storage.resize(
                host.sr, orders[0].name, image_format="raw", size=2 * SIZE
            )
            assert seen.disks[0].virtual_size == 2 * SIZE
        assert await names_in(host.storage, host.sr) == sorted(order.name for order in orders)
        for _ in range(2):
            await host.storage.delete(host.sr, orders[0].name)
        await host.storage.detach(host.sr, is_final=False)
        await host.storage.attach(host.sr, is_new=False)
        assert await names_in(host.storage, host.sr) == [orders[1].name]


async def test_a_check_passes_only_while_the_sr_is_attached(place: Place, tmp_path: Path) -> None:
    async with a_host(place, tmp_path) as host:
        await host.storage.attach(host.sr, is_new=True)
        await host.storage.check(host.sr)
        size, free, _ = await host.storage.measure(host.sr)
        assert 0 < free <= size
        await host.storage.detach(host.sr, is_final=False)
        with pytest.raises(SrBackendFailure):
            await host.storage.check(host.sr)
        await host.storage.attach(host.sr, is_new=False)


async def test_a_space_claim_is_refused_if_there_is_no_space(place: Place, tmp_path: Path) -> None:
    async with a_host(place, tmp_path) as host:
        with pytest.raises(SrFull):
            async with host.storage.claim_space(
                host.sr, MemoryWrite(location="", size=1 << 60), calm()
            ):
                pass


async def test_disks_of_several_srs_are_made_together_and_all_shown(
    place: Place, tmp_path: Path
) -> None:
    async with a_host(place, tmp_path) as host:
        await host.storage.attach(host.files, is_new=True)
        orders = (host.order(), host.order(storage=host.files), host.order())
        for seen in (
            await host.storage.create_disks(orders, calm()),
            await host.storage.observe_disks(orders),
        ):
            assert sorted(x.location for x in seen.disks) == sorted(x.name for x in orders)


async def test_copies_go_from_files_to_volumes_among_them_and_back(
    place: Place, tmp_path: Path
) -> None:
    async with a_host(place, tmp_path) as host:
        await host.storage.attach(host.files, is_new=True)
        first = host.order(storage=host.files, name=f"{uuid.uuid4()}.qcow2", format="qcow2")
        await host.storage.create_disks((first,), calm())
        file = await host.storage.image_options(host.files, first.name, "qcow2")
        await written(file, tmp_path, 7)

        from_file: dict[str, Any] = {"source_storage": host.files, "source_format": "qcow2"}
        second = host.order(first.name, **from_file)
        await host.storage.create_disks((second,), calm())
        third = host.order(second.name)
        await host.storage.create_disks((third,), calm())
        await written(await host.image(second.name), tmp_path, 9)
        name = f"{uuid.uuid4()}.raw"
        fourth = host.order(third.name, storage=host.files, name=name)
        await host.storage.create_disks((fourth,), calm())

        assert await content(await host.image(second.name), tmp_path) == b"\x09" * SIZE
        assert await content(await host.image(third.name), tmp_path) == b"\x07" * SIZE
        assert (tmp_path / "files" / name).read_bytes() == b"\x07" * SIZE


async def test_nothing_is_left_if_one_of_several_volumes_cannot_be_created(
    place: Place, tmp_path: Path
) -> None:
    async with a_host(place, tmp_path) as host:
        source = await host.disk()
        missing = f"{uuid.uuid4()}.raw"
        with pytest.raises(VdiMissing) as refused:
            await host.storage.create_disks((host.order(source), host.order(missing)), calm())
        assert refused.value.parameters == (host.sr.sr_uuid, missing)
        with pytest.raises(VdiMissing):
            await host.storage.resize(host.sr, missing, image_format="raw", size=SIZE)
        assert await host.volumes() == [source]


async def test_a_missing_volume_is_named_when_its_guest_starts(
    place: Place, tmp_path: Path
) -> None:
    async with a_host(place, tmp_path) as host:
        source = f"{type_named(place.type).parse(place.device_config).location}/{uuid.uuid4()}.raw"
        access = host.sr.parsed.network_access
        disk = DiskConfig(device="vda", source=source, network_access=access)
        with pytest.raises(VdiMissing) as refused:
            await host.hypervisor.start(config(disks=(disk,)), paused=False)
        assert refused.value.parameters == ("", source)
        assert await host.hypervisor.inventory() == ()

        guest = config()
        await host.hypervisor.start(guest, paused=False)
        with pytest.raises(VdiMissing) as refused:
            await host.hypervisor.change(guest.vm_uuid, 1, AttachDisk(disk=disk))
        assert refused.value.parameters == ("", source)


async def test_an_open_image_is_in_use(
    place: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with a_host(place, tmp_path) as host:
        name = await host.disk()
        image = await host.image(name)
        async with held(image, tmp_path):
            with monkeypatch.context() as patch:
                patch.setattr(pool_storage, "BUSY_TIMEOUT_S", 0.0)
                with pytest.raises(VdiInUse) as refused:
                    await host.storage.delete(host.sr, name)
            assert refused.value.parameters == (name, "destroy")
        assert await names_in(host.storage, host.sr) == [name]


async def test_nothing_is_left_whenever_the_command_is_cancelled(
    place: Place, tmp_path: Path
) -> None:
    async with a_host(place, tmp_path) as host:
        source = await host.disk(16 * SIZE)
        await written(await host.image(source), tmp_path, 7)
        # Of two copies' way: before the first, in the midst of it, and in the midst of the second.
        for share in (-1.0, 0.1, 0.6):
            shares = [0.0]
            control = CommandControl(
                shares.append,
                lambda reported=shares, share=share: reported[-1] > share,  # type: ignore[misc]
            )
            orders = tuple(host.order(source, 16 * SIZE) for _ in range(2))
            with pytest.raises(Cancelled):
                await host.storage.create_disks(orders, control)
            assert await host.volumes() == [source]


async def test_an_agent_that_stops_leaves_the_command_to_its_successor(
    place: Place, tmp_path: Path
) -> None:
    async with a_host(place, tmp_path) as host:
        source = await host.disk()
        await written(await host.image(source), tmp_path, 7)
        order = host.order(source)
        making = asyncio.create_task(host.storage.create_disks((order,), calm()))
        # Fixed delay: the copy is usually in progress then, but any moment is valid.
        await asyncio.sleep(0.3)
        making.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await making

        await host.storage.create_disks((order,), calm())

        assert await host.volumes() == sorted([source, order.name])
        assert await content(await host.image(order.name), tmp_path) == b"\x07" * SIZE


async def test_a_partial_volume_of_a_killed_agent_is_no_disk_and_is_recreated(
    place: Place, tmp_path: Path
) -> None:
    async with a_host(place, tmp_path) as host:
        order = host.order()
        for name in (f"{order.name}.tmp", order.name):
            await host.pools.create_volume(host.sr, name, SIZE)
        await written(await host.pools.volume_options(host.sr, order.name), tmp_path, 3)
        assert await names_in(host.storage, host.sr) == []

        await host.storage.create_disks((order,), calm())

        assert await host.volumes() == [order.name]
        assert await content(await host.image(order.name), tmp_path) == bytes(SIZE)


async def test_another_sr_is_not_mistaken_for_the_requested_one(
    place: Place, tmp_path: Path
) -> None:
    async with a_host(place, tmp_path) as host:
        other = sr_at(place)
        for is_new in (True, False):
            with pytest.raises(SrBackendFailure):
                await host.storage.attach(other, is_new=is_new)
        with pytest.raises(SrBackendFailure):
            await host.storage.scan(other)


async def test_an_sr_with_disks_is_not_destroyed(place: Place, tmp_path: Path) -> None:
    async with a_host(place, tmp_path) as host:
        name = await host.disk()
        with pytest.raises(SrNotEmpty):
            await host.storage.detach(host.sr, is_final=True)
        assert await names_in(host.storage, host.sr) == [name]


async def test_a_missing_storage_location_is_a_failure(place: Place, tmp_path: Path) -> None:
    async with a_host(place, tmp_path) as host:
        wrong = sr_at(place, pool="nobodys")
        with pytest.raises(SrBackendFailure):
            await host.storage.attach(wrong, is_new=True)


async def test_operations_that_volumes_do_not_support_are_refused(
    place: Place, tmp_path: Path
) -> None:
    async with a_host(place, tmp_path) as host:
        order = host.order(await host.disk())
        with pytest.raises(SrOperationNotSupported):
            await host.storage.reserve(host.sr, order.name)
        assert await host.storage.find(host.sr, order.source) is None


async def test_a_staged_volume_is_a_disk_only_after_its_commit(
    place: Place, tmp_path: Path
) -> None:
    async with a_host(place, tmp_path) as host:
        order = host.order(size=SIZE + 512)
        assert await host.storage.stage(order) == f"{host.sr.location}/{order.name}"
        assert await names_in(host.storage, host.sr) == []
        await host.storage.commit_staged(order)
        assert [x.virtual_size for x in (await host.storage.scan(host.sr)).disks] == [order.size]


async def test_tpm_state_survives_an_interrupted_creation_and_is_destroyed_with_its_sr(
    place: Place, tmp_path: Path
) -> None:
    async with a_host(place, tmp_path) as host:
        vtpms, sr = CephVtpms(host.pools), replace(host.sr, vtpm_key="k")
        await vtpms.start()
        vm, abandoned, rbd = str(uuid.uuid4()), str(uuid.uuid4()), await host.pools.tool(sr)
        # A killed `rbd create` leaves the image's ID without a header.
        await host.pools.create_volume(sr, f"tpm-{vm}", SIZE)
        header = f"rbd_header.{(await rbd.query('info', f'tpm-{vm}'))['id']}"
        config = place.device_config
        login = (f"--mon-host={config['hosts']}", f"--id={config['user']}", "--keyfile=-")
        rados = await asyncio.create_subprocess_exec(
            *("rados", "--conf=/dev/null", *login, f"--pool={rbd.pool}", "rm", header),
            stdin=asyncio.subprocess.PIPE,
        )
        await rados.communicate(config["key"].encode())
        assert rados.returncode == 0

        assert await asyncio.to_thread(vtpms.latest, sr, vm) == (0, b"")
        for each in (vm, abandoned):
            await asyncio.to_thread(vtpms.write, sr, each, (2, b"state"))
        assert await asyncio.to_thread(vtpms.latest, sr, vm) == (2, b"state")
        await asyncio.to_thread(vtpms.remove, sr, vm)
        assert await host.volumes() == [f"tpm-{abandoned}"]
    assert await rbd.query("ls") == []


async def test_volume_contents_are_transferred_in_full_and_as_differences(
    place: Place, tmp_path: Path
) -> None:
    async with a_host(place, tmp_path) as host:
        bench = Bench(tmp_path, 2 * SIZE)
        bench.storage, bench.sr = host.storage, host.sr
        before = await host.disk(2 * SIZE)
        await written(await host.image(before), tmp_path, 7)
        after, copy = (host.order(before, 2 * SIZE) for _ in range(2))
        await host.storage.create_disks((after, copy), calm())
        bench.top = after.name
        await bench.write(SIZE - 700, 1400)
        wanted = await content(await host.image(after.name), tmp_path)

        for kind, driver in ((VHD, "vpc"), (QCOW2, QCOW2), (RAW, RAW)):
            image = await bench.export(after.name, kind)
            assert await content(file_options(image, driver), tmp_path) == wanted
        image = await bench.export(after.name, VHD, base=bench.base(before))
        asked = ImportDisk(
            storage=host.sr,
            location=copy.name,
            format=RAW,
            size=2 * SIZE,
            content=VHD,
            holds=(Path(before).stem,),
        )
        difference = load_difference(image, asked, 2 * SIZE)
        assert difference is not None
        await apply_difference(difference, image, await host.image(copy.name), calm())
        assert await content(await host.image(copy.name), tmp_path) == wanted

        emptied = await host.storage.empty(copy, calm())
        assert await content(emptied, tmp_path) == bytes(2 * SIZE)
