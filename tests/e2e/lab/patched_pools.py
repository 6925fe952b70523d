"""Installed machines with writing guests, whose only package source is a test's repository."""

import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from shared.storage.drivers.directory import mount_point_of
from tests.e2e.lab.installed_pools import SHARE
from tests.e2e.lab.pools import START_S_MAX, client_of, hosts_with_storage, is_replicated, live
from tests.e2e.lab.updates import boot_and_install
from tests.support.apt_repository import SECURITY, AptRepository
from tests.support.lab.booted import BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.lab.recorder import CONSOLES, KERNELS, MIB, install_recorder
from tests.support.linux.san_pool import CheckingGuest
from tests.support.pool import until
from vmpool.client.errors import ClientError

RUN_S_MAX: Final = 1_500.0
LIBRARY, BOOT_PART, LIBVIRT = "libpatched", "boot-part", "libvirt-daemon-system"
REQUEST_REBOOT: Final = f"touch /run/reboot-required; echo {BOOT_PART} >/run/reboot-required.pkgs"
# What dpkg does to a running program.
REPLACE_QEMU: Final = 'q=/usr/bin/qemu-system-x86_64; cp -p "$q" "$q.new"; mv "$q.new" "$q"'


@dataclass
class PatchedPool:
    """The machines, and the guest that began on each of them, by the machine's name."""

    machines: Sequence[BootedMachine]
    repository: AptRepository
    guests: dict[str, CheckingGuest] = field(default_factory=dict)
    # The names of the machines that have rebooted, in order.
    reboots: list[str] = field(default_factory=list)

    def call(self, method: str, *parameters: Any) -> Any:
        def attempt() -> list[Any]:
            with suppress(ClientError), client_of(self.machines) as client:
                return [client.call(method, *parameters)]
            return []

        return until(attempt, what=f"{method} succeeds", timeout_s=START_S_MAX)[0]

    def run_state(self) -> dict[str, str]:
        """Return the pool's `software_update`, or {"step": ""} while there is no leader."""
        with suppress(ClientError), client_of(self.machines) as client:
            return dict(client.call("pool.get_software_update", *client.call("pool.get_all")))
        return {"step": ""}

    def start_run(self, *options: str) -> str:
        """Start `vmpool pool patch`, leave it once the run has begun, and return its output."""
        log = self.machines[0].shared / "patch.log"
        argv = self.machines[0].argv(
            "env", "PYTHONUNBUFFERED=1", "vmpool", "pool", "patch", "--yes", *options
        )
        with log.open("w") as output, subprocess.Popen(argv, stdout=output, stderr=output) as cli:

            def has_begun() -> bool:
                run = self.run_state()
                if run.get("patch") == "install" and "error" not in run:
                    return True
                assert cli.poll() is None, log.read_text()
                return False

            try:
                until(has_begun, what="the run has begun", timeout_s=RUN_S_MAX)
            finally:
                # nsenter has forked the command into the machine.
                with suppress(OSError):
                    for pid in Path(f"/proc/{cli.pid}/task/{cli.pid}/children").read_text().split():
                        os.kill(int(pid), signal.SIGKILL)
        return log.read_text()

    def await_run(
        self, *, boots: bool = True, on_step: Callable[[str], None] = lambda _step: None
    ) -> str:
        """Wait for the end of the run, and return its error or "". `boots` completes reboots."""
        steps = [""]

        def has_ended() -> list[str]:
            for machine in (x for x in self.machines if boots and x.is_off):
                self.reboots.append(machine.name)
                machine.boot()
            run = self.run_state()
            if (step := run.get("step", "")) not in steps:
                steps.append(step)
                print(step, flush=True)  # noqa: T201 - for the report of a failed test
                on_step(step)
            return [run.get("error", "")] if not run or "error" in run else []

        return until(has_ended, what="the run has ended", timeout_s=RUN_S_MAX)[0]

    def versions(self, package: str) -> list[str]:
        """Return the version of a package on each machine, even on one that is off."""
        argv = ["dpkg-query", "--show", "--showformat=${Version}", package]
        return [
            subprocess.check_output([argv[0], f"--root={x.directory}", *argv[1:]], text=True)
            for x in self.machines
        ]

    def active_alerts(self) -> set[str]:
        alerts = self.call("message.get_all_records").values()
        return {each["name"] for each in alerts if each["status"] == "active"}

    def publish_libvirt(self) -> str:
        """Publish a new build of the package that restarts libvirtd, and return its version."""
        (package,) = self.machines[0].shared.glob(f"{LIBVIRT}_*.deb")
        tree = package.with_suffix(".tree")
        subprocess.run(["dpkg-deb", "--raw-extract", str(package), str(tree)], check=True)
        control, old = tree / "DEBIAN/control", self.versions(LIBVIRT)[0]
        control.write_text(control.read_text().replace(f"\nVersion: {old}", f"\nVersion: {old}+1"))
        self.repository.publish_tree(tree, LIBVIRT, SECURITY)
        return f"{old}+1"

    def assert_guests_unharmed(self) -> None:
        """Check that each guest runs where it began, has booted once, and has lost no write."""
        for name, guest in self.guests.items():
            guest.wait_until_writing()
            host = self.call("host.get_name_label", self.call("VM.get_resident_on", guest.vm))
            assert (host, guest.boot_count(), guest.problems()) == (name, 1, [])


