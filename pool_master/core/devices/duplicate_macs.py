"""The alert about running guests that have one MAC address in a network."""

from functools import partial

from pool_master.core.log import events as ev
from pool_master.core.log.context import Context
from pool_master.core.rules.networks.address_conflicts import duplicate_vifs
from pool_master.core.rules.standing_alerts import VmProblem, reconcile_alerts
from pool_master.core.state.network import Vif
from pool_master.core.state.pool import Pool
from pool_master.core.state.vm import Vm
from shared.alerts import catalog


def decide_duplicate_mac_alerts(pool: Pool, context: Context) -> list[ev.Event]:
    """Return the events that keep an alert active for each NIC with a duplicate address."""
    problems = (
        VmProblem(pool.vms[vif.config.VM], vif.config.device, partial(_describe, pool, vif))
        for vif in duplicate_vifs(pool)
    )
    summary = "These VMs have the MAC address of another running VM too"
    return reconcile_alerts(pool, context, catalog.VM_MAC_DUPLICATED, problems, summary=summary)


def _describe(pool: Pool, vif: Vif, vm: Vm, _about: str) -> str:
    network = pool.networks[vif.config.network].config.name_label
    return (
        f"{vm.config.name_label} and another running VM have the MAC address "
        f"{vif.config.MAC.lower()} in the network {network}, so both lose packets."
    )
