"""Assigns the VMs of a backup run to the job workers on the masters' machines.

The *coordinator*, on the leader's machine, locks the store and posts the run's `RunPlan`. An
*assistant* is a worker on another master. Each worker sends a `WorkerReport` twice a second, and its
`Orders` name all VMs that it should have in progress, so a lost message does no harm.

The leader keeps the board in memory. After a change of leader, the assistants' reports restore
their claims, and the new coordinator's plan omits the VMs that the store has.

Safety:
- A VM has at most one claim. An assistant that is silent for ASSISTANT_TIMEOUT_S loses its claims.
- That is no proof that it has stopped. The store's locks and `claim` guard against its late writes.
- A VM that fails on an assistant is only postponed, because the cause may be that machine.

The machine with the fewest VMs, stalled or not, gets the next. After a failure on an assistant, the
coordinator repeats the VM at the end, without an alert. Three failures in a row pause the assistant
for 5 minutes.

See docs/design/backups.md#several-masters.
"""

from dataclasses import dataclass, field
from typing import Final

from msgspec import Struct, structs

from shared.backup.vm_queue import Limits, VmQueue

# An assistant stops when the leader has not responded for this long.
LEASE_S: Final = 30.0
ASSISTANT_TIMEOUT_S: Final = LEASE_S + 10.0
# A master that has not joined yet keeps its share of the first VMs for this long.
JOIN_TIMEOUT_S: Final = 10.0
# A worker that has been silent for this long no longer delays the others by its low load.
PRESENCE_TIMEOUT_S: Final = 3.0
# The exit code of a backup that has changed nothing, and that the coordinator repeats.
EXIT_POSTPONED: Final = 5


class RunPlan(Struct, frozen=True, kw_only=True):
    """The VMs that a run has yet to back up.

    Attributes:
        hosts: The source host of each VM, by reference.
        local: The VMs that only the coordinator may take.
        masters: The number of machines that may take part.
        is_tiebreaker: The coordinator takes shared VMs only if no assistant does.
    """

    hosts: dict[str, str]
    local: frozenset[str] = frozenset()
    masters: int = 1
    is_tiebreaker: bool = False


