"""A host's side of the fencing on a shared LUN, with a scripted leader and on virtual time."""

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, cast

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from host_agent.core.control.journal_state import EPOCH_REPORTS, AgentStarted
from host_agent.shell.ports.lvm import ActiveVolume
from host_agent.shell.storage.ceph.session import CephHost
from host_agent.shell.storage.pool_coordinator import PoolCoordinator, SrRequestSender
from host_agent.shell.storage.sr_session import (
    GRANT_TIMEOUT_S,
    KEY_CHECK_INTERVAL_S,
    RETRY_DELAY_S_MAX,
    WAITING_RETRY_DELAY_S_MAX,
)
from shared.messaging.bus import BusUnavailable
from shared.process.background import in_background
from shared.process.event_loop import loop_time
from shared.protocol.codec import decode, encode
from shared.protocol.messages import ReportBatch
from shared.protocol.sr_access import SrRequest, SrResponse, Verdict
from shared.protocol.storage import StorageConfig
from shared.storage.luns import SHARED_GROUP_PREFIX, Reservation
from shared.xenapi.errors import ReportedError, SrBackendFailure, SrBusy, VdiInUse
from vmpool.simulator.memory.journal import MemoryJournalDisk, open_memory_journal
from vmpool.simulator.world.virtual_time import virtual

pytestmark = pytest.mark.usefixtures("internal_errors")

SR: Final = StorageConfig(sr_uuid="sr", type="lvmohba", device_config={"SCSIid": "36001"})
CEPH: Final = replace(SR, type="rbd", device_config={"hosts": "mon", "pool": "vms"})
KEY, DEAD, STRAY = 0xA, 0xB, 0xC
BUSY: Final = Verdict(error=tuple(SrBusy("an obstacle").description))
IN_USE: Final = Verdict(error=tuple(VdiInUse("disk", "a host has it mapped").description))
SOON_S: Final = 0.01


class Host:
    """The LUN, the kernel and the leader of one host. Methods named in `failing` raise an error."""

    def __init__(self) -> None:
        self.keys, self.mapped, self.changing = {KEY}, dict[str, bool](), False
        self.failing, self.calls, self.requests = set[str](), list[object](), list[SrRequest]()
        self.response, self.verdict = SrResponse(term=1, access=Verdict(), key=KEY), Verdict()
        self.has_lease, self.delay_s, self.listing_s = True, 0.0, 0.0
        self.coordinator = PoolCoordinator(cast("Any", self), cast("Any", self))

    @property
    def last(self) -> SrRequest:
        return self.requests[-1]

    async def answer(self, *, after_s: float = SOON_S, **fields: Any) -> None:
        self.response = replace(self.response, **fields)
        self.coordinator.wake()
        await asyncio.sleep(after_s)

    async def send(self, request: SrRequest) -> SrResponse | None:
        self.requests.append(decode(encode(request), SrRequest))
        assert len(self.requests) < 2_000, "the session spins"
        await asyncio.sleep(self.delay_s)
        claims, lock = (self.verdict,) * len(request.claims), self.verdict
        response = replace(self.response, claims=claims, lock=lock if request.wants_lock else None)
        if self.response.access != Verdict():
            response = self.response
        return None if "send" in self.failing else response

    def _call(self, name: str, storage: object = SR, *keys: int) -> None:
        assert storage == SR
        self.calls += [(name, *keys)] if keys else []
        if name in self.failing:
            raise SrBackendFailure("", "", f"{name} has failed")

    def connected(self) -> tuple[StorageConfig, ...]:
        return (SR,)

    async def reservation(self, storage: StorageConfig) -> Reservation:
        self._call("reservation", storage)
        return Reservation(keys=tuple(sorted(self.keys)), is_held=True)

    async def register(self, storage: StorageConfig, key: int) -> None:
        self._call("register", storage, key)
        self.keys.add(key)

    async def register_paths(self, storage: StorageConfig, key: int) -> None:
        self._call("register_paths", storage, key)

    async def unregister(self, storage: StorageConfig, key: int) -> None:
        self._call("unregister", storage, key)
        self.keys.remove(key)

    async def preempt(self, storage: StorageConfig, own: int, victim: int) -> None:
        self._call("preempt", storage, own, victim)
        self.keys.discard(victim)

    async def is_changing(self, group: str) -> bool:
        self._call("kernel")
        return self.changing and group == SHARED_GROUP_PREFIX + "sr"

    async def list_active(self) -> list[ActiveVolume]:
        volume = partial(ActiveVolume, group=SHARED_GROUP_PREFIX + "sr", is_open=True)
        own = [volume(name=name, is_writable=writes) for name, writes in self.mapped.items()]
        if self.listing_s:
            await asyncio.sleep(self.listing_s)
        return [*own, volume(group="another", name="foreign")]


