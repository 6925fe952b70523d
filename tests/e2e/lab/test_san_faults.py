"""Guests on a SAN keep their data when a host loses its paths, its network, both or its power.

They also keep running when the master, its nats-server or an agent crashes during an operation.

The hosts are User Mode Linux machines with real iSCSI, multipath, LVM, libvirt and QEMU. Each guest
verifies its disk every second. A round takes about three minutes.
"""

import random
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

import pytest
import XenAPI

from deploy.lab.preflight import lab_unavailable_reason
from pool_master.core.storage.coalescing import LABEL as MERGE_LABEL
from shared.protocol.sr_access import HEARTBEAT_VOLUME
from tests.support.linux.machine import LinuxMachine
from tests.support.linux.network import STORAGE_NETWORKS, Network
from tests.support.linux.san import scsi_id
from tests.support.linux.san_pool import CheckingGuest, SanPool, running_san_pool, wait_until
from tests.support.repetitions import shortened
from vmpool.machine.config.one_machine import AGENT_SERVICE, MASTER_SERVICE, NATS_SERVER

pytestmark = [
    pytest.mark.lab,
    pytest.mark.nats,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(bool(lab_unavailable_reason()), reason="needs root and namespaces"),
]
# These rounds have each fault, and the loss of a host during each activity.
FIRST_ROUNDS: Final = (0, 1, 2, 3, 6)
ROUNDS: Final = shortened(16, minimum=len(FIRST_ROUNDS))
HA_TIMEOUT_S: Final = 30
PATH_OUTAGE_S: Final = (20.0, 180.0)
_ATTEMPTS_MAX: Final = 8
_TASK_POLL_INTERVAL_S: Final = 0.1
_LEASE_POLL_INTERVAL_S: Final = 1.0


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
# The assumed duration of each activity, until it has been measured.
_ACTIVITY_S: Final = {Activity.SNAPSHOT: 40.0, Activity.MERGE: 30.0, Activity.MIGRATION: 60.0}
# The agent performs the activities, so even a shortened run crashes it during each of them.
CRASHES: Final = (
    *((AGENT_SERVICE, activity) for activity in _ACTIVITY_S),
    (MASTER_SERVICE, Activity.MERGE),
    (NATS_SERVER, Activity.MIGRATION),
    (MASTER_SERVICE, Activity.SNAPSHOT),
    (MASTER_SERVICE, Activity.MIGRATION),
    (NATS_SERVER, Activity.SNAPSHOT),
    (NATS_SERVER, Activity.MERGE),
)


