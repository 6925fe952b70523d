"""A guest on the local disks of an installed pool fails over to its replica after power cuts."""

import os
import random
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final

from tests.e2e.lab.pools import START_S_MAX, client_of, is_replicated, live
from tests.support.lab.booted import BOOTED, MachineWithDisk
from tests.support.lab.machines import clean_machines
from tests.support.lab.recorder import (
    FILLED,
    GuestRun,
    Recorder,
    install_recorder,
    new_recorder,
    polling,
    records_in_snapshot,
)
from tests.support.pool import until
from vmpool.client.errors import ClientError

pytestmark = BOOTED
DB, OTHER = "db", "other"
DISKS: Final = 2
HOSTS: Final = 2
EVERY_S: Final = 20
# The maximum random delay before a power cut, which then falls within a replication run or between
# two.
LATER_S_MAX: Final = 4.0
NOTHING: Final = "between copies"
IN_COPY: Final = "during a copy"
LEADS: Final = "during a copy, and its host led the pool"
LEADER_DIES: Final = "during a copy, and the leader was killed elsewhere"
KINDS: Final = (NOTHING, IN_COPY, LEADS, LEADER_DIES)


@dataclass(kw_only=True)
class Cut:
    """The measurements after a power cut. `wrong` lists the violated expectations."""

    kind: str
    load: float = 0.0
    # The seconds until the diskless guest ran again, and until the replicated guest wrote again.
    shared_s: float = 0.0
    again_s: float = 0.0
    # The seconds of writes that the guest had reported but its disks lacked, and the loss that the
    # alert stated.
    lost_s: float = 0.0
    said_s: int = 0
    # The seconds from the return of the host's power until it had a replica.
    copied_s: float = 0.0
    sent_mib: float = 0.0
    wrong: list[str] = field(default_factory=list)

    def check(self, *, is_right: bool, otherwise: str) -> None:
        if not is_right:
            self.wrong.append(otherwise)


class Trial:
    """An installed pool whose hosts lose their power, one after the other."""

    def __init__(self, machines: Sequence[MachineWithDisk], db: Recorder, other: Recorder) -> None:
        self.machines, self.db, self.other = machines, db, other

    def cut(self, kind: str) -> Cut:
        """Cut the power of the host on which the guests run, and check all that follows until it has a copy again."""
        found = Cut(kind=kind)
        host = self._machine(self.db.runs[-1].machine)
        others = [each for each in self.machines if each is not host]
        if self._leader() != (host.name if kind == LEADS else self.machines[-1].name):
            to = host if kind == LEADS else self.machines[-1]
            host.vmpool("master", "step-down", "--to", to.name)
        if self.other.runs[-1].machine != host.name:
            host.vmpool("vm", "migrate", OTHER, "--to", host.name)
            until(
                lambda: self.other.runs[-1].machine == host.name,
                what="the other guest runs on this host too",
            )
        until(partial(self._is_due, kind), what="a replica is due", timeout_s=START_S_MAX)
        # Fixed delay: the moment of the interruption. The test must pass at any moment.
        time.sleep(random.uniform(0, LATER_S_MAX))
        before, lives, others_lives = self.db.runs[-1], len(self.db.runs), len(self.other.runs)
        found.load = os.getloadavg()[0]
        at = time.time()
        host.stop()
        if kind == LEADER_DIES:
            others[-1].command(
                "systemctl", "kill", "--kill-who=main", "--signal=KILL", "vmpool-master"
            )
        life = self.db.wait_for_run(lives)
        found.again_s = min(life.printed_at.values()) - at
        found.shared_s = min(self.other.wait_for_run(others_lives).printed_at.values()) - at
        self._check_loss(found, others, before, life)
        self._return(found, host, others, before)
        return found

    def _check_loss(
        self, found: Cut, others: Sequence[MachineWithDisk], before: GuestRun, life: GuestRun
    ) -> None:
        told = before.printed_at
        held = min(life.found_at_boot.values())
        missing = [at for number, at in told.items() if number > held]
        found.lost_s = max(told.values()) - min(missing) if missing else 0.0
        with client_of(others) as client:
            alerts = client.call("message.get_all_records").values()
        last = max(
            (each for each in alerts if each["name"] == "VM_FAILED_OVER"),
            key=lambda each: str(each["timestamp"]),
        )
        said = re.search(r"of (\S+ \S+) UTC; at most the last (\d+) s", last["body"])
        assert said is not None, last["body"]
        found.said_s = int(said[2])
        moment = datetime.fromisoformat(said[1]).replace(tzinfo=UTC).timestamp()
        until_then = max(number for number, at in told.items() if at < moment)
        found.check(is_right=found.lost_s <= found.said_s, otherwise="more is lost than it says")
        found.check(is_right=held >= until_then, otherwise="it is older than it says")
        found.check(
            is_right=len(life.found_at_boot) == DISKS
            and max(life.found_at_boot.values()) - held <= 1,
            otherwise=f"the disks are not as of one moment: {life.found_at_boot}",
        )

    def _return(
        self, found: Cut, host: MachineWithDisk, others: Sequence[MachineWithDisk], before: GuestRun
    ) -> None:
        """Give the host its power again, and look at what it still has, and gets."""
        sent = others[0].bytes_sent()
        began = time.time()
        host.boot()
        until(
            partial(self._is_copied_to, host, began),
            what="the host has a replica",
            timeout_s=START_S_MAX,
        )
        found.copied_s = time.time() - began
        found.sent_mib = (others[0].bytes_sent() - sent) / (1 << 20)
        with client_of(others) as client:
            (vm,) = client.call("VM.get_by_name_label", DB)
            kept = records_in_snapshot(others[0], client, vm, f"{DB} until ")
        last = max(before.printed_at)
        found.check(is_right=min(kept) >= last, otherwise=f"of {last} records it kept {kept}")
        found.check(
            is_right=found.sent_mib < DISKS * FILLED / 2 / (1 << 20),
            otherwise="more than the differences was sent",
        )
        running = host.command("virsh", "list", "--name").split()
        found.check(is_right=not running, otherwise=f"{running} runs twice")
        found.check(
            is_right=self.db.runs[-1].machine != host.name, otherwise="it has written there again"
        )

    def _machine(self, name: str) -> MachineWithDisk:
        return next(each for each in self.machines if each.name == name)

    def _leader(self) -> str:
        with client_of(self.machines) as client:
            masters: dict[str, dict[str, str]] = client.call("pool.get_masters")
        return next(name for name, line in masters.items() if line["state"] == "leader")

    def _order(self) -> dict[str, Any]:
        with client_of(self.machines) as client:
            (vm,) = client.call("VM.get_by_name_label", DB)
            return dict(client.call("VM.get_replication", vm))

    def _is_due(self, kind: str) -> bool:
        order = self._order()
        is_copying, began = order["is_copying"] == "true", min(self.db.runs[-1].printed_at.values())
        return _moment(order) > began and is_copying == (kind != NOTHING)

    def _is_copied_to(self, host: MachineWithDisk, since: float) -> bool:
        try:
            order = self._order()
        except ClientError:
            return False
        return _moment(order) > since and order["host"] == host.name


