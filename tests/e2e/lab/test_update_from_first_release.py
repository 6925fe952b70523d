"""A pool of version 0.1.0 is updated host by host while a guest runs, with an unprivileged QEMU.

The guest migrates and resumes in both directions, its console moves to a Unix socket, and the key
that QEMU's user could read is revoked after the last machine is updated.
"""

import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

from shared.tls.revocation_check import SERIALS_NAME
from tests.e2e.lab.test_installed_guests import SHARE, migrate
from tests.e2e.lab.test_joining import START_S_MAX, client_of, live
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.nfs import fake_nfs_mount_on
from tests.support.pool import until
from tests.test_house_rules import ROOT
from vmpool.client.errors import ClientError
from vmpool.client.lookup import GRAPHICAL_CONSOLE, consoles_of
from vmpool.client.pool_client import NULL
from vmpool.machine.config.certificate_authority import serial_of
from vmpool.machine.config.machine_files import CERTIFICATE, ETC, KEY, read_keys
from vmpool.machine.config.service_keys import has_service_keys

pytestmark = BOOTED
FIRST_RELEASE: Final = "9c3bca81"
SOURCES: Final = ("cli", "client", "deploy", "host_agent", "machine", "pool_master", "shared")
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


def test_guests_and_consoles_survive_the_update_and_the_exposed_key_does_not(
    old_package: Path, package: Path, tmp_path: Path
) -> None:
    with clean_machines(tmp_path, "keys", 2, UnprivilegedQemu) as machines:
        first, second = machines
        create_old_pool(first, second, old_package)
        exposed = {serial_of((each.directory / CERTIFICATE).read_text()) for each in machines}
        assert (first.directory / QEMU_KEYS[0][1:]).read_text() == (
            first.directory / KEY
        ).read_text()

        update(first, package, master=first)
        assert_console(first, first, is_socket=False)
        assert "TCP consoles of these guests: web" in " ".join(first.run("doctor").stdout.split())
        for host in (second, first, second, first):
            migrate(first, "web")
            assert_console(first, host, is_socket=host is first)
        for host in (second, first):
            first.vmpool("vm", "suspend", "web")
            first.vmpool("xe", "vm-resume", "vm=web", f"on={host.name}")
            assert_console(first, host, is_socket=host is first)
        assert "TCP consoles" not in " ".join(first.run("doctor").stdout.split())
        assert revoked_on(first) == set()

        update(second, package, master=first)
        for each in machines:
            until(
                lambda m=each: revoked_on(m) == exposed,  # type: ignore[misc]
                what="the exposed certificates are revoked",
                timeout_s=START_S_MAX,
            )
        for host in (second, first):
            migrate(first, "web")
            assert_console(first, host, is_socket=True)
        for each in machines:
            assert_qemu_has_only_its_own_key(each)


def test_a_running_guest_migrates_to_and_from_a_pool_of_the_first_release(
    old_package: Path, package: Path, tmp_path: Path
) -> None:
    with clean_machines(tmp_path, "older", 2, UnprivilegedQemu) as machines:
        old, new = machines
        install_first_release(old, old_package)
        new.boot()
        new.install(package)
        for machine in machines:
            machine.vmpool("pool", "init", "--masters", "1")
        for machine in machines:
            until(lambda m=machine: live([m]) == 1, what="the host is live", timeout_s=START_S_MAX)  # type: ignore[misc]
        # Version 0.1.0 installs this file for root only.
        old.command("sh", "-c", "[ ! -e $0 ] || chmod 644 $0", "/etc/pki/qemu/ca-crl.pem")
        old.vmpool("vm", "create", "web", "--memory", "64MiB", "--network", "none")
        old.vmpool("vm", "start", "web")
        for source, destination in ((old, new), (new, old)):
            send_to_pool(source, destination)
            assert_console(destination, destination, is_socket=destination is new)


def send_to_pool(source: BootedMachine, destination: BootedMachine) -> None:
    """Migrate the running VM `web` between two pools of one machine each."""
    with client_of([source]) as here, client_of([destination]) as there:
        (host,), (vm,) = there.call("host.get_all"), here.call("VM.get_by_name_label", "web")
        ticket = there.call("host.migrate_receive", host, NULL, {})
        here.call("VM.migrate_send", vm, ticket, True, {}, {}, {}, {})


