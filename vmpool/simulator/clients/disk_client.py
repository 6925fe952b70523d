"""A client that creates and plugs disks, and suspends, snapshots and reverts VMs.

All hosts share one SR, and a second one if disks are migrated. If the first SR is in Ceph, the second
one has the memory images and some of the disks. Errors are expected, because other clients operate
on the same VMs.
"""

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from shared.storage.sr_types import NFS, RBD
from vmpool.simulator.checks.log_checks import LogChecks
from vmpool.simulator.clients.client import Client, Session
from vmpool.simulator.world.port import World

GIB: Final = 1 << 30
SR_LOCATIONS: Final = ("/srv/disks", "/srv/more")
DISKS_MAX: Final = 6
SNAPSHOTS_MAX: Final = 4
CLONE_NAME: Final = "clone"
CEPH_CONFIG: Final = {"hosts": "monitor", "pool": "disks"}

# An action of the client. It receives the reference of the first shared SR.
Action = Callable[[str], Awaitable[None]]


async def create_vdi(session: Session, sr: str) -> str:
    """Create an empty disk in the SR, and return its reference."""
    record: dict[str, Any] = {"SR": sr, "virtual_size": str(GIB), "name_label": "disk"}
    record |= {"type": "user", "sharable": False, "read_only": False, "other_config": {}}
    return str(await session.call("VDI.create", record))


async def add_vbd(session: Session, vm: str, vdi: str) -> str:
    """Connect a disk to a VM for writing, without plugging it, and return the VBD's reference."""
    vbd: dict[str, Any] = {"VM": vm, "VDI": vdi}
    vbd |= {"userdevice": "autodetect", "bootable": False, "mode": "RW", "type": "Disk"}
    vbd |= {"empty": False, "other_config": {}}
    vbd |= {"qos_algorithm_type": "", "qos_algorithm_params": {}}
    return str(await session.call("VBD.create", vbd))


