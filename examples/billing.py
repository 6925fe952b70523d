"""Prints the hours that each VM has run since the pool was created, as CSV.

    python billing.py billing.json > hours.csv

Each run reads only the new events, and stores its totals with its position in the given file. To
bill a month, subtract the report of the month before.

- A VM is billed while it is Running. Paused, suspended, crashed and halted time is free.
- Deleted VMs stay in the report.
- If a host fails, its VMs are billed until its last heartbeat, not until the pool resets them. If
  the host was only unreachable and a VM kept running, that time is billed after the host's return.
- If all masters were down too, the log does not show when the VMs stopped. They are then billed
  until the last event before the outage. The same applies to VMs that a pool restore finds stopped.
- A step of the pool's clock adds no time, and removes none.
"""

import csv
import json
import os
import sys
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path

from vmpool.events import ClientError, Event, follow

# The causes of `VmHalted` which mean that the guest had stopped before the pool noticed it.
LATE_CAUSES = ("host_rebooted", "host_self_fenced", "host_was_unreachable", "not_found")
# A failure that is noticed this soon after an outage of the whole pool belongs to that outage.
OUTAGE_MARGIN_S = 600
RETRY_TIMEOUT_S = 120


@dataclass
class Usage:
    """The running time of one VM: `seconds` in the past, and `since` if it is running now."""

    uuid: str
    name: str
    host: str
    seconds: float = 0.0
    since: float | None = None


@dataclass
class Ledger:
    """The usage of all VMs up to the event at `position`.

    Times are seconds since 1970, minus `clock_steps`.

    Attributes:
        vms: The usage of each VM that has ever run, by reference.
        noticed_at: When the pool noticed that a host is not responding, by reference.
        heard_at: The last heartbeat of such a host. The pool states it after the HA timeout.
        election: The times of the last election and of the event before it, earlier time first.
        outage: The same for the last outage of the whole pool.
    """

    position: str = ""
    now: float = 0.0
    clock_steps: float = 0.0
    vms: dict[str, Usage] = field(default_factory=dict)
    noticed_at: dict[str, float] = field(default_factory=dict)
    heard_at: dict[str, float] = field(default_factory=dict)
    election: tuple[float, float] = (0.0, 0.0)
    outage: tuple[float, float] = (0.0, 0.0)

    def apply(self, event: Event) -> None:
        """Account for the next event."""
        if event.type == "ClockStepped" and not event.detail.get("may_be_downtime"):
            self.clock_steps += event.detail["by_us"] / 1e6
        before, self.now = self.now, event.time.timestamp() - self.clock_steps
        self._track_failures(event, before)
        self._track_vm(event)
        self.position = event.position

    def _track_failures(self, event: Event, before: float) -> None:
        match event.type, event.detail:
            case "HostUnresponsive" | "HostBecameUnreachable" | "HostDeclaredDead", {"host": host}:
                self.noticed_at.setdefault(host, self.now)
                if silence_us := event.detail.get("silence_us"):
                    self.heard_at.setdefault(host, self.now - silence_us / 1e6)
            case "HostResponsive" | "HostBecameLive", {"host": host}:
                self.noticed_at.pop(host, None)
                self.heard_at.pop(host, None)
            case "MasterElected", _:
                self.election = (before, self.now)
            case "HostPropertiesChanged", {"boot_time_s": booted}:
                # A host that booted while there was no leader shows that the whole pool was down.
                if self.election[0] < booted - self.clock_steps <= self.election[1]:
                    self.outage = self.election
            case "PoolRestored", _:
                self.outage = (before, self.now)
            case _:
                pass

    def _track_vm(self, event: Event) -> None:
        detail = event.detail
        if event.type in {"VmStarted", "VmResumed"}:
            self.vms.setdefault(detail["vm"], Usage(event.object_uuid, "", ""))
        vm = self.vms.get(event.object_ref)
        if vm is None:
            return
        vm.name = event.object_name
        match event.type:
            case "VmStarted" | "VmResumed":
                self._stop(vm, self.now)
                default = "Running" if event.type == "VmStarted" else "Paused"
                vm.host = detail["host"]
                vm.since = self.now if detail.get("power_state", default) == "Running" else None
            case "VmUnpaused" if vm.since is None:
                vm.since = self.now
            case "VmMigrated":
                vm.host = detail["host"]
            case "VmPowerStateReset":
                self._stop(vm, self._failure_time(vm.host))
            case "VmHalted" if detail.get("cause") in LATE_CAUSES:
                self._stop(vm, self._failure_time(vm.host))
            case "VmHalted" | "VmPaused" | "VmSuspended" | "VmMemoryImageSet" | "VmDestroyed":
                self._stop(vm, self.now)
            case _:
                pass

    def _failure_time(self, host: str) -> float:
        """Return the last time at which a failed host is known to have run its guests."""
        last = self.heard_at.get(host, self.noticed_at.get(host, self.now))
        began, ended = self.outage
        return began if began < last < ended + OUTAGE_MARGIN_S else last

    def _stop(self, vm: Usage, moment: float) -> None:
        if vm.since is not None:
            vm.seconds += max(0.0, moment - vm.since)
        vm.since = None

    def hours(self, vm: Usage, wall_time: float) -> float:
        """Return a VM's total hours. `wall_time` is the present, in seconds since 1970."""
        if vm.since is None:
            return vm.seconds / 3_600
        is_failed = vm.host in self.noticed_at
        end = self._failure_time(vm.host) if is_failed else wall_time - self.clock_steps
        return (vm.seconds + max(0.0, end - vm.since)) / 3_600


def update_ledger(path: Path) -> Ledger:
    """Apply all new events to the ledger in a file, and return the ledger."""
    stored = json.loads(path.read_text()) if path.exists() else {"vms": {}}
    ledger = Ledger(**stored | {"vms": {ref: Usage(**x) for ref, x in stored["vms"].items()}})
    for event in follow(after=ledger.position, wait=False, retry_timeout_s=RETRY_TIMEOUT_S):
        ledger.apply(event)
    # The totals and the position are replaced together, so a crash never bills an hour twice.
    draft = path.with_name(f"{path.name}.{os.getpid()}")
    with draft.open("w") as file:
        json.dump(asdict(ledger), file)
        file.flush()
        os.fsync(file.fileno())
    draft.replace(path)
    return ledger


def print_report(ledger: Ledger) -> None:
    """Print each VM's UUID, last name and hours."""
    report, now = csv.writer(sys.stdout), time.time()
    report.writerow(("uuid", "name", "hours"))
    for vm in ledger.vms.values():
        # Users choose the names, and spreadsheets execute a cell that looks like a formula.
        name = vm.name if vm.name[:1].isalnum() else f"'{vm.name}"
        report.writerow((vm.uuid, name, f"{ledger.hours(vm, now):.4f}"))


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit("usage: billing.py STATE_FILE")
    try:
        print_report(update_ledger(Path(sys.argv[1])))
    except ClientError as error:
        sys.exit(f"billing: {error}")