@dataclass(frozen=True, kw_only=True)
class Stage:
    """A pool with high availability, one protected guest, and an unprotected guest for each host."""

    pool: SanPool
    sr: str
    protected: CheckingGuest
    unprotected: dict[LinuxMachine, CheckingGuest]
    durations_s: dict[Activity, float] = field(default_factory=_ACTIVITY_S.copy)

    def host_of(self, guest: CheckingGuest) -> LinuxMachine | None:
        host = self.pool.call("VM.get_resident_on", guest.vm)
        return next((x for x in self.pool.san.hosts if self.pool.host_ref(x) == host), None)

    def other_than(self, host: LinuxMachine) -> LinuxMachine:
        return next(x for x in self.pool.san.hosts if x is not host)

    def start_unprotected(self, host: LinuxMachine) -> None:
        """Start the unprotected guest of a host, unless it runs."""
        guest = self.unprotected[host]
        if self.host_of(guest) is None:
            self.pool.call("VM.start_on", guest.vm, self.pool.host_ref(host), False, False)
            guest.wait_until_writing()

    def problems(self) -> list[str]:
        guests = (self.protected, *self.unprotected.values())
        return [problem for guest in guests for problem in guest.problems()]

    def begin(self, activity: Activity, host: LinuxMachine) -> str:
        """Start an operation on the protected VM, which runs on `host`, and return its task."""
        call, vm = self.pool.call, self.protected.vm
        if activity is Activity.SNAPSHOT:
            return str(call("Async.VM.snapshot", vm, "interrupted"))
        if activity is Activity.MIGRATION:
            destination = self.pool.host_ref(self.other_than(host))
            return str(call("Async.VM.pool_migrate", vm, destination, {"live": "true"}))
        call("VM.snapshot", vm, "merged")
        self.delete_snapshots()
        return wait_until(lambda: self.pending_tasks().get(MERGE_LABEL, ""), "a merge has started")

    def delete_snapshots(self) -> None:
        call = self.pool.call
        for snapshot in call("VM.get_snapshots", self.protected.vm):
            disks = [call("VBD.get_VDI", vbd) for vbd in call("VM.get_VBDs", snapshot)]
            call("VM.destroy", snapshot)
            for disk in disks:
                with suppress(XenAPI.Failure):  # It may have been deleted with the snapshot.
                    call("VDI.destroy", disk)

    def pending_tasks(self) -> dict[str, str]:
        """Return the reference of a pending task for each name."""
        tasks = self.pool.call("task.get_all_records").items()
        return {task["name_label"]: ref for ref, task in tasks if task["status"] == "pending"}

    def reach(self, activity: Activity, rng: random.Random) -> LinuxMachine:
        """Return the protected guest's host at a random moment of the activity.

        An activity that ends before that moment is repeated, with a moment within its duration.
        """
        for _ in range(_ATTEMPTS_MAX):
            host = self.host_of(self.protected)
            assert host is not None
            self.start_unprotected(host)
            if activity is Activity.NOTHING:
                return host
            task, started_at = self.begin(activity, host), time.monotonic()
            moment = started_at + rng.uniform(0.0, self.durations_s[activity])
            while self.pool.call("task.get_status", task) == "pending":
                if time.monotonic() >= moment:
                    return host
                time.sleep(_TASK_POLL_INTERVAL_S)
            assert self.pool.call("task.get_error_info", task) == []
            self.durations_s[activity] = time.monotonic() - started_at
        raise AssertionError(f"each {activity} has ended before its fault")

    def inject(self, fault: Fault, host: LinuxMachine, *, path_outage_s: float) -> None:
        """Inject a fault, wait until the pool has reacted to it, and end it."""
        if fault is Fault.POWER:
            host.power_off()
        host.set_connected(*_LOST_NETWORKS[fault], is_connected=False)
        ends_at = time.monotonic() + path_outage_s
        self.start_unprotected(self.other_than(host))
        if fault is Fault.PATHS:
            while time.monotonic() < ends_at:
                assert self.pool.is_live(host), "a hanging SAN has cost the host its lease"
                time.sleep(_LEASE_POLL_INTERVAL_S)
        else:
            wait_until(lambda: not self.pool.is_live(host), "the host is no longer live")
            wait_until(
                lambda: self.host_of(self.protected) is self.other_than(host),
                "the protected guest runs on the other host",
            )
            self.protected.wait_until_writing()
        # The writes that the host has queued reach the SAN now.
        host.set_connected(*_LOST_NETWORKS[fault], is_connected=True)
        if fault is Fault.POWER:
            self.pool.boot(host)

    def wait_for_recovery(self, host: LinuxMachine) -> None:
        pool = self.pool
        wait_until(lambda: pool.is_live(host), "the host is back")
        pool.wait_until_attached(self.sr)
        wait_until(lambda: not pool.has_storage_condition(host), "the host can access the SR")
        wait_until(lambda: not self.pending_tasks(), "all tasks end")
        pool.call("host.enable", pool.host_ref(host))
        self.wait_until_running(self.protected)

    def wait_until_running(self, guest: CheckingGuest) -> None:
        """Wait until the guest writes, the pool knows that, and only its host has its process."""
        pool = self.pool
        guest.wait_until_writing()
        wait_until(
            lambda: pool.call("VM.get_power_state", guest.vm) == "Running",
            "the pool has recorded that the guest runs",
        )
        wait_until(
            lambda: (
                [x for x in pool.san.hosts if pool.runs_process_of(x, guest)]
                == [self.host_of(guest)]
            ),
            "only the guest's host has its process",
        )

    def run_round(self, number: int, fault: Fault, activity: Activity) -> None:
        """Inject one fault into the protected guest's host, and check the guests afterwards."""
        rng = random.Random(number)
        host = self.reach(activity, rng)
        survivors = [
            guest
            for machine, guest in self.unprotected.items()
            if self.host_of(guest) is not None and (fault, machine) != (Fault.POWER, host)
        ]
        survivors += [self.protected] if fault is Fault.PATHS else []
        boot_counts = [guest.boot_count() for guest in survivors]
        # The first outage of the paths is the longest.
        outage_s = PATH_OUTAGE_S[1] if number < len(Fault) else rng.uniform(*PATH_OUTAGE_S)
        self.inject(fault, host, path_outage_s=outage_s)
        self.wait_for_recovery(host)
        for guest, boot_count in zip(survivors, boot_counts, strict=True):
            self.wait_until_running(guest)
            assert guest.boot_count() == boot_count, self.pool.describe_restart(guest)
        assert self.problems() == []

    def crash_during(self, activity: Activity, service: str) -> None:
        """Kill a service during an activity, and check that the protected guest continues."""
        boot_count = self.protected.boot_count()
        host = self.reach(activity, random.Random(f"{activity} {service}"))
        self.pool.crash_service(service, host)
        self.wait_for_recovery(host)
        assert self.protected.boot_count() == boot_count, self.pool.describe_restart(self.protected)
        assert self.problems() == []

    def collect_garbage(self) -> None:
        """Delete all snapshots, and wait until each guest has one image and no other is left."""
        pool, guests = self.pool, (self.protected, *self.unprotected.values())
        self.delete_snapshots()
        pool.call("SR.scan", self.sr)
        lvs = f"lvs --devices /dev/mapper/{scsi_id(0)} --noheadings -o lv_name"

        def is_clean() -> bool:
            if set(pool.call("SR.get_VDIs", self.sr)) != {guest.vdi for guest in guests}:
                return False
            disks = {pool.call("VDI.get_location", guest.vdi) for guest in guests}
            return set(pool.san.hosts[0].check(lvs).split()) == {*disks, HEARTBEAT_VOLUME}

        wait_until(is_clean, "all other images have been merged or removed")
        self.wait_until_running(self.protected)
        assert self.problems() == []


