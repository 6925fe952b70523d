"""The rules for host conditions whose cause a PIF records, such as a lost uplink.

See docs/design/host-health.md#conditions.
"""

import shlex

from pool_master.core.rules.networks.pifs import (
    is_host_configured,
    is_pool_managed,
    pif_of_bridge,
)
from pool_master.core.state.host import Host, RecordedCondition
from pool_master.core.state.network import Pif
from pool_master.core.state.pool import Pool
from shared.hardware.host_conditions import Dependency, HostCondition
from shared.xenapi.refs import HostRef


def describe_remedy(pool: Pool, host: Host, condition: HostCondition) -> str:
    """Return the sentences that tell an operator how to end a condition."""
    text = "See docs/how-to/runbook/host-degraded.md."
    # The inventory that shows the removal may arrive after the condition.
    if (pif := _pif_of(pool, host.ref, condition)) and is_host_configured(pool, pif):
        words = shlex.join((host.name_label, condition.subject))
        text += (
            " If the bridge or its uplink was removed on purpose, run "
            f"`vmpool host accept-change {words}`."
        )
    elif pif and (pif.has_vanished or pif.has_lost_uplink) and is_pool_managed(pool, pif):
        text += (
            f" To connect it again, run `vmpool network plug {pool.networks[pif.network].uuid}`."
        )
    return text


def conditions_after_outage(pool: Pool, host: Host) -> tuple[RecordedCondition, ...]:
    """Return the conditions that outlast a host's death or reboot: those of its missing links.

    VMs would otherwise return to a dead bridge before the next agent has reported it. A reboot
    renews the other dependencies, and the SRs must be plugged again.
    """
    pifs = ((x, _pif_of(pool, host.ref, x)) for x in host.reported_conditions)
    return tuple(
        x
        for x, pif in pifs
        if pif and (pif.has_vanished or not pool.pif_metrics[pif.metrics].carrier)
    )


def _pif_of(pool: Pool, host: HostRef, condition: HostCondition) -> Pif | None:
    is_network = condition.dependency is Dependency.NETWORK
    return pif_of_bridge(pool, host, condition.subject) if is_network else None
