"""Plans an evacuation: a destination for each guest, or the reason why it has none.

The plan uses the same checks as VM.pool_migrate (memory_needed, destination_error), so that no
planned migration is rejected later. It includes guests with an operation in flight, because they
migrate after that operation.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from pool_master.core.ha.desired_state import STOPPING
from pool_master.core.ha.planner import BEST_EFFORT, RESTART
from pool_master.core.ha.restart_hosts import RestartHosts, restart_requirements
from pool_master.core.maintenance.local_disks import (
    CopyPlanner,
    DiskCopy,
    has_local_disks,
    requirements_without,
)
from pool_master.core.migration.acceptance import destination_error, transfer_error
from pool_master.core.rules.allowed.vm_operations import operation_error
from pool_master.core.rules.capacity.impairments import usage_of
from pool_master.core.rules.capacity.placement import (
    HostRequirements,
    capacity_of,
    guest_to_place,
    memory_needed,
    requirements_of,
)
from pool_master.core.rules.host_conditions import Effect, prefer_healthy
from pool_master.core.rules.managed_state import is_test_vm, is_validation
from pool_master.core.rules.networks.vifs import is_internal
from pool_master.core.rules.scheduling.scheduler import (
    Guest,
    HostAssignments,
    HostCapacity,
    place_all,
    place_all_or_most,
    violates_strict_group,
)
from pool_master.core.rules.sr_contents import local_srs_of
from pool_master.core.rules.storage.disks import attach_error, hosts_with_sr, srs_of_vm
from pool_master.core.state.evacuation import Evacuation, MigrationFailures, MovedDisks
from pool_master.core.state.move import Move
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from shared.xenapi.enums import PowerState, VmOperation
from shared.xenapi.errors import (
    HostNotEnoughFreeMemory,
    NoHostsAvailable,
    OtherOperationInProgress,
    ReportedError,
    XenApiError,
)
from shared.xenapi.refs import NULL_HOST, HostRef, SrRef, VmRef

NO_FAILURES: Mapping[str, MigrationFailures] = {}
# A forced evacuation shuts a guest down after this many failed migrations or suspends.
FORCED_ATTEMPTS_MAX: Final = 3
_RANK_BY_PRIORITY: Final = {RESTART: 0, BEST_EFFORT: 1}


@dataclass(frozen=True, slots=True)
class EvacuationPlan:
    """The planned destinations of a host's guests.

    Attributes:
        destinations: the destination of each guest that has one, in the order of migration.
        errors: the reason why each remaining guest cannot migrate, except for test VMs.
        guests: the scheduler's input for each guest that it was asked to place.
        capacity: the capacity of the other hosts.
        copies: the copies of those guests in `destinations` that move with their local disks.
    """

    destinations: HostAssignments
    errors: dict[VmRef, XenApiError]
    guests: dict[VmRef, Guest]
    capacity: HostCapacity
    copies: dict[str, DiskCopy]

    def explain_destination(self, vm: VmRef) -> str:
        """Return the scheduler's reason for choosing the VM's destination."""
        return self.capacity.explain_choice(self.guests[vm], self.destinations[vm])


def guests_to_evacuate(pool: Pool, host: HostRef) -> list[Vm]:
    """Return the host's guests, including incoming but not outgoing migrations.

    The control domain is omitted. So are the VMs of a validation, which the pool powers off
    (jobs/preemption.py).
    """
    vms = [pool.vms[ref] for ref in pool.residents_of(host) if not is_validation(pool.vms[ref].job)]
    return [vm for vm in vms if not vm.is_control_domain and not is_leaving(pool, vm, host)]


def is_occupied(pool: Pool, host: HostRef) -> bool:
    """Return whether the host has any guest, counting incoming and outgoing migrations."""
    return any(not pool.vms[ref].is_control_domain for ref in pool.residents_of(host))


def is_leaving(pool: Pool, vm: Vm, host: HostRef) -> bool:
    """Return whether the VM is migrating from this host to another."""
    return vm.resident_on == host and any(
        operation.destination not in {NULL_HOST, host} for operation in pool.operations_of(vm)
    )


def plan_evacuation(
    pool: Pool,
    host: HostRef,
    failures: Mapping[str, MigrationFailures] = NO_FAILURES,
    *,
    is_forced: bool = False,
    network: str = "",
    moved_disks: MovedDisks = MovedDisks.NONE,
) -> EvacuationPlan:
    """Assign destinations to as many of the host's guests as possible.

    `failures` has the failed migrations of each guest. A destination that has already failed for a
    guest is chosen again only if no other is left. `network` replaces the pool's migration network.
    Unless `moved_disks` is NONE, guests with local disks move with them.

    With `is_forced`, each guest in `errors` will be shut down. A busy disk is then no error, no
    memory is planned for a guest that will not migrate, and protected guests are placed first.
    """
    others = _other_hosts(pool, host)
    errors: dict[VmRef, XenApiError] = {}
    guests: list[Guest] = []
    movable = [] if moved_disks is MovedDisks.NONE else local_srs_of(pool, host)
    checks = _DestinationChecks(pool, others, network, movable)
    for vm in guests_to_evacuate(pool, host):
        refusals = checks.errors_of(vm) if others else {}
        eligible = [
            other
            for other, refusal in refusals.items()
            if refusal is None or (is_forced and isinstance(refusal, OtherOperationInProgress))
        ]
        if error := _forced_error(pool, vm, failures) if is_forced else _migration_error(pool, vm):
            errors[vm.ref] = error
        elif not others:
            errors[vm.ref] = ReportedError(NoHostsAvailable.code, vm.ref)
        elif not eligible:
            errors[vm.ref] = refusals[others[0]] or NoHostsAvailable()
        else:
            tried = failures[vm.ref].destinations if vm.ref in failures else ()
            untried = frozenset(eligible).difference(tried)
            healthy = prefer_healthy(pool, eligible, usage_of(pool, vm), Effect.DEGRADED)
            candidates = frozenset(eligible) if untried.isdisjoint(healthy) else untried
            candidates = _destinations_of_moves(pool, vm).intersection(eligible) or candidates
            guests.append(guest_to_place(pool, vm, memory_needed(vm), candidates))
    capacity = capacity_of(pool, others, pool.vm_groups).without([host])
    is_ranked = is_forced or any(is_test_vm(pool.vms[guest.vm]) for guest in guests)
    place = partial(_place_by_priority, pool) if is_ranked else place_all_or_most
    plan = EvacuationPlan({}, errors, {guest.vm: guest for guest in guests}, capacity, {})
    return _place_guests(pool, plan, place, partial(CopyPlanner, pool, movable, network))


def _destinations_of_moves(pool: Pool, vm: Vm) -> frozenset[HostRef]:
    """Return the host that is receiving the guest's disks, if any. It has no reservation yet."""
    operations = (pool.operations.get(task) for task in vm.current_operations)
    return frozenset(each.destination for each in operations if isinstance(each, Move))


