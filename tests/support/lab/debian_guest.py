"""Observes Debian guests from the inside, on a lab network with a DHCP server.

Each guest runs a service that commits rows to a SQLite database all the time. After each commit,
the service sends the row and the guest's time to the test machine. Such a row is acknowledged, and
must survive everything except a return to an earlier snapshot or backup.
"""

import json
import socket
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from deploy.lab.network import GUESTS_BRIDGE, LabNetwork
from shared.process.programs import die_with_parent
from tests.support.image_mirror import serving_mirror
from tests.support.lab.debian_image import debian_image
from tests.support.pool import RunningPool, polling_in_background

SSH_TIMEOUT_S: Final = 120.0
DATABASE: Final = "/var/lib/rows.db"
WRITER: Final = f"""\
import contextlib, os, socket, sqlite3, sys, time
database = sqlite3.connect("{DATABASE}", timeout=600)
database.execute("PRAGMA journal_mode=WAL")
database.execute("PRAGMA synchronous=FULL")
database.execute("CREATE TABLE IF NOT EXISTS rows (id TEXT PRIMARY KEY, filler BLOB)")
sender = socket.socket(type=socket.SOCK_DGRAM)
while True:
    # Without a new generation ID, these numbers would repeat after a revert to a checkpoint.
    row = os.urandom(8).hex()
    with database:
        database.execute("INSERT INTO rows VALUES (?, randomblob(500))", (row,))
    with contextlib.suppress(OSError):
        message = f"{{socket.gethostname()}} {{row}} {{time.time()}}"
        sender.sendto(message.encode(), (sys.argv[1], int(sys.argv[2])))
    time.sleep(0.2)
"""
WRITER_UNIT: Final = """\
[Service]
ExecStart=/usr/bin/python3 /usr/local/bin/write-rows {address} {port}
[Install]
WantedBy=multi-user.target
"""
# Prints one line for each field of `Observation`.
PROBE: Final = f"""\
cat /proc/sys/kernel/random/boot_id
nproc
awk '/MemTotal/ {{print $2}}' /proc/meminfo
ip -json address
for id in $(ls /dev/disk/by-id | grep -v -e -part); do
    printf '%s=%s ' "$(blockdev --getsize64 /dev/disk/by-id/$id)" "$id"
done; echo
sqlite3 -cmd '.timeout 60000' {DATABASE} 'PRAGMA integrity_check(1)' 'SELECT group_concat(id) FROM rows'
"""


@dataclass(frozen=True, slots=True)
class Acknowledgement:
    """A committed row. `skew_s` is the guest's time minus the time at which the row arrived."""

    row: str
    skew_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """The state of a guest, as the guest reports it.

    Attributes:
        interfaces: The name of each NIC, by MAC address.
        addresses: The global IPv4 and IPv6 addresses of each NIC, by MAC address.
        disk_ids: The name of each disk in /dev/disk/by-id, by the disk's size in bytes.
        integrity: The result of SQLite's integrity check, which is "ok" for an intact database.
    """

    boot_id: str
    cpus: int
    memory_bytes: int
    interfaces: dict[str, str]
    addresses: dict[str, set[str]]
    disk_ids: dict[int, str]
    integrity: str
    rows: frozenset[str] = field(repr=False)


