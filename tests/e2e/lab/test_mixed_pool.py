"""A pool with machines of Debian 12 and 13 moves guests between them, and can be updated."""

from pathlib import Path

import pytest

from tests.e2e.lab.installed_pools import (
    INSTALL,
    versions,
)
from tests.e2e.lab.leader_changes import UPDATE_S_MAX, Pool, has_ended
from tests.e2e.lab.mixed_pools import home_of, mixed_pool
from tests.e2e.lab.pools import START_S_MAX, is_replicated
from tests.support.browser import (
    CONNECTION_ERRORS,
    logged_in,
    needs_browser,
    region,
    running_browser,
)
from tests.support.lab.booted import HAS_SYSTEMD
from tests.support.lab.next_version import (
    CURRENT_VERSION,
    LATEST_VERSION,
    NEXT_VERSION,
    next_version,
)
from tests.support.lab.roots import ROOTS
from tests.support.pool import until

pytestmark = [*ROOTS, HAS_SYSTEMD, pytest.mark.nightly]


def test_guests_move_between_releases_as_while_a_pool_is_upgraded(
    packages: dict[str, Path], tmp_path: Path
) -> None:
    with mixed_pool(tmp_path, packages, *packages) as machines:
        older, newer = machines
        for name, firmware in (("db", []), ("web", ["--firmware", "uefi"])):
            hardware = ["--iso", "tiny.iso", "--disk", "16MiB", "--memory", "256MiB", *firmware]
            older.vmpool("vm", "install", name, *hardware)
            for first, second in ((older, newer), (newer, older)):
                older.vmpool("vm", "shutdown", name, "--force")
                older.vmpool("vm", "start", name, "--on", first.name)
                older.vmpool("vm", "migrate", name, "--to", second.name)
                older.vmpool("vm", "migrate", name, "--to", first.name)
                assert home_of(name, machines) == first.name
            for machine in machines:
                older.vmpool("vm", "suspend", name)
                older.vmpool("vm", "resume", name, "--on", machine.name)
                assert home_of(name, machines) == machine.name


@needs_browser
def test_each_machine_of_a_mixed_pool_gets_the_package_for_its_release_while_a_guest_runs(
    packages: dict[str, Path], tmp_path: Path
) -> None:
    with mixed_pool(tmp_path, packages, "bookworm", "trixie", "bookworm") as machines:
        first = machines[0]
        until(
            lambda: is_replicated(first),
            what="the event log has three replicas",
            timeout_s=START_S_MAX,
        )
        first.vmpool(*INSTALL, "--name", "db")
        older, newer = (
            next_version(each, first.shared, NEXT_VERSION) for each in packages.values()
        )

        refused = first.run("pool", "update", f"/srv/{older.name}")
        assert f"n2: there is no package for debian13 on amd64; add {newer.name}" in refused.stderr
        assert versions(machines) == {CURRENT_VERSION}
        first.vmpool("pool", "update", f"/srv/{older.name}", f"/srv/{newer.name}")
        assert versions(machines) == {NEXT_VERSION}

        latest = [next_version(each, first.shared, LATEST_VERSION) for each in packages.values()]
        update_from_the_page(Pool(machines), latest)
        assert versions(machines) == {LATEST_VERSION}
        started = first.vmpool(
            "events", "--vm", "db", "--type", "VmStarted", "--after", "0", "--json"
        )
        assert len(started.splitlines()) == 1
        assert home_of("db", machines)


def update_from_the_page(pool: Pool, packages: list[Path]) -> None:
    """Update all machines, and kill the leader's master in the middle of that."""
    target = pool.target
    with (
        running_browser() as browser,
        logged_in(
            browser,
            f"https://{pool.leader().address}",
            target.user,
            target.password,
            tolerated=CONNECTION_ERRORS,
        ) as page,
    ):
        page.get_by_role("link", name="Pool", exact=True).click()
        software = region(page, "Software")
        software.get_by_role("button", name="Update all machines").click()
        software.get_by_label("Update packages").set_input_files(packages)
        software.get_by_role("button", name="Start update").click()
        software.get_by_text(f"1 of 3 machines run {LATEST_VERSION}").wait_for(
            timeout=UPDATE_S_MAX * 1_000
        )
        pool.leader().command(
            "systemctl", "kill", "--kill-who=main", "--signal=KILL", "vmpool-master"
        )
        until(lambda: pool.calling(has_ended), what="the update has ended", timeout_s=UPDATE_S_MAX)
