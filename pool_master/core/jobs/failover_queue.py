"""The queue entries for failovers of replicas from other pools (I36).

VMs fail over one after another in their start order. A VM's owner controls how long its failover
takes: the guest may never boot or shut down, and its `start_delay` may be long.
The waits are therefore limited:

- Test failovers, planned failovers and unplanned failovers do not wait for each other.
- VMs in different scopes, or from different sites, do not wait for each other, unless one `needs`
  the other.
- A failover waits for VMs of the same order for at most SAME_ORDER_WAIT_S_MAX after its request,
  and for VMs of a lower order for at most FAILOVER_WAIT_S_MAX. It always waits for the VMs that it
  needs.
"""

from collections.abc import Iterator
from datetime import datetime
from itertools import groupby, pairwise
from typing import Final

from pool_master.core.rules.access.replicator import source_of
from pool_master.core.rules.access.scopes import granted_selectors, selectors_of
from pool_master.core.rules.scheduling.dependencies import dependencies_of, start_order
from pool_master.core.state.derived import vms_where
from pool_master.core.state.pool import Pool
from pool_master.core.state.protection.replication import FailoverRequest
from pool_master.core.state.vm import Vm
from shared.limits.ranges import DELAY_RANGE
from shared.xenapi.jobs import (
    CONCURRENT_FAILOVERS_MAX,
    FAILOVER_WAIT_S_MAX,
    SAME_ORDER_WAIT_S_MAX,
    TEST_FAILOVER,
    FailoverJob,
    JobStatus,
)
from shared.xenapi.refs import derive, derive_ref

# These derive the IDs of a failover's job and task, which must survive a change of leader.
# Seed of derived IDs: do not reword.
_JOB_PURPOSE: Final = "failover {}"
# Seed of derived IDs: do not reword.
_TASK_PURPOSE: Final = "failover task"


def failover_entries(pool: Pool, now: datetime) -> Iterator[tuple[FailoverJob, int]]:
    """Yield (job, concurrency limit of its lane) for requested failovers, in start order.

    A lane is a group of jobs that share a limit. The limit is 1 until the job has waited for
    SAME_ORDER_WAIT_S_MAX. A job has the status WAITING while a VM that it depends on still has to
    fail over, and for at most FAILOVER_WAIT_S_MAX while its lane has a VM of an earlier order. Test
    failovers never get that status or a higher limit.
    """
    requested = sorted(vms_where(pool, _is_requested), key=lambda vm: start_order(pool, vm))
    selectors = granted_selectors(pool) if requested else frozenset()
    lanes = {vm.ref: _lane(pool, vm, selectors) for vm in requested}
    members: dict[str, list[Vm]] = {}
    for vm in requested:
        members.setdefault(lanes[vm.ref], []).append(vm)
    delays = {ref: x for vms in members.values() for ref, x in _delays(pool, vms, now)}
    for vm in requested:
        request, lane = _request(vm), lanes[vm.ref]
        description = f"{request.action} {request.restore_point}".rstrip()
        is_not_test, waited_s = request.action != TEST_FAILOVER, _waited_s(vm, now)
        awaits_lower_order = (
            _rank(pool, members[lane][0]) < _rank(pool, vm) and waited_s < FAILOVER_WAIT_S_MAX
        )
        awaits_dependency = any(
            lanes.get(x.ref, TEST_FAILOVER) != TEST_FAILOVER for x in dependencies_of(pool, vm)
        )
        waits = is_not_test and (awaits_lower_order or awaits_dependency)
        job = FailoverJob(
            id=derive(vm.uuid, _JOB_PURPOSE.format(description)),
            name=f"Failover of {vm.config.name_label}",
            lane=lane,
            status=JobStatus.WAITING if waits else JobStatus.RUNNING,
            note=description,
            vm=vm.ref,
            action=request.action,
            restore_point=request.restore_point,
            delay_s=delays.get(vm.ref, 0) if is_not_test else 0,
            task=derive_ref(request.id, _TASK_PURPOSE),
        )
        is_overdue = is_not_test and waited_s >= SAME_ORDER_WAIT_S_MAX
        yield job, CONCURRENT_FAILOVERS_MAX if is_overdue else 1


def _is_requested(vm: Vm) -> bool:
    return vm.failover_request is not None and not vm.is_a_snapshot


def _request(vm: Vm) -> FailoverRequest:
    assert vm.failover_request is not None
    return vm.failover_request


def _lane(pool: Pool, vm: Vm, selectors: frozenset[str]) -> str:
    """Return the queue lane of a failover: its action, source site and scopes.

    All test failovers share one lane. `selectors` are the scope selectors that any subject has been
    granted.
    """
    action = _request(vm).action
    if action == TEST_FAILOVER:
        return action
    scopes = sorted(selectors.intersection(selectors_of(pool, vm.config, vm.groups)))
    # During its failover a VM stops being a replica, and is then replicated to the same site.
    site = source_of(vm) or (vm.site_replication.pool if vm.site_replication else "")
    return " ".join((action, site, *scopes))


def _rank(pool: Pool, vm: Vm) -> tuple[bool, int]:
    """Return the VM's sort key in the start order, without its tie-breakers.

    VMs with the same result form one stage of a failover.
    """
    return start_order(pool, vm)[:2]


def _delays(pool: Pool, lane: list[Vm], now: datetime) -> Iterator[tuple[str, int]]:
    """Yield (VM reference, seconds to pause after its failover) for VMs that must pause.

    `lane` holds the VMs of one queue lane, in start order. The pause is the VM's `start_delay`, cut
    short so that the next order waits at most FAILOVER_WAIT_S_MAX since its request. Among VMs of
    one order, a VM pauses only if no later VM has a delay that is at least as long. The VMs of the
    last order do not pause.
    """
    groups = [list(vms) for _, vms in groupby(lane, key=lambda vm: _rank(pool, vm))]
    for group, following in pairwise(groups):
        wait_left_s, longest_s = max(0, FAILOVER_WAIT_S_MAX - _waited_s(following[0], now)), 0
        for vm in reversed(group):
            if (delay_s := DELAY_RANGE.clamp(vm.config.start_delay)) > longest_s:
                longest_s = delay_s
                yield vm.ref, min(delay_s, wait_left_s)


def _waited_s(vm: Vm, now: datetime) -> int:
    """Return the number of seconds since the VM's failover was requested."""
    return max(0, int((now - _request(vm).requested_at).total_seconds()))
