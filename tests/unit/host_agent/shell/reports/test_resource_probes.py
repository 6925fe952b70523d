"""An SR is reported before it is full, and measuring it neither flaps nor costs much."""

from typing import cast

from host_agent.shell.ports.storage import Storage
from host_agent.shell.reports.resource_probes import SrSpaceProbes
from shared.hardware.host_conditions import Failure
from shared.protocol.messages import HostDependencies
from shared.protocol.storage import StorageConfig
from shared.storage.space_reserve import Space
from tests.support.facts import GIB


class MeasuredStorage:
    """Storage of 100 GiB, which cannot be measured while `free` is None."""

    free: int | None = 0
    calls = 0

    async def measure(self, _: StorageConfig) -> Space:
        self.calls += 1
        if self.free is None:
            raise OSError("unreachable")
        return Space(100 * GIB, self.free)


def one_sr(sr_type: str) -> HostDependencies:
    return HostDependencies(srs=(StorageConfig(sr_uuid="sr", type=sr_type, location="/sr"),))


async def test_an_sr_is_low_and_full_until_it_clearly_has_space() -> None:
    storage, failures = MeasuredStorage(), []
    probes = SrSpaceProbes(cast("Storage", storage))
    for storage.free in (11 * GIB, 9 * GIB, 0, None, 11 * GIB, 13 * GIB):
        (probe,) = probes(one_sr("file"))
        failures.append([x.failure for x in await probe.check() or ()])
    assert failures == [[], [Failure.LOW], [Failure.FULL], [Failure.FULL], [Failure.LOW], []]


async def test_a_volume_group_is_not_measured_in_every_round() -> None:
    storage = MeasuredStorage()
    probes = SrSpaceProbes(cast("Storage", storage))
    (probe,) = probes(one_sr("lvm"))
    assert await probe.check() == await probe.check() != []
    assert (storage.calls, probes(one_sr("iso"))) == (1, [])
