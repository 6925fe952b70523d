"""An installed pool that uses every feature with stored state, and the checks of that state.

The pool has three machines. A fourth is its recovery site, and runs its event consumer. The test
machine has the directory, the S3 server and OpenTofu. The set-up uses only commands of release 0.3.0.
"""

import json
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from shared.backup.restore_points import RestorePoint, restore_points_of
from shared.storage.drivers.directory import mount_point_of
from tests.e2e.lab.installed_pools import SHARE, are_complete, versions
from tests.e2e.lab.pools import START_S_MAX, client_of, hosts_with_storage, is_replicated, live
from tests.e2e.lab.updates import boot_and_install, read_disk, wait_for_new_replicas
from tests.support.lab.booted import BootedMachine
from tests.support.lab.machines import clean_machines
from tests.support.lab.next_version import BASE_VERSION
from tests.support.lab.recorder import CONSOLES, KERNELS, MIB, install_recorder
from tests.support.lab.sites import add_site
from tests.support.linux.san_pool import CheckingGuest, wait_until
from tests.support.pool import until
from tests.support.s3 import KEY, s3_server
from tests.support.slapd import running_slapd

S3_KEYS: Final = (f"AWS_ACCESS_KEY_ID={KEY}", f"AWS_SECRET_ACCESS_KEY={KEY}", "RESTIC_PASSWORD=x")
SCHEDULES: Final = {"nas": "nas:/backups", "offsite": "s3://vms/backups"}
SEALING: Final = ("desk", "web", "vault")
# A local user, a user of the directory, and a token. Each has its secret in /srv.
LOGINS: Final = {"anna": ("--user=anna",), "kim": ("--user=kim",), "ci": ()}
RING_BLOCKS: Final = 8
RING_BLOCK_BYTES: Final = 64 << 10
PYTHON: Final = "/opt/vmpool/.venv/bin/python"
CONSUMER: Final = """
import sys
from vmpool.events import follow
for event in follow(wait="once" not in sys.argv):
    print(event.position, event.type, flush=True)
"""


