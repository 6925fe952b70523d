"""Runs several real libvirt hosts on one machine, with fault injection.

A host consists of a network namespace on a bridge, a libvirtd, and a holder process that keeps the
host's mount and UTS namespaces alive. Hosts can be killed, frozen and partitioned. `Lab.argv_in`
returns the command line that runs another program on a host.

All calls block, each with a timeout. From asyncio, use `asyncio.to_thread`.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final, Self

from deploy.lab import network as networking
from deploy.lab.host_files import clear_volatile_state, write_host_files
from deploy.lab.network import LabNetwork
from deploy.lab.preflight import LabFailed, LabUnavailable, lab_unavailable_reason, require_root
from deploy.lab.processes import command_of, kill_all, processes_in, signal_all, wait_until

HOSTS_MAX: Final = 64

_HOLDER: Final = Path(__file__).with_name("holder.sh")
_REAPER: Final = Path(__file__).with_name("reaper.py")
_STATE_FILE: Final = "lab.json"
# Each host mounts its own directories over these paths, which would hide a data directory there.
_HIDDEN_PATHS: Final = (
    "/run",
    "/etc/libvirt",
    "/var/lib/libvirt",
    "/var/log/libvirt",
    "/var/cache/libvirt",
)
# Processes on a host do not inherit the caller's environment.
_ENVIRONMENT: Final = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "LC_ALL": "C.UTF-8",
}
_HOLDER_TIMEOUT_S: Final = 10.0
_LIBVIRTD_TIMEOUT_S: Final = 60.0
_RESPONSE_TIMEOUT_S: Final = 5.0


def default_cache() -> Path:
    """Return the cache directory that all labs of this user share.

    It contains the guest's kernel and QEMU's capabilities.
    """
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "vmpool-lab"


@dataclass(frozen=True, slots=True, kw_only=True)
class LabConfig:
    """The configuration of a lab.

    Attributes:
        data: the directory for the lab's state and for the files of its hosts.
        hosts: the number of hosts.
        name: determines the lab's subnet and the names of its bridge and namespaces.
        cache: a directory that all labs share, and that outlives them.
    """

    data: Path
    hosts: int = 3
    name: str = "vmpool"
    cache: Path = field(default_factory=default_cache)


@dataclass(frozen=True, slots=True, kw_only=True)
class LabHost:
    """One host of a lab. `index` starts at 1, and `directory` contains the host's files."""

    index: int
    name: str
    uuid: str
    address: str
    netns: str
    directory: Path
    libvirt_uri_local: str = "qemu:///system"

    @property
    def migrate_uri(self) -> str:
        """The URI for migrations to this host."""
        return f"qemu+tcp://{self.address}/system"


