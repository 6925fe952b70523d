"""The queue entries for failovers of replicas from other pools (I36).

VMs fail over one after another in their start order. The VM's owner controls how long its turn
takes: the guest may never boot or shut down, and an old log may hold any `start_delay`. Therefore:

- Test failovers, planned failovers and unplanned failovers do not wait for each other.
- VMs in different scopes do not wait for each other, unless one `needs` the other.
- No failover waits for delays longer than FAILOVER_WAIT_S_MAX after its request. From then on,
  several failovers of a lane run concurrently.
"""

from collections.abc import Iterator
from datetime import datetime
from typing import Final

from pool_master.core.rules.needs import needed_by, start_order
from pool_master.core.rules.scopes import selectors_given, selectors_of
from pool_master.core.state.pool import Pool
from pool_master.core.state.replication import FailoverRequest
from pool_master.core.state.selection import vms_where
from pool_master.core.state.vm import Vm
from shared.protocol.ranges import DELAY_RANGE
from shared.xenapi.refs import derive, derive_ref
from shared.xenapi.work import FAILOVER_WAIT_S_MAX, TEST_FAILOVER, FailoverWork, WorkStatus

# Each failover is a process on the leader's machine.
OVERDUE_RUNNING_MAX: Final = 16


def failovers(pool: Pool, now: datetime) -> Iterator[tuple[FailoverWork, int]]:
    """Yield the entries in start order, each with the number of its lane's entries that may run."""
    requested = sorted(vms_where(pool, _is_requested), key=lambda vm: start_order(pool, vm))
    given = selectors_given(pool) if requested else frozenset()
    lanes = {vm.ref: _lane(pool, vm, given) for vm in requested}
    following: dict[str, Vm] = {}
    delays: dict[str, int] = {}
    for vm in reversed(requested):
        delays[vm.ref] = _delay_s(vm, following.get(lanes[vm.ref]), now)
        following[lanes[vm.ref]] = vm
    for vm in requested:
        request, lane = _request(vm), lanes[vm.ref]
        wish = f"{request.action} {request.made}".rstrip()
        may_wait = request.action != TEST_FAILOVER and _wait_left_s(vm, now) > 0
        is_overdue = request.action != TEST_FAILOVER and not may_wait
        needed = (x for x in needed_by(pool, vm) if lanes.get(x.ref, lane) != lane)
        waits = may_wait and any(_request(x).action != TEST_FAILOVER for x in needed)
        work = FailoverWork(
            id=derive(vm.uuid, f"failover {wish}"),
            name=f"Failover of {vm.config.name_label}",
            lane=lane,
            status=WorkStatus.WAITING if waits else WorkStatus.RUNNING,
            note=wish,
            vm=vm.ref,
            action=request.action,
            made=request.made,
            delay_s=delays[vm.ref],
            task=derive_ref(request.id, "failover task"),
        )
        yield work, OVERDUE_RUNNING_MAX if is_overdue else 1


def _is_requested(vm: Vm) -> bool:
    return vm.failover_request is not None and not vm.is_a_snapshot


def _request(vm: Vm) -> FailoverRequest:
    assert vm.failover_request is not None
    return vm.failover_request


def _lane(pool: Pool, vm: Vm, given: frozenset[str]) -> str:
    action = _request(vm).action
    if action == TEST_FAILOVER:
        return action
    scopes = sorted(given.intersection(selectors_of(pool, vm.config, vm.groups)))
    return " ".join((action, *scopes))


def _delay_s(vm: Vm, following: Vm | None, now: datetime) -> int:
    """Return the pause between a VM's failover and the next one in its lane."""
    is_test = _request(vm).action == TEST_FAILOVER
    if is_test or following is None or following.config.order == vm.config.order:
        return 0
    return min(DELAY_RANGE.clamp(vm.config.start_delay), _wait_left_s(following, now))


def _wait_left_s(vm: Vm, now: datetime) -> int:
    waited_s = int((now - _request(vm).requested_at).total_seconds())
    return min(FAILOVER_WAIT_S_MAX, max(0, FAILOVER_WAIT_S_MAX - waited_s))
