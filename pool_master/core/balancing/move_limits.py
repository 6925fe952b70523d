"""The limits that all automatic migrations share, whether they are for affinity or for load."""

from collections import Counter
from dataclasses import replace
from typing import Final

from pool_master.core.log.context import Context
from pool_master.core.migration.hand_over import MIGRATION_OPERATIONS
from pool_master.core.rules.scheduling.wait_limits import TOTAL_WAIT_MAX
from pool_master.core.state.evacuation import Evacuation
from pool_master.core.state.pool import Pool
from pool_master.core.state.task import Operation
from pool_master.core.state.vm import Vm
from shared.xenapi.refs import HostRef

# No move starts from or to a host that takes part in this many migrations of any origin.
HOST_MIGRATIONS_MAX: Final = 2
HOSTS_PER_MIGRATION: Final = 8


def migrations_max(pool: Pool) -> int:
    """Return the number of migrations of any origin in the pool at which no move starts."""
    return max(HOST_MIGRATIONS_MAX, len(pool.hosts) // HOSTS_PER_MIGRATION)


def free_migration_slots(pool: Pool) -> int:
    """Return how many more moves may start now. The result can be negative."""
    return migrations_max(pool) - len(running_migrations(pool))


def running_migrations(pool: Pool) -> list[Operation]:
    """Return all migrations of VMs that are in flight, with or without disks."""
    return [x for x in pool.in_flight(Operation).values() if x.kind in MIGRATION_OPERATIONS]


def migrating_hosts(pool: Pool) -> Counter[HostRef]:
    """Return the number of migrations in flight for each host that is a source or destination."""
    migrations = running_migrations(pool)
    # `Operation.host` is not the source in every phase.
    sources = [pool.vms[x.vm].resident_on for x in migrations if x.vm in pool.vms]
    return Counter([*sources, *(x.destination for x in migrations)])


def is_recovering(pool: Pool, context: Context) -> bool:
    """Return whether restarts or evacuations are active, so that moves must wait.

    A restart or evacuation that is older than TOTAL_WAIT_MAX no longer counts, unless the
    evacuation is moving a VM.
    """
    since = context.now - TOTAL_WAIT_MAX
    return any(restart.due_at > since for restart in pool.restarts.values()) or any(
        evacuation.moves or evacuation.copies or pool.tasks[task].created > since
        for task, evacuation in pool.in_flight(Evacuation).items()
    )


def healthy_hosts(pool: Pool, since_us: int) -> list[HostRef]:
    """Return the responsive hosts that have been enabled and live since this UTC time."""
    return [
        host.ref
        for host in pool.hosts.values()
        if host.takes_work and pool.is_reachable(host.ref) and host.healthy_since_us <= since_us
        if not host.is_unresponsive
    ]


def move_context(context: Context, vm: Vm, purpose: str) -> Context:
    """Return the context for an automatic move of the VM, which gives the move its own task."""
    label = f"move of {vm.config.name_label} to {purpose}"
    return replace(context, command_id=f"{context.command_id}/{vm.uuid}", label=label)
