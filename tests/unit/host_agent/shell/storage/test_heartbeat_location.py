"""Hosts exchange their storage heartbeats on the SR that the pool has chosen."""

from pathlib import Path

from host_agent.shell.lease.storage_heartbeat import VolumeHeartbeatStore
from host_agent.shell.storage.files import FileStorage
from host_agent.shell.storage.heartbeat_location import HeartbeatLocation
from shared.images.chains import SR_MARKER
from shared.protocol.messages import HostDependencies
from shared.protocol.sr_access import HEARTBEAT_VOLUME, HEARTBEAT_VOLUME_SIZE
from shared.protocol.storage import StorageConfig
from shared.storage.luns import SHARED_GROUP_PREFIX
from tests.support.storage import SR_UUID


def chosen(directory: Path) -> HostDependencies:
    directory.mkdir(exist_ok=True)
    (directory / SR_MARKER).write_text(SR_UUID)
    sr = StorageConfig(sr_uuid=SR_UUID, type="nfs", device_config={"location": str(directory)})
    return HostDependencies(srs=(sr,), heartbeat_sr=SR_UUID)


async def test_the_heartbeat_follows_its_sr_and_survives_a_restart(tmp_path: Path) -> None:
    a, b = (HeartbeatLocation(x, tmp_path / x, shared_directory="") for x in "ab")
    for name in ("old", "new"):
        a.follow(chosen(tmp_path / name))
        assert await a.exchange(name.encode(), ["b"]) == {}
        b.follow(chosen(tmp_path / name))
        assert await b.exchange(b"b", ["a"]) == {"a": name.encode()}
    await b.save()
    restarted = HeartbeatLocation("b", tmp_path / "b", shared_directory="")
    assert await restarted.exchange(b"b", ["a"]) == {"a": b"new"}


async def test_a_configured_heartbeat_does_not_move(tmp_path: Path) -> None:
    location = HeartbeatLocation("a", tmp_path / "a", shared_directory=str(tmp_path))
    location.follow(chosen(tmp_path / "added"))
    await location.exchange(b"a", [])
    assert (tmp_path / "hosts/a").exists()


async def test_a_lun_with_a_lower_uuid_does_not_take_the_heartbeat(tmp_path: Path) -> None:
    volumes = [tmp_path / f"{SHARED_GROUP_PREFIX}{uuid}" / HEARTBEAT_VOLUME for uuid in "12"]
    for volume in volumes:
        volume.parent.mkdir()
        volume.write_bytes(bytes(HEARTBEAT_VOLUME_SIZE))
    await VolumeHeartbeatStore(tmp_path, "a", "2").exchange(b"record", [])
    assert [b"record" in volume.read_bytes() for volume in volumes] == [False, True]


async def test_a_destroyed_sr_keeps_no_heartbeats(tmp_path: Path) -> None:
    location = HeartbeatLocation("a", tmp_path / "a", shared_directory="")
    location.follow(dependencies := chosen(tmp_path / "sr"))
    await location.exchange(b"a", [])
    await FileStorage().detach(dependencies.srs[0], is_final=True)
    await location.exchange(b"a", [])
    assert [*(tmp_path / "sr").iterdir()] == []
