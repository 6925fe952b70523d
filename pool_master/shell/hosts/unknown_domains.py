"""Asks hosts for the domains that the pool did not create."""

import asyncio
from typing import Final

from msgspec.structs import replace

from pool_master.core.hosts.adoption import is_own, unknown_domain
from pool_master.core.rules.lookup import host_of
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.shell.hosts.measurements import HostMeasurements
from shared.messaging.bus import Bus
from shared.messaging.topics import Topics
from shared.protocol.found_domains import DomainsFound, FindDomains, FoundDomain
from shared.xenapi.refs import HostRef

ANSWER_S_MAX: Final = 30.0
DOMAINS_MAX: Final = 10_000


class UnknownDomains:
    """The domains of the pool's hosts that are no VMs."""

    def __init__(self, bus: Bus, topics: Topics) -> None:
        self._hosts = HostMeasurements(bus, topics)

    async def of_host(self, pool: Pool, ref: HostRef) -> dict[str, dict[str, str]]:
        """Return what host.get_unknown_domains does.

        Raises:
            CannotContactHost: this host, or another one that may have the same domains, does not answer.
        """
        host = host_of(pool, ref)
        found = [each for each in await self._found(host) if not is_own(pool, each)]
        # Not by the record, which may have changed since.
        others = [x for x in pool.hosts.values() if x.ref != ref and pool.is_reachable(x.ref)]
        if found:
            uuids = tuple(each.uuid for each in found)
            twins = await asyncio.gather(*(self._found(other, only=uuids) for other in others))
            for other, theirs in zip(others, twins, strict=True):
                found = _marked(found, {twin.uuid for twin in theirs}, other.name_label)
        return {each.uuid: unknown_domain(pool, ref, each) for each in found}

    async def _found(self, host: Host, *, only: tuple[str, ...] = ()) -> list[FoundDomain]:
        found: list[FoundDomain] = []
        while len(found) < DOMAINS_MAX:
            request = FindDomains(after=found[-1].uuid if found else "", only=only)
            more = (await self._hosts.ask(host, request, DomainsFound, ANSWER_S_MAX)).domains
            if not more:
                break
            found += more
        return found


def _marked(found: list[FoundDomain], theirs: set[str], name: str) -> list[FoundDomain]:
    """Add an obstacle to domains that another host has, too: one of the two could start beside the other."""
    reason = f"{name} has a domain with the same uuid"
    return [
        replace(each, obstacles=(*each.obstacles, reason)) if each.uuid in theirs else each
        for each in found
    ]
