"""NFS shares with disks: mounted before an SR is used, and again after each boot."""

from pathlib import Path

import anyio
import pytest

from host_agent.shell.storage import shares as module
from host_agent.shell.storage.files import FileStorage
from host_agent.shell.storage.shares import NfsMounts, is_mounted, unmount
from shared.protocol.storage import StorageConfig
from shared.storage.sr_types import type_named
from shared.xenapi.errors import SrBackendFailure
from tests.support.nfs import CAN_MOUNT, fake_nfs_mount

pytestmark = pytest.mark.skipif(not CAN_MOUNT, reason="nothing can be mounted here")


async def test_a_share_with_disks_is_remounted_after_a_boot_until_it_is_unplugged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, kept = tmp_path / "server", tmp_path / "shares.json"
    fake_nfs_mount(server, monkeypatch)
    config = {"server": "nas", "serverpath": f"/{tmp_path.name}"}
    sr = StorageConfig(sr_uuid="sr", type="nfs", shared=True, device_config=config)
    folder, shares = Path(type_named("nfs").parse(config).location), NfsMounts(kept)
    with pytest.raises(SrBackendFailure, match="Connection refused"):
        await shares.plug(sr)
    assert not kept.exists()
    export = server / tmp_path.name
    export.mkdir(parents=True)
    await shares.plug(sr)
    await FileStorage().attach(sr, is_new=True)
    assert (export / ".vmpool-sr").exists()

    unmount(folder)
    booted = NfsMounts(kept)
    export.rename(server / "away")
    await booted.mount_after_boot()
    assert not is_mounted(folder)
    (server / "away").rename(export)
    monkeypatch.setattr(module, "RETRY_INTERVAL_S", 0.01)
    is_told = anyio.Event()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(booted.run, is_told.set)
        await is_told.wait()
        tasks.cancel_scope.cancel()
    assert is_mounted(folder)

    with (folder / ".vmpool-sr").open():
        assert "busy" in await booted.unplug(sr)
    assert not await booted.unplug(sr)
    await NfsMounts(kept).mount_after_boot()
    assert not is_mounted(folder)
    folder.rmdir()  # noqa: ASYNC240


@pytest.mark.parametrize("damage", [b"", b'{"sr": "na', b"[1]", b'{"\xff": ""}'])
async def test_a_damaged_list_of_shares_is_ignored_and_rewritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, damage: bytes
) -> None:
    server, file = tmp_path / "server", tmp_path / "shares.json"
    fake_nfs_mount(server, monkeypatch)
    (server / tmp_path.name).mkdir(parents=True)
    config = {"server": "nas", "serverpath": f"/{tmp_path.name}"}
    directory = Path(type_named("nfs").parse(config).location)
    file.write_bytes(damage)

    await NfsMounts(file).plug(
        StorageConfig(sr_uuid="sr", type="nfs", shared=True, device_config=config)
    )

    unmount(directory)
    directory.rmdir()  # noqa: ASYNC240
    assert file.read_text() == f'{{"sr":"nas:/{tmp_path.name}"}}'


async def test_the_former_share_of_an_sr_is_unmounted_although_it_is_busy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_nfs_mount(tmp_path / "server", monkeypatch)
    names = [f"/{tmp_path.name}/{number}" for number in range(3)]
    srs = [
        StorageConfig(sr_uuid="sr", type="nfs", device_config={"location": f"nas:{x}"})
        for x in names
    ]
    shares, directories = NfsMounts(None, f"nas:{names[0]}"), [Path(x.location) for x in srs]
    for name in names:
        (tmp_path / f"server{name}").mkdir(parents=True)

    await shares.plug(srs[0])
    with (directories[0] / "heartbeat").open("w"):
        await shares.release(srs[0])
    await shares.plug(srs[1])
    await shares.plug(srs[2])  # A host that was offline gets no release.
    await shares.mount_after_boot()

    mounted = [is_mounted(directory) for directory in directories]
    for directory in directories:
        unmount(directory)
        directory.rmdir()
    assert mounted == [False, False, True]
