"""Runs cells of the fault matrix on installed machines with real QEMU, one after another."""

import asyncio
import time
import traceback
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any, Final

from bench.faults.matrix.cells import (
    FAULTY_HOST,
    GUESTS,
    HA_TIMEOUT_S,
    STORAGE_LOSS_DELAY_S,
    DependencyFault,
)
from bench.faults.matrix.machines import BRIDGE, GUEST_KERNEL, MatrixMachine, matrix_machines
from bench.faults.matrix.procedure import (
    RECOVERY_TIMEOUT_S,
    ActiveAlert,
    CellResult,
    GuestState,
    run_cell,
)
from bench.faults.matrix.real_faults import Injector, RealCell
from bench.faults.matrix.real_guests import GuestObserver, RealGuest
from pool_master.core.ha.planner import RESTART
from shared.alerts import catalog
from shared.alerts.alert_type import Kind
from shared.settings.definitions import FAILBACK_DELAY, STORAGE_LOSS_DELAY
from tests.e2e.lab.pools import client_of, target_of
from tests.support.pool import polling_in_background, until
from tests.support.vms import vm_record
from vmpool.client.errors import ApiError, ClientError
from vmpool.client.pool_client import PoolClient

DISK_BYTES: Final = 4 << 20
ALERT_POLL_INTERVAL_S: Final = 1.0
# Short, so that the alerts are soon read from the next leader.
ALERT_RESPONSE_TIMEOUT_S: Final = 3.0
# A host reports its allocatable memory every 50 s.
START_TIMEOUT_S: Final = 60.0
WARM_UP_S: Final = 16.0


@contextmanager
def installed_pool(package: Path, name: str) -> Iterator[InstalledPool]:
    """Yield a new pool with the GUESTS. `name` must differ between concurrent pools."""
    with matrix_machines(package, name) as machines:
        pool = InstalledPool(machines)
        try:
            with polling_in_background(pool.fetch_alerts, pause_s=ALERT_POLL_INTERVAL_S):
                pool.populate()
                yield pool
        finally:
            pool.alert_client.logout()


