"""A pool of two virtual servers and a native master, which can keep running between test runs.

The servers are installed and joined natively, so they boot as hosts of the pool. After that boot,
the state of all machines is saved as a checkpoint. A stopped pool always starts from its
checkpoint, which takes seconds and undoes whatever a test has done.

The pool is created again when its image or its package changes. All other changes to the product
are copied into the running machines.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from deploy.lab.preflight import LabFailed
from deploy.package.rootfs import run
from host_agent.shell.storage.label_files import GENERATION_SUBDIRECTORY
from shared.storage.drivers.directory import mount_point_of
from tests.support.pool import until
from tests.support.servers.images import (
    NATIVE_RELEASE,
    RELEASES,
    cache_directory,
    package_file,
    run_in,
    server_image,
    service_layers,
    write_files,
)
from tests.support.servers.native import POOL, NativeMachine, run_script
from tests.support.servers.server import BOOT_TIMEOUT_S, SLOWDOWN, Server
from tests.support.servers.sources import UNPACK, send_sources, stage_sources
from vmpool.client.errors import ClientError
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.settings import Target

RELEASE_VARIABLE: Final = "VMPOOL_SERVERS_RELEASE"
OPERATION_TIMEOUT_S: Final = 900.0
# The sources of the services that run on a host.
HOST_SOURCES: Final = ("host_agent/", "shared/", "vmpool/machine/")
# In real time, heartbeats must be more frequent than GRANT_GAP_S_MAX. Otherwise the
# master cannot prove that a host is dead.
AGENT_SETTINGS: Final = {
    "etc/systemd/system/vmpool-agent.service.d/virtual-server.conf": (
        "[Service]\nEnvironment=VMPOOL_AGENT_HEARTBEAT_S=0.15\n"
    )
}
# Runs a command in a temporary network namespace. $0 is the address, and $1 is the ID of a process
# of the native machine.
WITH_ADDRESS: Final = """
ip link set lo up
ip link add eth0 up type veth peer joining netns "$1"
nsenter --target="$1" --net ip link set joining up master lan
trap 'ip link delete eth0' EXIT
ip address add "$0/24" dev eth0
shift
"$@"
"""


def chosen_release() -> str:
    """Return the code name of the Debian release that the environment selects."""
    release = os.environ.get(RELEASE_VARIABLE, NATIVE_RELEASE)
    if release not in RELEASES:
        raise ValueError(f"{RELEASE_VARIABLE} must be {' or '.join(RELEASES)}, not {release}")
    return release


def _copy_directory(source: Path, target: Path) -> None:
    shutil.rmtree(target, ignore_errors=True)
    run("cp", "--archive", "--reflink=auto", str(source), str(target))


class ServerPool:
    """The pool whose servers have this Debian release. It need not exist yet."""

    def __init__(self, release: str) -> None:
        self.release = release
        self.directory = cache_directory() / f"pool-{release}"
        self.native = NativeMachine(self.directory, RELEASES[release])
        self.servers = [Server(self.native, number) for number in (1, 2)]
        # The directory of the NFS share, as the test machine sees it.
        self.share = self.directory / "srv/vms"
        self.share_on_servers = mount_point_of(f"{self.native.address}:/vms")
        # The inputs from which the pool was created. The file exists if the checkpoint is complete.
        self._recipe = self.directory / "recipe"
        # The stamp of `send_sources` for each machine.
        self._stamps = self.directory / "stamps"
        self._secrets = self.native.changes / "etc/vmpool"

    def up(self) -> None:
        """Create, start or resume the pool with the checkout's code, and wait until it works."""
        image = server_image(self.release)
        packages = [package_file(release) for release in (NATIVE_RELEASE, self.release)]
        recipe = repr((image, packages, service_layers(), AGENT_SETTINGS, SLOWDOWN))
        is_new = not self._recipe.exists() or self._recipe.read_text() != recipe
        is_untouched = is_new or not self.native.pid
        if is_new:
            self.discard()
            self._create(image, *packages)
        elif is_untouched:
            self._restore(image)
        has_restarted_hosts = self._update()
        if is_new or (is_untouched and has_restarted_hosts):
            self._save(recipe)
            self._restore(image)
            self._update()

    def pause(self) -> None:
        """Stop the servers' CPUs until the next `up`."""
        for server in self.servers:
            if self.native.pid and server.is_on:
                server.pause()

    def down(self) -> None:
        """End all processes. Everything that has happened since the checkpoint is lost."""
        for server in self.servers:
            server.disconnect_ssh()
        self.native.stop()

    def discard(self) -> None:
        """End all processes, and delete the pool. The images and packages remain."""
        self.down()
        if self.directory.exists():
            shutil.rmtree(self.directory)

    def _save(self, recipe: str) -> None:
        """Stop the pool, and make its state the checkpoint. An interruption invalidates the pool."""
        self._recipe.unlink(missing_ok=True)
        for server in self.servers:
            server.pause()
        for server in self.servers:
            server.save()
        self.down()
        _copy_directory(self.native.changes, self.directory / "native/checkpoint")
        _copy_directory(self._stamps, self.directory / "stamps.checkpoint")
        (self.directory / "share.checkpoint").write_text("\n".join(self._shared_files()))
        self._recipe.write_text(recipe)

    def _restore(self, image: Path) -> None:
        _copy_directory(self.directory / "native/checkpoint", self.native.changes)
        _copy_directory(self.directory / "stamps.checkpoint", self._stamps)
        # The share is not restored from a copy, which would invalidate the servers' file handles.
        retained = {*(self.directory / "share.checkpoint").read_text().splitlines()}
        present = self._shared_files()
        for name in present - retained:
            Path(name).unlink()
        # A generation is the name of an empty file. A later one would prove that the log is rewound.
        for path in map(Path, retained - present):
            if path.parent.name == GENERATION_SUBDIRECTORY:
                path.touch()
        self.native.start(image)
        self._update_master()
        self.native.restart_master()
        for server in self.servers:
            server.restore()

    def _shared_files(self) -> set[str]:
        return {str(path) for path in self.share.rglob("*") if not path.is_dir()}

    def _update(self) -> bool:
        """Run all machines with the checkout's code. Return whether a host's services restarted."""
        if self._update_master():
            self.native.restart_master()
        for server in self.servers:
            server.power_on()
        staging = stage_sources(self.release)
        with ThreadPoolExecutor() as threads:
            restarted = list(threads.map(lambda x: self._update_server(x, staging), self.servers))
        self.wait_until_ready()
        return any(restarted)

    def _create(self, image: Path, native_package: Path, package: Path) -> None:
        self._stamps.mkdir(parents=True)
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(self.directory / "key"))
        source, library = Path(__file__).with_name("slow_clock.c"), self.directory / "slow_clock.so"
        run("cc", "-O2", "-shared", "-fPIC", f"-DSLOW={SLOWDOWN}", "-o", str(library), str(source))
        self.native.start(image)
        shutil.copy(native_package, self.directory / "native/vmpool.deb")
        self.native.run(f"dpkg --install {POOL}/native/vmpool.deb")
        self._update_master()
        self.native.create_pool()
        self.native.restart_master()
        for server in self.servers:
            with server.creating_disks(image) as root:
                self._install(server, root, package)
                self._join(server, root)
            server.restore()

    def _install(self, server: Server, root: Path, package: Path) -> None:
        shutil.copy(package, root / "root")
        run_in(root, "dpkg", "--force-unsafe-io", "--install", f"/root/{package.name}")
        send_sources(
            stage_sources(self.release),
            self._stamps / server.name,
            lambda archive: run_script(["chroot", str(root), "sh", "-c", UNPACK], stdin=archive),
        )
        write_files(root, AGENT_SETTINGS)

    def _join(self, server: Server, root: Path) -> None:
        until(self._master_responds, what="the master responds", timeout_s=OPERATION_TIMEOUT_S)
        token = self.native.run("vmpool pool token").split()[-1]
        prefix = (
            "unshare",
            "--net",
            "sh",
            "-ec",
            WITH_ADDRESS,
            server.address,
            str(self.native.pid),
        )
        # The test machine's kernel need not have an NFS client. The server mounts the share later.
        options = (f"--name={server.name}", "--without-storage", "--no-bridge")
        run_in(root, "vmpool", "pool", "join", token, *options, prefix=prefix)
        run_in(root, "systemctl", "enable", "vmpool-agent", "vmpool-machine")

    def _update_master(self) -> list[str]:
        return send_sources(
            stage_sources(NATIVE_RELEASE),
            self._stamps / "master",
            lambda archive: self.native.run(UNPACK, stdin=archive),
        )

    def _update_server(self, server: Server, staging: Path) -> bool:
        server.wait_for_boot()
        stamp = self._stamps / server.name
        names = send_sources(staging, stamp, lambda archive: server.run(UNPACK, stdin=archive))
        if needs_restart := any(name.startswith(HOST_SOURCES) for name in names):
            server.run("systemctl restart vmpool-agent vmpool-machine")
        return needs_restart

    def _master_responds(self) -> bool:
        try:
            with self.client():
                return True
        except ClientError:
            return False

    def _agents_respond(self) -> bool:
        try:
            with self.client() as client:
                for host in client.call("host.get_all"):
                    client.call("host.get_server_certificate", host)
        except ClientError:
            return False
        return True

    def wait_until_ready(self) -> None:
        """Wait until both servers are live hosts that can use the shared storage."""

        def is_ready() -> bool:
            with self.client() as client:
                (pool,) = client.call("pool.get_all_records").values()
                metrics = client.call("host_metrics.get_all_records").values()
                pbds = client.call("PBD.get_all_records").values()
            plugged = [x["currently_attached"] for x in pbds if x["SR"] == pool["default_SR"]]
            return sum(plugged) == sum(each["live"] for each in metrics) == len(self.servers)

        until(self._master_responds, what="the master responds", timeout_s=OPERATION_TIMEOUT_S)
        until(is_ready, what="the hosts are ready", timeout_s=BOOT_TIMEOUT_S, interval_min_s=2)
        # A host stays live while its agent restarts.
        until(self._agents_respond, what="the agents respond", timeout_s=BOOT_TIMEOUT_S)

    @contextmanager
    def client(self) -> Iterator[PoolClient]:
        """Yield an API session as root."""
        target = Target(
            servers=(f"https://{self.native.address}",),
            user="root",
            password=(self._secrets / "password").read_text().strip(),
            ca_file=str(self._secrets / "cacert.pem"),
            is_insecure=False,
        )
        with open_client(target, response_timeout_s=OPERATION_TIMEOUT_S) as client:
            yield client

    def add_kernel(self, file: Path) -> str:
        """Copy a kernel or a ramdisk to the hosts' kernel directory, and return its path there."""
        copy = self.share / "kernel" / file.name
        if not copy.exists():
            run("install", "-D", "--mode=644", str(file), str(copy))
        return f"{self.share_on_servers}/kernel/{file.name}"

    def call(self, method: str, *parameters: Any) -> Any:
        """Call an API method in a session of its own, which no restart of the master can end."""
        with self.client() as client:
            return client.call(method, *parameters)

    def cli(self) -> list[str]:
        """Return the command line of the checkout's `vmpool`, with the options for this pool."""
        return [
            f"{sys.prefix}/bin/vmpool",
            f"--server=https://{self.native.address}",
            f"--ca-file={self._secrets}/cacert.pem",
            f"--password-file={self._secrets}/password",
        ]

    def vmpool(self, *arguments: str, timeout_s: float = OPERATION_TIMEOUT_S) -> str:
        """Run `vmpool` natively, and return its output. Raise LabFailed if it fails."""
        done = subprocess.run(
            [*self.cli(), *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            timeout=timeout_s,
        )
        if done.returncode:
            raise LabFailed(f"vmpool {' '.join(arguments)}: {done.stdout}{done.stderr}")
        return done.stdout.strip()
