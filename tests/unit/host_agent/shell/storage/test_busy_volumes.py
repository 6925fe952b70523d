"""The Ceph driver waits for open images, and interprets the cluster's reports of its space."""

import asyncio
import errno
from typing import Any, cast

import pytest

from host_agent.shell.ports.storage import ImageWrite
from host_agent.shell.storage.ceph.commands import Rbd, RbdError
from host_agent.shell.storage.ceph.images import ImageInUse
from host_agent.shell.storage.ceph.space import space_in
from host_agent.shell.storage.volumes import BUSY_TIMEOUT_S, PoolStorage
from shared.images.control import CommandControl
from shared.protocol.storage import StorageConfig
from shared.storage.space_reserve import Space
from vmpool.simulator.world.virtual_time import virtual

SR = StorageConfig(sr_uuid="sr", type="rbd")


class Cluster(PoolStorage):
    """An SR in a cluster without a manager daemon, whose images are open for `held_s`."""

    def __init__(self, *, held_s: float = 0.0) -> None:
        super().__init__(cast("Any", None))
        self.free_at = asyncio.get_running_loop().time() + held_s

    async def tool(self, storage: StorageConfig) -> Rbd:
        free_at = self.free_at

        class Tool(Rbd):
            async def run(self, *arguments: str, **_: Any) -> bytes:
                if arguments[0] == "rm" and asyncio.get_running_loop().time() < free_at:
                    raise RbdError(errno.EBUSY, "")
                return b""

            async def run_script(self, *_: object) -> Any:
                return ["vmpool-sr.sr"]

            async def query_cluster(self, *arguments: str) -> Any:
                return {"pools": []} if arguments[0] == "df" else []

        return Tool(storage)


@virtual
async def test_an_image_is_deleted_once_its_dead_writer_has_timed_out() -> None:
    await Cluster(held_s=30).delete_volume(SR, "image")


@virtual
async def test_an_image_with_a_live_writer_is_not_deleted() -> None:
    began = asyncio.get_running_loop().time()
    with pytest.raises(ImageInUse):
        await Cluster(held_s=1e9).delete_volume(SR, "image")
    assert asyncio.get_running_loop().time() <= began + BUSY_TIMEOUT_S


@virtual
async def test_a_cluster_that_reports_no_size_is_not_full() -> None:
    write, control = ImageWrite(location="x", size=1), CommandControl(lambda _: None, lambda: False)
    async with Cluster().claim_space(SR, write, control) as guarded:
        guarded.check()


@pytest.mark.parametrize(
    ("quota", "space"), [(0, Space(100, 70)), (50, Space(50, 20)), (20, Space(30, 0))]
)
def test_the_space_of_a_pool_is_limited_by_its_quota(quota: int, space: Space) -> None:
    stats = {"stored": 30, "max_avail": 70, "quota_bytes": quota}
    report = {"pools": [{"name": "other", "stats": {}}, {"name": "vms", "stats": stats}]}
    assert space_in(report, "vms") == space
