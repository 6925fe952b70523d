"""Records the API's certificate when it is renewed while its master leads: clients check its fingerprint."""

from collections.abc import Callable

from pool_master.core.log import events as ev
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import TlsCertificate
from pool_master.shell.log.writer import Proposal, Writer
from shared.process.jobs import periodic
from shared.xenapi.errors import XenApiError


# The files cannot be read while they are being replaced.
@periodic("renewed certificate", every_s=60.0, foreseen=(OSError, ValueError, XenApiError))
async def note_certificate(writer: Writer, shown: Callable[[], TlsCertificate | None]) -> None:
    """Let the pool's record have the certificate that the API shows."""
    certificate = shown()
    if certificate is not None and _renewed(writer.pool, certificate):
        context = writer.context(f"certificate/{certificate.fingerprint_sha256}", "renewal")
        event = ev.CertificateRenewed(certificate=certificate)
        await writer.submit(Proposal.of(context, lambda _: [event]))


def _renewed(pool: Pool, shown: TlsCertificate) -> bool:
    return [known.config for known in pool.certificates.values()] != [shown]
