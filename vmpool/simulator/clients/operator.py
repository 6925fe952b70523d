"""A simulated operator who evacuates, reboots and recovers hosts, and changes the HA settings.

After maintenance the operator enables the host again. A failure to do so is a violation.
"""

import asyncio
import random
from collections.abc import Callable
from typing import Any, Final

from pool_master.core.rules.alerts import active_alerts
from pool_master.core.rules.image_candidates import (
    assess,
    open_images,
    owners_of,
    possible_overlays,
    replica_disks_of,
    successors_of,
)
from pool_master.core.rules.storage.disks import disks_of, vdi_in
from pool_master.core.rules.storage.lineage import was_created_as_replica
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import Vdi
from shared.alerts import catalog
from shared.settings.ha_timeout import TIMEOUT_KEY
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import NULL, VdiRef
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.clients.client import Refused, Session
from vmpool.simulator.faults.pool_restore import PoolRestore
from vmpool.simulator.faults.schedule import HostRecovery, Maintenance, Protection, TimeoutChanges
from vmpool.simulator.world.cluster import Cluster
from vmpool.simulator.world.port import ConnectionDropped

POLL_INTERVAL_S: Final = 0.5
CHOICE_INTERVAL_S: Final = 3.0
ENABLE_TIMEOUT_S: Final = 60.0
EVACUATION_TIMEOUT_S: Final = 20.0
UNFINISHED_STATUSES: Final = ("pending", "cancelling")
REBOOT_PROBABILITY: Final = 0.5
REBOOT_GRACE_PERIOD_S: Final = 60.0
CHANGE_PAUSE_S: Final = (0.1, 5.0)
# The probability that a change turns high availability on or off.
HA_TOGGLE_PROBABILITY: Final = 0.2
PRIORITIES: Final = ("restart", "restart", "best-effort", "")
# The new HA timeouts, and the pause between two changes as a multiple of the initial timeout.
TIMEOUTS_S: Final = (10, 10, 15, 30, 60)
TIMEOUT_PAUSE_FACTOR: Final = (0.05, 1.0)