@asynccontextmanager
async def running(**state: object) -> AsyncIterator[Host]:
    vars(host := Host()).update(state)
    async with in_background(
        partial(host.coordinator.run, cast("Any", host), lambda: host.has_lease)
    ):
        await asyncio.sleep(SOON_S)
        yield host


@virtual
async def test_a_new_agent_reports_the_mappings_and_the_lvm_process_of_its_predecessor() -> None:
    async with running(mapped={"disk": False}, changing=True, failing={"kernel"}) as host:
        assert host.requests == []
        host.failing.clear()
        await asyncio.sleep(RETRY_DELAY_S_MAX)
        assert (host.last.active, host.last.holds_lock) == ({"disk": False}, True)
        host.mapped = {}
        await asyncio.sleep(RETRY_DELAY_S_MAX)
        assert host.last.active == {"disk": False}, "the process may map it again"
        host.changing = False
        await asyncio.sleep(RETRY_DELAY_S_MAX)
        expected = SrRequest(sr_uuid="sr", term=1, key=KEY, lun=await host.reservation(SR))
        assert host.last == expected


@virtual
async def test_a_volume_is_released_only_when_its_claim_has_ended_and_its_mapping_is_gone() -> None:
    async with running() as host:
        coordinator = host.coordinator
        for writes in (True, False):
            await coordinator.claim(SR, {"disk": writes})
        await host.answer()
        assert (host.last.active, coordinator.claims()) == ({"disk": True}, {"sr": ("disk",)})
        host.mapped = {"disk": True}
        for name in ("disk", "unclaimed"):
            coordinator.end_writes("sr", name)
        await asyncio.sleep(SOON_S)
        assert host.last.active == {"disk": True}, "the kernel may still write"
        host.mapped = {"disk": False}
        coordinator.end_writes("sr", "disk")
        await asyncio.sleep(SOON_S)
        assert host.last.active == {"disk": False}
        host.mapped, host.failing = {}, {"kernel"}
        await coordinator.release("sr", ["disk", "unclaimed"])
        await asyncio.sleep(1.0)
        assert (host.last.active, coordinator.claims()) == ({"disk": False}, {})
        host.failing.clear()
        await asyncio.sleep(RETRY_DELAY_S_MAX)
        assert host.last.active == {}


@virtual
async def test_a_grant_is_in_the_very_next_request_and_a_release_is_sent_immediately() -> None:
    async with running() as host:
        host.response = replace(host.response, term=2)  # A second request follows without a wait.
        await host.coordinator.claim(SR, {"disk": True})
        await asyncio.sleep(SOON_S)
        granted = next(i for i, request in enumerate(host.requests) if request.claims)
        assert {x.active.get("disk") for x in host.requests[granted + 1 :]} == {True}
        host.changing = True
        await host.coordinator.release("sr", ["disk"])
        count = len(host.requests)
        await asyncio.sleep(SOON_S)
        assert [x.active for x in host.requests[count:]] == [{"disk": True}]


@pytest.mark.parametrize("obstacle", ["no leader", "ignored", "access", "claim", "final"])
@virtual
async def test_a_claim_is_retried_often_until_its_timeout_and_names_the_obstacle(
    obstacle: str,
) -> None:
    async with running() as host:
        host.failing = {"send"} if obstacle == "no leader" else set()
        host.verdict = replace(BUSY, is_final=obstacle == "final")
        if obstacle in ("ignored", "access"):
            host.response = replace(host.response, access=BUSY if obstacle == "access" else None)
        began, has_answer = loop_time(), obstacle not in ("no leader", "ignored")

        with pytest.raises(ReportedError, match="an obstacle" if has_answer else "not respond"):
            await host.coordinator.claim(SR, {"disk": True})

        waited_s = loop_time() - began
        assert waited_s == pytest.approx(0.0 if obstacle == "final" else GRANT_TIMEOUT_S, abs=0.1)
        assert waited_s / WAITING_RETRY_DELAY_S_MAX <= len(host.requests) < waited_s * 3 + 10
        await asyncio.sleep(SOON_S)
        assert (host.last.claims, host.last.active, host.coordinator.claims()) == ((), {}, {})


