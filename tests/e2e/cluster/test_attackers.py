"""Attacks on a pool with a host's key, a consumer's token and a read-only user.

Each attempt must be refused or ignored, and must leave the pool, its guests and its event log
unchanged.
"""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import pytest
from nats.errors import MaxPayloadError, NoRespondersError
from nats.errors import TimeoutError as NatsTimeoutError

from pool_master.core.api.classes import method_table
from shared.messaging.topics import Topics
from shared.protocol.codec import encode
from shared.protocol.messages import (
    CommandBatch,
    DestroyDomain,
    FreeMemoryChanged,
    HostCommand,
    HostReport,
    LeaseRequest,
    ReportBatch,
)
from shared.protocol.requests.console import OpenConsole
from shared.protocol.version import PROTOCOL_VERSION
from shared.xenapi.enums import ConsoleProtocol, Role
from tests.e2e.cluster.attackers import PASSWORD, REFUSED, add_onlooker, asked, paths
from tests.e2e.cluster.checks import assert_one_history, guests, homes, running_vm
from tests.integration.nats.attacks import attacks, attempt, intruder
from tests.support.cluster import RunningCluster
from tests.support.keys import session_at
from tests.support.nats_consumers import CONSUMER
from tests.support.pool import refusal

pytestmark = pytest.mark.nats

TOPICS: Final = Topics("pool")
STOLEN, VICTIM = "host3", "host1"
CONCURRENT_QUESTIONS = 4
ANSWER_S: Final = 0.3
LONG: Final = bytes(7_000_000)
FLOOD_S: Final = 20.0


@contextmanager
def unharmed(cluster: RunningCluster) -> Iterator[str]:
    """Run a guest during the block; all is as it was after it. Give the VM's uuid."""
    vm, uuid = running_vm(cluster, "in danger")
    before = snapshot_of_objects(cluster)
    yield uuid
    assert guests(cluster)[uuid] == 1
    assert cluster.call_with_retry(lambda x: x.VM.get_power_state(vm)) == "Running"
    assert snapshot_of_objects(cluster) == before
    assert_one_history(cluster)
    foreign = [
        alert
        for alert in cluster.call_with_retry(lambda x: x.message.get_all_records()).values()
        if alert["name"].startswith("LOG_")
    ]
    assert foreign == []


def snapshot_of_objects(cluster: RunningCluster) -> dict[str, Any]:
    """Return the names and settings of all objects that an attacker could change or delete."""
    fields = ("uuid", "name_label", "enabled", "power_state", "resident_on", "address", "location")

    def read(xenapi: Any) -> dict[str, Any]:
        found = {}
        for name in ("VM", "host", "VDI", "SR", "PBD", "network", "subject", "pool"):
            for ref, record in getattr(xenapi, name).get_all_records().items():
                found[ref] = {field: record[field] for field in fields if field in record}
        return found

    there: dict[str, Any] = cluster.call_with_retry(read)
    return there


@pytest.mark.parametrize("who", [CONSUMER, STOLEN], ids=["consumer", "host"])
def test_a_stolen_nats_login_reaches_neither_log_nor_hosts_nor_consoles(
    cluster: RunningCluster, who: str
) -> None:
    own, victim = cluster.host_uuids[STOLEN], cluster.host_uuids[VICTIM]
    with unharmed(cluster) as vm:
        answered = asyncio.run(attack(cluster, who, own, victim, vm))
    # Requests made with the stolen identity may be waiting for the host's next commands. The agent
    # ends them when it restarts.
    cluster.parts[STOLEN].kill()
    assert answered == []


async def attack(cluster: RunningCluster, who: str, own: str, victim: str, vm: str) -> list[str]:
    """Send every harmful message, and return the subjects that wrongly produced a response."""
    url, login = cluster.nats_urls[0], cluster.nats_login(who)
    for subject, data, reply, headers in attacks(own, victim, TOPICS):
        await attempt(url, login, subject, data, reply=reply, headers=headers or None)

    async def is_answered(subject: str, message: bytes) -> bool:
        # The server closes a consumer's connection after a long message.
        async with intruder(url, login) as client:
            try:
                answer = await client.request(subject, message, timeout=ANSWER_S)
            except NoRespondersError, NatsTimeoutError, MaxPayloadError:
                return False
            return b'"error"' not in answer.data  # as where an account has no JetStream

    asked, answered = list(questions(victim, vm)), list[str]()
    for start in range(0, len(asked), CONCURRENT_QUESTIONS):
        some = asked[start : start + CONCURRENT_QUESTIONS]
        results = await asyncio.gather(*(is_answered(*question) for question in some))
        answered += [subject for (subject, _), result in zip(some, results, strict=True) if result]
    return answered


