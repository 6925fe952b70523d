"""API methods that create, destroy, enable, disable and query hosts."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from pool_master.core.ha.overcommit import guard_failover_plan
from pool_master.core.ha.restart_throttle import awaited_hosts
from pool_master.core.log import events as ev
from pool_master.core.log import storage_events as sev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.host_operations import UNREACHABLE, enable_error, live_error
from pool_master.core.rules.calls import call
from pool_master.core.rules.capacity.placement import memory_available
from pool_master.core.rules.confirmed_losses import Confirmed, assert_confirmed
from pool_master.core.rules.sr_contents import contents_of, local_srs_of, losses_of_host
from pool_master.core.rules.storage.sr_access import unpreemptible_accesses
from pool_master.core.schema.datamodel import (
    INT,
    STRING,
    command,
    map_of,
    query,
    shell_call,
)
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from pool_master.core.state.storage import StorageOperationRecord
from pool_master.core.state.task import Operation
from shared.limits.names import is_server, validate
from shared.xenapi.enums import Role
from shared.xenapi.errors import HostHasResidentVms, HostIsLive, InvalidValue
from shared.xenapi.refs import HostRef, derive_ref

UUID_LENGTHS: Final = range(1, 64)


def host_ref_of(uuid: str) -> HostRef:
    """Derive a host's reference from its UUID, so that it is the same if the host rejoins."""
    return HostRef(derive_ref(uuid, "host"))


@call(
    command,
    role=Role.POOL_OPERATOR,
    result=host_ref_of,
    is_hidden=True,
)
def create(
    pool: Pool,
    uuid: str,
    *,
    name_label: str,
    name_description: str = "",
    hostname: str = "",
    address: str = "",
) -> list[ev.Event]:
    """Add a host to the pool, so that its agent's reports are accepted.

    The call has no effect if the host is already in the pool.
    """
    is_name = uuid.replace("-", "").isalnum() and uuid.isascii()
    if len(uuid) not in UUID_LENGTHS or not is_name:
        raise InvalidValue("uuid", uuid)
    if address:
        validate(address, is_server, "address")
    if pool.host_of_uuid(uuid) is not None:
        return []
    return [
        ev.HostJoined(
            host=host_ref_of(uuid),
            uuid=uuid,
            name_label=name_label,
            hostname=hostname,
            address=address,
        )
    ]


@call(command, role=Role.POOL_OPERATOR)
def destroy(pool: Pool, self: Host, confirmed: Confirmed = None) -> list[ev.Event]:
    """Destroy the record of a host that is dead and has no resident VMs.

    The host's local SRs are removed too if they are empty. `confirmed` is a vmpool extension: the
    IDs from host.preview_removal. The call is refused if any other object would be lost. The call
    first checks for HOST_IS_LIVE as VM.power_state_reset does, which also applies while restarts
    are waiting for the host. It then checks for HOST_HAS_RESIDENT_VMS, which also applies while an
    operation needs the host.
    """
    if error := host_not_dead_error(pool, self.ref):
        raise error
    is_needed = any(
        self.ref in {operation.host, operation.destination}
        for operation in pool.in_flight(Operation).values()
    ) or any(x.host == self.ref for x in pool.in_flight(StorageOperationRecord).values())
    if is_needed or pool.residents_of(self.ref):
        raise HostHasResidentVms(self.ref)
    assert_confirmed(
        losses_of_host(pool, self.ref), confirmed, f"{self.name_label} was not removed"
    )
    return [ev.HostForgotten(host=self.ref), *_forget_empty_local_srs(pool, self)]


def _forget_empty_local_srs(pool: Pool, host: Host) -> Iterator[ev.Event]:
    """Yield an event that forgets each empty, unshared SR that only this host had.

    SRs with disks are retained, because the disks may still be recovered on another host. Images
    that only await their deletion do not count.
    """
    for sr in local_srs_of(pool, host.ref):
        if not (pool.srs[sr].shared or contents_of(pool, [sr])):
            yield sev.SrForgotten(sr=sr)


