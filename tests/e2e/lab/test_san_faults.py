"""Guests on a SAN keep their data when a host loses its paths, its network, both or its power.

The hosts are User Mode Linux machines with real iSCSI, multipath, LVM, libvirt and QEMU. Each guest
verifies its disk every second. A round takes about five minutes.
"""

import random
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

import pytest
import XenAPI

from deploy.lab.preflight import lab_unavailable_reason
from pool_master.core.storage.coalescing import LABEL as MERGE_LABEL
from tests.support.linux.machine import LinuxMachine
from tests.support.linux.network import STORAGE_NETWORKS, Network
from tests.support.linux.san_pool import WAIT_TIMEOUT_S, CheckingGuest, SanPool, running_san_pool
from tests.support.pool import until

pytestmark = [
    pytest.mark.lab,
    pytest.mark.nats,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]
ROUNDS: Final = 30
# On a busy test machine, these hosts can be unresponsive for a minute.
HA_TIMEOUT_S: Final = 120
PATH_OUTAGE_S: Final = (20.0, 180.0)


class Fault(StrEnum):
    """The injected failure of a host. BOTH disconnects its network and its SAN paths."""

    BOTH = "both"
    POWER = "power"
    NETWORK = "network"
    PATHS = "paths"


class Activity(StrEnum):
    """The operation on the protected VM that the fault interrupts."""

    NOTHING = "nothing"
    SNAPSHOT = "snapshot"
    MERGE = "merge"
    MIGRATION = "migration"


_LOST_NETWORKS: Final = {
    Fault.BOTH: (Network.MANAGEMENT, *STORAGE_NETWORKS),
    Fault.NETWORK: (Network.MANAGEMENT,),
    Fault.PATHS: STORAGE_NETWORKS,
    Fault.POWER: (),
}
# The longest delay between the start of an activity and the fault.
_ACTIVITY_S: Final = {
    Activity.NOTHING: 0.0,
    Activity.SNAPSHOT: 8.0,
    Activity.MERGE: 8.0,
    Activity.MIGRATION: 35.0,
}


