"""The observation and the restoration of the paths to shared LUNs."""

from typing import Any, Final, cast

from host_agent.shell.reports.lun_watch import LunWatch
from shared.protocol.storage import StorageConfig
from shared.storage.luns import LunPath
from shared.xenapi.errors import SrBackendFailure
from tests.support.facts import inventory

UP: Final = (LunPath(name="a", is_up=True), LunPath(name="b", is_up=True))
DEGRADED: Final = (UP[0], LunPath(name="b", is_up=False))


class Host:
    """The LUNs of one host, by SR UUID. All calls for the SRs in `failing` fail."""

    def __init__(self, **luns: tuple[LunPath, ...]) -> None:
        self.luns, self.failing = luns, set[str]()
        self.reported: list[dict[str, tuple[LunPath, ...]]] = []
        self.watch = LunWatch(cast("Any", self), self._report)

    def _report(self) -> None:
        self.reported.append(self.watch.add_to(inventory(1)).lun_paths)

    def capabilities(self) -> tuple[str, ...]:
        return ()

    def initiator_name(self) -> str:
        return ""

    def connected(self) -> tuple[StorageConfig, ...]:
        return tuple(StorageConfig(sr_uuid=name, type="lvmoiscsi") for name in self.luns)

    async def paths(self, storage: StorageConfig) -> tuple[LunPath, ...]:
        if storage.sr_uuid in self.failing:
            raise SrBackendFailure("", "", "no response")
        return self.luns[storage.sr_uuid]

    async def restore_paths(self, storage: StorageConfig) -> None:
        await self.paths(storage)
        self.luns[storage.sr_uuid] = UP


async def test_only_changes_are_reported_and_unreadable_paths_keep_their_state() -> None:
    host = Host(first=UP, second=UP)
    for _ in range(2):
        await host.watch.observe()
    host.failing, host.luns = {"first"}, {"first": (), "second": DEGRADED}
    await host.watch.observe()
    del host.luns["first"]
    await host.watch.observe()
    assert host.reported == [
        {"first": UP, "second": UP},
        {"first": UP, "second": DEGRADED},
        {"second": DEGRADED},
    ]


async def test_a_lun_that_cannot_be_restored_does_not_keep_the_others_degraded() -> None:
    host = Host(silent=DEGRADED, degraded=DEGRADED, pathless=(), healthy=UP[:1])
    await host.watch.observe()
    host.failing = {"silent"}
    await host.watch.restore()
    assert host.luns == {"silent": DEGRADED, "degraded": UP, "pathless": UP, "healthy": UP[:1]}


async def test_a_new_agent_reports_no_paths_before_it_has_read_them() -> None:
    """After an empty list, the pool would take the remaining path for a recovery."""
    host = Host(first=UP[:1])
    host.failing = {"first"}
    for _ in range(2):
        assert host.watch.add_to(inventory(1)).lun_paths == {}
        await host.watch.observe()
