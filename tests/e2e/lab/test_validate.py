"""`vmpool validate` passes on three lab hosts with one shared SR, and finds planted faults."""

import contextlib
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from uuid import uuid4

import msgspec
import pytest

from deploy.lab.hosts import Lab
from deploy.lab.preflight import LabUnavailable
from host_agent.core.control.conditions import ROUND_INTERVAL_S
from shared.backup.managed_state import OwningJob
from shared.protocol.machine_login import MachineLogin
from shared.xenapi.enums import JobPurpose
from shared.xenapi.validation import Area, CheckResult, Outcome, Report, Selection
from tests.e2e.lab import planted_faults
from tests.e2e.lab.marks import NEEDS_REAL_GUESTS
from tests.e2e.sdk.devices import a_disk
from tests.support.cli import COMMAND_TIMEOUT_S, environment
from tests.support.forked import run_forked
from tests.support.http import short_directory
from tests.support.lab.networks import own_network
from tests.support.pool import RunningPool, running_pool, until
from vmpool.cli.up.pool import MASTER_MACHINE
from vmpool.client.pool_client import open_client
from vmpool.client.progress import BackgroundProgress
from vmpool.client.settings import options_from_directory, resolve_target
from vmpool.machine.config.machine_files import MACHINE_SECRET
from vmpool.validation import run, runner
from vmpool.validation.cleanup import remove_validation_objects

pytestmark = NEEDS_REAL_GUESTS


@dataclass
class ValidatedPool:
    """A lab pool whose only SR is the default one, in the directory `disks`."""

    pool: RunningPool
    api: Any
    lab: Lab
    sr: str
    disks: Path

    def validate(self, *words: str, code: int) -> Report:
        """Return a new report. After another exit code, fail with only its failed rows."""
        done = run_forked(
            ["validate", "--json", *words],
            stdin="",
            environment=environment(self.pool.data),
            timeout_s=COMMAND_TIMEOUT_S,
        )
        assert done.stdout, done.stderr
        assert "Traceback" not in done.stderr
        report = logged(msgspec.json.decode(done.stdout, type=Report))
        assert done.returncode == code, [*rows(report, Outcome.FAILED).values()]
        return report

    def contents(self) -> list[object]:
        """Return everything that a validation could leave behind."""
        classes = (self.api.VM, self.api.VDI, self.api.VBD, self.api.VIF, self.api.network)
        return [
            *(sorted(each.get_all()) for each in classes),
            sorted(x.name for x in self.disks.glob("*.*") if not x.name.startswith(".")),
        ]


@pytest.fixture(scope="module")
def shared_pool() -> Iterator[ValidatedPool]:
    name = own_network("validate").name
    with short_directory() as directory:
        try:
            with (
                running_pool(directory, hypervisor="lab", name=name) as pool,
                pool.session() as api,
            ):
                sr = api.SR.get_record(api.pool.get_default_SR(*api.pool.get_all()))
                disks = Path(api.PBD.get_device_config(sr["PBDs"][0])["location"])
                yield ValidatedPool(pool, api, Lab.open(pool.data / "lab"), sr["name_label"], disks)
        finally:
            with contextlib.suppress(LabUnavailable):
                Lab.open(directory / "pool" / "lab").down()


@pytest.fixture
def site(shared_pool: ValidatedPool) -> Iterator[ValidatedPool]:
    """The pool, in which each test must leave nothing behind."""
    before = shared_pool.contents()
    yield shared_pool
    with contextlib.suppress(AssertionError):
        until(lambda: shared_pool.contents() == before, what="nothing is left", timeout_s=30)
    assert shared_pool.contents() == before
    # A host's condition outlasts the planted fault, and would refuse the next test's VMs. It can
    # even begin after the fault, at the end of the current round of probes.
    # Fixed delay: the API does not show the end of a round.
    time.sleep(2 * ROUND_INTERVAL_S)
    hosts = shared_pool.api.host.get_all_records
    until(
        lambda: all(
            x["effect"] == "warning"
            for host in hosts().values()
            for x in host["conditions"].values()
        ),
        what="no host is degraded",
        timeout_s=90,
    )


