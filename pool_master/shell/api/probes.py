"""The handler for `SR.probe` and `SR.probe_ext`, which search a location for SRs."""

from typing import Any

from pool_master.core.state.pool import Pool
from pool_master.core.storage.probes import (
    SrProbe,
    format_lun_result,
    format_probe_result,
    plan_probe,
)
from pool_master.shell.hosts.queries import HostQueries
from pool_master.shell.sessions.chap_passwords import ChapPasswords
from shared.protocol.luns import LunAddress, LunsFound, ProbeLuns
from shared.protocol.probes import PROBE_TIMEOUT_S, StorageFound
from shared.protocol.sr_locations import CHAP_PASSWORD


async def probe_storage(
    hosts: HostQueries, pool: Pool, request: SrProbe, passwords: ChapPasswords
) -> Any:
    """Ask a host to probe a storage location, and return the result in XenAPI's format.

    Raises:
        CannotContactHost: the host does not respond.
        XenApiError: the host cannot probe the location.
    """
    host, query = plan_probe(pool, request)
    if isinstance(query, LunAddress):
        password = (await passwords.reveal(request.device_config)).get(CHAP_PASSWORD, "")
        probe = ProbeLuns(address=query, chap_password=password)
        found = await hosts.query(host, probe, LunsFound, PROBE_TIMEOUT_S)
        return format_lun_result(pool, request, query, found)
    response = await hosts.query(host, query, StorageFound, PROBE_TIMEOUT_S)
    return format_probe_result(request, query, response)
