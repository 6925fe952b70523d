"""Tests the content of a host's storage heartbeats, and the evaluation of its peers' heartbeats."""

import os
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import pytest

from host_agent.core.control.lease import LeaseGuard, PeerRequest
from host_agent.core.control.storage_heartbeat import NO_PROMISE, HeartbeatRecord, Promise
from host_agent.shell.lease.share_heartbeats import ShareHeartbeats, directory_store
from host_agent.shell.lease.storage_heartbeat import (
    DEAD_HOSTS_MAX,
    HOSTS_MAX,
    ExchangeResult,
    StorageHeartbeat,
)
from shared.protocol.codec import decode, encode
from tests.unit.host_agent.shell.lease.manual_watchdog import open_files

GUARD: Final = LeaseGuard(
    host="a", lease_s=6.0, fence_s=3.0, run_until=0.0, valid_until=106.0, others={"b": "peer"}
)


class Store:
    """The storage as host "a" sees it, and the promises that the host has given."""

    def __init__(self) -> None:
        self.written, self.peers = list[HeartbeatRecord](), dict[str, bytes]()
        self.heartbeat, self.promises = StorageHeartbeat(self, "a", "run"), list[object]()

    async def exchange(self, mine: bytes, others: Iterable[str]) -> dict[str, bytes]:
        self.written.append(decode(mine, HeartbeatRecord))
        return {host: self.peers[host] for host in others if host in self.peers}

    def show(self, count: int, **fields: Any) -> None:
        self.peers["b"] = encode(HeartbeatRecord(question=f"b/{count}", **fields))

    async def query(self, *others: str) -> ExchangeResult:
        async def promise(asker: str, promise_s: float) -> None:
            self.promises.append((asker, promise_s))

        request = PeerRequest(asker="a", promise_s=60.0)
        return await self.heartbeat.query_peers(("b", *others), request, promise, now=5.0)


async def test_only_a_new_request_is_acknowledged_and_only_after_its_promise() -> None:
    store = Store()
    store.peers["b"] = b"garbage"
    assert not (await store.query()).is_working
    for count, promise_s in ((1, 9.0), (2, 0.0), (3, 0.5), (4, 0.0)):
        store.show(count, promise_s=promise_s)
        assert (await store.query()).is_working
    assert store.promises == [("b", 0.5)]
    assert [x.answers for x in store.written[-2:]] == [{}, {"b": "b/3"}]

    dead_hosts = dict.fromkeys(map(str, range(DEAD_HOSTS_MAX + 1)), 1)
    await store.heartbeat.report_lease(
        replace(GUARD, leased_since=90.0, dead_hosts=dead_hosts), 100.0
    )

    last = store.written[-1]
    assert (last.answers, last.promise_s, last.leased_s) == ({}, 0.0, 10.0)
    assert len(last.dead_hosts) == DEAD_HOSTS_MAX


async def test_a_new_lease_ends_the_reliance_on_everything_that_was_read() -> None:
    store, result = Store(), ExchangeResult(NO_PROMISE, [], is_working=False)
    for count, leased_s in enumerate((100.0, 110.0, 130.0)):
        store.show(count, leased_s=leased_s, answers={"a": "run/1"}, promise_s_max=900.0)
        result = await store.query()
    assert (result.promise, [x.leased_s for x in result.updated]) == (Promise(5.0, 60.0), [30.0])

    store.heartbeat.reset()

    assert await store.query() == ExchangeResult(NO_PROMISE, [], is_working=True)
    store.show(9, leased_s=135.0)
    assert [x.leased_s for x in (await store.query()).updated] == [5.0]


@pytest.mark.parametrize(("hosts", "promise_s"), [(HOSTS_MAX, 60.0), (HOSTS_MAX + 1, 0.0)])
async def test_a_pool_whose_answers_would_not_fit_requests_no_promise(
    hosts: int, promise_s: float
) -> None:
    await (store := Store()).query(*map(str, range(hosts - 2)))
    assert store.written[-1].promise_s == promise_s


async def test_a_share_is_written_with_a_lease_and_read_without_one() -> None:
    stores = {"/one": Store(), "/dead": Store()}
    shares = ShareHeartbeats(stores.keys, lambda mount, host: {"a": stores[mount]}[host])
    assert await shares.exchange(replace(GUARD, others={}), "run", 100.0) == []
    counts = []
    for count, (valid_until, now) in enumerate([(106, 101), (106, 103), (106, 104), (107, 105)]):
        stores["/one"].show(count, promise_s=9.0)
        counts.append(
            len(await shares.exchange(replace(GUARD, valid_until=valid_until), "run", now))
        )
    assert counts == [0, 0, 1, 0], "the first record of each outage may be old"
    assert shares.worked_at == {"/one": 105}
    assert [(x.question, x.promise_s) for x in stores["/dead"].written] == [
        (f"run/{count}", 0.0) for count in (1, 2, 3, 4)
    ]


async def test_a_heartbeat_file_is_private_flushed_and_readable_by_other_versions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flushed, store = list[int](), directory_store(str(tmp_path), "a")
    monkeypatch.setattr(
        os, "fsync", lambda descriptor: flushed.append(os.fstat(descriptor).st_size)
    )
    assert await store.exchange(b"x" * 4_088, ["a"]) == {"a": b"x" * 4_088}
    await store.exchange(b"record", [])
    assert await store.exchange(b"x" * 4_089, ["a"]) == {}
    file = tmp_path / ".vmpool-heartbeats/a"
    assert file.read_bytes() == b"\0\0\0\6\x9b\x34\x9f\x91record".ljust(4_096, b"\0")
    assert (flushed, file.stat().st_mode & 0o777) == ([4_096] * 2, 0o600)
    assert str(file) not in open_files()
