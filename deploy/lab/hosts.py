"""Runs several real libvirt hosts on one machine, which can be killed, frozen and disconnected.

A host is a network namespace on a bridge, with a holder process that keeps its own mounts and host
name, and a libvirtd. `Lab.argv_in` returns the command line to run other programs on it. All calls
block for a limited time; from asyncio use `asyncio.to_thread`.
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

from deploy.lab import network as wires
from deploy.lab.host_files import forget_volatile_state, write_host_files
from deploy.lab.network import LabNetwork
from deploy.lab.preflight import LabFailed, LabUnavailable, lab_unavailable_reason, require_root
from deploy.lab.processes import command_of, kill_all, processes_in, signal_all, wait_until
from host_agent.shell.qemu.accelerator import probe_accelerator

HOSTS_MAX: Final = 64

_HOLDER: Final = Path(__file__).with_name("holder.sh")
_REAPER: Final = Path(__file__).with_name("reaper.py")
_KVM: Final = Path("/dev/kvm")
_STATE_FILE: Final = "lab.json"
# Each host mounts its own folders over these, which would hide a data folder below them.
_HIDDEN: Final = (
    "/run",
    "/etc/libvirt",
    "/var/lib/libvirt",
    "/var/log/libvirt",
    "/var/cache/libvirt",
)
# Programs on a host do not inherit the caller's environment.
_ENVIRONMENT: Final = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "LC_ALL": "C.UTF-8",
}
_HOLDER_S_MAX: Final = 10.0
_LIBVIRTD_S_MAX: Final = 60.0
_ANSWER_S_MAX: Final = 5.0


def default_cache() -> Path:
    """Return this user's cache for all labs: the guest's kernel, QEMU's capabilities, and whether KVM works."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "vmpool-lab"


def lab_accelerator() -> str:
    """Return what runs a lab's guests, kvm or tcg. It is tried once for each time that KVM is loaded, not by every host."""
    if not _KVM.exists():
        return "tcg"
    kept = default_cache() / f"accelerator-{_KVM.stat().st_ctime_ns}"
    if not (kept.exists() and kept.read_text()):
        found = probe_accelerator()
        kept.parent.mkdir(parents=True, exist_ok=True)
        kept.write_text(found)
    return kept.read_text()


@dataclass(frozen=True, slots=True, kw_only=True)
class LabConfig:
    """The configuration of a lab; `cache` is shared by all labs and kept."""

    data: Path
    hosts: int = 3
    name: str = "vmpool"
    cache: Path = field(default_factory=default_cache)


@dataclass(frozen=True, slots=True, kw_only=True)
class LabHost:
    """One host of the lab."""

    index: int
    name: str
    uuid: str
    address: str
    netns: str
    folder: Path
    libvirt_uri_local: str = "qemu:///system"

    @property
    def migrate_uri(self) -> str:
        """The URI for migrations to this host."""
        return f"qemu+tcp://{self.address}/system"


