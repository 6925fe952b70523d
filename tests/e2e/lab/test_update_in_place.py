"""A pool is updated to the next version while a guest runs, with an unprivileged QEMU.

The guest migrates and resumes in both directions between the versions, and keeps its console.
QEMU's user can read no key but its own.
"""

import shutil
from contextlib import suppress
from pathlib import Path

from tests.e2e.lab.installed_pools import SHARE, migrate
from tests.e2e.lab.pools import START_S_MAX, agent_versions, client_of, live
from tests.e2e.lab.updates import (
    UnprivilegedQemu,
    assert_console,
    assert_qemu_has_only_its_own_key,
    boot_and_install,
    has_console,
)
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.lab.next_version import BASE_VERSION, NEXT_VERSION
from tests.support.pool import until
from vmpool.client.errors import ClientError
from vmpool.client.pool_client import NULL

pytestmark = BOOTED


def test_guests_and_consoles_survive_the_update(
    base_package: Path, next_package: Path, tmp_path: Path
) -> None:
    with clean_machines(tmp_path, "keys", 2, UnprivilegedQemu) as machines:
        first, second = machines
        create_pool(first, second, base_package)
        shutil.copy(next_package, first.shared)

        # `apt-get upgrade` can take minutes between unpacking and configuring. The old services
        # keep running, and start their jobs from the new files.
        first.command("dpkg", "--unpack", f"/srv/{next_package.name}")
        first.vmpool("backup", "run", "--vm", "web")
        first.command("dpkg", "--configure", "vmpool")
        wait_for_versions(first, BASE_VERSION, NEXT_VERSION)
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
    base_package: Path, next_package: Path, tmp_path: Path
) -> None:
    with clean_machines(tmp_path, "older", 2, UnprivilegedQemu) as machines:
        old, new = machines
        boot_and_install(old, base_package)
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
