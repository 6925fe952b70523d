"""TLS contexts for connections within a pool, with certificate reloading at runtime."""

import asyncio
import contextlib
import ssl
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import structlog

from shared.tls.certificates import missing_extensions_in_pem
from shared.tls.key_pairs import load_key_pair
from shared.tls.pem_files import read_pem_file
from shared.tls.revocation_check import reject_revoked

RELOAD_POLL_INTERVAL_S: Final = 10.0
CRL_NAME: Final = "cacrl.pem"
# The CRL for libvirt, in the same directory. It also lists QEMU's certificates.
LIBVIRT_CRL_NAME: Final = "libvirt-crl.pem"
# The CA certificates with which libvirt verifies migration peers: this pool's and other pools'.
GUESTS_CA_FILE: Final = Path("/etc/pki/CA/cacert.pem")

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsSettings:
    """The paths of a service's certificate (chain), private key and trusted CA; "" if unset."""

    certificate: str = ""
    key: str = ""
    authority: str = ""

    @property
    def is_mutual(self) -> bool:
        """Whether all three files are configured, as mutual TLS requires."""
        return bool(self.certificate and self.key and self.authority)

    def warn_if_outdated(self) -> None:
        """Log a warning if the certificate or the CA lacks extensions that strict clients need.

        Expiry is not checked. Unset and unreadable files are skipped.
        """
        for file in filter(None, (self.certificate, self.authority)):
            # An unreadable file is reported by the code that loads it.
            with contextlib.suppress(OSError, ValueError):
                if lacks := missing_extensions_in_pem(read_pem_file(Path(file)).encode()):
                    log.warning("tls.certificate_outdated", file=file, lacks=lacks)

    def client_context(self) -> ssl.SSLContext | None:
        """Return a context for connecting to the pool's servers, or None if no CA is configured.

        The context reloads the CA file when it changes, so it survives a renewal. It rejects
        revoked certificates.

        Raises:
            OSError: The CA file is unreadable or invalid.
        """
        return _ReloadingContext.from_ca_file(Path(self.authority)) if self.authority else None

    def server_context(self) -> ssl.SSLContext | None:
        """Return a server context without client authentication, or None without a key pair.

        Raises:
            OSError: A file is unreadable or invalid.
        """
        if not (self.certificate and self.key):
            return None
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        load_key_pair(context, Path(self.certificate), Path(self.key))
        # A client that uploads a disk polls for an early rejection, and would mistake a session
        # ticket for the response.
        context.num_tickets = 0
        return context

    def mutual_context(self, purpose: ssl.Purpose) -> ssl.SSLContext | None:
        """Return a context for mutual TLS, or None unless all three files are configured.

        `purpose` describes the peer, so CLIENT_AUTH gives a server context.

        If a CRL exists next to the CA file, peers with revoked certificates are rejected.

        Raises:
            OSError: A file is unreadable or invalid.
        """
        if not self.is_mutual:
            return None
        read_pem_file(Path(self.authority))  # Its errors name the file and the cause.
        context = ssl.create_default_context(purpose, cafile=self.authority)
        context.verify_mode = ssl.CERT_REQUIRED
        load_key_pair(context, Path(self.certificate), Path(self.key))
        self._load_crl(context)
        return context

    @property
    def _crl_file(self) -> Path:
        """The path of the CRL, which libvirt also uses. It exists only after a revocation."""
        return Path(self.authority).with_name(CRL_NAME)

    def _load_crl(self, context: ssl.SSLContext) -> None:
        if self._crl_file.exists():
            context.load_verify_locations(self._crl_file)
            context.verify_flags |= ssl.VerifyFlags.VERIFY_CRL_CHECK_LEAF

    async def reload_on_change(
        self, *contexts: ssl.SSLContext, poll_interval_s: float = RELOAD_POLL_INTERVAL_S
    ) -> None:
        """Reload the certificate, CA and CRL into the contexts on each change, until cancelled.

        Only new connections are affected. A CA that is removed from the file stays trusted in these
        contexts.

        The files are also loaded once at the start. A failed reload is logged and retried at the
        next poll. Only contexts that verify their peer receive the CA and the CRL.

        The files' modification times are polled every `poll_interval_s`. A reload after a change is
        logged, and followed by `warn_if_outdated`.
        """
        files = [Path(self.certificate)]
        if self.authority:
            files += [Path(self.authority), self._crl_file]
        loaded_mtimes: list[int] = []
        # The files may have been replaced since the contexts were created.
        with contextlib.suppress(OSError):
            mtimes = [_mtime_ns(file) for file in files]
            self._load_into(contexts)
            loaded_mtimes = mtimes
        while True:
            await asyncio.sleep(poll_interval_s)
            if (mtimes := [_mtime_ns(file) for file in files]) == loaded_mtimes:
                continue
            try:
                self._load_into(contexts)
            except OSError as error:  # The new key may not have been written yet.
                log.warning("tls.not_renewed", certificate=self.certificate, error=str(error))
            else:
                loaded_mtimes = mtimes
                log.info("tls.renewed", certificate=self.certificate)
                self.warn_if_outdated()

    def _load_into(self, contexts: Iterable[ssl.SSLContext]) -> None:
        for context in contexts:
            load_key_pair(context, Path(self.certificate), Path(self.key))
            if context.verify_mode is ssl.CERT_REQUIRED:
                context.load_verify_locations(self.authority)
                self._load_crl(context)


class _ReloadingContext(ssl.SSLContext):
    """A client context that reloads its CA file before a handshake if the file has changed."""

    _file: Path
    _loaded_mtime_ns: int

    @classmethod
    def from_ca_file(cls, file: Path) -> _ReloadingContext:
        """Return a context like `ssl.create_default_context(cafile=file)`.

        The context also rejects revoked certificates (`reject_revoked`).
        """
        read_pem_file(file)  # Its errors name the file and the cause.
        context = cls(ssl.PROTOCOL_TLS_CLIENT)
        context._file, context._loaded_mtime_ns = file, _mtime_ns(file)
        context.verify_flags = ssl.create_default_context(cafile=file).verify_flags
        context.load_verify_locations(file)
        reject_revoked(context, file)
        return context

    def wrap_socket(self, *arguments: Any, **options: Any) -> ssl.SSLSocket:
        self._reload()
        return super().wrap_socket(*arguments, **options)

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        self._reload()
        return super().wrap_bio(*arguments, **options)

    def _reload(self) -> None:
        # The certificates that are loaded already stay in use if the file is unreadable.
        with contextlib.suppress(OSError):
            if (mtime_ns := _mtime_ns(self._file)) != self._loaded_mtime_ns:
                self.load_verify_locations(self._file)
                self._loaded_mtime_ns = mtime_ns


def peer_names(connection: asyncio.StreamWriter) -> tuple[str, ...]:
    """Return the subject alternative names in the peer's certificate, or () if it sent none."""
    certificate = connection.get_extra_info("peercert") or {}
    return tuple(name for _, name in certificate.get("subjectAltName", ()))


def _mtime_ns(file: Path) -> int:
    return file.stat().st_mtime_ns if file.exists() else 0
