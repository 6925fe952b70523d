"""Dry runs of live migrations, for the API methods that check a migration or evacuation.

The source host describes the guest that it would send, and the destination checks whether it would
accept that guest. Every check that can reject a real migration before any memory is sent must also
be made here, in the same way.
"""

import asyncio
from collections.abc import Mapping
from typing import Any, Final

from msgspec.structs import replace

from pool_master.core.maintenance.evacuation_plan import plan_evacuation
from pool_master.core.maintenance.evacuation_steps import ATTEMPTS_WITHOUT_BACKOFF
from pool_master.core.maintenance.local_disks import resolve_moved_disks
from pool_master.core.migration.disk_migration import Relocation, validate_migrate_send
from pool_master.core.migration.hand_over import migrate_action_to
from pool_master.core.rules.lookup import host_of
from pool_master.core.state.evacuation import MigrationFailures, MovedDisks
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.storage.disk_configs import drives_to_eject, incoming_vm_permit
from pool_master.shell.hosts.queries import HostQueries
from shared.protocol.requests.migration_checks import (
    MIGRATION_CHECKS,
    CheckIncomingMigration,
    DescribeGuest,
    MigrationCheckResponse,
)
from shared.xenapi.enums import PowerState
from shared.xenapi.errors import CannotContactHost, CannotEvacuateHost, VmMigrateFailed, XenApiError
from shared.xenapi.refs import HostRef, VmRef

CONCURRENT_CHECKS_MAX: Final = 10


async def handle_migration_check(
    hosts: HostQueries, pool: Pool, name: str, request: Any
) -> dict[VmRef, tuple[str, ...]] | None:
    """Ask the hosts whether the migrations that the pool state permits would be accepted.

    For `assert_can_migrate`, the hosts are asked only about a migration within this pool that moves
    no disks.

    Args:
        name: the API method, without its class.

    Returns:
        For `get_vms_which_prevent_evacuation`, the error description for each VM that cannot
        migrate. None for `assert_can_evacuate` and `assert_can_migrate`.

    Raises:
        CannotEvacuateHost: `assert_can_evacuate` has found a VM that cannot migrate.
        VmMigrateFailed: `assert_can_migrate` has found that a host rejects the VM.
        CannotContactHost: a host does not respond to `assert_can_migrate`.
    """
    match name:
        case "get_vms_which_prevent_evacuation":
            errors = await _evacuation_errors(
                hosts, pool, host_of(pool, request.self).ref, request.move_disks
            )
            return {vm: tuple(error.description) for vm, error in errors.items()}
        case "assert_can_evacuate":
            if errors := await _evacuation_errors(
                hosts, pool, host_of(pool, request.host).ref, request.move_disks
            ):
                raise CannotEvacuateHost(errors.values())
        case "assert_can_migrate":
            if request.dest.get("host", "") in pool.hosts:
                move = Relocation(
                    request.vm, request.dest, request.vdi_map, request.vif_map, request.options
                )
                vm, host, moves = validate_migrate_send(pool, move)
                error = None if moves else await _check_migration(hosts, pool, vm, host)
                if error is not None:
                    raise error
        case _:
            raise AssertionError(name)
    return None


async def _evacuation_errors(
    hosts: HostQueries, pool: Pool, host: HostRef, move_disks: MovedDisks
) -> dict[VmRef, XenApiError]:
    """Return the error for each VM that could not be evacuated from a host.

    As in a real evacuation, a VM that one destination rejects is tried on others. The search ends
    as soon as any VM has been rejected by ATTEMPTS_WITHOUT_BACKOFF destinations.
    """
    moved_disks = resolve_moved_disks(pool, host, move_disks)
    failures: dict[str, MigrationFailures] = {}
    accepted: set[tuple[VmRef, HostRef]] = set()
    while True:
        plan = plan_evacuation(pool, host, failures, moved_disks=moved_disks)
        destinations = {
            vm: destination
            for vm, destination in plan.destinations.items()
            if (vm, destination) not in accepted and vm not in plan.copies
        }
        rejections = await _check_migrations(hosts, pool, destinations)
        accepted.update(
            (vm, destination) for vm, destination in destinations.items() if vm not in rejections
        )
        for vm, error in rejections.items():
            tried = (*(failures[vm].destinations if vm in failures else ()), destinations[vm])
            failures[vm] = MigrationFailures(
                destinations=tried, error_info=tuple(error.description)
            )
        if not rejections or any(
            len(each.destinations) >= ATTEMPTS_WITHOUT_BACKOFF for each in failures.values()
        ):
            return plan.errors | rejections


async def _check_migrations(
    hosts: HostQueries, pool: Pool, destinations: Mapping[VmRef, HostRef]
) -> dict[VmRef, XenApiError]:
    """Check migrations concurrently, and return the errors of those that would fail, by VM."""
    limiter = asyncio.Semaphore(CONCURRENT_CHECKS_MAX)

    async def check(vm: VmRef, host: HostRef) -> XenApiError | None:
        async with limiter:
            # The VM may have been destroyed meanwhile.
            return (
                await _check_migration(hosts, pool, pool.vms[vm], host) if vm in pool.vms else None
            )

    errors = await asyncio.gather(*(check(vm, host) for vm, host in destinations.items()))
    return {vm: error for vm, error in zip(destinations, errors, strict=True) if error is not None}


async def _check_migration(
    hosts: HostQueries, pool: Pool, vm: Vm, destination_ref: HostRef
) -> XenApiError | None:
    """Ask both hosts whether a running VM can migrate; return the error, or None.

    The result is also None if the check does not apply, for example because the VM is busy or a
    host does not support checks.
    """
    source, destination = pool.hosts.get(vm.resident_on), pool.hosts.get(destination_ref)
    # A VM that is migrating or has another operation in progress is not an obstacle, because a real
    # migration would wait for it.
    is_idle = vm.power_state is PowerState.RUNNING and not vm.current_operations
    if source is None or destination is None or source == destination or not is_idle:
        return None
    if any(MIGRATION_CHECKS not in each.capabilities for each in (source, destination)):
        return None
    action = replace(
        migrate_action_to(destination), disks=drives_to_eject(pool, vm, destination_ref)
    )
    describe = DescribeGuest(vm_uuid=vm.uuid, incarnation=vm.incarnation, migrate_command=action)
    permit = incoming_vm_permit(pool, vm, destination_ref, source=source.address)
    try:
        response = await hosts.query(source, describe, MigrationCheckResponse)
        if not response.error:
            check = CheckIncomingMigration(arrival=permit, definition=response.definition)
            response = await hosts.query(destination, check, MigrationCheckResponse)
    except CannotContactHost as error:
        return error
    if response.error:
        return VmMigrateFailed(vm.ref, source.ref, destination.ref, response.error)
    return None
