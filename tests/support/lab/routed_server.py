"""A server with a real network manager, and its router, in namespaces without an outside route.

The server's root is a private overlay of the test machine's root, with additional packages. A
reboot keeps its files, and discards its processes, its interfaces and /run. Requires root.
"""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import Final

from deploy.lab.hosts import default_cache
from shared.process.programs import die_with_parent
from tests.support.linux.packages import unpacked_package
from tests.support.pool import until

COMMAND_TIMEOUT_S: Final = 300.0
CHECKOUT: Final = Path(__file__).parents[3]
ENVIRONMENT: Final = {
    "PATH": "/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin",
    "LC_ALL": "C.UTF-8",
    "SYSTEMD_IGNORE_CHROOT": "1",
}
BRIDGE_COMMAND: Final = f"{Path(sys.executable).with_name('vmpool')} network bridge"
# Addresses behind the router, which the server reaches only by a default route.
REMOTE_IPV4, REMOTE_IPV6 = "203.0.113.1", "2001:db8:ffff::1"
_ROUTER: Final = f"""
ip link set lo up
echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad
echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
ip link add lan address 02:00:00:00:00:01 type bridge mcast_snooping 0
ip link set lan up
for each in 192.0.2.1/24 198.51.100.1/24 2001:db8::1/64 fd00:db8::1/64 fe80::1/64; do
    ip address add $each dev lan
done
ip address add {REMOTE_IPV4} dev lo
ip address add {REMOTE_IPV6} dev lo
"""
_DISK: Final = """
mkdir changes work root
mount -t overlay -o lowerdir=/,upperdir=changes,workdir=work overlay root
(cd root; rm -rf etc/network etc/systemd/network etc/NetworkManager etc/sysctl.* etc/resolv.conf \
    var/lib/dhcp/* usr/sbin/dhclient usr/sbin/dhcpcd)
echo 0123456789abcdef0123456789abcdef >root/etc/machine-id
"""
# With a read-only /sys, the network managers do not wait for udev.
_MOUNTS: Final = """
mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/null /dev/zero /dev/random /dev/urandom dev
mkdir run/network run/dbus
ip link set lo up
"""
_DHCP_SERVER: Final = (
    "dnsmasq --conf-file=/dev/null --port=0 --user=root --pid-file --no-ping --dhcp-authoritative "
    "--dhcp-range=192.0.2.100,192.0.2.200 --dhcp-range=2001:db8::100,2001:db8::fff,slaac,1h "
    "--dhcp-range=fd00:db8::,ra-only --enable-ra --ra-param=lan,4,1800"
)


