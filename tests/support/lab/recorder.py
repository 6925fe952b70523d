"""A guest for installed machines that writes numbered records, to measure data loss.

The guest writes each record to all its disks, flushes them, and only then prints the record's
number on its console. At boot, it prints the last record on each disk.
"""

import os
import re
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from deploy.lab.guest import build_guest
from deploy.lab.hosts import default_cache
from host_agent.core.domains.xml import domain_name
from tests.support.lab.booted import BootedMachine
from tests.support.pool import polling_in_background, until
from vmpool.client.pool_client import PoolClient

KERNELS: Final = "var/lib/vmpool/kernel"
CONSOLES: Final = "consoles"
MIB: Final = 1 << 20
# The bytes of random data on each disk besides the records. They should be transferred only once.
FILLED: Final = 48 * MIB
POLL_INTERVAL_S: Final = 0.05
OUTPUT_TIMEOUT_S: Final = 400.0


def install_recorder(machine: BootedMachine) -> None:
    """Install the guest's kernel and enable console logs, before the machine joins a pool."""
    kernels = machine.directory / KERNELS
    kernels.mkdir(parents=True, exist_ok=True)
    shutil.copy(build_guest(default_cache()), kernels / "recorder")
    settings = machine.directory / "etc/systemd/system/vmpool-agent.service.d/consoles.conf"
    settings.parent.mkdir(parents=True, exist_ok=True)
    directory = f"/srv/{CONSOLES}/{machine.name}"
    settings.write_text(f"[Service]\nEnvironment=VMPOOL_AGENT_CONSOLE_DIRECTORY={directory}\n")


@dataclass(frozen=True, slots=True)
class GuestRun:
    """One run of the guest, from its boot.

    Attributes:
        machine: The name of the machine on which it ran.
        found_at_boot: The last record on each disk at boot, by device name.
        printed_at: The Unix time at which each new record's number was read from the console.
    """

    machine: str
    found_at_boot: dict[str, int] = field(default_factory=dict)
    printed_at: dict[int, float] = field(default_factory=dict)


@dataclass(slots=True)
class Recorder:
    """Collects a guest's console output over all its runs.

    Times are taken from the test machine's clock when a line is read, so they may be late but are
    never early.
    """

    vm_uuid: str
    consoles: Path
    runs: list[GuestRun] = field(default_factory=list)
    _offsets: dict[Path, int] = field(default_factory=dict)

    def poll(self) -> None:
        """Read the new console output of the guest on all machines."""
        for console in self.consoles.glob(f"*/{domain_name(self.vm_uuid)}.log"):
            with console.open("rb") as file:
                file.seek(self._offsets.get(console, 0))
                data = file.read()
            complete_lines = data[: data.rfind(b"\n") + 1]
            self._offsets[console] = self._offsets.get(console, 0) + len(complete_lines)
            now = time.time()
            for line in complete_lines.decode(errors="replace").splitlines():
                self._parse_line(console.parent.name, line, now)

    def _parse_line(self, machine: str, line: str, now: float) -> None:
        runs_on_machine = [life for life in self.runs if life.machine == machine]
        if last_record := re.search(r"disk (vd\w) holds: (?:\w+ (\d+))?", line):
            if not runs_on_machine or runs_on_machine[-1].printed_at:
                self.runs.append(run := GuestRun(machine))
                runs_on_machine = [run]
            runs_on_machine[-1].found_at_boot[last_record[1]] = int(last_record[2] or 0)
        elif tick := re.search(r"tick (\d+) cpus=", line):
            number = int(tick[1])
            if not runs_on_machine or number <= max(
                runs_on_machine[-1].printed_at, default=0
            ):  # The guest has no disks.
                self.runs.append(run := GuestRun(machine))
                runs_on_machine = [run]
            runs_on_machine[-1].printed_at[number] = now

    def wait_for_run(self, index: int) -> GuestRun:
        """Wait until the run with this index (from 0) has written a record, and return the run."""
        until(
            lambda: len(self.runs) > index and self.runs[index].printed_at,
            what="the guest has booted and writes",
            timeout_s=OUTPUT_TIMEOUT_S,
        )
        return self.runs[index]


def new_recorder(
    machine: BootedMachine, name: str, *options: str, disks: int = 1, kernels: str = f"/{KERNELS}"
) -> Recorder:
    """Create a halted recorder VM whose disks also contain FILLED bytes of random data.

    `kernels` is the directory on the hosts that contains the guest's kernel. `options` are for
    `vmpool vm create`.
    """
    words = ("--args", f"vmpool.tick_ms=200 vmpool.mark={name}", "--memory", "96MiB", *options)
    output = machine.vmpool("vm", "create", name, "--kernel", f"{kernels}/recorder", *words)
    uuid = output.split()[-1]
    (machine.shared / "filled.raw").write_bytes(bytes(MIB) + os.urandom(FILLED))
    for device in range(disks):
        disk = machine.vmpool("vdi", "import", "/srv/filled.raw").split()[-1]
        machine.vmpool("vbd-create", f"vm-uuid={uuid}", f"vdi-uuid={disk}", f"device={device}")
    return Recorder(uuid, machine.shared / CONSOLES)


def records_in_snapshot(
    machine: BootedMachine, client: PoolClient, vm: str, prefix: str
) -> list[int]:
    """Return the last record on each disk of the VM's latest snapshot with this name prefix."""
    # Fetch all records in one call, because replication may delete its snapshots concurrently.
    vms = client.call("VM.get_all_records").values()
    snapshots = [x for x in vms if x["snapshot_of"] == vm and x["name_label"].startswith(prefix)]
    last = max(snapshots, key=lambda each: str(each["snapshot_time"]))
    return [_record_on(machine, client, client.call("VBD.get_VDI", x)) for x in last["VBDs"]]


def _record_on(machine: BootedMachine, client: PoolClient, disk: str) -> int:
    uuid = client.call("VDI.get_uuid", disk)
    machine.vmpool("vdi", "export", uuid, "/srv/kept.raw", "--force")
    with (machine.shared / "kept.raw").open("rb") as file:
        return int(file.readline().split()[-1])


@contextmanager
def polling(recorder: Recorder) -> Iterator[Recorder]:
    """Poll the recorder in the background during the block."""
    with polling_in_background(recorder.poll, pause_s=POLL_INTERVAL_S):
        yield recorder
