"""Migration checks also query the hosts, and report the errors that a migration would."""

import random
from collections.abc import Container
from typing import Any

import pytest

from pool_master.core.state.pool import Pool
from pool_master.shell.api.migration_checks import handle_migration_check
from pool_master.shell.hosts.queries import HostQueries
from shared.messaging.topics import Topics
from shared.protocol.codec import decode, encode
from shared.protocol.requests.migration_checks import (
    MIGRATION_CHECKS,
    DescribeGuest,
    MigrationCheckRequest,
    MigrationCheckResponse,
)
from shared.xenapi.errors import CannotEvacuateHost, VmMigrateFailed
from tests.support.facts import HOST, HOST_2, HOST_3, VM, VM_UUID, a_pool, host_uuid, running
from tests.support.spec import Example, given, request_for
from vmpool.simulator.memory.broker import MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus

TOPICS = Topics("vmpool")
WHY = "vmpool lets only guests arrive"


def a_running_vm() -> Example:
    """On the first of three hosts."""
    return given(*a_pool(3, capabilities=(MIGRATION_CHECKS,)), *running())


async def hosts_where(refusing: Container[int]) -> HostQueries:
    """Three hosts, some of which let no guest arrive."""
    broker = MemoryBroker(random.Random(1))
    for number in (1, 2, 3):

        async def say(_: str, data: bytes, number: int = number) -> bytes:
            question: MigrationCheckRequest = decode(data, MigrationCheckRequest)  # type: ignore[arg-type]
            if isinstance(question, DescribeGuest):
                assert (number, question.vm_uuid) == (1, VM_UUID)
                return encode(
                    MigrationCheckResponse(definition=question.migrate_command.destination_host)
                )
            assert question.definition == host_uuid(number)
            assert question.arrival.vm_uuid == VM_UUID
            return encode(MigrationCheckResponse(error=WHY if number in refusing else ""))

        agent = MemoryBus(broker, f"agent{number}")
        await agent.serve(TOPICS.requests(host_uuid(number)), say)
    return HostQueries(MemoryBus(broker, "master"), TOPICS)


async def answer(hosts: HostQueries, pool: Pool, method: str, **parameters: Any) -> Any:
    name = method.partition(".")[2]
    return await handle_migration_check(hosts, pool, name, request_for(method, **parameters))


async def test_a_vm_that_no_host_accepts_prevents_an_evacuation() -> None:
    pool, hosts = a_running_vm().pool, await hosts_where({2, 3})
    prevents = await answer(hosts, pool, "host.get_vms_which_prevent_evacuation", self=HOST)
    assert prevents is not None
    assert (prevents[VM][0], prevents[VM][-1]) == ("VM_MIGRATE_FAILED", WHY)
    with pytest.raises(CannotEvacuateHost, match=WHY):
        await answer(hosts, pool, "host.assert_can_evacuate", host=HOST)


@pytest.mark.parametrize("refusing", [2, 3])
async def test_a_vm_that_one_host_rejects_may_go_to_another(refusing: int) -> None:
    pool, hosts = a_running_vm().pool, await hosts_where({refusing})
    assert await answer(hosts, pool, "host.get_vms_which_prevent_evacuation", self=HOST) == {}
    await answer(hosts, pool, "host.assert_can_evacuate", host=HOST)


async def test_the_host_to_which_a_vm_is_to_migrate_is_asked() -> None:
    pool, hosts = a_running_vm().pool, await hosts_where({2})
    await answer(hosts, pool, "VM.assert_can_migrate", vm=VM, dest={"host": HOST_3}, live=True)
    with pytest.raises(VmMigrateFailed, match=WHY):
        await answer(hosts, pool, "VM.assert_can_migrate", vm=VM, dest={"host": HOST_2}, live=True)