def install_first_release(machine: BootedMachine, old_package: Path) -> None:
    """Boot a machine, install the package of the old layout, and replace its code by version 0.1.0."""
    argv = ["git", "-C", str(ROOT), "archive", FIRST_RELEASE, *SOURCES]
    archive = subprocess.run(argv, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("needs the Git history of version 0.1.0")
    machine.boot()
    machine.install(old_package)
    fake_nfs_mount_on(machine)
    (site,) = machine.directory.glob("opt/vmpool/.venv/lib/*/site-packages")
    for name in SOURCES:
        shutil.rmtree(site / name)
    subprocess.run(["tar", "-x", "-C", str(site)], input=archive.stdout, check=True)


def create_old_pool(first: BootedMachine, second: BootedMachine, old_package: Path) -> None:
    """Create a pool of version 0.1.0, in which the VM `web` runs on the first host."""
    for machine in (first, second):
        install_first_release(machine, old_package)
    (first.shared / "vms").mkdir()
    first.vmpool("pool", "init", "--masters", "1", "--shared", SHARE)
    until(lambda: live([first]) == 1, what="the pool works", timeout_s=START_S_MAX)
    first.vmpool("vm", "create", "web", "--memory", "64MiB")
    first.vmpool("vm", "start", "web")
    second.vmpool("pool", "join", first.vmpool("pool", "token").split()[-1])
    until(lambda: live([first]) == 2, what="both hosts are live", timeout_s=START_S_MAX)
    # Version 0.1.0 installs this file for root only, and then no guest can migrate.
    second.command("chmod", "644", "/etc/pki/qemu/ca-crl.pem")


def update(machine: BootedMachine, package: Path, *, master: BootedMachine) -> None:
    shutil.copy(package, machine.shared)
    machine.command("dpkg", "--install", f"/srv/{package.name}")
    until(
        lambda: has_service_keys(read_keys(machine.directory)),
        what="the machine's services have their own keys",
        timeout_s=START_S_MAX,
    )
    until(
        lambda: (
            "api-key" in (master.directory / ETC / "master.toml").read_text()
            and not (master.directory / "var/lib/vmpool/outdated").exists()
        ),
        what="the master has restarted",
    )
    until(lambda: live([master]) == 2, what="both hosts are live", timeout_s=START_S_MAX)
    until(lambda: has_console(master), what="the agent serves consoles", timeout_s=START_S_MAX)


def has_console(master: BootedMachine) -> bool:
    with suppress(ClientError), client_of([master]) as client:
        (vm,) = client.call("VM.get_by_name_label", "web")
        with client.open_console_socket(consoles_of(client, vm)[GRAPHICAL_CONSOLE]) as connection:
            return connection.recv(3) == b"RFB"
    return False


def assert_console(master: BootedMachine, host: BootedMachine, *, is_socket: bool) -> None:
    assert has_console(master)
    assert (":590" in host.command("ss", "--listening", "--tcp", "--numeric")) != is_socket
    sockets = host.command("find", "/var/lib/libvirt/qemu", "-name", "vnc.sock").split()
    assert len(sockets) == is_socket
    for path in sockets:
        argv = host.argv("runuser", "--user=nobody", "--", "python3", "-c", CONNECT, path)
        assert b"PermissionError" in subprocess.run(argv, capture_output=True, check=False).stderr


def revoked_on(machine: BootedMachine) -> set[int]:
    file = machine.directory / ETC / SERIALS_NAME  # Version 0.1.0 does not write it.
    return {*map(int, file.read_text().split())} if file.exists() else set()


def assert_qemu_has_only_its_own_key(machine: BootedMachine) -> None:
    find = "find /etc/vmpool /etc/pki /var/lib/vmpool -type f -readable 2>/dev/null || true"
    readable = machine.command(*AS_QEMU, "sh", "-c", find).split()
    secret = [x for x in readable if b"PRIVATE KEY" in (machine.directory / x[1:]).read_bytes()]
    assert sorted(secret) == QEMU_KEYS
    assert {x for x in readable if not x.startswith("/etc/pki/")} <= NOT_SECRET
    keys = [pair.key for pair in read_keys(machine.directory).values()]
    assert len({*keys}) == len(keys)
    until(lambda: (machine.directory / KEY).stat().st_mode & 0o077 == 0, what="key.pem is root's")
    assert "revoked" in machine.command("sh", "-c", IMPERSONATE, machine.address)
