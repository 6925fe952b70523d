"""Raises an alert when a host exceeds the masters' rate limit.

A genuine agent never does that, so the host's key may be compromised.
"""

from pool_master.shell.leader.alerts import raise_alert
from pool_master.shell.log.writer import Writer
from shared.alerts import catalog
from shared.process.periodic_jobs import periodic


@periodic("alerts about hosts that flood the pool", every_s=2.0)
async def report_floods(writer: Writer, flooding: set[str]) -> None:
    """Empty the set of host UUIDs `flooding`, and raise an alert for each host of the pool.

    An existing alert about a host is not repeated.
    """
    while flooding:
        host = writer.pool.host_of_uuid(flooding.pop())
        if host is None:
            continue
        text = (
            f"{host.name_label} sends more messages to the masters than any agent does, so they "
            "are rate-limiting it. Its key may have been stolen; see "
            "docs/explanation/security.md#compromised-hosts."
        )
        await raise_alert(
            writer,
            catalog.HOST_EXCESSIVE_TRAFFIC,
            f"{catalog.HOST_EXCESSIVE_TRAFFIC}/{host.uuid}",
            text,
            about=host.name_label,
            host=host,
        )