def create_stage(pool: SanPool) -> Stage:
    """Create the SR and the guests, start the protected guest, and enable high availability."""
    sr = pool.create_sr()
    protected = pool.create_guest("protected", sr, ha_restart_priority="restart")
    pool.call("pool.enable_ha", [sr], {"timeout": str(HA_TIMEOUT_S)})
    pool.call("VM.start", protected.vm, False, False)
    protected.wait_until_writing()
    unprotected = {host: pool.create_guest(f"on {host.name}", sr) for host in pool.san.hosts}
    return Stage(pool=pool, sr=sr, protected=protected, unprotected=unprotected)


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    with running_san_pool(tmp_path_factory.mktemp("san")) as pool:
        pool.call("pool.add_to_other_config", *pool.call("pool.get_all"), "live-pull", "on")
        yield create_stage(pool)


def rounds() -> list[tuple[int, Fault, Activity]]:
    """Return the rounds. All 16 have each pair of a fault and an activity."""
    faults, activities = list(Fault), list(Activity)
    numbers = sorted(range(16), key=lambda n: n not in FIRST_ROUNDS)[:ROUNDS]
    return [(n, faults[n % 4], activities[(n + n // 4) % 4]) for n in numbers]


@pytest.mark.nightly
@pytest.mark.parametrize(("number", "fault", "activity"), rounds())
def test_no_block_is_wrong_and_guests_continue(
    stage: Stage, number: int, fault: Fault, activity: Activity
) -> None:
    stage.run_round(number, fault, activity)


@pytest.mark.nightly
@pytest.mark.parametrize(("service", "activity"), CRASHES[: shortened(len(CRASHES), minimum=5)])
def test_a_crash_of_a_service_stops_no_guest(
    stage: Stage, service: str, activity: Activity
) -> None:
    stage.crash_during(activity, service)


@pytest.mark.nightly
def test_the_interrupted_operations_leave_no_volume(stage: Stage) -> None:
    stage.collect_garbage()