@virtual
async def test_a_cancelled_claim_is_withdrawn_although_the_leader_has_granted_it() -> None:
    async with running() as host:
        host.delay_s = 1.0
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(host.coordinator.claim(SR, {"disk": True}), 0.5)
        await asyncio.sleep(0.5 + SOON_S)
        assert (host.last.claims, host.last.active) == ((), {})


@virtual
async def test_the_lock_is_held_by_one_caller_and_until_its_lvm_process_has_exited() -> None:
    async with running() as host:
        entered = asyncio.Event()

        async def change_next() -> None:
            async with host.coordinator.metadata_change(SR):
                entered.set()

        async with host.coordinator.metadata_change(SR, frees=["old"], may_fence=False):
            asked = next(x for x in host.requests if x.wants_lock)
            assert (asked.frees, asked.may_fence, asked.holds_lock) == (("old",), False, False)
            following, host.changing = asyncio.create_task(change_next()), True
            await asyncio.sleep(5.0)
            assert (host.last.frees, host.last.holds_lock) == (("old",), True)
        await asyncio.sleep(5.0)
        assert (host.last.holds_lock, host.last.wants_lock, entered.is_set()) == (
            True,
            False,
            False,
        )
        host.changing = False
        await following
        await asyncio.sleep(SOON_S)
        asked = [x for x in host.requests if x.wants_lock][-1]
        assert (asked.frees, asked.may_fence, host.last.holds_lock) == ((), True, False)


@pytest.mark.parametrize("changing", [False, True])
@virtual
async def test_a_change_that_gets_no_lock_says_whose_fault_that_is(changing: bool) -> None:
    async with running(changing=changing) as host:
        host.failing = {"send"}
        with pytest.raises(ReportedError, match="earlier changes" if changing else "not respond"):
            async with host.coordinator.metadata_change(SR):
                pytest.fail("no lock was granted")
        await asyncio.sleep(SOON_S)
        assert (host.last.holds_lock, host.last.wants_lock) == (changing, False)


@virtual
async def test_keys_are_changed_only_on_command_and_with_a_lease() -> None:
    async with running(keys={STRAY}, has_lease=False) as host:
        await host.answer(revoked=(DEAD,), preempt=(STRAY, DEAD), after_s=30.0)
        host.has_lease = True
        await host.answer(key=0, after_s=30.0)
        assert (host.calls, host.last.key) == ([], 0)

        await host.answer(key=KEY)

        assert host.calls[:3] == [
            ("register", KEY),
            ("preempt", KEY, DEAD),
            ("preempt", KEY, STRAY),
        ]
        proof = next(x for x in host.requests if x.preempted)
        assert (proof.preempted, proof.lun) == ((DEAD, STRAY), await host.reservation(SR))
        await host.answer(revoked=(), preempt=(), after_s=1.0)
        await host.answer()
        assert host.last.preempted == ()


@virtual
async def test_a_failed_preemption_is_no_proof_and_is_retried_with_backoff() -> None:
    async with running(failing={"preempt"}) as host:
        await host.answer(revoked=(DEAD,), after_s=9.0)
        assert not any(request.preempted for request in host.requests)
        assert 5 <= host.calls.count(("preempt", KEY, DEAD)) <= 15


@virtual
async def test_the_keys_are_read_regularly_and_for_a_new_leader_and_never_reported_stale() -> None:
    async with running() as host:
        host.requests.clear()
        host.calls.clear()
        await asyncio.sleep(2 * KEY_CHECK_INTERVAL_S + 1.0)
        assert (len(host.requests), host.calls) == (2, [("register_paths", KEY)] * 2)
        host.keys.add(STRAY)
        host.has_lease, host.calls = False, []
        await host.answer(term=2)
        assert (host.last.term, host.last.lun, host.calls) == (2, await host.reservation(SR), [])
        assert [*map(host.coordinator.has_reached_lun, ("sr", "other"))] == [True, False]
        host.failing = {"reservation"}
        await asyncio.sleep(KEY_CHECK_INTERVAL_S + 0.5)
        assert host.coordinator.has_reached_lun("sr")
        await asyncio.sleep(1.0)
        assert (host.last.lun, host.coordinator.has_reached_lun("sr")) == (None, False)