class GuestNetwork:
    """The test machine's services for the guests: DHCP, SSH access and a receiver for rows.

    `acknowledged` has the rows that each guest has reported, by host name, oldest first.
    """

    def __init__(self, directory: Path, receiver: socket.socket) -> None:
        self.key, self.lease_file = directory / "guest-key", directory / "leases"
        self.acknowledged: dict[str, list[Acknowledgement]] = defaultdict(list)
        self._receiver = receiver
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.key], check=True)

    def user_data(self) -> str:
        """Return cloud-init user data that starts the database writer."""
        address, port = self._receiver.getsockname()
        files = {
            "/usr/local/bin/write-rows": WRITER,
            "/etc/systemd/system/write-rows.service": WRITER_UNIT.format(
                address=address, port=port
            ),
        }
        settings = {
            "write_files": [{"path": path, "content": text} for path, text in files.items()],
            "runcmd": ["systemctl enable --now --no-block write-rows"],
            "manage_etc_hosts": True,
            # An emulated CPU needs a long time to generate an RSA key.
            "ssh_genkeytypes": ["ed25519"],
        }
        return f"#cloud-config\n{json.dumps(settings)}\n"

    def receive_row(self) -> None:
        """Record the next acknowledgement, unless none arrives within the socket's timeout."""
        with suppress(TimeoutError):
            name, row, guest_time = self._receiver.recv(200).decode().split()
            self.acknowledged[name].append(Acknowledgement(row, float(guest_time) - time.time()))

    def leases(self, mac: str) -> tuple[str, str]:
        """Return the IPv4 and IPv6 address that are leased to a client ID made of this MAC address.

        A missing lease is "".
        """
        lines = [line.split() for line in self.lease_file.read_text().splitlines()]
        by_client = {words[-1]: words[2] for words in lines if words[0] != "duid"}
        return by_client.get(f"01:{mac}", ""), by_client.get(f"00:03:00:01:{mac}", "")

    def run(
        self, address: str, script: str, *, user: str = "debian"
    ) -> subprocess.CompletedProcess[str]:
        """Run a shell script as root in a guest. The exit code is 255 if the connection fails."""
        options = (
            *("StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "LogLevel=ERROR"),
            *("BatchMode=yes", "ConnectTimeout=30", "ServerAliveInterval=10"),
            "KexAlgorithms=curve25519-sha256",
        )
        argv = ["ssh", "-F", "none", "-i", str(self.key), *(f"-o{each}" for each in options)]
        return subprocess.run(
            [*argv, f"{user}@{address}", "sudo sh -e"],
            input=script,
            capture_output=True,
            text=True,
            check=False,
            timeout=SSH_TIMEOUT_S,
        )

    def observe(self, address: str) -> Observation | None:
        """Return the state of the guest with this address, or None if it accepts no connection."""
        done = self.run(address, PROBE)
        if done.returncode == 255:
            return None
        assert done.returncode == 0, done.stderr
        boot_id, cpus, memory_kib, links, disks, integrity, *_, rows = done.stdout.splitlines()
        nics = [link for link in json.loads(links) if link["link_type"] == "ether"]
        return Observation(
            boot_id=boot_id,
            cpus=int(cpus),
            memory_bytes=int(memory_kib) << 10,
            interfaces={nic["address"]: nic["ifname"] for nic in nics},
            addresses={nic["address"]: _global_addresses(nic) for nic in nics},
            disk_ids={int(x.split("=")[0]): x.split("=")[1] for x in disks.split()},
            integrity=integrity,
            rows=frozenset(rows.split(",")),
        )


def _global_addresses(link: dict[str, Any]) -> set[str]:
    return {each["local"] for each in link["addr_info"] if each["scope"] == "global"}


@contextmanager
def guest_network(directory: Path, lab: LabNetwork) -> Iterator[GuestNetwork]:
    """Serve DHCPv4 and DHCPv6 on a lab's bridge, and receive the guests' rows, during the block."""
    prefix = f"fd77:{lab.number}::"
    subprocess.run(["ip", "address", "replace", f"{prefix}1/64", "dev", lab.bridge], check=True)
    with socket.socket(type=socket.SOCK_DGRAM) as receiver:
        receiver.bind((lab.gateway, 0))
        receiver.settimeout(1)
        network = GuestNetwork(directory, receiver)
        network.lease_file.touch()
        argv = [
            *("dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--port=0", "--bind-dynamic"),
            *(f"--interface={lab.bridge}", f"--dhcp-leasefile={network.lease_file}"),
            f"--dhcp-range={lab.address(100)},{lab.address(199)},12h",
            f"--dhcp-range={prefix}100,{prefix}ffff,12h",
            # The router lifetime of 0 keeps the hosts from using this machine as their IPv6 router.
            *("--enable-ra", f"--ra-param={lab.bridge},10,0", "--quiet-ra"),
        ]
        with (
            (directory / "dnsmasq.log").open("wb") as log,
            subprocess.Popen(argv, stderr=log, preexec_fn=die_with_parent) as server,
            polling_in_background(network.receive_row, pause_s=0),
        ):
            try:
                yield network
            finally:
                server.terminate()


@contextmanager
def catalog_network(pool: RunningPool, directory: Path) -> Iterator[GuestNetwork]:
    """Give a lab pool of two hosts DHCP for its guests, and a mirror with the Debian image."""
    lab = LabNetwork(pool.name)
    with ExitStack() as stack:
        for index in (1, 2):
            uplink, netns = f"{lab.bridge}g{index}", lab.netns(index)
            for line in (
                f"link add {uplink} type veth peer name uplink netns {netns}",
                f"link set {uplink} master {lab.bridge} up",
                f"-netns {netns} link set uplink master {GUESTS_BRIDGE} up",
            ):
                subprocess.run(["ip", *line.split()], check=True)
            # The kernel would delete it only some time after the host's namespace.
            stack.callback(subprocess.run, ["ip", "link", "delete", uplink], check=True)
        mirror = stack.enter_context(serving_mirror(directory / "mirror"))
        guests = stack.enter_context(guest_network(directory, lab))
        mirror.publish("debian-13", debian_image().read_bytes())
        (pool.data / "images.toml").write_text(mirror.catalog())
        yield guests