class VmReport(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of one VM's backup. `exit_code` is None while it runs."""

    fraction: float = 0.0
    done_bytes: int = 0
    is_stalled: bool = False
    exit_code: int | None = None


class WorkerReport(Struct, frozen=True, kw_only=True):
    """A worker's running backups, and those that have ended since its last answered report.

    Attributes:
        worker: A random ID.
        store: The ID of the store to which the worker can write now, or "".
        plan: Makes the sender the coordinator, and replaces the previous plan.
        limits: Only the coordinator sends them.
    """

    worker: str
    vms: dict[str, VmReport]
    store: str = ""
    plan: RunPlan | None = None
    limits: Limits | None = None


class Orders(Struct, frozen=True, kw_only=True):
    """The VMs that a worker must have in progress, and the progress of the whole plan.

    `exit_codes` is None until the worker may end. The coordinator then gets those of all VMs.
    """

    vms: tuple[str, ...] = ()
    fraction: float = 0.0
    done_bytes: int = 0
    exit_codes: dict[str, int] | None = None


@dataclass(slots=True)
class _Worker:
    seen_at: float
    store: str = ""
    vms: dict[str, VmReport] = field(default_factory=dict)

    @property
    def load(self) -> int:
        return sum(not each.is_stalled for each in self.vms.values())


class RunBoard:
    """The state of one run. All times are seconds on one monotonic clock."""

    def __init__(self) -> None:
        self._plan, self._queue, self._limits = RunPlan(hosts={}), VmQueue({}), Limits(1, 1)
        self._coordinator, self._posted_at = "", 0.0
        self._workers: dict[str, _Worker] = {}
        self._ended: dict[str, VmReport] = {}
        # The exit codes of the plan's VMs, and the bytes of their backups.
        self._codes: dict[str, int] = {}
        self._ended_bytes = 0

    @property
    def needs_assistants(self) -> bool:
        """Whether a VM is waiting that an assistant may take."""
        return self._queue.has_shared_vms

    @property
    def machines(self) -> int:
        """The number of workers with a VM in progress."""
        return sum(bool(worker.vms) for worker in self._workers.values())

    def exchange(self, report: WorkerReport, now: float) -> Orders:
        """Record a report, and return the orders for its sender."""
        worker = self._worker(report.worker, now)
        worker.seen_at, worker.store, self._limits = (
            now,
            report.store,
            report.limits or self._limits,
        )
        if report.plan is not None:
            self._post(report.plan, report.worker, now)
        self._expire(now)
        for vm, state in report.vms.items():
            if self.claim(report.worker, vm, now):
                worker.vms[vm] = state
                if state.exit_code is not None:
                    self._end(vm, worker)
        while (next_vm := self._next_vm(worker, now)) is not None:
            worker.vms[next_vm] = VmReport()
        return self._orders(worker)

    def claim(self, worker_id: str, vm: str, now: float) -> bool:
        """Return whether a worker has a VM, which it gets if the VM is neither taken nor done."""
        worker = self._worker(worker_id, now)
        if vm not in worker.vms:
            is_taken = vm in self._ended or any(vm in x.vms for x in self._workers.values())
            if is_taken or (vm in self._plan.local and worker_id != self._coordinator):
                return False
            self._queue.discard(vm)
            worker.vms[vm] = VmReport()
        return True

    def _worker(self, worker_id: str, now: float) -> _Worker:
        return self._workers.setdefault(worker_id, _Worker(now))

    def _is_coordinator(self, worker: _Worker) -> bool:
        return worker is self._workers.get(self._coordinator)

    def _post(self, plan: RunPlan, coordinator: str, now: float) -> None:
        """Begin a plan. Its VMs that have failed or were postponed are repeated."""
        if self._coordinator != coordinator:
            self._workers.pop(self._coordinator, None)
        self._plan, self._coordinator, self._posted_at = plan, coordinator, now
        self._ended = {vm: state for vm, state in self._ended.items() if not state.exit_code}
        self._codes, self._ended_bytes = dict.fromkeys(self._ended.keys() & plan.hosts, 0), 0
        self._queue = VmQueue(plan.hosts, plan.local)
        for vm in (*self._codes, *self._running()):
            self._queue.discard(vm)

    def _expire(self, now: float) -> None:
        for worker_id, worker in list(self._workers.items()):
            if now - worker.seen_at > ASSISTANT_TIMEOUT_S and worker_id != self._coordinator:
                del self._workers[worker_id]
                for vm in worker.vms.keys() & self._plan.hosts:
                    self._queue.add(vm)

    def _end(self, vm: str, worker: _Worker) -> None:
        state = worker.vms.pop(vm)
        if state.exit_code and not self._is_coordinator(worker):
            state = structs.replace(state, exit_code=EXIT_POSTPONED)
        self._ended[vm] = state
        if vm in self._plan.hosts:
            self._codes[vm] = state.exit_code or 0
            self._ended_bytes += state.done_bytes

    def _running(self) -> dict[str, VmReport]:
        return {vm: state for each in self._workers.values() for vm, state in each.vms.items()}

    def _is_present(self, worker: _Worker, now: float) -> bool:
        """Return whether a worker responds, and has the coordinator's store."""
        coordinator = self._workers.get(self._coordinator)
        has_store = coordinator is not None and worker.store == coordinator.store != ""
        return has_store and now - worker.seen_at <= PRESENCE_TIMEOUT_S

    def _is_full(self, worker: _Worker) -> bool:
        limit = self._limits.machine
        return limit > 0 and (worker.load >= limit or len(worker.vms) >= 2 * limit)

    def _next_vm(self, worker: _Worker, now: float) -> str | None:
        if self._is_full(worker):
            return None
        return self._queue.pop(
            self._limits,
            {vm: state.is_stalled for vm, state in self._running().items()},
            local=self._is_coordinator(worker),
            shared=self._has_turn(worker, now),
        )

    def _has_turn(self, worker: _Worker, now: float) -> bool:
        """Return whether a worker may take a shared VM: no other machine with room has fewer.

        Stalled VMs count, or a machine on which all transfers hang would get every next VM.
        """
        plan, present = self._plan, [x for x in self._workers.values() if self._is_present(x, now)]
        assistants = [x for x in present if not self._is_coordinator(x)]
        is_early = now - self._posted_at < JOIN_TIMEOUT_S and len(assistants) < plan.masters - 1
        if self._is_coordinator(worker) and plan.is_tiebreaker:
            return not (assistants or is_early)
        if not (self._is_coordinator(worker) or self._is_present(worker, now)):
            return False
        store, host, _ = self._limits
        places = min(store, len(plan.hosts), host * self._queue.host_count)
        if is_early and worker.load * (plan.masters - plan.is_tiebreaker) >= places:
            return False
        others = assistants if plan.is_tiebreaker else present
        return all(len(worker.vms) <= len(x.vms) or self._is_full(x) for x in others)

    def _orders(self, worker: _Worker) -> Orders:
        hosts = self._plan.hosts
        running = [state for vm, state in self._running().items() if vm in hosts]
        done = len(self._codes) + sum(state.fraction for state in running)
        if self._is_coordinator(worker):
            codes = {**self._codes} if len(self._codes) == len(hosts) else None
        else:
            codes = None if worker.vms or (worker.store and self.needs_assistants) else {}
        return Orders(
            vms=tuple(worker.vms),
            fraction=done / max(1, len(hosts)),
            done_bytes=self._ended_bytes + sum(state.done_bytes for state in running),
            exit_codes=codes,
        )
