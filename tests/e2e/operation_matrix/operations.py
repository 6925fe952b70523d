"""Runs a cell: creates its VM, performs the operation with `vmpool`, and checks the result."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from tests.e2e.operation_matrix.kinds import BUILDERS
from tests.e2e.operation_matrix.pools import DISK_BYTES, MEMORY_BYTES, TIMEOUT_S, MatrixPool
from tests.e2e.operation_matrix.subject import Subject
from tests.e2e.operation_matrix.table import Cell, Kind, Operation, State, Storage
from tests.support.pool import until


def run_cell(pool: MatrixPool, cell: Cell, directory: Path) -> None:
    """Run a cell in an empty pool, with `directory` for its files."""
    pool.use_storage(cell.storage)
    subject = Subject(pool, cell, directory)
    BUILDERS[cell.kind](subject)
    _OPERATIONS[cell.operation](subject)
    assert not subject.refusals, "the cell needs no refusal: remove it from the table"


def _finish(subject: Subject, host: str = "") -> None:
    """Assert that the VM is unharmed, and runs on `host`. Its backups and replicas must continue."""
    subject.assert_intact()
    if host and subject.refusals:  # Nothing had to move, so the start is what the pool refuses.
        subject.run("vm", "start", subject.name, "--on", host)
        subject.note_state()
    if subject.cell.kind is Kind.PROTECTED:
        _back_up_and_restore(subject, "--to", subject.store)
        subject.run("vm", "replicate", subject.name, "--wait")
    subject.assert_usable(host)


def _assert_copy(subject: Subject, copy: str, *, has_tpm_state: bool = True) -> None:
    """Assert that a new VM has the subject's content, and runs."""
    content = subject.read(copy)
    assert content.disks == subject.content.disks
    assert subject.api.VM.get_is_a_template(copy) == (subject.cell.kind is Kind.TEMPLATE)
    assert content.tpm == subject.content.tpm or not has_tpm_state
    assert (content.tpm is None) == (subject.content.tpm is None)
    subject.assert_runs(copy)


def _back_up_and_restore(subject: Subject, *options: object) -> None:
    subject.run("backup", "run", "--vm", subject.name, *options)
    restore = ("backup", "restore", subject.name, "--from", subject.store, "--name", "restored")
    _assert_copy(subject, subject.create(*restore))


def _srs(subject: Subject, *vms: str) -> set[str]:
    return {subject.api.VDI.get_SR(vdi) for vm in vms for vdi in subject.disks(vm).values()}


def _move_host(subject: Subject) -> None:
    subject.enter(subject.cell.state)
    subject.run("vm", "migrate", subject.name, "--to", "host2")
    if subject.cell.kind not in {Kind.LINKED, Kind.PROTECTED}:  # Their original or replica stays.
        source = partial(subject.api.SR.get_VDIs, subject.pool.local_srs["host1"])
        until(lambda: not source(), what="the source's images are deleted", timeout_s=TIMEOUT_S)
    _finish(subject, "host2")


def _move_sr(subject: Subject) -> None:
    subject.enter(subject.cell.state)
    sr = subject.pool.other_sr()
    subject.run("vm", "migrate", subject.name, "--to", "host1", "--sr", sr)
    assert _srs(subject, subject.vm, *map(subject.snapshot_named, subject.snapshots)) == {sr}
    subject.assert_intact()
    sr = subject.pool.default_sr
    subject.run("vdi", "migrate", subject.disks()["0"], "--sr", sr)
    assert subject.api.VDI.get_SR(subject.disks()["0"]) == sr
    _finish(subject)


def _evacuate(subject: Subject) -> None:
    subject.enter(subject.cell.state)
    subject.run("host", "evacuate", "host1", "--all", "--yes")
    # A restore needs the default SR. Guests on shared storage would return to an enabled host.
    if subject.cell.storage is Storage.LOCAL:
        subject.api.host.enable(subject.pool.hosts_by_name["host1"])
    _finish(subject, "host2")


def _snapshot(subject: Subject) -> None:
    subject.enter(subject.cell.state)
    subject.take_snapshot()
    _finish(subject)


def _revert(subject: Subject) -> None:
    name = next(reversed(subject.snapshots), "") or subject.take_snapshot()
    subject.write()
    subject.enter(subject.cell.state)
    subject.run("vm", "revert", name)
    subject.content = subject.snapshots[name]
    subject.note_state()
    assert subject.state is (
        State.SUSPENDED if subject.cell.kind is Kind.SNAPSHOTS else State.HALTED
    )
    _finish(subject)


