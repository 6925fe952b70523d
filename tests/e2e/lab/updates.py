"""Machines whose package is updated, and checks of their guests and consoles."""

import subprocess
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Final

from deploy.package.fresh import build_in_clone, fresh_clone
from deploy.package.signing import signing_key
from tests.e2e.lab.pools import client_of
from tests.support.lab.booted import BootedMachine
from tests.support.lab.roots import chosen_release
from tests.support.nfs import fake_nfs_mount_on
from tests.support.pool import until
from vmpool.client.errors import ClientError
from vmpool.client.lookup import GRAPHICAL_CONSOLE, consoles_of
from vmpool.machine.config.machine_files import KEY, read_keys

REPLICATION_TIMEOUT_S: Final = 400.0
# The field of each VM that describes its replication.
REPLICATION_FIELDS: Final = {"web": "replication", "db": "site_replication"}
AS_QEMU: Final = ("runuser", "--user=libvirt-qemu", "--")
QEMU_KEYS: Final = ["/etc/pki/qemu/client-key.pem", "/etc/pki/qemu/server-key.pem"]
NOT_SECRET: Final = {"/var/lib/vmpool/jobs.json", "/var/lib/vmpool/addresses"}
CONNECT: Final = "import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])"
# Prints the output of libvirt's client for a server that presents QEMU's certificate.
IMPERSONATE: Final = """
openssl s_server -quiet -accept 16599 -cert /etc/pki/qemu/server-cert.pem \
    -key /etc/pki/qemu/server-key.pem >/dev/null 2>&1 &
sleep 1
timeout 20 virsh --connect "qemu+tls://$0:16599/system" list 2>&1 || true
kill $!
"""


class UnprivilegedQemu(BootedMachine):
    """A machine on which QEMU runs as Debian's user `libvirt-qemu`."""

    def prepare(self) -> None:
        super().prepare()
        settings = self.directory / "etc/libvirt/qemu.conf"
        settings.write_text(settings.read_text().replace('\nuser = "root"\ngroup = "root"\n', "\n"))


def has_commit(commit: str) -> bool:
    """Return whether this clone's history contains a commit."""
    argv = ["git", "cat-file", "-e", f"{commit}^{{commit}}"]
    return subprocess.run(argv, capture_output=True, check=False).returncode == 0


def build_commit(commit: str, directory: Path) -> Path:
    """Build the package of a commit in `directory`, sign it with the default key, and return it."""
    with (
        signing_key("") as key,
        fresh_clone(directory / "fresh", chosen_release(), commit=commit) as clone,
    ):
        return build_in_clone(clone, directory, key)


def boot_and_install(machine: BootedMachine, package: Path) -> None:
    machine.boot()
    machine.install(package)
    fake_nfs_mount_on(machine)


def has_console(master: BootedMachine) -> bool:
    with suppress(ClientError), client_of([master]) as client:
        (vm,) = client.call("VM.get_by_name_label", "web")
        with client.open_console_socket(consoles_of(client, vm)[GRAPHICAL_CONSOLE]) as connection:
            return connection.recv(3) == b"RFB"
    return False


def assert_console(master: BootedMachine, host: BootedMachine) -> None:
    """Check that the console works, and that other users of its host cannot connect to it."""
    assert has_console(master)
    assert ":590" not in host.command("ss", "--listening", "--tcp", "--numeric")
    (path,) = host.command("find", "/var/lib/libvirt/qemu", "-name", "vnc.sock").split()
    argv = host.argv("runuser", "--user=nobody", "--", "python3", "-c", CONNECT, path)
    assert b"PermissionError" in subprocess.run(argv, capture_output=True, check=False).stderr


def assert_qemu_has_only_its_own_key(machine: BootedMachine) -> None:
    find = "find /etc/vmpool /etc/pki /var/lib/vmpool -type f -readable 2>/dev/null || true"
    readable = machine.command(*AS_QEMU, "sh", "-c", find).split()
    secret = [x for x in readable if b"PRIVATE KEY" in (machine.directory / x[1:]).read_bytes()]
    assert sorted(secret) == QEMU_KEYS
    assert {x for x in readable if not x.startswith("/etc/pki/")} <= NOT_SECRET
    keys = [pair.key for pair in read_keys(machine.directory).values()]
    assert len({*keys}) == len(keys)
    assert (machine.directory / KEY).stat().st_mode & 0o077 == 0
    assert "revoked" in machine.command("sh", "-c", IMPERSONATE, machine.address)


def read_disk(master: BootedMachine, name: str) -> bytes:
    """Export the only disk of a VM, and return its content."""
    with client_of([master]) as client:
        (vm,) = client.call("VM.get_by_name_label", name)
        (vbd,) = client.call("VM.get_VBDs", vm)
        disk = client.call("VDI.get_uuid", client.call("VBD.get_VDI", vbd))
    master.vmpool("vdi", "export", disk, f"/srv/{name}.raw")
    return (master.shared / f"{name}.raw").read_bytes()


def assert_guest_was_started_once(master: BootedMachine, name: str = "web") -> None:
    starts = master.vmpool("events", "--vm", name, "--type", "VmStarted", "--after", "0", "--json")
    assert len(starts.splitlines()) == 1


def create_vm(host: BootedMachine, name: str, image: str) -> None:
    """Create a VM with a disk of this content, and start it on the host."""
    uuid = host.vmpool("vm", "create", name, "--memory", "64MiB").split()[-1]
    disk = host.vmpool("vdi", "import", image).split()[-1]
    host.vmpool("vbd-create", f"vm-uuid={uuid}", f"vdi-uuid={disk}", "device=0")
    host.vmpool("vm", "start", name, "--on", host.name)


def wait_for_new_replicas(master: BootedMachine) -> None:
    """Wait until `web` and `db` have a complete replica that was started after this call."""
    now = datetime.now(UTC)
    for name, field in REPLICATION_FIELDS.items():
        until(
            partial(has_replica_since, master, name, field, now),
            what=f"{name} has a new replica",
            timeout_s=REPLICATION_TIMEOUT_S,
        )


def has_replica_since(master: BootedMachine, name: str, field: str, since: datetime) -> bool:
    with client_of([master]) as client:
        (vm,) = client.call("VM.get_by_name_label", name)
        return datetime.fromisoformat(client.call(f"VM.get_{field}", vm)["snapshot_time"]) > since
