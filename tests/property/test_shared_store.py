"""Two pools with the same VMs share one backup store, through random histories.

The second pool was restored from a backup of the first. The pools' decisions, their job worker and
the store are real; only the transfer of the disks is left out. A model of owners and pins checks:

- No pool deletes a backup of the other, or a pinned one.
- Retention keeps the last backup of a lost disk, and a restore does not choose one without it.
- The workers of several masters harm none of each other's backups.
- Each covered VM has a recent backup of its own pool, or an alert that names it.
"""

import itertools
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any, Final, cast

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.protection.backup.overdue import decide_overdue_backups
from pool_master.core.rules.storage.disks import disks_of
from pool_master.core.rules.storage.lost_disks import lost_disks_map
from pool_master.core.state.vm import Vm
from pool_master.core.vm.disk_loss import decide_disk_loss_alerts
from shared.images.formats.blocks import BLOCK_BYTES
from shared.protocol.codec import datetime_from_us
from shared.xenapi.enums import BackupCompression
from shared.xenapi.jobs import BackupTargetJob, JobStatus
from shared.xenapi.refs import SrRef, VbdRef, VdiRef, VmRef, derive, derive_ref
from shared.xenapi.vm_keys import RESTORE_POINT_FORMAT
from tests.support.backup_store import export_qcow2
from tests.support.controllers import active_alerts, run_until_stable
from tests.support.example_client import client_of
from tests.support.facts import POOL, a_pool, vm_created
from tests.support.spec import Example, given
from tests.support.storage import an_sr, vbd_created, vdi_created
from vmpool.backup.jobs.backup import BackupWorker
from vmpool.backup.jobs.scheduled_prune import VmPruner, foreign_names
from vmpool.backup.store.checksums import DiskChecksums, write_manifest
from vmpool.backup.store.description import FORMAT_WITH_CHECKSUMS, LOST_KEY, Backup, Disk
from vmpool.backup.store.directory import Store
from vmpool.backup.store.layout import read_takeover
from vmpool.backup.store.recording import record_checksums
from vmpool.client.errors import ClientError

NAMES, DEVICES = ("web", "mail"), ("0", "1")
UUIDS: Final = {name: derive(name, "VM") for name in NAMES}
EDITS: Final = [
    *({"time": time} for time in ("01:00", "13:00", "23:00")),
    *({"every_hours": hours} for hours in ("1", "24")),
    *({"keep_daily": days, "keep_weekly": "0"} for days in ("1", "3")),
    *({"excluded_VMs": uuid} for uuid in ("", *UUIDS.values())),
]
RECENT: Final = timedelta(hours=48)
POOLS, VMS, PICKS = st.sampled_from((0, 1)), st.sampled_from(NAMES), st.integers(0, 30)


@dataclass
class Kept:
    """The model of a backup: the number of the pool that owns it, and the devices with data."""

    owner: int
    devices: set[str]
    lost: set[str]
    is_pinned: bool = False


def sr_of(name: str, device: str) -> SrRef:
    return SrRef(derive_ref(f"{name}/{device}", "SR"))


def a_pool_with_vms(target: str) -> Example:
    example = given(*a_pool(1))
    for name in NAMES:
        vm = VmRef(derive_ref(name, "VM"))
        example.and_given(vm_created(vm, UUIDS[name], name_label=name))
        for device in DEVICES:
            sr = sr_of(name, device)
            vdi, vbd = VdiRef(derive_ref(sr, "VDI")), VbdRef(derive_ref(sr, "VBD"))
            example.and_given(*an_sr(1, sr=sr), vdi_created(vdi, sr=sr))
            example.and_given(vbd_created(vbd, vm=vm, vdi=vdi, userdevice=device))
    schedule = {"target": target, "time": "13:00", "keep_daily": "1", "keep_weekly": "0"}
    return example.when_called("pool.set_backup_schedule", POOL, schedule).then_apply()