class DiskClient(Client):
    """A client that performs random disk and snapshot operations during `use_disks`."""

    def __init__(self, world: World, checks: LogChecks, name: str, *, vms_max: int) -> None:
        super().__init__(world, checks, name, vms_max=vms_max)
        self.is_done = True
        self.sr_locations = SR_LOCATIONS
        self.uses_ceph = False
        self._migrates_disks = False

    async def use_disks(self, *, lasts: float, moves: bool = False) -> None:
        """Perform random operations for `lasts` seconds, including disk migrations if `moves`."""
        self.is_done, self._migrates_disks = False, moves
        await self.run(until=self._world.loop.time() + lasts)

    async def _perform_random_action(self) -> None:
        sr = await self._ensure_sr()
        if self.uses_ceph:
            await self._ensure_sr(1)
        await self._rng.choice(self._actions())(sr)

    def _actions(self) -> tuple[Action, ...]:
        """Return the actions to choose from. Repeating an action raises its probability."""
        with_ceph = (self._snapshot, self._add_file_disk, self._clone, self._destroy_clone)
        return (
            *(self._add_disk, self._add_disk, self._replug_disk, self._destroy_disk),
            *(self._suspend_or_resume, self._suspend_or_resume, self._suspend_or_resume),
            *(self._snapshot, self._snapshot, self._revert, self._destroy_snapshot),
            *((self._migrate_disk,) * 6 if self._migrates_disks else ()),
            *(with_ceph if self.uses_ceph else ()),
        )

    async def _ensure_sr(self, number: int = 0) -> str:
        """Return the first (0) or second (1) shared SR.

        A missing SR is created, and becomes the pool's default SR.
        """
        call = self.session.call
        srs = list(await call("SR.get_all_records_where", 'field "content_type" = "user"'))
        if len(srs) > number:
            return str(srs[number])
        host = self._rng.choice(await call("host.get_all"))
        where, kind = {"location": self.sr_locations[number]}, NFS
        if self.uses_ceph and number == 0:
            where, kind = CEPH_CONFIG, RBD
        sr: str = await call("SR.create", host, where, "0", "disks", "", kind, "user", True, {})
        pool = (await call("pool.get_all"))[0]
        await call("pool.set_default_SR", pool, sr)
        return sr

    async def _add_disk(self, sr: str) -> None:
        """Create a disk unless DISKS_MAX exist, and attach a disk to a random VM.

        A VM is created if there is none.
        """
        disks = await self._disks()
        if len(disks) < DISKS_MAX:
            disks = [await create_vdi(self.session, sr)]
        vms = await self._vms()
        if not vms:
            vms = [await self.create()]
        vm, vdi = self._rng.choice(vms), self._rng.choice(disks)
        await self._plug(await add_vbd(self.session, vm, vdi))

    async def _add_file_disk(self, _sr: str) -> None:
        """Give a VM that has one disk another one in the second SR."""
        for vm in await self._vms():
            if len(await self.session.call("VM.get_VBDs", vm)) == 1:
                if len(await self._disks()) < 2 * DISKS_MAX:
                    vdi = await create_vdi(self.session, await self._ensure_sr(1))
                    await self._plug(await add_vbd(self.session, vm, vdi))
                return

    async def _plug(self, vbd: str) -> None:
        if "plug" in await self.session.call("VBD.get_allowed_operations", vbd):
            await self.session.call("VBD.plug", vbd)

    async def _disks(self) -> list[str]:
        records = await self.session.call("VDI.get_all_records_where", 'field "type" = "user"')
        return self._filter_excluded(records)

    def _filter_excluded(self, refs: Iterable[str]) -> list[str]:
        """Return the VDI or VBD references that are not excluded."""
        return [ref for ref in refs if ref not in self.excluded]

    async def _replug_disk(self, _sr: str) -> None:
        """Unplug a random VBD, and then plug it in again or destroy it."""
        vbds = self._filter_excluded(await self.session.call("VBD.get_all"))
        if not vbds:
            return
        vbd = self._rng.choice(vbds)
        allowed = await self.session.call("VBD.get_allowed_operations", vbd)
        if "unplug" in allowed:
            await self.session.call("VBD.unplug", vbd)
        if self._rng.random() < 0.5:
            await self._plug(vbd)
        else:
            await self.session.call("VBD.destroy", vbd)

    async def _migrate_disk(self, sr: str) -> None:
        """Migrate a random VBD's disk to the other SR, alone or together with its VM.

        The second SR is created if it is missing.
        """
        call, other = self.session.call, await self._ensure_sr(1)
        vbds = self._filter_excluded(await call("VBD.get_all"))
        if not vbds:
            return
        vbd = await call("VBD.get_record", self._rng.choice(vbds))
        vdi, vm = vbd["VDI"], vbd["VM"]
        target = other if await call("VDI.get_SR", vdi) == sr else sr
        if self._rng.random() < 0.4:
            await call("VDI.pool_migrate", vdi, target, {})
            return
        host = self._rng.choice(await call("host.get_all"))
        await call("VM.migrate_send", vm, {"host": host}, True, {vdi: target}, {}, {})

    async def _destroy_disk(self, _sr: str) -> None:
        if disks := await self._disks():
            await self.session.call("VDI.destroy", self._rng.choice(disks))

    async def _snapshot(self, _sr: str) -> None:
        """Take a snapshot of a random VM, sometimes with its memory (a checkpoint).

        Nothing happens if SNAPSHOTS_MAX snapshots exist, or if the VM does not allow one.
        """
        vms, snapshots = await self._vms(), await self._snapshots()
        candidates = [vm for vm in vms if vm not in snapshots]
        if not candidates or len(snapshots) >= SNAPSHOTS_MAX:
            return
        vm = self._rng.choice(candidates)
        allowed = await self.session.call("VM.get_allowed_operations", vm)
        if "checkpoint" in allowed and self._rng.random() < 0.5:
            await self.session.call("VM.checkpoint", vm, "checkpoint")
        elif "snapshot" in allowed:
            await self.session.call("VM.snapshot", vm, "snapshot", [])

    async def _snapshots(self) -> list[str]:
        where = 'field "is_a_snapshot" = "true"'
        found = await self.session.call("VM.get_all_records_where", where)
        return [snapshot for snapshot in found if snapshot not in self.excluded]

    async def _revert(self, _sr: str) -> None:
        if snapshots := await self._snapshots():
            await self.session.call("VM.revert", self._rng.choice(snapshots))

    async def _destroy_snapshot(self, _sr: str) -> None:
        """Destroy a random snapshot together with its disks."""
        if snapshots := await self._snapshots():
            await self._destroy_with_disks(self._rng.choice(snapshots))

    async def _clone(self, _sr: str) -> None:
        """Clone a random VM or snapshot, unless a clone exists."""
        if (vms := await self._vms()) and not await self._clones():
            await self.session.call("VM.clone_live", self._rng.choice(vms), CLONE_NAME)

    async def _clones(self) -> list[str]:
        return list(await self.session.call("VM.get_by_name_label", CLONE_NAME))

    async def _destroy_clone(self, _sr: str) -> None:
        for clone in await self._clones():
            await self._destroy_with_disks(clone)

    async def _destroy_with_disks(self, vm: str) -> None:
        vbds = await self.session.call("VM.get_VBDs", vm)
        disks = [await self.session.call("VBD.get_VDI", vbd) for vbd in vbds]
        await self.session.call("VM.destroy", vm)
        for disk in disks:
            await self.session.call("VDI.destroy", disk)

    async def _suspend_or_resume(self, _sr: str) -> None:
        """Choose a random VM, and suspend it if it runs, or resume it if it is suspended."""
        vms = await self._vms()
        if not vms:
            return
        vm = self._rng.choice(vms)
        state = await self.session.call("VM.get_power_state", vm)
        if state == "Running":
            await self.operate("VM.suspend", vm)
        elif state == "Suspended" and self._rng.random() < 0.5:
            await self.operate("VM.resume", vm, self._rng.random() < 0.2, False)
        elif state == "Suspended":
            host = self._rng.choice(await self.session.call("host.get_all"))
            await self.operate("VM.resume_on", vm, host, False, False)
