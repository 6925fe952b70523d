"""Plans an evacuation: a destination for each guest, or the reason why it has none.

The plan uses the same checks as VM.pool_migrate (memory_needed, destination_error), so that no
planned migration is rejected later. It includes guests with an operation in flight, because they
migrate after that operation.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

from pool_master.core.ha.desired_state import STOPPING
from pool_master.core.ha.planner import BEST_EFFORT, RESTART
from pool_master.core.ha.restart_hosts import RestartHosts, restart_requirements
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
from pool_master.core.rules.storage.disks import attach_error, hosts_with_sr, srs_of_vm
from pool_master.core.state.evacuation import MigrationFailures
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
from shared.xenapi.refs import NULL_HOST, HostRef, VmRef

NO_FAILURES: Mapping[VmRef, MigrationFailures] = {}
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
    """

    destinations: HostAssignments
    errors: dict[VmRef, XenApiError]
    guests: dict[VmRef, Guest]
    capacity: HostCapacity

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
    failures: Mapping[VmRef, MigrationFailures] = NO_FAILURES,
    *,
    is_forced: bool = False,
    network: str = "",
) -> EvacuationPlan:
    """Assign destinations to as many of the host's guests as possible.

    `failures` has the failed migrations of each guest. A destination that has already failed for a
    guest is chosen again only if no other is left. `network` replaces the pool's migration network.

    With `is_forced`, each guest in `errors` will be shut down. A busy disk is then no error, no
    memory is planned for a guest that will not migrate, and protected guests are placed first.
    """
    others = _other_hosts(pool, host)
    errors: dict[VmRef, XenApiError] = {}
    guests: list[Guest] = []
    checks = _DestinationChecks(pool, others, network)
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
            guests.append(guest_to_place(pool, vm, memory_needed(vm), candidates))
    capacity = capacity_of(pool, others, pool.vm_groups).without([host])
    destinations = (
        _place_by_priority(pool, guests, capacity)
        if is_forced or any(is_test_vm(pool.vms[guest.vm]) for guest in guests)
        else place_all_or_most(guests, capacity)
    )
    unplaced = (guest.vm for guest in guests if guest.vm not in destinations)
    errors |= {vm: ReportedError(HostNotEnoughFreeMemory.code, vm) for vm in unplaced}
    errors = {vm: error for vm, error in errors.items() if not is_test_vm(pool.vms[vm])}
    return EvacuationPlan(destinations, errors, {guest.vm: guest for guest in guests}, capacity)


def expected_destinations(pool: Pool, host: HostRef, *, network: str) -> HostAssignments:
    """Return valid destinations for the guests of a host, usually much faster than a plan.

    Only the chosen destinations are checked in full. If one is refused, the result is the plan's.
    """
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
    return plan_evacuation(pool, host, network=network).destinations


def _other_hosts(pool: Pool, host: HostRef) -> list[HostRef]:
    return [
        x.ref
        for x in pool.hosts.values()
        if x.ref != host and x.enabled and pool.is_reachable(x.ref)
    ]


def has_exhausted_attempts(vm: Vm, failures: Mapping[VmRef, MigrationFailures]) -> bool:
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
    pool: Pool, vm: Vm, failures: Mapping[VmRef, MigrationFailures]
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
    individually.
    """

    def __init__(self, pool: Pool, others: list[HostRef], network: str) -> None:
        self._pool, self._others, self._network = pool, others, network
        self._eligible = RestartHosts(pool)
        self._healthy = [host for host in others if not pool.hosts[host].reported_conditions]
        self._receivers: dict[object, frozenset[HostRef]] = {}

    def errors_of(self, vm: Vm) -> dict[HostRef, XenApiError | None]:
        """Return for each other host why it cannot receive the VM, or None."""
        needs, are_free = requirements_of(self._pool, vm), attach_error(self._pool, vm) is None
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
