"""Moves a VM between VMware and the pool, so that it never runs in both (I59).

Problem: no transaction spans the two systems, and the client can die between any two calls.

Mechanism: each phase is saved before its first action, and each action can be repeated.

    COPYING   The copy is blocked. Passes write to it.
    CUTOVER   Shut the original down, make the last pass, convert, disconnect the original's NICs.
              A failure restores the original, and returns to COPYING.
    RELEASED  Unblock and start the copy. Nothing writes to it again, and only a rollback leads on.
    ROLLBACK  Block and stop the new VM, then restore the original. A new import may then begin.

Safety: the copy is unblocked only in RELEASED, and only if the original has stayed off since before
the last pass. The original is powered on only before RELEASED, or after the pool has reported the
new VM as blocked and halted. Without the state file, the VM's mark and its block in the pool still
show that it is in use (pool_copy.py).

A locked state file selects the VM to write to, and an unfinished copy is useless without it. The
copy must have the import's block, and must never have run. Any user can set
`other_config:vmware-source`, so that key only makes commands refuse. If the pool is unreachable
when a cutover fails, the original is restored if the copy was blocked at the last check.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from math import ceil
from typing import Final

from shared.xenapi.start_blocks import ImportBlock, decode_start_block
from vmpool.client.errors import (
    ClientError,
    Interrupted,
    OperationError,
    is_leader_unavailable,
    undo_on_error,
)
from vmpool.client.progress import Notice
from vmpool.client.retry import retry_on_leader_change
from vmpool.client.tasks import run_task
from vmpool.importing.conversion import convert_vm
from vmpool.importing.options import converter_request
from vmpool.importing.overlays import check_tools
from vmpool.importing.vmware.boot_test import remove_clone
from vmpool.importing.vmware.obstacles import (
    find_obstacles,
    find_warnings,
    warm_obstacle,
)
from vmpool.importing.vmware.original import Original, Status
from vmpool.importing.vmware.passes import PassResult, run_pass
from vmpool.importing.vmware.plan import Cutover, ImportPhase, ImportState, StateFile
from vmpool.importing.vmware.pool_copy import PoolIndex, await_idle, is_held, new_token
from vmpool.importing.vmware.readers import check_readers
from vmpool.importing.vmware.session import Session, VmwareFault
from vmpool.importing.vmware.vm_import import VmImport

# The assumptions for the expected downtime, until a pass or a test has been measured.
ASSUMED_BYTES_PER_S: Final = 50 << 20
ASSUMED_CONVERSION_S: Final = 300.0
# Another user's task, such as an export, must not keep the original off for long.
RESTORE_WAIT_TIMEOUT_S: Final = 60.0
_ROLLED_BACK: Final = " (rolled back)"
_TRACKING: Final = "Changed block tracking will be enabled for {} on VMware, and stays enabled."
_RESET: Final = (
    "The changed block tracking of {} will be reset on VMware, because older tracking can miss "
    "changes. The next backup of another product then reads all data."
)
_PHASE_ERRORS: Final = {
    ImportPhase.CUTOVER: "its cutover was interrupted: run `vmpool vmware cutover` or `vmpool vmware rollback`",
    ImportPhase.RELEASED: "it was already cut over: to import it again, run `vmpool vmware rollback`",
    ImportPhase.ROLLBACK: "its rollback has not finished: run `vmpool vmware rollback` again",
}
# Shows a warning, and raises a `ClientError` unless the user agrees.
Confirm = Callable[[str], None]


@dataclass(frozen=True, slots=True, kw_only=True)
class CutoverOptions:
    """`is_forced` permits a power-off if the guest does not shut down within `timeout_s`."""

    is_forced: bool
    timeout_s: float
    verifies: bool


def remove_stale_snapshots(session: Session, states: StateFile) -> None:
    """Remove the snapshots of unfinished passes, also from VMs that this command does not select."""
    for uuid, state in states.vms.items():
        if state.is_in_pass:
            with suppress(OperationError):  # A command for that VM reports the error.
                Original(session, uuid).remove_own_snapshots()
                state.is_in_pass = False


def recover(vm: VmImport, *phases: ImportPhase) -> None:
    """Remove the leftovers of a crashed command, and fail unless the import is in one of `phases`."""
    vm.original.remove_own_snapshots()
    remove_clone(vm)
    if vm.state.phase not in phases:
        raise OperationError(_PHASE_ERRORS[vm.state.phase])


def copy_vm(vm: VmImport, confirm: Confirm, *, verifies: bool, mbit: int) -> PassResult:
    """Make one pass, without stopping the original."""
    recover(vm, ImportPhase.COPYING)
    status = _check(vm)
    if not status.is_off and (reason := warm_obstacle(vm, status)):
        raise OperationError(f"it cannot be copied while it runs, because {reason}")
    if vm.can_start_tracking(status):
        confirm((_RESET if status.config.changeTrackingEnabled else _TRACKING).format(vm.name))
        vm.start_tracking(status)
    result = run_pass(vm, verifies=verifies, mbit=mbit)
    _retry(vm, vm.copy.prune)
    return result


def _check(vm: VmImport) -> Status:
    if vm.copy.record():
        vm.copy.assert_writable()
    status = vm.original.status()
    if obstacles := find_obstacles(vm, status, PoolIndex(vm.client)):
        raise OperationError("; ".join(obstacles))
    for warning in find_warnings(vm, status):
        vm.progress.notify(f"{vm.name}: {warning}", Notice.WARNING)
    return status


def _enter(vm: VmImport, phase: ImportPhase) -> None:
    with undo_on_error(setattr, vm.state, "phase", vm.state.phase):
        vm.state.phase = phase
        vm.states.save()


def _retry(vm: VmImport, operation: Callable[[], object]) -> None:
    retry_on_leader_change(vm.client, operation, vm.progress.notify)


@contextmanager
def _warning_on_error(vm: VmImport) -> Iterator[None]:
    try:
        yield
    except Interrupted:
        raise
    except ClientError as error:
        vm.progress.notify(f"{vm.name}: {error}", Notice.WARNING)


# --- cutover


def cut_over(vm: VmImport, confirm: Confirm, options: CutoverOptions) -> PassResult:
    """Replace the original by its copy, or complete an earlier attempt. Return the last pass."""
    recover(vm, ImportPhase.COPYING, ImportPhase.CUTOVER, ImportPhase.RELEASED)
    result = PassResult()
    if not (is_repeated := vm.state.phase is ImportPhase.RELEASED):
        with _restoring_on_error(vm):
            status = _check_cutover(vm, options)
        confirm(_announcement(vm, status, options))
        with _restoring_on_error(vm):
            _prepare(vm)
            _shut_down(vm, options)
            result = _finish_copy(vm, options)
            _enter(vm, ImportPhase.RELEASED)
    try:
        _retry(vm, partial(_start, vm, is_repeated=is_repeated))
    except BaseException:
        text = f"{vm.name} may not be running: repeat the cutover, or run `vmpool vmware rollback`."
        vm.progress.notify(text, Notice.WARNING)
        raise
    with _warning_on_error(vm):
        _retry(vm, vm.copy.prune)  # The merge that follows would have delayed the start.
    return result


def _check_cutover(vm: VmImport, options: CutoverOptions) -> Status:
    # While VMware Tools run, the shutdown is requested again. A crash may have prevented that.
    if vm.state.phase is ImportPhase.CUTOVER and not vm.original.status().has_tools:
        _await_shutdown(vm)
    status = _check(vm)
    if not status.is_off and vm.plan.read_only:
        raise OperationError(warm_obstacle(vm, status))
    if not (status.is_off or status.has_tools or options.is_forced):
        raise OperationError(
            "VMware Tools are not running: shut it down yourself, or use --force to power it off"
        )
    if vm.planned.convert:
        if vm.describe(status).is_windows and not vm.planned.drivers:
            raise OperationError(
                "Windows needs virtio-win.iso: set drivers, or convert = false, in the plan"
            )
        check_tools()
    return status


def _announcement(vm: VmImport, status: Status, options: CutoverOptions) -> str:
    state, read_s = vm.state, sum(x.size for x in status.disks) / ASSUMED_BYTES_PER_S
    kind, pass_s = "a full copy", state.full_pass_s or read_s
    if vm.trusts_tracking(status) and len(vm.copy.change_ids(status.disks)) == len(status.disks):
        kind, pass_s = "the last changes", state.delta_pass_s or pass_s
    steps = {kind: pass_s} | ({"the verification": read_s} if options.verifies else {})
    if vm.planned.convert:
        steps["the conversion"] = state.conversion_s or ASSUMED_CONVERSION_S
    times = " and ".join(f"{max(1, ceil(x / 60))} min for {step}" for step, x in steps.items())
    tracking = f" {_TRACKING.format(vm.name)}" if _enables_tracking(vm, status) else ""
    return (
        f"{vm.name} will be shut down on VMware, and started in the pool. Expected downtime: about "
        f"{times}, plus the guest's shutdown and boot.{tracking}"
    )


def _prepare(vm: VmImport) -> None:
    """Do everything that can fail before the downtime begins."""
    vm.original.connect_nics(vm.state.cutover.nics, is_connected=True)  # after a crash
    vm.copy.revert()
    vm.prepare_copy(status := vm.original.status())
    vm.copy.provide_disks(status.disks, vm.sr)
    if vm.planned.convert:
        converter_request(vm.client, vm.state.vm, vm.planned.conversion)
    call = vm.client.call
    hosts = call("VM.get_possible_hosts", vm.state.vm) or [
        call("PBD.get_host", x) for x in call("SR.get_PBDs", vm.sr)
    ]
    call("VM.assert_can_boot_here", vm.state.vm, hosts[0])
    if not status.is_off:
        check_readers(vm.session, vm.original, status, is_proven=bool(vm.state.snapshot))
    if _enables_tracking(vm, status):
        vm.start_tracking(status)


def _enables_tracking(vm: VmImport, status: Status) -> bool:
    """Return whether a cutover enables the tracking. A reset would not shorten its only pass."""
    return vm.can_start_tracking(status) and not status.config.changeTrackingEnabled


def _shut_down(vm: VmImport, options: CutoverOptions) -> None:
    status, cutover = vm.original.status(), vm.state.cutover
    cutover.was_running |= not status.is_off
    asks_guest = status.has_tools and not status.is_off
    if asks_guest:
        cutover.shutdown_deadline = time.time() + options.timeout_s
    _enter(vm, ImportPhase.CUTOVER)
    if asks_guest:
        try:
            vm.original.request_shutdown()
        except VmwareFault as error:  # The guest may already be shutting down.
            vm.progress.notify(str(error), Notice.WARNING)
    if not _await_shutdown(vm):
        if not options.is_forced:
            raise OperationError(
                "the guest has not shut down in time, but may still do so: check it, and repeat "
                "the cutover with a longer --timeout, or with --force to power it off"
            )
        vm.original.power_off()
        cutover.shutdown_deadline = 0.0
    cutover.last_power_on = vm.original.last_power_on()
    vm.states.save()


def _await_shutdown(vm: VmImport) -> bool:
    """Wait until a requested shutdown has ended or timed out. Return whether the original is off."""
    is_off = vm.original.await_off(vm.state.cutover.shutdown_deadline - time.time())
    if is_off:
        vm.state.cutover.shutdown_deadline = 0.0
    return is_off


def _finish_copy(vm: VmImport, options: CutoverOptions) -> PassResult:
    state = vm.state
    result = run_pass(vm, verifies=options.verifies, off_since=state.cutover.last_power_on)
    if vm.planned.convert:
        started_at = time.monotonic()
        vm.copy.mark_dirty()
        convert_vm(vm.client, vm.progress, state.vm, vm.planned.conversion, state.snapshot)
        state.conversion_s = round(time.monotonic() - started_at, 2)
    status = vm.original.status()
    if [x.identity for x in status.disks] != [x.identity for x in state.disks]:
        raise OperationError("its disks have changed after the last pass: repeat the cutover")
    if not vm.plan.read_only:
        state.cutover.nics = [x.key for x in status.nics if x.connectable.startConnected]
        vm.states.save()
        vm.original.connect_nics(state.cutover.nics, is_connected=False)
    _retry(vm, vm.copy.assert_writable)
    state.cutover.version = vm.original.version()
    vm.original.assert_off_since(state.cutover.last_power_on)
    return result


def _start(vm: VmImport, *, is_repeated: bool) -> None:
    """Unblock and start the new VM, unless it has already run."""
    ref, cutover = vm.state.vm, vm.state.cutover
    if not (record := vm.copy.record()) or ImportBlock.ROLLBACK.is_in(record["blocked_operations"]):
        raise OperationError("the new VM has left the pool, or awaits `vmpool vmware rollback`")
    if not vm.copy.has_run():
        await_idle(vm.client, ref)
    if vm.copy.has_run():
        return
    # Days may have passed, in which events expire, and disks can change without a power-on.
    is_changed = is_repeated and vm.original.version() != cutover.version
    if is_changed or not vm.original.is_off_since(cutover.last_power_on):
        vm.copy.set_blocks(ref, ImportBlock.ROLLBACK)
        raise OperationError(
            "the original has run since the last pass, or was changed: run `vmpool vmware rollback`"
        )
    _assert_addresses_unused(vm)
    vm.copy.set_blocks(ref, None)
    run_task(vm.client, vm.progress, "VM.start", ref, False, False, label=f"Starting {vm.name}")


@contextmanager
def _restoring_on_error(vm: VmImport) -> Iterator[None]:
    try:
        yield
    except BaseException:
        if vm.state.phase is ImportPhase.CUTOVER:
            vm.client.disconnect()  # Ctrl-C may have left a response unread.
            try:
                _assert_shutdown_ended(vm)
                _assert_not_released(vm)
                _restore_original(vm)
                _enter(vm, ImportPhase.COPYING)
                vm.progress.notify(f"{vm.name} is back in its previous state on VMware.")
            except ClientError as error:
                text = (
                    f"{vm.name} is not restored on VMware ({error}). Run `vmpool vmware rollback`."
                )
                vm.progress.notify(text, Notice.WARNING)
        raise


def _assert_shutdown_ended(vm: VmImport) -> None:
    if not _await_shutdown(vm) and vm.state.cutover.shutdown_deadline:
        raise OperationError("its guest may still be shutting down")


def _assert_not_released(vm: VmImport) -> None:
    """Fail if a user has overridden the block. An outage of the pool must not keep the VM down."""
    try:
        if _vms_in_use(vm):
            raise OperationError("its copy in the pool was unblocked")
        _assert_addresses_unused(vm)
    except ClientError as error:
        if not (is_leader_unavailable(error) and vm.copy.is_known_blocked):
            raise


def _restore_original(vm: VmImport) -> None:
    _await_shutdown(vm)
    if not vm.plan.read_only:
        with _warning_on_error(vm):
            vm.original.await_tasks(RESTORE_WAIT_TIMEOUT_S)
        vm.original.connect_nics(vm.state.cutover.nics, is_connected=True)
        if vm.state.cutover.was_running:
            vm.original.power_on()
    vm.state.cutover = Cutover()


# --- rollback


def roll_back(vm: VmImport, confirm: Confirm, *, is_forced: bool) -> None:
    """Stop the new VM, which keeps its data, and power the original on."""
    with _warning_on_error(vm):  # A leftover snapshot must not keep the original off.
        recover(vm, *ImportPhase)
    state, refs = vm.state, _vms_in_use(vm)
    if state.phase is ImportPhase.CUTOVER and not refs:
        confirm(f"The interrupted cutover of {vm.name} will be undone.")
        _assert_addresses_unused(vm)
        _restore_original(vm)
        _enter(vm, ImportPhase.COPYING)
        return
    if is_copying := state.phase is ImportPhase.COPYING:
        if not (refs or state.vm) and vm.original.status().is_off:  # The state file was lost.
            refs = [*PoolIndex(vm.client).find(vm.uuid)]
        if not refs:
            vm.progress.notify(f"{vm.name} has no cutover to roll back.")
            return
    elif vm.copy.record():
        refs = [*dict.fromkeys([*refs, state.vm])]
    if not is_forced:
        _assert_in_this_pool(vm, refs)
    _assert_addresses_unused(vm, *refs)
    confirm(
        f"{vm.name} will be shut down in the pool, and powered on again on VMware. Data that it has "
        "written since the cutover is not copied back."
    )
    if is_copying:
        state.cutover.nics = _connected_nics(vm, refs)
    state.cutover.was_running = True
    _enter(vm, ImportPhase.ROLLBACK)
    for ref in refs:
        _retry(vm, partial(_stop, vm, ref, is_forced=is_forced))
    _assert_addresses_unused(vm)
    _restore_original(vm)
    if state.vm in refs or not vm.copy.record():  # Otherwise a newer copy is still intact.
        vm.states.vms[vm.uuid] = ImportState(token=new_token(), bad_tracking=state.bad_tracking)
    _enter(vm, ImportPhase.COPYING)
    if vm.plan.read_only:
        vm.progress.notify(
            f"VMware's API is read-only: power {vm.name} on yourself.", Notice.WARNING
        )


def _connected_nics(vm: VmImport, refs: list[str]) -> list[int]:
    """Return the keys of the original's NICs that are connected in these VMs of the pool."""
    call = vm.client.call
    vifs = [call("VIF.get_record", x) for ref in refs for x in call("VM.get_VIFs", ref)]
    macs = {x["MAC"] for x in vifs if not x["disconnected"]}
    return [x.key for x in vm.original.status().nics if str(x.macAddress).lower() in macs]


