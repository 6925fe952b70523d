"""The TLS certificate that this host presents to clients."""

import asyncio
import socket
from pathlib import Path

from host_agent.config import AgentConfig
from shared.protocol.certificate import CertificateResponse, GetCertificate
from shared.tls.certificates import ensure_certificate
from shared.tls.contexts import TlsSettings


class HostCertificate:
    """The host's TLS certificate: the one issued by the pool, or else a generated one.

    A host without a configured certificate generates one at its first start, because backup tools
    require TLS for NBD. `is_generated` is true in that case.
    """

    def __init__(self, config: AgentConfig) -> None:
        self.is_generated = not config.tls_certificate
        certificate, key = config.tls_certificate, config.tls_key
        if self.is_generated:
            generated = ensure_certificate(
                Path(config.data_dir) / "tls", [config.address or socket.gethostname()]
            )
            certificate, key = str(generated.certificate), str(generated.key)
        self.tls = TlsSettings(certificate=certificate, key=key)

    async def show_certificate(self, _request: GetCertificate) -> CertificateResponse:
        """Return the certificate in PEM format, in response to a master's request."""
        pem = await asyncio.to_thread(Path(self.tls.certificate).read_text)
        return CertificateResponse(certificate=pem)