@dataclass(frozen=True, kw_only=True)
class Stage:
    """A pool with high availability, and two running guests on its SAN."""

    pool: SanPool
    sr: str
    protected: CheckingGuest
    unprotected: CheckingGuest

    def host_of(self, guest: CheckingGuest) -> LinuxMachine | None:
        host = self.pool.call("VM.get_resident_on", guest.vm)
        return next((x for x in self.pool.san.hosts if self.pool.host_ref(x) == host), None)

    def other_than(self, host: LinuxMachine) -> LinuxMachine:
        return next(x for x in self.pool.san.hosts if x is not host)

    def gather_guests(self) -> LinuxMachine:
        """Run both guests on the protected guest's host, and return that host."""
        host, vm = self.host_of(self.protected), self.unprotected.vm
        assert host is not None
        if (current := self.host_of(self.unprotected)) is None:
            self.pool.call("VM.start_on", vm, self.pool.host_ref(host), False, False)
        elif current is not host:
            self.pool.call("VM.pool_migrate", vm, self.pool.host_ref(host), {"live": "true"})
        self.unprotected.wait_until_writing()
        return host

    def begin(self, activity: Activity, host: LinuxMachine) -> None:
        """Start an operation on the protected VM, which runs on `host`."""
        call, vm = self.pool.call, self.protected.vm
        if activity is Activity.SNAPSHOT:
            call("Async.VM.snapshot", vm, "interrupted")
        elif activity is Activity.MIGRATION:
            destination = self.pool.host_ref(self.other_than(host))
            call("Async.VM.pool_migrate", vm, destination, {"live": "true"})
        elif activity is Activity.MERGE:
            call("VM.snapshot", vm, "merged")
            self.delete_snapshots()
            until(self.is_merging, what="a merge has started", timeout_s=WAIT_TIMEOUT_S)

    def delete_snapshots(self) -> None:
        call = self.pool.call
        for snapshot in call("VM.get_snapshots", self.protected.vm):
            disks = [call("VBD.get_VDI", vbd) for vbd in call("VM.get_VBDs", snapshot)]
            call("VM.destroy", snapshot)
            for disk in disks:
                with suppress(XenAPI.Failure):  # It may have been deleted with the snapshot.
                    call("VDI.destroy", disk)

    def pending_tasks(self) -> list[str]:
        tasks = self.pool.call("task.get_all_records").values()
        return [task["name_label"] for task in tasks if task["status"] == "pending"]

    def is_merging(self) -> bool:
        return any(name == MERGE_LABEL for name in self.pending_tasks())

    def inject(self, fault: Fault, host: LinuxMachine, *, path_outage_s: float) -> None:
        """Inject a fault, wait until the pool has reacted to it, and end it."""
        host.set_connected(*_LOST_NETWORKS[fault], is_connected=False)
        if fault is Fault.POWER:
            host.power_off()
        if fault is Fault.PATHS:
            time.sleep(path_outage_s)
            assert self.pool.is_live(host), "a hanging SAN has cost the host its lease"
        else:
            until(
                lambda: self.host_of(self.protected) is self.other_than(host),
                what="the protected guest runs on the other host",
                timeout_s=WAIT_TIMEOUT_S,
            )
            self.protected.wait_until_writing()
        # The writes that the host has queued reach the SAN now.
        host.set_connected(*_LOST_NETWORKS[fault], is_connected=True)
        if fault is Fault.POWER:
            self.pool.boot(host)

    def wait_for_recovery(self, host: LinuxMachine) -> None:
        pool = self.pool
        until(lambda: pool.is_live(host), what="the host is back", timeout_s=WAIT_TIMEOUT_S)
        pool.wait_until_attached(self.sr)
        until(lambda: not self.pending_tasks(), what="all tasks end", timeout_s=WAIT_TIMEOUT_S)
        pool.call("host.enable", pool.host_ref(host))
        self.protected.wait_until_writing()

    def run_round(self, fault: Fault, activity: Activity, rng: random.Random) -> None:
        """Inject one fault into the host of both guests, and check the guests afterwards."""
        host = self.gather_guests()
        started_at = self.start_time(self.unprotected)
        self.begin(activity, host)
        time.sleep(rng.uniform(0.0, _ACTIVITY_S[activity]))
        self.inject(fault, host, path_outage_s=rng.uniform(*PATH_OUTAGE_S))
        self.wait_for_recovery(host)
        if fault is not Fault.POWER:
            self.unprotected.wait_until_writing()
            until(
                lambda: self.pool.call("VM.get_power_state", self.unprotected.vm) == "Running",
                what="the pool has recorded that the paused guest resumed",
                timeout_s=WAIT_TIMEOUT_S,
            )
            assert self.start_time(self.unprotected) == started_at, "the guest was restarted"
        assert self.protected.problems() + self.unprotected.problems() == []

    def start_time(self, guest: CheckingGuest) -> str:
        metrics = self.pool.call("VM.get_metrics", guest.vm)
        return str(self.pool.call("VM_metrics.get_start_time", metrics))


def create_stage(pool: SanPool) -> Stage:
    """Create the SR and the guests, start the protected guest, and enable high availability."""
    sr = pool.create_sr()
    protected = pool.create_guest("protected", sr, ha_restart_priority="restart")
    pool.call("pool.enable_ha", [sr], {"timeout": str(HA_TIMEOUT_S)})
    pool.call("VM.start", protected.vm, False, False)
    protected.wait_until_writing()
    unprotected = pool.create_guest("unprotected", sr)
    return Stage(pool=pool, sr=sr, protected=protected, unprotected=unprotected)


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    with running_san_pool(tmp_path_factory.mktemp("san")) as pool:
        yield create_stage(pool)


def rounds() -> list[tuple[int, Fault, Activity]]:
    """Return each pair of fault and activity at least once. Consecutive rounds differ in both."""
    faults, activities = list(Fault), list(Activity)
    return [(n, faults[n % 4], activities[(n + n // 4) % 4]) for n in range(ROUNDS)]


@pytest.mark.nightly
@pytest.mark.parametrize(("number", "fault", "activity"), rounds())
def test_no_block_is_wrong_and_guests_continue(
    stage: Stage, number: int, fault: Fault, activity: Activity
) -> None:
    stage.run_round(fault, activity, random.Random(number))
