"""Cluster checks: which guests the hypervisors run, and whether all masters' logs agree."""

import asyncio
from collections import Counter

from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.fabric_store import DirectoryStore
from pool_master.shell.log.replica import LogReplica
from pool_master.shell.log.stream import JetStreamLog, LogUnavailable
from pool_master.shell.log.verify import verify
from shared.messaging.topics import Topics
from shared.protocol.messages import DomainState
from tests.support.cluster import RunningCluster
from tests.support.pool import kill_processes_naming, until
from tests.support.vms import vm_record


def create(cluster: RunningCluster, name: str) -> str:
    """Create a halted VM; return its reference."""
    return str(cluster.call_with_retry(lambda xenapi: xenapi.VM.create(vm_record(name))))


def running_vm(cluster: RunningCluster, name: str, on: str = "") -> tuple[str, str]:
    """Start a VM, on the host of this name or on any; return its reference and uuid."""
    vm = create(cluster, name)
    uuids = cluster.host_uuids
    host = cluster.call_with_retry(
        lambda x: x.host.get_by_uuid(uuids[on]) if on else x.host.get_all()[0]
    )
    cluster.call_with_retry(lambda x: x.VM.start_on(vm, host, False, False))
    return vm, cluster.call_with_retry(lambda x: x.VM.get_uuid(vm))


def followers(cluster: RunningCluster) -> dict[str, str]:
    """Return the standbys that the leader knows to live, each with the format of the log it reads."""
    masters = cluster.call_with_retry(lambda x: x.pool.get_masters())
    return {name: at["log_format"] for name, at in masters.items() if at["state"] == "standby"}


def fabric(cluster: RunningCluster) -> SimulatedFabric:
    """Return the hypervisors' domains, which no agent and no master can misreport."""
    return SimulatedFabric(DirectoryStore(cluster.data / "fabric"))


def homes(cluster: RunningCluster) -> dict[str, list[str]]:
    """Return the hosts that run each VM, by its uuid."""
    found: dict[str, list[str]] = {}
    for guest in fabric(cluster).running_guests():
        if guest.state is DomainState.RUNNING:
            found.setdefault(guest.vm_uuid, []).append(guest.host)
    return found


def guests(cluster: RunningCluster) -> Counter[str]:
    """Return how often each VM runs."""
    return Counter({uuid: len(hosts) for uuid, hosts in homes(cluster).items()})


def cut_power(cluster: RunningCluster, name: str) -> None:
    """End a host at once: its agent, its watchdog, its guests."""
    cluster.parts[name].kill()
    for path in (cluster.config(name), cluster.state(name)):
        kill_processes_naming(path)
    fabric(cluster).kill_host(name)


def assert_one_history(cluster: RunningCluster) -> None:
    """The stream joins, and every master's copy is what it says, to its end where the master runs."""

    async def check(master: str) -> bool:
        bus = await cluster.nats_of("master1")
        replica = await LogReplica.open(cluster.state(master) / "log.sqlite")
        try:
            report = await verify(JetStreamLog(bus, Topics("pool")), replica)
        except LogUnavailable:  # while nats-servers elect a leader
            return False
        finally:
            await replica.close()
            await bus.close()
        assert report.is_intact, report.findings
        assert report.replica is not None
        runs = cluster.parts[master].is_running
        return not runs or report.replica.position == report.stream.position

    for master in cluster.addresses:
        if not (cluster.state(master) / "log.sqlite").exists():
            continue
        until(
            lambda master=master: asyncio.run(check(master)),  # type: ignore[misc]
            what=f"{master}'s copy is complete",
        )
