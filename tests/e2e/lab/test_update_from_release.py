"""A pool of the last release is updated as upgrade.md describes, while its guests write.

Its recovery site and its event consumer stay on the last release.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.lab.installed_pools import versions
from tests.e2e.lab.pools import live
from tests.e2e.lab.site_leaders import leader_of
from tests.e2e.lab.used_pool import UsedPool, used_pool
from tests.support.lab.booted import BOOTED, BootedMachine
from tests.support.lab.next_version import CURRENT_VERSION
from tests.support.linux.san_pool import wait_until
from tests.support.s3 import has_s3_server

pytestmark = [
    *BOOTED,
    pytest.mark.skipif(not has_s3_server(), reason="needs restic, curl and minio"),
]
# Commands that the last release lacks, or that now use new calls. `{}` makes a name unique.
NEW_FEATURES: Final = (
    "status",
    "vm create new{} --disk 16MiB --memory 64MiB --network none --os windows --on n1",
    "vm import /srv/disk.raw --name imported{}",
    "vm set web --deletion-protection",
    "vm export desk /srv/desk{}.xva",
    "vm list --orphaned",
    "image list",
    "inventory",
    "backup schedule nas --days mon",
    "backup take-over --schedule nas --yes",
    "pool proxy",
    "pool restore-report",
)


@pytest.fixture
def pool(base_package: Path, package: Path, tmp_path: Path) -> Iterator[UsedPool]:
    with used_pool(tmp_path, base_package) as created:
        shutil.copy(package, created.admin.shared)
        yield created


def test_an_update_restarts_no_guest_and_loses_nothing(pool: UsedPool, package: Path) -> None:
    pool.admin.vmpool("log", "verify")
    for master in pool.machines:
        master.vmpool("pool", "backup", f"/srv/{master.name}.backup")

    pool.admin.vmpool("pool", "update", "--in-place", f"/srv/{package.name}")

    wait_until_updated(pool)
    pool.assert_everything_works()
    assert {*pool.boot_counts().values()} == {1}
    pool.assert_secrets_unseal()


def test_a_half_updated_pool_survives_failures(pool: UsedPool, package: Path) -> None:
    first, second, third = pool.machines
    if leader_of(pool.machines) is not first:
        second.vmpool("master", "step-down", "--to", first.name)
    for standby in (second, third):
        standby.install(package)
        pool.wait_until_healthy()
    assert {*pool.boot_counts().values()} == {1}
    assert unclear_refusals(pool, "-old-leader") == {}

    fail_and_return(pool, third)
    pool.wait_until_healthy()
    assert leader_of(pool.machines) is first
    fail_and_return(pool, first)
    assert unclear_refusals(pool, "-old-host") == {}

    boots = pool.boot_counts()
    first.install(package)
    wait_until_updated(pool)
    pool.assert_everything_works()
    assert pool.boot_counts() == boots
    pool.assert_secrets_unseal()


def wait_until_updated(pool: UsedPool) -> None:
    wait_until(
        lambda: live(pool.machines) and versions(pool.machines) == {CURRENT_VERSION},
        "all services have the new version",
    )
    pool.wait_until_healthy()


def unclear_refusals(pool: UsedPool, suffix: str) -> dict[str, str]:
    """Try the new features, and return the errors that do not advise an update, by command."""
    results = {x: pool.admin.run(*x.format(suffix).split()) for x in NEW_FEATURES}
    return {
        command: done.stderr
        for command, done in results.items()
        if done.returncode and ("Traceback" in done.stderr or "update" not in done.stderr)
    }


def fail_and_return(pool: UsedPool, machine: BootedMachine) -> None:
    """Cut a machine's power, check that only its guests restart, and boot it."""
    expected = pool.boot_counts()
    for name in ("db", "desk"):
        expected[name] += pool.host_of(name) == machine.name
    machine.stop()
    assert pool.boot_counts() == expected
    machine.boot()
    wait_until(lambda: live(pool.machines) == 3, f"{machine.name} is back")
    assert pool.boot_counts() == expected
