"""--from accepts the value of a named schedule's --to, and finds or names the schedule's store."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.support.s3 import has_s3_server, s3_repository
from vmpool.backup.store.directory import Store
from vmpool.backup.targets.discovery import find_stores
from vmpool.backup.targets.s3_requests import list_subdirectories, put_object, signed_headers
from vmpool.backup.targets.target import resolve_target
from vmpool.cli.backup.options import parse_exact_source, parse_source
from vmpool.client.errors import NotFound, UsageError


def test_the_only_store_in_a_directory_is_found_but_not_pruned(tmp_path: Path) -> None:
    Store(tmp_path / "nightly").initialize()
    (tmp_path / "photos").mkdir()
    assert parse_source(str(tmp_path)).name == str(tmp_path / "nightly")
    with pytest.raises(NotFound, match=f"--from: {tmp_path}/nightly$"):
        parse_exact_source(str(tmp_path))


def test_several_stores_are_named(tmp_path: Path) -> None:
    for name in ("hourly", "nightly"):
        Store(tmp_path / name).initialize()
    with pytest.raises(NotFound, match=f"{tmp_path}/hourly, {tmp_path}/nightly"):
        parse_source(str(tmp_path))


def test_the_store_of_the_unnamed_schedule_takes_precedence(tmp_path: Path) -> None:
    for directory in (tmp_path, tmp_path / "nightly"):
        Store(directory).initialize()
    assert parse_source(str(tmp_path)).name == str(tmp_path)


def test_an_nfs_share_must_be_mounted() -> None:
    with pytest.raises(UsageError, match="Mount it"):
        parse_source("nas:/backups")


@pytest.mark.skipif(not has_s3_server(), reason="needs restic and an S3 server")
def test_repositories_are_found_below_a_path_in_a_bucket(tmp_path: Path) -> None:
    with s3_repository(tmp_path) as bucket:
        resolve_target(f"{bucket}/vms/offsite").initialize()
        assert parse_source(f"{bucket}/vms").name == f"{bucket}/vms/offsite"
        put_object(f"{bucket}/vm.backups/web/config", b"not a store of its own")
        assert list_subdirectories(f"{bucket}/vm.backups") == ["web"]
        assert find_stores(resolve_target(bucket)) == (True, [])
        assert find_stores(resolve_target(f"{bucket}-missing")) == (False, [])


def test_requests_are_signed_like_amazons_example(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AWS_SESSION_TOKEN", raising=False)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY")
    url = "https://examplebucket.s3.amazonaws.com/?max-keys=2&prefix=J"
    headers = signed_headers(url, "us-east-1", datetime(2013, 5, 24, tzinfo=UTC))
    signature = "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7"
    assert headers["authorization"].endswith(f"Signature={signature}")