class SharedStore(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.cleanup = ExitStack()
        self.store = Store(Path(self.cleanup.enter_context(TemporaryDirectory())))
        self.store.initialize()
        self.pools = [a_pool_with_vms(str(self.store.directory)) for _ in range(2)]
        self.pools[1].and_given(ev.PoolRestored(pool=POOL, hosts=(), backup_owner=derive("b", "x")))
        self.has_shared_a_night = False
        self.model: dict[tuple[str, str], Kept] = {}
        self.sequence, self.start = itertools.count(1), self.now
        patch = self.cleanup.enter_context(pytest.MonkeyPatch.context())
        patch.setattr("vmpool.backup.store.lock_files.LOCK_POLL_INTERVAL_S", 0.002)
        for module in ("targets.view", "jobs.scheduled_prune"):
            clock = SimpleNamespace(now=lambda _zone: self.now)
            patch.setattr(f"vmpool.backup.{module}.datetime", clock)
        self.alerts_name_each_vm_without_a_recent_backup()

    def teardown(self) -> None:
        self.cleanup.close()

    @property
    def now(self) -> datetime:
        return datetime_from_us(self.pools[0].now_us)

    def worker(self, pool: int) -> BackupWorker:
        return BackupWorker(cast("Any", None), client_of(self.pools[pool]), self.store)

    def vm(self, pool: int, name: str) -> Vm | None:
        return self.pools[pool].pool.vm_of_uuid(UUIDS[name])

    def run_job(self, pool: int, action: str, vm: str = "", made: str = "") -> bool:
        """Run a job after a scan, check what it has deleted, and return whether it succeeded."""
        worker = self.worker(pool)
        worker.scan_target()
        job = BackupTargetJob(
            id="job", name="job", lane="", status=JobStatus.RUNNING, action=action, vms=vm,
            restore_point=made,
        )  # fmt: skip
        try:
            worker.execute(job)
        except ClientError:
            return False
        finally:
            self.check_deletions(pool)
        return True

    def check_deletions(self, pool: int) -> list[tuple[str, str]]:
        gone = [*self.model.keys() - {(x.vm, x.made) for x in self.store.listing().items}]
        for key in gone:
            kept = self.model.pop(key)
            assert kept.owner == pool, f"pool {pool} has deleted the other pool's backup {key}"
            assert not kept.is_pinned, f"the pinned backup {key} was deleted"
        return gone

    def own_backups(self, pool: int, name: str) -> dict[str, Kept]:
        found = sorted(self.model.items())
        return {made: x for (vm, made), x in found if vm == UUIDS[name] and x.owner == pool}

    @rule(hours=st.sampled_from((1, 7, 20, 30)))
    def time_passes(self, hours: int) -> None:
        for example in self.pools:
            example.after(hours * 3_600)

    @rule(pool=POOLS, name=VMS)
    def back_up(self, pool: int, name: str) -> None:
        for _ in self.backup_steps(pool, name):
            pass

    def backup_steps(self, pool: int, name: str) -> Iterator[None]:
        """Add a backup, with a pause before its draft is published."""
        if (vm := self.vm(pool, name)) is None:
            return
        self.time_passes(1)
        devices = [vbd.config.userdevice for vbd in disks_of(self.pools[pool].pool, vm)]
        backup = Backup(
            format=FORMAT_WITH_CHECKSUMS,
            vm=vm.uuid,
            name=name,
            made=f"{self.now:{RESTORE_POINT_FORMAT}}",
            sequence=next(self.sequence),
            record={"memory_static_max": "1", "other_config": {}, LOST_KEY: lost_disks_map(vm)},
            disks=tuple(Disk(vdi=x, name=x, size=BLOCK_BYTES, snapshot=x) for x in devices),
            vbds=tuple({"VDI": x, "userdevice": x} for x in devices),
            pool=self.worker(pool)._records.owner.pool,
            schedule="",
            generation=read_takeover(self.store.directory).number,
        )
        with (
            self.store.read_lock(vm.uuid),
            self.store.draft_directory(vm.uuid, backup.made) as draft,
        ):
            entries, image = dict[str, DiskChecksums](), export_qcow2({0: 1}, BLOCK_BYTES)
            for disk in backup.disks:
                with record_checksums(
                    draft / disk.file, None, entries, BackupCompression.NONE
                ) as x:
                    for start in range(0, len(image), BLOCK_BYTES):
                        x.write(image[start : start + BLOCK_BYTES])
                    x.truncate(len(image))
            write_manifest(draft, backup, entries)
            yield
            self.store.publish(draft, backup)
        self.model[vm.uuid, backup.made] = Kept(pool, {*devices}, {*lost_disks_map(vm)})
        self.worker(pool)._records.add(backup)

    @rule(pool=POOLS, name=VMS)
    def a_night_passes(self, pool: int, name: str) -> None:
        self.time_passes(23)
        self.back_up(pool, name)
        self.prune(pool, name)

    @precondition(lambda self: not self.has_shared_a_night and len(self.model) > 1)
    @rule(pool=POOLS, turns=st.lists(st.integers(0, 3), max_size=12))
    def masters_share_a_night(self, pool: int, turns: list[int]) -> None:
        """Interleave the coordinator, which may end early, with three assistants.

        The third one is late: it has the VM of the first.
        """
        self.has_shared_a_night = True  # It takes as long as many other steps.
        self.time_passes(20)
        (worker := self.worker(pool)).scan_target()
        records, foreign = worker._records, foreign_names(worker._records.view())

        def coordinate() -> Iterator[None]:
            with self.store.backup_and_prune_lock() as lock, self.store.announce_run("job"):
                yield
                VmPruner(self.store, self.store.name, lock, foreign).finish(records, ())
                yield

        def assist(name: str) -> Iterator[None]:
            with self.store.join_prune("job") as lock:
                yield
                if lock and not foreign.get(UUIDS[name]):
                    own: dict[str, set[str]] = {UUIDS[name]: set()}
                    VmPruner(self.store, self.store.name, lock, own).prune(records, UUIDS[name])
                yield from self.backup_steps(pool, name)

        steps = [coordinate(), *map(assist, (*NAMES, NAMES[0]))]
        for turn in (0, *turns, *(1, 2, 3) * 4, 0, 0):
            next(steps[turn], None)
            self.check_deletions(pool)
        assert not [x for name in NAMES for x in self.store.damage(UUIDS[name])]

    @rule(pool=POOLS, first=st.sampled_from((None, *NAMES)))
    def prune(self, pool: int, first: str | None) -> None:
        """Prune the whole store, or as a run does that backs up only the VM `first`."""
        before = {name: self.own_backups(pool, name) for name in NAMES}
        (worker := self.worker(pool)).scan_target()
        if first is None:
            worker._prune(self.pools[pool].answer("pool.get_backup_schedules", POOL)[""])
        else:
            with self.store.backup_and_prune_lock() as lock:
                foreign = foreign_names(worker._records.view())
                pruner = VmPruner(self.store, self.store.name, lock, foreign)
                pruner.prune(worker._records, UUIDS[first])
                pruner.finish(worker._records, {UUIDS[first]})
        gone = self.check_deletions(pool)
        for name, backups in before.items():
            for device in [*backups.values()][-1].lost if backups else ():
                holders = [made for made, x in backups.items() if device in x.devices]
                assert not holders or (UUIDS[name], holders[-1]) not in gone

    @rule(pool=POOLS, pick=PICKS, action=st.sampled_from(("pin", "unpin", "delete")))
    def change_a_backup(self, pool: int, pick: int, action: str) -> None:
        if not self.model:
            return
        key = sorted(self.model)[pick % len(self.model)]
        kept = self.model[key]
        is_allowed = kept.owner == pool and not (action == "delete" and kept.is_pinned)
        assert self.run_job(pool, action, *key) == is_allowed
        if is_allowed and action != "delete":
            kept.is_pinned = action == "pin"

    @rule(pool=POOLS)
    def take_over(self, pool: int) -> None:
        assert self.run_job(pool, "take_over")
        for kept in self.model.values():
            kept.owner = pool
        self.worker(1 - pool).scan_target()

    @rule(pool=POOLS, edit=st.sampled_from(EDITS))
    def edit_the_schedule(self, pool: int, edit: dict[str, str]) -> None:
        self.pools[pool].when_called("pool.set_backup_schedule", POOL, edit).then_apply()

    @rule(pool=POOLS, name=VMS, device=st.sampled_from(DEVICES))
    def lose_a_disk(self, pool: int, name: str, device: str) -> None:
        self.pools[pool].and_given(sev.SrForgotten(sr=sr_of(name, device)))
        self.a_night_passes(pool, name)

    @rule(pool=POOLS, name=VMS, is_destroyed=st.sampled_from((False, False, False, True)))
    def accept_the_loss_or_destroy_the_vm(self, pool: int, name: str, is_destroyed: bool) -> None:
        if vm := self.vm(pool, name):
            call = ("VM.accept_disk_loss", vm.ref, [*lost_disks_map(vm)])
            self.pools[pool].when_called(
                *(("VM.destroy", vm.ref) if is_destroyed else call)
            ).then_apply()

    @rule(pool=POOLS)
    def dismiss_the_overdue_alerts(self, pool: int) -> None:
        refs = [alert.ref for alert in active_alerts(self.pools[pool], "VM_BACKUP_OVERDUE")]
        self.pools[pool].when_called("message.destroy_many", refs).then_apply()

    @rule(pool=POOLS, name=VMS)
    def select_for_a_restore(self, pool: int, name: str) -> None:
        with suppress(ClientError):  # The pool has listed the candidates.
            made = self.worker(pool)._records.view().select(UUIDS[name]).made
            kept = self.model[UUIDS[name], made]
            assert not kept.lost
            assert kept.owner == pool or not self.own_backups(pool, name)

    @invariant()
    def alerts_name_each_vm_without_a_recent_backup(self) -> None:
        for pool, example in enumerate(self.pools):
            run_until_stable(example, decide_overdue_backups, decide_disk_loss_alerts)
            alerts = {(alert.name, alert.obj_uuid) for alert in active_alerts(example)}
            for vm in (example.pool.vms[x] for x in example.answer("VM_backup.get_scheduled_VMs")):
                assert (("VM_DISK_LOST", vm.uuid) in alerts) == bool(vm.lost_disks)
                names = self.own_backups(pool, vm.config.name_label)
                times = (
                    datetime.strptime(x, RESTORE_POINT_FORMAT).replace(tzinfo=UTC) for x in names
                )
                if self.now - max(times, default=self.start) > RECENT:
                    assert ("VM_BACKUP_OVERDUE", vm.uuid) in alerts


TestSharedStore = SharedStore.TestCase
TestSharedStore.settings = settings(stateful_step_count=25)
