"""A new agent continues each condition whose probe depends on earlier results.

See docs/design/host-health.md#conditions.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, cast

import anyio
import msgspec
import pytest

from host_agent.config import AgentConfig
from host_agent.shell.networks.enforcement import STATUS_FILE, FilterStatus
from host_agent.shell.networks.frame_filter import FrameFilter
from host_agent.shell.qemu.system_disk import SystemDisks
from host_agent.shell.reports import condition_watch
from host_agent.shell.reports.condition_watch import ConditionWatch
from host_agent.shell.reports.resource_probes import SrSpaceProbes, memory_probe, system_disk_probe
from shared.hardware.host_conditions import Dependency, Failure, HostCondition
from shared.process.internal_errors import InternalErrorHandler
from shared.protocol.messages import HostDependencies
from shared.protocol.storage import StorageConfig
from shared.storage.space_reserve import Space
from tests.support.facts import GIB, VM_UUID
from tests.support.inline_threads import run_inline

MIB: Final = 1 << 20
SR: Final = StorageConfig(sr_uuid="sr", type="file")


class Resource:
    """A resource of 100 GiB, which cannot be measured while `free` is None."""

    def __init__(self, free: int | None) -> None:
        self.free, self.readings = free, 0

    def read(self, *_: object) -> Space:
        self.readings += 1
        if self.free is None:
            raise OSError("unreachable")
        return Space(100 * GIB, self.free)

    async def measure(self, _: StorageConfig) -> Space:
        return self.read()


SOURCES: Final[dict[Dependency, Callable[[ConditionWatch, Resource], None]]] = {
    Dependency.MEMORY: lambda watch, x: watch.add(memory_probe(lambda: (100 * GIB, x.read().free))),
    Dependency.SYSTEM_DISK: lambda watch, x: watch.add(
        system_disk_probe(SystemDisks([Path("/")], x.read))
    ),
    Dependency.STORAGE: lambda watch, x: watch.add_source(SrSpaceProbes(cast("Any", x))),
}


@pytest.mark.parametrize(
    ("dependency", "failure", "free"),
    [
        (Dependency.MEMORY, Failure.LOW, 700 * MIB),
        (Dependency.MEMORY, Failure.FULL, 180 * MIB),
        (Dependency.SYSTEM_DISK, Failure.LOW, 11 * GIB),
        (Dependency.SYSTEM_DISK, Failure.FULL, Space(100 * GIB, 0).system_reserve + MIB),
        (Dependency.STORAGE, Failure.LOW, 11 * GIB),
        (Dependency.STORAGE, Failure.FULL, 70 * MIB),
        (Dependency.STORAGE, Failure.FULL, None),
    ],
)
async def test_a_shortage_lasts_until_there_is_clearly_enough(
    monkeypatch: pytest.MonkeyPatch, dependency: Dependency, failure: Failure, free: int | None
) -> None:
    monkeypatch.setattr(condition_watch, "ROUND_INTERVAL_S", 0.001)
    monkeypatch.setattr(anyio.to_thread, "run_sync", run_inline)
    watch, resource = ConditionWatch(InternalErrorHandler(lambda *_: None)), Resource(free)
    SOURCES[dependency](watch, resource)
    subject = SR.sr_uuid if dependency is Dependency.STORAGE else ""
    recorded = HostCondition(dependency=dependency, failure=failure, subject=subject)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(watch.run)
        for resource.free, expected in ((free, [failure]), (50 * GIB, [])):
            resource.readings = 0
            while resource.readings < 10:
                watch.set_dependencies(HostDependencies(srs=(SR,), conditions=(recorded,)))
                await anyio.sleep(0.001)
            assert [x.failure for x in watch.own_conditions()] == expected
        tasks.cancel_scope.cancel()


async def test_the_frame_filter_has_failed_until_its_rules_are_loaded(tmp_path: Path) -> None:
    (tmp_path / STATUS_FILE).write_bytes(msgspec.json.encode(FilterStatus(error="no nftables")))
    restarted = FrameFilter(
        AgentConfig(
            pool="p",
            nats_urls=("nats://127.0.0.1:4222",),
            host_uuid=VM_UUID,
            data_dir=str(tmp_path),
        ),
        cast("Any", None),
    )
    with pytest.raises(OSError, match="no nftables"):
        await restarted.check()