class RoutedServer:
    """A server whose interfaces eth0 and eth1 are connected to a router."""

    def __init__(self, directory: Path, router_pid: int, power: ExitStack) -> None:
        self._directory, self._router_pid, self._power = directory, router_pid, power
        self._pid = self._boots = 0

    def install(self, packages: Sequence[str]) -> None:
        """Create the root file system, and unpack these packages into it."""
        self.on_router(f"mount -t tmpfs tmpfs {self._directory}; cd {self._directory}; {_DISK}")
        root = self._directory / "root"
        for package in map(_unpacked, packages):
            self.on_router(f"tar -cC {package} . | tar -xC {root} --keep-directory-symlink")
        self.on_router(f"mkdir -p {root}{CHECKOUT}; mount -o bind,ro {CHECKOUT} {root}{CHECKOUT}")

    def file(self, path: str) -> Path:
        """Return the location of one of the server's persistent files."""
        return Path(f"/proc/{self._router_pid}/root{self._directory}/root{path}")

    def write(self, files: Mapping[str, str]) -> None:
        """Write persistent files, which are executable."""
        for path, text in files.items():
            self.file(path).parent.mkdir(parents=True, exist_ok=True)
            self.file(path).write_text(text)
            self.file(path).chmod(0o600 if path.endswith(".nmconnection") else 0o755)

    def start_dhcp_server(self) -> None:
        """Let the router provide DHCP, DHCPv6, and SLAAC with two prefixes."""
        self.on_router(f"{_DHCP_SERVER} --dhcp-leasefile={self._directory}/leases")

    def dhcp_clients(self) -> set[str]:
        """Return the client IDs of the current leases."""
        leases = self.on_router(f"cat {self._directory}/leases").splitlines()
        return {lease.split()[-1] for lease in leases if not lease.startswith("duid")}

    def boot(self, script: str) -> None:
        """Cut the power if it is on, and start the server with this shell script."""
        self._power.close()
        self._boots += 1
        router = ("nsenter", f"--target={self._router_pid}", "--mount")
        self._pid = self._power.enter_context(_namespaces(*router))
        _output(_run(self._pid, f"cd {self._directory}/root; {_MOUNTS}"))
        self.on_router("ip link delete group 1 || true")
        for number in range(2):
            cable = f"cable{self._boots}-{number}"
            peer = f"eth{number} address 02:00:00:00:01:0{number} netns /proc/{self._pid}/ns/net"
            self.on_router(f"ip link add {cable} group 1 up master lan type veth peer name {peer}")
        self.command(script)

    def run(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a shell script on the server."""
        return _run(self._pid, script, "chroot", str(self._directory / "root"))

    def command(self, script: str) -> str:
        """Run a shell script that must succeed on the server, and return its output."""
        return _output(self.run(script))

    def on_router(self, script: str) -> str:
        """Run a shell script that must succeed on the router, and return its output."""
        return _output(_run(self._router_pid, script))

    def addresses(self) -> list[str]:
        """Return the server's usable global addresses."""
        shown = self.command("ip -o address show scope global -tentative").splitlines()
        return [line.split()[3].partition("/")[0] for line in shown if "temporary" not in line]

    def state(self) -> set[str]:
        """Return all routes and rules. The local routes show which interface has each address."""
        keys = ("type", "dst", "src", "gateway", "dev", "table", "iif", "oif", "nexthops")
        script = "for each in -4 -6; do ip -j $each route show table all; ip -j $each rule; done"
        return {
            " ".join(f"{key}={entry[key]}" for key in keys if key in entry)
            for line in self.command(script).splitlines()
            for entry in json.loads(line)
            if not entry.get("dst", "").startswith(("fe80:", "ff00:"))
        }

    def await_reachable(self, addresses: Sequence[str]) -> None:
        """Wait until each address responds to a machine behind the router."""
        script = "\n".join(
            f"busybox ping -c 1 -W 1 -I {REMOTE_IPV6 if ':' in each else REMOTE_IPV4} {each}"
            for each in addresses
        )
        until(lambda: _run(self._router_pid, script).returncode == 0, what=f"{addresses} respond")


@contextmanager
def routed_server(directory: Path, packages: Sequence[str]) -> Iterator[RoutedServer]:
    """Yield a server that is powered off."""
    with _namespaces() as router_pid, ExitStack() as power:
        server = RoutedServer(directory, router_pid, power)
        server.on_router(_ROUTER)
        server.install(packages)
        yield server


@cache
def _unpacked(package: str) -> Path:
    return unpacked_package(package, default_cache())


@contextmanager
def _namespaces(*prefix: str) -> Iterator[int]:
    """Yield the PID of the init process of new namespaces, and kill their processes afterwards."""
    argv = [*prefix, "unshare", "--net", "--mount", "--uts", "--pid", "--kill-child"]
    argv += ["sh", "-c", "echo; sleep infinity & wait"]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, preexec_fn=die_with_parent) as parent:
        assert parent.stdout is not None
        parent.stdout.readline()
        pid = int(subprocess.check_output(["pgrep", "--parent", str(parent.pid)]))
        try:
            yield pid
        finally:
            os.kill(pid, signal.SIGKILL)


def _run(pid: int, script: str, *prefix: str) -> subprocess.CompletedProcess[str]:
    enter = ("nsenter", f"--target={pid}", "--net", "--mount", "--uts", "--pid")
    return subprocess.run(
        [*enter, *prefix, "sh", "-ec", script],
        capture_output=True,
        text=True,
        check=False,
        env=ENVIRONMENT,
        timeout=COMMAND_TIMEOUT_S,
    )


def _output(done: subprocess.CompletedProcess[str]) -> str:
    assert done.returncode == 0, f"{done.args[-1]}: {done.stdout}{done.stderr}"
    return done.stdout
