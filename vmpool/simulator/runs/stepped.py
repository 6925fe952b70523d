"""A simulated pool that is driven step by step, so that Hypothesis can shrink failures.

Nothing happens between steps. A step starts a call without waiting for it, injects or ends faults,
or advances the virtual time.
"""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, Final, Self

from pool_master.core.api.classes import method_table
from pool_master.core.ha.planner import is_protected
from pool_master.core.rules.scheduling.dependency_graph import is_guest
from pool_master.core.schema.datamodel import MethodKind
from vmpool.simulator.checks.contracts import is_executing
from vmpool.simulator.checks.coverage import Situation
from vmpool.simulator.checks.invariants import Checks
from vmpool.simulator.clients.client import Client, Refused, Unreachable
from vmpool.simulator.faults.fault import Fault
from vmpool.simulator.faults.schedule import MachinePowerCut, start_fault
from vmpool.simulator.runs.incident import Incident, IncidentError, load_incident
from vmpool.simulator.runs.incident_world import WARM_UP_S, create_cluster, start_pool
from vmpool.simulator.runs.simulation import (
    recovery_timeout_s,
    reported_internal_errors,
    suppress_logging,
    wait_until_ready,
)
from vmpool.simulator.world.cluster import Cluster
from vmpool.simulator.world.port import ConnectionDropped
from vmpool.simulator.world.processes import SimulationLoop, end_world, ordered_cancel_scopes

POLL_INTERVAL_S: Final = 0.5
# The methods with a task, whose completion is in the event log before the client gets its response.
OPERATIONS: Final = tuple(
    name for name, (_, message) in method_table().items() if message.kind is MethodKind.OPERATION
)


