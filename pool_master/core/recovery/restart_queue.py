"""A cached summary of each pending restart, so that a decision reads only the VMs that it acts on.

After a power failure, thousands of VMs wait, and each decision starts a few of them. The summaries
are collected by reserved host, so a start invalidates only those of one host. They do not read the
pool's record, because each change of it would invalidate all of them.
"""

from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from typing import NamedTuple

from pool_master.core.ha.planner import BEST_EFFORT, is_protected
from pool_master.core.protection.host_replication.failover import has_replica_or_cd
from pool_master.core.rules.capacity.placement import memory_needed
from pool_master.core.rules.managed_state import is_test_vm
from pool_master.core.rules.scheduling.affinity import effective_host
from pool_master.core.rules.scheduling.dependencies import StartOrder, start_order
from pool_master.core.rules.scheduling.reservations import RESTARTS_BY_HOST
from pool_master.core.schema.restart_causes import RestartCause
from pool_master.core.state.derived import cached, refresh_inputs
from pool_master.core.state.ha.restart import Restart
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.protocol.codec import EPOCH
from shared.xenapi.enums import PowerState
from shared.xenapi.refs import NULL_HOST, NULL_TASK, HostRef, VmRef


class QueuedRestart(NamedTuple):
    """A pending restart, with facts about its VM. The defaults are for a VM that no longer exists.

    Attributes:
        rank: sorts the restarts of one `order`: larger VMs first, and retries for a disk lock last,
            in round-robin order.
        only_waits: the restart has not been attempted, and is needed as long as HA is enabled.
        may_fail_over: the VM is down, and has a replica or a CD.
    """

    restart: Restart
    order: StartOrder = (False, 0, 0)
    rank: tuple[datetime, int] = (EPOCH, 0)
    is_protected: bool = False
    is_best_effort: bool = False
    is_without_host: bool = False
    is_busy: bool = False
    only_waits: bool = False
    may_fail_over: bool = False


def queued_restarts(pool: Pool) -> list[QueuedRestart]:
    """Return all pending restarts, in the pool's order."""
    queued: dict[VmRef, QueuedRestart] = {}
    for host in RESTARTS_BY_HOST.keys(pool):
        queued |= _queued_on(pool, host)
    return [queued[ref] for ref in pool.restarts]


def prepare_queue(pool: Pool) -> Iterator[object]:
    """Compute the cached parts of `queued_restarts`, and yield after each."""
    yield from refresh_inputs(pool, _queued_on)
    for ref in RESTARTS_BY_HOST.refs(pool, NULL_HOST):
        yield ref in pool.restarts and _summarize(pool, ref)
    for host in RESTARTS_BY_HOST.keys(pool):
        yield _queued_on(pool, host)


def is_down(vm: Vm) -> bool:
    """Return whether the VM is halted, and has no operation in flight."""
    return vm.power_state is PowerState.HALTED and not vm.current_operations


def is_restarted_by_ha(vm: Vm) -> bool:
    """Return whether HA, if it is enabled, restarts the VM after its host has failed."""
    is_wanted = is_protected(vm) or vm.config.ha_restart_priority == BEST_EFFORT
    return is_wanted and not is_test_vm(vm)


@cached
def _queued_on(pool: Pool, host: HostRef) -> dict[VmRef, QueuedRestart]:
    return {ref: _summarize(pool, ref) for ref in RESTARTS_BY_HOST.refs(pool, host)}


@cached
def _summarize(pool: Pool, ref: VmRef) -> QueuedRestart:
    restart, vm = pool.restarts[ref], pool.vms.get(ref)
    if vm is None:
        return QueuedRestart(restart)
    is_untried = restart.task == NULL_TASK and restart.cause is not RestartCause.CRASH_LOOP
    return QueuedRestart(
        restart,
        order=start_order(pool, vm),
        rank=(restart.not_before if restart.is_locked else EPOCH, -memory_needed(vm)),
        is_protected=is_protected(vm),
        is_best_effort=vm.config.ha_restart_priority == BEST_EFFORT,
        is_without_host=effective_host(vm) == NULL_HOST,
        is_busy=bool(vm.current_operations),
        only_waits=is_untried and is_down(vm) and is_restarted_by_ha(vm),
        may_fail_over=is_down(vm) and _may_fail_over(pool, ref),
    )


@cached
def _may_fail_over(pool: Pool, ref: VmRef) -> bool:
    # The failover meets the same error, reports it, and confines it to this VM.
    with suppress(Exception):
        return has_replica_or_cd(pool, pool.vms[ref])
    return True