def _assert_in_this_pool(vm: VmImport, refs: list[str]) -> None:
    reasons = (x for ref in refs for x in vm.client.call("VM.get_blocked_operations", ref).values())
    is_gone = vm.state.phase is ImportPhase.RELEASED and not vm.copy.record()
    if is_gone or any(map(decode_start_block, reasons)):
        raise OperationError(
            "the new VM was deleted or has moved, and may run in another pool: make sure that it "
            "is off, and use --force"
        )
    names = (vm.client.call("VM.get_name_label", ref) for ref in _vms_in_use(vm))
    is_unrecorded = vm.state.phase is ImportPhase.COPYING and vm.original.status().is_off
    if is_unrecorded and all(name.endswith(_ROLLED_BACK) for name in names):
        raise OperationError(
            "the state file has no cutover, so the new VM may have moved to another pool: make "
            "sure that it runs nowhere, and use --force"
        )


def _vms_in_use(vm: VmImport) -> list[str]:
    """Return the pool's VMs from this original that run, could be started, or have left the import."""
    found = PoolIndex(vm.client).find(vm.uuid)
    refs = [ref for ref, x in found.items() if not any(is_held(x, block) for block in ImportBlock)]
    return [*refs, vm.state.vm] if vm.copy.record() and not vm.copy.is_writable() else refs