@pytest.mark.parametrize("outcome", ["unregisters", "keeps its key", "no path", "refused", "fails"])
@virtual
async def test_a_host_leaves_only_when_its_key_is_gone_or_must_stay(outcome: str) -> None:
    async with running() as host:
        access = BUSY if outcome == "refused" else Verdict()
        host.response = SrResponse(term=1, access=access, key=KEY * (outcome == "keeps its key"))
        host.failing = {{"no path": "reservation", "fails": "unregister"}.get(outcome, "")}
        if outcome in ("refused", "fails"):
            with pytest.raises(ReportedError, match=r"an obstacle|unregister has failed"):
                await host.coordinator.leave(SR)
        else:
            await host.coordinator.leave(SR)
        await asyncio.sleep(2 * KEY_CHECK_INTERVAL_S)
        assert host.last.is_leaving is (outcome not in ("refused", "fails"))
        assert (KEY in host.keys) is (outcome != "unregisters")
        assert outcome != "unregisters" or host.last.lun == await host.reservation(SR)


@pytest.mark.parametrize("held", ["", "claim", "mapping", "lock"])
@virtual
async def test_the_session_of_an_unknown_sr_ends_only_if_it_holds_nothing(held: str) -> None:
    mapped = {"disk": True} if held == "mapping" else {}
    async with running(mapped=mapped, changing=held == "lock") as host:
        if held == "claim":
            await host.coordinator.claim(SR, {"disk": True})
        await host.answer(is_unknown=True)
        host.requests.clear()
        await asyncio.sleep(2 * KEY_CHECK_INTERVAL_S)
        assert bool(host.requests) is bool(held)
        await host.coordinator.join(SR)


@pytest.mark.parametrize("doubt", ["", "older term", "fenced", "garbage", "no response"])
async def test_requests_are_numbered_and_an_outdated_response_is_dropped(doubt: str) -> None:
    state, epochs = SimpleNamespace(journal="journal", epoch=3, highest_term=5), [0]
    response, batches = SrResponse(term=4 if doubt == "older term" else 5), list[ReportBatch]()

    async def request(topic: str, data: bytes, *, timeout_s: float) -> bytes:
        batches.append(decode(data, ReportBatch))
        epochs[0] += doubt == "fenced"
        if doubt == "no response" or (topic, timeout_s > 0) != ("topic", True):
            raise BusUnavailable("no leader")
        return b"?" if doubt == "garbage" else encode(response)

    bus = cast("Any", SimpleNamespace(request=request))
    journal = cast("Any", SimpleNamespace(state=state, durable_sequence=3 * EPOCH_REPORTS))
    sender = SrRequestSender(
        bus, "topic", journal=journal, boot_id="b", host_epoch=lambda: epochs[0]
    )
    for serial in (1, 2):
        assert await sender.send(SrRequest(sr_uuid="sr", term=5)) == (None if doubt else response)
        sent = SrRequest(sr_uuid="sr", term=5, journal="journal", epoch=3, serial=serial)
        assert batches[-1] == ReportBatch(reports=(), boot_id="b", sr_request=sent)


async def test_no_request_is_sent_with_an_epoch_that_the_next_agent_may_get() -> None:
    journal = await open_memory_journal(MemoryJournalDisk("journal"))
    journal.write_behind(AgentStarted(journal="journal", epoch=2))
    sent = list[bytes]()

    async def request(_topic: str, data: bytes, **_: float) -> bytes:
        sent.append(data)
        return encode(SrResponse(term=0))

    bus = cast("Any", SimpleNamespace(request=request))
    sender = SrRequestSender(bus, "topic", journal=journal, boot_id="b", host_epoch=lambda: 0)
    assert (await sender.send(SrRequest(sr_uuid="sr", term=0)), sent) == (None, [])
    await journal.write()
    assert await sender.send(SrRequest(sr_uuid="sr", term=0)) == SrResponse(term=0)


async def change(host: Host, *frees: str) -> None:
    async with host.coordinator.metadata_change(SR, frees=frees):
        pass


