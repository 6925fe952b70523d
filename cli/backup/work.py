"""What the pool wants done with its backups, which `vmpool backup work` does on the machine whose master leads.

Rules: if it is stopped, its task stays as it is, and the next leader's machine begins that anew. VMs that were backed up
under the task already are then left out, and what was made of a VM that is half restored is removed.
"""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from cli.backup.copy import REPOSITORY, copy
from cli.backup.jobs import back_up_each, outdated, prove_each
from cli.backup.restore import restore
from cli.backup.store import Backup, Busy, Store
from cli.backup.targets import BackupTarget
from cli.backup.verify import Signs, remove_marked
from client.errors import (
    CliError,
    Interrupted,
    NotFound,
    Refused,
    Unreachable,
)
from client.output.render import Terminal
from client.patience import is_away
from client.pool_client import NULL, PoolClient
from client.reports import COPIED, FAILED, NOT_PROVEN, Attempts, Work, end_task, report
from shared.protocol.retention import Retention
from shared.protocol.settings import RESTORES
from shared.xenapi.vm_keys import BACKUP_FAILED, backups_of

# How long another process may keep the folder: an NFS server keeps the locks of a machine that has died for 90 s.
BUSY_S_MAX: Final = 300.0
BUSY_PAUSE_S: Final = 1.0
TOLD_S_MIN: Final = 3.0


class TaskTerminal(Terminal):
    """Shows progress as that of a task of so many steps."""

    def __init__(self, client: PoolClient, task: str, steps: int = 1) -> None:
        super().__init__(is_json=True)
        self._client, self._task = client, task
        self.steps = steps
        self._step, self._doing, self._told_at = -1, "", 0.0

    def show(self, value: Any) -> None:
        """Print nothing: the task has the result."""

    def progressed(self, doing: str, share: float) -> None:
        """Tell the pool, but not all the time: each time is an event in the log."""
        if doing != self._doing:
            self._doing, self._step = doing, self._step + 1
        if time.monotonic() - self._told_at >= TOLD_S_MIN:
            self._told_at = time.monotonic()
            progress = min(0.99, (self._step + share) / self.steps)
            self._client.call("task.set_progress", self._task, progress)


