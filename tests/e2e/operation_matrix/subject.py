"""The VM of a cell: its commands, with their justified refusals, and its expected content."""

import shlex
from itertools import count
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.e2e.operation_matrix.pools import BLOCK_BYTES, MIB, NULL, Blocks, MatrixPool
from tests.e2e.operation_matrix.table import REFUSALS, Cell, Kind, Refusal, State

_numbers: Final = count(1)


class Content(NamedTuple):
    """The content of a VM's or a snapshot's disks, by device number, and the state of its TPM."""

    disks: dict[str, Blocks]
    tpm: bytes | None


class Subject:
    """The VM of a cell.

    Attributes:
        store: The directory for backups.
        content: The content that the VM must have.
        snapshots: The content that each snapshot must have, by the snapshot's name.
        others: The content that further VMs must have, by reference.
        state: The power state that the VM must have.
        refusals: The refusals that the cell has yet to meet.
    """

    def __init__(self, pool: MatrixPool, cell: Cell, directory: Path) -> None:
        self.pool, self.api, self.cell, self.directory = pool, pool.api, cell, directory
        self.name, self.vm = f"vm{next(_numbers)}", ""
        self.store = directory / "backups"
        self.content = Content({}, None)
        self.snapshots: dict[str, Content] = {}
        self.others: dict[str, Content] = {}
        self.state = State.HALTED
        self.refusals: list[Refusal] = [x for x in REFUSALS if cell in x.cells]
        self._domain = ""

    def run(self, *words: object) -> str:
        """Run a command, and return its output. Follow the advice of each expected refusal."""
        while (done := self.pool.command(*words)).returncode:
            message = " ".join(done.stderr.split())
            expected = [x for x in self.refusals if x.message in message]
            assert expected, f"vmpool {shlex.join(map(str, words))}: {done.stdout}{message}"
            self.refusals.remove(expected[0])
            self.assert_intact()
            if (advice := expected[0].advice).startswith("--"):
                assert advice in message
                words += (advice,)
            else:
                self._follow(advice.replace("VM", self.name), message)
        return done.stdout.strip()

    def _follow(self, advice: str, message: str) -> None:
        assert f"`vmpool {advice}`" in message, message
        if advice.startswith("vm stop") and not self.pool.is_simulated:
            advice += " --force"  # The guest has no operating system that could shut down.
        self.run(*shlex.split(advice))
        self.note_state()

    def create(self, *words: object) -> str:
        """Run a command that prints the UUID of a new VM, and return the VM's reference."""
        return str(self.api.VM.get_by_uuid(self.run(*words).split()[-1]))

    def disks(self, vm: str = "", *, writable_only: bool = False) -> dict[str, str]:
        """Return a VM's VDIs by device number, without ISO images. The default is the subject."""
        vbds = self.api.VBD.get_all_records_where(f'field "VM" = "{vm or self.vm}"').values()
        return {
            vbd["userdevice"]: vbd["VDI"]
            for vbd in vbds
            if vbd["VDI"] != NULL
            and (vbd["mode"] == "RW" or not (writable_only or self.cell.kind is Kind.ISO))
        }

    def read(self, vm: str) -> Content:
        """Return the content that a VM or a snapshot has."""
        disks = {device: self.pool.read_disk(vdi) for device, vdi in self.disks(vm).items()}
        return Content(disks, next(map(self.pool.read_tpm, self.api.VM.get_VTPMs(vm)), None))

    def write(self) -> None:
        """Change the TPM and each writable disk of the halted VM, and keep earlier writes."""
        for vtpm in self.api.VM.get_VTPMs(self.vm):
            self.pool.write_tpm(vtpm)
        writes = {}
        for vdi in self.disks(writable_only=True).values():
            number, size = next(_numbers), int(self.api.VDI.get_virtual_size(vdi))
            offsets = (0, size // 4 * 3 + number * BLOCK_BYTES % MIB)
            writes[vdi] = dict.fromkeys(offsets, b"write %d" % number)
        if is_template := self.api.VM.get_is_a_template(self.vm):
            self.api.VM.set_is_a_template(self.vm, False)
        self.pool.write_disks(self.vm, writes)
        if is_template:
            self.api.VM.set_is_a_template(self.vm, True)
        self.content = self.read(self.vm)
        assert self.content.tpm != b""
        for device, vdi in self.disks(writable_only=True).items():
            assert writes[vdi].items() <= self.content.disks[device].items(), "a write is missing"

    def take_snapshot(self, *options: str) -> str:
        """Take a snapshot, expect it to keep the current content, and return its name."""
        name = f"{self.name}-snapshot{len(self.snapshots)}"
        self.run("vm", "snapshot", self.name, name, *options)
        self.snapshots[name] = self.content
        return name

    def snapshot_named(self, name: str) -> str:
        """Return the reference of a snapshot, which must belong to the VM."""
        (snapshot,) = self.api.VM.get_by_name_label(name)
        assert self.api.VM.get_snapshot_of(snapshot) == self.vm
        return str(snapshot)

    def enter(self, state: State) -> None:
        """Bring the halted VM into a power state, on host1."""
        if state is not State.HALTED:
            self.api.VM.start_on(self.vm, self.pool.hosts_by_name["host1"], False, False)
        if state is State.SUSPENDED:
            self.api.VM.suspend(self.vm)
        self.note_state()

    def note_state(self) -> None:
        """Expect the VM to stay in its current power state, and a running guest not to restart."""
        self.state, self._domain = self._power_state()

    def _power_state(self) -> tuple[State, str]:
        record = self.api.VM.get_record(self.vm)
        state = State(record["power_state"])
        is_running = state is State.RUNNING
        return state, str(self.api.VM_metrics.get_start_time(record["metrics"])) * is_running

    def assert_intact(self) -> None:
        """Assert the power state, and the content of the VM, its snapshots and the other VMs."""
        assert self._power_state() == (self.state, self._domain)
        assert self.read(self.vm) == self.content
        assert {x: self.read(self.snapshot_named(x)) for x in self.snapshots} == self.snapshots
        assert {vm: self.read(vm) for vm in self.others} == self.others

    def assert_usable(self, host: str = "") -> None:
        """Assert that the VM runs, on `host` if given, and also after a revert to each snapshot."""
        self.assert_runs(self.vm, host)
        for name, content in self.snapshots.items():
            self.api.VM.revert(self.snapshot_named(name))
            assert self.read(self.vm) == content
            self.assert_runs(self.vm, host)

    def assert_runs(self, vm: str, host: str = "") -> None:
        """Start or resume a VM, or a VM from a template, unless it runs. Then power it off."""
        api: Any = self.api
        if api.VM.get_is_a_template(vm):
            vm = api.VM.clone(vm, "from the template")
            api.VM.provision(vm)
            api.VM.set_is_a_template(vm, False)
        if (state := State(api.VM.get_power_state(vm))) is not State.RUNNING:
            method = "start" if state is State.HALTED else "resume"
            where = [self.pool.hosts_by_name[host]] if host else []
            getattr(api.VM, f"{method}_on" if host else method)(vm, *where, False, False)
        assert not host or api.VM.get_resident_on(vm) == self.pool.hosts_by_name[host]
        api.VM.hard_shutdown(vm)
