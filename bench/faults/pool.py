"""Runs the pool into which faults are injected.

The pool has three hosts, one or three nats-servers and masters, protected VMs, and clients. This
module also resolves roles to processes, switches the machines' power, and restarts processes that
exit, as systemd does. A "part" is one process of the pool, named like "master1", "nats2" or "host3"
(the agent).
"""

import asyncio
import contextlib
import json
import os
import random
import signal
import threading
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from bench.faults.checks import ProcessChecks
from bench.faults.clients import Clients
from bench.faults.draw import HA_TIMEOUT_S
from bench.faults.hypervisors import Hypervisors, LabHosts, SimulatedHosts
from bench.faults.machines import Machines, machine_of, number_of
from bench.faults.migration import MigratingGuest
from bench.faults.observers import POLL_INTERVAL_S, GuestMonitor
from bench.faults.protected_vms import add_disk_and_tpm, create_backup_snapshots
from bench.faults.stores import LogStores
from bench.faults.world import ProcessWorld
from pool_master.core.ha.planner import RESTART
from shared.messaging.bus import BusUnavailable
from shared.messaging.topics import Topics
from shared.settings.ha_timeout import TIMEOUT_KEY
from tests.support.cluster import HOST, Loopback, RunningCluster
from tests.support.pool import processes_naming, until
from vmpool.simulator.clients.client import Refused

MACHINES: Final = 3
REQUEST_TIMEOUT_S: Final = 2.0
SUPERVISION_INTERVAL_S: Final = 1.0


class Workload(NamedTuple):
    """The size of the workload.

    Attributes:
        clients: the number of VM clients.
        vms: the number of VMs that the clients share.
        protected: the number of protected VMs on each host.
        poll_interval_s: how often the hypervisors are polled for running guests.
    """

    clients: int
    vms: int
    protected: int
    poll_interval_s: float = POLL_INTERVAL_S


DEFAULT: Final = Workload(clients=3, vms=6, protected=2)
SMALL: Final = Workload(clients=1, vms=2, protected=1)  # for emulated guests
LIGHT: Final = SMALL._replace(poll_interval_s=0.5)  # for several pools on one machine