class SteppedWorld:
    """A simulated pool. Use it in a `with` statement, or call `close` when finished.

    Args:
        log: A real pool, or a file for `load_incident`. Without it, a new pool is created with
            `hosts` hosts, `masters` masters and `vms` halted VMs.

    Raises:
        IncidentError: the real pool cannot be simulated.
    """

    def __init__(
        self,
        *,
        seed: int = 1,
        hosts: int = 3,
        masters: int = 2,
        vms: int = 2,
        log: Incident | Path | None = None,
    ) -> None:
        self._incident = load_incident(log) if isinstance(log, Path) else log
        self.vms: list[str] = []
        self._calls: list[asyncio.Task[None]] = []
        self._undo: list[Callable[[], None]] = []
        with contextlib.ExitStack() as stack:
            stack.enter_context(suppress_logging())
            stack.enter_context(ordered_cancel_scopes())
            self.loop = stack.enter_context(contextlib.closing(SimulationLoop()))
            stack.callback(end_world, self.loop)
            if self._incident is None:
                self.cluster = Cluster(self.loop, seed, hosts=hosts, masters=masters)
                self.checks = Checks(self.cluster)
                self._client = Client(self.cluster, self.checks, "client", vms_max=vms)
                self._run(self._create_pool(vms))
            else:
                self._run(self._start_real_pool(seed, self._incident))
            self._exit_stack = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()

    async def _start_real_pool(self, seed: int, incident: Incident) -> None:
        self.cluster = create_cluster(self.loop, seed, incident)
        self.checks = Checks(self.cluster)
        self.vms = [vm.ref for vm in incident.pool.vms.values() if is_guest(vm)]
        await start_pool(self.cluster, self.checks, incident)
        await asyncio.sleep(WARM_UP_S)

    @property
    def restarts(self) -> int:
        """The number of times that a VM was restarted after a host failure."""
        return self.checks.observer.counts[Situation.VM_RESTARTED]

    def cut_power(self, machine: str) -> None:
        """Cut the power of a real pool's machine, given by name or UUID, until `end_faults`.

        Raises:
            IncidentError: the pool has no such machine.
        """
        self.inject(MachinePowerCut(at=0.0, machine=self._real_pool().machine(machine).name))

    def host_of(self, vm: str) -> str | None:
        """Return the host that executes the guest of a real pool's VM, or None if it is down.

        The result comes from the hypervisors, because the pool may not know of a failure yet.

        Raises:
            IncidentError: no VM, or more than one VM, has this name or UUID.
        """
        return self._host_of(self._real_pool().vm(vm).uuid)

    def protected_vms_down(self) -> list[str]:
        """Return the names of the protected VMs whose guest no host executes."""
        vms = filter(is_protected, self.checks.pool.vms.values())
        return [vm.config.name_label for vm in vms if self._host_of(vm.uuid) is None]

    def _host_of(self, vm_uuid: str) -> str | None:
        store = self.cluster.store
        hosts = (host for host, domain in store.find(vm_uuid) if is_executing(domain))
        return next((host for host in hosts if not store.is_dead(host)), None)

    def _real_pool(self) -> Incident:
        if self._incident is None:
            raise IncidentError("only a real pool has named machines and VMs: pass `log`")
        return self._incident

    @property
    def hosts(self) -> list[str]:
        """The hosts' references, in the order of their numbers."""
        return [self.checks.host_ref(host.name) for host in self.cluster.hosts]

    async def _create_pool(self, vms: int) -> None:
        self.cluster.start_all()
        for host in self.cluster.hosts:
            await self._client.session.call("host.create", host.uuid, host.name)
        await wait_until_ready(self.checks)
        self.vms = [await self._client.create() for _ in range(vms)]

    def call(self, method: str, vm: int | str, *values: Any) -> None:
        """Start an API call on a VM, without waiting for the response.

        `vm` is an index into `vms`, or the name or UUID of a real pool's VM. API and connection
        errors are ignored. A successful operation is checked against the event log.
        """
        ref = self.vms[vm] if isinstance(vm, int) else self._real_pool().vm(vm).ref
        self._run(self._begin_call(method, ref, values))

    async def _begin_call(self, method: str, vm: str, values: tuple[Any, ...]) -> None:
        self._calls.append(asyncio.ensure_future(self._perform_call(method, vm, values)))

    async def _perform_call(self, method: str, vm: str, values: tuple[Any, ...]) -> None:
        # Use a separate client, because concurrent calls would log the same session in again.
        client = Client(self.cluster, self.checks, f"client{len(self._calls)}", vms_max=0)
        with contextlib.suppress(Refused, ConnectionDropped, Unreachable):
            if method in OPERATIONS:
                await client.operate(method, vm, *values)
            else:
                await client.session.call(method, vm, *values)

    def inject(self, fault: Fault) -> None:
        """Inject a fault, which stays active until `end_faults` is called."""

        async def start() -> None:
            self._undo.append(start_fault(self.cluster, fault))

        self._run(start())

    def end_faults(self) -> None:
        """End all active faults, in reverse order of their injection."""

        async def undo_all() -> None:
            while self._undo:
                self._undo.pop()()

        self._run(undo_all())

    def wait(self, seconds: float) -> None:
        """Advance the virtual time, and then check the masters."""
        self._run(asyncio.sleep(seconds))
        self.checks.check_masters()

    def problems(self) -> list[str]:
        """Return all violations and internal errors so far."""
        reported = reported_internal_errors(self.checks.pool)
        return [*self.checks.violations, *self.cluster.internal_errors, *reported]

    def recover(self) -> list[str]:
        """End all faults, and wait for the pool to recover and for all calls to finish.

        Returns:
            Everything that had not recovered at the timeout or at the first violation, or an empty
            list after a recovery.
        """
        self.end_faults()
        deadline = self.loop.time() + recovery_timeout_s(self.checks)
        while left := self.checks.recovery_problems() + [
            str(x) for x in self._calls if not x.done()
        ]:
            if self.problems() or self.loop.time() > deadline:
                return left
            self.wait(POLL_INTERVAL_S)
        return []

    def close(self) -> None:
        """Cancel all tasks, and close the event loop."""
        self._exit_stack.close()

    def _run(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self.loop.run_until_complete(coroutine)
