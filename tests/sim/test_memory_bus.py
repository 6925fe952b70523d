"""The simulated message bus applies its faults, deterministically for each seed."""

import asyncio
import random

import pytest

from shared.messaging.bus import BusUnavailable
from shared.messaging.topics import Topics
from vmpool.simulator.memory.broker import LinkFaults, MemoryBroker
from vmpool.simulator.memory.bus import MemoryBus, MemoryKeyValue
from vmpool.simulator.memory.streams import matches
from vmpool.simulator.world.host_bus import HostBus
from vmpool.simulator.world.ports import WorldBroker
from vmpool.simulator.world.processes import Process, SimulationLoop
from vmpool.simulator.world.virtual_time import run_virtual

TOPICS = Topics("sim")
HOST = "11111111-0000-0000-0000-000000000000"
EVENT = TOPICS.event("VM", HOST, "VmStarted")
DEAD = LinkFaults(is_cut_up=True, is_cut_down=True)


def make(seed: int = 1) -> tuple[MemoryBroker, MemoryBus, MemoryBus]:
    broker = MemoryBroker(random.Random(seed))
    broker.ensure_streams(TOPICS)
    return broker, MemoryBus(broker, "leader"), MemoryBus(broker, "agent")


async def grant(_subject: str, _data: bytes) -> bytes:
    return b"granted"


def run_over_bad_links(seed: int) -> list[bytes]:
    async def main() -> list[bytes]:
        broker, leader, _ = make(seed)
        broker.set_faults(LinkFaults(loss=0.3, duplication=0.3, delay_s=(0.01, 0.5)))
        for number in range(20):
            await publish_surely(leader, b"%d" % number)
        return [message.data for message in broker.read(TOPICS.event_stream, 0, 100)]

    return run_virtual(main())


async def publish_surely(bus: MemoryBus, data: bytes) -> None:
    while True:
        try:
            await bus.publish(EVENT, data, timeout_s=1.0)
        except BusUnavailable:
            continue
        return


def test_the_same_seed_gives_the_same_run() -> None:
    assert {*run_over_bad_links(7)} == {b"%d" % n for n in range(20)}
    assert run_over_bad_links(7) == run_over_bad_links(7)
    assert run_over_bad_links(7) != run_over_bad_links(8)


def test_a_link_can_be_cut_one_way() -> None:
    async def main() -> None:
        broker, leader, agent = make()
        heard: list[bytes] = []

        async def hear(_subject: str, data: bytes) -> bytes:
            heard.append(data)
            return b"granted"

        await leader.serve(TOPICS.all_leases, hear)
        broker.set_faults(LinkFaults(is_cut_down=True), client="agent")
        with pytest.raises(BusUnavailable):
            await agent.request(TOPICS.lease(HOST), b"deaf", timeout_s=1.0)
        broker.set_faults(LinkFaults(is_cut_up=True), client="agent")
        with pytest.raises(BusUnavailable):
            await agent.request(TOPICS.lease(HOST), b"mute", timeout_s=1.0)
        broker.clear_faults()
        assert await agent.request(TOPICS.lease(HOST), b"well", timeout_s=1.0) == b"granted"
        assert heard == [b"deaf", b"well"]

    run_virtual(main())


def test_one_subject_can_be_cut_alone() -> None:
    async def main() -> None:
        broker, leader, agent = make()
        await leader.serve(TOPICS.all_leases, grant)
        broker.set_faults(DEAD, client="agent", subject=TOPICS.all_leases)
        with pytest.raises(BusUnavailable):
            await agent.request(TOPICS.lease(HOST), b"", timeout_s=1.0)
        assert await agent.publish(EVENT, b"event", timeout_s=1.0) == 1

    run_virtual(main())


def test_a_broker_that_dies_keeps_its_streams_and_keys() -> None:
    async def main() -> None:
        broker, leader, agent = make()
        key = MemoryKeyValue(leader, TOPICS.leader_bucket, "leader")
        revision = await key.put(b"leads", revision=0, timeout_s=1.0)
        await leader.publish(EVENT, b"kept")
        broker.stop()
        with pytest.raises(BusUnavailable):
            await leader.publish(EVENT, b"lost", timeout_s=1.0)
        with pytest.raises(BusUnavailable):
            await key.get(timeout_s=1.0)
        broker.start()
        assert [x.data for x in await agent.read(TOPICS.event_stream, after=0, limit=9)] == [
            b"kept"
        ]
        assert await key.get(timeout_s=1.0) == (revision, b"leads")

    run_virtual(main())


