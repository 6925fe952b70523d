"""Queries hosts for libvirt domains that the pool did not create."""

import asyncio
from typing import Final

from msgspec.structs import replace

from pool_master.core.hosts.adoption import describe_unknown_domain, is_pool_domain
from pool_master.core.rules.lookup import host_of
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.shell.hosts.queries import HostQueries
from shared.messaging.bus import Bus
from shared.messaging.topics import Topics
from shared.protocol.requests.found_domains import DomainsFound, FindDomains, FoundDomain
from shared.xenapi.refs import HostRef

REQUEST_TIMEOUT_S: Final = 30.0
DOMAINS_MAX: Final = 10_000


class UnknownDomains:
    """Finds the domains on the pool's hosts that do not belong to a VM of the pool."""

    def __init__(self, bus: Bus, topics: Topics) -> None:
        self._hosts = HostQueries(bus, topics)

    async def list_for_host(self, pool: Pool, ref: HostRef) -> dict[str, dict[str, str]]:
        """Return the result of `host.get_unknown_domains`: a description of each domain, by UUID.

        The other reachable hosts are also queried, because a domain with the same UUID on one of
        them prevents adoption.

        Raises:
            CannotContactHost: this host or one of the others does not respond.
        """
        host = host_of(pool, ref)
        found = [each for each in await self._fetch_domains(host) if not is_pool_domain(pool, each)]
        # Compare references, because the host's record may have changed during the query.
        others = [x for x in pool.hosts.values() if x.ref != ref and pool.is_reachable(x.ref)]
        if found:
            uuids = tuple(each.uuid for each in found)
            duplicates = await asyncio.gather(
                *(self._fetch_domains(other, only=uuids) for other in others)
            )
            for other, domains in zip(others, duplicates, strict=True):
                found = _mark_duplicates(found, {twin.uuid for twin in domains}, other.name_label)
        return {each.uuid: describe_unknown_domain(pool, ref, each) for each in found}

    async def _fetch_domains(self, host: Host, *, only: tuple[str, ...] = ()) -> list[FoundDomain]:
        """Fetch up to about DOMAINS_MAX of a host's domains; `only` filters them by UUID."""
        found: list[FoundDomain] = []
        while len(found) < DOMAINS_MAX:
            request = FindDomains(after=found[-1].uuid if found else "", only=only)
            page = (await self._hosts.query(host, request, DomainsFound, REQUEST_TIMEOUT_S)).domains
            if not page:
                break
            found += page
        return found


def _mark_duplicates(
    domains: list[FoundDomain], duplicate_uuids: set[str], host_name: str
) -> list[FoundDomain]:
    """Add an adoption obstacle to each domain that host `host_name` also has.

    Both domains could otherwise run at the same time.
    """
    reason = f"{host_name} has a domain with the same uuid"
    return [
        replace(each, obstacles=(*each.obstacles, reason)) if each.uuid in duplicate_uuids else each
        for each in domains
    ]
