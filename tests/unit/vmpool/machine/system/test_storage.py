"""A shared directory must not be local to a machine, and must be the same on all of them."""

import tomllib
from pathlib import Path

import msgspec
import pytest

from shared.images.chains import SR_MARKER
from shared.storage.drivers.directory import mount_point_of
from tests.support.nfs import CAN_MOUNT, fake_nfs_mount
from vmpool.machine.config.machine_files import AGENT, Identity, machine_files, with_storage
from vmpool.machine.config.plan import (
    DeployError,
    Machine,
    admit,
    merge,
    new_plan,
    with_changed_storage,
    with_relocated_storage,
    with_shared_storage,
)
from vmpool.machine.joining.messages import StorageRequest
from vmpool.machine.joining.plan_store import PlanStore
from vmpool.machine.joining.server import handle_storage_request
from vmpool.machine.system.storage import (
    set_up_shared_storage,
    why_marker_missing,
    why_unusable,
    write_marker,
)

POOL = new_plan("lab", 1).authority.fingerprint


def test_a_local_directory_must_be_allowed_explicitly(tmp_path: Path) -> None:
    folder = tmp_path / "vms"
    with pytest.raises(DeployError, match="does not exist: mount it first"):
        write_marker(str(folder), POOL)
    folder.mkdir()
    with pytest.raises(DeployError, match="own disk"):
        write_marker(str(folder), POOL)
    assert not [*folder.iterdir()]
    write_marker(str(folder), POOL, allow_local=True)
    assert why_marker_missing(str(folder), POOL) == ""


def test_the_marker_distinguishes_the_shared_directory_from_a_local_one(tmp_path: Path) -> None:
    write_marker(str(tmp_path), new_plan("lab", 1).authority.fingerprint, allow_local=True)
    assert why_marker_missing(str(tmp_path), POOL) == f"{tmp_path} is a different directory here"
    assert why_marker_missing(f"{tmp_path}/x", POOL) == f"{tmp_path}/x is missing"


def test_a_new_pool_refuses_the_storage_of_another_pool(tmp_path: Path) -> None:
    for _attempt in range(2):  # A failed `pool init` leaves its marker, but no SR.
        set_up_shared_storage(new_plan("lab", 1), str(tmp_path), allow_local=True)
    (tmp_path / "storage").mkdir()
    (tmp_path / "storage" / SR_MARKER).write_text("6e1a9a52-7f0b-4c57-9d55-0d5c3c1f8a10")
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(DeployError, match="another pool"):
        set_up_shared_storage(new_plan("lab", 1), str(tmp_path), allow_local=True)
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.skipif(not CAN_MOUNT, reason="nothing can be mounted here")
def test_a_share_is_mounted_only_for_the_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_nfs_mount(tmp_path, monkeypatch)
    with pytest.raises(DeployError, match="nas:/vms cannot be mounted"):
        write_marker("nas:/vms", POOL)
    (tmp_path / "vms").mkdir()
    (tmp_path / "vms/disk").touch()
    write_marker("nas:/vms", POOL)
    assert why_marker_missing("nas:/vms", POOL) == ""
    assert (tmp_path / "vms/disk").exists()


def test_the_doctor_reports_a_directory_that_is_not_the_shared_one(
    tmp_path: Path,
) -> None:
    shared, file = tmp_path / "vms", tmp_path / "plan.json"
    plan = with_shared_storage(new_plan("lab", 1), str(shared))
    file.write_bytes(msgspec.json.encode(plan))

    def found() -> str:
        return (why_unusable(f"{shared}/storage", file) or ("can be used",))[0]

    assert found().endswith("is missing or cannot be written")
    (shared / "storage").mkdir(parents=True)
    assert found().endswith("is not the same directory as on the pool's other machines")
    write_marker(str(shared), plan.authority.fingerprint, allow_local=True)
    assert found() == "can be used"
    file.write_bytes(msgspec.json.encode(with_shared_storage(plan, "nas:/vms")))
    assert why_unusable(f"{mount_point_of('nas:/vms')}/storage", file) == (
        "nas:/vms is not mounted",
        "check `journalctl -u vmpool-agent` for the cause",
    )


def test_a_storage_change_reaches_all_machines_and_preserves_manual_settings() -> None:
    machine = Machine(name="n1", address="10.0.0.1")
    plan = admit(new_plan("lab", 1), machine)
    files = machine_files(plan, machine, Identity.new(), {})
    changed = with_changed_storage(with_changed_storage(plan, "/srv/vms"), "nas:/vms")
    for known in (merge(plan, changed), merge(changed, plan)):
        settings = tomllib.loads(with_storage(files[AGENT].decode(), known))
        assert settings["storage_share"] == "nas:/vms"
        assert settings["storage_directory"] == f"{mount_point_of('nas:/vms')}/storage"
        assert settings["storage_shared"] is True
    own = files[AGENT].decode().replace("/var/lib/vmpool/storage", "/data")
    assert with_storage(own, changed) == own


def test_no_setting_keeps_the_former_location_of_relocated_storage() -> None:
    machine = Machine(name="n1", address="10.0.0.1")
    plan = admit(with_shared_storage(new_plan("lab", 1), "nas1:/vms"), machine)
    text = machine_files(plan, machine, Identity.new(), {})[AGENT].decode()
    moved = merge(plan, with_relocated_storage(plan, plan.shared_directory, "nas2:/vms"))
    expected = text.replace(plan.shared_directory, moved.shared_directory).replace("nas1", "nas2")
    assert with_storage(text, moved) == expected != text


def test_the_storage_location_requires_a_valid_token(tmp_path: Path) -> None:
    store = PlanStore(tmp_path)
    plan = with_shared_storage(new_plan("lab", 1), "nas:/vms")
    (tmp_path / "etc/vmpool").mkdir(parents=True)
    (tmp_path / "etc/vmpool/plan.json").write_bytes(msgspec.json.encode(plan))

    def asked(secret: str) -> bytes:
        return msgspec.json.encode(StorageRequest(secret=secret, master_key="key"))

    assert handle_storage_request(store, asked(store.new_token()), "").folder == "nas:/vms"
    with pytest.raises(DeployError):
        handle_storage_request(store, asked("guessed"), "")