@pytest.mark.parametrize(("verdict", "is_overtaken"), [(BUSY, False), (IN_USE, True)])
@virtual
async def test_only_a_change_that_waits_for_a_volume_lets_the_next_one_go_first(
    verdict: Verdict, is_overtaken: bool
) -> None:
    async with running(verdict=verdict) as host, asyncio.TaskGroup() as group:
        for name in ("first", "second"):
            group.create_task(change(host, name))
        await asyncio.sleep(2.0)
        assert any(x.frees == ("second",) for x in host.requests) is is_overtaken
        host.verdict, began = Verdict(), loop_time()
        while host.last.wants_lock or host.last.holds_lock:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(SOON_S)
        assert (loop_time() - began < 0.5, host.last.frees) == (True, ())


@pytest.mark.parametrize("stale", ["disk", "unclaimed"])
@virtual
async def test_a_fenced_host_checks_its_state_often_and_a_change_gives_up_a_stale_claim(
    stale: str,
) -> None:
    async with running(mapped={"unclaimed": True}) as host:
        await host.coordinator.claim(SR, {"disk": True})
        await host.answer(access=BUSY, key=0, stale=(stale,), after_s=1.0)
        host.mapped, host.keys = {}, set()
        await asyncio.sleep(RETRY_DELAY_S_MAX)
        assert (host.last.active, host.last.lun) == ({"disk": True}, await host.reservation(SR))
        began = loop_time()
        with pytest.raises(ReportedError, match="an obstacle"):
            await change(host)
        assert (loop_time() - began < 1.0) is (stale == "disk")
        host.response = replace(host.response, access=replace(BUSY, is_final=True))
        with pytest.raises(ReportedError, match="an obstacle"):
            await asyncio.wait_for(host.coordinator.join(SR), 1.0)


@pytest.mark.parametrize("trouble", ["no leader", "ignored", "LVM runs", "none"])
@virtual
async def test_only_an_unsettled_state_is_sent_more_often_than_the_keys_are_read(
    trouble: str,
) -> None:
    async with running(changing=trouble == "LVM runs") as host:
        host.failing = {"send"} if trouble == "no leader" else set()
        await host.answer(access=None if trouble == "ignored" else Verdict(), after_s=1.0)
        host.requests.clear()
        host.calls.clear()
        await host.answer(after_s=KEY_CHECK_INTERVAL_S - 2.0)
        assert (len(host.requests) > 1, host.calls) == (trouble != "none", [])


@virtual
async def test_each_sr_in_ceph_has_one_running_session_until_it_is_closed() -> None:
    async def inventory() -> tuple[()]:
        return ()

    host = Host()
    ports = cast("Any", host)
    assert host.coordinator.ceph_session(CEPH) is None
    coordinator = PoolCoordinator(ports, ports, CephHost(ports, inventory))
    async with in_background(partial(coordinator.run, ports, lambda: True)):
        sessions: list[object] = []
        for _ in range(2):
            await asyncio.sleep(1.0)
            session = coordinator.ceph_session(CEPH)
            assert session not in sessions
            assert session is not None
            assert [coordinator.ceph_session(x) for x in (CEPH, SR)] == [session, None]
            async with session.activate({"disk": True}):
                assert coordinator.ceph_session(CEPH) is session
                sessions.append(session)
                session.is_detached = True


@virtual
async def test_a_refresh_reports_a_closed_rbd_image_and_finished_sessions_are_freed() -> None:
    async def inventory() -> Any:
        return (SimpleNamespace(disks=disks),)

    async def watchers(*_: object) -> dict[str, object]:
        return {}

    host, disks = Host(), [SimpleNamespace(source=f"{CEPH.location}/disk")]
    ports, clients = cast("Any", (host, SimpleNamespace(watchers=watchers)))
    host.coordinator = coordinator = PoolCoordinator(ports, ports, CephHost(clients, inventory))
    async with in_background(partial(coordinator.run, ports, lambda: True)):
        await coordinator.leave(SR)
        session = weakref.ref(cast("object", coordinator.ceph_session(CEPH)))
        await host.answer(is_unknown=True, after_s=1.0)
        assert (host.last.active, coordinator.has_reached_lun("sr")) == ({"disk": True}, False)
        disks.clear()
        coordinator.refresh_ceph_sessions()
        await asyncio.sleep(SOON_S)
        assert host.last.active == {}
        await coordinator.join(SR)
        gc.collect()
        assert session() is None


