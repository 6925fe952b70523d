"""Raises an alert when a host exceeds the masters' rate limit.

A genuine agent never does that, so the host's key may be compromised.
"""

from typing import Final

from pool_master.shell.leader.log_check import raise_alert
from pool_master.shell.log.writer import Writer
from shared.process.periodic_jobs import periodic

ALERT: Final = "HOST_EXCESSIVE_TRAFFIC"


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
        await raise_alert(writer, ALERT, f"{ALERT}/{host.uuid}", text, about=host.name_label)
