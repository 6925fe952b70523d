"""Temporary trust in another pool's CA, for the cross-pool migration of one VM.

libvirt and QEMU read their trusted CAs and revocation lists from files that apply to all guests.
These files contain the pool's own CA, and this module appends the other pool's CA for the duration
of the migration. The machine service writes the same files, and preserves the appended entries.

An entry that remains after a crash, or for a guest that never arrives, is removed once the leader
no longer expects the VM.
"""

import asyncio
import fcntl
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Final

import anyio
import anyio.to_thread
import structlog

from shared.images.options import TLS_DIRECTORY
from shared.limits.names import is_uuid, validate
from shared.process.files import write_atomically
from shared.protocol.authorities import validate_authority
from shared.protocol.certificate import HostCa
from shared.protocol.codec import DecodeError, decode, encode
from shared.protocol.migration import IncomingVmPermit
from shared.tls.contexts import CRL_NAME, GUESTS_CA_FILE, LIBVIRT_CRL_NAME, TlsSettings

# A subdirectory of the agent's data directory, with one file per VM.
CA_DIRECTORY: Final = "foreign"
CA_FILES: Final = (GUESTS_CA_FILE, Path(TLS_DIRECTORY, "ca-cert.pem"))
CRL_FILES: Final = (GUESTS_CA_FILE.with_name(CRL_NAME), Path(TLS_DIRECTORY, "ca-crl.pem"))
CLEANUP_INTERVAL_S: Final = 60.0
ROOT: Final = Path("/")

# Returns the expected arrivals of a VM on this host, or None if no leader responds.
QueryArrivals = Callable[[str], Awaitable[tuple[IncomingVmPermit, ...] | None]]

log = structlog.get_logger(__name__)


@contextmanager
def foreign_ca_additions(data_dir: Path) -> Iterator[dict[Path, bytes]]:
    """Yield the bytes to append to each CA and CRL file, by path relative to the root.

    `data_dir` is the agent's data directory. It is locked while the block runs, so that the agent
    cannot change the files. The result is empty if the machine has no agent.
    """
    if not data_dir.exists():  # This machine has no agent.
        yield {}
        return
    with _lock_directory(data_dir):
        yield _additions(data_dir)


@contextmanager
def _lock_directory(data: Path) -> Iterator[None]:
    descriptor = os.open(data, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _additions(data: Path) -> dict[Path, bytes]:
    """Return the foreign certificates or CRLs to append to each file, by relative path."""
    found = dict.fromkeys(_read_trusted_cas(data).values())
    certificates = "".join(each.certificate for each in found).encode()
    revoked = "".join(each.revoked for each in found).encode()
    paths = {**dict.fromkeys(CA_FILES, certificates), **dict.fromkeys(CRL_FILES, revoked)}
    return {path.relative_to(ROOT): content for path, content in paths.items()}


def _read_trusted_cas(data: Path) -> dict[str, HostCa]:
    """Return the trusted foreign CA of each VM, by VM UUID. Corrupt files are deleted."""
    found = {}
    for file in sorted((data / CA_DIRECTORY).glob("*")):
        try:
            found[file.name] = decode(file.read_bytes(), HostCa)
        except DecodeError:  # The file was only partly written.
            file.unlink()
    return found


class ForeignAuthorities:
    """The CAs of other pools that this host currently trusts for migrations.

    Args:
        tls: names the pool's own CA. Without one, no foreign CA is ever added.
        data: the agent's data directory.
        root: the root directory under which the files of libvirt and QEMU are located.
    """

    def __init__(self, tls: TlsSettings, data: Path, root: Path = ROOT) -> None:
        self._tls, self._data, self._root = tls, data, root
        self._in_use: list[str] = []
        self._unexpected: set[str] = set()
        self._update_lock = asyncio.Lock()

    @asynccontextmanager
    async def trust(
        self, vm_uuid: str, authority: HostCa, *, keep_trusted: bool
    ) -> AsyncIterator[None]:
        """Trust `authority` for the migration of a VM while the block runs.

        With `keep_trusted`, the CA remains trusted afterwards, until the leader no longer expects
        the VM. Nothing is done if `authority` is empty, or if this pool has no CA.

        Raises:
            InvalidValue: `authority` is not a valid CA, or `vm_uuid` is not a UUID.
        """
        if authority == HostCa() or not self._tls.authority:
            yield
            return
        name = validate(vm_uuid, is_uuid, "uuid")
        self._in_use.append(name)
        try:
            await self._update({name: encode(validate_authority(authority))})
            yield
        finally:
            self._in_use.remove(name)
            if not keep_trusted:
                await self._update({name: b""})

    async def run_cleanup(self, query_arrivals: QueryArrivals) -> None:
        """Call `remove_stale` every CLEANUP_INTERVAL_S, until cancelled."""
        while True:
            await self.remove_stale(query_arrivals)
            await asyncio.sleep(CLEANUP_INTERVAL_S)

    async def remove_stale(self, query_arrivals: QueryArrivals) -> None:
        """Stop trusting the CAs of VMs that the leader no longer expects on this host.

        A CA is removed only after two consecutive calls have found its VM unexpected. It is
        retained while a `trust` block uses it, or if no leader responds.
        """
        unexpected = set()
        async with self._update_lock:  # A file that is being written would count as corrupt.
            names = list(_read_trusted_cas(self._data))
        for name in names:
            if name not in self._in_use and await query_arrivals(name) == ():
                unexpected.add(name)
        stale = unexpected & self._unexpected - {*self._in_use}
        if stale:
            await self._update(dict.fromkeys(stale, b""))
        self._unexpected = unexpected

    async def _update(self, files: Mapping[str, bytes]) -> None:
        """Call `_write_files` in a thread, because a slow disk must not delay lease renewals."""
        with anyio.CancelScope(shield=True):
            async with self._update_lock:
                await anyio.to_thread.run_sync(self._write_files, files)

    def _write_files(self, files: Mapping[str, bytes]) -> None:
        """Store the encoded CA of each VM, and rewrite the files of libvirt and QEMU.

        `files` is keyed by VM UUID. The value b"" removes the VM's CA. Each CA file is replaced
        with the pool's own CA followed by all stored foreign CAs. The CRL files are rebuilt
        likewise, but only if the pool has a CRL. The data directory is locked meanwhile.
        """
        with _lock_directory(self._data):
            (self._data / CA_DIRECTORY).mkdir(exist_ok=True)
            for name, content in files.items():
                file = self._data / CA_DIRECTORY / name
                file.write_bytes(content) if content else file.unlink(missing_ok=True)
            pool_ca_file = Path(self._tls.authority)
            crl_file = pool_ca_file.with_name(CRL_NAME)
            texts = dict.fromkeys(CA_FILES, pool_ca_file.read_bytes())
            if crl_file.exists():  # Without the pool's own CRL, no CRLs are checked.
                texts |= dict.fromkeys(CRL_FILES, crl_file.read_bytes())
            if (libvirt_crl_file := pool_ca_file.with_name(LIBVIRT_CRL_NAME)).exists():
                texts[GUESTS_CA_FILE.with_name(CRL_NAME)] = libvirt_crl_file.read_bytes()
            additions = _additions(self._data)
            for path, text in texts.items():
                relative = path.relative_to(ROOT)
                write_atomically(self._root / relative, text + additions[relative], mode=0o644)
        log.info("foreign_authorities.changed", vms=[*files])


# For a host without the migration proxy, where libvirt accepts migrations directly.
NO_FOREIGN_CAS: Final = ForeignAuthorities(TlsSettings(), Path())