@virtual
async def test_a_preemption_that_changes_nothing_is_repeated_only_with_backoff() -> None:
    async with running() as host:
        await host.answer(revoked=(DEAD,))
        assert host.last.preempted == (DEAD,), "the first proof is sent immediately"
        await asyncio.sleep(9.0)
        assert 5 <= host.calls.count(("preempt", KEY, DEAD)) <= 15


@virtual
async def test_a_lock_that_is_granted_after_its_caller_has_gone_is_released_immediately() -> None:
    async with running() as host:
        host.delay_s = 1.0
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(change(host, "old"), 0.5)
        await asyncio.sleep(0.5 + SOON_S)
        assert (host.last.wants_lock, host.last.holds_lock, host.last.frees) == (False, False, ())


@virtual
async def test_each_release_is_reported_immediately_and_affects_no_other_volume() -> None:
    async with running(mapped={"old": True}) as host:
        for name in ("first", "second"):
            await host.coordinator.claim(SR, {name: True})
        await asyncio.sleep(1.0)
        await host.coordinator.release("sr", ["second"])
        await asyncio.sleep(SOON_S)
        assert host.last.active == {"old": True, "first": True}
        host.mapped, host.changing = {}, True
        await host.coordinator.release("sr", ["first"])
        await asyncio.sleep(SOON_S)
        assert host.last.active == {"old": True, "first": True}, "LVM may map either again"
        host.changing = False
        await asyncio.sleep(1.0)
        assert host.last.active == {}


@virtual
async def test_a_listing_that_began_before_a_release_does_not_prove_it() -> None:
    async with running() as host:
        await host.coordinator.claim(SR, {"disk": True})
        host.listing_s = 1.0
        await host.coordinator.release("sr", [])
        await asyncio.sleep(0.5)
        host.requests.clear()
        await host.coordinator.release("sr", ["disk"])
        await asyncio.sleep(2.0)
        assert [x.active for x in host.requests] == [{"disk": True}, {}]


@virtual
async def test_a_long_change_blocks_the_next_one_and_its_end_is_reported_immediately() -> None:
    async with running() as host:
        async with host.coordinator.metadata_change(SR):
            with pytest.raises(ReportedError, match="earlier changes"):
                await change(host)
            await asyncio.sleep(1.0)
        await asyncio.sleep(SOON_S)
        assert not host.last.holds_lock


@virtual
async def test_a_host_that_waits_to_leave_reports_the_end_of_its_last_mapping() -> None:
    async with running(mapped={"disk": True}) as host:
        host.response = replace(host.response, access=BUSY)
        leaving = asyncio.create_task(host.coordinator.leave(SR))
        await asyncio.sleep(1.0)
        host.mapped = {}
        await asyncio.sleep(1.0)
        assert (host.last.active, host.last.is_leaving) == ({}, True)
        await host.answer(access=Verdict(), key=0)
        await asyncio.wait_for(leaving, 1.0)
        assert host.keys == set()


@pytest.mark.parametrize(
    ("method", "event"),
    [
        ("reservation", "sr.keys_not_read"),
        ("register_paths", "sr.paths_not_registered"),
        ("preempt", "sr.keys_not_changed"),
    ],
)
@virtual
async def test_each_outage_of_the_storage_is_logged_once(method: str, event: str) -> None:
    async with running() as host:
        with capture_logs() as lines:
            for failing in (method, "", method):
                host.failing = {failing}
                await host.answer(revoked=(DEAD,), after_s=KEY_CHECK_INTERVAL_S)
        assert [line["event"] for line in lines if "why" in line] == [event] * 2


@virtual
async def test_the_proof_of_each_new_preemption_is_sent_immediately() -> None:
    async with running() as host:
        for victim in (DEAD, STRAY):
            await host.answer(revoked=(victim,))
            assert host.last.preempted == (victim,)


@virtual
async def test_a_preemption_is_logged_with_its_duration(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as host:
        monkeypatch.setattr(host, "preempt", lambda *_: asyncio.sleep(1.234))
        with capture_logs() as lines:
            await host.answer(revoked=(DEAD,), after_s=2.0)
        logged = [(x["key"], x["took_s"]) for x in lines if x["event"] == "sr.key_preempted"]
        assert logged == [(hex(DEAD), 1.23)]