def host_not_dead_error(pool: Pool, host: HostRef) -> HostIsLive | None:
    """Return a HOST_IS_LIVE error, or None if the host is known to run no guests.

    A host for which the pool waits after simultaneous failures also gives the error, and so does a
    host that may still write to a LUN without persistent reservations.
    """
    if pool.may_run_guests(host):
        return live_error(pool, host)
    # Removing an awaited host could end the restart storm protection, although no operator has
    # confirmed that the host is off.
    is_awaited = host in awaited_hosts(pool)
    may_write = any(x.can_do_harm for x in unpreemptible_accesses(pool, host))
    return HostIsLive(host, UNREACHABLE) if is_awaited or may_write else None


@call(command, role=Role.POOL_OPERATOR)
def enable(pool: Pool, host: Host) -> list[ev.Event]:
    """Put the host into a state in which new VMs can be started."""
    if error := enable_error(pool, host):
        raise error
    return [] if host.enabled else [ev.HostEnabled(host=host.ref)]


@call(command, role=Role.POOL_OPERATOR)
def disable(
    pool: Pool,
    context: Context,
    host: Host,
    *,
    auto_enable: bool = True,
    allow_overcommit: bool = False,
) -> list[ev.Event]:
    """Prevent new VMs from starting on the host. Running VMs keep running.

    With `auto_enable`, the host is enabled again at its next boot. Otherwise only host.enable
    enables it. A boot also enables a host that host.evacuate or host.declare_dead has disabled. The
    call must not break the failover plan. `allow_overcommit` is a vmpool extension, as in
    host.evacuate.
    """
    # A permanent disable is never weakened to one that ends at the next boot.
    if not host.enabled and (auto_enable or not host.is_disabled_until_boot):
        return []
    disabled = ev.HostDisabled(host=host.ref, until_boot=auto_enable)
    return [disabled] if allow_overcommit else guard_failover_plan(pool, [disabled], context)


@call(query, returns=INT)
def compute_free_memory(pool: Pool, host: Host) -> int:
    """Return the host's memory that is reserved neither for a VM nor for the host, in bytes.

    This is the host's total memory minus its `memory_overhead` (docs/how-to/configure-hosts.md#memory) and the
    needs of the VMs that are resident or scheduled on it. Momentary free memory is not used. A
    migrating VM counts on both hosts.

    A VM needs `memory_static_max` plus VM.compute_memory_overhead, unless VM.set_memory_overcommit
    has lowered that. Its balloon target is `memory_dynamic_max`.
    """
    return memory_available(pool, host.ref)


@call(query, of="pool")
def get_free_memory(pool: Pool) -> dict[HostRef, int]:
    """vmpool extension: return the result of host.compute_free_memory for each host."""
    return {host: memory_available(pool, host) for host in pool.hosts}


@call(query, returns=INT)
def compute_memory_overhead(host: Host) -> int:
    """Return the host's memory that is not offered to VMs, in bytes.

    This is the field `memory_overhead`.
    """
    return host.memory_overhead


@call(
    shell_call,
    name="get_server_certificate",
    returns=STRING,
    role=Role.READ_ONLY,
    errors=("CANNOT_CONTACT_HOST", "HANDLE_INVALID"),
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetServerCertificate:
    """Return the installed public TLS certificate of the server, in PEM format."""

    host: HostRef


@call(
    shell_call,
    name="get_rejected_hosts",
    returns=map_of(STRING, map_of(STRING, STRING)),
    role=Role.READ_ONLY,
)
@dataclass(frozen=True, slots=True, kw_only=True)
class GetRejectedHosts:
    """vmpool extension: return the hosts whose reports the master rejects, by UUID.

    Each entry has the keys reason (such as "unknown host"), why (an explanation) and count.
    """
