"""An installed pool requires a second factor from its first minute, and root has enrolled.

The pool has three masters and one more host. The tests share it, and run in order. They cannot use
`client_of`, which has only root's password.
"""

import http.client
import json
import shutil
import ssl
import subprocess
from base64 import b64encode
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import pytest

from shared.protocol.machine_login import MachineLogin
from tests.e2e.lab.installed_pools import SHARE
from tests.e2e.lab.pools import START_S_MAX, is_replicated, target_of
from tests.e2e.lab.updates import UnprivilegedQemu, boot_and_install, create_vm
from tests.support.authenticator import enrol
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.machines import COMMAND_TIMEOUT_S, clean_machines
from tests.support.lab.next_version import NEXT_VERSION
from tests.support.linux.small_guest import make_disk
from tests.support.pool import until
from vmpool.client.errors import ClientError
from vmpool.client.pool_client import PoolClient, open_client
from vmpool.client.retry import assert_log_replicated
from vmpool.machine.config.machine_files import CA_FILE, MACHINE_SECRET

# The first test boots four machines, and updates them.
pytestmark = [*BOOTED, pytest.mark.timeout(3600)]
# The options of a client that has root's password, but no configuration of a master.
STRANGER: Final = ("--data", "/srv", "--password-file", "/srv/password", "--ca-file", "/srv/ca.pem")


@dataclass(frozen=True, slots=True)
class Site:
    """The machines of the pool, and root's unused recovery codes."""

    masters: Sequence[BootedMachine]
    host: BootedMachine
    recovery_codes: list[str]