def _stop(vm: VmImport, ref: str, *, is_forced: bool) -> None:
    call = vm.client.call
    vm.copy.set_blocks(ref, ImportBlock.ROLLBACK)
    if not is_forced or call("VM.get_power_state", ref) == "Halted":
        await_idle(vm.client, ref)  # A start may have been accepted before the block.
    if (power_state := call("VM.get_power_state", ref)) != "Halted":
        if power_state != "Running" and not is_forced:
            raise OperationError(
                f"the new VM is {power_state.lower()}: use --force to power it off"
            )
        method = "VM.hard_shutdown" if is_forced else "VM.clean_shutdown"
        run_task(vm.client, vm.progress, method, ref, label=f"Stopping {vm.name} in the pool")
    await_idle(vm.client, ref)
    if not is_held(record := call("VM.get_record", ref), ImportBlock.ROLLBACK):
        raise OperationError("the new VM was started or unblocked again: repeat the rollback")
    call("VM.set_name_label", ref, record["name_label"].removesuffix(_ROLLED_BACK) + _ROLLED_BACK)


def _assert_addresses_unused(vm: VmImport, *ignored: str) -> None:
    """Fail if any VM of the pool runs in the original's place, such as a restored backup."""
    macs = (str(x.macAddress).lower() for x in vm.original.status().nics)
    for ref, other in PoolIndex(vm.client).find(vm.uuid, *macs).items():
        if other["power_state"] != "Halted" and ref not in ignored:
            raise OperationError(
                f"{other['name_label']} runs in the pool with its MAC address: stop that VM, and repeat the command"
            )
