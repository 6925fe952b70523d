"""Machine faults: frozen hosts, unplugged cables, full disks, hangs and clock drift.

Each function injects a fault, and returns a function that ends it.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from vmpool.simulator.memory.servers import IsolatedMachine
from vmpool.simulator.world.cluster import Cluster, Host, Machine, MasterNode

Undo = Callable[[], None]


def freeze(cluster: Cluster, host: Host) -> Undo | None:
    """Freeze a host with its guests, agent and watchdog, and return the function to thaw it.

    The result is None if the agent is down or already paused. Migrations from and to the host are
    aborted. When the host thaws, its watchdog runs first because of its scheduling priority. On a
    real machine the guests would run for that moment, which only a hardware watchdog can prevent.
    """
    process = host.process
    if process is None or process.is_dead or process.is_stopped:
        return None
    for name in cluster.store.hosts():
        for domain in cluster.fabric.domains(name):
            if domain.moves_to and not domain.is_undecided and host.name in (name, domain.moves_to):
                cluster.fabric.abort_migration(name, domain.config.vm_uuid)
    process.pause()
    cluster.store.frozen.append(host.name)
    host.watchdog.pause()
    release_requests = host.initiator.request_stall.begin()

    def thaw() -> None:
        release_requests()
        host.watchdog.resume()
        cluster.store.thaw(host.name)
        process.resume()

    return thaw


def unplug_cable(cluster: Cluster, machine: Machine, *, loses_storage: bool) -> Undo:
    """Isolate a machine from the network, and return the function that ends the fault.

    With `loses_storage`, its host's storage stalls as well, and retains the host's disk locks.
    """
    host = machine.host
    clients = frozenset(node.name for node in (host, machine.master) if node is not None)
    isolated = IsolatedMachine(clients, machine.servers)
    cluster.broker.isolate_machine(isolated)
    undo: list[Undo] = [partial(cluster.broker.reconnect_machine, isolated)]
    if host is not None:
        cluster.isolated_peers.append(host.name)
        undo.append(partial(cluster.isolated_peers.remove, host.name))
        if loses_storage:
            undo += [host.storage_stall.begin(), cluster.retain_locks(host)]
    return undo_all(undo)


def undo_all(undos: list[Undo]) -> Undo:
    """Return a function that calls these functions in order."""

    def undo() -> None:
        for each in undos:
            each()

    return undo


def machine_with(cluster: Cluster, host: Host) -> Machine:
    """Return the host's machine.

    In a generated pool, that is the host with the master and nats-server of the same number, if any.
    """
    index = host.number - 1
    master = cluster.masters[index] if index < len(cluster.masters) else None
    servers = tuple(cluster.broker.nats[index : index + 1])
    return cluster.machine_of(host) or Machine(host.name, host.uuid, host, master, servers)


def drift(cluster: Cluster, host: Host, rate: float) -> Undo:
    """Make a host's clock run at `rate` times real speed. A later drift replaces this one."""
    rates = cluster.broker.clock_rates
    rates[host.name] = rate

    def reset_rate() -> None:
        rates.pop(host.name, None)

    return reset_rate


def drift_master(node: MasterNode, rate: float) -> Undo | None:
    """Make a master's clock run at `rate` times real speed, and return the function to undo that.

    The result is None if the master is down. The rate affects how long the master may act as the
    leader without renewing the leader key, its election timeout and, from its next term on, the
    time at which it declares a host dead. The durations that it sends to others do not change.
    """
    master = node.master
    if master is None or not node.is_up:
        return None
    parts, leadership = master._parts, master._parts.leadership
    times, takeover_timeout_s = parts.lease_times, leadership._takeover_timeout_s
    offset_s = times.dead_after_s() / rate - times.dead_after_s()
    slower = replace(times, margin_s=times.margin_s + offset_s)
    master._parts = replace(parts, lease_times=slower)
    leadership._authority.authority_s = times.authority_s / rate
    leadership._takeover_timeout_s = takeover_timeout_s / rate

    def reset_rate() -> None:
        master._parts = parts
        leadership._authority.authority_s = times.authority_s
        leadership._takeover_timeout_s = takeover_timeout_s

    return reset_rate


def fill_disk(cluster: Cluster, who: str) -> Undo:
    """Fill the disk of the master or host `who`.

    A master exits at its next write, and is restarted when there is space again. So is an agent
    that starts. A running agent waits for space.
    """
    nodes: list[Host | MasterNode] = [*cluster.masters, *cluster.hosts]
    node = next(node for node in nodes if node.name == who)
    node.disk.full_faults += 1

    def free_space() -> None:
        node.disk.full_faults -= 1
        cluster.restart_after_full_disk(node)

    return free_space