class InstalledPool:
    """The `MatrixPool` of installed machines.

    A thread must call `fetch_alerts`, so that a dead leader does not delay the checks of guests.
    """

    _inject: Injector
    _observer: GuestObserver

    def __init__(self, machines: dict[str, MatrixMachine]) -> None:
        self._machines, self._all = machines, list(machines.values())
        target = target_of(self._all)
        self.alert_client = PoolClient(target, response_timeout_s=ALERT_RESPONSE_TIMEOUT_S)
        self._hosts: dict[str, str] = {}
        self._guests: dict[str, RealGuest] = {}
        self._faults = {host: ExitStack() for host in machines}
        self._alerts: dict[str, Any] = {}
        # The alerts that a healthy lab has, such as that about the missing KVM.
        self._permanent_alerts: set[tuple[str, str]] = set()
        self._numbers = count()

    def fetch_alerts(self) -> None:
        """Read the pool's alerts. Without a leader, the previous ones remain."""
        with suppress(ClientError):
            self._alerts = self.alert_client.call("message.get_all_records")

    def populate(self) -> None:
        """Name the hosts, enable HA, and start the guests."""
        time.sleep(WARM_UP_S)  # Agents restart after the last machine has joined.
        until(self._is_complete, what="the pool is complete", timeout_s=RECOVERY_TIMEOUT_S)
        with client_of(self._all) as client:
            for host, machine in self._machines.items():
                (self._hosts[host],) = client.call("host.get_by_name_label", machine.name)
                client.call("host.set_name_label", self._hosts[host], host)
            (pool,) = client.call("pool.get_all")
            delay = STORAGE_LOSS_DELAY.key, str(STORAGE_LOSS_DELAY_S)
            client.call("pool.add_to_other_config", pool, *delay)
            client.call("pool.add_to_other_config", pool, FAILBACK_DELAY.key, "0")
            client.call("pool.enable_ha", [], {"timeout": str(HA_TIMEOUT_S)})
            for guest in GUESTS:
                priority = RESTART if guest.is_protected else ""
                self._guests[guest.name] = self._create_guest(client, guest.name, priority)
            # The hosts share a kernel, so their free memory would not steer a restart there.
            client.call("VM.set_affinity", self._guests["victim"].ref, self._hosts[FAULTY_HOST])
            client.call("pool.set_ha_host_failures_to_tolerate", pool, "1")
        self._place_guests()
        time.sleep(WARM_UP_S)  # Agents do not probe a new SR or network immediately.
        self._permanent_alerts = {(x.name, x.about) for x in self.active_alerts()}

    def _create_guest(self, client: PoolClient, name: str, priority: str = "") -> RealGuest:
        boot = {"PV_kernel": GUEST_KERNEL, "PV_args": f"vmpool.mark={name}"}
        vm = client.call("VM.create", vm_record(name, ha_restart_priority=priority, **boot))
        sr = client.call("pool.get_default_SR", *client.call("pool.get_all"))
        disk = {"name_label": name, "SR": sr, "virtual_size": str(DISK_BYTES), "type": "user"}
        options = {"sharable": False, "read_only": False, "other_config": {}}
        vdi = client.call("VDI.create", disk | options)
        device = {
            "VM": vm,
            "qos_algorithm_type": "",
            "qos_algorithm_params": {},
            "other_config": {},
        }
        drive = {"VDI": vdi, "userdevice": "0", "mode": "RW", "type": "Disk"}
        client.call("VBD.create", device | drive | {"bootable": True, "empty": False})
        networks = client.call("network.get_all_records")
        (network,) = (ref for ref, x in networks.items() if x["bridge"] == BRIDGE)
        nic = {"device": "0", "network": network, "MAC": "", "MTU": "1500"}
        client.call("VIF.create", device | nic)
        (image,) = self._all[0].export.rglob(client.call("VDI.get_location", vdi))
        return RealGuest(vm, client.call("VM.get_uuid", vm), image)

    def _place_guests(self) -> None:
        """Start each guest on its own host, and shut down all other VMs."""
        homes = {self._guests[x.name].ref: self._hosts[x.host] for x in GUESTS}
        with client_of(self._all) as client:
            for ref, vm in client.call("VM.get_all_records").items():
                if vm["is_control_domain"] or vm["resident_on"] == homes.get(ref):
                    continue
                if vm["power_state"] != "Halted":
                    client.call("VM.hard_shutdown", ref)
                if ref in homes:
                    client.call("VM.start_on", ref, homes[ref], False, False)

    def reset(self) -> None:
        """Restore the state before the first cell, or raise AssertionError or ClientError."""
        for machine in self._all:
            if not machine.is_on:
                machine.boot()
        until(self._is_healthy, what="the pool has recovered", timeout_s=RECOVERY_TIMEOUT_S)
        self._place_guests()
        self._observer = self._observer_of_running(self._guests)
        until(self._is_healthy, what="no alert is active", timeout_s=RECOVERY_TIMEOUT_S)

    def _is_healthy(self) -> bool:
        return not self.active_alerts() and self._is_complete()

    def _is_complete(self) -> bool:
        with suppress(ClientError):
            masters = self.alert_client.call("pool.get_masters").values()
            hosts = self.alert_client.call("host_metrics.get_all_records").values()
            is_replicated = all(x["log_store_state"] == "complete" for x in masters)
            return is_replicated and all(x["live"] for x in hosts)
        return False

    def _observer_of_running(self, guests: dict[str, RealGuest]) -> GuestObserver:
        """Return a new observer, once it has seen all these guests run."""
        observer = GuestObserver({x.network_namespace: y for y, x in self._machines.items()})
        until(
            lambda: all(x.running_on for x in observer.observe(guests).values()),
            what=f"{', '.join(guests)} run",
            timeout_s=START_TIMEOUT_S,
            interval_min_s=0.2,
        )
        return observer

    def run(self, real: RealCell) -> tuple[CellResult, str]:
        """Run a cell after `reset`, and end its faults. Return its result, and the pool's logs."""
        self._inject, began_at, old_alerts = real.inject, time.time(), set(self._alerts)
        result = CellResult()
        try:
            with ExitStack() as stack:
                for faults in self._faults.values():
                    stack.push(faults)
                result = asyncio.run(run_cell(real.cell, self, duration_s=real.duration_s))
        except Exception:  # noqa: BLE001 - the other cells must still run
            result.problems.append(traceback.format_exc())
        alerts = [x for ref, x in self._alerts.items() if ref not in old_alerts]
        result.problems += (x["body"] for x in alerts if x["name"] == catalog.INTERNAL_ERROR.name)
        lines = [f"{x['timestamp']} {x['name']} ({x['status']}): {x['body']}" for x in alerts]
        lines.append(f"Alerts that were active before the first cell: {self._permanent_alerts}")
        return result, "\n".join((*lines, *sorted(self._service_logs(began_at))))

    def _service_logs(self, since: float) -> Iterator[str]:
        units = ("--unit=vmpool-*", "--unit=libvirtd")
        for machine in (x for x in self._all if x.is_on):
            options = (f"--since=@{since:.0f}", "--output=short-precise", "--quiet")
            yield from machine.command("journalctl", *units, *options).splitlines()

    async def inject(self, fault: DependencyFault, host: str) -> None:
        """Begin the fault of the current cell."""
        self._faults[host].enter_context(self._inject(self._machines[host]))

    async def repair(self, fault: DependencyFault, host: str) -> None:
        """End the fault of the current cell."""
        self._faults[host].close()

    async def set_power(self, host: str, *, is_on: bool) -> None:
        """Boot or kill a machine. That needs no thread, with which the machine would end."""
        (self._machines[host].boot if is_on else self._machines[host].stop)()

    async def start_new_vm(self, host: str) -> str:
        """Create a VM, and wait until it writes its disk on the host. Return the error, or ""."""
        name = f"new{next(self._numbers)}"
        try:
            with client_of(self._all) as client:
                guest = self._create_guest(client, name)
                until(
                    lambda: _try_start(client, guest.ref, self._hosts[host]),
                    what="the host offers its memory",
                    timeout_s=START_TIMEOUT_S,
                    interval_min_s=ALERT_POLL_INTERVAL_S,
                )
            self._observer_of_running({name: guest})
        except (ClientError, AssertionError) as error:
            return repr(error)
        return ""

    async def guests(self) -> dict[str, GuestState]:
        """Return the state of the guests according to the kernel."""
        return self._observer.observe(self._guests)

    async def alerts(self) -> list[ActiveAlert]:
        """Return the active alerts that can be resolved."""
        return self.active_alerts()

    def active_alerts(self) -> list[ActiveAlert]:
        """Return the result of `alerts` without an event loop."""
        return [
            ActiveAlert(x["name"], x["about"], x["body"])
            for x in self._alerts.values()
            if x["status"] == "active" and (x["name"], x["about"]) not in self._permanent_alerts
            if catalog.ALERT_TYPES[x["name"]].kind is Kind.CONDITION
        ]


def _try_start(client: PoolClient, vm: str, host: str) -> bool:
    try:
        client.call("VM.start_on", vm, host, False, False)
    except ApiError as error:
        if error.code != "HOST_NOT_ENOUGH_FREE_MEMORY":
            raise
        return False
    return True