def logged(report: Report) -> Report:
    """Return the report, after adding its rows to the output that a failed test shows."""
    for x in report.checks:
        sys.stderr.write(f"{x.outcome} {x.subject}: {x.check} ({x.duration_s} s) {x.reason}\n")
    return report


def rows(report: Report, outcome: Outcome) -> dict[tuple[str, str], CheckResult]:
    return {(x.subject, x.check): x for x in report.checks if x.outcome is outcome}


@pytest.mark.nightly
def test_a_healthy_pool_passes_and_nothing_is_left_behind(site: ValidatedPool) -> None:
    site.api.pool.enable_ha([], {})
    alerts = site.api.message.get_all_records_where('field "status" = "active"').keys()
    report = site.validate(code=0)
    assert site.api.message.get_all_records_where('field "status" = "active"').keys() <= alerts
    site.api.pool.disable_ha()

    # Lab hosts have no confinement, kernel watchdog, fence device or uplink, and perhaps no KVM.
    skipped = {
        x.check for x in rows(report, Outcome.SKIPPED).values() if x.area is not Area.NETWORK
    }
    assert skipped - {"accelerator"} == {"confinement", "watchdog", "fence device"}
    assert {x.area for x in report.checks} == {*Area} - {Area.CLEANUP}
    passed = rows(report, Outcome.PASSED)
    assert {x.area for x in passed.values()} >= {Area.HOST, Area.STORAGE, Area.MIGRATION, Area.HA}
    assert {(site.sr, "merge"), (site.sr, "restore"), ("host3 to host1", "live migration")} <= {
        *passed
    }
    assert all(x.remedy for x in report.checks if x.outcome is not Outcome.PASSED)
    for host in report.hosts:
        assert host.facts.keys() >= {"vmpool", "OS", "kernel", "libvirt", "QEMU", "CPU", "memory"}
        is_emulated = host.facts["accelerator"] == "tcg"
        assert ((host.name, "accelerator") in passed) != is_emulated
    text = msgspec.json.encode(report).decode()
    assert [x for x in ("OpaqueRef", site.pool.password) if x in text] == []


@pytest.mark.nightly
def test_an_sr_that_is_read_only_on_one_host_fails_there_only(site: ValidatedPool) -> None:
    with planted_faults.read_only(site.lab, site.lab.hosts[0], site.disks):
        report = site.validate("--sr", site.sr, code=1)
    (failure,) = rows(report, Outcome.FAILED).values()
    assert failure.subject == f"{site.sr} on host1"
    assert "Read-only file system" in failure.reason
    assert not rows(report, Outcome.SKIPPED)


@pytest.mark.nightly
def test_an_sr_that_is_a_separate_copy_on_one_host_fails_there_only(site: ValidatedPool) -> None:
    # An SR gets its first generation with its first change.
    site.api.VDI.destroy(a_disk(site.api, *site.api.SR.get_by_name_label(site.sr)))
    with planted_faults.separate_copy(site.lab, site.lab.hosts[2], site.disks):
        report = site.validate("--sr", site.sr, code=1)
    (failure,) = rows(report, Outcome.FAILED).values()
    assert (failure.subject, failure.check) == (f"{site.sr} on host3", "shared access")
    assert "written on host1, host2: the new disk does not exist" in failure.reason


@pytest.mark.nightly
def test_a_live_merge_that_may_not_write_its_backing_image_fails(site: ValidatedPool) -> None:
    host = site.lab.hosts[0]
    with planted_faults.unwritable_backing_images(site.lab, host, site.api, site.disks):
        report = site.validate("--sr", site.sr, "--host", host.name, code=1)
    (failure,) = rows(report, Outcome.FAILED).values()
    assert failure.check == "merge"
    assert "'block-commit': Could not open" in failure.reason
    assert "apparmor" in failure.remedy


@pytest.mark.nightly
def test_a_blocked_migration_port_fails_only_that_direction(site: ValidatedPool) -> None:
    with planted_faults.blocked_migration_ports(site.lab, site.lab.hosts[2], site.lab.hosts[0]):
        report = site.validate("--host", "host3", code=1)
    (failure,) = rows(report, Outcome.FAILED).values()
    assert failure.subject == "host1 to host3"
    assert "Connection refused" in failure.reason
    assert "49152" in failure.remedy
    assert ("host3 to host1", "live migration") in rows(report, Outcome.PASSED)