def _clone(subject: Subject) -> None:
    subject.enter(subject.cell.state)
    clone = subject.create("vm", "clone", subject.name, "clone")
    # A clone must not have the secrets of the original's TPM.
    _assert_copy(subject, clone, has_tpm_state=False)
    _finish(subject)


def _resize(subject: Subject) -> None:
    subject.enter(subject.cell.state)
    api, disk = subject.api, subject.disks()["0"]
    size = int(api.VDI.get_virtual_size(disk)) + DISK_BYTES
    subject.run("vm", "set", subject.name, "--memory", 2 * MEMORY_BYTES, "--vcpus", 2)
    subject.run("vdi", "resize", disk, size)
    assert int(api.VDI.get_virtual_size(disk)) == size
    snapshots, subject.snapshots = subject.snapshots, {}  # A revert would undo the new sizes.
    _finish(subject)
    subject.assert_runs(subject.vm)  # The start applies the changes that were pending.
    record = api.VM.get_record(subject.vm)
    assert (int(record["memory_dynamic_max"]), record["VCPUs_at_startup"]) == (
        2 * MEMORY_BYTES,
        "2",
    )
    subject.snapshots = snapshots
    subject.assert_usable()


def _backup(subject: Subject) -> None:
    subject.enter(subject.cell.state)
    has_schedule = subject.cell.kind is Kind.PROTECTED
    _back_up_and_restore(subject, *(() if has_schedule else ("--to", subject.store, "--new")))
    _finish(subject)


def _restore_in_place(subject: Subject) -> None:
    api = subject.api
    subject.store.mkdir(exist_ok=True)
    schedule = {"target": str(subject.store), "time": "", "verify": "0"}
    api.pool.set_backup_schedule(api.pool.get_all()[0], schedule)
    subject.run("backup", "run", "--vm", subject.name)
    saved = subject.content
    subject.write()
    subject.enter(subject.cell.state)
    subject.run("backup", "restore", subject.name, "--in-place", "--hard-shutdown", "--yes")
    replaced, subject.content = subject.content, saved
    subject.note_state()
    assert subject.state is State.HALTED
    names = map(api.VM.get_name_label, api.VM.get_snapshots(subject.vm))
    (name,) = (x for x in names if x.startswith("before the restore"))
    _finish(subject)
    subject.run("vm", "revert", name)
    assert subject.read(subject.vm) == replaced


def _replicate(subject: Subject) -> None:
    subject.enter(subject.cell.state)
    subject.run("vm", "replicate", subject.name, "--to", "host2", "--wait")
    subject.assert_intact()
    subject.run("vm", "failover", subject.name)
    subject.note_state()
    assert subject.state is State.RUNNING
    assert _srs(subject, subject.vm) == {subject.pool.local_srs["host2"]}
    subject.assert_intact()
    subject.assert_runs(subject.vm, "host2")


def _export(subject: Subject) -> None:
    subject.enter(subject.cell.state)
    file = subject.directory / "export.xva"
    subject.run("vm", "export", subject.name, file)
    _assert_copy(subject, subject.create("vm", "import", file, "--name", "imported"))
    assert subject.api.VM.get_by_name_label(subject.name) == [subject.vm], "no snapshot remains"
    _finish(subject)


def _delete(subject: Subject) -> None:
    subject.enter(subject.cell.state)
    api, vms = subject.api, [subject.vm, *map(subject.snapshot_named, subject.snapshots)]
    disks = {vdi for vm in vms for vdi in subject.disks(vm).values()}
    disks |= {api.VM.get_suspend_VDI(vm) for vm in vms}
    subject.run("vm", "destroy", subject.name, "--disks")
    assert not subject.pool.vms().keys() & vms
    until(lambda: not disks & {*api.VDI.get_all()}, what="the disks are gone", timeout_s=TIMEOUT_S)
    assert {vm: subject.read(vm) for vm in subject.others} == subject.others
    assert subject.cell.kind is not Kind.ISO or api.SR.get_VDIs(subject.pool.library)


_OPERATIONS: Final[dict[Operation, Callable[[Subject], None]]] = {
    Operation.MOVE_HOST: _move_host,
    Operation.MOVE_SR: _move_sr,
    Operation.EVACUATE: _evacuate,
    Operation.SNAPSHOT: _snapshot,
    Operation.REVERT: _revert,
    Operation.CLONE: _clone,
    Operation.RESIZE: _resize,
    Operation.BACKUP: _backup,
    Operation.RESTORE_IN_PLACE: _restore_in_place,
    Operation.REPLICATE: _replicate,
    Operation.EXPORT: _export,
    Operation.DELETE: _delete,
}
