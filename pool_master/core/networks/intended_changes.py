"""The API method that ends a host's condition by accepting its cause.

See docs/design/host-health.md#a-hung-qemu.
"""

from pool_master.core.log import network_events as nev
from pool_master.core.log.events import Event
from pool_master.core.networks.pifs import forget
from pool_master.core.networks.uplinks import guard_pif_unused
from pool_master.core.rules.calls import call
from pool_master.core.rules.networks.pifs import is_host_configured, pif_of_bridge
from pool_master.core.schema.datamodel import command
from pool_master.core.state.host import Host
from pool_master.core.state.pool import Pool
from shared.xenapi.enums import Role
from shared.xenapi.errors import InvalidValue, OperationNotAllowed


@call(command, role=Role.POOL_OPERATOR)
def accept_change(pool: Pool, host: Host, bridge: str) -> list[Event]:
    """vmpool extension: accept that a bridge of the host, or its uplink, was removed on purpose.

    The host's condition about that network ends within a minute. A PIF whose uplink has left its
    bridge keeps its `device`, `physical` and `VLAN`, and has no carrier. The call forgets that
    uplink, or the PIF of a bridge that has vanished. It fails with VIF_IN_USE if a guest still uses
    such a bridge, and with OPERATION_NOT_ALLOWED if nothing is missing or the pool has created the
    uplink.
    """
    pif = pif_of_bridge(pool, host.ref, bridge)
    if pif is None:
        raise InvalidValue("bridge", bridge)
    if not (pif.has_vanished or pif.has_lost_uplink):
        raise OperationNotAllowed(
            f"{host.name_label} has lost neither {bridge} nor its uplink. If the uplink is "
            "disconnected on purpose, first remove it from the bridge"
        )
    if not is_host_configured(pool, pif):
        raise OperationNotAllowed(
            f"{bridge} belongs to a VLAN or bond of the pool. To remove it, run `vmpool network "
            f"destroy {pool.networks[pif.network].uuid}`"
        )
    if pif.has_vanished:
        guard_pif_unused(pool, pif)
        return forget(pool, pif)
    return [nev.PifUplinkForgotten(pif=pif.ref)]