@pytest.fixture(scope="module")
def site(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """A pool that the other three machines have joined after the requirement was enabled."""
    with clean_machines(tmp_path_factory.mktemp("factor"), "totp", 4, UnprivilegedQemu) as machines:
        for machine in machines:
            boot_and_install(machine, package)
        first, second, third, host = machines
        (first.shared / "vms").mkdir()
        first.vmpool("pool", "init", "--shared", SHARE)
        wait_for_hosts([first], 1)
        first.vmpool("totp", "require")
        _, recovery_codes = enrol(first.argv(first.program))
        for machine in (second, third):
            machine.vmpool("pool", "join", first.vmpool("pool", "token").split()[-1])
        until(lambda: is_replicated(first), what="the log is replicated", timeout_s=START_S_MAX)
        host.vmpool("pool", "join", first.vmpool("pool", "token").split()[-1])
        wait_for_hosts([first, second, third], 4)
        shutil.copyfile(first.directory / "etc/vmpool/password", first.shared / "password")
        shutil.copyfile(first.directory / CA_FILE, first.shared / "ca.pem")
        for name in ("password", "ca.pem"):
            (first.shared / name).chmod(0o644)
        yield Site([first, second, third], host, recovery_codes)


def test_jobs_and_an_update_run_without_a_refused_login(site: Site, next_package: Path) -> None:
    first, second, third = site.masters
    create_vm(first, "web", f"/srv/{make_disk(first.shared).name}")
    (first.shared / "backups").mkdir()
    second.vmpool("backup", "schedule", "--to", "/srv/backups", "--verify", "0")
    second.vmpool("backup", "run")
    third.vmpool("backup", "restore", "web", "--name", "restored")
    first.vmpool("ha", "enable", "--tolerate", "1")
    first.vmpool("vm", "protect", "web")
    assert json.loads(third.vmpool("ha", "forecast", "--kill", first.name, "--json"))
    first.vmpool("ha", "disable")  # A later test stops all masters.
    shutil.copy(next_package, first.shared)
    first.vmpool("pool", "update", f"/srv/{next_package.name}")
    wait_for_hosts(site.masters, 4)

    with as_root(site.masters) as client:
        hosts = client.call("host.get_all_records").values()
        assert {host["software_version"]["vmpool"] for host in hosts} == {NEXT_VERSION}
        assert entries(client, "LoginCodeRequested") == entries(client, "AccessDenied") == []
        actors = {entry["actor"] for entry in entries(client, "LoginSucceeded")}
    assert actors == {"user:root", "machine:vmpool-machine"}


def test_only_root_on_a_master_needs_no_code(site: Site) -> None:
    leader = leader_of(site.masters)
    standby = next(each for each in site.masters if each is not leader)
    remote = (*STRANGER, "--server", f"https://{leader.address}")
    assert not (site.host.directory / MACHINE_SECRET).exists()
    assert "one-time code" in error_of(site.host, "root", *remote)
    assert "one-time code" in error_of(
        leader, "root", "--insecure", "--server", "https://127.0.0.1"
    )
    for master in (leader, standby):
        assert error_of(master, "root") == ""
        assert "one-time code" in error_of(master, "nobody", *remote)
        # The master's own user can read vmpool.json and root's password.
        assert "one-time code" in error_of(master, "vmpool", "--data", "/etc/vmpool")
        assert status_with_password(site, master, "/rrd_updates?start=0") == 401
    assert error_of(site.host, "root", *remote, "--otp", site.recovery_codes.pop()) == ""

    with as_root(site.masters) as client:
        requests = entries(client, "LoginCodeRequested")
    assert {entry["actor"] for entry in requests} == {"user:root"}
    assert site.host.address in {entry["address"] for entry in requests}
    assert standby.address in {json.loads(entry["detail"]).get("via") for entry in requests}


def test_root_resets_its_second_factor_on_every_master_after_a_restore(site: Site) -> None:
    """docs/how-to/runbook/restore.md, on the same machines."""
    with as_root(site.masters) as client:
        client.call("VM.hard_shutdown", *client.call("VM.get_by_name_label", "web"))
    backups = {master: f"/srv/{master.name}.tar.gz" for master in site.masters}
    for master, backup in backups.items():
        master.vmpool("pool", "backup", backup)
    for master in site.masters:
        for unit in ("vmpool-machine", "vmpool-master", "vmpool-agent", "vmpool-nats"):
            master.command("systemctl", "stop", unit)
        master.command("rm", "-r", "/etc/vmpool", "/var/lib/vmpool/master", "/var/lib/vmpool/nats")
    for master, backup in backups.items():
        master.command("tar", "-xzf", backup, "-C", "/", "--strip-components=1", "files")
        master.command("bash", "/opt/vmpool/deploy/install.sh", "/")
    first = site.masters[0]
    first.vmpool("pool", "restore", backups[first], "--yes")
    wait_for_hosts(site.masters, 4)

    remote = (*STRANGER, "--server", f"https://{first.address}")
    assert "is lost" in error_of(site.host, "root", *remote, "--otp", site.recovery_codes.pop())
    assert "one-time code" in error_of(first, "vmpool", "--data", "/etc/vmpool")
    for master in reversed(site.masters):
        reset_and_enrol_again(site, master)


def reset_and_enrol_again(site: Site, master: BootedMachine) -> None:
    """Remove root's second factor on a master, and check that root must then enrol again."""
    remote = (*STRANGER, "--server", f"https://{master.address}")
    master.vmpool("totp", "reset", "root")
    assert "requires a second factor" in error_of(site.host, "root", *remote)
    _, site.recovery_codes[:] = enrol(site.host.argv(site.host.program, *remote))
    assert error_of(site.host, "root", *remote, "--otp", site.recovery_codes.pop()) == ""


def as_root(masters: Sequence[BootedMachine]) -> AbstractContextManager[PoolClient]:
    """Return a client that logs in as `sudo vmpool` does on the first master."""
    proof = MachineLogin((masters[0].directory / MACHINE_SECRET).read_text(), is_service=False)
    return open_client(replace(target_of(masters), machine=proof), response_timeout_s=30)


def entries(client: PoolClient, event_type: str) -> list[dict[str, str]]:
    return list(client.call("event.get_log", {"type": event_type, "limit": "1000"}))


def leader_of(masters: Sequence[BootedMachine]) -> BootedMachine:
    with as_root(masters) as client:
        return next(each for each in masters if client.server == f"https://{each.address}")


def wait_for_hosts(masters: Sequence[BootedMachine], count: int) -> None:
    """Wait until this many hosts are live, and several masters have the complete event log."""

    def is_ready() -> bool:
        with suppress(ClientError), as_root(masters) as client:
            if len(masters) > 1:
                assert_log_replicated(client.call("pool.get_masters"))
            metrics = client.call("host_metrics.get_all_records").values()
            return bool(sum(each["live"] for each in metrics) == count)
        return False

    until(is_ready, what=f"{count} hosts are live", timeout_s=START_S_MAX)


def error_of(machine: BootedMachine, user: str, *options: str) -> str:
    """Run `vmpool vm list` as a user of the machine, and return its error; "" if it succeeds."""
    argv = machine.argv("runuser", f"--user={user}", "--", machine.program, *options, "vm", "list")
    done = subprocess.run(
        argv, input="", capture_output=True, text=True, check=False, timeout=COMMAND_TIMEOUT_S
    )
    return " ".join(["failed:", *done.stderr.split()]) if done.returncode else ""


def status_with_password(site: Site, master: BootedMachine, path: str) -> int:
    """Send a GET request with root's password to a master, and return the response's status."""
    target = target_of(site.masters)
    context = ssl.create_default_context(cafile=target.ca_file)
    basic = b64encode(f"root:{target.password}".encode()).decode()
    with closing(http.client.HTTPSConnection(master.address, timeout=30, context=context)) as https:
        https.request("GET", path, headers={"Authorization": f"Basic {basic}"})
        with https.getresponse() as response:
            return response.status