class Operator:
    """Performs the operator actions of a seed.

    `timeout_s` is the HA timeout that the operator configures when enabling high availability.
    """

    def __init__(self, cluster: Cluster, checks: Checks, *, timeout_s: int) -> None:
        self.ha_configuration = {TIMEOUT_KEY: str(timeout_s)}
        self.faults_end_at = 0.0
        self._timeout_s = timeout_s
        self._cluster = cluster
        self._checks = checks

    async def maintain(self, action: Maintenance) -> None:
        """Evacuate or reboot `action.host`, and enable it again after `action.lasts` seconds.

        The choice between the two is random. A reboot adds REBOOT_GRACE_PERIOD_S to the wait. An
        unfinished task may be cancelled. A failed evacuation or reboot is only traced, but a
        failure to enable the host is a violation.
        """
        rng = random.Random(f"reboot/{action}")
        reboots = rng.random() < REBOOT_PROBABILITY
        session = Session(self._cluster, random.Random(f"maintenance/{action}"))
        host = self._checks.host_ref(self._cluster.hosts[action.host - 1].name)
        until, task = self._cluster.loop.time() + action.lasts, ""
        try:
            if reboots:
                guests = rng.choice(("migrate", "shutdown", "suspend"))
                task = await session.call("Async.host.reboot", host, guests)
            else:
                task = await session.call("Async.host.evacuate", host, NULL, action.batch_size)
            await self._wait_for_task(session, task, until, cancels=action.cancels)
        except (Refused, ConnectionDropped) as error:
            self._checks.log(f"operator: {error!r}")
        # The host may be just about to execute the reboot command.
        until += REBOOT_GRACE_PERIOD_S if reboots else 0.0
        await asyncio.sleep(max(0.0, until - self._cluster.loop.time()))
        await self._enable(session, host, task)

    async def recover(self, action: HostRecovery) -> None:
        """Make the call of `vmpool host recover`. A failure is only traced."""
        session = Session(self._cluster, random.Random(f"recovery/{action}"))
        host = self._checks.host_ref(self._cluster.hosts[action.host - 1].name)
        try:
            await session.call("host.fence" if action.fences else "host.restart_hypervisor", host)
        except (Refused, ConnectionDropped) as error:
            self._checks.log(f"operator: {error!r}")

    async def finish_restore(self, action: PoolRestore) -> None:
        """Follow the runbook after a pool restore, until every host has reported or is dead."""
        session = Session(self._cluster, random.Random(f"restore/{action}"))
        while hosts := self._checks.pool.unconfirmed_hosts:
            await asyncio.sleep(POLL_INTERVAL_S)
            for host in (self._checks.pool.hosts[x] for x in hosts if action.declares_dead):
                if not self._cluster.store.has_power(host.name_label):
                    try:
                        await session.call("host.declare_dead", host.ref, "it is off")
                    except (Refused, ConnectionDropped) as error:
                        self._checks.log(f"operator: {error!r}")

    async def choose_images(self, is_current: Callable[[VdiRef], bool]) -> None:
        """Act on the alerts about the disks that a restore has blocked, until cancelled.

        The operator prefers a candidate that `is_current`, and destroys a disk that has none. An
        image that was chosen for one disk is not chosen for another.
        """
        session = Session(self._cluster, random.Random("choices"))
        decided: set[VdiRef] = set()
        while True:
            await asyncio.sleep(CHOICE_INTERVAL_S)
            for alert in active_alerts(self._checks.pool, catalog.RESTORE_NEEDS_DECISION):
                pool = self._checks.pool
                for disk in [x for x in pool.vdis.values() if x.uuid == alert.obj_uuid]:
                    image = _select_image(pool, disk, is_current, decided - {disk.ref})
                    try:
                        if image is None:
                            await self._halt_owners(session, disk)
                            await session.call("VDI.destroy", disk.ref)
                        else:
                            await self._choose_image(session, disk, image)
                            decided.add(disk.ref)
                    except (Refused, ConnectionDropped) as error:
                        self._checks.log(f"operator: {error!r}")

    async def _choose_image(self, session: Session, disk: Vdi, image: VdiRef) -> None:
        """Choose an image. If the guest still runs, halt it for the next attempt, as the alert says."""
        try:
            await session.call("VDI.choose_image", disk.ref, image)
        except Refused as error:
            if error.description[:2] == ["VDI_IN_USE", disk.ref]:
                await self._halt_owners(session, disk)
            raise

    async def _halt_owners(self, session: Session, disk: Vdi) -> None:
        for vm in owners_of(self._checks.pool, disk):
            if vm.power_state is not PowerState.HALTED:
                await session.call("VM.hard_shutdown", vm.ref)

    async def change_protection(self, action: Protection) -> None:
        """Randomly toggle HA and change VMs' restart priorities for `action.lasts` seconds."""
        rng = random.Random(f"protection/{action}")
        session = Session(self._cluster, rng)
        until = self._cluster.loop.time() + action.lasts
        while self._cluster.loop.time() < until:
            method, *values = self._random_ha_change(rng)
            try:
                await session.call(method, *values)
            except (Refused, ConnectionDropped) as error:
                self._checks.log(f"operator: {error!r}")
            await asyncio.sleep(rng.uniform(*CHANGE_PAUSE_S))

    async def change_timeout(self, action: TimeoutChanges) -> None:
        """Randomly raise and lower the HA timeout for `action.lasts` seconds."""
        rng = random.Random(f"timeout/{action}")
        session = Session(self._cluster, rng)
        until = self._cluster.loop.time() + action.lasts
        while (left_s := until - self._cluster.loop.time()) > 0.0:
            pool = self._checks.pool.record.ref
            try:
                await session.call("pool.set_ha_timeout", pool, str(rng.choice(TIMEOUTS_S)))
            except (Refused, ConnectionDropped) as error:
                self._checks.log(f"operator: {error!r}")
            pause_s = rng.uniform(*TIMEOUT_PAUSE_FACTOR) * self._timeout_s
            await asyncio.sleep(min(pause_s, left_s + POLL_INTERVAL_S))

    def _random_ha_change(self, rng: random.Random) -> list[Any]:
        """Return the method and arguments of a random change to the HA settings."""
        vms = list(self._checks.pool.vms)
        if not vms or rng.random() < HA_TOGGLE_PROBABILITY:
            is_on = self._checks.pool.record.ha_enabled
            return ["pool.disable_ha"] if is_on else ["pool.enable_ha", [], self.ha_configuration]
        return ["VM.set_ha_restart_priority", rng.choice(vms), rng.choice(PRIORITIES)]

    async def _wait_for_task(
        self, session: Session, task: str, until: float, *, cancels: bool
    ) -> None:
        """Wait for a task until the time `until`, and then cancel it if `cancels` is set."""
        while await session.call("task.get_status", task) in UNFINISHED_STATUSES:
            if self._cluster.loop.time() > until:
                if cancels:
                    await session.call("task.cancel", task)
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _enable(self, session: Session, host: str, task: str) -> None:
        """Enable the host, and report a violation if that does not succeed in time.

        The evacuation `task` is cancelled if it takes too long, as it does for a paused VM.
        """
        cancel_at = self._cluster.loop.time() + EVACUATION_TIMEOUT_S
        began_at = self._cluster.loop.time()
        while True:
            try:
                if task and self._cluster.loop.time() > cancel_at:
                    await session.call("task.cancel", task)
                    task = ""
                await session.call("host.enable", host)
            except ConnectionDropped as error:
                self._checks.log(f"operator: {error!r}")
            except Refused as error:
                self._checks.log(f"operator: {error!r}")
                if error.code == "OTHER_OPERATION_IN_PROGRESS":
                    task = error.description[-1]  # The response with the task may have been lost.
                elif error.code == "HANDLE_INVALID" and self._checks.is_restored:
                    task = ""  # The task is newer than the pool backup.
            else:
                return
            if self._cluster.loop.time() > self._enable_deadline(began_at):
                self._checks.fail("liveness", f"{host} cannot be enabled")
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    def _enable_deadline(self, began_at: float) -> float:
        """Return the deadline for enabling a host, if the first attempt was at `began_at`.

        An evacuation may wait for a failed host until the HA timeout has expired, and each new
        leader restarts that wait.
        """
        grace_period_s = self._checks.fencing.longest_grace_period_s
        if not grace_period_s:
            return began_at + ENABLE_TIMEOUT_S
        return max(began_at, self.faults_end_at) + grace_period_s + ENABLE_TIMEOUT_S


def _select_image(
    pool: Pool, disk: Vdi, is_current: Callable[[VdiRef], bool], taken: set[VdiRef]
) -> VdiRef | None:
    """Return a candidate that stems from the disk, preferably beside its VM's verified disks."""
    owners = owners_of(pool, disk)
    held = {*taken, *open_images(pool, except_vms=owners)}
    # A user may have attached a found image to another VM.
    free = (x for x in successors_of(pool, disk) if not owners_of(pool, x))
    related = (disk, *free, *replica_disks_of(pool, disk))
    siblings = [vdi_in(pool, vbd) for vm in owners for vbd in disks_of(pool, vm)]
    srs = [x.config.SR for x in siblings if not x.is_unverified]
    usable = [x for x in assess(pool, disk).candidates if x in related and x.ref not in held]
    usable = [x for x in usable if not (x.chain_fault or possible_overlays(pool, x))]
    # The alert warns that a copy which belongs to no replica may be incomplete.
    loose = [x for x in usable if was_created_as_replica(x) and not owners_of(pool, x)]
    usable = [x for x in usable if x not in loose or x == disk or is_current(x.ref)]
    best = max(usable, key=lambda x: (x.config.SR in srs, is_current(x.ref)), default=None)
    return None if best is None else best.ref