def test_exception_in_a_handler_is_recorded() -> None:
    async def main() -> None:
        broker, leader, agent = make()

        async def fail(_subject: str, _data: bytes) -> bytes:
            raise AssertionError("a defect")

        await leader.serve(TOPICS.all_leases, fail)
        with pytest.raises(BusUnavailable):
            await agent.request(TOPICS.lease(HOST), b"", timeout_s=1.0)
        assert [str(defect) for defect in broker.internal_errors] == ["a defect"]

    run_virtual(main())


def test_a_message_overtakes_one_of_another_stream_and_none_of_its_own() -> None:
    async def main() -> None:
        broker, leader, _ = make()
        broker.set_faults(LinkFaults(delay_s=(0.0, 1.0)), client="leader")
        arrived: list[bytes] = []
        for number in range(20):
            for subject in (EVENT, TOPICS.log):
                data = f"{subject[-3:]} {number:02}".encode()
                broker.send_to_broker(leader, subject, arrived.append, data)
        await asyncio.sleep(2.0)
        records = [data for data in arrived if data.startswith(b"log")]
        assert records == sorted(records)
        events = [data for data in arrived if data not in records]
        assert events == sorted(events)
        assert [data[-2:] for data in arrived] != sorted(data[-2:] for data in arrived)

    run_virtual(main())


@pytest.mark.parametrize(
    ("pattern", "subject", "is_match"),
    [
        ("a.b", "a.b", True),
        ("a.*", "a.b", True),
        ("a.*", "a.b.c", False),
        ("a.>", "a.b.c", True),
        ("a.>", "a", False),
        ("a.b", "a", False),
        (">", "a", True),
    ],
)
def test_subjects_match_as_on_nats(pattern: str, subject: str, is_match: bool) -> None:
    assert matches(pattern, subject) is is_match


def test_each_unanswered_request_fails_at_its_own_timeout() -> None:
    async def ask(agent: MemoryBus, after_s: float, timeout_s: float) -> None:
        await asyncio.sleep(after_s)
        with pytest.raises(BusUnavailable):
            await agent.request("nobody", b"", timeout_s=timeout_s)

    async def main() -> None:
        broker, _, agent = make()
        broker.set_faults(DEAD, client="agent")
        loop = asyncio.get_running_loop()
        began, times = loop.time(), ((0.0, 2.0), (0.5, 2.0), (0.0, 1.0), (1.5, 2.0))
        ended = [asyncio.ensure_future(ask(agent, *each)) for each in times]
        for asked, (after_s, timeout_s) in sorted(
            zip(ended, times, strict=True), key=lambda each: sum(each[1])
        ):
            await asked
            assert loop.time() - began == pytest.approx(after_s + timeout_s)

    run_virtual(main())


async def refused_by_account(bus: HostBus) -> list[str]:
    """Return what a host cannot do, of all that one could try."""
    tries = {
        "ask": bus.request(TOPICS.witness("master1"), b"", timeout_s=1),
        "hear": bus.serve(TOPICS.requests("other"), lambda _subject, _data: None),
        "report": bus.request(TOPICS.reports("other"), b"", timeout_s=1),
        "write": bus.publish_expecting(TOPICS.log, b"", last_sequence=0),
        "read": bus.read(TOPICS.log_stream, after=0, limit=1),
        "last": bus.last(TOPICS.log_stream),
        "own": bus.serve(TOPICS.commands("own"), lambda _subject, _data: None),
    }
    refused = []
    for name, attempt in tries.items():
        try:
            await attempt
        except AssertionError:
            refused.append(name)
    return refused


def test_a_simulated_host_can_do_what_its_account_on_nats_allows() -> None:
    loop = SimulationLoop()
    broker = WorldBroker(random.Random(0))
    broker.ensure_streams(TOPICS)
    bus = HostBus(broker, "host1", Process(loop, "host1"), topics=TOPICS, uuid="own")
    try:
        refused = loop.run_until_complete(refused_by_account(bus))
    finally:
        loop.close()
    assert refused == ["ask", "hear", "report", "write", "read", "last"]
