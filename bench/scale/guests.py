"""Makes the guests of a simulated cluster work: their load changes, and their disks grow.

Each guest has a daily peak at its own time of day, so that one hour of a large pool is a sample of
the whole day. Each disk grows once an hour on average, and each host refreshes the recorded sizes
at its own time of day.
"""

import asyncio
import math
import time
from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Final

from msgspec.structs import replace

from host_agent.shell.reports.usage_watch import REPORT_INTERVAL_S, SCANS_PER_REFRESH
from pool_master.core.rules.storage.disks import disks_of, vdi_in
from pool_master.core.state.pool import Pool
from shared.protocol.guest_limits import LOAD_WINDOW_S
from shared.protocol.requests.metrics import (
    ARCHIVE_ROWS,
    HOST,
    Column,
    MetricRows,
    ReadMetrics,
    Row,
)
from shared.protocol.storage import DirectoryUsage
from tests.support.realistic_pool import HOST_CPUS, guests_of
from vmpool.simulator.world.cluster import Cluster, Host

HOUR_S: Final = 3_600
DAY_S: Final = 24 * HOUR_S
GROWTH_BYTES: Final = 40 << 20
SR_BYTES: Final = 1 << 50
GUEST_METRICS: Final = (
    *("cpu_usage", "memory", "memory_used", "memory_internal_free"),
    *(f"cpu{number}" for number in range(4)),
    *(f"vbd_xvd{disk}_{kind}" for disk in "ab" for kind in ("read", "write")),
    *(f"vbd_xvd{disk}_iops_{kind}" for disk in "ab" for kind in ("read", "write")),
    *(f"vbd_xvd{disk}_{kind}_latency" for disk in "ab" for kind in ("read", "write")),
    *(f"vif_{nic}_{kind}" for nic in "01" for kind in ("rx", "tx")),
)
HOST_METRICS: Final = ("cpu_avg", *(f"cpu{number}" for number in range(HOST_CPUS)))
# A response must fit into one NATS message.
VALUES_MAX: Final = 50_000


@dataclass(slots=True, kw_only=True)
class _Guest:
    base: float
    peak: float
    peak_at_s: float
    # The SR of each disk, by the disk's location.
    disks: dict[str, str]

    def demand_at(self, time_s: float) -> float:
        hours = ((time_s - self.peak_at_s + DAY_S / 2) % DAY_S - DAY_S / 2) / HOUR_S
        return self.base + self.peak * math.exp(-((hours / 3) ** 2) / 2)


class WorkingGuests:
    """The guests of `pool`, which run in `cluster`. Create this before the agents start."""

    def __init__(self, cluster: Cluster, pool: Pool) -> None:
        self._cluster, self._random = cluster, Random(1)
        self._guests: dict[str, _Guest] = {}
        self._disk_bytes: dict[str, int] = {}
        for vm in guests_of(pool):
            vdis = [vdi_in(pool, vbd) for vbd in disks_of(pool, vm)]
            self._disk_bytes |= {vdi.location: vdi.physical_utilisation for vdi in vdis}
            self._guests[vm.uuid] = _Guest(
                base=self._random.uniform(0.02, 0.15),
                peak=self._random.uniform(0.1, 0.6),
                peak_at_s=self._random.uniform(0, DAY_S),
                disks={vdi.location: vdi.config.SR for vdi in vdis},
            )
        cluster.extra_handlers = self._request_handlers

    async def run(self) -> None:
        """Change the loads, and report the disks' usage as real hosts do, until cancelled."""
        hosts = self._cluster.hosts
        async with asyncio.TaskGroup() as tasks:
            for number, host in enumerate(hosts):
                change, report = partial(self._change_loads, host), partial(self._report, host)
                tasks.create_task(_repeat(change, LOAD_WINDOW_S, phase=0))
                tasks.create_task(_repeat(report, REPORT_INTERVAL_S, phase=number / len(hosts)))

    def _change_loads(self, host: Host) -> None:
        store, now_s = self._cluster.store, self._cluster.loop.time()
        for domain in store.domains(host.name):
            if guest := self._guests.get(domain.config.vm_uuid):
                demand = guest.demand_at(now_s) * self._random.uniform(0.8, 1.2)
                store.write(host.name, replace(domain, cpu_demand=demand))

    def _report(self, host: Host) -> None:
        if host.agent is None or host.process is None or host.process.is_dead:
            return
        by_sr = defaultdict[str, dict[str, int]](dict)
        for guest in filter(None, map(self._guests.get, self._residents(host))):
            for location, sr in guest.disks.items():
                if self._random.random() < REPORT_INTERVAL_S / HOUR_S:
                    self._disk_bytes[location] += GROWTH_BYTES
                by_sr[sr][location] = self._disk_bytes[location]
        used = SR_BYTES // 4 + sum(self._disk_bytes.values())
        # A random scan is the refresh, so that one hour is a sample of the whole day.
        is_refresh = self._random.random() < 1 / SCANS_PER_REFRESH
        for images in by_sr.values():
            usage = DirectoryUsage(size=SR_BYTES, used=used, images=images, is_refresh=is_refresh)
            host.process.spawn(host.agent._reporter.report(usage))

    def _residents(self, host: Host) -> list[str]:
        domains = self._cluster.store.domains(host.name)
        return [domain.config.vm_uuid for domain in domains if domain.domid >= 0]

    def _request_handlers(self, host: Host) -> list:
        async def read_metrics(request: ReadMetrics) -> MetricRows:
            return _constant_metrics(request, self._residents(host))

        return [read_metrics]


async def _repeat(action, interval_s: float, *, phase: float) -> None:
    await asyncio.sleep(phase * interval_s)
    while True:
        action()
        await asyncio.sleep(interval_s)


def _constant_metrics(request: ReadMetrics, residents: list[str]) -> MetricRows:
    """Return as many metrics as a real host with these guests would, all with the same value."""
    if request.only_filesystems:
        return MetricRows()
    wanted = [x for x in residents if request.vm_uuids is None or x in request.vm_uuids]
    columns = [Column(HOST, name) for name in HOST_METRICS if request.has_host]
    columns += [Column(uuid, name) for uuid in wanted for name in GUEST_METRICS]
    step_s, values = request.step_s, (0.25,) * len(columns)
    count = min(ARCHIVE_ROWS.get(step_s, 0), VALUES_MAX // max(1, len(columns)))
    last_s = int(time.time()) // step_s * step_s
    times = [last_s - age * step_s for age in reversed(range(1 if request.is_latest else count))]
    rows = tuple(Row(at_s, values) for at_s in times if at_s > request.after_s)
    return MetricRows(columns=tuple(columns), rows=rows)