def _place_guests(
    pool: Pool,
    plan: EvacuationPlan,
    place: Callable[[list[Guest], HostCapacity], HostAssignments],
    new_planner: Callable[[], CopyPlanner],
) -> EvacuationPlan:
    """Return the plan with destinations for its `guests`, or errors.

    The scheduler knows nothing of disks. If a guest's disks cannot follow it to a host, that host and
    all full ones are excluded for the guest, and all guests are placed again. Each round uses up a
    candidate.
    """
    guests, errors = dict(plan.guests), dict(plan.errors)
    refusals: dict[VmRef, XenApiError] = {}
    is_settled, destinations, copies = False, HostAssignments(), dict[str, DiskCopy]()
    while not is_settled:
        planner, copies, is_settled = new_planner(), {}, True
        destinations = place([x for x in guests.values() if x.may_boot_on], plan.capacity)
        for vm, host in destinations.items():
            try:
                if has_local_disks(pool, pool.vms[vm], planner.local_srs):
                    copies[vm] = planner.add(vm, host)
            except XenApiError as error:
                refusals[vm], is_settled = error, False
                others = planner.hosts_with_space(vm, guests[vm].may_boot_on - {host})
                guests[vm] = replace(guests[vm], may_boot_on=frozenset(others))
    for vm in (vm for vm in guests if vm not in destinations):
        errors[vm] = refusals.get(vm) or ReportedError(HostNotEnoughFreeMemory.code, vm)
    errors = {vm: error for vm, error in errors.items() if not is_test_vm(pool.vms[vm])}
    return EvacuationPlan(destinations, errors, guests, plan.capacity, copies)


def plan_stored_objects(
    pool: Pool,
    host: HostRef,
    plan: EvacuationPlan,
    refs: Iterable[str],
    failures: Mapping[str, MigrationFailures] = NO_FAILURES,
) -> Iterator[tuple[str, DiskCopy | XenApiError]]:
    """Yield the copy or the obstacle of each of these `stored_objects`, after those of `plan`."""
    planner = CopyPlanner(pool, local_srs_of(pool, host), planned=plan.copies.values())
    others = _other_hosts(pool, host)
    for ref in refs:
        tried = failures[ref].destinations if ref in failures else ()
        try:
            yield ref, planner.add_stored(ref, others, tried)
        except XenApiError as error:
            yield ref, error


def expected_destinations(pool: Pool, evacuation: Evacuation) -> HostAssignments:
    """Return valid destinations for an evacuation's guests, usually much faster than a plan.

    Only the chosen destinations are checked in full. If one is refused, the result is the plan's.
    """
    host, network, moved_disks = evacuation.host, evacuation.network, evacuation.moved_disks
    others, vendor = _other_hosts(pool, host), pool.hosts[host].cpu_info.get("vendor")
    alike = frozenset(x for x in others if pool.hosts[x].cpu_info.get("vendor") == vendor)
    guests = []
    for vm in guests_to_evacuate(pool, host):
        with_srs = (hosts_with_sr(pool, sr) for sr in srs_of_vm(pool, vm.ref, with_media=False))
        guests.append(guest_to_place(pool, vm, memory_needed(vm), alike.intersection(*with_srs)))
    found = place_all(guests, capacity_of(pool, others, pool.vm_groups).without([host]))
    if found and not any(
        destination_error(pool, pool.vms[vm], other, is_memory_counted=False, network=network)
        for vm, other in found.items()
    ):
        return found
    return plan_evacuation(pool, host, network=network, moved_disks=moved_disks).destinations


