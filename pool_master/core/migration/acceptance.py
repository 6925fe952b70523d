"""Validates the destination of a live migration, and accepts the operation.

hand_over.py implements the migration itself.
"""

from collections.abc import Sequence
from dataclasses import replace

from pool_master.core.ha.overcommit import guard_failover_plan
from pool_master.core.ha.settled_pool import expected_migrations
from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.capacity.placement import HostRequirements, host_error, requirements_of
from pool_master.core.rules.hardware.compatibility import compatibility_error
from pool_master.core.rules.hardware.vtpms import target_sr_uuid
from pool_master.core.rules.networks.migration_network import NETWORK, migration_route
from pool_master.core.rules.storage.disks import attach_error
from pool_master.core.schema.datamodel import EMPTY_MAP
from pool_master.core.state import arguments as args
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from pool_master.core.state.with_changes import with_changes
from pool_master.core.storage.disk_configs import needs_activation
from pool_master.core.vm.operations import accept
from shared.xenapi.enums import VmOperation
from shared.xenapi.errors import OperationNotAllowed, VmIncompatibleWithThisHost, XenApiError
from shared.xenapi.refs import HostRef, SrRef


def is_forced(options: dict[str, str]) -> bool:
    """Return whether the migration option `force` is "true" or "1", which skips some checks."""
    return options.get("force", "").lower() in {"true", "1"}


def guard_migration_failover_plan(
    pool: Pool, vm: Vm, host: HostRef, context: Context, *, disks: Sequence[ev.Event] = ()
) -> None:
    """Check that a failover plan will still exist after the VM has migrated to `host`.

    The check ignores that the VM's memory is reserved on both hosts during the migration. `disks`
    are the events that move disks with the VM.

    Like `guard_failover_plan`, it protects only an existing plan, and does nothing if HA is
    disabled or allows overcommitment.

    Raises:
        HaOperationWouldBreakFailoverPlan: no failover plan would exist.
    """
    guard_failover_plan(pool, [*disks, *expected_migrations(pool, {vm.ref: host})], context)


def destination_error(
    pool: Pool,
    vm: Vm,
    host: HostRef,
    *,
    is_forced: bool = False,
    is_memory_counted: bool = True,
    are_disks_free: bool = False,
    needs: HostRequirements | None = None,
    network: str = "",
) -> XenApiError | None:
    """Return the reason why the VM cannot migrate to `host`, or None if it can.

    Args:
        is_forced: skip the check of the CPU vendor.
        is_memory_counted: if false, ignore the host's free memory.
        are_disks_free: the caller has found no `attach_error`, which is the same for all hosts.
        needs: the VM's requirements, if they are already computed or differ at the destination.
        network: the reference or UUID of a network to use instead of the pool's migration network.
    """
    needs = needs or requirements_of(pool, vm)
    if error := host_error(pool, needs, host, is_memory_counted=is_memory_counted):
        return error
    if not are_disks_free and (error := attach_error(pool, vm)):
        return error
    return transfer_error(pool, vm, host, is_forced=is_forced, network=network)


def transfer_error(
    pool: Pool, vm: Vm, host: HostRef, *, is_forced: bool = False, network: str = ""
) -> XenApiError | None:
    """Return why the running guest cannot be sent to a host that meets the VM's requirements.

    Whether there is an error may depend only on the VM's `resident_on` and `last_boot_CPU_flags`,
    because an evacuation plan checks one VM for all that are equal in these.
    """
    if vm.resident_on == host:
        return None
    if not pool.hosts[host].can_migrate:
        return VmIncompatibleWithThisHost(vm.ref, host, "its hypervisor does not support migration")
    error = None if is_forced else _vendor_error(pool, vm, host)
    error = error or compatibility_error(vm, pool.hosts[host])
    return error or _route_error(pool, vm, host, network)


def _route_error(pool: Pool, vm: Vm, host: HostRef, network: str) -> XenApiError | None:
    try:
        migration_route(pool, vm.resident_on, host, network)
    except XenApiError as error:
        return error
    return None


def _vendor_error(pool: Pool, vm: Vm, host: HostRef) -> XenApiError | None:
    source = pool.hosts.get(vm.resident_on)
    if source is None or source.cpu_info.get("vendor") == pool.hosts[host].cpu_info.get("vendor"):
        return None
    return VmIncompatibleWithThisHost(vm.ref, host, "CPUs of different vendors")


def check_destination(
    pool: Pool,
    vm: Vm,
    host: HostRef,
    *,
    options: dict[str, str] = EMPTY_MAP,
    srs: tuple[SrRef, ...] | None = None,
    vtpm_target: str = "",
) -> None:
    """Raise a XenAPI error unless the VM can migrate to `host` now, with these `options`.

    `srs` are the SRs that the VM needs at the destination, if they differ from its current SRs.
    `vtpm_target` is the location to which its TPM state moves with the disks, if any.
    """
    needs = None if srs is None else replace(requirements_of(pool, vm), srs=srs)
    if needs is not None and vtpm_target:
        needs = replace(needs, vtpm_sr=target_sr_uuid(vtpm_target))
    if error := destination_error(
        pool, vm, host, is_forced=is_forced(options), needs=needs, network=options.get(NETWORK, "")
    ):
        raise error
    if vm.resident_on != host and pool.has_stale_domain(host, vm):
        raise OperationNotAllowed(
            "the destination host has not yet removed a stale domain of the VM; try again later"
        )


def accept_migration(
    pool: Pool,
    vm: Vm,
    destination: HostRef,
    context: Context,
    *,
    options: dict[str, str] = EMPTY_MAP,
    overload: args.Overload | None = None,
) -> ev.OperationAccepted:
    """Return the event that accepts the migration of a running VM, whose destination is valid."""
    route = migration_route(pool, vm.resident_on, destination, options.get(NETWORK, ""))
    activates_disks = destination != vm.resident_on and needs_activation(pool, vm.ref)
    accepted = accept(
        vm,
        VmOperation.POOL_MIGRATE,
        context,
        host=destination if activates_disks else vm.resident_on,
        arguments=args.Migration(
            options=options, route=route, activates_disks=activates_disks, overload=overload
        ),
    )
    return with_changes(accepted, destination=destination)