def _moment(order: dict[str, str]) -> float:
    """Return of when the last copy is; 0: there is none."""
    moment = order.get("snapshot_time", "")
    return datetime.fromisoformat(moment).timestamp() if moment else 0.0


def test_a_guest_on_local_disks_fails_over_to_its_replica_whenever_its_host_loses_power(
    package: Path, tmp_path: Path
) -> None:
    """The results of each run are printed, for docs/reference/performance.md#failures."""
    with copied_guest(package, tmp_path) as trial:
        for kind in KINDS:
            print(found := trial.cut(kind))  # noqa: T201 - see above
            assert found.wrong == [], kind


@contextmanager
def copied_guest(package: Path, folder: Path) -> Iterator[Trial]:
    """Set up two hosts as in docs/how-to/replicate-vms.md, with a guest that is copied, and one without disks."""
    with clean_machines(folder, "cut", 3, MachineWithDisk) as machines, ExitStack() as listening:
        first, second, third = machines
        for machine in machines:
            machine.boot()
            machine.install(package)
            install_recorder(machine)
        first.vmpool("pool", "init", "--bridge")
        until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
        for machine, options in ((second, ["--bridge"]), (third, ["--no-guests"])):
            token = first.vmpool("pool", "token").split()[-1]
            machine.vmpool("pool", "join", token, *options)
        until(
            lambda: is_replicated(first),
            what="the event log has three replicas",
            timeout_s=START_S_MAX,
        )
        until(lambda: live(machines) == HOSTS, what="both hosts are live", timeout_s=START_S_MAX)
        guests = new_recorder(first, DB, disks=DISKS), new_recorder(first, OTHER, disks=0)
        for name, guest in zip((DB, OTHER), guests, strict=True):
            listening.enter_context(polling(guest))
            first.vmpool("vm", "start", name, "--on", first.name)
            first.vmpool("vm", "protect", name)
            guest.wait_for_run(0)
        first.vmpool("vm", "replicate", DB, "--to", "any", "--every", f"{EVERY_S}s", "--wait")
        first.vmpool("ha", "enable", "--tolerate", "1")
        first.command("sync")
        yield Trial(machines, *guests)