def questions(victim: str, vm: str) -> Iterator[tuple[str, bytes]]:
    """Return requests by which the masters rule the pool, and what only another host may say."""
    end = HostCommand(
        command_id="x", task="x", term=1_000, vm_uuid=vm, incarnation=1, action=DestroyDomain()
    )
    console = OpenConsole(console="x", vm_uuid=vm, incarnation=1, protocol=ConsoleProtocol.VT100)
    lie = HostReport(
        host=victim,
        journal="x",
        epoch=9,
        sequence=9,
        time_us=0,
        body=FreeMemoryChanged(memory_free=0),
    )
    lies = encode(ReportBatch(reports=(lie,)))
    lease = encode(LeaseRequest(host=victim, journal="x", epoch=9, protocol=PROTOCOL_VERSION))
    yield TOPICS.commands(victim), encode(CommandBatch(commands=(end,)))
    yield TOPICS.requests(victim), encode(console)
    yield TOPICS.reports(victim), lies
    yield TOPICS.lease(victim), lease
    yield TOPICS.witness("master1"), b""
    yield TOPICS.checkpoints, b""
    yield f"$KV.{TOPICS.leader_bucket}.leader", b"{}"
    for stream in (TOPICS.log_stream, TOPICS.event_stream, f"KV_{TOPICS.leader_bucket}"):
        for verb in ("PURGE", "DELETE", "UPDATE", "INFO", "SNAPSHOT"):
            yield f"$JS.API.STREAM.{verb}.{stream}", b"{}"


@pytest.mark.nightly
def test_a_flood_of_long_messages_from_a_stolen_host_harms_no_other(
    cluster: RunningCluster,
) -> None:
    running = {running_vm(cluster, name, on=name)[1]: [name] for name in ("host1", "host2")}
    before = alerts_named(cluster, "POOL_MASTER_TRANSITION")
    asyncio.run(flood(cluster, STOLEN))
    # The guests would have been stopped if their hosts had lost their leases.
    assert homes(cluster) == running
    assert alerts_named(cluster, "POOL_MASTER_TRANSITION") == before
    (alert,) = alerts_named(cluster, "HOST_EXCESSIVE_TRAFFIC")
    assert STOLEN in alert


def alerts_named(cluster: RunningCluster, name: str) -> list[str]:
    """The texts of all alerts of this kind."""
    alerts = cluster.call_with_retry(lambda x: x.message.get_all_records()).values()
    return [alert["body"] for alert in alerts if alert["name"] == name]


async def flood(cluster: RunningCluster, who: str) -> None:
    """Send messages of 7 MB as fast as nats-server takes them, on all topics of the host that masters hear."""
    own = cluster.host_uuids[who]
    topics = TOPICS.lease(own), TOPICS.reports(own), "$JS.API.INFO"
    async with intruder(cluster.nats_urls[0], cluster.nats_login(who)) as client:
        end = time.monotonic() + FLOOD_S
        while time.monotonic() < end:
            for subject in topics:
                await client.publish(subject, LONG)
                await client.flush(60)


def test_a_read_only_user_changes_nothing_and_gets_no_disk(cluster: RunningCluster) -> None:
    cluster.call_with_retry(add_onlooker)
    leader = cluster.addresses[cluster.wait_for_leader()]
    with unharmed(cluster) as vm:
        session = session_at(leader)
        session.xenapi.login_with_password("onlooker", PASSWORD, "2.21", "tests")
        forbidden = [name for name, (_, x) in method_table().items() if x.role != Role.READ_ONLY]
        assert len(forbidden) > 200
        allowed = [
            name
            for name in forbidden
            if refusal(session.xenapi.__getattr__(name))[0] != "RBAC_PERMISSION_DENIED"
        ]
        session("close")()
        answers = {path: asked(f"https://{leader}", path) for path in paths(vm)}
    assert allowed == []
    assert {path: status for path, status in answers.items() if status not in REFUSED} == {}
    cluster.call_with_retry(remove_onlooker)


def remove_onlooker(xenapi: Any) -> None:
    """Remove the user."""
    for ref in xenapi.subject.get_all():
        xenapi.subject.destroy(ref)
