"""A pool of the last release is updated as upgrade.md describes, while its guests write.

Its recovery site and its event consumer stay on the last release. A pool takes minutes to build, so
each independent check is a subtest, and one run reports all failures.
"""

import shutil
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

import pytest

from pool_master.core.rules.storage.pull_crash import FREE_SHARE_MIN
from shared.alerts import catalog
from tests.e2e.lab.installed_pools import versions
from tests.e2e.lab.new_features import (
    FEATURES,
    NEED_UPDATED_HOSTS,
    assert_works_or_advises_update,
    refusal_of,
)
from tests.e2e.lab.pools import live, target_of
from tests.e2e.lab.released_provider import apply_with_release, assert_empty_plans
from tests.e2e.lab.site_leaders import leader_of
from tests.e2e.lab.used_pool import SCHEDULES, UsedPool, used_pool
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.next_version import BASE_VERSION, CURRENT_VERSION
from tests.support.linux.san_pool import wait_until
from tests.support.opentofu import Tofu, require_programs
from tests.support.pool import until
from tests.support.s3 import has_s3_server

pytestmark = [
    *BOOTED,
    pytest.mark.skipif(not has_s3_server(), reason="needs restic, curl and minio"),
]
# The changelog announces this alert, which lasts until the recovery key exists.
ANNOUNCED_ALERTS: Final = {catalog.POOL_BACKUP_MISSING.name}
# The true alerts about a machine that has lost its power.
FAILURE_ALERTS: Final = {catalog.HA_HOST_FAILED.name, catalog.MASTER_DEGRADED.name}


@pytest.fixture(scope="module", autouse=True)
def programs(pytestconfig: pytest.Config) -> None:
    require_programs(pytestconfig, "tofu")


@pytest.fixture
def pool(base_package: Path, package: Path, tmp_path: Path) -> Iterator[UsedPool]:
    with used_pool(tmp_path, base_package) as created:
        shutil.copy(package, created.admin.shared)
        yield created


@pytest.fixture
def tofu(pool: UsedPool, tmp_path: Path) -> Tofu:
    """A state with a VM on the machine that no test fails."""
    target, token = target_of(pool.machines), tmp_path / "tofu.token"
    token.write_text(pool.admin.vmpool("token", "create", "tofu", "--role", "pool-operator"))
    provider = {"server": ",".join(target.servers), "ca_file": target.ca_file}
    provider["password_file"] = str(token)
    return apply_with_release(tmp_path / "tofu", provider, pool.admin.name)


def test_an_update_restarts_no_guest_and_loses_nothing(
    pool: UsedPool, tofu: Tofu, package: Path, subtests: pytest.Subtests
) -> None:
    alerts, findings = pool.alerts(), pool.findings()
    pool.admin.vmpool("status")
    pool.admin.vmpool("log", "verify")
    for master in pool.machines:
        master.vmpool("pool", "backup", f"/srv/{master.name}.backup")

    update(pool, package)

    with subtests.test("the doctor finds nothing new"):
        assert pool.findings() - findings == set()
    with subtests.test("the validation passes"):
        pool.admin.vmpool("validate")
    pool.admin.vmpool("pool", "recovery-key")
    check_stored_state(pool, tofu, subtests)
    with subtests.test("no alert is false"):
        assert_no_false_alert(pool, alerts, ANNOUNCED_ALERTS)
    for feature in FEATURES:
        with subtests.test(f"works: {feature}"):
            assert refusal_of(pool, feature, "-updated") == ""
    with subtests.test("no guest has restarted or lost a write"):
        assert {*pool.boot_counts().values()} == {1}
    pool.assert_secrets_unseal()


