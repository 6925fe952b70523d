"""Replaces an SR by an earlier copy of itself, without telling the pool, and then acts as operator.

Guests keep running. The storage's administrator waits for a moment without operations on the SR. A
copy that has the generation of the event log would pass by design, so the administrator also waits
until the log has a later one. SRs on the SAN are left out.
"""

import asyncio
import random
from contextlib import suppress
from typing import Final

from host_agent.shell.simulated.storage import MARKER, disk_key, marker_uuid
from pool_master.core.rules.storage.disks import srs_of_vm
from pool_master.core.rules.storage.generations import generation_of
from pool_master.core.state.storage import Sr
from pool_master.core.state.vm import Vm
from shared.protocol.sr_generations import generation_number, latest_stamp
from shared.xenapi.enums import PowerState
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.clients.client import Refused, Session
from vmpool.simulator.faults.sr_rollback import SrRollback
from vmpool.simulator.world.cluster import Cluster
from vmpool.simulator.world.port import ConnectionDropped

POLL_INTERVAL_S: Final = 0.25
RETRY_DELAY_S: Final = 1.0
# If the log was rewound too, the next poll of a host can reveal the copy again.
WATCH_S: Final = 45.0


async def run_sr_rollback(cluster: Cluster, checks: Checks, fault: SrRollback) -> None:
    """Inject the fault if an SR changes in time, and return when the operator has resolved it."""
    rng, deadline = random.Random(str(fault)), cluster.loop.time() + fault.lasts
    markers = [key for key in cluster.storage if key.endswith(f"|{MARKER}")]
    copies = [_Copy(cluster, checks, key) for key in markers]
    await asyncio.sleep(fault.age_s)
    while not (ready := [copy for copy in copies if copy.can_replace_sr()]):
        if cluster.loop.time() > deadline:
            return
        await asyncio.sleep(POLL_INTERVAL_S)
    await rng.choice(ready).replace_sr(fault, Session(cluster, rng), until=deadline)


class _Copy:
    """The content of the SR with the marker `key` at one instant."""

    def __init__(self, cluster: Cluster, checks: Checks, key: str) -> None:
        self._cluster, self._checks, self._prefix = cluster, checks, key.removesuffix(MARKER)
        self._content, marker = self._read(), cluster.storage[key]
        self._uuid = marker_uuid(marker)
        self._number = generation_number(latest_stamp(marker.decode().split()))

    def _read(self) -> dict[str, bytes]:
        return {key: x for key, x in self._cluster.storage.items() if key.startswith(self._prefix)}

    def _write(self, content: dict[str, bytes]) -> None:
        for listener in self._checks.storage_replacers:
            listener(self._uuid, self._prefix)
        for key in self._read():
            del self._cluster.storage[key]
        self._cluster.storage.update(content)

    def _sr(self) -> Sr | None:
        return next((x for x in self._checks.pool.srs.values() if x.uuid == self._uuid), None)

    def _vms(self, sr: Sr) -> list[Vm]:
        pool = self._checks.pool
        return [x for x in pool.vms.values() if sr.ref in srs_of_vm(pool, x.ref)]

    def _is_outdated(self) -> bool:
        return generation_of(self._checks.pool, self._uuid).number > self._number

    def _has_guests(self) -> bool:
        store = self._cluster.store
        disks = (
            (x, disk) for x in store.hosts() for y in store.domains(x) for disk in y.config.disks
        )
        return any(disk_key(host, disk).startswith(self._prefix) for host, disk in disks)

    def can_replace_sr(self) -> bool:
        """Return whether the copy is outdated, and no operation uses the SR."""
        pool, sr = self._checks.pool, self._sr()
        if sr is None or sr.comparison or sr.current_operations or not self._is_outdated():
            return False
        disks = (x for x in pool.vdis.values() if sr.ref == x.config.SR)
        is_busy = any(x.current_operations or x.is_unverified for x in disks)
        return not (is_busy or any(x.current_operations for x in self._vms(sr)))

    async def replace_sr(self, fault: SrRollback, session: Session, *, until: float) -> None:
        """Replace the SR, try to start its VMs, and then bring it back or accept the copy.

        A rewind of the log before the time `until` can undo the acceptance, which is then repeated.
        """
        checks, sr, current, had_guests = self._checks, self._sr(), self._read(), self._has_guests()
        assert sr is not None
        checks.log(f"the SR {self._uuid} is replaced by a copy with generation {self._number}")
        checks.rolled_back_srs.add(self._uuid)
        self._write(self._content)
        for vm in self._vms(sr):
            verb = "start" if vm.power_state is PowerState.HALTED else "hard_reboot"
            await self._call(session, f"Async.VM.{verb}", vm.ref, *[False] * 2 * (verb == "start"))
        await asyncio.sleep(fault.unnoticed_s)
        if fault.returns and not had_guests:
            checks.log(f"the SR {self._uuid} is back")
            self._write(current)
            while (sr := self._sr()) is not None and sr.rollback is not None:
                await self._call(session, "SR.scan", sr.ref)
                await asyncio.sleep(RETRY_DELAY_S)
            return
        loop = self._cluster.loop
        busy_at = loop.time()
        while (sr := self._sr()) is not None and loop.time() < max(until, busy_at + WATCH_S):
            if sr.rollback or (self._is_outdated() and self._is_in_place()):
                await self._accept(session, sr)
                busy_at = loop.time()
            elif sr.comparison:
                busy_at = loop.time()
            await asyncio.sleep(RETRY_DELAY_S)

    def _is_in_place(self) -> bool:
        """Return whether the SR still has the copy's generation, and so has not been used."""
        marker = self._cluster.storage[self._prefix + MARKER]
        return generation_number(latest_stamp(marker.decode().split())) == self._number

    async def _accept(self, session: Session, sr: Sr) -> None:
        if sr.rollback is None:
            await self._call(session, "SR.scan", sr.ref)
            return
        for vm in self._vms(sr):
            if vm.power_state is not PowerState.HALTED and not vm.is_a_snapshot:
                await self._call(session, "VM.hard_shutdown", vm.ref)
        await self._call(session, "SR.accept_rollback", sr.ref)

    async def _call(self, session: Session, method: str, *arguments: object) -> None:
        with suppress(ConnectionDropped):
            try:
                await session.call(method, *arguments)
            except Refused as error:
                self._checks.log(f"operator: {error!r}")
