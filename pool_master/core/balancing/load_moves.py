"""Chooses the live migration that relieves an overloaded host.

The pool reacts to contention, and does not even out utilization. One VM moves to a host that stays
DESTINATION_MARGIN below the threshold with it. The best move leaves the busier of the two hosts
with the lowest load. Among similar moves, the VM with the least memory wins.

With constant load the moves end, because a destination never becomes busy through them. Changing or
falsified load is contained by time: a VM moves at most once per COOLDOWN_US, and both hosts must
report new measurements before either takes part in another move.

No move makes any placement rule less satisfied, so affinity_moves.py has no reason to undo it.

- `HostLoadChanged` lets a new leader continue the 15 minutes, after it has waited two minutes for
  reports. A migration carries its reason in its arguments. `VM.pool_migrate` would record none, tie
  the VM to its destination, and perhaps copy disks.
- Only a measurement by the VM's current host, of its current incarnation, makes a host busy. On a
  destination, a VM without one counts with all its VCPUs. Both errors avoid a move.
- Every recorded load stays in the log, so hosts smooth it to fewer than 100 changes a day.
  `VM_metrics.VCPUs_utilisation` can therefore be hours old. After a migration, the pool waits for
  two windows and the destination's first measurement. Relief comes 16 to 22 minutes after an
  overload begins, or later for fluctuating guests, and each further move takes seven more.
- Starts rank hosts in bands of 20 % load. The plan, restarts and evacuations use bands of 100 %,
  because finer ones pack memory differently and could lose a plan. A start that would break the
  plan is tried again with those.
- After a search without a move, the leader delays the next by up to 30 s, so that searches take
  about 3 % of its time. Slow recommendations are cached for a minute, or until a migration starts
  or ends.

See docs/design/placement.md#load-balancing.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from itertools import islice
from typing import Final

from pool_master.core.apply.load import MEASUREMENT_WAIT_US
from pool_master.core.balancing.move_limits import (
    healthy_hosts,
    is_recovering,
    migrating_hosts,
    running_migrations,
)
from pool_master.core.ha.overcommit import guard_failover_plan
from pool_master.core.ha.pause import is_paused
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.maintenance.failback import has_pending_returns
from pool_master.core.migration.acceptance import (
    accept_migration,
    destination_error,
    guard_migration_failover_plan,
)
from pool_master.core.rules.allowed.vm_operations import operation_error
from pool_master.core.rules.capacity.impairments import is_move_unwise
from pool_master.core.rules.capacity.load import (
    MINUTE_US,
    busy_for_us,
    busy_threshold,
    cpu_capacity,
    host_load,
    hosts_of_load_migration,
    is_measured_on,
    last_load,
)
from pool_master.core.rules.capacity.placement import (
    committed_resources,
    memory_needed,
    requirements_of,
)
from pool_master.core.rules.scheduling.affinity import (
    colocated_vms,
    count_members,
    group_rules_of,
    placed_members,
    preferred_hosts,
)
from pool_master.core.rules.scheduling.scheduler import count_violations
from pool_master.core.rules.storage.disks import inaccessible_media
from pool_master.core.state import arguments as args
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from shared.protocol.codec import datetime_to_us
from shared.settings.definitions import FAILBACK_DELAY, RESTARTS_UNTIL, VM_BALANCE
from shared.xenapi.enums import VmOperation
from shared.xenapi.errors import (
    HaOperationWouldBreakFailoverPlan,
    HostNotEnoughFreeMemory,
    HostNotEnoughPcpus,
    VmRequiresSr,
)
from shared.xenapi.refs import NULL_HOST, HostRef

# The next three are fractions of a host's CPUs. A destination stays this far below the threshold.
DESTINATION_MARGIN: Final = 0.10
# A VM that uses less of its host is not worth a migration.
VM_SHARE_MIN: Final = 0.03
# Moves whose results differ by at most this much are similar.
SIMILAR_LOAD: Final = 0.05
# The time after the start of a VM's migration for load, successful or not, until the next one.
COOLDOWN_US: Final = 6 * 60 * MINUTE_US
# The failover plan is slow to check, so only the best moves are checked, and few for each VM.
PLAN_CHECKS_MAX: Final = 6
DESTINATIONS_PER_VM_MAX: Final = 2


class Obstacle(StrEnum):
    """The reason why a VM cannot relieve its host. A number of VMs follows it in messages."""

    NO_ROOM = "no other host has enough free CPU and memory"
    LOCAL_DISKS = "disks on local storage"
    RULES = "placement rules"
    CONDITIONS = "a condition of the host or of the other hosts"
    FAILOVER_PLAN = "the failover plan would break"
    USER_PLACED = "placed by a user"
    EXCLUDED = "balance=off"
    IMMOBILE = "USB or PCI devices, or migration not possible"
    COOLDOWN = "migrated for load in the last 6 hours"
    EVACUATED = "waiting to return to an evacuated host"
    UNSETTLED = "just placed, or in another operation"


@dataclass(frozen=True, slots=True)
class Move:
    """A possible migration. `peak` is the load of the busier of the two hosts after it."""

    vm: Vm
    destination: HostRef
    peak: float


def pool_hold(pool: Pool, context: Context) -> str:
    """Return why no migration for load may start anywhere in the pool now, or "" if one may."""
    record = pool.record
    if is_recovering(pool, context) or has_pending_returns(pool) or pool.unconfirmed_hosts:
        return "VMs are being restarted, evacuated or returned to their hosts"
    is_restarting = context.now.timestamp() < RESTARTS_UNTIL.value_in(record.other_config)
    if record.software_update or is_restarting:
        return "the pool is being updated or restarted"
    if is_paused(pool):
        return "high availability is paused"
    # The plan check assumes that running migrations succeed. An optional move does not rely on that.
    if record.ha_enabled and record.ha_host_failures_to_tolerate and running_migrations(pool):
        return "the failover plan cannot be checked until the running migrations end"
    return ""


def has_current_load(pool: Pool, host: Host, now_us: int) -> bool:
    """Return whether the host's measurements can be trusted to reflect its present guests."""
    if host.is_unresponsive or now_us < host.load_outdated_until_us:
        return False
    if not pool.is_reachable(host.ref):
        return False
    if not host.load_outdated_until_us:
        return True  # The host has never taken part in a migration for load.
    if any(host.ref in hosts_of_load_migration(x) for x in pool.in_flight(Operation).values()):
        return False
    residents = (pool.vms[ref] for ref in pool.residents_of(host.ref))
    arrived = (vm for vm in residents if _is_cooling_down(vm, now_us))
    return all(is_measured_on(pool, vm, host.ref) for vm in arrived)