@dataclass
class UsedPool:
    """The machines, and the guests by name.

    `web` has a local disk on the second machine, and a replica on the third. `db` is backed up, and
    replicated to the site. `db` and `desk` are protected, `idle` is suspended, and `vault` is halted.
    Those in SEALING have sealed a secret in their TPM.
    """

    machines: Sequence[BootedMachine]
    site: BootedMachine
    guests: dict[str, CheckingGuest] = field(default_factory=dict)
    # The content of each disk after the guest's records.
    unwritten: bytes = field(default_factory=lambda: os.urandom(3 * MIB))
    # The numbers that the last record can have in the snapshot, and in each schedule's first backup.
    snapshot_records: range = range(0)
    backup_records: dict[str, range] = field(default_factory=dict)

    @property
    def admin(self) -> BootedMachine:
        """The machine that runs the commands. Tests must not fail it."""
        return self.machines[1]

    def call(self, method: str, *parameters: Any) -> Any:
        with client_of(self.machines) as client:
            return client.call(method, *parameters)

    def wait_until_healthy(self) -> None:
        machines = self.machines
        until(
            # A master that is still starting has no version.
            lambda: live(machines) == 3 and are_complete(machines) and all(versions(machines)),
            what="all hosts and masters are live, and have the whole log",
            timeout_s=START_S_MAX,
        )

    def boot_counts(self) -> dict[str, int]:
        """Check that the running guests write and have lost nothing, and count their boots."""
        for name, guest in self.guests.items():
            if name not in {"idle", "vault"}:
                guest.wait_until_writing()
            assert guest.problems() == [], name
        return {name: guest.boot_count() for name, guest in self.guests.items()}

    def assert_logins_work(self) -> None:
        for name, options in LOGINS.items():
            login = (*options, f"--password-file=/srv/{name}")
            assert "desk" in self.admin.vmpool(*login, "vm", "list"), name

    def assert_guests_resume_and_migrate(self) -> None:
        self.admin.vmpool("vm", "resume", "idle")
        self.guests["idle"].wait_until_writing()
        for name in ("desk", "idle"):
            self.admin.vmpool("vm", "migrate", name, "--to", self.other_host(name))

    def assert_snapshot_is_intact(self) -> None:
        (snapshot,) = self.call("VM.get_by_name_label", "before")
        self.admin.vmpool("vm", "clone", self.call("VM.get_uuid", snapshot), "earlier")
        assert self._last_record(self.admin, "earlier") in self.snapshot_records

    def assert_next_backup_is_incremental(self, schedule: str) -> None:
        latest = self._restore_points(schedule)[-1]
        self.admin.vmpool("backup", "run", "--schedule", schedule)
        full, *_, new = self._restore_points(schedule)
        assert new.order > latest.order
        assert 0 < new.stored < len(self.unwritten) <= full.stored

    def assert_backups_continue(self, schedule: str) -> None:
        """Check that the next backup is incremental, and that it and the earlier ones restore."""
        first, *_, latest = self._restore_points(schedule)
        in_latest = self._restore(schedule, latest)
        acknowledged = self.guests["db"].records()[-1]
        self.assert_next_backup_is_incremental(schedule)
        new = self._restore_points(schedule)[-1]
        assert self._restore(schedule, first) in self.backup_records[schedule]
        assert self.backup_records[schedule][0] <= in_latest <= acknowledged
        assert self._restore(schedule, new) >= acknowledged
        self.admin.vmpool("backup", "scrub", "--schedule", schedule)

    def assert_consumer_has_all_events(self) -> None:
        events = self.admin.command(PYTHON, "-c", CONSUMER, "once")
        consumed = self.site.shared / "consumed"
        until(lambda: len(consumed.read_text()) >= len(events), what="the consumer catches up")
        assert events
        assert consumed.read_text().startswith(events)

    def assert_replication_continues(self) -> None:
        """Wait for new replicas, and read the one at the site, which then gets no further one."""
        acknowledged = self.guests["db"].records()[-1]
        wait_for_new_replicas(self.admin)
        self.admin.vmpool("vm", "replicate", "db", "--stop", "--yes")
        assert self._last_record(self.site, "db") >= acknowledged
        assert versions([self.site]) == {BASE_VERSION}

    def assert_secrets_unseal(self) -> None:
        """Boot each guest with a TPM once more. `web` boots from its replica."""
        for name in SEALING:
            guest = self.guests[name]
            boots = guest.boot_count()
            if name != "vault":
                self.call("VM.hard_shutdown", guest.vm)
            self.admin.vmpool("vm", "failover" if name == "web" else "start", name)
            wait_until(lambda: guest.boot_count() > boots, f"{name} has booted")  # noqa: B023
            (first, secret), *later = guest.secrets()
            assert (first, later) == ("sealed", [("unsealed", secret)] * boots), name

    def host_of(self, name: str) -> str:
        host = self.call("VM.get_resident_on", self.guests[name].vm)
        return str(self.call("host.get_name_label", host))

    def other_host(self, name: str) -> str:
        return min({machine.name for machine in self.machines} - {self.host_of(name)})

    def alerts(self) -> dict[str, dict[str, Any]]:
        """Return the alerts of the pool and the site that need or have needed attention, by UUID."""
        lists = (x.vmpool("alert", "list", "--json") for x in (self.admin, self.site))
        alerts = (alert for text in lists for alert in json.loads(text))
        return {x["uuid"]: x for x in alerts if x["status"] != "informational"}

    def findings(self) -> set[tuple[str, str]]:
        """Return the host and the text of each warning and error of `vmpool doctor --all`."""
        hosts = json.loads(self.admin.run("doctor", "--all", "--json").stdout)
        assert hosts.keys() == {machine.name for machine in self.machines}
        return {(host, x["text"]) for host in hosts for x in hosts[host] if x["level"] != "ok"}

    def records_during(self, name: str, *command: str) -> range:
        """Run a command, and return the numbers that a guest's last record can have had meanwhile."""
        first = self.guests[name].records()[-1]
        self.admin.vmpool(*command)
        self.guests[name].wait_until_writing()
        return range(first, self.guests[name].records()[-1])

    def _restore_points(self, schedule: str) -> list[RestorePoint]:
        records = self.call("VM_backup.get_all_records").values()
        (record,) = (x for x in records if (x["name_label"], x["schedule"]) == ("db", schedule))
        return restore_points_of(record)

    def _restore(self, schedule: str, point: RestorePoint) -> int:
        """Restore a backup of `db`, and return the number of its last record."""
        name = f"{schedule}-{point.made}"
        options = ("--schedule", schedule, "--restore-point", point.made, "--name", name)
        self.admin.vmpool("backup", "restore", "db", *options)
        return self._last_record(self.admin, name)

    def _last_record(self, master: BootedMachine, name: str) -> int:
        """Check the content of a copy of a guest's disk, and return the number of its last record."""
        content = read_disk(master, name)
        assert content[MIB:] == self.unwritten
        offsets = range(0, RING_BLOCKS * RING_BLOCK_BYTES, RING_BLOCK_BYTES)
        ring = sorted(int.from_bytes(content[x : x + 4], "little") for x in offsets)
        assert ring == [max(0, ring[-1] - age) for age in reversed(range(RING_BLOCKS))]
        return ring[-1]


@contextmanager
def used_pool(directory: Path, package: Path) -> Iterator[UsedPool]:
    """Install `package` on four machines, and yield the pool while its guests write."""
    with (
        clean_machines(directory, "used", 4, BootedMachine) as machines,
        s3_server(directory, machines[0].network.gateway) as s3_url,
        running_slapd(directory, machines[0].network.gateway) as ldap,
    ):
        for machine in machines:
            boot_and_install(machine, package)
            install_recorder(machine)
            shutil.copy(str(shutil.which("restic")), machine.directory / "usr/bin")
        pool = UsedPool(machines[:3], machines[3])
        _create_pools(pool)
        _create_logins(pool)
        _enable_directory(pool.admin, ldap)
        _create_guests(pool)
        _create_copies(pool, s3_url)
        yield pool


