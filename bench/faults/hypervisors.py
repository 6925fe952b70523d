"""Observes and controls the hosts' hypervisors directly, bypassing the agents.

An observation must take only milliseconds and never block. If a libvirtd is frozen or dead, its
last known guests count for as long as their QEMU processes exist.
"""

import signal
import time
from pathlib import Path
from typing import Any, Final, Protocol

from deploy.lab.guest import build_guest
from deploy.lab.hosts import Lab, LabHost
from host_agent.core.domains.xml import NAME_PREFIX, read_metadata
from host_agent.shell.simulated.fabric import SimulatedFabric
from host_agent.shell.simulated.fabric_store import DirectoryStore
from shared.protocol.messages import DomainState
from tests.support.vms import vm_record
from vmpool.simulator.checks.log_checks import Guest

MEMORY: Final = str(96 << 20)
# The time allowed for a poll in progress to finish before a libvirtd is frozen.
POLL_DURATION_S_MAX: Final = 0.3
ActiveDomain = tuple[str, str, int, int]  # host, VM UUID, libvirt state, incarnation


class Hypervisors(Protocol):
    """The hypervisors of all hosts."""

    def running(self) -> set[Guest]:
        """Return the guests that are executing, without paused and frozen ones."""
        ...

    def guests(self) -> list[Guest]:
        """Return all guests with their states. Call this only while the pool is idle."""
        ...

    def cut_power(self, host: str) -> None:
        """Kill the host's hypervisor and guests, as a power failure would."""
        ...

    def restore_power(self, host: str) -> None:
        """Start the host's hypervisor, but not its agent."""
        ...

    def kill_daemon(self, host: str) -> None:
        """Kill the host's libvirtd; guests keep running. `restore_power` starts it again."""
        ...

    def freeze_daemon(self, host: str) -> None:
        """Freeze the host's libvirtd with SIGSTOP."""
        ...

    def thaw_daemon(self, host: str) -> None:
        """Resume the host's frozen libvirtd."""
        ...

    def drop_incomplete_domains(self, host: str) -> list[str]:
        """Remove the domains that libvirtd could not destroy, and return their names.

        The host's libvirtd must be stopped.
        """
        ...

    def new_vm_record(self) -> dict[str, Any]:
        """Return a record for VM.create that describes a VM which these hosts can run."""
        ...


class SimulatedHosts:
    """The simulated hypervisors of all hosts. They do not support libvirtd faults."""

    def __init__(self, data: Path) -> None:
        self._store = DirectoryStore(data / "fabric")
        self._fabric = SimulatedFabric(self._store)

    def running(self) -> set[Guest]:
        # Do not take the fabric's lock, which a frozen agent may hold.
        return {
            Guest(host, domain.config.vm_uuid, domain.config.incarnation)
            for host in self._store.hosts()
            for domain in self._store.domains(host)
            if domain.state is DomainState.RUNNING
            and not domain.is_frozen
            and not domain.comes_from
            and not domain.is_undecided
        }

    def guests(self) -> list[Guest]:
        return [
            Guest(x.host, x.vm_uuid, x.incarnation, x.state) for x in self._fabric.running_guests()
        ]

    def cut_power(self, host: str) -> None:
        self._fabric.kill_host(host)

    def restore_power(self, host: str) -> None:
        self._fabric.revive_host(host)

    def kill_daemon(self, host: str) -> None:
        raise AssertionError(f"{host} has no libvirtd; this fault requires --hypervisor lab")

    def freeze_daemon(self, host: str) -> None:
        self.kill_daemon(host)

    def thaw_daemon(self, host: str) -> None:
        self.kill_daemon(host)

    def drop_incomplete_domains(self, host: str) -> list[str]:
        self.kill_daemon(host)
        return []

    def new_vm_record(self) -> dict[str, Any]:
        return vm_record("")


