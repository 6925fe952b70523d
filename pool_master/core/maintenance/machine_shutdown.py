"""API methods that shut down the machines without a host (tiebreakers) together with the pool.

Problem: a tiebreaker has no agent that could execute `host.shutdown`. It is also needed for the
quorum until the last host has received its command, and then no leader is left to instruct it.

Mechanism: the request is made before the hosts are shut down. The tiebreaker's machine service
confirms it, and powers the machine off after the hosts (`vmpool/machine/jobs/shutdown.py`).

Safety: a confirmation removes the request, and an unconfirmed request expires. A machine therefore
does not act on an old request after its next boot.
"""

from typing import Final

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.allowed.host_operations import host_operation_error
from pool_master.core.rules.calls import call
from pool_master.core.schema.datamodel import command
from pool_master.core.state.pool import Pool
from shared.xenapi.enums import HostOperation, Role
from shared.xenapi.errors import OperationNotAllowed

CONFIRMATION_TIMEOUT_S: Final = 30


@call(command, role=Role.POOL_OPERATOR, of="pool")
def shutdown_machines(pool: Pool, context: Context) -> list[ev.Event]:
    """vmpool extension: have the machines that are not hosts power off after all hosts have.

    Every live host must allow host.shutdown. Each machine removes itself from the pool's field
    `machine_shutdowns` within 30 s, unless it is down or cannot power itself off. Wait for that,
    and then shut down the hosts. Enabling a host cancels the shutdown.

    Machines that are not hosts are tiebreakers. After pool.confirm_machine_shutdown, a machine
    powers off when no host is live, or when the pool has had no leader for 60 s. It stays on if a
    live host is enabled, or is still live after 30 minutes.
    """
    for host in pool.hosts.values():
        if pool.is_reachable(host.ref) and (
            error := host_operation_error(pool, host, HostOperation.SHUTDOWN)
        ):
            raise error
    expires_at = int(context.now.timestamp()) + CONFIRMATION_TIMEOUT_S
    machines = (uuid for uuid in pool.record.machines if pool.host_of_uuid(uuid) is None)
    return _set_requests(pool, dict.fromkeys(machines, expires_at))


@call(command, role=Role.POOL_ADMIN, of="pool")
def confirm_machine_shutdown(pool: Pool, context: Context, uuid: str) -> list[ev.Event]:
    """vmpool extension: confirm that this machine will power off as pool.shutdown_machines asks.

    The call fails if there is no such request, or if the request has expired.
    """
    requests = dict(pool.record.machine_shutdowns)
    if requests.pop(uuid, 0) < context.now.timestamp():
        raise OperationNotAllowed(
            "the machine has no current shutdown request; call pool.shutdown_machines again"
        )
    return _set_requests(pool, requests)


def _set_requests(pool: Pool, requests: dict[str, int]) -> list[ev.Event]:
    if requests == pool.record.machine_shutdowns:
        return []
    ref = pool.record.ref
    return [ev.FieldSet(object_class="pool", ref=ref, field="machine_shutdowns", value=requests)]
