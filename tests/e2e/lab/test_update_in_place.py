"""A pool is updated to the next version while a guest runs, with an unprivileged QEMU.

The guest migrates and resumes in both directions between the versions, and keeps its console.
QEMU's user can read no key but its own.
"""

import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

from tests.e2e.lab.test_installed_guests import SHARE, migrate
from tests.e2e.lab.test_joining import START_S_MAX, client_of, live
from tests.e2e.lab.test_systemd import agent_versions
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.lab.next_version import CURRENT_VERSION, NEXT_VERSION
from tests.support.lab.roots import ARCHIVES
from tests.support.nfs import fake_nfs_mount_on
from tests.support.pool import until
from vmpool.client.errors import ClientError
from vmpool.client.lookup import GRAPHICAL_CONSOLE, consoles_of
from vmpool.client.pool_client import NULL
from vmpool.machine.config.machine_files import KEY, read_keys

pytestmark = BOOTED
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


def test_guests_and_consoles_survive_the_update(
    package: Path, next_package: Path, tmp_path: Path
) -> None:
    with clean_machines(tmp_path, "keys", 2, UnprivilegedQemu) as machines:
        first, second = machines
        create_pool(first, second, package)
        shutil.copy(next_package, first.shared)

        # `apt-get upgrade` can take minutes between unpacking and configuring. The old services
        # keep running, and start their jobs from the new files.
        first.command("dpkg", "--unpack", f"/srv/{next_package.name}")
        first.vmpool("backup", "run", "--vm", "web")
        first.command("dpkg", "--configure", "vmpool")
        wait_for_versions(first, CURRENT_VERSION, NEXT_VERSION)
        assert_console(first, first)
        for host in (second, first):
            migrate(first, "web")
            assert_console(first, host)
        for host in (second, first):
            first.vmpool("vm", "suspend", "web")
            first.vmpool("xe", "vm-resume", "vm=web", f"on={host.name}")
            assert_console(first, host)

        migrate(first, "web")
        guest = second.command("pgrep", "qemu-system")
        first.vmpool("pool", "update", "--in-place", f"/srv/{next_package.name}")
        wait_for_versions(first, NEXT_VERSION)
        assert second.command("pgrep", "qemu-system") == guest
        for host in (first, second):
            migrate(first, "web")
            assert_console(first, host)
        for each in machines:
            assert_qemu_has_only_its_own_key(each)


def test_a_running_guest_migrates_to_and_from_a_pool_of_the_next_version(
    package: Path, next_package: Path, tmp_path: Path
) -> None:
    with clean_machines(tmp_path, "older", 2, UnprivilegedQemu) as machines:
        old, new = machines
        boot_and_install(old, package)
        boot_and_install(new, next_package)
        for machine in machines:
            machine.vmpool("pool", "init", "--masters", "1")
        for machine in machines:
            until(lambda m=machine: live([m]) == 1, what="the host is live", timeout_s=START_S_MAX)  # type: ignore[misc]
        old.vmpool("vm", "create", "web", "--memory", "64MiB", "--network", "none")
        old.vmpool("vm", "start", "web")
        for source, destination in ((old, new), (new, old)):
            send_to_pool(source, destination)
            assert_console(destination, destination)


def send_to_pool(source: BootedMachine, destination: BootedMachine) -> None:
    """Migrate the running VM `web` between two pools of one machine each."""
    with client_of([source]) as here, client_of([destination]) as there:
        (host,), (vm,) = there.call("host.get_all"), here.call("VM.get_by_name_label", "web")
        ticket = there.call("host.migrate_receive", host, NULL, {})
        here.call("VM.migrate_send", vm, ticket, True, {}, {}, {}, {})


def boot_and_install(machine: BootedMachine, package: Path) -> None:
    machine.boot()
    machine.install(package)
    fake_nfs_mount_on(machine)
    # An update does not take the lock of the package cache that all labs share.
    machine.command("umount", f"/{ARCHIVES}")


def create_pool(first: BootedMachine, second: BootedMachine, package: Path) -> None:
    """Create a pool with a backup schedule, in which the VM `web` runs on the first host."""
    for machine in (first, second):
        boot_and_install(machine, package)
    (first.shared / "vms").mkdir()
    first.vmpool("pool", "init", "--masters", "1", "--shared", SHARE)
    until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
    first.vmpool("vm", "create", "web", "--memory", "64MiB")
    first.vmpool("vm", "start", "web")
    second.vmpool("pool", "join", first.vmpool("pool", "token").split()[-1])
    until(lambda: live([first]) == 2, what="both hosts are live", timeout_s=START_S_MAX)
    (first.shared / "backups").mkdir()
    first.vmpool("backup", "schedule", "--to", "/srv/backups", "--verify", "0")


def wait_for_versions(master: BootedMachine, *versions: str) -> None:
    """Wait until both hosts are live with exactly these versions, and the console works."""

    def is_updated() -> bool:
        with suppress(ClientError):
            return live([master]) == 2 and agent_versions(master) == {*versions}
        return False

    until(is_updated, what=f"the hosts run {versions}", timeout_s=START_S_MAX)
    until(lambda: has_console(master), what="the agent serves consoles", timeout_s=START_S_MAX)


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
