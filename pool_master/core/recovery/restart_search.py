"""Finds the hosts that can start a waiting VM, with a limit on the work of one decision.

After a power failure, thousands of VMs may wait for storage or for memory. Checking each against
every host would stall the leader until a standby takes over. Shared sets of hosts therefore rule
out most VMs first. If many searches still end without a start, only a random sample of the further
VMs is examined, so that each gets its turn in some decision.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

from pool_master.core.apply.transaction import Draft
from pool_master.core.ha.planner import StartableHosts
from pool_master.core.rules.capacity.placement import (
    hosts_if_memory_freed,
    memory_available,
    memory_needed,
    possible_hosts,
)
from pool_master.core.rules.internal_errors import isolate
from pool_master.core.state.ha.restart import Restart
from pool_master.core.state.vm import Vm
from shared.xenapi.refs import NULL_HOST, HostRef, VmRef

# The subject of the alert about an internal error in the planner. Restarts then continue without a
# plan.
PLANNING: Final = "failover planning"


def has_met_obstacle(restart: Restart) -> bool:
    """Return whether an earlier decision or attempt could not start the VM."""
    return bool(restart.obstacle or restart.attempts or restart.is_locked)


def _kind_of(restart: Restart) -> tuple[bool, bool]:
    return has_met_obstacle(restart), restart.host != NULL_HOST and not restart.attempts


class HostSearch:
    """The searches of one decision about `restarts`, of which `limit` may end without a start.

    Restarts that have met an obstacle have a limit of their own, so that they cannot delay others.
    So do restarts with a reservation, which are likely to start once their storage has returned.
    """

    def __init__(self, draft: Draft, restarts: Sequence[Restart], limit: int) -> None:
        self._draft, self._limit = draft, limit
        self._sampled = {x.vm for x in draft.context.sample(restarts, limit)}
        self._startable = StartableHosts(draft.pool)
        self._hosts: dict[VmRef, frozenset[HostRef]] = {}
        self._failed_searches = Counter[tuple[bool, bool]]()
        self._found: dict[VmRef, list[HostRef]] = {}
        self._available: dict[HostRef, int] = {}
        self._most_memory: dict[frozenset[HostRef], int] = {}
        self._claims_left = limit

    def may_examine(self, restart: Restart) -> bool:
        """Return whether this decision can afford the halted, idle VM's search, if it needs one."""
        is_affordable = self._failed_searches[_kind_of(restart)] < self._limit
        return is_affordable or restart.vm in self._sampled or not self.may_fit(restart)

    def may_fit(self, restart: Restart) -> bool:
        """Return False if the halted, idle VM certainly has no `possible_hosts`, without a search."""
        vm = self._draft.pool.vms[restart.vm]
        hosts = self._startable_hosts(vm)
        if not hosts or restart.host in hosts:
            return bool(hosts)
        if hosts not in self._most_memory:
            for host in hosts - self._available.keys():
                self._available[host] = memory_available(self._draft.pool, host)
            self._most_memory[hosts] = max(map(self._available.__getitem__, hosts))
        return memory_needed(vm) <= self._most_memory[hosts]

    def possible_hosts(self, restart: Restart) -> list[HostRef]:
        """Return the hosts on which the halted, idle VM could boot now."""
        if restart.vm not in self._found:
            if not self.may_fit(restart):
                return []
            pool = self._draft.pool
            self._found[restart.vm] = possible_hosts(pool, pool.vms[restart.vm])
            self._failed_searches[_kind_of(restart)] += 1
        return self._found[restart.vm]

    def record_start(self, restart: Restart, host: HostRef) -> None:
        """Take note that the decision has started the VM on this host."""
        self._failed_searches[_kind_of(restart)] -= restart.vm in self._found
        if restart.host not in {host, NULL_HOST}:
            # The start has released memory on the reserved host.
            self._available.pop(restart.host, None)
            self._most_memory.clear()

    def lacking_memory(self, vm: Vm, known: set[HostRef]) -> Iterable[HostRef]:
        """Return the hosts on which the VM lacks only memory; those in `known` may be missing.

        Beyond the limit, the result also has hosts that are too small or that a group excludes.
        """
        hosts = self._startable_hosts(vm)
        if hosts <= known:
            return ()
        self._claims_left -= 1
        return hosts if self._claims_left < 0 else hosts_if_memory_freed(self._draft.pool, vm)

    def _startable_hosts(self, vm: Vm) -> frozenset[HostRef]:
        """Return the planner's superset of the VM's possible hosts, or all if the planner fails."""
        if vm.ref not in self._hosts:
            hosts = isolate(self._draft, PLANNING, partial(self._startable.of, vm.ref), None)
            self._hosts[vm.ref] = frozenset(self._draft.pool.hosts) if hosts is None else hosts
        return self._hosts[vm.ref]