def _is_cooling_down(vm: Vm, now_us: int) -> bool:
    return bool(vm.balanced_us) and now_us < vm.balanced_us + COOLDOWN_US


class Relief:
    """The search for a migration that relieves one overloaded host.

    `obstacles` counts the VMs that the search has rejected, by reason. `may_get_destination` is
    true if a host is left out only because the pool awaits its measurements, or the end of a
    migration.
    """

    def __init__(self, pool: Pool, context: Context, source: Host) -> None:
        self._pool = pool
        self._context = context
        self._source = source
        self._now_us = datetime_to_us(context.now)
        self._load = host_load(pool, source.ref)
        self._limit = round(busy_threshold(pool) - DESTINATION_MARGIN, 6)
        # A delay of 0 disables failback, and does not mean that any host is fit for more VMs.
        delay_s = FAILBACK_DELAY.value_in(pool.record.other_config) or FAILBACK_DELAY.default
        healthy = healthy_hosts(pool, self._now_us - delay_s * 1_000_000)
        others = [pool.hosts[x] for x in healthy if x != source.ref and not pool.hosts[x].is_busy]
        # A VM whose migration fails stays on its source, where the group rules do not count it.
        migrating = migrating_hosts(pool)
        self._destinations = {
            host.ref: (committed_resources(pool, host.ref).cpu, cpu_capacity(pool, host.ref))
            for host in others
            if host.ref not in migrating and has_current_load(pool, host, self._now_us)
        }
        self.may_get_destination = len(self._destinations) < len(others)
        self.obstacles = Counter[Obstacle]()

    def best_move(self) -> Move | None:
        """Return the best permitted move, or None. Call this only once."""
        pool = self._pool
        moves = [
            move
            for ref in pool.residents_of(self._source.ref)
            for move in islice(self._moves_of(pool.vms[ref]), DESTINATIONS_PER_VM_MAX)
        ]
        similar = min((move.peak for move in moves), default=0.0) + SIMILAR_LOAD
        moves.sort(key=lambda x: (max(x.peak, similar), memory_needed(x.vm), x.peak))
        return self._first_within_plan(moves[:PLAN_CHECKS_MAX])

    def move_to(self, vm: Vm, destination: HostRef) -> Move | None:
        """Return the move of this VM to this host if it is permitted, even if it is not the best."""
        self._destinations = {x: y for x, y in self._destinations.items() if x == destination}
        return self._first_within_plan(list(self._moves_of(vm)))

    def accept(self, move: Move, context: Context) -> ev.OperationAccepted:
        """Return the event that starts the move under the task of `context`, with its reason."""
        overload = self.overload(move)
        return accept_migration(self._pool, move.vm, move.destination, context, overload=overload)

    def overload(self, move: Move) -> args.Overload:
        """Return the loads that justify the move."""
        return args.Overload(
            source=self._source.ref,
            source_percent=round(100 * self._load),
            minutes=busy_for_us(self._source, self._now_us) // MINUTE_US,
            destination_percent=round(100 * host_load(self._pool, move.destination)),
        )

    def describe_obstacles(self) -> str:
        """Return why the search found no move, as a clause."""
        if len(self._pool.hosts) == 1:
            return "the pool has no other host"
        reasons = (f"{x} ({n} VM{'s' * (n > 1)})" for x, n in self.obstacles.most_common())
        return "; ".join(reasons) or f"no VM uses {VM_SHARE_MIN * 100:.0f} % of the host's CPUs"

    def describe_refusal(self, vm: Vm) -> str:
        """Return why `move_to` found no move for the VM, as a clause."""
        if not self.obstacles:
            return f"it uses less than {VM_SHARE_MIN * 100:.0f} % of the host's CPUs"
        if not self._destinations:
            return (
                "the destination is busy, has not been healthy for long enough, or has no current "
                "measurements"
            )
        return self.describe_obstacles()

    def _moves_of(self, vm: Vm) -> Iterator[Move]:
        """Yield the VM's moves, best first, or count its obstacle. The failover plan is ignored."""
        pool, source = self._pool, self._source.ref
        used = last_load(pool, vm) if is_measured_on(pool, vm, source) else 0
        share = used / cpu_capacity(pool, source)
        if share < VM_SHARE_MIN:
            return
        if obstacle := self._vm_obstacle(vm):
            self.obstacles[obstacle] += 1
            return
        loads = {x: (taken + used) / total for x, (taken, total) in self._destinations.items()}
        hosts = sorted((x for x in loads if loads[x] < self._limit), key=loads.__getitem__)
        check, obstacles = _DestinationCheck(pool, vm), []
        for host in hosts:
            if obstacle := check.obstacle(host):
                obstacles.append(obstacle)
            else:
                yield Move(vm, host, max(self._load - share, loads[host]))
        if len(obstacles) == len(hosts):
            self.obstacles[obstacles[0] if obstacles else Obstacle.NO_ROOM] += 1

    def _vm_obstacle(self, vm: Vm) -> Obstacle | None:
        """Return why the VM must not move for load to any host, or None."""
        pool = self._pool
        is_new = self._now_us < vm.placed_us + MEASUREMENT_WAIT_US
        error = operation_error(
            vm, VmOperation.POOL_MIGRATE, cannot_migrate=pool.cannot_migrate(vm)
        )
        conditions = {
            Obstacle.EXCLUDED: VM_BALANCE.value_in(vm.config.other_config) == "off",
            Obstacle.USER_PLACED: vm.chosen_host != NULL_HOST,
            Obstacle.COOLDOWN: _is_cooling_down(vm, self._now_us),
            Obstacle.UNSETTLED: is_new or vm.current_operations or vm.job,
            Obstacle.IMMOBILE: vm.VUSBs or error is not None,
            # A move would cancel the VM's return.
            Obstacle.EVACUATED: any(vm.ref in host.evacuated for host in pool.hosts.values()),
            # Such VMs could only move one after another, and a failure would separate them.
            Obstacle.RULES: len(colocated_vms(pool, vm)) > 1,
        }
        return next((obstacle for obstacle, applies in conditions.items() if applies), None)

    def _first_within_plan(self, moves: list[Move]) -> Move | None:
        """Return the first of the moves that preserves the failover plan, or None.

        The plan must also exist during the migration, while the VM occupies both hosts.
        """
        pool, context = self._pool, self._context
        for move in moves:
            try:
                guard_migration_failover_plan(pool, move.vm, move.destination, context)
                guard_failover_plan(pool, [self.accept(move, context)], context)
            except HaOperationWouldBreakFailoverPlan:
                continue
            return move
        if moves:
            self.obstacles[Obstacle.FAILOVER_PLAN] += len({move.vm.ref for move in moves})
        return None