@contextmanager
def patched_pool(
    directory: Path, package: Path, *options: str, count: int = 3, has_tiebreaker: bool = False
) -> Iterator[PatchedPool]:
    """Yield a pool with one writing guest on each host. `options` are for `pool init`."""
    with clean_machines(directory, "patch", count, BootedMachine) as machines:
        pool = PatchedPool(machines, AptRepository(machines[0].shared / "apt"))
        files = [pool.repository.publish(name, "1").name for name in (LIBRARY, BOOT_PART)]
        for machine in machines:
            _install(machine, package, files)
        download = machines[0].online_argv("sh", "-c", f"cd /srv && apt-get download {LIBVIRT}")
        subprocess.run(download, check=True, capture_output=True)
        for machine in machines:
            sources = pool.repository.sources("/srv/apt")
            (machine.directory / "etc/apt/sources.list").write_text(sources)
        hosts = machines[:-1] if has_tiebreaker else machines
        _create_pool(pool, hosts, options)
        for machine in hosts:
            _create_guest(pool, machine, is_shared=SHARE in options)
        until(
            lambda: all(pool.call("pool.get_patch_status").values()),
            what="all machines have reported their packages",
            timeout_s=START_S_MAX,
        )
        yield pool


def _install(machine: BootedMachine, package: Path, files: Sequence[str]) -> None:
    boot_and_install(machine, package)
    install_recorder(machine)
    machine.command("dpkg", "--install", *(f"/srv/apt/test/{name}" for name in files))


def _create_pool(pool: PatchedPool, hosts: Sequence[BootedMachine], options: Sequence[str]) -> None:
    first, *others = machines = pool.machines
    shutil.copytree(first.directory / KERNELS, first.shared / "vms/kernel")
    first.vmpool("pool", "init", *options)
    until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
    for machine in others:
        role = () if machine in hosts else ("--no-guests",)
        machine.vmpool("pool", "join", first.vmpool("pool", "token").split()[-1], *role)
    until(lambda: live([first]) == len(hosts), what="all hosts live", timeout_s=START_S_MAX)
    if len(machines) == 3:
        until(lambda: is_replicated(first), what="the log is replicated", timeout_s=START_S_MAX)
    if SHARE in options:
        until(lambda: hosts_with_storage(first) == len(hosts), what="all hosts have the SR")


def _create_guest(pool: PatchedPool, host: BootedMachine, *, is_shared: bool) -> None:
    vmpool, name = pool.machines[0].vmpool, f"of-{host.name}"
    (host.shared / "disk.raw").write_bytes(bytes(4 * MIB))
    kernels = f"{mount_point_of(SHARE)}/kernel" if is_shared else f"/{KERNELS}"
    boot = ("--kernel", f"{kernels}/recorder", "--args", "vmpool.check=8")
    uuid = vmpool("vm", "create", name, *boot, "--memory=96MiB", "--network=none").split()[-1]
    sr = () if is_shared else ("--sr", _local_sr(pool, host))
    disk = vmpool("vdi", "import", "/srv/disk.raw", *sr).split()[-1]
    vmpool("vbd-create", f"vm-uuid={uuid}", f"vdi-uuid={disk}", "device=0")
    vmpool("vm", "start", name, "--on", host.name)
    vm, vdi = pool.call("VM.get_by_uuid", uuid), pool.call("VDI.get_by_uuid", disk)
    pool.guests[host.name] = CheckingGuest(
        vm=vm, uuid=uuid, vdi=vdi, consoles=host.shared / CONSOLES
    )
    pool.guests[host.name].wait_until_writing()


def _local_sr(pool: PatchedPool, machine: BootedMachine) -> str:
    def find() -> list[str]:
        (host,) = pool.call("host.get_by_name_label", machine.name)
        pbds = (pool.call("PBD.get_record", ref) for ref in pool.call("host.get_PBDs", host))
        srs = (pool.call("SR.get_record", x["SR"]) for x in pbds if x["currently_attached"])
        return [x["uuid"] for x in srs if x["content_type"] != "iso"]

    return until(find, what=f"{machine.name} has its local SR")[0]