@dataclass(frozen=True, slots=True)
class Worker:
    """Does one thing after the other with the backups of a schedule."""

    client: PoolClient
    target: BackupTarget
    schedule: str = ""

    def look(self) -> None:
        """Tell the pool which backups there are. If it knows of none, the target may still be empty.

        Raises:
            Failed: the target is not there, or holds something else.
        """
        records = self.client.call("VM_backup.get_all_records").values()
        known = {
            record["VM_uuid"]: record["backups"]
            for record in records
            if record["schedule"] == self.schedule
        }
        self.target.assert_there()
        if not known:
            self.target.begin()
        found: dict[str, list[Backup]] = {vm: [] for vm in known}
        for backup in self.target.backups():
            found.setdefault(backup.vm, []).append(backup)
        for vm, backups in found.items():
            if states_of(backups) != known.get(vm):
                self._introduce(vm, backups)

    def carry_out(self, task: str) -> None:
        """Do what this task is for, and end it.

        Raises:
            Interrupted: it was told to stop; the task goes on elsewhere.
            Unreachable: the master is away, which does not end the task either.
        """
        work = next((x for x in self.client.call("VM_backup.get_work") if x["task"] == task), None)
        if work is None:
            return
        actions = {"run": self._run, "restore": self._restore, "verify": self._verify}
        actions |= dict.fromkeys(("list", "take"), self._read_files)
        try:
            result = actions[work["action"]](work)
        except (Interrupted, Unreachable):
            raise
        except Refused as refusal:
            if is_away(refusal):
                raise Unreachable(str(refusal)) from refusal
            end_task(self.client, task, refusal.description)
        except CliError as error:
            end_task(self.client, task, [FAILED, str(error)])
        else:
            self.client.call("task.set_result", task, result)
            self.client.call("task.set_status", task, "success")

    def _run(self, work: Work) -> str:
        whose = backups_of(self.schedule)
        quiet = Terminal(is_json=True)
        with Attempts(self.client, quiet, BACKUP_FAILED, whose, self.schedule).each():
            self.look()
        schedules = self.client.call("pool.get_backup_schedules", *self.client.call("pool.get_all"))
        schedule = schedules[self.schedule]
        if work["is_scheduled"] == "true":
            self._prune(schedule)
        vms = self._wanted(work)
        steps = self._disks(vms) + (0 if isinstance(self.target, Store) else len(vms))
        terminal = TaskTerminal(self.client, work["task"], steps)
        attempts = Attempts(self.client, terminal, BACKUP_FAILED, whose, self.schedule)
        with attempts.each(), patiently(self.target.adding):
            back_up_each(attempts, self.target, vms, lambda backup: self._tell(backup.vm))
            if isinstance(self.target, Store) and (repository := os.environ.get(REPOSITORY)):
                copy(self.target, repository)
                report(self.client, COPIED, f"{self.target.name} is copied to {repository}.")
        if work["is_scheduled"] == "true":
            self._prove(terminal, self.target.unproven()[: int(schedule["verify"])])
        attempts.end("not backed up")
        return ""

    def _wanted(self, work: Work) -> dict[str, Any]:
        """Return the records of the VMs that are to be backed up, and were not yet since the task began."""
        uuids = {*filter(None, work["VMs"].split(","))}
        refs = (
            {*self.client.call("VM_backup.get_scheduled_VMs", self.schedule)}
            if not uuids
            else set()
        )
        done = {backup.vm for backup in self.target.backups() if backup.made >= work["since"]}
        return {
            ref: vm
            for ref, vm in self.client.call("VM.get_all_records").items()
            if (ref in refs or vm["uuid"] in uuids) and vm["uuid"] not in done
        }

    def _disks(self, vms: dict[str, Any]) -> int:
        devices = self.client.call("VBD.get_all_records").values()
        return sum(1 for vbd in devices if vbd["VM"] in vms and vbd["type"] == "Disk") or 1

    def _prune(self, schedule: dict[str, str]) -> None:
        """Make room. That somebody reads from the folder is no reason to make no backups."""
        periods = ("hourly", "daily", "weekly", "monthly")
        kept = {name: int(schedule[f"keep_{name}"]) for name in periods}
        old = outdated(self.target, Retention(**kept))
        try:
            self.target.remove(old)
        except Busy:
            return
        for vm in {backup.vm for backup in old}:
            self._tell(vm)

    def _restore(self, work: Work) -> str:
        client, task = self.client, work["task"]
        result = str(client.call("task.get_result", task))
        if not result:
            remove_marked(client, RESTORES.key, task)
            result = f"<value>{self._new_vm(work)}</value>"
            # The VM is complete: whoever begins anew after this makes no second one.
            client.call("task.set_result", task, result)
        vm = result.removeprefix("<value>").removesuffix("</value>")
        vbds = [client.call("VBD.get_record", vbd) for vbd in client.call("VM.get_VBDs", vm)]
        # The VM last: as long as it has the mark, all of it would be removed, and its disks never without it.
        for vbd in vbds:
            if vbd["type"] == "Disk" and vbd["VDI"] != NULL:
                client.configure("VDI", vbd["VDI"], RESTORES.key, "")
        client.configure("VM", vm, RESTORES.key, "")
        return result

    def _new_vm(self, work: Work) -> str:
        def make(store: Store, backup: Backup) -> str:
            return restore(
                self.client,
                TaskTerminal(self.client, work["task"], len(backup.disks) or 1),
                store,
                backup,
                name=work["new_name"],
                sr="" if work["SR"] == NULL else work["SR"],
                network="" if work["network"] == NULL else work["network"],
                other_config={RESTORES.key: work["task"]},
            )

        with patiently(self.target.reading):
            return self.target.using(self._last(work), make)

    def _read_files(self, work: Work) -> str:
        from cli.backup.files import send

        with patiently(self.target.reading):
            self.target.using(self._last(work), partial(send, self.client, work))
        return ""

    def _verify(self, work: Work) -> str:
        backup = self._last(work)
        terminal = TaskTerminal(self.client, work["task"], len(backup.disks) or 1)
        self._prove(terminal, [backup]).end("not proven")
        return ""

    def _prove(self, terminal: Terminal, backups: list[Backup]) -> Attempts:
        attempts = Attempts(self.client, terminal, NOT_PROVEN)
        with attempts.each(), patiently(self.target.checking):
            prove_each(attempts, self.target, backups, Signs())
        for backup in backups:
            self._tell(backup.vm)
        return attempts

    def _last(self, work: Work) -> Backup:
        """Return the backup that is meant: the VM's last one, if none is named."""
        for backup in reversed(self.target.backups(work["VMs"])):
            if backup.made.startswith(work["made"]):
                return backup
        raise NotFound(f"there is no backup {work['made']} of {work['VMs']} in {self.target.name}")

    def _tell(self, vm: str) -> None:
        self._introduce(vm, self.target.backups(vm))

    def _introduce(self, vm: str, backups: list[Backup]) -> None:
        name = backups[-1].name if backups else ""
        states = states_of(backups)
        self.client.call("VM_backup.introduce", vm, name, states, self.schedule)


def states_of(backups: list[Backup]) -> dict[str, str]:
    """Return when backups were made, and whether a copy of the VM has booted from them, as the pool calls it."""
    return {
        backup.made: "booted" if backup.proof else "failed" if backup.failed else "unproven"
        for backup in backups
    }


@contextmanager
def patiently(lock: Callable[[], AbstractContextManager[None]]) -> Iterator[None]:
    """Hold a lock of the store as soon as nobody else does.

    Raises:
        Busy: that takes too long.
    """
    deadline = time.monotonic() + BUSY_S_MAX
    with ExitStack() as stack:
        while True:
            try:
                stack.enter_context(lock())
                break
            except Busy:
                if time.monotonic() > deadline:
                    raise
            time.sleep(BUSY_PAUSE_S)
        yield