@dataclass(frozen=True, slots=True)
class Lab:
    """A lab on this machine, which runs until `down`; the object itself holds no resources."""

    config: LabConfig

    @classmethod
    def up(cls, config: LabConfig) -> Self:
        """Start the lab, or the dead hosts of a running one."""
        if reason := lab_unavailable_reason():
            raise LabUnavailable(reason)
        config = _checked(config)
        lab = cls(config)
        lab._claim()
        was_alive = any(lab._holder_pid(host) is not None for host in lab.hosts)
        try:
            lab._build()
        except BaseException:
            # Guests of a lab that was up before survive a failed repair.
            if not was_alive:
                lab.down()
            raise
        return lab

    @classmethod
    def open(cls, data: Path) -> Self:
        """Return the lab in this data folder."""
        state = data.resolve() / _STATE_FILE
        try:
            stored = json.loads(state.read_text())
        except FileNotFoundError as error:
            raise LabUnavailable(f"There is no lab in {data}: bring one up first.") from error
        return cls(
            LabConfig(
                data=data.resolve(),
                hosts=stored["hosts"],
                name=stored["name"],
                cache=Path(stored["cache"]),
            )
        )

    def down(self) -> None:
        """Stop and remove the lab, or what a crashed one has left; logs and disks are kept."""
        require_root()
        for host in self.hosts:
            kill_all(partial(self._processes, host), what=host.name)
            wires.disconnect_host(self.network, host.index)
        wires.disconnect_bridge(self.network)
        for host in self.hosts:
            forget_volatile_state(host.folder)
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
        """A folder at the same path on every host and on the machine itself."""
        return self.config.data / "shared"

    def argv_in(self, host: LabHost, argv: Sequence[str]) -> list[str]:
        """Return the command line that runs a program on a host, in the folder /; use absolute paths."""
        holder = self._holder_pid(host)
        if holder is None:
            raise LabFailed(f"{host.name} is not up.")
        return ["nsenter", "--target", str(holder), "--net", "--mount", "--uts", "--", *argv]

    def answers(self, host: LabHost) -> bool:
        """Return whether the host's libvirtd answers."""
        if self._holder_pid(host) is None:
            return False
        argv = self.argv_in(host, ["virsh", "--connect", host.libvirt_uri_local, "hostname"])
        try:
            return _run(argv, seconds_max=_ANSWER_S_MAX).returncode == 0
        except subprocess.TimeoutExpired:
            return False

    def certify(self, host: LabHost, certificates: Path) -> None:
        """Give the host these files as its /etc/pki, where libvirt and QEMU look for certificates."""
        shutil.copytree(certificates, host.folder / "pki", dirs_exist_ok=True)

    def start_host(self, host: LabHost) -> None:
        """Start the host's libvirtd, unless it answers, and wait until it does."""
        if self.answers(host):
            return
        reaper = [sys.executable, "-I", "-S", str(_REAPER)]
        argv = self.argv_in(host, [*reaper, "libvirtd", "--daemon", "--listen"])
        try:
            started = _run(argv, seconds_max=_LIBVIRTD_S_MAX)
        except subprocess.TimeoutExpired as error:
            raise LabFailed(f"libvirtd of {host.name} does not become ready.") from error
        if started.returncode != 0:
            raise LabFailed(f"libvirtd of {host.name} did not start: {started.stderr.strip()}")
        wait_until(
            partial(self.answers, host),
            seconds_max=_LIBVIRTD_S_MAX,
            what=f"libvirtd of {host.name} answers (see {host.folder / 'log/libvirtd.log'})",
        )

    def kill_host(self, host: LabHost) -> None:
        """Cut the host's power: all its processes are killed, its disks are kept."""
        kill_all(self._programs(host), what=host.name)
        forget_volatile_state(host.folder)

    def kill_libvirtd(self, host: LabHost) -> None:
        """Kill only the host's libvirtd; its guests keep running."""
        kill_all(partial(self._libvirtd_of, host), what=f"libvirtd of {host.name}")

    def signal_libvirtd(self, host: LabHost, number: signal.Signals) -> None:
        """Send a signal to the host's libvirtd only."""
        signal_all(partial(self._libvirtd_of, host), number)

    def drop_incomplete_domains(self, host: LabHost) -> list[str]:
        """While libvirtd is dead, remove the domains that it had only begun to start, and return their names.

        The next libvirtd could not end them: docs/how-to/runbook/domain-kept.md.
        """
        commands = " ".join(word for pid in self.programs_on(host) for word in command_of(pid))
        incomplete = [
            status
            for status in sorted((host.folder / "run/libvirt/qemu").glob("*.xml"))
            if " pid='0'>" in status.read_text() and f"guest={status.stem}," not in commands
        ]
        for status in incomplete:
            status.unlink()
            status.with_suffix(".pid").unlink(missing_ok=True)
        return [status.stem for status in incomplete]

    def _libvirtd_of(self, host: LabHost) -> frozenset[int]:
        return frozenset(p for p in self.programs_on(host) if command_of(p)[:1] == ["libvirtd"])

    def freeze_host(self, host: LabHost) -> None:
        """Pause all processes on the host."""
        signal_all(self._programs(host), signal.SIGSTOP)

    def thaw_host(self, host: LabHost) -> None:
        """Continue a frozen host."""
        signal_all(self._programs(host), signal.SIGCONT)

    def partition_host(self, host: LabHost) -> None:
        """Disconnect the host's network cable."""
        wires.set_cable(self.network, host.index, state="down")

    def heal_host(self, host: LabHost) -> None:
        """Reconnect the host's network cable."""
        wires.set_cable(self.network, host.index, state="up")

    def programs_on(self, host: LabHost) -> frozenset[int]:
        """Return the processes on a host: its libvirtd, its guests and all others."""
        return self._processes(host) - {self._holder_pid(host)}

    def _programs(self, host: LabHost) -> Callable[[], frozenset[int]]:
        return partial(self.programs_on, host)

    def _processes(self, host: LabHost) -> frozenset[int]:
        netns = self.network.netns_path(host.index)
        return processes_in(netns=netns, run_folder=host.folder / "run")

    def _host(self, index: int) -> LabHost:
        return LabHost(
            index=index,
            name=f"host{index}",
            uuid=str(uuid.uuid5(uuid.NAMESPACE_URL, f"{self.config.data.as_uri()}#{index}")),
            address=self.network.address(index),
            netns=self.network.netns(index),
            folder=self.config.data / f"host{index}",
        )

    def _holder_pid(self, host: LabHost) -> int | None:
        pid_file = host.folder / "holder.pid"
        try:
            pid = int(pid_file.read_text())
        except (FileNotFoundError, ValueError):
            return None
        # The number may have been reused.
        return pid if command_of(pid) == _holder_command(pid_file) else None

    def _claim(self) -> None:
        """Reserve the lab's name and data folder; raise if another running lab uses one of them."""
        state = self.config.data / _STATE_FILE
        if state.exists() and (existing := Lab.open(self.config.data)).config != self.config:
            raise LabUnavailable(
                f"{self.config.data} holds the lab {existing.config.name!r} with"
                f" {existing.config.hosts} hosts: take it down first."
            )
        owner = wires.owner_of(self.network)
        if owner is not None and owner != str(self.config.data):
            self._evict(Path(owner))
        wires.refuse_taken_subnet(self.network)
        self.shared.mkdir(parents=True, exist_ok=True)
        # Before anything is created, so that `open` and `down` find what a crash leaves.
        config = self.config
        stored = {"name": config.name, "hosts": config.hosts, "cache": str(config.cache)}
        state.write_text(json.dumps(stored))

    def _evict(self, owner: Path) -> None:
        """Remove what a crashed lab with the same network has left; raise if it still runs."""
        remains = Lab(LabConfig(data=owner, hosts=HOSTS_MAX, name=self.config.name))
        lives = any(remains._processes(host) for host in remains.hosts)
        if lives and (owner / _STATE_FILE).exists():
            raise LabUnavailable(
                f"The lab in {owner} has the network {self.network.bridge}: give this one another"
                f" name, or run: vmpool lab down --data {owner}"
            )
        remains.down()

    @property
    def _libvirt_cache(self) -> Path:
        return self.config.cache / "libvirt"

    def _build(self) -> None:
        self._libvirt_cache.mkdir(parents=True, exist_ok=True)
        wires.connect_bridge(self.network, self.config.data)
        for host in self.hosts:
            if self._holder_pid(host) is None:
                self._make_host(host)
        # In parallel, as each libvirtd uses one CPU while it starts.
        with ThreadPoolExecutor(max_workers=os.cpu_count()) as pool:
            list(pool.map(self.start_host, self.hosts))
        # On a machine's first lab libvirt asks QEMU for what it can do, which takes seconds. Done
        # here, once for all hosts, it does not hide in the first start or migration of a guest.
        first = self.hosts[0]
        argv = self.argv_in(first, ["virsh", "--connect", first.libvirt_uri_local, "capabilities"])
        _run(argv, seconds_max=_LIBVIRTD_S_MAX)

    def _make_host(self, host: LabHost) -> None:
        kill_all(partial(self._processes, host), what=f"what was {host.name}")
        wires.connect_host(self.network, host.index)
        wires.add_guest_bridge(self.network, host.index)
        write_host_files(
            host.folder,
            uuid=host.uuid,
            address=host.address,
            addresses_by_name={other.name: other.address for other in self.hosts},
        )
        forget_volatile_state(host.folder)
        self._start_holder(host)

    def _start_holder(self, host: LabHost) -> None:
        inside = ["sh", str(_HOLDER), str(host.folder), host.name, str(self._libvirt_cache)]
        # setsid --fork makes the machine's init the parent, which reaps the holder.
        # slave: unmounting a namespace outside takes effect here, but mounts here stay local.
        argv = [
            *("setsid", "--fork"),
            *("nsenter", f"--net={self.network.netns_path(host.index)}"),
            *("unshare", "--mount", "--uts", "--propagation", "slave"),
            *inside,
        ]
        log = host.folder / "holder.log"
        with log.open("wb") as output:
            subprocess.run(
                argv,
                check=True,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=_ENVIRONMENT,
                timeout=_HOLDER_S_MAX,
            )
        wait_until(
            lambda: self._holder_pid(host) is not None,
            seconds_max=_HOLDER_S_MAX,
            what=f"{host.name} stands (see {log})",
        )


def _holder_command(pid_file: Path) -> list[str]:
    return ["tail", "-f", str(pid_file)]


def _checked(config: LabConfig) -> LabConfig:
    """Return the configuration with resolved paths; raise if it is invalid."""
    data, cache = config.data.resolve(), config.cache.resolve()
    if not 1 <= config.hosts <= HOSTS_MAX:
        raise LabUnavailable(f"A lab has 1 to {HOSTS_MAX} hosts, not {config.hosts}.")
    if any(data.is_relative_to(hidden) for hidden in _HIDDEN):
        raise LabUnavailable(f"{data} would be invisible in the hosts: use another data folder.")
    return replace(config, data=data, cache=cache)


def _run(argv: list[str], *, seconds_max: float) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        argv,
        check=False,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        env=_ENVIRONMENT,
        timeout=seconds_max,
    )
