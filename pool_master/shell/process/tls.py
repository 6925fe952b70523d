"""The TLS contexts and certificates of the API server.

A master always has a default certificate, which is normally from the pool's CA. An administrator's
certificate is served in addition, so the pool's own services never depend on it
(docs/design/access-control.md#certificates-and-forwarding).
"""

import asyncio
import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.x509.oid import NameOID

from pool_master.config import MasterConfig
from pool_master.core.state.pool_record import TlsCertificate
from shared.tls.certificates import CertificateFiles
from shared.tls.contexts import RELOAD_POLL_INTERVAL_S, TlsSettings
from shared.tls.key_pairs import load_key_pair, read_chain, read_chain_as_pem

# The API's files from the pool's CA, in the directory of `tls_ca_file`.
POOL_CERTIFICATE_NAME: Final = "api-certificate.pem"
POOL_KEY_NAME: Final = "api-key.pem"

log = structlog.get_logger(__name__)


def server_context(files: CertificateFiles) -> ssl.SSLContext:
    """Return a server TLS context that requires TLS 1.2 or later, as xapi does."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    load_key_pair(context, files.certificate, files.key)
    return context


def read_certificate_info(files: CertificateFiles) -> TlsCertificate:
    """Return the validity period and fingerprints of the server certificate in `files`."""
    certificate = read_chain(files.certificate)[0]
    return TlsCertificate(
        not_before=certificate.not_valid_before_utc,
        not_after=certificate.not_valid_after_utc,
        fingerprint_sha256=certificate.fingerprint(hashes.SHA256()).hex(":").upper(),
        fingerprint_sha1=certificate.fingerprint(hashes.SHA1()).hex(":").upper(),  # noqa: S303 - as in XenAPI
    )


def configured_certificates(
    config: MasterConfig,
) -> tuple[CertificateFiles | None, CertificateFiles | None]:
    """Return the API's default certificate and the administrator's additional one, if they exist.

    `tls_certificate` is the default unless the machine has another one from the pool's CA.
    """
    if not (config.uses_tls and config.tls_certificate):
        return None, None
    named = CertificateFiles(certificate=Path(config.tls_certificate), key=Path(config.tls_key))
    directory = Path(config.tls_ca_file).parent
    own = CertificateFiles(
        certificate=directory / POOL_CERTIFICATE_NAME, key=directory / POOL_KEY_NAME
    )
    has_both = (
        config.tls_ca_file and own.certificate != named.certificate and own.certificate.exists()
    )
    return (own, named) if has_both else (named, None)


def read_names(pem: bytes) -> tuple[list[str], list[str]]:
    """Return the DNS names, in lower case, and the IP addresses of a server certificate."""
    certificate = x509.load_pem_x509_certificates(pem)[0]
    try:
        found = [*certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value]
    except x509.ExtensionNotFound:
        found = []
    common = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    names = [x.value for x in found if isinstance(x, x509.DNSName)] or [
        str(x.value) for x in common
    ]
    addresses = [str(x.value) for x in found if isinstance(x, x509.IPAddress)]
    return [name.lower() for name in names if name not in addresses], addresses


@dataclass(frozen=True, slots=True)
class _Loaded:
    pem: bytes
    context: ssl.SSLContext
    info: TlsCertificate
    names: list[str]
    addresses: list[str]


class AdminCertificate:
    """An administrator's certificate, which is served by Server Name Indication (SNI).

    A client that connects by address sends no name. It gets this certificate if that contains an IP
    address. While the files are unusable, the last usable certificate is served, if there was one.

    Attributes:
        selecting_context: the server context that serves this certificate, or that of `default`.
    """

    def __init__(self, files: CertificateFiles, default: ssl.SSLContext) -> None:
        self._files, self._default = files, default
        self._loaded: _Loaded | None = None
        self._error = ""
        self.selecting_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.selecting_context.minimum_version = default.minimum_version
        self.selecting_context.sni_callback = self._select
        self.reload()

    @property
    def info(self) -> TlsCertificate | None:
        """The validity period and fingerprints of the certificate that is being served."""
        return self._loaded.info if self._loaded else None

    @property
    def error(self) -> str:
        """The reason why no certificate is being served, or ""."""
        return "" if self._loaded else self._error

    def has_name(self, name: str) -> bool:
        """Return whether the certificate is valid for a DNS name."""
        name, names = name.lower().removesuffix("."), self._loaded.names if self._loaded else []
        return name in names or f"*.{name.partition('.')[2]}" in names

    def _select(
        self, connection: ssl.SSLObject | ssl.SSLSocket, name: str | None, _: object
    ) -> None:
        connection.context = self._default
        if (loaded := self._loaded) and (
            (self.has_name(name) or name in loaded.addresses) if name else loaded.addresses
        ):
            connection.context = loaded.context

    def reload(self) -> None:
        """Load the files if the certificate has changed, and log a new error."""
        file = self._files.certificate
        try:
            pem = read_chain_as_pem(file).encode()
            if self._loaded is None or pem != self._loaded.pem:
                context, info = server_context(self._files), read_certificate_info(self._files)
                self._loaded, self._error = _Loaded(pem, context, info, *read_names(pem)), ""
                log.info("tls.renewed", certificate=str(file))
        except (OSError, ValueError) as error:
            if str(error) != self._error:
                log.warning("tls.not_renewed", certificate=str(file), error=str(error))
            self._error = str(error)

    async def reload_on_change(self) -> None:
        """Poll the files until cancelled."""
        while True:
            await asyncio.sleep(RELOAD_POLL_INTERVAL_S)
            await asyncio.to_thread(self.reload)


class ApiTls:
    """The API's `default` context with the certificate in `files`, and an optional `admin` one."""

    def __init__(self, files: CertificateFiles, admin_files: CertificateFiles | None) -> None:
        self.files, self.default = files, server_context(files)
        self.admin = AdminCertificate(admin_files, self.default) if admin_files else None

    def certificate_info(self) -> TlsCertificate:
        """Describe the administrator's certificate if one is served, or else the default one."""
        return (self.admin.info if self.admin else None) or read_certificate_info(self.files)

    async def reload_on_change(self) -> None:
        """Load renewed certificates until cancelled."""
        settings = TlsSettings(certificate=str(self.files.certificate), key=str(self.files.key))
        async with asyncio.TaskGroup() as group:
            group.create_task(settings.reload_on_change(self.default))
            if self.admin:
                group.create_task(self.admin.reload_on_change())
