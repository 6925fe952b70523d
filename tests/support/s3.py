"""Restic repositories for tests and benchmarks, in a directory or on a local S3 server."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.minio import use_installed_minio
from tests.support.parallel import free_port
from tests.support.pool import until
from vmpool.backup.targets.repository_files import repository_files
from vmpool.backup.targets.target import resolve_target

PASSWORD: Final = "secret"
KEY: Final = "administrator"

use_installed_minio()


def create_repository(directory: Path) -> None:
    """Create an empty repository with the password PASSWORD, which opens without a delay."""
    for name in ("data", "index", "keys", "locks", "snapshots"):
        (directory / name).mkdir(parents=True)
    config = {"version": 2, "id": os.urandom(32).hex(), "chunker_polynomial": "3da3358b4dc173"}
    for path, content in repository_files(PASSWORD, os.urandom(64), config).items():
        (directory / path).write_bytes(content)


def has_s3_server() -> bool:
    """Return whether `s3_repository` can run on this machine."""
    return all(map(shutil.which, ("minio", "restic", "curl")))


@contextmanager
def s3_server(directory: Path, address: str = "127.0.0.1") -> Iterator[str]:
    """Run MinIO, and yield its URL. Its access key and its secret key are KEY."""
    port = free_port()
    addresses = ("--address", f"{address}:{port}", "--console-address", "127.0.0.1:0")
    words = ["minio", "server", *addresses, str(directory / "objects")]
    settings = {"MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": KEY, "MINIO_UPDATE": "off"}
    url = f"http://{address}:{port}"
    with (
        (directory / "s3.log").open("w") as log,
        subprocess.Popen(words, env=os.environ | settings, stdout=log, stderr=log) as server,
    ):
        try:
            until(lambda: not _curl(url).returncode, what="the S3 server lists its buckets")
            yield url
        finally:
            server.kill()


@contextmanager
def s3_repository(directory: Path) -> Iterator[str]:
    """Run an S3 server, and yield the name of an empty repository on it.

    The credentials are in this process's environment during the block.
    """
    with s3_server(directory) as server, pytest.MonkeyPatch.context() as patch:
        url = f"{server}/vms-{server.rpartition(':')[2]}"
        for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY"):
            patch.setenv(f"AWS_{name}", KEY)
        patch.setenv("RESTIC_PASSWORD", PASSWORD)
        patch.setenv("RESTIC_CACHE_DIR", str(directory / "cache"))
        until(lambda: not _curl("-X", "PUT", url).returncode, what="the S3 server has a bucket")
        create_repository(empty := directory / "empty")
        for file in (empty / "config", *(empty / "keys").iterdir()):
            _curl("-T", str(file), f"{url}/{file.relative_to(empty)}").check_returncode()
        yield f"s3:{url}"


def stored_bytes(repository: str) -> int:
    """Return the total size of the objects of an `s3_repository`."""
    listed = _curl(repository.removeprefix("s3:")).stdout
    assert "<IsTruncated>false" in listed
    return sum(map(int, re.findall(r"<Size>(\d+)</Size>", listed)))


def _curl(*words: str) -> subprocess.CompletedProcess[str]:
    signature = ("--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{KEY}:{KEY}")
    options = ("-fsS", "--noproxy", "*", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD")
    command = ("curl", *options, *signature, *words)
    return subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)


@contextmanager
def staging_in(directory: Path, repository: str) -> Iterator[None]:
    """Make all processes use `directory` as the staging directory of an S3 target."""
    link = resolve_target(repository).directory
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(directory)
    try:
        yield
    finally:
        link.unlink()
