"""Write access to shared storage cannot make a host open its own files."""

import asyncio
import os
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from host_agent.shell.commands.live_snapshots import merge_live
from shared.images.chains import SR_MARKER, open_image, resolve_chain
from shared.images.nbd import open_nbd_image
from shared.images.qemu_img import run
from shared.protocol.messages import AttachDisk, ChangeMedium
from shared.protocol.storage import DiskConfig, DiskSpec, MergeImages
from shared.xenapi.errors import SrBackendFailure, UnsafeImage
from tests.contract.hypervisors import EMBEDDED, config, running_hypervisor
from tests.contract.storage.srs import (
    FILES,
    an_sr,
    calm,
    empty_disk,
    names_in,
    needs_qemu,
    new_name,
)
from tests.contract.storage.unsafe_images import ATTACKS, SECRET, built_on, qemu_img

pytestmark = needs_qemu
MIB: Final = 1 << 20


@pytest.mark.parametrize("attack", ATTACKS.values(), ids=ATTACKS)
async def test_no_storage_command_opens_an_image_that_points_outside_its_sr(
    attack: Callable[[Path], None], tmp_path: Path
) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        name, above, whole = new_name(), new_name(), await empty_disk(storage, sr)
        attack(tmp_path / "sr" / name)
        built_on(name, "qcow2")(tmp_path / "sr" / above)

        for each in (name, above):
            with pytest.raises(UnsafeImage):
                await storage.image_options(sr, each, "qcow2")
            copy = DiskSpec(storage=sr, name=new_name(), size=MIB, source=each, source_storage=sr)
            with pytest.raises(UnsafeImage):
                await storage.create_disks((copy,), calm())
            with pytest.raises(UnsafeImage):
                await storage.resize(sr, each, image_format="qcow2", size=2 * MIB)
        with pytest.raises(UnsafeImage):
            await storage.image_options(sr, above, "qcow2", (name,))
        found = {disk.location: disk.backing for disk in (await storage.scan(sr)).disks}
        assert found.pop(whole) == ""
        assert found.pop(above) == name
        # Of an image without a base that is one of the SR, the pool makes no disk.
        assert set(found.values()) <= {None, name}


@pytest.mark.libvirt
async def test_no_guest_gets_a_disk_that_points_outside_its_sr(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr), running_hypervisor(EMBEDDED) as hypervisor:
        folder = tmp_path / "sr"
        drive = DiskConfig(device="hdc", source="", read_only=True, is_cdrom=True)
        whole = DiskConfig(
            device="vda", source=str(folder / await empty_disk(storage, sr)), format="qcow2"
        )
        guest = config(disks=(whole, drive))
        await hypervisor.start(guest, paused=False)
        for attack in ATTACKS.values():
            image = folder / new_name()
            attack(image)
            disk = DiskConfig(device="vdb", source=str(image), format="qcow2")
            with pytest.raises(UnsafeImage):
                await hypervisor.start(config(disks=(disk,)), paused=True)
            with pytest.raises(UnsafeImage):
                await hypervisor.change(guest.vm_uuid, 1, AttachDisk(disk=disk))
        (folder / "installer.iso").symlink_to(SECRET)
        medium = DiskConfig(
            device="hdc", source=str(folder / "installer.iso"), read_only=True, is_cdrom=True
        )
        with pytest.raises(UnsafeImage):
            await hypervisor.change(guest.vm_uuid, 1, ChangeMedium(disk=medium))
        assert [seen.vm_uuid for seen in await hypervisor.inventory()] == [guest.vm_uuid]


@pytest.mark.libvirt
async def test_images_are_merged_under_a_guest_with_an_explicit_backing_chain(
    tmp_path: Path,
) -> None:
    """Without a path of this host in any header."""
    async with an_sr(FILES, tmp_path) as (storage, sr), running_hypervisor(EMBEDDED) as hypervisor:
        folder, images = tmp_path / "sr", [await empty_disk(storage, sr)]
        for _ in range(3):
            images.insert(0, new_name())
            built_on(images[1], "qcow2")(folder / images[0])
        disk = DiskConfig(device="vda", source=str(folder / images[0]), format="qcow2")
        guest = config(disks=(disk,))
        await hypervisor.start(guest, paused=False)
        _, above, top, base = images
        merge = MergeImages(
            vm_uuid=guest.vm_uuid,
            incarnation=1,
            storage=sr,
            device="vda",
            above=above,
            top=top,
            base=base,
        )
        seen = await merge_live(storage, hypervisor, merge, calm())
        assert [disk.backing for disk in seen.disks] == [base, ""]


async def test_an_sr_marker_discloses_nothing_of_the_host(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        marker = tmp_path / "sr" / SR_MARKER
        marker.unlink()
        (tmp_path / "own").write_text("a secret of the host")
        marker.symlink_to(tmp_path / "own")
        with pytest.raises(SrBackendFailure) as refused:
            await names_in(storage, sr)
        assert "secret" not in str(refused.value)


def test_an_image_that_the_pool_does_not_know_yet_is_found(tmp_path: Path) -> None:
    """As after a clone whose host was lost: without it, the guest would find its disk empty."""
    disk, base = (tmp_path / f"{uuid.uuid4()}.qcow2" for _ in range(2))
    qemu_img("create", "-q", "-f", "qcow2", str(base), "1M")
    built_on(base.name, "qcow2")(disk)
    assert resolve_chain(disk, "qcow2") == [disk, base]
    # What a guest writes to a raw disk is no header.
    raw = disk.rename(disk.with_suffix(".raw"))
    assert resolve_chain(raw, "raw") == [raw]


def test_a_device_is_not_even_opened(tmp_path: Path) -> None:
    try:
        os.mknod(tmp_path / "disk.raw", 0o600 | 0o020000, os.makedev(1, 3))
    except PermissionError:
        pytest.skip("this takes root")
    with pytest.raises(UnsafeImage):
        open_image(tmp_path / "disk.raw")


async def test_a_tool_opens_no_file_that_was_added_to_an_image_after_its_check(
    tmp_path: Path,
) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        name = await empty_disk(storage, sr)
        image, secret = tmp_path / "sr" / name, tmp_path / "secret"
        await asyncio.to_thread(secret.write_bytes, b"a secret of the host".ljust(MIB, b"\0"))
        place, kept = await storage.image_options(sr, name, "qcow2"), image.read_bytes()
        image.unlink()
        for attack in (built_on(str(secret)), lambda image: image.symlink_to(secret)):
            attack(image)
            with pytest.raises(SrBackendFailure, match="Permission denied"):
                await run(("convert", "-O", "raw", "--image-opts", place, tmp_path / "sr" / "copy"))
            with pytest.raises(SrBackendFailure, match="Permission denied"):
                async with open_nbd_image(place, writes=False):
                    pass
            image.unlink()
        image.write_bytes(kept)
        async with open_nbd_image(place, writes=False) as opened:
            assert opened.size == MIB


async def test_other_users_of_a_host_read_no_disk(tmp_path: Path) -> None:
    async with an_sr(FILES, tmp_path) as (storage, sr):
        name = await empty_disk(storage, sr)
        assert (tmp_path / "sr" / name).stat().st_mode & 0o777 == 0o600
