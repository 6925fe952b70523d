"""Records renewals of the API's TLS certificate, and warns of expiring certificates.

The pool state must have the current certificate, because clients check its fingerprint.
"""

import asyncio
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Final

from cryptography import x509
from msgspec.structs import replace

from pool_master.core.log import events as ev
from pool_master.core.rules.alerts import active_alert
from pool_master.core.state.pool import Pool
from pool_master.core.state.pool_record import TlsCertificate
from pool_master.shell.election.registry import MasterEntry, MasterRegistry, ServedCertificate
from pool_master.shell.leader.alerts import raise_alert, resolve_alerts
from pool_master.shell.log.writer import Proposal, Writer
from pool_master.shell.process.tls import ApiTls
from shared.alerts import catalog
from shared.alerts.alert_type import AlertType
from shared.process.periodic_jobs import periodic
from shared.protocol.certificate import HostCa
from shared.protocol.codec import EPOCH, datetime_from_us
from shared.schedules.time_zones import format_time
from shared.tls.certificates import CA_WARNING_PERIOD, expiry_warning_period
from shared.xenapi.errors import XenApiError

ERROR_CHARACTERS_MAX: Final = 200
_MICROSECOND: Final = timedelta(microseconds=1)
_CA_ADVICE: Final = (
    "The machines of the pool cannot connect to each other after that. vmpool-machine should"
    " have renewed it: check `journalctl -u vmpool-machine` on the masters. Replace a CA that"
    " you manage yourself."
)
_API_ADVICE: Final = (
    "Clients cannot connect to it after that. Check `journalctl -u vmpool-machine` there."
    " Replace a certificate that you manage yourself; restart the master to renew a"
    " self-signed one."
)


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


@periodic(
    "announcement of the API's certificate",
    every_s=60.0,
    first_s=5.0,
    expected=(OSError, ValueError),
)
async def announce_certificate(tls: ApiTls, registry: MasterRegistry) -> None:
    """Publish the state of this master's certificate in its entry of the master registry."""
    served = await asyncio.to_thread(tls.certificate_info)
    warn_at = served.not_after - expiry_warning_period(served.not_before, served.not_after)
    certificate = ServedCertificate(
        expires_at_us=(served.not_after - EPOCH) // _MICROSECOND,
        warn_at_us=(warn_at - EPOCH) // _MICROSECOND,
        error=tls.admin.error[:ERROR_CHARACTERS_MAX] if tls.admin else "",
    )
    registry.me = replace(registry.me, certificate=certificate)


@periodic("certificate expiry", every_s=3_600.0, first_s=60.0, expected=(OSError, ValueError))
async def report_expiry(
    writer: Writer, host_ca: Callable[[], HostCa], registry: MasterRegistry
) -> None:
    """Raise an alert if the CA certificate or the API certificate of any master expires soon.

    No alert is raised while one for the same expiry date is active, and those for other dates are
    resolved. Of several CA certificates, the last to expire counts. `host_ca` returns the pool's CA.
    """
    await _report_masters(writer, {**registry.entries, registry.me.name: registry.me})
    if pem := host_ca().certificate:
        expiry = max(x.not_valid_after_utc for x in x509.load_pem_x509_certificates(pem.encode()))
        text = f"The pool's CA certificate expires on {format_time(expiry)}. {_CA_ADVICE}"
        is_expiring = expiry - datetime_from_us(writer.now_us()) < CA_WARNING_PERIOD
        texts = {expiry.date().isoformat(): text} if is_expiring else {}
        await _update_alerts(writer, catalog.POOL_CA_CERTIFICATE_EXPIRING, texts, lambda _: True)


async def _report_masters(writer: Writer, masters: Mapping[str, MasterEntry]) -> None:
    """Maintain one alert for each master, whose `about` is "NAME/DATE" or "NAME/unusable".

    A stopped master leaves the registry. Its alert stays until it reports another certificate, or
    its machine has left the pool.
    """
    known = {name: x.certificate for name, x in masters.items() if x.certificate}
    machines, texts = {x["name"] for x in writer.pool.record.machines.values()}, {}
    for name, certificate in known.items():
        if certificate.error:
            texts[f"{name}/unusable"] = (
                f"The master {name} cannot load your API certificate: {certificate.error}. "
                "Correct the files. The master then loads them without a restart."
            )
        elif certificate.warn_at_us < writer.now_us():
            expiry = datetime_from_us(certificate.expires_at_us)
            texts[f"{name}/{expiry.date()}"] = (
                f"The API certificate of {name} expires on {format_time(expiry)}. {_API_ADVICE}"
            )

    def is_known(about: str) -> bool:
        if name := about.rpartition("/")[0]:
            return name in known or (bool(machines) and name not in {*machines, *masters})
        return len(known) == len(masters)  # An alert of 0.2.0 names no master.

    await _update_alerts(writer, catalog.HOST_SERVER_CERTIFICATE_EXPIRING, texts, is_known)


async def _update_alerts(
    writer: Writer, alert_type: AlertType, texts: Mapping[str, str], is_known: Callable[[str], bool]
) -> None:
    """Raise the alerts in `texts`, by `about`, and resolve the others whose subject is known."""
    await resolve_alerts(writer, alert_type, lambda x: x.about not in texts and is_known(x.about))
    for about, text in texts.items():
        if not active_alert(writer.pool, alert_type, writer.pool.record.uuid, about):
            # A dismissed alert returns on the next day.
            command_id = f"{alert_type}/{about}/{datetime_from_us(writer.now_us()).date()}"
            await raise_alert(writer, alert_type, command_id, text, about=about)