def test_a_half_updated_pool_survives_failures(
    pool: UsedPool, tofu: Tofu, package: Path, subtests: pytest.Subtests
) -> None:
    first, second, third = pool.machines
    if leader_of(pool.machines) is not first:
        second.vmpool("master", "step-down", "--to", first.name)
    alerts, findings = pool.alerts(), pool.findings()
    for standby in (second, third):
        standby.install(package)
        pool.wait_until_healthy()
    key = second.vmpool("pool", "recovery-key")
    check_mixed_pool(pool, tofu, subtests, "-old-leader")
    assert {*pool.boot_counts().values()} == {1}

    fail_and_return(pool, third)
    pool.wait_until_healthy()
    assert leader_of(pool.machines) is first
    fail_and_return(pool, first)
    assert leader_of(pool.machines) is not first
    boots = pool.boot_counts()
    check_mixed_pool(pool, tofu, subtests, "-old-host")

    update(pool, package)
    with subtests.test("the doctor finds nothing new"):
        assert pool.findings() - findings == set()
    with subtests.test("all masters have the recovery key"):
        until(
            lambda: {x.vmpool("pool", "recovery-key") for x in pool.machines} == {key},
            what="all masters print the first key",
        )
    check_stored_state(pool, tofu, subtests)
    with subtests.test("no alert is false"):
        assert_no_false_alert(pool, alerts, ANNOUNCED_ALERTS | FAILURE_ALERTS)
    with subtests.test("no guest has restarted or lost a write"):
        assert pool.boot_counts() == boots
    pool.assert_secrets_unseal()


def update(pool: UsedPool, package: Path) -> None:
    pool.admin.vmpool("pool", "update", "--in-place", f"/srv/{package.name}")
    wait_until(
        lambda: live(pool.machines) and versions(pool.machines) == {CURRENT_VERSION},
        "all services have the new version",
    )
    pool.wait_until_healthy()


def check_stored_state(pool: UsedPool, tofu: Tofu, subtests: pytest.Subtests) -> None:
    """Use each kind of state that the last release has stored, in the updated pool."""
    for check in (
        pool.assert_logins_work,
        pool.assert_guests_resume_and_migrate,
        pool.assert_snapshot_is_intact,
        pool.assert_replication_continues,
        pool.assert_consumer_has_all_events,
    ):
        with subtests.test(check.__name__):
            check()
    for schedule in SCHEDULES:
        with subtests.test(f"the backups to {schedule} continue"):
            pool.assert_backups_continue(schedule)
    with subtests.test("OpenTofu plans no change"):
        assert_empty_plans(tofu)
    with subtests.test("the log verifies"):
        pool.admin.vmpool("log", "verify")


def check_mixed_pool(pool: UsedPool, tofu: Tofu, subtests: pytest.Subtests, suffix: str) -> None:
    # The old master exits once a newer one leads, and then has no version.
    assert versions(pool.machines) - {""} == {BASE_VERSION, CURRENT_VERSION}
    with subtests.test(f"logins{suffix}"):
        pool.assert_logins_work()
    for schedule in SCHEDULES:
        with subtests.test(f"backups{suffix}: {schedule}"):
            pool.assert_next_backup_is_incremental(schedule)
    with subtests.test(f"OpenTofu{suffix}"):
        assert_empty_plans(tofu)
    for feature in (*FEATURES, *NEED_UPDATED_HOSTS):
        with subtests.test(f"features{suffix}: {feature}"):
            assert_works_or_advises_update(pool, feature, suffix)


def assert_no_false_alert(pool: UsedPool, earlier: Collection[str], expected: set[str]) -> None:
    """Check that all new alerts are expected, blame no machine that has kept working, and end."""

    def new_alerts() -> list[dict[str, str]]:
        alerts = (alert for uuid, alert in pool.alerts().items() if uuid not in earlier)
        return [alert for alert in alerts if not is_true_lack_of_space(pool, alert)]

    assert [(x["name"], x["body"]) for x in new_alerts() if x["name"] not in expected] == []
    assert [x["body"] for x in new_alerts() if x["body"].startswith(pool.admin.name)] == []
    until(lambda: all(x["status"] != "active" for x in new_alerts()), what="the new alerts end")


def is_true_lack_of_space(pool: UsedPool, alert: dict[str, str]) -> bool:
    """Return whether an alert is due to the test machine's file system, which has all SRs."""
    usage = shutil.disk_usage(pool.admin.shared)
    is_about_space = alert["name"] == catalog.DISK_MERGE_RISKY.name and "short of" in alert["body"]
    return is_about_space and usage.free < FREE_SHARE_MIN * usage.total


def fail_and_return(pool: UsedPool, machine: BootedMachine) -> None:
    """Cut a machine's power, check that only its guests restart, and boot it."""
    before = pool.boot_counts()
    affected = [name for name in ("db", "desk") if pool.host_of(name) == machine.name]
    assert affected
    expected = before | {name: before[name] + 1 for name in affected}
    machine.stop()
    assert pool.boot_counts() == expected
    machine.boot()
    wait_until(lambda: live(pool.machines) == 3, f"{machine.name} is back")
    assert pool.boot_counts() == expected
