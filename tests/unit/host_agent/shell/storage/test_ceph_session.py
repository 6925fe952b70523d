"""Tests of a host's side of the fencing on Ceph, with a scripted leader and on virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, cast

import pytest
from msgspec.structs import replace

from host_agent.shell.ports.blocklist import Watchers
from host_agent.shell.ports.hypervisor import HypervisorUnavailable
from host_agent.shell.storage.ceph.clients import CephClients, _interface_ips, assert_may_blocklist
from host_agent.shell.storage.ceph.commands import Rbd, RbdError
from host_agent.shell.storage.ceph.session import (
    ENTRY_LIFETIME_S,
    LOOKUP_INTERVAL_S,
    RENEWAL_INTERVAL_S,
    RETRY_DELAY_S_MAX,
    CephHost,
    CephSession,
)
from host_agent.shell.storage.sr_session import KEY_CHECK_INTERVAL_S, LeaderLink
from shared.process.event_loop import loop_time
from shared.protocol.codec import decode, encode
from shared.protocol.messages import AttachedDisk, DomainObservation, DomainState
from shared.protocol.sr_access import (
    CLIENTS_PER_VOLUME_MAX,
    BlocklistOrder,
    BlocklistResult,
    SrRequest,
    SrResponse,
    Verdict,
)
from shared.protocol.storage import StorageConfig
from shared.xenapi.errors import DiskLocked, ReportedError, SrBackendFailure, SrBusy
from tests.support.fake_programs import fake_program
from vmpool.simulator.memory.ceph import MemoryCeph, MemoryRbdClients
from vmpool.simulator.memory.stall import StorageStall
from vmpool.simulator.world.processes import run_world

SR: Final = StorageConfig(sr_uuid="sr", type="rbd", device_config={"hosts": "mon", "pool": "vms"})
DISK: Final = "disk.raw"
OLD: Final = "192.0.2.9:0/7"


class Clients:
    """Passes the calls for SR to `target`, or raises `error`. `calls` has their names and times."""

    def __init__(self, target: MemoryRbdClients) -> None:
        self._target, self.calls = target, list[tuple[str, float]]()
        self.error: OSError | None = None

    def __getattr__(self, name: str) -> Callable[..., Awaitable[object]]:
        async def call(storage: StorageConfig, *arguments: object, **options: object) -> object:
            assert storage == SR
            self.calls.append((name, loop_time()))
            if self.error is not None:
                raise self.error
            return await getattr(self._target, name)(storage, *arguments, **options)

        return call


class Stage:
    """A session whose leader sends `response`, and grants every claim that has no order."""

    def __init__(self) -> None:
        self.ceph, self.stall = MemoryCeph(asyncio.get_running_loop().time), StorageStall()
        self.response, self.requests = SrResponse(term=1, access=Verdict()), list[SrRequest]()
        self.has_hypervisor, self.has_leader, self.sources = True, True, list[str]()
        self.clients = Clients(MemoryRbdClients(self.ceph, "host", self.stall))
        self.session = CephSession(SR, CephHost(cast("Any", self.clients), self._inventory))

    async def _inventory(self) -> tuple[DomainObservation, ...]:
        if not self.has_hypervisor:
            raise HypervisorUnavailable("libvirtd is down")
        disks = tuple(AttachedDisk(device="vda", source=source) for source in self.sources)
        return (
            DomainObservation(vm_uuid="vm", incarnation=1, state=DomainState.RUNNING, disks=disks),
        )

    async def answer(self, **fields: Any) -> None:
        self.response = replace(self.response, **fields)
        self.session.wake()
        await asyncio.sleep(5.0)

    async def send(self, request: SrRequest) -> SrResponse | None:
        self.requests.append(decode(encode(request), SrRequest))
        assert len(self.requests) < 2_000, "the session spins"
        refusal = Verdict(error=tuple(DiskLocked(DISK, "not blocklisted yet").description))
        ordered = {order.volume for order in self.response.blocklist}
        claims = tuple(refusal if ordered & x.keys() else Verdict() for x in request.claims)
        return replace(self.response, claims=claims) if self.has_leader else None


def run(body: Callable[[Stage], Awaitable[None]]) -> None:
    async def main() -> None:
        stage = Stage()
        async with asyncio.TaskGroup() as group:
            link = LeaderLink(send=stage.send, has_lease=lambda: True)
            task = group.create_task(stage.session.run(link))
            await body(stage)
            task.cancel()

    run_world(lambda _loop: main())


@pytest.mark.parametrize("cause", ["profile rbd", "did not respond"])
def test_a_failed_order_fails_only_its_claim_and_names_the_cause(cause: str) -> None:
    async def body(stage: Stage) -> None:
        order = BlocklistOrder(volume=DISK, serial=1, clients=(OLD,))
        stage.response, stage.ceph.may_blocklist = (
            replace(stage.response, blocklist=(order,)),
            False,
        )
        if cause == "did not respond":
            stage.stall.begin()
        with pytest.raises(DiskLocked, match=cause):
            async with stage.session.activate({DISK: True}):
                pass
        async with asyncio.timeout(1), stage.session.activate({"other.raw": True}):
            assert not any(request.blocklisted for request in stage.requests)

    run(body)


def test_a_client_that_ceph_does_not_list_is_not_taken_as_recorded() -> None:
    async def body(stage: Stage) -> None:
        with pytest.raises(SrBackendFailure, match="no client"):
            await stage.session.record([DISK])
        address = stage.ceph.open("host", DISK).address
        stage.ceph.open("another host", DISK)
        await stage.session.record([DISK])
        assert [x.clients for x in stage.requests if x.claims][-1] == {DISK: (address,)}

    run(body)


def test_the_client_of_another_host_is_never_recorded() -> None:
    async def body(stage: Stage) -> None:
        stage.ceph.open("another host", DISK)
        with pytest.raises(SrBackendFailure, match="no client"):
            await stage.session.record([DISK])
        async with stage.session.activate({DISK: True}):
            assert not any(request.clients for request in stage.requests)

    run(body)


async def test_a_client_at_any_address_of_the_host_is_local(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    routed, other_route, foreign = "198.51.100.1:0/1", "127.0.0.1:0/2", "198.51.100.2:0/3"

    async def run_script(*_: object) -> object:
        return {"own": "v1:198.51.100.1:0/9", "watchers": [[routed, other_route, foreign]]}

    async def tool(storage: StorageConfig) -> Rbd:
        return Rbd(storage)

    monkeypatch.setattr(Rbd, "run_script", run_script)
    assert (await CephClients(tool).watchers(SR, [DISK]))[DISK].local == (routed, other_route)


def test_a_volume_stays_open_until_the_hypervisor_shows_that_it_is_closed() -> None:
    async def body(stage: Stage) -> None:
        async with stage.session.activate({DISK: True}):
            stage.has_hypervisor = False
        await asyncio.sleep(60)
        assert stage.requests[-1].active == {DISK: True}
        stage.has_hypervisor = True
        await asyncio.sleep(60)
        assert stage.requests[-1].active == {}

    run(body)


def test_the_short_entry_of_librbd_is_replaced_when_it_expires() -> None:
    async def body(stage: Stage) -> None:
        stage.ceph.blocklist(OLD, 700)
        stage.response = replace(stage.response, renew=(OLD,))
        await asyncio.sleep(703)
        assert stage.ceph.remaining_s(OLD) > ENTRY_LIFETIME_S / 2

    run(body)


def test_the_reboots_of_a_guest_do_not_displace_another_client_of_its_shared_disk() -> None:
    async def body(stage: Stage) -> None:
        address = stage.ceph.open("host", DISK).address
        async with stage.session.activate({DISK: True}):
            for _ in range(CLIENTS_PER_VOLUME_MAX + 1):
                rebooted = stage.ceph.open("host", DISK)
                await stage.session.record([DISK])
                assert address in stage.requests[-1].clients[DISK]
                stage.ceph.close(rebooted)

    run(body)


def test_a_new_agent_reports_its_guests_volumes_and_clients_and_nothing_before_it_knows_them() -> (
    None
):
    async def body(stage: Stage) -> None:
        stage.has_hypervisor, stage.sources = False, [f"{SR.location}/{DISK}", "another/other.raw"]
        client = stage.ceph.open("host", DISK)
        await asyncio.sleep(10.0)
        assert stage.requests == []
        stage.has_hypervisor = True
        await asyncio.sleep(5.0)
        state = SrRequest(
            sr_uuid="sr", term=1, active={DISK: True}, clients={DISK: (client.address,)}
        )
        assert stage.requests[-1] == state
        stage.sources = []
        stage.session.refresh()
        await asyncio.sleep(0.1)
        assert stage.requests[-1] == SrRequest(sr_uuid="sr", term=1)

    run(body)


def test_a_volume_is_open_while_any_writer_holds_it() -> None:
    async def body(stage: Stage) -> None:
        async with stage.session.activate({DISK: True, "base.raw": False}):
            assert ({DISK: True, "base.raw": False},) in [x.claims for x in stage.requests]
            async with stage.session.activate({DISK: True}):
                pass
            await asyncio.sleep(30.0)
            assert stage.requests[-1].active == {DISK: True}
        await asyncio.sleep(0.1)
        assert stage.requests[-1].active == {}

    run(body)


def test_concurrent_recordings_each_get_their_own_result_and_a_claim_for_writing() -> None:
    async def body(stage: Stage) -> None:
        names = [DISK, "second.raw", "closed.raw"]
        clients = {name: (stage.ceph.open("host", name).address,) for name in names[:2]}
        calls = (stage.session.record([name]) for name in names)
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert [type(x) for x in results] == [type(None), type(None), SrBackendFailure]
        assert isinstance(results[2], SrBackendFailure)
        assert results[2].parameters[:-1] == ("", "")
        assert len(stage.clients.calls) == 2, "the calls that have waited share one query"
        for name, addresses in clients.items():
            request = next(x for x in stage.requests if {name: True} in x.claims)
            assert (request.clients[name], request.active[name]) == (addresses, True)
        stage.stall.begin()
        with pytest.raises(SrBackendFailure, match="did not respond"):
            await stage.session.record([DISK])

    run(body)


@pytest.mark.parametrize("access", [None, Verdict(error=tuple(SrBusy("not live").description))])
def test_nothing_is_granted_or_executed_for_a_host_without_access(access: Verdict | None) -> None:
    async def body(stage: Stage) -> None:
        stage.response = replace(stage.response, access=access, renew=(OLD,))
        with pytest.raises(ReportedError, match="not live" if access else "not respond"):
            async with stage.session.activate({DISK: True}):
                pass
        assert not stage.ceph.rejects(OLD)

    run(body)


def test_an_order_is_retried_until_it_works_and_its_result_is_reported() -> None:
    async def body(stage: Stage) -> None:
        order = BlocklistOrder(volume=DISK, serial=1, clients=(OLD,))
        stage.ceph.may_blocklist = False
        await stage.answer(blocklist=(order,))
        stage.ceph.may_blocklist = True
        await asyncio.sleep(9.0)
        assert (BlocklistResult(order=order),) in [x.blocklisted for x in stage.requests]
        assert stage.ceph.remaining_s(OLD) > ENTRY_LIFETIME_S / 2
        await stage.answer(blocklist=())
        await stage.answer()
        assert stage.requests[-1].blocklisted == ()

    run(body)


def test_a_removed_entry_is_restored_until_the_leader_retires_it() -> None:
    async def body(stage: Stage) -> None:
        other = "192.0.2.9:0/8"
        await stage.answer(renew=(OLD,))
        await stage.answer(renew=(OLD, other))
        assert stage.ceph.rejects(other)
        stage.ceph.remove(OLD)
        await asyncio.sleep(RENEWAL_INTERVAL_S - 10.0)
        assert not stage.ceph.rejects(OLD)
        await asyncio.sleep(10.0)
        assert stage.ceph.remaining_s(OLD) > ENTRY_LIFETIME_S / 2

        await stage.answer(retire={OLD: 100})

        assert stage.requests[-1].retired == (OLD,)
        await asyncio.sleep(RENEWAL_INTERVAL_S)
        assert (stage.ceph.rejects(OLD), stage.ceph.rejects(other)) == (False, True)
        await stage.answer(retire={}, renew=())
        await stage.answer()
        assert len(stage.requests[-1].retired) == 0

    run(body)


@pytest.mark.parametrize("cause", ["detached", "unknown"])
def test_a_session_ends_only_when_the_leader_knows_that_no_volume_is_open(cause: str) -> None:
    async def body(stage: Stage) -> None:
        async with stage.session.activate({DISK: True}):
            stage.session.is_detached = cause == "detached"
            await stage.answer(is_unknown=cause == "unknown")
        await asyncio.sleep(0.1)
        assert (stage.session.is_closed, stage.requests[-1].active) == (True, {})
        assert len(asyncio.all_tasks()) == 1

    run(body)


async def test_the_script_gets_only_single_clients_and_its_results_are_checked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    calls: list[tuple[object, ...]] = []
    found: dict[str, Any] = {"owners": ["192.0.2.9:0/8"], "watchers": ["192.0.2.9:0/9"]}

    async def run_script(_rbd: Rbd, script: Path, name: str, request: dict[str, Any]) -> object:
        assert (script.name, request["pool"]) == ("rados_script.py", "vms")
        calls.append((name, *request["arguments"]))
        own = {"own": "v2:192.0.2.9:0/1", "watchers": [[OLD]]}
        return {"blocklist": [found], "renew": 7, "watchers": own}.get(name)

    async def tool(storage: StorageConfig) -> Rbd:
        return Rbd(storage)

    monkeypatch.setattr(Rbd, "run_script", run_script)
    clients, order = CephClients(tool), BlocklistOrder(volume=DISK, serial=1, clients=(OLD,))
    assert await clients.watchers(SR, {DISK}) == {DISK: Watchers((OLD,), (OLD,))}
    result = BlocklistResult(order=order, **{name: tuple(x) for name, x in found.items()})
    assert await clients.blocklist(SR, [order], lifetime_s=9) == [result]
    assert await clients.renew(SR, [OLD], lifetime_s=9) == 7.0
    await clients.retire(SR, {OLD: 5})
    await assert_may_blocklist(Rbd(SR))
    assert calls == [
        *(("watchers", [DISK]), ("blocklist", [(DISK, (OLD,))], 9), ("renew", (OLD,), 9)),
        *(("retire", {OLD: 5}), ("check_capability",)),
    ]
    with pytest.raises(ValueError, match="shorter"):
        await clients.blocklist(SR, [order, order], lifetime_s=9)
    with pytest.raises(ValueError, match="shorter"):
        await clients.watchers(SR, [DISK, "unanswered"])
    found["owners"] = ["192.0.2.9"]
    with pytest.raises(RbdError, match="single RBD client"):
        await clients.blocklist(SR, [order], lifetime_s=9)


@pytest.mark.parametrize("trouble", ["no leader", "ignored", "no access", "no hypervisor", "none"])
def test_only_an_unsettled_state_is_sent_often(trouble: str) -> None:
    async def body(stage: Stage) -> None:
        async with stage.session.activate({DISK: True}):
            stage.has_hypervisor, stage.has_leader = (
                trouble != "no hypervisor",
                trouble != "no leader",
            )
        refusal = Verdict(error=tuple(SrBusy("not live").description))
        await stage.answer(access={"ignored": None, "no access": refusal}.get(trouble, Verdict()))
        stage.requests.clear()
        await asyncio.sleep(KEY_CHECK_INTERVAL_S)
        assert (len(stage.requests) > 1) is (trouble != "none")

    run(body)


def test_a_new_leader_gets_the_state_and_an_orders_result_immediately() -> None:
    async def body(stage: Stage) -> None:
        await stage.answer()
        await stage.answer(term=2)
        assert stage.requests[-1].term == 2
        orders = tuple(BlocklistOrder(volume=x, serial=1, clients=(OLD,)) for x in (DISK, "other"))
        stage.response = replace(stage.response, blocklist=orders)
        stage.session.wake()
        await asyncio.sleep(0.001)
        stage.response = replace(stage.response, blocklist=())
        await asyncio.sleep(5.0)
        assert [result.order for result in stage.requests[-1].blocklisted] == list(orders)

    run(body)


def test_a_cause_of_failure_is_forgotten_once_the_order_has_worked() -> None:
    async def body(stage: Stage) -> None:
        stage.ceph.may_blocklist = False
        await stage.answer(blocklist=(BlocklistOrder(volume=DISK, serial=1, clients=(OLD,)),))
        stage.ceph.may_blocklist = True
        with pytest.raises(ReportedError, match="not blocklisted yet"):
            await stage.session.record([stage.ceph.open("host", DISK).image])

    run(body)


def test_an_unlisted_client_of_an_earlier_agents_guest_is_looked_up_again_at_intervals() -> None:
    async def body(stage: Stage) -> None:
        stage.sources = [f"{SR.location}/{DISK}"]
        await asyncio.sleep(1.0)
        address = stage.ceph.open("host", DISK).address
        await asyncio.sleep(LOOKUP_INTERVAL_S - 2.0)
        assert stage.requests[-1].clients == {}
        await asyncio.sleep(KEY_CHECK_INTERVAL_S + 2.0)
        assert stage.requests[-1].clients == {DISK: (address,)}

    run(body)


async def test_a_local_ipv6_client_is_found_and_a_failure_of_ip_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    links = '[{}, {"addr_info": [{}, {"local": "fd00::1"}, {"local": "192.0.2.1"}]}]'
    fake_program(tmp_path / "ip", f"echo '{links}'", monkeypatch)
    assert await _interface_ips() == {"[fd00::1]", "192.0.2.1"}
    fake_program(tmp_path / "ip", "echo '[]'; echo denied >&2; exit 1", monkeypatch)
    with pytest.raises(RbdError, match="were not read: denied"):
        await _interface_ips()


def test_an_order_whose_script_cannot_start_is_retried_with_backoff() -> None:
    async def body(stage: Stage) -> None:
        stage.clients.error = OSError("out of memory")
        await stage.answer(blocklist=(BlocklistOrder(volume=DISK, serial=1, clients=(OLD,)),))
        with pytest.raises(DiskLocked, match="cannot be blocklisted: out of memory"):
            async with stage.session.activate({DISK: True}):
                pass
        delays_s = [b - a for (_, a), (_, b) in pairwise(stage.clients.calls)]
        assert delays_s == pytest.approx([1, 2, 4, 8, 16, RETRY_DELAY_S_MAX])

    run(body)


def test_each_entry_is_retired_once_and_a_settled_session_does_not_query_ceph() -> None:
    async def body(stage: Stage) -> None:
        other = "192.0.2.9:0/8"
        await stage.answer(retire={OLD: 100})
        await stage.answer(retire={OLD: 100, other: 100})
        await asyncio.sleep(2 * LOOKUP_INTERVAL_S)
        assert stage.requests[-1].retired == (OLD, other)
        assert [name for name, _ in stage.clients.calls] == ["retire"] * 2

    run(body)


def test_an_entry_is_renewed_on_time_without_a_leader() -> None:
    async def body(stage: Stage) -> None:
        await asyncio.sleep(30.0)
        stage.ceph.blocklist(OLD, 20)
        await stage.answer(renew=(OLD,))
        stage.has_leader = False
        await asyncio.sleep(16.0)
        assert stage.ceph.remaining_s(OLD) > ENTRY_LIFETIME_S / 2

    run(body)


def test_a_client_that_ceph_no_longer_lists_is_reported_while_its_volume_is_held() -> None:
    async def body(stage: Stage) -> None:
        addresses: list[str] = []
        async with stage.session.activate({DISK: True}):
            for _ in range(2):
                client = stage.ceph.open("host", DISK)
                addresses.append(client.address)
                await stage.session.record([DISK])
                stage.ceph.close(client)
            async with stage.session.activate({"other.raw": True}):
                pass
            await stage.answer()
            last = stage.requests[-1]
            assert (last.active, last.clients) == ({DISK: True}, {DISK: tuple(addresses)})

    run(body)


def test_the_backoff_starts_from_the_shortest_delay_in_each_outage() -> None:
    async def body(stage: Stage) -> None:
        for serial in (1, 2):
            stage.clients.calls, stage.clients.error = [], OSError("out of memory")
            order = BlocklistOrder(volume=DISK, serial=serial, clients=(OLD,))
            await stage.answer(blocklist=(order,))
            delays_s = [b - a for (_, a), (_, b) in pairwise(stage.clients.calls)]
            assert delays_s == pytest.approx([1, 2])
            stage.clients.error = None
            await asyncio.sleep(RETRY_DELAY_S_MAX)

    run(body)
