"""Querying the hosts for domains that could be adopted."""

import random
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from pool_master.shell.hosts.unknown_domains import UnknownDomains
from shared.messaging.topics import Topics
from shared.protocol.codec import decode, encode
from shared.protocol.messages import DomainState
from shared.protocol.requests.found_domains import DomainsFound, FindDomains, FoundDomain
from tests.support.facts import HOST, VM_UUID, a_pool, host_uuid, running
from tests.support.spec import given
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus

TOPICS = Topics("pool")
FIRST, SECOND = "00000000-0000-4000-8000-000000000001", "00000000-0000-4000-8000-000000000002"


def domain(uuid: str, incarnation: int = 0) -> FoundDomain:
    return FoundDomain(
        uuid=uuid,
        name=uuid[-1],
        state=DomainState.RUNNING,
        memory_max=1,
        memory=1,
        vcpus_max=1,
        vcpus=1,
        incarnation=incarnation,
    )


def answering(*domains: FoundDomain) -> Callable[[str, bytes], Awaitable[bytes]]:
    """A host with these domains, of which one fits into an answer."""

    async def answer(_subject: str, data: bytes) -> bytes:
        request = decode(data, FindDomains)
        rest = [
            each
            for each in domains
            if each.uuid > request.after and (not request.only or each.uuid in request.only)
        ]
        return encode(DomainsFound(domains=tuple(rest[:1])))

    return answer


async def test_a_host_is_not_compared_with_itself_after_its_record_changes() -> None:
    broker = MemoryBroker(random.Random(1))
    bus, hosts = MemoryBus(broker, "master"), MemoryBus(broker, "hosts")
    pool = given(*a_pool()).pool
    answer = answering(domain(FIRST))

    async def change_and_answer(subject: str, data: bytes) -> bytes:
        pool.put(replace(pool.hosts[HOST], name_label="renamed"))
        return await answer(subject, data)

    await hosts.serve(TOPICS.requests(host_uuid(1)), change_and_answer)
    await hosts.serve(TOPICS.requests(host_uuid(2)), answering())

    told = await UnknownDomains(bus, TOPICS).list_for_host(pool, HOST)

    assert [each["obstacles"] for each in told.values()] == [""]


async def test_unknown_domains_are_listed_and_duplicates_are_marked() -> None:
    broker = MemoryBroker(random.Random(1))
    bus, hosts = MemoryBus(broker, "master"), MemoryBus(broker, "hosts")
    of_vm, left = domain(VM_UUID, incarnation=1), domain("f" * 36, incarnation=3)
    await hosts.serve(
        TOPICS.requests(host_uuid(1)), answering(domain(FIRST), domain(SECOND), of_vm, left)
    )
    await hosts.serve(TOPICS.requests(host_uuid(2)), answering(domain(SECOND)))
    pool = given(*a_pool(), *running()).pool

    told = await UnknownDomains(bus, TOPICS).list_for_host(pool, HOST)

    assert {uuid: each["obstacles"] for uuid, each in told.items()} == {
        FIRST: "",
        SECOND: "host-2 has a domain with the same uuid",
        left.uuid: "",
    }