@dataclass(frozen=True, slots=True)
class Lab:
    """A handle for a lab on this machine. The lab runs until `down` is called.

    The object itself holds no resources.
    """

    config: LabConfig

    @classmethod
    def up(cls, config: LabConfig) -> Self:
        """Start the lab, or restart the dead hosts of a lab that is already running.

        Raises:
            LabUnavailable: the machine cannot run the lab, or the configuration is invalid or in
                conflict with another lab.
            LabFailed: a host did not start.
        """
        if reason := lab_unavailable_reason():
            raise LabUnavailable(reason)
        config = _validate_config(config)
        lab = cls(config)
        lab._claim()
        was_alive = any(lab._holder_pid(host) is not None for host in lab.hosts)
        try:
            lab._start_all()
        except BaseException:
            # If the lab was already running, a failed repair must not kill its guests.
            if not was_alive:
                lab.down()
            raise
        return lab

    @classmethod
    def open(cls, data: Path) -> Self:
        """Return the existing lab in the data directory `data`, or raise LabUnavailable."""
        state = data.resolve() / _STATE_FILE
        try:
            stored = json.loads(state.read_text())
        except FileNotFoundError as error:
            raise LabUnavailable(
                f"There is no lab in {data}: start one with `vmpool lab up`."
            ) from error
        return cls(
            LabConfig(
                data=data.resolve(),
                hosts=stored["hosts"],
                name=stored["name"],
                cache=Path(stored["cache"]),
            )
        )

    def down(self) -> None:
        """Stop and remove the lab, or the remains of a crashed lab. Logs and disks remain."""
        require_root()
        for host in self.hosts:
            kill_all(partial(self._all_processes, host), name=host.name)
            networking.disconnect_host(self.network, host.index)
        networking.disconnect_bridge(self.network)
        for host in self.hosts:
            clear_volatile_state(host.directory)
        (self.config.data / _STATE_FILE).unlink(missing_ok=True)

    @property
    def network(self) -> LabNetwork:
        """The lab's network names and addresses."""
        return LabNetwork(self.config.name)

    @property
    def hosts(self) -> tuple[LabHost, ...]:
        """All hosts, host 1 first."""
        return tuple(self._host(index) for index in range(1, self.config.hosts + 1))

    @property
    def shared(self) -> Path:
        """A directory that has the same path on every host and on the machine itself."""
        return self.config.data / "shared"

    @property
    def libvirtd_argv(self) -> list[str]:
        """The command line that starts libvirtd when it runs on a host."""
        return [sys.executable, "-I", "-S", str(_REAPER), "libvirtd", "--daemon", "--listen"]

    def argv_in(self, host: LabHost, argv: Sequence[str]) -> list[str]:
        """Return the command line that runs `argv` on a host.

        The working directory there is /, so use absolute paths.

        Raises:
            LabFailed: the host's namespaces do not exist.
        """
        holder = self._holder_pid(host)
        if holder is None:
            raise LabFailed(f"{host.name} is not running.")
        return ["nsenter", "--target", str(holder), "--net", "--mount", "--uts", "--", *argv]

    def is_responding(self, host: LabHost) -> bool:
        """Return whether the host's libvirtd responds."""
        if self._holder_pid(host) is None:
            return False
        argv = self.argv_in(host, ["virsh", "--connect", host.libvirt_uri_local, "hostname"])
        try:
            return _run(argv, timeout_s=_RESPONSE_TIMEOUT_S).returncode == 0
        except subprocess.TimeoutExpired:
            return False

    def install_certificates(self, host: LabHost, certificates: Path) -> None:
        """Copy the directory `certificates` to the host's /etc/pki, for libvirt and QEMU."""
        shutil.copytree(certificates, host.directory / "pki", dirs_exist_ok=True)

    def start_host(self, host: LabHost) -> None:
        """Start the host's libvirtd and wait until it responds, unless it already does."""
        if self.is_responding(host):
            return
        argv = self.argv_in(host, self.libvirtd_argv)
        try:
            started = _run(argv, timeout_s=_LIBVIRTD_TIMEOUT_S)
        except subprocess.TimeoutExpired as error:
            raise LabFailed(f"libvirtd of {host.name} did not start in time.") from error
        if started.returncode != 0:
            raise LabFailed(f"libvirtd of {host.name} did not start: {started.stderr.strip()}")
        wait_until(
            partial(self.is_responding, host),
            timeout_s=_LIBVIRTD_TIMEOUT_S,
            description=f"libvirtd of {host.name} responds (see {host.directory}/log/libvirtd.log)",
        )

    def kill_host(self, host: LabHost) -> None:
        """Simulate a power cut: kill the host's processes and empty its /run. Disks remain."""
        kill_all(self._process_finder(host), name=host.name)
        clear_volatile_state(host.directory)

    def kill_libvirtd(self, host: LabHost) -> None:
        """Kill only the host's libvirtd; its guests keep running."""
        kill_all(partial(self._libvirtd_pids, host), name=f"libvirtd of {host.name}")

    def signal_libvirtd(self, host: LabHost, number: signal.Signals) -> None:
        """Send a signal to the host's libvirtd only."""
        signal_all(partial(self._libvirtd_pids, host), number)

    def drop_incomplete_domains(self, host: LabHost) -> list[str]:
        """Delete the state of domains whose start was interrupted, and return their names.

        Call this only while libvirtd is dead. The next libvirtd would be unable to destroy these
        domains (docs/how-to/runbook/domain-kept.md).
        """
        commands = " ".join(word for pid in self.processes_on(host) for word in command_of(pid))
        incomplete = [
            status
            for status in sorted((host.directory / "run/libvirt/qemu").glob("*.xml"))
            if " pid='0'>" in status.read_text() and f"guest={status.stem}," not in commands
        ]
        for status in incomplete:
            status.unlink()
            status.with_suffix(".pid").unlink(missing_ok=True)
        return [status.stem for status in incomplete]

    def _libvirtd_pids(self, host: LabHost) -> frozenset[int]:
        return frozenset(p for p in self.processes_on(host) if command_of(p)[:1] == ["libvirtd"])

    def freeze_host(self, host: LabHost) -> None:
        """Stop all processes on the host with SIGSTOP, until `thaw_host` is called."""
        signal_all(self._process_finder(host), signal.SIGSTOP)

    def thaw_host(self, host: LabHost) -> None:
        """Resume the processes of a frozen host."""
        signal_all(self._process_finder(host), signal.SIGCONT)

    def partition_host(self, host: LabHost) -> None:
        """Isolate the host by taking its network link down, until `heal_host` is called."""
        networking.set_cable(self.network, host.index, state="down")

    def heal_host(self, host: LabHost) -> None:
        """Bring the network link of a partitioned host back up."""
        networking.set_cable(self.network, host.index, state="up")

    def processes_on(self, host: LabHost) -> frozenset[int]:
        """Return the PIDs of a host's processes, such as libvirtd and guests.

        The holder process, which only keeps the host's namespaces alive, is excluded.
        """
        return self._all_processes(host) - {self._holder_pid(host)}

    def _process_finder(self, host: LabHost) -> Callable[[], frozenset[int]]:
        return partial(self.processes_on, host)

    def _all_processes(self, host: LabHost) -> frozenset[int]:
        """Return the PIDs of all of a host's processes, including the holder of its namespaces."""
        netns = self.network.netns_path(host.index)
        return processes_in(netns=netns, run_directory=host.directory / "run")

    def _host(self, index: int) -> LabHost:
        return LabHost(
            index=index,
            name=f"host{index}",
            uuid=str(uuid.uuid5(uuid.NAMESPACE_URL, f"{self.config.data.as_uri()}#{index}")),
            address=self.network.address(index),
            netns=self.network.netns(index),
            directory=self.config.data / f"host{index}",
        )

    def _holder_pid(self, host: LabHost) -> int | None:
        """Return the PID of the process that keeps the host's namespaces alive, or None."""
        pid_file = host.directory / "holder.pid"
        try:
            pid = int(pid_file.read_text())
        except FileNotFoundError, ValueError:
            return None
        # The PID may have been reused.
        return pid if command_of(pid) == _holder_command(pid_file) else None

    def _claim(self) -> None:
        """Reserve the lab's network and data directory, and write the lab's state file.

        A crashed lab that owns the same network is removed first.

        Raises:
            LabUnavailable: the directory, the network or its subnet is in use.
        """
        state = self.config.data / _STATE_FILE
        if state.exists() and (existing := Lab.open(self.config.data)).config != self.config:
            raise LabUnavailable(
                f"{self.config.data} already contains the lab {existing.config.name!r} with "
                f"{existing.config.hosts} hosts: take it down first."
            )
        owner = networking.bridge_owner(self.network)
        if owner is not None and owner != str(self.config.data):
            self._remove_crashed_lab(Path(owner))
        networking.assert_subnet_free(self.network)
        self.shared.mkdir(parents=True, exist_ok=True)
        # Write the state before creating anything, so that `open` and `down` work after a crash.
        config = self.config
        stored = {"name": config.name, "hosts": config.hosts, "cache": str(config.cache)}
        state.write_text(json.dumps(stored))

    def _remove_crashed_lab(self, owner: Path) -> None:
        """Remove the lab in the data directory `owner`, which uses this lab's network.

        Raises:
            LabUnavailable: that lab still has both processes and its state file.
        """
        other = Lab(LabConfig(data=owner, hosts=HOSTS_MAX, name=self.config.name))
        is_alive = any(other._all_processes(host) for host in other.hosts)
        if is_alive and (owner / _STATE_FILE).exists():
            raise LabUnavailable(
                f"The lab in {owner} already uses the network {self.network.bridge}: give this "
                f"lab another name, or run: vmpool lab down --data {owner}"
            )
        other.down()

    @property
    def _libvirt_cache(self) -> Path:
        return self.config.cache / "libvirt"

    def _start_all(self) -> None:
        """Create the bridge and the missing hosts, and start libvirtd on every host."""
        self._libvirt_cache.mkdir(parents=True, exist_ok=True)
        networking.connect_bridge(self.network, self.config.data)
        for host in self.hosts:
            if self._holder_pid(host) is None:
                self._create_host(host)
        # In parallel, as each libvirtd uses one CPU while it starts.
        with ThreadPoolExecutor(max_workers=os.cpu_count()) as pool:
            list(pool.map(self.start_host, self.hosts))
        # In a machine's first lab, libvirt probes QEMU's capabilities, which takes seconds. Do it
        # here, once for all hosts, so that it does not delay the first start or migration of a
        # guest.
        first = self.hosts[0]
        argv = self.argv_in(first, ["virsh", "--connect", first.libvirt_uri_local, "capabilities"])
        _run(argv, timeout_s=_LIBVIRTD_TIMEOUT_S)

    def _create_host(self, host: LabHost) -> None:
        """Create a host's network, files and namespaces, after killing its old processes."""
        kill_all(partial(self._all_processes, host), name=f"the previous {host.name}")
        networking.connect_host(self.network, host.index)
        networking.add_guest_bridge(self.network, host.index)
        write_host_files(
            host.directory,
            uuid=host.uuid,
            address=host.address,
            addresses_by_name={other.name: other.address for other in self.hosts},
        )
        clear_volatile_state(host.directory)
        self._start_holder(host)

    def _start_holder(self, host: LabHost) -> None:
        """Start holder.sh in new namespaces for the host, and wait until they are ready."""
        inside = ["sh", str(_HOLDER), str(host.directory), host.name, str(self._libvirt_cache)]
        # setsid --fork makes the machine's init the parent, which reaps the holder.
        # slave: unmounting a namespace outside takes effect here, but mounts here stay local.
        argv = [
            *("setsid", "--fork"),
            *("nsenter", f"--net={self.network.netns_path(host.index)}"),
            *("unshare", "--mount", "--uts", "--propagation", "slave"),
            *inside,
        ]
        log = host.directory / "holder.log"
        with log.open("wb") as output:
            subprocess.run(
                argv,
                check=True,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=_ENVIRONMENT,
                timeout=_HOLDER_TIMEOUT_S,
            )
        wait_until(
            lambda: self._holder_pid(host) is not None,
            timeout_s=_HOLDER_TIMEOUT_S,
            description=f"the namespaces of {host.name} are ready (see {log})",
        )


def _holder_command(pid_file: Path) -> list[str]:
    return ["tail", "-f", str(pid_file)]


def _validate_config(config: LabConfig) -> LabConfig:
    """Return the configuration with absolute paths. Raise LabUnavailable if it is invalid."""
    data, cache = config.data.resolve(), config.cache.resolve()
    if not 1 <= config.hosts <= HOSTS_MAX:
        raise LabUnavailable(f"A lab must have 1 to {HOSTS_MAX} hosts, not {config.hosts}.")
    if any(data.is_relative_to(hidden) for hidden in _HIDDEN_PATHS):
        raise LabUnavailable(
            f"{data} would be hidden by the hosts' mounts: use another data directory."
        )
    return replace(config, data=data, cache=cache)


def _run(argv: list[str], *, timeout_s: float) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        argv,
        check=False,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        env=_ENVIRONMENT,
        timeout=timeout_s,
    )
