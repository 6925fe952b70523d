"""Handles the master's requests to export snapshots over NBD."""

import asyncio
import contextlib
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import structlog

from host_agent.shell.ports.storage import Storage
from host_agent.shell.transfers.exported_images import activate_for_reading
from host_agent.shell.transfers.nbd_server import NbdServer
from shared.protocol.requests.nbd import (
    ExportByNbd,
    NbdExported,
    NbdRefused,
    NbdRenewed,
    NbdRequest,
    NbdResponse,
    RenewNbd,
)
from shared.tls.contexts import TlsSettings
from shared.xenapi.errors import SrBackendFailure, XenApiError

log = structlog.get_logger(__name__)


class NbdExports:
    """Creates and renews the NBD exports of one host at the master's request."""

    def __init__(
        self, storage: Storage, server: NbdServer, certificate: Path, *, accepts_plain: bool
    ) -> None:
        self._storage, self._server = storage, server
        self._certificate, self._accepts_plain = certificate, accepts_plain

    async def handle(self, request: NbdRequest) -> NbdResponse:
        """Export a disk or renew existing exports. A failure is returned as `NbdRefused`.

        A renewal extends all exports of `request.sessions`. The response to an export has the TCP
        port, the export's secret name, the host's certificate with its subject name, and whether
        plain connections are accepted.
        """
        if isinstance(request, RenewNbd):
            self._server.renew(request.sessions)
            return NbdRenewed()
        try:
            return await self._export(request)
        except XenApiError as error:
            return NbdRefused(error_info=tuple(error.description))
        except OSError as error:
            log.warning("nbd.not_exported", why=str(error))
            refusal = SrBackendFailure(str(error.errno or ""), "", str(error))
            return NbdRefused(error_info=tuple(refusal.description))

    async def _export(self, request: ExportByNbd) -> NbdExported:
        disk = request.disk
        names = (disk.storage, disk.location, disk.format, disk.layers)
        find = partial(self._storage.image_options, *names)
        activate = partial(activate_for_reading, self._storage, disk)
        async with activate():
            await find()  # Raises if the disk does not exist.
        port, name = await self._server.export(
            find, request.session, layers=disk.layers, owner=request.owner, activate=activate
        )
        certificate = await asyncio.to_thread(self._certificate.read_text)
        return NbdExported(
            port=port,
            name=name,
            certificate=certificate,
            subject=_subject_name(certificate),
            accepts_plain=self._accepts_plain,
        )


def _subject_name(certificate: str) -> str:
    """Return a PEM certificate's first DNS name, or else its common name, or ""."""
    from cryptography import x509  # noqa: PLC0415 - only hosts with TLS need it
    from cryptography.x509.oid import NameOID  # noqa: PLC0415

    parsed = x509.load_pem_x509_certificate(certificate.encode())
    with contextlib.suppress(x509.ExtensionNotFound):
        names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        if found := names.get_values_for_type(x509.DNSName):
            return str(found[0])
    common = parsed.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(common[0].value) if common else ""


@contextlib.contextmanager
def nbd_exports(
    storage: Storage, *, listen: str, port: int, tls: TlsSettings, accepts_plain: bool
) -> Iterator[NbdExports]:
    """Yield a host's `NbdExports`, and close all exports after the block.

    With `accepts_plain`, clients may also connect without TLS.
    """
    server = NbdServer(
        listen=listen, port=port, tls=tls.server_context, accepts_plain=accepts_plain
    )
    try:
        yield NbdExports(storage, server, Path(tls.certificate), accepts_plain=accepts_plain)
    finally:
        server.close()
