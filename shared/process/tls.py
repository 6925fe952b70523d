"""TLS between the machines of a pool: whom they trust, and certificates that are replaced while a program runs."""

import asyncio
import contextlib
import ssl
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import structlog

from shared.process.certificates import lacking_in
from shared.process.revoked import reject_revoked

LOOK_S: Final = 10.0
REVOKED_NAME: Final = "cacrl.pem"
# Next to it: the list for libvirt, which also names QEMU's certificates.
LIBVIRT_REVOKED_NAME: Final = "libvirt-crl.pem"
# Where libvirt finds by whom the hosts are certified with which it exchanges guests: the pool's authority, and other pools'.
GUESTS_CA_FILE: Final = Path("/etc/pki/CA/cacert.pem")

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsSettings:
    """Paths of a program's PEM certificate (chain), its key, and the authority that it trusts; "" for none."""

    certificate: str = ""
    key: str = ""
    authority: str = ""

    @property
    def is_mutual(self) -> bool:
        """Whether both ends can show a certificate."""
        return bool(self.certificate and self.key and self.authority)

    def warn(self) -> None:
        """Log what clients may refuse these certificates for; they are used nevertheless."""
        for file in filter(None, (self.certificate, self.authority)):
            # One that cannot be read is the matter of whoever uses it.
            with contextlib.suppress(OSError, ValueError):
                if lacks := lacking_in(Path(file).read_bytes()):
                    log.warning("tls.certificate_outdated", file=file, lacks=lacks)

    def client(self) -> ssl.SSLContext | None:
        """Return the context for connections to servers of the pool; None where no authority is named.

        The context reloads the authority's file when that changes, so it survives a renewal.
        It rejects revoked certificates.

        Raises:
            OSError: a file cannot be read, or is no certificate.
        """
        return _ReloadingContext.trusting(Path(self.authority)) if self.authority else None

    def server(self) -> ssl.SSLContext | None:
        """Return the context for clients that need no certificate; None without an own one.

        Raises:
            OSError: a file cannot be read, or is no certificate.
        """
        if not (self.certificate and self.key):
            return None
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(self.certificate, self.key)
        # Whoever sends a disk looks meanwhile whether it is refused, and would take a session ticket for the answer.
        context.num_tickets = 0
        return context

    def mutual(self, purpose: ssl.Purpose) -> ssl.SSLContext | None:
        """Return a context in which both ends show a certificate of the authority; None unless all files are named.

        `purpose` is the other end's: CLIENT_AUTH makes a server's context.

        Raises:
            OSError: a file cannot be read, or is no certificate.
        """
        if not self.is_mutual:
            return None
        context = ssl.create_default_context(purpose, cafile=self.authority)
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_cert_chain(self.certificate, self.key)
        self._refuse_revoked(context)
        return context

    @property
    def _revoked(self) -> Path:
        """Where libvirt, too, finds the authority's list of revoked certificates; there is none before the first."""
        return Path(self.authority).with_name(REVOKED_NAME)

    def _refuse_revoked(self, context: ssl.SSLContext) -> None:
        if self._revoked.exists():
            context.load_verify_locations(self._revoked)
            context.verify_flags |= ssl.VerifyFlags.VERIFY_CRL_CHECK_LEAF

    async def follow(self, *contexts: ssl.SSLContext, look_s: float = LOOK_S) -> None:
        """Load the certificate into the contexts whenever its file changes, until cancelled; and whom else to trust or not.

        New connections then get it; those that are open go on. An authority that is trusted no more stays in the contexts.
        """
        files = [Path(self.certificate)]
        if self.authority:
            files += [Path(self.authority), self._revoked]
        seen: list[int] = []
        # The files may have been replaced since the contexts were created.
        with contextlib.suppress(OSError):
            now = [_changed(file) for file in files]
            self._load_into(contexts)
            seen = now
        while True:
            await asyncio.sleep(look_s)
            if (now := [_changed(file) for file in files]) == seen:
                continue
            try:
                self._load_into(contexts)
            except OSError as error:  # its key may not be there yet
                log.warning("tls.not_renewed", certificate=self.certificate, error=str(error))
            else:
                seen = now
                log.info("tls.renewed", certificate=self.certificate)
                self.warn()

    def _load_into(self, contexts: Iterable[ssl.SSLContext]) -> None:
        for context in contexts:
            context.load_cert_chain(self.certificate, self.key)
            if context.verify_mode is ssl.CERT_REQUIRED:
                context.load_verify_locations(self.authority)
                self._refuse_revoked(context)


class _ReloadingContext(ssl.SSLContext):
    """A client context that reloads its CA file before a handshake if the file has changed."""

    _file: Path
    _loaded_mtime_ns: int

    @classmethod
    def trusting(cls, file: Path) -> "_ReloadingContext":
        """Return a context like `ssl.create_default_context(cafile=file)`."""
        context = cls(ssl.PROTOCOL_TLS_CLIENT)
        context._file, context._loaded_mtime_ns = file, _changed(file)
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
            if (mtime_ns := _changed(self._file)) != self._loaded_mtime_ns:
                self.load_verify_locations(self._file)
                self._loaded_mtime_ns = mtime_ns


def names_of(connection: asyncio.StreamWriter) -> tuple[str, ...]:
    """Return the names and addresses in the certificate that the other end has shown; empty if it has shown none."""
    shown = connection.get_extra_info("peercert") or {}
    return tuple(name for _, name in shown.get("subjectAltName", ()))


def _changed(file: Path) -> int:
    return file.stat().st_mtime_ns if file.exists() else 0
