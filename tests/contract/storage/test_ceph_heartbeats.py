"""Hosts exchange storage heartbeats through a real Ceph, also after a restart and an outage."""

import asyncio
import base64
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from deploy.lab.ceph import POOL, USER, Ceph
from host_agent.shell.storage.ceph.commands import Rbd
from host_agent.shell.storage.ceph.heartbeats import CephHeartbeatStore
from host_agent.shell.storage.heartbeat_location import HeartbeatLocation
from shared.protocol.messages import HostDependencies
from shared.protocol.storage import StorageConfig
from tests.support.lab.ceph import needs_ceph, running_ceph, stopped
from tests.support.storage import SR_UUID

pytestmark = [needs_ceph, pytest.mark.nightly]
ADDRESS: Final = "127.0.134.1"
SR: Final = StorageConfig(
    sr_uuid=SR_UUID, type="rbd", device_config={"hosts": ADDRESS, "pool": POOL, "user": USER}
)
TIMEOUT_S: Final = 120.0


@pytest.fixture(scope="module")
def ceph() -> Iterator[Ceph]:
    with running_ceph(ADDRESS) as running:
        yield running


def started_host(ceph: Ceph, directory: Path, name: str) -> HeartbeatLocation:
    async def tool(storage: StorageConfig) -> Rbd:
        return Rbd(storage, base64.b64decode(ceph.key))

    return HeartbeatLocation(name, directory / name, shared_directory="", ceph_tool=tool)


async def exchange_until_read(a: HeartbeatLocation, b: HeartbeatLocation, record: bytes) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            await a.fetch_key()
            await b.fetch_key()
            await a.exchange(record, ())
            if await b.exchange(b"b", ("a", "unknown")) == {"a": record}:
                return
            await asyncio.sleep(0.2)


async def test_heartbeats_are_exchanged_after_a_restart_and_an_outage(
    ceph: Ceph, tmp_path: Path
) -> None:
    a, b = (started_host(ceph, tmp_path, name) for name in "ab")
    for host in (a, b):
        host.follow(HostDependencies(srs=(SR,), heartbeat_sr=SR_UUID))
    await exchange_until_read(a, b, b"\0first\xff")

    await a.save()
    await exchange_until_read(a := started_host(ceph, tmp_path, "a"), b, b"without a leader")

    assert isinstance(b._store, CephHeartbeatStore)
    with stopped(ceph):
        while not b._store.needs_key:  # The store has ended its process.
            assert await b.exchange(b"b", ("a",)) == {}
            await asyncio.sleep(0.2)
    await exchange_until_read(a, b, b"after the outage")
