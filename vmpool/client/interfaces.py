"""Selects the networks of new VMs, and connects new networks.

A VM gets one NIC by default, because installers and cloud images expect a network.
"""

import time
from collections import Counter
from typing import Final

from shared.xenapi.methods import DISCONNECT_LABEL
from shared.xenapi.vm_keys import STANDS_FOR, network_identity
from vmpool.client.api_records import NetworkRecord
from vmpool.client.errors import OperationError, UsageError
from vmpool.client.lookup import find
from vmpool.client.pool_client import NULL, PoolClient
from vmpool.client.tables import read_tables

CONNECT_TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.3
NO_TAG: Final = -1
NO_NETWORK: Final = "none"
# libvirt provides DHCP on its own bridges, so they are preferred to those of Docker and other
# tools.
_LIBVIRT_BRIDGE_PREFIX: Final = "virbr"


def networks_for(client: PoolClient, names: list[str] | None) -> tuple[str, ...]:
    """Return the network references for a new VM's NICs, given the values of --network.

    Without names, the result is the default network, if there is one. "none" selects no network.

    Raises:
        NotFound: A name matches no network, or several.
        UsageError: "none" is combined with other names.
    """
    if not names:
        return tuple(filter(None, [default_network(client)]))
    if NO_NETWORK not in names:
        return tuple(find(client, "network", name) for name in names)
    if len(names) > 1:
        raise UsageError("--network none cannot be combined with other networks")
    return ()


def network_mapping(client: PoolClient, pairs: list[str] | None) -> dict[str, str]:
    """Return the reference of NEW by OLD, given values of --network in the form OLD=NEW.

    Raises:
        NotFound: NEW matches no network, or several.
        UsageError: A value has another form, or repeats OLD.
    """
    mapping = {}
    for pair in pairs or ():
        old, separator, new = pair.rpartition("=")
        if not (separator and new) or old in mapping:
            raise UsageError(
                f"--network {pair}: an exported VM has its own NICs, so use OLD=NEW, at most once "
                "for each network in the file"
            )
        mapping[old] = find(client, "network", new)
    return mapping


def default_network(client: PoolClient) -> str:
    """Return the network that the most hosts are attached to, or "" if there is none.

    Ties go to a network with a physical NIC, and then to one of libvirt's bridges.
    """
    pifs = client.call("PIF.get_all_records").values()
    hosts = Counter(pif["network"] for pif in pifs if pif["currently_attached"])
    if not hosts:
        return ""
    physical = {pif["network"] for pif in pifs if pif["physical"]}
    bridges = {ref: client.call("network.get_bridge", ref) for ref in hosts}

    def rank(ref: str) -> tuple[int, bool, bool]:
        return hosts[ref], ref in physical, bridges[ref].startswith(_LIBVIRT_BRIDGE_PREFIX)

    return str(max(sorted(hosts, key=bridges.__getitem__), key=rank))


def disconnect_vifs(client: PoolClient, vm: str) -> None:
    """Disconnect all VIFs of a halted VM. A master that is too old for this refuses the call."""
    for vif in client.call("VM.get_VIFs", vm):
        client.call("VIF.set_disconnected", vif, True)


def matching_network(destination: PoolClient, network: NetworkRecord, pool: str) -> str:
    """Return the reference of the network in `destination` that matches another pool's network.

    Args:
        network: The network's record in the other pool.
        pool: The name of the destination pool, for the error message.

    Raises:
        OperationError: No network matches, or several do.
    """
    found = str(destination.call("network.get_counterpart", network_identity(network)))
    if found == NULL:
        name = network["name_label"] or network["bridge"]
        raise OperationError(
            f"{pool} has no network {name}, or several: create the network there, or choose one "
            f"there with `vmpool network set NETWORK {STANDS_FOR}={network['uuid']}`"
        )
    return found


def carrier_pif(client: PoolClient, on: str) -> str:
    """Return a PIF of the network named `on`, or of the default network if `on` is "".

    Raises:
        OperationError: The network has no PIFs, or there is no default network.
    """
    network = find(client, "network", on) if on else default_network(client)
    pifs = client.call("network.get_PIFs", network) if network else []
    if not pifs:
        advice = (
            "run `sudo vmpool network bridge` on each host to connect it to its physical network"
        )
        raise OperationError(f"no host is connected to {on or 'any network'}: {advice}")
    return str(pifs[0])


def wait_until_connected(client: PoolClient, network: str) -> dict[str, str]:
    """Wait for the hosts to plug a network, and return the failure reasons by host name.

    The wait ends when all its PIFs are attached, no `PIF.plug` task in the pool is pending, or
    `CONNECT_TIMEOUT_S` has passed. Only hosts whose PIF is then unattached are in the result.
    Without a failed task, such a host is reported as not responding.
    """
    deadline = time.monotonic() + CONNECT_TIMEOUT_S
    while True:
        tasks = [
            task
            for task in client.call("task.get_all_records").values()
            if task["name_label"] == "PIF.plug"
        ]
        pifs = client.call("network.get_PIFs", network)
        missing = [pif for pif in pifs if not client.call("PIF.get_currently_attached", pif)]
        is_finished = not any(task["status"] == "pending" for task in tasks)
        if not missing or is_finished or time.monotonic() > deadline:
            break
        time.sleep(POLL_INTERVAL_S)
    reasons = {
        task["error_info"][1]: task["error_info"][-1] for task in tasks if task["error_info"][1:]
    }
    return {
        client.call("host.get_name_label", client.call("PIF.get_host", pif)): reasons.get(
            pif, "the host does not respond"
        )
        for pif in missing
    }


def wait_until_deleted(client: PoolClient, network: str) -> list[str]:
    """Wait for the live hosts to remove a deleted network, and return the names of the others.

    Raises:
        OperationError: A live host has failed to remove the network, or takes too long.
    """
    deadline = time.monotonic() + CONNECT_TIMEOUT_S
    fields = {
        "network": ["uuid"],
        "pif": ["network", "host"],
        "host": ["name_label", "metrics"],
        "host_metrics": ["live"],
        "task": ["name_label", "status", "error_info"],
    }
    while network in (tables := read_tables(client, fields))["network"]:
        hosts = [
            tables["host"][x["host"]] for x in tables["pif"].values() if x["network"] == network
        ]
        live = [x["name_label"] for x in hosts if tables["host_metrics"][x["metrics"]]["live"]]
        if hosts and not live:
            return sorted(host["name_label"] for host in hosts)
        tasks = [x for x in tables["task"].values() if x["name_label"] == DISCONNECT_LABEL]
        has_failed = live and not any(task["status"] == "pending" for task in tasks)
        if has_failed or time.monotonic() > deadline:
            errors = [task["error_info"][-1] for task in tasks if task["error_info"]]
            raise OperationError(
                f"{', '.join(live) or 'the pool'} has not removed the network: "
                f"{errors[-1] if has_failed and errors else 'timed out'}. Repeat the command."
            )
        time.sleep(POLL_INTERVAL_S)
    return []