def _other_hosts(pool: Pool, host: HostRef) -> list[HostRef]:
    return [
        x.ref
        for x in pool.hosts.values()
        if x.ref != host and x.takes_work and pool.is_reachable(x.ref)
    ]


def has_exhausted_attempts(vm: Vm, failures: Mapping[str, MigrationFailures]) -> bool:
    """Return whether a forced evacuation shuts the VM down because of its failures."""
    has_failed = vm.ref in failures and failures[vm.ref].attempts >= FORCED_ATTEMPTS_MAX
    return has_failed and VmOperation.SHUTDOWN not in vm.config.blocked_operations


def _place_by_priority(pool: Pool, guests: list[Guest], capacity: HostCapacity) -> HostAssignments:
    """Return destinations in the order of restart priority, which also decides if not all fit.

    Test VMs come last.
    """

    def rank(vm: VmRef) -> int:
        priority = pool.vms[vm].config.ha_restart_priority
        last = len(_RANK_BY_PRIORITY)
        return last + 1 if is_test_vm(pool.vms[vm]) else _RANK_BY_PRIORITY.get(priority, last)

    if complete := place_all(guests, capacity):
        return {vm: complete[vm] for vm in sorted(complete, key=rank)}
    remaining, destinations = capacity.without(), HostAssignments()
    for current in range(len(_RANK_BY_PRIORITY) + 2):
        peers = {guest.vm: guest for guest in guests if rank(guest.vm) == current}
        for vm, host in place_all_or_most(peers.values(), remaining).items():
            remaining.assign(peers[vm], host)
            destinations[vm] = host
    return destinations


def _forced_error(
    pool: Pool, vm: Vm, failures: Mapping[str, MigrationFailures]
) -> XenApiError | None:
    """Return why a forced evacuation will not migrate the VM, even after its current operation."""
    if has_exhausted_attempts(vm, failures):
        return ReportedError(*failures[vm.ref].error_info)
    if any(kind in STOPPING for kind in vm.current_operations.values()):
        return OtherOperationInProgress("VM", vm.ref, vm.current_operations)
    if vm.current_operations:
        vm = with_changes(vm, current_operations={}, power_state=PowerState.RUNNING)
    return _migration_error(pool, vm)


class _DestinationChecks:
    """Checks the guests of one plan against the other hosts. Ignores memory.

    Sets of hosts that many VMs share prove most destinations valid. Only the others are checked
    individually. Disks in the SRs `movable` are ignored.
    """

    def __init__(
        self, pool: Pool, others: list[HostRef], network: str, movable: list[SrRef]
    ) -> None:
        self._movable = movable
        self._pool, self._others, self._network = pool, others, network
        self._eligible = RestartHosts(pool)
        self._healthy = [host for host in others if not pool.hosts[host].reported_conditions]
        self._receivers: dict[object, frozenset[HostRef]] = {}

    def errors_of(self, vm: Vm) -> dict[HostRef, XenApiError | None]:
        """Return for each other host why it cannot receive the VM, or None."""
        needs, are_free = requirements_of(self._pool, vm), attach_error(self._pool, vm) is None
        if self._movable and has_local_disks(self._pool, vm, self._movable):
            needs, are_free = requirements_without(self._pool, vm, self._movable), True
        proven = self._proven_hosts(needs) if are_free else frozenset()
        check = partial(
            destination_error,
            self._pool,
            vm,
            is_memory_counted=False,
            are_disks_free=are_free,
            needs=needs,
            network=self._network,
        )
        return {host: None if host in proven else check(host) for host in self._others}

    def _proven_hosts(self, needs: HostRequirements) -> frozenset[HostRef]:
        pool, vm = self._pool, needs.vm
        shared = restart_requirements(pool, vm, list(needs.srs))
        networks = (pool.networks[vif.config.network] for vif in needs.vifs)
        if shared is None or any(is_internal(pool, network) for network in networks):
            return frozenset()
        kind = vm.resident_on, tuple(vm.last_boot_CPU_flags.items())
        if kind not in self._receivers:
            self._receivers[kind] = frozenset(
                x for x in self._healthy if not transfer_error(pool, vm, x, network=self._network)
            )
        hosts = self._receivers[kind] & self._eligible.meeting(shared)
        barred = (x for x in hosts if violates_strict_group(needs.ties, needs.members, x))
        return hosts.difference(barred) if needs.ties else hosts


def _migration_error(pool: Pool, vm: Vm) -> XenApiError | None:
    """Return the error that prevents any migration of the VM, or None.

    An operation in flight is not an error, because the evacuation waits for it.
    """
    if vm.current_operations:
        return None
    return operation_error(
        vm,
        VmOperation.POOL_MIGRATE,
        is_host_offline=pool.is_host_offline(vm),
        cannot_migrate=pool.cannot_migrate(vm),
    )