class PoolUnderTest:
    """A pool of real processes, with its clients, checks and monitors.

    `is_real` selects libvirt and QEMU instead of simulated hypervisors. `is_light` runs a small
    workload on the loopback interface, without a network namespace for each machine.
    """

    def __init__(
        self,
        data: Path,
        seed: str,
        *,
        masters: int = MACHINES,
        is_real: bool = False,
        is_light: bool = False,
    ) -> None:
        names = [f"{HOST}{n}" for n in range(1, MACHINES + 1)]
        self.data = data
        self.machines = Machines(data, names, lab_hosts=MACHINES if is_real else 0)
        lab = self.machines.lab
        self.hypervisors: Hypervisors = LabHosts(lab, data) if lab else SimulatedHosts(data)
        # On the loopback interface, processes are forked instead of started from scratch, which
        # saves seconds of CPU time.
        placement = Loopback() if is_light else self.machines
        self.cluster = RunningCluster(data, masters=masters, hosts=MACHINES, place=placement)
        self.protected: dict[str, str] = {}  # VM references by UUID
        self.restarts: list[str] = []  # processes that exited unexpectedly, with exit codes
        self.incomplete: list[str] = []  # domains that libvirt could not destroy
        # Processes that must not be restarted automatically. The lock is held while a process is
        # stopped or started.
        self.down: set[str] = set()
        self.supervision = threading.Lock()
        self.stores = LogStores(self.cluster, self.down, self.supervision, seed)
        self._stopping = threading.Event()
        self._supervisor = threading.Thread(target=self._supervise, daemon=True)
        rng = random.Random(f"{seed}/journey")
        self._workload = LIGHT if is_light else SMALL if is_real else DEFAULT
        self.world = ProcessWorld(self.cluster, seed)
        self.migrating_guest = MigratingGuest(
            self.world, self.hypervisors.running, self.protected, rng
        )
        self.checks = ProcessChecks(self.cluster, self.world, self.hypervisors)
        self.clients = Clients(self.world, self.checks, self.hypervisors.new_vm_record())
        self.guests = GuestMonitor(
            self.hypervisors.running,
            self.checks.fail,
            poll_interval_s=self._workload.poll_interval_s,
        )

    def start(self) -> None:
        """Start the pool, its monitors and its protected VMs, enable HA, and start the clients."""
        self.cluster.start()
        self._supervisor.start()
        self.guests.start()
        monitoring = asyncio.run_coroutine_threadsafe(self.stores.monitor(), self.world.loop)
        # Print the task's exception. Otherwise the repair of log stores would stop silently.
        monitoring.add_done_callback(lambda ended: ended.cancelled() or ended.result())
        backups = self._start_protected_vms()
        count, vms_max = self._workload.clients, self._workload.vms
        excluded_vms = (*self.protected.values(), *backups)
        sr_paths = f"{self.data}/disks", f"{self.data}/more"
        self.world.run(
            self.clients.start(count, vms_max=vms_max, excluded_vms=excluded_vms, sr_paths=sr_paths)
        )

    def _start_protected_vms(self) -> list[str]:
        """Start protected VMs on each host, enable HA, and return their snapshots' references."""
        backups = []
        call = self.world.call
        record = self.hypervisors.new_vm_record() | {"ha_restart_priority": RESTART}
        for name, uuid in self.cluster.host_uuids.items():
            host = call("host.get_by_uuid", uuid)
            for number in range(1, self._workload.protected + 1):
                vm = call("VM.create", record | {"name_label": f"protected-{name}-{number}"})
                add_disk_and_tpm(call, vm)
                until(partial(self._try_start, vm, host), what="the protected VM starts")
                backups += create_backup_snapshots(call, vm)
                self.protected[call("VM.get_uuid", vm)] = vm
        call("pool.enable_ha", [], {TIMEOUT_KEY: str(HA_TIMEOUT_S)})
        return backups

    def _try_start(self, vm: str, host: str) -> bool:
        """Start a VM; return False if the host has no lease, as happens under heavy load."""
        try:
            self.world.call("VM.start_on", vm, host, False, False)
        except Refused as refused:
            if refused.code != "HOST_NOT_LIVE":
                raise
            return False
        return True

    def close(self) -> None:
        """Stop the supervisor, the clients, the monitors, and then the pool's processes."""
        self._stopping.set()
        if self._supervisor.is_alive():
            self._supervisor.join()
        self.world.close()
        self.guests.stop()
        self.cluster.stop()
        self.machines.close()

    # --- hosts

    def protected_vms_on(self, host: str) -> list[str]:
        """Return the UUIDs of the protected VMs that run on a host."""
        return [
            g.vm_uuid for g in self.guests.running if g.host == host and g.vm_uuid in self.protected
        ]

    def protected_incarnations(self) -> set[tuple[str, int]]:
        """Return (VM UUID, incarnation) for each running protected guest."""
        return {
            (g.vm_uuid, g.incarnation) for g in self.guests.running if g.vm_uuid in self.protected
        }

    def cut_power(self, host: str) -> None:
        """Kill all processes and guests on a host's machine, as a power failure would."""
        self.down.update(parts := self.parts_on_same_machine(host))
        for part in parts:
            self.cluster.parts[part].kill()
        for pid in processes_naming(self.data / host):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.hypervisors.cut_power(host)

    def restore_power(self, host: str) -> None:
        """Boot a host's machine with a new boot ID, and start all of its processes."""
        self.machines.renew_boot_id(host)
        self.hypervisors.restore_power(host)
        for part in self.parts_on_same_machine(host):
            self.cluster.parts[part].start()
            self.down.discard(part)

    def parts_on_same_machine(self, part: str) -> list[str]:
        """Return the names of all processes on the machine of `part`, including `part`.

        The list is empty if `part` is not a process of the pool.
        """
        return [
            x
            for x in self.cluster.parts
            if part in self.cluster.parts and machine_of(x) == machine_of(part)
        ]

    def watchdog_pids(self, host: str) -> list[int]:
        """Return the PIDs of a host's watchdog; there are several while it is being replaced."""
        return [
            pid
            for pid, words in processes_naming(self.data / host).items()
            if any(word.endswith("/watchdog.py") for word in words)
        ]

    def _supervise(self) -> None:
        """Restart processes that have exited, unless they are in `down`, until `close`."""
        while not self._stopping.wait(SUPERVISION_INTERVAL_S):
            with self.supervision:
                for name in self.cluster.parts.keys() - self.down:
                    part = self.cluster.parts[name]
                    if not part.is_running:
                        self.restarts.append(f"{name} ({part.exit_code})")
                        part.start()

    # --- roles

    def part_with_role(self, role: str, taken: set[str]) -> str:
        """Return the name of the process that currently has a role and is not in `taken`.

        If that process is taken, another one of the same kind is returned, except for the roles
        "source" and "destination". The result is "" if no suitable process is free.
        """
        free = [name for name in self.cluster.parts if name not in taken]
        match role:
            case "source" | "destination":
                part = getattr(self.migrating_guest, role)
                return part if part in free else ""
            case "leader" | "standby":
                leader = self.cluster.leader()
                candidates = [name for name in free if name.startswith("master")]
                candidates.sort(key=lambda name: (name == leader) is not (role == "leader"))
            case "log-leader" | "log-follower":
                leader = self.log_leader()
                candidates = [name for name in free if name.startswith("nats")]
                candidates.sort(key=lambda name: (name == leader) is not (role == "log-leader"))
            case _:
                # The host with the most protected guests.
                candidates = [name for name in free if name.startswith("host")]
                candidates.sort(key=lambda name: -len(self.protected_vms_on(name)))
        return candidates[0] if candidates else ""

    def log_leader(self) -> str:
        """Return the name of the nats-server that leads the event log, or "" if unknown."""

        async def query() -> str:
            try:
                bus = await self.cluster.nats_of("master1")
            except BusUnavailable:
                return ""
            subject = f"$JS.API.STREAM.INFO.{Topics('pool').log_stream}"
            try:
                response = await bus.request(subject, b"", timeout_s=REQUEST_TIMEOUT_S)
            except BusUnavailable:
                return ""
            finally:
                await bus.close()
            leader = json.loads(response).get("cluster", {}).get("leader", "")
            return f"nats{number_of(leader)}" if leader else ""

        return asyncio.run(query())
