"""Serves PUT /update, which uploads a new version and starts a rolling update to it.

The body is the concatenation of one Debian package for each release and architecture in the pool.
The parameter `name` lists the file names and `bytes` the lengths, each separated by "/". `in_place`,
`allow_overcommit` and `parallel` have the same meaning as in pool.set_software_update.

A package is accepted only if it is signed by a key that this machine trusts. Each machine verifies
the signature again with its own keys. The packages are stored next to this master's log replica
until the next upload, and the machines download them from there by digest.
"""

import asyncio
import hashlib
import re
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from starlette.requests import Request

from pool_master.core.hosts.update_order import assert_updatable, machines_in_update_order
from pool_master.shell.http.routes import XenServerRoute
from pool_master.shell.transfers.access import TransferAccess, TransferCaller
from pool_master.shell.transfers.http import UploadEndpoint, rechunk
from pool_master.shell.transfers.relay import content_length, stream_body
from pool_master.shell.transfers.scratch import scratch_directory
from pool_master.shell.transfers.streamed_file import StreamedFile
from shared.limits.ranges import UPDATE_BYTES_MAX
from shared.process.files import rename_durably
from shared.protocol.package_versions import from_debian_version
from shared.untrusted.package_signature import SignatureError, assert_signed
from shared.xenapi.errors import ImportFailed
from shared.xenapi.paths import UPDATE_PATH
from shared.xenapi.wording import format_size

# The subdirectory for packages in the master's data directory.
PACKAGES: Final = "packages"
_WRITE_BYTES: Final = 1 << 20
_SETTINGS: Final = ("in_place", "allow_overcommit", "parallel")
_DPKG_DEB: Final = "/usr/bin/dpkg-deb"
_SHOW_OPTIONS: Final = ("--show", "--showformat=${Package} ${Version} ${Architecture}")
_VMPOOL_PACKAGE: Final = re.compile(r"vmpool ([^+ ]+)\+(\S+) (\S+)")
_DPKG_TIMEOUT_S: Final = 60.0


def update_routes(access: TransferAccess, directory: Path, keys: Path) -> list[XenServerRoute]:
    """Return the route for PUT /update.

    Args:
        directory: where the packages are stored.
        keys: the directory with the additional signing keys that root has installed.
    """
    lock = asyncio.Lock()

    async def start_update(caller: TransferCaller, request: Request) -> None:
        async with lock:
            await _start_update(caller, request, directory, keys)

    return [
        XenServerRoute(
            UPDATE_PATH, UploadEndpoint(access, "http/put_update", start_update), methods=["PUT"]
        )
    ]


async def _start_update(
    caller: TransferCaller, request: Request, directory: Path, keys: Path
) -> None:
    """Handle PUT /update: verify the uploaded packages, and start a rolling update to them.

    The packages replace those in `directory`. `keys` is the directory with additional trusted
    signing keys.

    Raises:
        XenApiError: a package is invalid, or the pool's machines cannot be updated to it.
    """
    query = request.query_params
    await asyncio.to_thread(directory.mkdir, exist_ok=True)
    with scratch_directory(directory) as staging:
        version, packages = await _receive_packages(request, staging, keys)
        records = [await caller.call(name) for name in ("host.get_all_records", "pool.get_masters")]
        assert_updatable(machines_in_update_order(*records), version, packages)
        await asyncio.to_thread(_replace_files, directory, staging)
    digests = " ".join(f"{system}={digest}" for system, digest in packages.items())
    settings = {key: query[key] for key in _SETTINGS if key in query}
    update = {"version": version, "packages": digests, **settings}
    await caller.call("pool.set_software_update", caller.pool.record.ref, update)


async def _receive_packages(
    request: Request, directory: Path, keys: Path
) -> tuple[str, dict[str, str]]:
    """Verify the uploaded packages, and store each in `directory` under its SHA-256 digest.

    `keys` is the directory with additional trusted signing keys.

    Returns:
        Their common version, and the digests by system (RELEASE_ARCHITECTURE).

    Raises:
        ImportFailed: the body is too large or does not match `name` and `bytes`, a package is
            invalid or has no trusted signature, or the versions differ.
    """
    length, names = content_length(request), request.query_params.get("name", "").split("/")
    size_texts = request.query_params.get("bytes", str(length)).split("/")
    sizes = [int(each) for each in size_texts if each.isdecimal() and len(each) <= len(str(length))]
    if not 0 < length <= UPDATE_BYTES_MAX or sum(sizes) != length or len(sizes) != len(names):
        raise ImportFailed(
            "send packages whose `name` and `bytes` parameters match the body, at most "
            f"{format_size(UPDATE_BYTES_MAX)} in total"
        )
    body, digests = StreamedFile("the last package", length, stream_body(request.receive)), {}
    for name, size in zip(names, sizes, strict=True):
        temporary = directory / "draft"
        digest = await _write_and_hash(temporary, body.read_chunks(size))
        digests[await asyncio.to_thread(_inspect_package, temporary, name, keys)] = digest
        await asyncio.to_thread(rename_durably, temporary, directory / digest)
    versions = sorted({version for version, _ in digests})
    if len(versions) > 1:
        raise ImportFailed(
            f"the packages have different versions ({' and '.join(versions)}): choose "
            "packages of one version"
        )
    return versions[0], {system: digest for (_, system), digest in digests.items()}


async def _write_and_hash(file: Path, content: AsyncIterator[bytes]) -> str:
    """Write `content` to `file`, and return its SHA-256 digest in hexadecimal."""
    digest = hashlib.sha256()
    with file.open("wb") as opened:
        async for piece in rechunk(content, _WRITE_BYTES):
            digest.update(piece)
            await asyncio.to_thread(opened.write, piece)
    return digest.hexdigest()


def _inspect_package(file: Path, name: str, keys: Path) -> tuple[str, str]:
    """Verify a package, and return its version and its system (RELEASE_ARCHITECTURE).

    Raises:
        ImportFailed: the file is not a complete vmpool package, or has no trusted signature.
    """
    try:
        assert_signed(file, keys)
    except SignatureError as error:
        raise ImportFailed(f"{name} {error}") from None
    metadata, content = (
        subprocess.run(  # noqa: S603 - the system's dpkg-deb, which runs no package code
            [_DPKG_DEB, *options, str(file)],
            capture_output=True,
            check=False,
            timeout=_DPKG_TIMEOUT_S,
        )
        for options in (_SHOW_OPTIONS, ("--contents",))
    )
    match = _VMPOOL_PACKAGE.fullmatch(metadata.stdout.decode(errors="replace"))
    if match is None or content.returncode:
        raise ImportFailed(
            f"{name} is not a complete vmpool package: choose a vmpool_VERSION+….deb that `make "
            "package` has built"
        )
    version, release, architecture = match.groups()
    return from_debian_version(version), f"{release}_{architecture}"


def _replace_files(directory: Path, staging: Path) -> None:
    """Delete the files in `directory`, and move the files from `staging` there."""
    for old in directory.iterdir():
        if old.is_file():
            old.unlink()
    for file in staging.iterdir():
        rename_durably(file, directory / file.name)