class _DestinationCheck:
    """Checks destinations for one VM. Its disks must be accessible there, and are never copied."""

    def __init__(self, pool: Pool, vm: Vm) -> None:
        self._pool = pool
        self._vm = vm
        self._needs = requirements_of(pool, vm)
        self._preferred = preferred_hosts(pool, vm)
        self._rules = group_rules_of(pool, vm)
        self._members = count_members(pool, (x.group for x in self._rules), without=(vm.ref,))
        together = (x.group for x in self._rules if not x.is_apart)
        mates = (mate for group in together for mate in placed_members(pool, (vm.ref,), group))
        self._user_choices = [x.chosen_host for x in mates if x.chosen_host == x.resident_on]

    def obstacle(self, host: HostRef) -> Obstacle | None:
        """Return why the VM must not move to the host, or None if it may."""
        pool, vm = self._pool, self._vm
        pairs = zip(self._violations(host), self._violations(vm.resident_on), strict=True)
        is_worse = any(there > here for there, here in pairs)
        allowed = self._needs.hosts
        if is_worse or (allowed is not None and pool.hosts[host].uuid not in allowed):
            return Obstacle.RULES
        error = destination_error(pool, vm, host, needs=self._needs)
        if is_move_unwise(pool, vm, host):
            return Obstacle.CONDITIONS
        if isinstance(error, HostNotEnoughFreeMemory | HostNotEnoughPcpus):
            return Obstacle.NO_ROOM
        # A migration would eject a CD that the destination cannot access.
        if isinstance(error, VmRequiresSr) or inaccessible_media(pool, vm.ref, [host]):
            return Obstacle.LOCAL_DISKS
        return Obstacle.IMMOBILE if error or pool.has_stale_domain(host, vm) else None

    def _violations(self, host: HostRef) -> list[int]:
        """Return the numbers that no move may increase.

        They are the host's rank among the preferred hosts, the number of affinity group members
        that a user placed on other hosts, and the violations of each group.
        """
        preferred = self._preferred
        rank = preferred.index(host) if host in preferred else len(preferred)
        groups = (count_violations((rule,), self._members, host) for rule in self._rules)
        return [rank, sum(x != host for x in self._user_choices), *groups]