def _create_pools(pool: UsedPool) -> None:
    first, *others = pool.machines
    shutil.copytree(first.directory / KERNELS, first.shared / "vms/kernel")
    first.vmpool("pool", "init", "--shared", SHARE)
    pool.site.vmpool("pool", "init", "--masters", "1")
    wait_until(lambda: live([first]) == 1, "the pool works")
    for machine in others:
        machine.vmpool("pool", "join", first.vmpool("pool", "token").split()[-1])
    until(lambda: is_replicated(first), what="the log is replicated", timeout_s=START_S_MAX)
    pool.wait_until_healthy()
    wait_until(lambda: hosts_with_storage(first) == 3, "all hosts have the shared SR")
    add_site(first, pool.site)


def _create_logins(pool: UsedPool) -> None:
    admin = pool.admin
    (admin.shared / "anna").write_text("tangerine lantern orbit\n")
    admin.command("sh", "-c", "vmpool user create anna --role vm-operator </srv/anna")
    (admin.shared / "ci").write_text(admin.vmpool("token", "create", "ci", "--role", "read-only"))
    admin.vmpool("consumer", "create", "billing", "--directory", "/srv/billing")
    unit = ("--setenv=VMPOOL_DATA=/srv/billing", "--property=StandardOutput=file:/srv/consumed")
    pool.site.command(
        "systemd-run", *unit, "--property=StandardError=journal", PYTHON, "-c", CONSUMER
    )


def _enable_directory(admin: BootedMachine, ldap: dict[str, str]) -> None:
    (admin.shared / "ldap.pem").write_text(ldap["ca-certificate"])
    (admin.shared / "kim").write_text("grüne Äpfel\n")
    options = ["--url", ldap["url"].split()[0], "--base", ldap["base"]]
    options += ["--bind-user", ldap["user"], "--ca-certificate", "/srv/ldap.pem"]
    admin.command("sh", "-c", 'echo "$0" | vmpool directory enable "$@"', ldap["pass"], *options)
    admin.vmpool("user", "add-group", "operations", "--role", "pool-operator")


def _create_guests(pool: UsedPool) -> None:
    (first, second, third), vmpool = pool.machines, pool.admin.vmpool
    (second.shared / "disk.raw").write_bytes(bytes(MIB) + pool.unwritten)
    for machine in (second, third):
        (host,) = pool.call("host.get_by_name_label", machine.name)
        config = {"location": "/var/lib/vmpool/local"}
        pool.call("SR.create", host, config, "0", machine.name, "", "file", "user", False, {})
    kernel = f"{mount_point_of(SHARE)}/kernel/recorder"
    hosts = {"db": first, "web": second, "desk": third, "idle": first, "vault": third}
    for name, host in hosts.items():
        boot = (
            "--kernel",
            kernel,
            "--args",
            f"vmpool.check={RING_BLOCKS}" + " vmpool.seal=1" * (name in SEALING),
        )
        uuid = vmpool("vm", "create", name, *boot, "--memory=96MiB", "--network=none").split()[-1]
        sr = ("--sr", host.name) if name == "web" else ()
        disk = vmpool("vdi", "import", "/srv/disk.raw", *sr).split()[-1]
        vmpool("vbd-create", f"vm-uuid={uuid}", f"vdi-uuid={disk}", "device=0")
        vm, vdi = pool.call("VM.get_by_uuid", uuid), pool.call("VDI.get_by_uuid", disk)
        if name in SEALING:
            pool.call("VTPM.create", vm, False)
        vmpool("vm", "start", name, "--on", host.name)
        pool.guests[name] = CheckingGuest(
            vm=vm, uuid=uuid, vdi=vdi, consoles=host.shared / CONSOLES
        )
        pool.guests[name].wait_until_writing()
    pool.snapshot_records = pool.records_during("desk", "vm", "snapshot", "desk", "before")
    vmpool("vm", "suspend", "idle")
    vmpool("vm", "stop", "vault")
    for name in ("db", "desk"):
        vmpool("vm", "protect", name)
    vmpool("ha", "enable", "--tolerate", "1")


def _create_copies(pool: UsedPool, s3_url: str) -> None:
    admin = pool.admin
    (admin.shared / "backups").mkdir()
    for name, target in SCHEDULES.items():
        words = ("backup", "schedule", name, "--to", target, "--vm=db", "--verify=0", "--time=")
        admin.command("env", *S3_KEYS, f"AWS_ENDPOINT_URL={s3_url}", admin.program, *words)
        run = ("backup", "run", "--schedule", name)
        pool.backup_records[name] = pool.records_during("db", *run)
        # Retention keeps one backup of a day, and would merge the full one into the next.
        admin.vmpool("backup", "pin", "db", "--schedule", name)
        admin.vmpool(*run)
    for name, target in (("web", pool.machines[2].name), ("db", f"pool:{pool.site.name}")):
        admin.vmpool("vm", "replicate", name, "--to", target, "--every", "1m", "--wait")
