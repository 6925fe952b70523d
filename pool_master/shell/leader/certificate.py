"""Records renewals of the API's TLS certificate, and warns of expiring certificates.

The pool state must have the current certificate, because clients check its fingerprint.
"""

from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Final

from cryptography import x509

from pool_master.core.log import events as ev
from pool_master.core.rules.alerts import active_alert
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import TlsCertificate
from pool_master.shell.leader.alerts import raise_alert, resolve_alerts
from pool_master.shell.log.writer import Proposal, Writer
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.process.periodic_jobs import periodic
from shared.protocol.certificate import HostCa
from shared.schedules.time_zones import format_time
from shared.tls.certificates import CA_WARNING_PERIOD, expiry_warning_period
from shared.xenapi.errors import XenApiError

_ADVICE: Final = {
    catalog.POOL_CA_CERTIFICATE_EXPIRING: (
        "The machines of the pool cannot connect to each other after that. vmpool-machine should"
        " have renewed it: check `journalctl -u vmpool-machine` on the masters. Replace a CA that"
        " you manage yourself."
    ),
    catalog.HOST_SERVER_CERTIFICATE_EXPIRING: (
        "Clients cannot connect after that. Check `journalctl -u vmpool-machine` on the leader."
        " Replace a certificate that you manage yourself; restart the master to renew a"
        " self-signed one."
    ),
}


# The files cannot be read while they are being replaced.
@periodic(
    "recording of certificate renewals", every_s=60.0, expected=(OSError, ValueError, XenApiError)
)
async def record_certificate(
    writer: Writer, api_certificate: Callable[[], TlsCertificate | None]
) -> None:
    """Record the API's certificate in the pool state if it has changed."""
    certificate = api_certificate()
    if certificate is not None and _is_new(writer.pool, certificate):
        context = writer.context(f"certificate/{certificate.fingerprint_sha256}", "renewal")
        event = ev.CertificateRenewed(certificate=certificate)
        await writer.submit(Proposal.from_context(context, lambda _: [event]))


def _is_new(pool: Pool, certificate: TlsCertificate) -> bool:
    return [known.config for known in pool.certificates.values()] != [certificate]


@periodic("certificate expiry", every_s=3_600.0, first_s=60.0, expected=(OSError, ValueError))
async def report_expiry(
    writer: Writer,
    host_ca: Callable[[], HostCa],
    api_certificate: Callable[[], TlsCertificate | None],
) -> None:
    """Raise an alert if the CA certificate or the API's certificate expires soon.

    No alert is raised while one for the same expiry date is active, and those for other dates are
    resolved. Of several CA certificates, the last to expire counts. `host_ca` returns the pool's
    CA. `api_certificate` returns None without TLS.
    """
    now = writer.context("certificate expiry", "check").now

    async def report(
        alert_type: AlertType, subject: str, expiry: datetime, period: timedelta
    ) -> None:
        about, is_expiring = expiry.date().isoformat(), expiry - now < period
        await resolve_alerts(writer, alert_type, lambda x: x.about != about or not is_expiring)
        if is_expiring and not active_alert(
            writer.pool, alert_type, writer.pool.record.uuid, about
        ):
            text = f"{subject} expires on {format_time(expiry)}. {_ADVICE[alert_type]}"
            # A dismissed alert returns on the next day.
            command_id = f"{alert_type}/{about}/{now.date()}"
            await raise_alert(writer, alert_type, command_id, text, about=about)

    if pem := host_ca().certificate:
        expiry = max(x.not_valid_after_utc for x in x509.load_pem_x509_certificates(pem.encode()))
        subject = "The pool's CA certificate"
        await report(catalog.POOL_CA_CERTIFICATE_EXPIRING, subject, expiry, CA_WARNING_PERIOD)
    if server := api_certificate():
        subject, expiry = "The API's certificate", server.not_after
        period = expiry_warning_period(server.not_before, expiry)
        await report(catalog.HOST_SERVER_CERTIFICATE_EXPIRING, subject, expiry, period)