class LabHosts:
    """The hypervisors of lab hosts, which run libvirtd and QEMU."""

    def __init__(self, lab: Lab, data: Path) -> None:
        import libvirt

        libvirt.registerErrorHandler(lambda *_: None, None)
        self._libvirt = libvirt
        self._lab, self._kernels = lab, data / "kernel"
        self._connections: dict[str, Any] = {}
        self._incarnations: dict[tuple[str, str, int], int] = {}
        self._last_domains: dict[str, list[ActiveDomain]] = {}
        self._frozen_hosts: set[str] = (
            set()
        )  # hosts with a frozen libvirtd, which would block calls

    def running(self) -> set[Guest]:
        return {
            Guest(host, vm_uuid, incarnation)
            for host, vm_uuid, state, incarnation in self._active_domains()
            # libvirt reports a guest as running although self-fencing has stopped its process.
            if self._is_running(state) and _is_qemu_executing(self._host(host), vm_uuid)
        }

    def _is_running(self, state: int) -> bool:
        """A sleeping guest counts as running, because it can wake at any time."""
        return state in {self._libvirt.VIR_DOMAIN_RUNNING, self._libvirt.VIR_DOMAIN_PMSUSPENDED}

    def guests(self) -> list[Guest]:
        return [
            Guest(
                host,
                vm_uuid,
                incarnation,
                DomainState.RUNNING if self._is_running(state) else DomainState.PAUSED,
            )
            for host, vm_uuid, state, incarnation in self._active_domains()
        ]

    def _active_domains(self) -> list[ActiveDomain]:
        return [found for host in self._lab.hosts for found in self._active_domains_on(host)]

    def _active_domains_on(self, host: LabHost) -> list[ActiveDomain]:
        libvirt = self._libvirt
        socket = host.directory / "run/libvirt/libvirt-sock"
        if host.name in self._frozen_hosts:
            return self._surviving_domains(host)
        try:
            # Use the Unix socket, because a broken network connection would go unnoticed.
            connection = self._connections.get(host.name) or libvirt.open(
                f"qemu+unix:///system?socket={socket}"
            )
            self._connections[host.name] = connection
            domains = connection.listAllDomains(libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE)
            self._last_domains[host.name] = [
                (host.name, each.UUIDString(), each.state()[0], self._incarnation(host, each))
                for each in domains
            ]
        except libvirt.libvirtError:
            self._clear_cache(host.name)
            return self._surviving_domains(host)
        return self._last_domains[host.name]

    def _surviving_domains(self, host: LabHost) -> list[ActiveDomain]:
        """Return the domains from libvirtd's last response whose QEMU process still exists."""
        return [x for x in self._last_domains.get(host.name, []) if _qemu_state(host, x[1])]

    def _clear_cache(self, host: str) -> None:
        """Drop a host's connection and cached incarnations, as a new libvirtd reuses IDs."""
        self._connections.pop(host, None)
        self._incarnations = {k: v for k, v in self._incarnations.items() if k[0] != host}

    def _incarnation(self, host: LabHost, domain: Any) -> int:
        """Return a domain's incarnation, cached while it runs."""
        key = (host.name, domain.UUIDString(), domain.ID())
        if key not in self._incarnations:
            metadata = read_metadata(domain.XMLDesc())
            self._incarnations[key] = metadata.incarnation if metadata else 0
        return self._incarnations[key]

    def _host(self, name: str) -> LabHost:
        return next(host for host in self._lab.hosts if host.name == name)

    def cut_power(self, host: str) -> None:
        self._lab.kill_host(self._host(host))

    def restore_power(self, host: str) -> None:
        self._lab.start_host(self._host(host))

    def kill_daemon(self, host: str) -> None:
        self._lab.kill_libvirtd(self._host(host))

    def freeze_daemon(self, host: str) -> None:
        self._frozen_hosts.add(host)
        time.sleep(POLL_DURATION_S_MAX)
        self._lab.signal_libvirtd(self._host(host), signal.SIGSTOP)

    def thaw_daemon(self, host: str) -> None:
        self._lab.signal_libvirtd(self._host(host), signal.SIGCONT)
        self._frozen_hosts.discard(host)

    def drop_incomplete_domains(self, host: str) -> list[str]:
        return self._lab.drop_incomplete_domains(self._host(host))

    def new_vm_record(self) -> dict[str, Any]:
        bounds = ("static_max", "dynamic_max", "dynamic_min", "static_min")
        memory = {f"memory_{bound}": MEMORY for bound in bounds}
        return vm_record("", **memory, PV_kernel=str(build_guest(self._kernels)))


def _is_qemu_executing(host: LabHost, vm_uuid: str) -> bool:
    return _qemu_state(host, vm_uuid) not in {"", "T"}


def _qemu_state(host: LabHost, vm_uuid: str) -> str:
    """Return the state letter of the VM's QEMU process, or "" if it has ended or been killed.

    A stopped process that is killed leaves the state "T" while it exits.
    """
    try:
        pid = int((host.directory / f"run/libvirt/qemu/{NAME_PREFIX}{vm_uuid}.pid").read_text())
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError, ValueError:
        return ""
    status = {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}
    is_killed = int(status["ShdPnd"], 16) & (1 << (signal.SIGKILL - 1))
    return "" if is_killed or status["State"].startswith("Z") else status["State"][0]