@pytest.mark.nightly
def test_a_cpu_that_cannot_migrate_fails_in_both_directions(site: ValidatedPool) -> None:
    with planted_faults.other_cpu_vendor(site.lab, site.lab.hosts[2], site.api):
        report = site.validate("--host", "host1", "--host", "host3", code=1)
    failed = rows(report, Outcome.FAILED).values()
    assert {x.subject for x in failed} == {"host2 to host3", "host3 to host1"}
    assert all("CPUs of different vendors" in x.reason for x in failed)
    assert ("host1 to host2", "live migration") in rows(report, Outcome.PASSED)


@pytest.mark.nightly
def test_a_hung_libvirtd_fails_its_host_and_the_others_pass(
    site: ValidatedPool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The engine runs in this process, so that the test need not wait for the real time limits."""
    monkeypatch.setattr(runner, "TIMEOUT_S_MAX", 90.0)
    monkeypatch.setattr(runner, "CLEANUP_TIMEOUT_S", 20.0)
    job, data = OwningJob(JobPurpose.VALIDATION, str(uuid4())), site.pool.data
    login = MachineLogin((data / MASTER_MACHINE / MACHINE_SECRET).read_text(), job.id)
    target = replace(resolve_target(options_from_directory(data)), machine=login)
    with planted_faults.hung_libvirtd(site.lab, site.lab.hosts[1]):
        report = logged(run.validate(target, BackgroundProgress(), Selection(), job))
    with open_client(target) as client:
        assert remove_validation_objects(client) == []
    failed = rows(report, Outcome.FAILED)
    assert failed.keys() == {("host2", "start"), (f"{site.sr} on host2", "write")}
    assert "VM.start_on" in failed["host2", "start"].reason
    assert "libvirtd" in failed["host2", "start"].remedy
    assert rows(report, Outcome.PASSED).keys() >= {
        ("host1", "suspend and resume"),
        (site.sr, "restore"),
        ("host1 to host3", "live migration"),
        ("host3 to host1", "live migration"),
    }


@pytest.mark.nightly
def test_guests_migrate_with_their_disks_if_a_host_lacks_the_shared_sr(site: ValidatedPool) -> None:
    api, location = site.api, {"location": str(site.lab.shared / "local")}
    (host,) = api.host.get_by_name_label("host3")
    (shared,) = api.SR.get_by_name_label(site.sr)
    (pbd,) = {*api.SR.get_PBDs(shared)} & {*api.host.get_PBDs(host)}
    local = api.SR.create(host, location, "0", "local", "", "file", "user", False, {})
    api.PBD.unplug(pbd)
    try:
        report = site.validate("--host", "host3", code=1)
    finally:
        api.PBD.plug(pbd)
        api.PBD.unplug(*api.SR.get_PBDs(local))
        api.SR.forget(local)
    assert rows(report, Outcome.FAILED).keys() == {(f"{site.sr} on host3", "all checks")}
    assert rows(report, Outcome.PASSED).keys() >= {
        ("local", "restore"),
        ("host2 to host3", "live migration with disks"),
        ("host3 to host1", "live migration with disks"),
    }


@pytest.mark.nightly
def test_an_iso_library_that_is_a_separate_copy_on_one_host_fails(site: ValidatedPool) -> None:
    (directory := site.lab.shared / "library").mkdir()
    config, host = {"location": str(directory)}, site.api.host.get_all()[0]
    library = site.api.SR.create(host, config, "0", "library", "", "iso", "iso", True, {})
    pbds = site.api.SR.get_PBDs(library)
    until(lambda: all(map(site.api.PBD.get_currently_attached, pbds)), what="it is plugged")
    with planted_faults.separate_copy(site.lab, site.lab.hosts[2], directory):
        report = site.validate("--host", "host3", code=1)
    assert {
        x.subject: x.reason.partition(":")[0] for x in rows(report, Outcome.FAILED).values()
    } == {
        "library on host1": "a guest cannot open the ISO from host3",
        "library on host2": "a guest cannot open the ISO from host3",
        "library on host3": "a guest cannot open the ISO from host1, host2",
    }
    assert not [*directory.glob("*.iso*")]
    for pbd in pbds:
        site.api.PBD.unplug(pbd)
    site.api.SR.forget(library)
