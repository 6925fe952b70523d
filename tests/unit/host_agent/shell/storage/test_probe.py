"""A host reports the SR in a share or directory, and the shares of a server."""

import os
from pathlib import Path

import pytest

from host_agent.shell.storage.probe import probe_storage
from host_agent.shell.storage.shares import unmount
from shared.protocol.requests.probes import ProbeStorage, StorageProbeResult
from tests.support.nfs import CAN_MOUNT, fake_nfs_mount

SR = "5f3a4c1e-2a7b-4c7e-9a51-0d6c5f6f0c11"


@pytest.mark.skipif(not CAN_MOUNT, reason="nothing can be mounted here")
async def test_the_sr_in_a_share_is_found_and_nothing_stays_mounted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, temporary = tmp_path / "server", tmp_path / "temporary"
    (server / "vms").mkdir(parents=True)
    temporary.mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(temporary))
    fake_nfs_mount(server, monkeypatch)
    share = ProbeStorage(location="nas:/vms")
    assert (await probe_storage(share)).sr_uuid == ""
    (server / "vms/.vmpool-sr").write_text(SR)
    found = await probe_storage(share)
    assert found.sr_uuid == SR
    assert 0 < found.free_bytes < found.total_bytes
    assert [*temporary.iterdir()] == []
    away = await probe_storage(ProbeStorage(location="nas:/away"))
    assert "Connection refused" in away.error


@pytest.mark.skipif(not CAN_MOUNT, reason="nothing can be mounted here")
async def test_a_share_that_stays_mounted_fails_the_probe_and_keeps_its_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, temporary, umount = (tmp_path / x for x in ("server/vms/disk", "temporary", "umount"))
    disk.parent.mkdir(parents=True)
    disk.touch()
    temporary.mkdir()
    umount.write_text("#!/bin/sh\necho target is busy >&2; exit 32\n")
    umount.chmod(0o755)
    monkeypatch.setattr("tempfile.tempdir", str(temporary))
    fake_nfs_mount(tmp_path / "server", monkeypatch)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    try:
        assert "busy" in (await probe_storage(ProbeStorage(location="nas:/vms"))).error
    finally:
        umount.unlink()
        unmount(next(temporary.iterdir()))
    assert disk.exists()


async def test_a_directory_probe_reports_only_whether_it_is_an_sr(tmp_path: Path) -> None:
    secret, folder = tmp_path / "secret", ProbeStorage(location=str(tmp_path))
    secret.write_text(SR)
    (tmp_path / ".vmpool-sr").symlink_to(secret)
    assert "link" in (await probe_storage(folder)).error
    (tmp_path / ".vmpool-sr").unlink()
    (tmp_path / ".vmpool-sr").write_text("root:x:0:0:root:/root:/bin/bash")
    found = await probe_storage(folder)
    assert (found.sr_uuid, found.error) == ("", "")
    assert "does not exist" in (await probe_storage(ProbeStorage(location=f"{tmp_path}/x"))).error


async def test_the_exports_of_a_server_are_listed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked, command = ProbeStorage(server="nas"), tmp_path / "showmount"
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    for script, found in (
        (
            'echo "/export/with space  10.0.0.0/24,nas2"; echo "/isos *"',
            StorageProbeResult(shares={"/export/with space": "10.0.0.0/24,nas2", "/isos": "*"}),
        ),
        (
            'echo "clnt_create: RPC: Unable to receive" >&2; exit 1',
            StorageProbeResult(
                error="cannot list the NFS exports of nas: clnt_create: RPC: Unable to receive"
            ),
        ),
    ):
        command.write_text(f"#!/bin/sh\n{script}\n")
        command.chmod(0o755)
        assert await probe_storage(asked) == found
