"""`vmpool pool patch` on installed machines, with real apt, while their guests write."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.lab.installed_pools import SHARE
from tests.e2e.lab.patched_pools import (
    BOOT_PART,
    LIBRARY,
    LIBVIRT,
    REPLACE_QEMU,
    REQUEST_REBOOT,
    PatchedPool,
    patched_pool,
)
from tests.support.apt_repository import SECURITY
from tests.support.lab.booted import BOOTED
from tests.support.pool import until

pytestmark = BOOTED

# The firewall drops everything for longer than any grace period, and systemd is told to stop apt.
DISTURB_FIRST_MACHINE: Final = """
mkdir /srv/disturbed 2>/dev/null || exit 0
nft 'add table inet cut; add chain inet cut in { type filter hook input priority 0; policy drop; }'
systemctl stop --no-block vmpool-update
sleep 150
nft delete table inet cut
touch /srv/disturbed/ended
"""


@pytest.fixture
def pool(package: Path, tmp_path: Path) -> Iterator[PatchedPool]:
    """Three masters with shared storage, and a protected guest on each."""
    with patched_pool(tmp_path, package, "--shared", SHARE) as created:
        protect(created)
        yield created


def protect(pool: PatchedPool) -> None:
    for name in pool.guests:
        pool.machines[0].vmpool("vm", "protect", f"of-{name}")
    pool.machines[0].vmpool("ha", "enable", "--tolerate", "1")


def publish_three_updates(pool: PatchedPool) -> dict[str, str]:
    """Publish a library, a libvirt build and a package that requests a reboot; return the versions."""
    pool.repository.publish(LIBRARY, "2", suite=SECURITY)
    pool.repository.publish(BOOT_PART, "2", postinst=REQUEST_REBOOT)
    return {LIBRARY: "2", BOOT_PART: "2", LIBVIRT: pool.publish_libvirt()}


def assert_patched(pool: PatchedPool, versions: dict[str, str]) -> None:
    count = len(pool.machines)
    assert {x: pool.versions(x) for x in versions} == {x: [y] * count for x, y in versions.items()}
    assert sorted(pool.reboots) == [machine.name for machine in pool.machines]
    assert all(host["enabled"] for host in pool.call("host.get_all_records").values())
    pool.assert_guests_unharmed()
    unwanted = {"HA_PAUSED", "HOST_NEEDS_PATCHING", "POOL_PATCH_STOPPED", "INTERNAL_ERROR"}
    until(lambda: not unwanted & pool.active_alerts(), what="no alert of the run is active")


def leader_name(pool: PatchedPool) -> str:
    masters = pool.call("pool.get_masters")
    return next(str(name) for name, master in masters.items() if master["state"] == "leader")


def test_no_guest_on_shared_storage_restarts_and_a_tiebreaker_is_patched_too(
    package: Path, tmp_path: Path
) -> None:
    """Standbys are patched in the order of their names, so the disturbed machine is a host."""
    with patched_pool(tmp_path, package, "--shared", SHARE, has_tiebreaker=True) as pool:
        protect(pool)
        versions, leader = publish_three_updates(pool), leader_name(pool)
        pool.repository.publish(LIBRARY, "3", suite=SECURITY, postinst=DISTURB_FIRST_MACHINE)
        assert f"{LIBRARY} 1 -> 3 (security)" in pool.start_run()
        assert pool.await_run() == ""
        assert_patched(pool, versions | {LIBRARY: "3"})
        assert (pool.machines[0].shared / "disturbed/ended").exists()
        assert pool.reboots[-1] == leader


def test_the_run_continues_if_the_leader_is_killed_at_each_step(pool: PatchedPool) -> None:
    versions, killed_at = publish_three_updates(pool), set[str]()

    def kill_leader(step: str) -> None:
        if (kind := step.rpartition(": ")[2]) not in killed_at:
            killed_at.add(kind)
            name = leader_name(pool)
            (leader,) = (x for x in pool.machines if x.name == name)
            leader.command("systemctl", "kill", "--signal=KILL", "vmpool-master")

    pool.start_run()
    assert pool.await_run(on_step=kill_leader) == ""
    assert_patched(pool, versions)
    assert {"installing the updates", "evacuating for a reboot", "rebooting"} <= killed_at


def test_guests_on_local_storage_are_suspended_only_on_request(
    package: Path, tmp_path: Path
) -> None:
    """The only master also resumes the run after its own reboot, as a single machine does."""
    with patched_pool(tmp_path, package, "--masters", "1", count=2) as pool:
        versions, first = publish_three_updates(pool), pool.machines[0]
        first.command("sh", "-c", REQUEST_REBOOT)
        refused = first.run("pool", "patch", "--yes")
        assert refused.returncode
        assert "--guests suspend suspends them" in refused.stdout
        assert pool.versions(LIBRARY) == ["1", "1"]
        pool.start_run("--guests", "suspend")
        assert pool.await_run() == ""
        assert_patched(pool, versions)


def test_a_failed_package_and_a_lost_machine_stop_the_run_until_it_is_resumed(
    pool: PatchedPool,
) -> None:
    pool.repository.publish(BOOT_PART, "2", postinst=f"test -e /srv/fixed; {REQUEST_REBOOT}")
    pool.start_run()
    assert f"dpkg has not configured {BOOT_PART}" in pool.await_run()
    versions = pool.versions(BOOT_PART)
    assert sorted(versions) == ["1", "1", "2"]
    assert {"POOL_PATCH_STOPPED"} == pool.active_alerts() & {"POOL_PATCH_STOPPED", "HA_PAUSED"}

    failed = pool.machines[versions.index("2")]
    (failed.shared / "fixed").touch()
    failed.command("dpkg", "--configure", "-a")
    pool.start_run("--reboot-timeout", "40")
    assert f"{failed.name} has not returned from its reboot" in pool.await_run(boots=False)
    assert pool.versions(BOOT_PART) == versions
    assert "POOL_PATCH_STOPPED" in pool.active_alerts()

    # This also reaps the container's process, which `boot` would drop with a ResourceWarning.
    until(lambda: failed.is_off, what="the machine has shut down")
    failed.boot()
    pool.reboots.append(failed.name)
    pool.start_run()
    assert pool.await_run() == ""
    assert_patched(pool, {BOOT_PART: "2"})


def test_two_machines_with_one_master_are_patched_with_and_without_reboots(
    package: Path, tmp_path: Path
) -> None:
    with patched_pool(tmp_path, package, "--masters", "1", "--shared", SHARE, count=2) as pool:
        protect(pool)
        pool.repository.publish(LIBRARY, "2", suite=SECURITY, postinst=REPLACE_QEMU)
        pool.repository.publish(BOOT_PART, "2", postinst=REQUEST_REBOOT)
        pool.start_run("--security")
        assert (pool.await_run(), pool.reboots) == ("", [])
        assert pool.versions(BOOT_PART) == ["1", "1"]
        for machine in pool.machines:
            (guest,) = machine.command("pgrep", "qemu-system").split()
            assert "deleted" not in machine.command("readlink", f"/proc/{guest}/exe")

        pool.start_run()
        assert pool.await_run() == ""
        assert_patched(pool, {LIBRARY: "2", BOOT_PART: "2"})
