"""The errors of the installed restic are classified, and are shown as plain text."""

import shutil
import socket
from pathlib import Path
from typing import Final

import pytest

from tests.support.s3 import PASSWORD, create_repository, s3_repository
from vmpool.backup.errors import BackupError
from vmpool.backup.targets import restic
from vmpool.backup.targets.restic import NoRepository, ResticFailed, Stalled, run_restic
from vmpool.backup.targets.s3_store import S3Store

pytestmark = pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic")
RETRY: Final = "Load(<data/008fe0972d>, 200047, 0) returned error, retrying after 552ms:"


@pytest.mark.parametrize(
    ("stderr", "is_damage"),
    [
        ("", False),
        ("an error of a future version", False),
        (f"{RETRY} We encountered an internal error, please try again.", False),
        (f"{RETRY} unexpected EOF {RETRY} 502 Bad Gateway", False),
        (f'{RETRY} Get "https://s3/b/data/00/008f": unexpected EOF', False),
        (f"{RETRY} The specified bucket does not exist", False),
        ("ignoring error for /a: open /staging/a: no such file or directory", False),
        (f"{RETRY} timeout cannot dump file: ciphertext verification failed", True),
        (f"{RETRY} The specified key does not exist.", True),
        (f"{RETRY} open /r/data/00/{'0' * 64}: no such file or directory", True),
        (f"{RETRY} ReadFull: unexpected EOF", True),
        ("Fatal: cannot dump file: ReadFull(<data/008fe0972d>): file is too short", True),
        ("Fatal: load <index/4719bf51eb>: invalid data returned", True),
        ("ignoring error for /: id f288eda4 not found in repository", True),
    ],
)
def test_a_failure_is_damage_only_if_restic_found_wrong_or_missing_data(
    stderr: str, is_damage: bool
) -> None:
    assert ResticFailed("", stderr).is_transient != is_damage


def test_a_missing_repository_is_reported_without_json(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RESTIC_PASSWORD", "secret")
    with pytest.raises(NoRepository, match=r"^[^{]*unable to open config file[^}]*$"):
        run_restic(str(tmp_path), "snapshots")


def test_the_response_to_an_unknown_region_is_explained() -> None:
    action = "restic init, s3:s3.amazonaws.com/bucket"
    error = restic._classify_error(action, 1, "client.BucketExists: 400 Bad Request")
    assert "newer restic" in str(error)


def test_a_service_without_a_home_directory_has_a_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("HOME", "XDG_CACHE_HOME", "RESTIC_CACHE_DIR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("RESTIC_PASSWORD", PASSWORD)
    monkeypatch.setattr(restic, "SERVICE_CACHE", tmp_path / "cache/restic")
    monkeypatch.setattr(restic, "CACHE_FREE_BYTES_MIN", 0)
    create_repository(tmp_path / "repository")
    run_restic(str(tmp_path / "repository"), "snapshots", "--no-lock")
    assert [*tmp_path.glob("cache/restic/*/snapshots")]


@pytest.mark.nightly
def test_commands_fail_if_the_server_never_responds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("RESTIC_PASSWORD", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "secret")
    for name in ("STALL_TIMEOUT_S", "PROBE_TIMEOUT_S", "STOP_TIMEOUT_S"):
        monkeypatch.setattr(restic, name, 0.5)
    with socket.create_server(("127.0.0.1", 0)) as server:
        bucket = S3Store(f"s3:http://127.0.0.1:{server.getsockname()[1]}/backups", tmp_path)
        for command in (bucket.initialize, bucket.listing, lambda: bucket.shared.check(0)):
            with pytest.raises(Stalled, match="Check the server"):
                command()


@pytest.mark.nightly
@pytest.mark.timeout(300)
@pytest.mark.skipif(not shutil.which("minio"), reason="needs minio, which checks the keys")
def test_a_missing_bucket_is_created_and_a_wrong_key_is_reported_without_long_retries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with s3_repository(tmp_path) as repository:
        bucket = S3Store(f"{repository}-new/vms", tmp_path / "staging")
        bucket.initialize()
        assert bucket.backups() == []
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "wrong")
        with pytest.raises(BackupError, match="Access Key"):
            bucket.assert_usable(must_exist=True, allow_read_only=False)
